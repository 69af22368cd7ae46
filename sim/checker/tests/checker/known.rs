//! Tests histories from other projects against the verdicts of their own checkers.

use std::path::PathBuf;

use matrixkv_checker::judge::{Model, Options, Status, check_file};

use crate::skipped::skipped;

/// Files below `public/`, each with its model and its verdict.
const PUBLIC: [(&str, Model, Status); 16] = [
    ("dkv/history.txt", Model::CasRegister, Status::Valid),
    ("knossos/data/mutex/bad/etcd.edn", Model::Mutex, Status::Violation),
    ("elle-cli/histories/knossos/mutex/bad/etcd.json", Model::Mutex, Status::Violation),
    ("elle-cli/histories/knossos/cas-register/good/memstress3-9.json", Model::CasRegister, Status::Valid),
    ("elle-cli/histories/elle/paper-example.json", Model::ListAppend, Status::Violation),
    ("elle-cli/histories/jepsen/counter.edn", Model::Counter, Status::Valid),
    ("elle-cli/histories/jepsen/counter.json", Model::Counter, Status::Valid),
    ("elle-cli/histories/jepsen/set.edn", Model::Set, Status::Valid),
    ("elle-cli/histories/jepsen/set_full.edn", Model::SetFull, Status::Violation),
    ("elle-cli/histories/jepsen/set_full.json", Model::SetFull, Status::Violation),
    ("elle-cli/histories/jepsen/bank.edn", Model::Bank, Status::Valid),
    ("elle-cli/histories/jepsen/bank.json", Model::Bank, Status::Valid),
    ("elle-cli/histories/jepsen/bank-neg.edn", Model::Bank, Status::Valid),
    ("elle-cli/histories/jepsen/bank-negative-balances.json", Model::Bank, Status::Violation),
    // elle-cli passes these two, although a client reads 3, which no transaction wrote.
    ("elle-cli/histories/elle/rw-register.edn", Model::RwRegister, Status::Violation),
    ("elle-cli/histories/elle/rw-register.json", Model::RwRegister, Status::Violation),
];

fn folder() -> Option<PathBuf> {
    let folder = std::env::var_os("MATRIXKV_HISTORIES").map(PathBuf::from);
    if folder.is_none() {
        skipped("MATRIXKV_HISTORIES is not set");
    }
    folder
}

#[test]
fn public_histories_get_their_verdicts_with_and_without_the_model() {
    let Some(folder) = folder() else { return };
    for (file, model, expected) in PUBLIC {
        for model in [None, Some(model)] {
            let mut options = Options::default();
            options.model = model;
            let report = check_file(&folder.join("public").join(file), &options);
            assert_eq!(report.status, expected, "{}", report.text);
        }
    }
}

#[test]
fn public_histories_that_need_more_say_so() {
    let Some(folder) = folder() else { return };
    let check = |file: &str, options: &Options| check_file(&folder.join("public").join(file), options);
    let mut options = Options::default();
    let only_a_nemesis = check("knossos/data/cas-register/good/mongodb-v0-ack-rollback-.edn", &options);
    assert!(only_a_nemesis.text.contains("nothing to check"), "{}", only_a_nemesis.text);
    let other_workload = check("elle-cli/histories/custom/comments.edn", &options);
    assert!(other_workload.text.contains("the workload is unclear"), "{}", other_workload.text);
    // The Knossos test gives these registers the initial value 0.
    let registers = "knossos/data/multi-register/good/multi-register.edn";
    assert!(check(registers, &options).text.ends_with("try --initial 0"));
    options.initial = Some("0".into());
    assert_eq!(check(registers, &options).status, Status::Valid);
}

#[test]
fn the_histories_of_porcupine_get_their_verdicts() {
    let Some(folder) = folder() else { return };
    let verdicts = std::fs::read_to_string(folder.join("jepsen-etcd/verdicts.tsv")).unwrap();
    let etcd = verdicts.lines().skip(1).filter_map(|line| line.split_once('\t'));
    let etcd = etcd.map(|(name, verdict)| (format!("jepsen-etcd/{name}"), verdict.trim() == "true"));
    let maps = ["c01-ok", "c01-bad", "c10-ok"].map(|name| (format!("kv/{name}.txt"), name.ends_with("ok")));
    for (file, is_valid) in etcd.chain(maps) {
        let report = check_file(&folder.join(file), &Options::default());
        assert_eq!(report.status, if is_valid { Status::Valid } else { Status::Violation }, "{}", report.text);
    }
}
