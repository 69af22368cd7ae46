//! Tests `matrixkv-sim chaos --target`. A small store written in Python passes, and fails when it has a bug. A run that
//! shows nothing about its store gets no verdict, and no process outlives a run.

#![allow(clippy::disallowed_methods, reason = "a test runs on the real world")]

#[path = "../../../tests/support/init.rs"]
mod init;
mod signals;
#[path = "../../../tests/support/skipped.rs"]
mod skipped;

mod cards;

use std::{
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

/// Timeout for a process to start or to exit.
const TIMEOUT: Duration = Duration::from_secs(10);

const POLL: Duration = Duration::from_millis(20);

/// A target whose node does nothing. Clients talk to a script instead.
const IDLE: &str = "nodes = 1\nstart = 'echo $$ >{folder}/pid; exec sleep 600'\nclient.protocol = 'program'\n";

/// A client script that answers each read with "not found" and refuses all other requests.
const REFUSES: &str = r#"while read -r line; do
    case $line in *'"get"'*) echo '{"done":true}' ;; *) echo '{"done":false}' ;; esac
done"#;

/// A client script that keeps each key in a file, and refuses `cas` and `delete`.
const FILES_WITHOUT_CAS: &str = r#"while read -r line; do
    key=${line#*'"key":"'} value=${line#*'"value":'}
    key=${key%%'"'*} value=${value%%[,\}]*}
    case $line in
    *'"get"'*) { read -r value <"$key"; } 2>/dev/null || value=null; echo "{\"done\":true,\"value\":$value}" ;;
    *'"set"'*) echo "$value" >"$key.$$"; mv "$key.$$" "$key"; echo '{"done":true}' ;;
    *) echo '{"done":false}' ;;
    esac
done"#;

