//! Tests the conversion between Jepsen's format and ours, in both directions.

use super::{read::read, write::write};
use crate::{
    history::{Event, EventType, Function, Value},
    linear::{History, Record},
};

/// Writes `records` as EDN for the key of the first client record, and returns the text.
fn written(records: &[Record]) -> String {
    let mut out = Vec::new();
    let client = records.iter().find(|record| record.client().is_some()).unwrap();
    write(records, &client.key, &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

/// Converts `edn` to `history.jsonl` and back, as running `convert` twice would.
fn there_and_back(edn: &str) -> String {
    let lines: Vec<String> =
        History::parse(edn).unwrap().records.iter().map(|record| serde_json::to_string(record).unwrap()).collect();
    written(&History::parse(&lines.join("\n")).unwrap().records)
}

#[test]
fn nothing_is_lost_on_the_way_through_jsonl() {
    let history = r#"{:type :info, :process :nemesis, :f :start, :value [:isolated #{"n1" "n2"}], :time 1, :index 0}
{:type :invoke, :process 14, :f :write, :value 3, :time 2, :index 1}
{:type :info, :process :nemesis, :f :check-offsets, :value nil, :time 3, :clock-offsets {"n1" 1.0, "n2" -0.5}, :index 2}
{:type :info, :process 14, :f :write, :value 3, :time 4, :error [:timeout "no answer"], :index 3}
{:type :invoke, :process 15, :f :cas, :value [3 nil], :time 5, :index 4, :node "n3"}
{:type :fail, :process 15, :f :cas, :value [3 nil], :time 6, :error :did-not-match, :index 5}
{:type :invoke, :process 15, :f :read, :value nil, :time 7, :index 6}
{:type :ok, :process 15, :f :read, :value 3, :time 8, :index 7}
"#;
    let events = |text: &str| read(text.into(), |_| true).unwrap();
    assert_eq!(events(&there_and_back(history)), events(history), "{}", there_and_back(history));
    for part in [
        ":process :nemesis",
        ":value 3",
        ":value [3 nil]",
        "\"n1\" 1.0",
        ":error :did-not-match",
        "[:timeout \"no answer\"]",
    ] {
        assert!(there_and_back(history).contains(part), "{part} is missing in {}", there_and_back(history));
    }
}

#[test]
fn our_own_history_reads_the_same() {
    let some = |text: &str| Value::Text(Some(text.into()));
    for key in ["k1", "\0", "a \"quoted\"\\\n\t\r key", "\u{1f980}", "[1 2]", ":k", "7"] {
        let asked = [
            (Function::Get, Value::Text(None)),
            (Function::Set, some("a \"value\"\n")),
            (Function::Set, some("7")),
            (Function::Delete, Value::Text(None)),
            (Function::Append, some("x")),
            (Function::Add, some("7")),
            (Function::Cas, Value::Pair([None, Some("x".into())])),
        ];
        let mut events = Vec::new();
        for (process, (f, value)) in (0..).zip(asked) {
            for event_type in [
                EventType::Invoke,
                EventType::Ok,
                EventType::Invoke,
                EventType::Fail,
                EventType::Invoke,
                EventType::Info,
            ] {
                events.push(Event {
                    process,
                    event_type,
                    f,
                    key: key.into(),
                    value: value.clone(),
                    time: 5,
                    node: Some(2),
                });
            }
        }
        let records: Vec<Record> = events.iter().map(Record::from).collect();
        let text = written(&records);
        assert_eq!(History::parse(&text).unwrap().events, events, "{text}");
    }
}

#[test]
fn a_register_is_written_as_knossos_reads_it() {
    let history = r#"{"process":0,"type":"invoke","f":"set","key":"a","value":1,"time":1}
{"process":1,"type":"invoke","f":"set","key":"b","value":2,"time":2}
{"process":0,"type":"ok","f":"set","key":"a","value":null,"time":3}
{"process":0,"type":"invoke","f":"cas","key":"a","value":[1,2],"time":4}
{"process":0,"type":"info","f":"cas","key":"a","value":null,"time":5}
{"process":0,"type":"invoke","f":"delete","key":"a","value":null,"time":6}
{"process":0,"type":"ok","f":"delete","key":"a","value":null,"time":7}"#;
    let expected = r#"{:type :invoke, :process 0, :f :write, :value 1, :time 1, :key "a"}
{:type :ok, :process 0, :f :write, :value 1, :time 3, :key "a"}
{:type :invoke, :process 0, :f :cas, :value [1 2], :time 4, :key "a"}
{:type :info, :process 0, :f :cas, :value [1 2], :time 5, :key "a"}
{:type :invoke, :process 2, :f :write, :value nil, :time 6, :key "a"}
{:type :ok, :process 2, :f :write, :value nil, :time 7, :key "a"}
"#;
    assert_eq!(written(&History::parse(history).unwrap().records), expected);
}

#[test]
fn independent_keys_are_taken_apart() {
    let history = r#"
        [{:type :invoke, :f :write, :value ["k" 3], :process 0, :time 10, :index 0}
         #jepsen.history.Op{:index 1, :time 11, :type :info, :process :nemesis, :f :start, :value nil}
         {:index 2, :time 9, :type :ok, :process 0, :f :write, :value ["k" 3]} ; a clock that went back
         {:index 3, :time 12, :type :invoke, :process 1, :f :cas, :value ["k" [3 4]]}
         {:index 4, :time 13, :type :info, :process 1, :f :cas, :value :timed-out}
         {:index 5, :time 14, :type :invoke, :process 2, :f :read, :value ["k" nil]}
         {:index 6, :time 15, :type :ok, :process 2, :f :read, :value ["k" 4]}]"#;
    let events = History::parse(history).unwrap().events;
    assert_eq!(events.len(), 6, "without the nemesis");
    assert!(events.iter().all(|event| event.key == "k"));
    assert_eq!((events[0].f, events[1].time), (Function::Set, 11));
    assert_eq!(events[2].value, Value::Pair([Some("3".into()), Some("4".into())]));
    assert_eq!(events[5].value, Value::Text(Some("4".into())));
    let plain = history.replace("[\"k\" nil]", "nil").replace("[\"k\" 4]", "4");
    let events = History::parse(&plain).unwrap().events;
    assert!(events.iter().all(|event| event.key == "register"), "an invocation without a key: the others are lists");
}

#[test]
fn a_malformed_history_is_rejected_with_its_position() {
    let reported = |text: &str| History::parse(text).unwrap_err().to_string();
    assert!(reported("{:type :invoke").contains("not EDN"));
    let late = reported("{:type :invoke, :process 1, :f :read}\n{:type :soon, :process 1, :f :read}");
    assert!(late.starts_with("line 2: ") && late.contains("soon"), "{late}");
    assert!(reported("{:type :invoke, :process 1, :f :dance}").contains("dance"));
    assert!(reported("[7]").contains("not an event"));
}
