//! Tests each anomaly with a minimal history, including the examples from Adya and from Elle's documentation.

mod damage;
mod oracle;
mod planted;
mod reports;
mod sentences;
pub(super) mod store;
mod weak_levels;

use std::assert_matches;

use super::{Consistency, History, Level, Options, Report, Verdict, Violation, Workload, check, is_history, judge};

const WORKLOADS: [Workload; 2] = [Workload::ListAppend, Workload::RwRegister];

fn models() -> impl Iterator<Item = Consistency> {
    Consistency::VARIANTS.iter().copied()
}

fn judged(history: &History, consistency: Consistency) -> Report {
    judge(history, &Options { consistency, initial: None })
}

/// Builds a history in which all `steps` overlap. Each step is an outcome followed by operations in EDN.
fn overlapping(steps: &[&str]) -> String {
    let event = |word: &str, process: usize, value: &str| {
        format!("{{:type :{word}, :f :txn, :value {value}, :process {process}}}\n")
    };
    let steps: Vec<(&str, &str)> = steps.iter().map(|step| step.split_once(' ').unwrap()).collect();
    let invocations = steps.iter().enumerate().map(|(process, (_, value))| event("invoke", process, value));
    let answers = steps.iter().enumerate().map(|(process, (outcome, value))| event(outcome, process, value));
    invocations.chain(answers).collect()
}

/// Builds a history in which each of `steps` ends before the next begins.
fn one_by_one(steps: &[&str]) -> String {
    let lines = steps.iter().map(|step| overlapping(&[step]));
    lines.enumerate().map(|(process, lines)| lines.replace(":process 0", &format!(":process {process}"))).collect()
}

fn verdict(text: &str) -> Verdict {
    assert!(is_history(text), "{text}");
    check(&History::parse(text).unwrap_or_else(|error| panic!("{error}\n{text}")))
}

fn violation(text: &str) -> Violation {
    match verdict(text) {
        Verdict::Violation(violation) => violation,
        verdict => panic!("{verdict}\n{text}"),
    }
}

#[track_caller]
fn expect(text: &str, anomaly: &str, weaker: Option<Level>, why: &str) {
    let found = violation(text);
    assert_eq!((found.anomaly, found.weaker, &found.why[..]), (anomaly, weaker, why), "{found}");
}

#[test]
fn cycles_have_their_names() {
    expect(
        &overlapping(&[
            "ok [[:append :x 1] [:append :y 1]]",
            "ok [[:append :x 2] [:append :y 2]]",
            "ok [[:r :x [1 2]] [:r :y [2 1]]]",
        ]),
        "G0",
        None,
        "T2 appended 2 to key :x after T1 had appended 1, but T1 appended 1 to key :y after T2 had appended 2",
    );
    expect(
        &overlapping(&["ok [[:append 1 10] [:r 2 [20]]]", "ok [[:append 1 11] [:append 2 20]]", "ok [[:r 1 [10 11]]]"]),
        "G1c",
        Some(Level::ReadUncommitted),
        "T2 appended 11 to key 1 after T1 had appended 10, but T1 read 20 in key 2, which T2 had appended",
    );
    expect(
        &overlapping(&["ok [[:append 1 10] [:append 2 20]]", "ok [[:r 1 [10]] [:r 2 []]]"]),
        "G-single",
        Some(Level::ReadCommitted),
        "T2 read 10 in key 1, which T1 had appended, but T1 appended 20 to key 2 after T2 had read it",
    );
    expect(
        &overlapping(&[
            "ok [[:append 1 10]]",
            "ok [[:r 1 [10]] [:r 2 nil]]",
            "ok [[:append 2 20]]",
            "ok [[:r 2 [20]] [:r 1 nil]]",
        ]),
        "G-nonadjacent",
        Some(Level::ReadCommitted),
        "each of 4 transactions came before the next, and the last before the first",
    );
    expect(
        &overlapping(&["ok [[:r :x nil] [:append :y 1]]", "ok [[:r :y nil] [:append :x 1]]"]),
        "G2-item",
        Some(Level::SnapshotIsolation),
        "T2 appended 1 to key :x after T1 had read it, but T1 appended 1 to key :y after T2 had read it",
    );
}