/// Creates a temporary directory for one test.
fn folder(name: &str) -> PathBuf {
    let folder = std::env::temp_dir().join(format!("matrixkv-targets-{}-{name}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    folder
}

fn chaos(target: &Path, folder: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    command.args(["chaos", "--seed", "1", "--seconds", "10", "--target"]).arg(target);
    command.arg("--dir").arg(folder.join("run"));
    command
}

const TUTORIAL: &str = include_str!("../../../docs/testing/your-store.md");

/// Runs the tutorial's command that starts with `start`, in a directory laid out like the unpacked archive, and asserts
/// that it exits with `status`. Returns the directory, or `None` if Python is not installed.
fn follow_tutorial(start: &str, status: i32) -> Option<PathBuf> {
    if !Command::new("python3").arg("--version").output().is_ok_and(|output| output.status.success()) {
        skipped::skipped("there is no python3");
        return None;
    }
    let folder = folder(&start.replace(|letter: char| !letter.is_alphanumeric(), ""));
    assert!(TUTORIAL.contains(include_str!("store.toml")), "the tutorial shows another target file");
    fs::write(folder.join("store.toml"), include_str!("store.toml")).unwrap();
    fs::write(folder.join("store.py"), include_str!("store.py")).unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_matrixkv-sim"), folder.join("matrixkv-sim")).unwrap();
    let command = TUTORIAL.lines().filter_map(|line| line.strip_prefix("$ ")).find(|line| line.starts_with(start));
    let output =
        Command::new("sh").args(["-c", command.unwrap()]).current_dir(&folder).env("TMPDIR", &folder).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    Some(folder)
}

/// Runs `chaos` with the target file `target`, asserts that it gives no verdict, and returns its error output.
fn error(name: &str, target: &str) -> String {
    let folder = folder(name);
    let path = folder.join("target.toml");
    fs::write(&path, target).unwrap();
    let output = chaos(&path, &folder).output().unwrap();
    fs::remove_dir_all(folder).unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn client(script: &str) -> String {
    format!("{IDLE}client.command = '''{script}'''\n")
}

#[test]
fn a_sound_store_passes() {
    let Some(folder) = follow_tutorial("./matrixkv-sim chaos --target store.toml", 0) else { return };
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_stale_read_is_found_and_drawn() {
    let Some(folder) = follow_tutorial("STORE_BUG=stale", 1) else { return };
    let card = fs::read_to_string(folder.join("card.svg")).unwrap();
    assert!(card.contains("class=\"wrong\"") && card.contains(" under way"), "{card}");
    let mut kept = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path().join("history.jsonl"));
    let history = kept.find(|history| history.exists()).expect("the folder of a failed run has its history");
    let check = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim")).arg("check").arg(history).output().unwrap();
    assert_eq!(check.status.code(), Some(1), "{check:?}");
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn an_output_that_cannot_be_written_costs_no_history() {
    let folder = folder("wrong-output");
    let target = folder.join("target.toml");
    fs::write(&target, client(FILES_WITHOUT_CAS)).unwrap();
    let output = chaos(&target, &folder).current_dir(&folder).args(["--history", "no/history.jsonl"]).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("no/history.jsonl: "), "{output:?}");
    assert!(folder.join("run/history.jsonl").exists(), "{output:?}");
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_lost_update_is_found_and_reported_to_programs() {
    let Some(folder) = follow_tutorial("STORE_BUG=racy", 1) else { return };
    let result: serde_json::Value = serde_json::from_slice(&fs::read(folder.join("result.json")).unwrap()).unwrap();
    let violation = &result["violations"][0];
    assert!(violation["kind"].is_string() && violation["piece"].to_string().contains("\"cas\""), "{result}");
    assert!(result["again"].as_str().unwrap().starts_with("./matrixkv-sim chaos --target store.toml "), "{result}");
    assert!(fs::read_to_string(folder.join("result.xml")).unwrap().contains("failures=\"1\""));
    fs::remove_dir_all(folder).unwrap();
}

/// The client script keeps its files next to the target file, where they survive from one run to the next.
#[test]
fn the_keys_of_an_earlier_run_are_not_read() {
    let folder = folder("earlier-keys");
    let target = folder.join("target.toml");
    fs::write(&target, client(FILES_WITHOUT_CAS) + "client.without = ['cas', 'delete']").unwrap();
    (0..10).for_each(|key| fs::write(folder.join(format!("k{key:03}")), "\"c0-99999\"\n").unwrap());
    let output = chaos(&target, &folder).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_program_that_is_missing_is_named_with_the_end_of_the_log() {
    let why = error("missing", "nodes = 1\nstart = 'exec no-such-store {port}'\nclient.protocol = 'redis'\n");
    assert!(why.contains("node0 ended before it answered a read") && why.contains("no-such-store"), "{why}");
}

#[test]
fn a_store_that_answers_no_read_is_given_up() {
    let never = client(r#"while read -r _; do echo '{"error":"busy"}'; done"#);
    let why = error("never", &format!("ready-within = '1s'\n{never}"));
    assert!(why.contains("node0 answers no read within 1 s (busy)"), "{why}");
}

#[test]
fn an_answer_that_cannot_be_understood_is_no_verdict() {
    let why = error("nonsense", &client("while read -r _; do echo hello; done"));
    assert!(why.contains("node0 answered a Get of \"k000\" with \"hello\""), "{why}");
}

#[test]
fn a_store_that_refuses_all_writes_is_not_called_linearizable() {
    let why = error("refuses", &format!("ready-within = '5s'\n{}", client(REFUSES)));
    assert!(why.contains("only 0 writes were done"), "{why}");
}

#[test]
fn a_program_that_refuses_each_cas_is_told_how_to_leave_it_out() {
    let why = error("lacks-cas", &client(FILES_WITHOUT_CAS));
    assert!(why.contains("calls of cas worked") && why.contains(r#"`without = ["cas"]`"#), "{why}");
}

/// Waits until a starting node has written its process id to `path`, and returns it.
fn pid(path: &Path) -> i32 {
    let until = Instant::now() + TIMEOUT;
    loop {
        match fs::read_to_string(path).unwrap_or_default().trim().parse() {
            Ok(pid) => return pid,
            Err(_) => assert!(Instant::now() < until, "there is no {}", path.display()),
        }
        thread::sleep(POLL);
    }
}

/// The node is stopped with SIGSTOP before the run is killed, so it cannot exit on its own.
#[test]
fn no_process_survives_a_run_that_is_killed() {
    if !Path::new("/proc/self").exists() {
        return skipped::skipped("the search for processes that are left needs /proc");
    }
    let folder = folder("killed");
    let target = folder.join("target.toml");
    fs::write(&target, client(REFUSES)).unwrap();
    let mut run = chaos(&target, &folder).stdout(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(run.stdout.take().unwrap()).lines();
    assert!(printed.any(|line| line.unwrap().ends_with(" answers")), "the run ends before its node answers");
    let pid = pid(&folder.join("run/node0/pid"));
    kill_process(Pid::from_raw(pid).unwrap(), Signal::STOP).unwrap();
    run.kill().unwrap();
    run.wait().unwrap();
    // A process that was killed has no command line, even before it is reaped.
    let is_there = || fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    let until = Instant::now() + TIMEOUT;
    while is_there() {
        assert!(Instant::now() < until, "the node is still there");
        thread::sleep(POLL);
    }
    fs::remove_dir_all(folder).unwrap();
}

/// The client script sends the signal once two of its reads are in the history. By then stdout is closed, as it is for
/// `chaos | tee` after Ctrl-C.
#[test]
fn an_interrupted_run_keeps_and_judges_its_history() {
    for (signal, found, status, verdict) in [("INT", r#""c0-99999""#, 1, "failed"), ("TERM", "null", 2, "undecided")] {
        let folder = folder(signal);
        let script = format!(
            r#"reads=0; while read -r line; do
                [ $reads = 2 ] && mkdir signalled && kill -{signal} $PPID
                case $line in
                *'"get"'*) reads=$((reads + 1)); echo '{{"done":true,"value":{found}}}' ;;
                *) echo '{{"done":false}}' ;;
                esac
            done"#
        );
        let target = folder.join("target.toml");
        fs::write(&target, client(&script) + "client.without = ['cas', 'delete']").unwrap();
        let mut command = chaos(&target, &folder);
        command.current_dir(&folder).args(["--history", "history.jsonl", "--json", "result.json"]);
        let mut run = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        BufReader::new(run.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        assert_eq!(run.wait().unwrap().code(), Some(status));
        let [history, result] =
            ["history.jsonl", "result.json"].map(|name| fs::read_to_string(folder.join(name)).unwrap());
        assert!(
            history.contains(r#""type":"ok""#) && !history.contains("cas") && !history.contains("delete"),
            "{history}"
        );
        assert!(result.contains(&format!(r#""verdict":"{verdict}""#)), "{result}");
        fs::remove_dir_all(folder).unwrap();
    }
}
