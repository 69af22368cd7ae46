//! Tests the subcommands that execute many runs: their output, and what they save after a signal.

use std::{
    fs,
    io::{BufRead, BufReader, Lines},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};

const PASSES: &str = "knobs = { nodes = 3, clients = 1, keys = 2, shards = 1 }\nend-at = '4s'\n";

/// Makes the plan fail, by requiring service before the cluster has formed.
const FAILS: &str = "serving = [{ from = '1ms', until = '2ms' }]";

const ENDLESS_SWEEP: &str = "sweep --plan plan.toml --seeds 0..1000000 --jobs 1 --json results";

/// A simulator process with its own directory and process group.
struct Search {
    folder: PathBuf,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Search {
    /// Starts the simulator after running the shell commands `shell`. `more` is appended to the plan.
    fn start(name: &str, shell: &str, arguments: &str, more: &str) -> Search {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("search-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("plan.toml"), [PASSES, more].concat()).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{shell}\nexec \"$0\" {arguments} 2>&1"), env!("CARGO_BIN_EXE_matrixkv-sim")]);
        let mut child = command.current_dir(&folder).process_group(0).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Search { folder, child, lines }
    }

    fn signal_after(&mut self, words: &str, signal: Signal) {
        assert!(self.lines.any(|line| line.unwrap().contains(words)), "no line has {words:?}");
        kill_process_group(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Asserts that the process exits with `status` and that its last line starts with `verdict`. Returns the unread
    /// lines.
    fn ends_with(&mut self, status: i32, verdict: &str) -> Vec<String> {
        let lines: Vec<_> = self.lines.by_ref().map(Result::unwrap).collect();
        assert_eq!(self.child.wait().unwrap().code(), Some(status), "{lines:#?}");
        assert!(lines.last().unwrap().starts_with(verdict), "{lines:#?}");
        lines
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.folder.join(name)).unwrap()
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
        fs::remove_dir_all(&self.folder).ok();
    }
}

#[test]
fn an_interrupted_sweep_keeps_its_results_and_an_ignored_hangup_stays_ignored() {
    let mut sweep = Search::start("passing", "trap '' HUP", ENDLESS_SWEEP, "");
    sweep.signal_after("seed 0: ok", Signal::HUP);
    sweep.signal_after("seed 1: ok", Signal::INT);
    sweep.ends_with(130, "INTERRUPTED: ");
    assert!(sweep.file("results").contains(r#"{"seed":1,"verdict":"passed""#));
}

#[test]
fn an_interrupted_sweep_fails_if_a_seed_has_failed() {
    let mut sweep = Search::start("failing", "", ENDLESS_SWEEP, FAILS);
    sweep.signal_after("seed 0: FAILED", Signal::TERM);
    sweep.ends_with(1, "FAILED, and interrupted: 0 of ");
    assert!(sweep.file("results").contains(r#"{"seed":0,"verdict":"failed""#));
}

#[test]
fn other_searches_are_no_success_after_a_signal() {
    for arguments in ["hunt --jobs 1", "explore --jobs 1", "sweep --seeds 0..1 --seconds 80000"] {
        let mut search = Search::start("other", "export MATRIXKV_SIM_ALIAS=1", arguments, "");
        search.signal_after("cargo run --release", Signal::TERM);
        search.ends_with(143, "INTERRUPTED: ");
    }
}

#[test]
fn a_sweep_has_a_line_for_each_seed_and_ends_with_its_verdict() {
    let arguments = "sweep --plan plan.toml --seeds 0..1 --json results";
    let lines = Search::start("short", "", arguments, "").ends_with(0, "ok: 1 of 1 seeds passed");
    assert!(lines.len() == 4 && lines[1].starts_with("seed 0: ok"), "{lines:#?}");

    let mut sweep = Search::start("verbose", "export MATRIXKV_SIM_ALIAS=1", &format!("{arguments} -v"), "");
    let lines = sweep.ends_with(0, "ok: 1 of 1 seeds passed");
    assert!(lines[1].ends_with(&format!("-- {arguments} -v")), "{lines:#?}");
    assert!(lines.iter().any(|line| line.contains("probes reached")), "{lines:#?}");
    assert!(sweep.file("results").contains(r#""again":"cargo sim run "#));
}

#[test]
fn a_search_that_would_test_nothing_is_refused() {
    for arguments in ["hunt --minutes 0", "sweep --seeds 3..3"] {
        let lines = Search::start("empty", "", arguments, "").ends_with(2, "");
        assert!(lines[0].contains("no seed"), "{lines:#?}");
    }
}

#[test]
fn a_hunt_repeats_its_seeds_and_ends_with_what_it_never_reached() {
    let mut hunt = Search::start("gaps", "", "hunt --jobs 1 --seed 8 --profile focused", "");
    hunt.signal_after("seed 8: ok", Signal::INT);
    let lines = hunt.ends_with(130, "INTERRUPTED: ");
    let lists = |name: &str| lines.iter().any(|line| line.trim() == name);
    assert!(lists("lose-majority") && !lists("HTTP serves GET /shards"), "{lines:#?}");
}

#[test]
fn a_hunt_that_could_save_no_failure_is_refused() {
    Search::start("keep", "", "hunt --keep plan.toml/failures", "").ends_with(2, "--keep: plan.toml is a file");
}
