//! Tests `check` and `convert` through their command line, as a shell or another program uses them.

use std::{
    assert_matches,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use matrixkv_sim::{
    linear::{Budget, History, Verdict, check_operations},
    record::Counters,
};
use serde_json::Value;

/// Two sequential writes, followed by a stale read of the first.
const STALE: &str = r#"{"process":1,"type":"invoke","f":"set","key":"k0","value":"old","time":1000000,"node":0}
{"process":1,"type":"ok","f":"set","key":"k0","value":"old","time":3000000,"node":0}
{"process":2,"type":"invoke","f":"set","key":"k0","value":"new","time":5000000,"node":1}
{"process":2,"type":"ok","f":"set","key":"k0","value":"new","time":8000000,"node":1}
{"process":3,"type":"invoke","f":"get","key":"k0","value":null,"time":20000000,"node":2}
{"process":3,"type":"ok","f":"get","key":"k0","value":"old","time":21000000,"node":2}
"#;

/// Creates an empty directory under cargo's temporary directory.
fn folder(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    _ = std::fs::remove_dir_all(&folder);
    std::fs::create_dir_all(&folder).unwrap();
    folder
}

/// Runs the program in `folder`, with `input` on its standard input.
fn sim(folder: &Path, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    command.args(arguments).current_dir(folder);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Ignore write errors: a command that rejects its arguments exits without reading.
    _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    child.wait_with_output().unwrap()
}

#[test]
fn each_verdict_has_an_exit_status() {
    let folder = folder("statuses");
    let good = STALE.replace(r#""value":"old","time":21"#, r#""value":"new","time":21"#);
    let nemesis = r#"{"process":"nemesis","type":"info","f":"kill","value":null,"time":1}"#;
    for (name, text) in [("good", &good[..]), ("stale", STALE), ("empty", ""), ("nemesis", nemesis), ("broken", "{}")] {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let cases: [(&[&str], i32); 12] = [
        (&["good"], 0),
        (&["stale"], 1),
        (&["empty"], 2),
        (&["nemesis"], 2),
        (&["broken"], 2),
        (&["missing"], 2),
        (&[], 2),
        (&["good", "--time-limit", "0"], 3),
        (&["good", "good"], 0),
        (&["good", "broken", "stale"], 1),
        (&["good", "empty"], 2),
        (&["good", "good", "--html", "page.html"], 2),
    ];
    for (arguments, expected) in cases {
        let output = sim(&folder, &[&["check"], arguments].concat(), "");
        assert_eq!(output.status.code(), Some(expected), "{arguments:?}: {output:?}");
    }
    assert_eq!(sim(&folder, &["check", "-"], STALE).status.code(), Some(1), "standard input");
}

#[test]
fn json_is_a_line_for_each_file() {
    let folder = folder("json");
    std::fs::write(folder.join("stale"), STALE).unwrap();
    let output = sim(&folder, &["check", "--json", "stale", "missing", "-"], "# by hand\n\n; a comment\n// another\n");
    let lines: Vec<Value> =
        String::from_utf8(output.stdout).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let verdicts: Vec<_> = lines.iter().map(|line| line["verdict"].as_str().unwrap()).collect();
    assert_eq!(verdicts, ["violation", "unreadable", "unreadable"]);
    assert_eq!((&lines[0]["key"], lines[0]["piece"].as_array().unwrap().len()), (&"k0".into(), 3));
}

#[test]
fn json_has_no_control_character() {
    let output = sim(&folder("controls"), &["check", "--json", "-"], &STALE.replace("k0", r"\u009b\u007f\u001b"));
    let line = String::from_utf8(output.stdout).unwrap();
    assert!(!line.trim_end().contains(char::is_control), "{line:?}");
    assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["key"], "\u{9b}\u{7f}\u{1b}");
}

#[test]
fn transactions_are_distinguished_from_registers() {
    let folder = folder("transactions");
    let good = "{:type :ok, :f :txn, :value [[:append 3 17]], :process 0}
{:type :ok, :f :txn, :value [[:r 3 [17]]], :process 1}\n";
    for (name, text) in
        [("good", good), ("aborted", &good.replacen(":ok", ":fail", 1)), ("broken", &good.replace("[17]", "17"))]
    {
        std::fs::write(folder.join(name), text).unwrap();
    }
    for (name, status, verdict) in
        [("good", 0, "strictly serializable"), ("aborted", 1, "violation"), ("broken", 2, "unreadable")]
    {
        let output = sim(&folder, &["check", "--json", name], "");
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        let line: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(line["verdict"], verdict, "{line}");
    }
    let output = sim(&folder, &["convert", "good", "good.jsonl"], "");
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(2) && error.contains("transactions"), "{error}");
}

#[test]
fn comments_may_come_first() {
    for format in
        [STALE, "{:process 0, :type :invoke, :f :read}", "#jepsen.history.Op{:process 0, :type :invoke, :f :read}"]
    {
        let text = format!("; made by hand\n# {{:process 1}}\n\n  // and so on\n{format}");
        assert!(History::parse(&text).is_ok(), "{text}");
    }
    let late =
        History::parse(&format!("# one\n# two\n{}", STALE.replace("\"time\":8000000", "\"time\":0"))).unwrap_err();
    assert!(late.to_string().starts_with("line 6: time goes back"), "{late}");
}

#[test]
fn a_key_gets_a_file() {
    let folder = folder("keys");
    let other = STALE.replace("k0", "a/b").replace("\"process\":", "\"process\":1");
    let both =
        sim(&folder, &["convert", "-", "run.edn"], &(STALE.to_owned() + &other.replace("\"time\":", "\"time\":9")));
    assert!(both.status.success(), "{both:?}");
    for (file, key) in [("run-k0.edn", "k0"), ("run-a%2Fb.edn", "a/b")] {
        let history = History::open(&folder.join(file)).unwrap();
        assert!(history.events.len() == 6 && history.events.iter().all(|event| event.key == key), "{file}");
        let verdict = check_operations(&history.operations, Budget::default());
        assert_matches!(verdict, Verdict::Violation { .. }, "{verdict}");
    }
}

#[test]
fn the_options_reach_their_models() {
    let folder = folder("options");
    let read = |value: &str| format!("0 :invoke :read nil\n0 :ok :read {value}\n");
    let stale_set = format!("1 :invoke :add 1\n1 :ok :add 1\n{}{}", read("[]"), read("[1]"));
    let write_skew = "{:type :ok, :process 0, :value [[:r 1 nil] [:w 2 1]]} {:type :ok, :value [[:r 2 nil] [:w 1 1]]}";
    let cases: [(&str, i32, &[&str], i32); 7] = [
        (&read("-1"), 1, &["--initial", "-1"], 0),
        (&read("0"), 1, &["--model", "counter"], 0),
        (&read("0"), 1, &["--model", "queue"], 2),
        (&stale_set, 0, &["--linearizable"], 1),
        (&read("{0 5}"), 0, &["--total-amount", "6"], 1),
        (&read("{0 -5}"), 1, &["--allow-negative-balances"], 0),
        (write_skew, 1, &["--consistency", "snapshot-isolation"], 0),
    ];
    for (history, without, option, with) in cases {
        for (option, expected) in [(&[][..], without), (option, with)] {
            let output = sim(&folder, &[&["check", "-"], option].concat(), history);
            assert_eq!(output.status.code(), Some(expected), "{option:?}: {output:?}");
        }
    }
}

#[test]
fn each_run_of_a_store_gets_a_verdict_and_a_violation_its_card() {
    let folder = folder("runs");
    let acquire = |client| format!("{client} :invoke :acquire nil\n{client} :ok :acquire nil\n");
    for (run, history) in [("store/lock/1", acquire(0)), ("store/lock/2", acquire(0) + &acquire(1))] {
        std::fs::create_dir_all(folder.join(run)).unwrap();
        std::fs::write(folder.join(run).join("history.txt"), history).unwrap();
    }
    let output = sim(&folder, &["check", "--json", "store"], "");
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stdout).lines().count()), (Some(1), 2));
    sim(&folder, &["check", "store/lock/2", "--svg", "card.svg", "--html", "page.html"], "");
    for file in ["card.svg", "page.html"] {
        assert!(std::fs::read_to_string(folder.join(file)).unwrap().contains("lock held twice"), "{file}");
    }
    let refused = sim(&folder, &["convert", "store/lock/1", "lock.jsonl"], "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("a mutex cannot be converted"), "{refused:?}");
}

#[test]
fn a_plan_whose_deletes_never_worked_is_no_pass() {
    let folder = folder("hollow");
    let knobs = "nodes = 3, clients = 1, keys = 1, shards = 1, starts = ['15s', '15s', '15s']";
    let asks = ["node0: delete 0"; 20];
    let plan =
        format!("heal-at = '16s'\nend-at = '16s'\nknobs = {{ {knobs} }}\nclient = [{{ client = 0, asks = {asks:?} }}]");
    std::fs::write(folder.join("plan.toml"), plan).unwrap();
    for command in [&["run"][..], &["sweep", "--seeds", "0..1"]] {
        let output = sim(&folder, &[command, &["--plan", "plan.toml"]].concat(), "");
        let is_named = String::from_utf8_lossy(&output.stdout).contains("none of the 20 calls of delete worked");
        assert!(is_named && output.status.code() == Some(1), "{output:?}");
    }
}

#[test]
fn the_counter_of_a_workload_is_not_taken_for_a_function() {
    let mut counters = Counters::default();
    counters.add("calls of a gathering client", 20);
    assert_eq!(counters.never_worked(), None);
}
