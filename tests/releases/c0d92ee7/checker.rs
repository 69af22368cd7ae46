//! A program against the crate `matrixkv-checker` of c0d92ee7: it checks the histories beside it.

use std::{assert_matches, path::Path, time::Duration};

use matrixkv_checker::{
    history::EventType,
    judge::{self, Model, Options, Report, Status},
    linear,
    transactions::{self, Action, Consistency, Finding, Operation, Recorder, Value, Violation, Workload},
};

pub fn main(folder: &Path) {
    files(&folder.join("histories"));
    recorded_transactions();
    for name in
        "register cas-register multi-register mutex counter set set-full bank rw-register list-append".split(' ')
    {
        assert_eq!(name.parse::<Model>().unwrap().name(), name);
    }
    for (name, consistency) in [
        ("strict-serializable", Consistency::StrictSerializable),
        ("strong-session-serializable", Consistency::StrongSessionSerializable),
        ("serializable", Consistency::Serializable),
        ("strong-snapshot-isolation", Consistency::StrongSnapshotIsolation),
        ("strong-session-snapshot-isolation", Consistency::StrongSessionSnapshotIsolation),
        ("snapshot-isolation", Consistency::SnapshotIsolation),
        ("read-committed", Consistency::ReadCommitted),
    ] {
        assert_eq!(name.parse(), Ok(consistency));
    }
}

fn files(folder: &Path) {
    let path = judge::find(&folder.join("bank.edn")).unwrap().remove(0);
    let report = judge::check_file(&path, &Options::default());
    assert!(report.page().contains("<svg"));
    let Report { status, text, json, card, registers, .. } = report;
    match status {
        Status::Violation => assert!(json["verdict"] == "violation" && card.is_some() && registers.is_none()),
        Status::Valid | Status::Unreadable | Status::Undecided => panic!("{text}"),
    }

    let text = linear::read_text(&path).unwrap();
    assert_eq!(judge::model_of(&text), Ok(Model::Bank));
    let mut options = Options::default();
    options.model = Some(Model::Bank);
    options.initial = None::<String>;
    options.consistency = None::<Consistency>;
    options.linearizable = false;
    options.total_amount = Some(10i64);
    options.allow_negative_balances = true;
    options.time_limit = Some(Duration::from_secs(60));
    assert_eq!(judge::check_text(&judge::name(&path), &text, &options).status, Status::Valid);
    assert_eq!(Report::unreadable("file", "why").status, Status::Unreadable);
}

/// A read misses an earlier write. That is serializable, but not strictly so.
fn recorded_transactions() {
    let mut recorder = Recorder::of(Workload::RwRegister);
    for (process, action) in [(0, Action::Write(Value::Number(1))), (1, Action::ReadRegister(None))] {
        let operations = || Ok(vec![Operation { key: Value::Text("k".into()), action: action.clone() }]);
        recorder.event(1, process, EventType::Invoke, operations).unwrap();
        recorder.event(2, process, EventType::Ok, operations).unwrap();
    }
    // `matrixkv_sim` exports the same types.
    let history: matrixkv_sim::transactions::History = recorder.finish().unwrap();
    match transactions::judge(&history, &transactions::Options::default()).finding {
        Finding::Violation(Violation { anomaly: _, weaker: _, why: _, transactions, order: _ }) => {
            assert_eq!(transactions.len(), 2);
        }
        finding @ (Finding::Valid | Finding::Undecided(_)) => panic!("{finding:?}"),
    }
    let options = transactions::Options { consistency: Consistency::Serializable, initial: None };
    let report: transactions::Report = transactions::judge(&history, &options);
    assert_matches!(report.finding, Finding::Valid, "{}", report.json("recorded"));
    assert_eq!((report.workload, report.transactions, report.keys), (history.workload(), 2, 1));
}