#[test]
fn real_time_makes_a_difference() {
    let cases = [
        (["ok [[:append 3 1]]", "ok [[:append 3 2]]", "ok [[:r 3 [2 1]]]"], "G0-realtime"),
        (["ok [[:r 3 [1]]]", "ok [[:append 3 1]]", "ok [[:r 3 [1]]]"], "G1c-realtime"),
        (["ok [[:append 3 1]]", "ok [[:r 3 []]]", "ok [[:r 3 [1]]]"], "G-single-realtime"),
        (["ok [[:append 3 1]]", "ok [[:r 3 []]]", "ok [[:r 3 []]]"], "G-single-realtime"),
    ];
    for (steps, anomaly) in cases {
        let found = violation(&one_by_one(&steps));
        assert_eq!((found.anomaly, found.weaker), (anomaly, Some(Level::Serializability)), "{found}");
        assert_matches!(verdict(&overlapping(&steps)), Verdict::StrictlySerializable { .. }, "{steps:?}");
    }
    // The last transaction ends before the first begins, and one overlaps with both.
    let text = "
        {:process 1, :type :invoke, :value [[:append :x 1] [:r :y nil]]}
        {:process 2, :type :invoke, :value [[:append :y 1]]}
        {:process 2, :type :ok, :value [[:append :y 1]]}
        {:process 3, :type :invoke, :value [[:r :x nil]]}
        {:process 3, :type :ok, :value [[:r :x nil]]}
        {:process 1, :type :ok, :value [[:append :x 1] [:r :y nil]]}";
    assert_eq!(violation(text).anomaly, "G2-item-realtime");
}

#[test]
fn impossible_reads_have_their_names() {
    let uncommitted = Some(Level::ReadUncommitted);
    let committed = Some(Level::ReadCommitted);
    let cases: [(&[&str], _, _, _); 13] = [
        (
            &["fail [[:append 3 17]]", "ok [[:r 3 [17]]]"],
            "G1a",
            uncommitted,
            "T2 read 17 in key 3, but T1, which had appended it, failed",
        ),
        (
            &["ok [[:append 3 17] [:append 3 18]]", "ok [[:r 3 [17]]]"],
            "G1b",
            uncommitted,
            "T2 read key 3 when T1 had appended 17 to it and not yet 18",
        ),
        (
            &["ok [[:append 3 17]]", "ok [[:append 3 18]]", "ok [[:r 3 [17]]]", "ok [[:r 3 [18 17]]]"],
            "incompatible-order",
            uncommitted,
            "T1 read 17 as element 1 of key 3, and T2 read 18 there",
        ),
        (
            &["ok [[:append 3 17] [:append 3 18]]", "ok [[:r 3 [18 17]]]"],
            "incompatible-order",
            uncommitted,
            "T2 read 18 before 17 in key 3, and T1 had appended 17 first",
        ),
        (
            &["ok [[:append 3 17]]", "ok [[:r 3 [17 17]]]"],
            "duplicate-elements",
            None,
            "T1 read 17 twice in key 3, and it was appended once",
        ),
        (&["ok [[:r 3 [17]]]"], "garbage-read", None, "T1 read 17 in key 3, which no transaction appended"),
        (
            &["ok [[:append 3 17] [:r 3 []]]"],
            "internal",
            committed,
            "T1 read key 3 without 17 at the end, which it had appended itself",
        ),
        (
            &["ok [[:append 3 17]]", "ok [[:r 3 []] [:r 3 [17]]]"],
            "internal",
            committed,
            "T1 read key 3 again and found other elements there",
        ),
        (
            &["ok [[:append 3 16]]", "ok [[:r 3 []] [:append 3 17] [:r 3 [16 17]]]"],
            "internal",
            committed,
            "T1 read key 3 again and found other elements there",
        ),
        (&["ok [[:r 3 [17]] [:append 3 17]]"], "future-read", uncommitted, "T1 read 17 in key 3 before it appended it"),
        (
            &["ok [[:append 3 0]]", "ok [[:r 3 [0]] [:append 3 1]]", "ok [[:r 3 [0]] [:append 3 2]]"],
            "lost-update",
            committed,
            "T1 and T2 both read key 3 up to 0, and then both appended to it",
        ),
        (
            &["ok [[:r 3 []] [:append 3 1]]", "ok [[:r 3 []] [:append 3 2]]", "ok [[:r 3 [1 2]]]"],
            "lost-update",
            committed,
            "T1 and T2 both found key 3 empty, and then both appended to it",
        ),
        // The anomaly that violates the weakest level is reported, whichever check finds it.
        (
            &["ok [[:r 3 []] [:r 3 [1]]]", "ok [[:append 3 1]]", "fail [[:append 4 1]]", "ok [[:r 4 [1]]]"],
            "G1a",
            uncommitted,
            "T2 read 1 in key 4, but T1, which had appended it, failed",
        ),
    ];
    for (steps, anomaly, weaker, why) in cases {
        expect(&overlapping(steps), anomaly, weaker, why);
    }
}

#[test]
fn a_sentence_claims_no_more_than_the_history_shows() {
    let never_appended = violation(&one_by_one(&["ok [[:r 3 [17 17]]]"]));
    assert_eq!(never_appended.why, "T1 read 17 in key 3, which no transaction appended");
    let reread = violation(&one_by_one(&["ok [[:append 3 1] [:append 3 2] [:r 3 [1]]]"]));
    assert_eq!(reread.why, "T1 read key 3 without 1 2 at the end, which it had appended itself");
}

