//! A program against the crate `matrixkv-sim` of abd7be7: it records a history, and checks it.

use std::{assert_matches, path::Path};

use matrixkv_sim::{
    history::{self, Event, EventType, Function, HistoryWriter, Value},
    linear::{self, Budget, Format, Verdict},
};

pub fn main(folder: &Path) {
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
