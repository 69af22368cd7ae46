//! Tests the text and JSON of reports, and the histories that get no verdict.

use std::assert_matches;

use serde_json::json;

use super::{judged, one_by_one};
use crate::transactions::{Consistency, Finding, History, Options, Report, Value, judge};

fn report(steps: &[&str], initial: Option<i64>) -> Report {
    let options = Options { initial: initial.map(Value::Number), ..Options::default() };
    judge(&History::parse(&one_by_one(steps)).unwrap(), &options)
}

#[test]
fn a_stale_read_of_a_register_is_drawn() {
    let report = report(&["ok [[:w :x 1]]", "ok [[:w :x 2]]", "ok [[:r :x 1]]"], None);
    let expected = "not strictly serializable: G-single-realtime

  T2 wrote 2 to key :x after T1 had read 1 there (written on line 1), but T2 had ended before T1 began; any other order \
of the writes has an anomaly too

  T1   line 5, client 2: read :x = 1
   |     T2 wrote 2 to key :x after T1 had read 1 there (written on line 1)
  T2   line 3, client 1: write 2 to :x
   |     T2 had ended before T1 began
  T1

  No violation of serializability was found";
    assert_eq!(report.to_string(), expected);
    let object = report.json("stale.edn");
    assert_eq!(object["format"], "rw-register transactions");
    assert_eq!(object["consistency"], "strict-serializable");
    assert_eq!(object["transactions"][0]["operations"], json!([["r", ":x", 1]]));
}

/// Real time makes 1 look newer than 2, since its writer never ended.
#[test]
fn the_reader_of_an_old_version_is_in_the_cycle() {
    let steps = ["info [[:w :x 1] [:w :y 1]]", "ok [[:r :y 1] [:w :x 2]]", "ok [[:r :x 1]]", "ok [[:r :x 2]]"];
    let history = History::parse(&one_by_one(&steps).replace(":process 2", ":process 1")).unwrap();
    for consistency in [Consistency::StrictSerializable, Consistency::StrongSessionSerializable] {
        let report = judged(&history, consistency).to_string();
        assert!(report.contains("G-single-") && report.contains("line 5, client 1: read :x = 1"), "{report}");
    }
}

#[test]
fn a_valid_history_gets_the_name_of_its_model() {
    let steps = ["ok [[:w 1 5]]", "fail [[:w 1 6]]", "info [[:w 1 7]]", "info [[:w 2 8]]", "ok [[:r 1 5] [:r 2 8]]"];
    let report = judged(&History::parse(&one_by_one(&steps)).unwrap(), "snapshot-isolation".parse().unwrap());
    assert_eq!(report.to_string(), "snapshot isolation: 5 transactions on 2 keys");
    assert_eq!((report.failed, report.unobserved), (1, 1));
    assert_eq!(report.json("a")["verdict"], "snapshot isolation");
    assert!("cursor-stability".parse::<Consistency>().unwrap_err().contains("snapshot-isolation"));
}

#[test]
fn a_history_in_which_nothing_succeeded_is_no_pass() {
    for steps in [["fail [[:append 5 1]]", "ok []"], ["info [[:w 5 1]]", "fail [[:r 5 nil]]"]] {
        assert_eq!(report(&steps, None).json("a")["verdict"], "undecided");
    }
}

#[test]
fn an_initial_value_is_suggested_where_it_explains_the_history() {
    let steps = ["ok [[:r :x 0] [:w :x 1]]", "ok [[:r :x 1] [:r :y 0]]"];
    let without = report(&steps, None).to_string();
    assert!(without.contains("garbage-read") && without.ends_with("try --initial 0"), "{without}");
    assert_matches!(report(&steps, Some(0)).finding, Finding::Valid);
    assert_matches!(report(&steps, Some(1)).finding, Finding::Undecided(_));
    assert!(report(&["ok [[:r :x nil]]", "ok [[:w :x 1]]"], Some(0)).to_string().contains("garbage-read"));

    let stale = ["ok [[:w :x 1]]", "ok [[:r :x 0]]"];
    assert!(report(&stale, None).notes.is_empty());
    assert!(report(&stale, Some(0)).to_string().contains("G-single-realtime"));
}

#[test]
fn a_pass_names_what_it_does_not_cover() {
    let writes: Vec<String> = (0..200).map(|value| format!("ok [[:w :x {value}]]")).collect();
    let long = report(&writes.iter().map(String::as_str).collect::<Vec<_>>(), None);
    assert!(!long.is_complete && long.to_string().contains("not every order was tried"), "{long}");
    let untimed = judged(&History::parse("{:type :ok, :value [[:w :x 1]]}").unwrap(), Consistency::default());
    assert!(untimed.to_string().ends_with("real time was not checked"), "{untimed}");
}

#[test]
fn registers_need_unique_single_values() {
    for (second, expected) in [
        ("ok [[:w :x 1]]", "line 3: 1 is written to key :x a second time"),
        ("ok [[:w :x nil]]", "line 3: not [:append key element], [:w key value] or"),
        ("ok [[:append :y 1]]", "line 3: not [:w key value]: the workload is rw-register"),
        ("ok [[:r :x [1]]]", "line 3: not a read of a single value"),
    ] {
        let error = History::parse(&one_by_one(&["ok [[:w :x 1]]", second])).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn control_characters_are_shown_as_text() {
    assert_eq!(Value::Text("a\u{1b}[2J\n".into()).to_string(), "a\\u{1b}[2J\\n");
}
