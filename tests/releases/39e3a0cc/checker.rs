//! A program against the crate `matrixkv-checker`, and its re-exports in `matrixkv-sim`. It checks the histories beside
//! it.

use std::{assert_matches, path::Path, time::Duration};

use matrixkv_checker::{
    judge::{self, Model, Options, Report, Status},
    transactions::{self, Action, Consistency, Finding, Operation, Recorder, Violation, Workload},
};
use matrixkv_sim::{
    history::{self, Event, EventType, Function, HistoryWriter, Value},
    linear::{self, Budget, Format, History, Verdict},
};

/// `folder` is a copy of `histories/`, to which this program adds files.
pub fn main(folder: &Path) {
    recorded_registers(folder);
    opened_histories(folder);
    reports(folder);
    models(folder);
    recorded_transactions();
    names();
}

fn recorded_registers(folder: &Path) {
    let event = |time, event_type, f, value: Option<&str>| {
        let value = Value::Text(value.map(String::from));
        Event { process: 0, event_type, f, key: "k".into(), value, time, node: None }
    };
    let events = [
        event(1, EventType::Invoke, Function::Set, Some("1")),
        event(2, EventType::Ok, Function::Set, Some("1")),
        event(3, EventType::Invoke, Function::Get, None),
        event(4, EventType::Ok, Function::Get, None),
    ];
    assert_eq!(linear::check(&events[..2], Budget::default()), Verdict::Linearizable { keys: 1, operations: 1 });

    let mut writer = HistoryWriter::new(Vec::new());
    events.iter().try_for_each(|event| writer.write(event)).unwrap();
    assert_eq!(history::read(&writer.finish().unwrap()[..]).unwrap(), events);
    assert_eq!(history::read(&b""[..]).unwrap(), []);

    let path = folder.join("written.jsonl");
    history::write_file(&path, &events).unwrap();
    assert_eq!(history::read_file(&path).unwrap(), events);
    assert_eq!(linear::read_file(&path).unwrap(), (Format::JsonLines, events.to_vec()));
    let (_, read, verdict) = linear::check_file(&path).unwrap();
    assert_matches!(&verdict, Verdict::Violation { key, .. } if key == "k", "{verdict}");
    assert_eq!(linear::check_operations(&history::operations(&read).unwrap(), Budget::default()), verdict);
}

fn opened_histories(folder: &Path) {
    let History { format, records, events, operations } = History::open(&folder.join("stale.jsonl")).unwrap();
    assert_eq!((format, records.len(), operations.len()), (Format::JsonLines, 4, 2));
    let budget = Budget { steps: 1000, configurations: 1000, text_bytes: 1000, until: None };
    match linear::check(&events, budget) {
        Verdict::Violation { key, kind, operations, shortest, is_minimal } => {
            assert_eq!((key.as_str(), operations, is_minimal), ("k", 2, true));
            assert!(!kind.is_empty() && !linear::explain(&shortest).sentence.is_empty());
        }
        verdict @ (Verdict::Linearizable { keys: _, operations: _ } | Verdict::Undecided { key: _, why: _ }) => {
            panic!("{verdict}")
        }
    }
    let files = linear::write_file(&folder.join("written.edn"), &records).unwrap();
    assert_eq!(History::open(&files[0]).unwrap().format, Format::Edn);

    let text = linear::read_text(&folder.join("appends.edn")).unwrap();
    assert!(transactions::is_history(&text));
    match transactions::check(&transactions::History::parse(&text).unwrap()) {
        transactions::Verdict::StrictlySerializable { transactions, keys } => assert_eq!((transactions, keys), (2, 1)),
        transactions::Verdict::Violation(violation) => panic!("{violation:?}"),
    }
}

fn reports(folder: &Path) {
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

fn models(folder: &Path) {
    let check = |name: &str, model: Model, consistency: Option<Consistency>| {
        let mut options = Options::default();
        options.model = Some(model);
        options.consistency = consistency;
        judge::check_file(&folder.join(name), &options).status
    };
    assert_eq!(check("unique-ids.edn", Model::UniqueIds, None), Status::Violation);
    assert_eq!(check("queue.edn", Model::Queue, None), Status::Valid);
    assert_eq!(check("write-skew.edn", Model::RwRegister, Some(Consistency::RepeatableRead)), Status::Violation);
    assert_eq!(check("write-skew.edn", Model::RwRegister, Some(Consistency::ReadUncommitted)), Status::Valid);
}

/// A read misses an earlier write. That is serializable, but not strictly so.
fn recorded_transactions() {
    let mut recorder = Recorder::of(Workload::RwRegister);
    for (process, action) in [(0, Action::Write(transactions::Value::Number(1))), (1, Action::ReadRegister(None))] {
        let operations = || Ok(vec![Operation { key: transactions::Value::Text("k".into()), action: action.clone() }]);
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

fn names() {
    let models = "register cas-register multi-register mutex counter set set-full bank rw-register list-append \
                  unique-ids queue";
    for name in models.split(' ') {
        let model: Model = name.parse().unwrap();
        assert!(model.name() == name && Model::VARIANTS.contains(&model) && Model::names().contains(&name));
    }
    for (name, consistency) in [
        ("strict-serializable", Consistency::StrictSerializable),
        ("strong-serializable", Consistency::StrictSerializable),
        ("strong-session-serializable", Consistency::StrongSessionSerializable),
        ("serializable", Consistency::Serializable),
        ("strong-snapshot-isolation", Consistency::StrongSnapshotIsolation),
        ("strong-session-snapshot-isolation", Consistency::StrongSessionSnapshotIsolation),
        ("snapshot-isolation", Consistency::SnapshotIsolation),
        ("repeatable-read", Consistency::RepeatableRead),
        ("read-committed", Consistency::ReadCommitted),
        ("read-uncommitted", Consistency::ReadUncommitted),
    ] {
        assert_eq!(name.parse(), Ok(consistency));
        assert!(Consistency::VARIANTS.contains(&consistency) && Consistency::names().contains(&name));
    }
    // The lengths are a part of these types.
    let _: ([Model; 10], [Consistency; 7]) = (Model::ALL, Consistency::ALL);
}