#[test]
fn transactions_without_an_outcome_count_if_they_were_seen() {
    let unseen = ["ok [[:r :y [1]] [:r :x nil]]", "info [[:append :x 1] [:append :y 2]]", "ok [[:append :y 1]]"];
    assert_matches!(verdict(&overlapping(&unseen)), Verdict::StrictlySerializable { .. });
    let seen = ["ok [[:r :y [1 2]] [:r :x nil]]", "info [[:append :x 1] [:append :y 2]]", "ok [[:append :y 1]]"];
    assert_eq!(violation(&overlapping(&seen)).anomaly, "G-single");
    // A transaction with an unknown outcome may take effect long after the client gave up.
    let late = ["info [[:append :x 1]]", "ok [[:r :x nil]]", "ok [[:r :x [1]]]"];
    assert_matches!(verdict(&one_by_one(&late)), Verdict::StrictlySerializable { .. });
}

#[test]
fn a_violation_is_drawn() {
    let steps = ["ok [[:append 3 1] [:append 3 2]]", "ok [[:append 4 1] [:r 3 [1 2]]]", "ok [[:r 3 []]]"];
    let expected = "not strictly serializable: G-single-realtime

  T2 appended 1 to key 3 after T1 had read it, but T2 had ended before T1 began

  T1   line 5, client 2: read 3 []
   |     T2 appended 1 to key 3 after T1 had read it
  T2   line 1, client 0: append 1 to 3, append 2 to 3
   |     T2 had ended before T1 began
  T1

  No violation of serializability was found";
    let drawn = violation(&one_by_one(&steps)).to_string();
    assert_eq!(drawn, expected, "{drawn}");
}

#[test]
fn all_forms_of_jepsen_are_read() {
    let steps = ["ok [[:append 3 \"a\"]]", "ok [[:r 3 [\"a\"]]]"];
    let plain = one_by_one(&steps);
    let nemesis = "{:type :info, :f :start, :process :nemesis, :value [:isolated #{\"n1\"}]}\n";
    let forms = [
        format!("; a comment\n{nemesis}{plain}"),
        format!("[{}] ; the end", plain.replace('\n', ",\n")),
        format!("({plain})"),
        plain.replace("{:type", "#jepsen.history.Op{:index 7, :type"),
        plain.replace(":f :txn", ":f nil"),
        plain.replace(":process 0, ", "").replace("[\"a\"]", "(\"a\")"),
        plain.lines().filter(|line| line.contains(":ok")).collect(),
    ];
    for text in forms {
        let Verdict::StrictlySerializable { transactions: 2, keys: 1 } = verdict(&text) else { panic!("{text}") };
    }
}

#[test]
fn registers_are_no_transactions() {
    for text in [
        "",
        "{:type :invoke, :process 1, :f :read, :value nil}\n{:type :ok, :process 1, :f :read, :value [[:r 1 nil]]}",
        "{:type :invoke, :process 1, :f :write, :value [[:append 3] 7]}",
        "{:type :info, :process :nemesis, :f :txn}",
        "{:type",
    ] {
        assert!(!is_history(text), "{text}");
    }
}

#[test]
fn errors_name_the_line() {
    let good = one_by_one(&["ok [[:append 3 17]]", "ok [[:r 3 [17]]]"]);
    let cases = [
        (":ok, :f :txn, :value [[:r", ":soon, :f :txn, :value [[:r", "line 4: the :type of an event"),
        ("[[:r 3 [17]]], :process 1}\n{", "[[:w 3 17]], :process 1}\n{", "line 3: not [:append key element]"),
        ("[[:r 3 [17]]], :process 1}\n{", "nil, :process 1}\n{", "line 3: the :value of a transaction"),
        ("[[:r 3 [17]]], :process 1}\n{", "[[:r 3 17]], :process 1}\n{", "line 3: not a read of a list"),
        ("[[:r 3 [17]]], :process 1}\n{", "[[:append 3 17]], :process 1}\n{", "line 4: the answer has other"),
        (
            "{:type :invoke, :f :txn, :value [[:r",
            "{:type :ok, :f :txn, :value [[:r",
            "line 3: process 1 has no pending",
        ),
        (
            "{:type :ok, :f :txn, :value [[:r",
            "{:type :invoke, :f :txn, :value [[:r",
            "line 4: process 1 already has a pending",
        ),
        ("[[:r 3 [17]]]", "[[:append 3 17]]", "line 3: 17 is appended to key 3 a second time"),
        ("{:type :ok, :f :txn, :value [[:r", "7 {:type :ok, :f :txn, :value [[:r", "line 4: not an event: 7"),
        ("[17]]], :process 1}\n{", "[17]]], :process 1}\n\n{{", "line 5: not EDN: the file ends in the middle"),
        (
            "{:type :invoke, :f :txn, :value [[:append",
            "[{:type :invoke, :f :txn, :value [[:append",
            "line 5: the vector",
        ),
    ];
    for (right, wrong, expected) in cases {
        assert!(good.contains(right), "{right}");
        let error = History::parse(&good.replace(right, wrong)).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}, not {expected}");
    }
    assert!(History::parse("{:type :info, :process :nemesis, :f :start}").is_err());
}
