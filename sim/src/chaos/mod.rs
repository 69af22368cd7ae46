//! Chaos runs: executes a fault plan against real server processes on loopback, with the real disk and clock. The
//! clients, the checkers and the HTML page are the simulator's. Only what clients saw is recorded, so a run checks only
//! the invariants that a history or the admin API can show: linearizability, serializability, recovery, and that no
//! node exits or panics. [`mirror`] checks watches. [`foreign`] runs other stores in the same way.
//!
//! Invariants:
//! - every process is stopped by its own pid, even if the run fails or is interrupted;
//! - a run listens on and connects to loopback only;
//! - an interrupted run is checked as far as it got, and does not pass;
//! - every run ends, because each wait after the plan has a timeout.

mod client_proxies;
mod cluster;
mod command;
mod control;
mod dialler;
mod foreign;
mod leaders;
mod listener;
mod mirror;
mod nemesis;
mod places;
mod process;
mod proxies;
mod reaper;
mod request;
mod software;
mod traffic;

use std::{
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use matrixkv_checker::{history::operations, judge::cas_refused_in_vain};
use rustix::process::Signal;

use self::{cluster::ProcessCluster, mirror::Mirror};
pub use self::{
    command::{plan_for_command, run_command},
    places::{nested_cargo, server},
    software::{Server, Software},
};
use crate::{
    check::Invariant,
    cluster::Cluster,
    course::{read_all, require_full_replication, under_faults},
    fault::Breakable,
    foreign::Protocol,
    interrupt,
    knobs::Knobs,
    plan::Plan,
    run::{Recorded, Report, Verdict, check},
    target::Target,
};

/// Hint for a function that never succeeded. A client program can only reject a function that its store lacks, which
/// makes the store look broken.
const WITHOUT_HINT: &str =
    r#"; if the store lacks cas or delete, say so beside `command` in the target file, as in `without = ["cas"]`"#;

/// The options of a run.
pub struct Options {
    /// The knobs.
    pub knobs: Knobs,
    /// The fault plan. Faults that cannot be injected into real processes are skipped.
    pub plan: Plan,
    /// The software of the nodes.
    pub software: Software,
    /// The directory for configuration files, logs and data. Files from an earlier run are removed.
    pub folder: PathBuf,
}

/// How often a run checks for an interrupt.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The result of a run.
pub struct Finished {
    /// The run's report.
    pub report: Report,
    /// Why the run is inconclusive although it found no violation. If set, the report is undecided.
    pub no_verdict: Option<String>,
}

impl Finished {
    /// Marks `report` as undecided if the run was interrupted or a function never succeeded. In the second case `hint`
    /// is appended to the message.
    fn new(mut report: Report, never_worked: Option<String>, hint: &str) -> Self {
        let why = if interrupt::is_interrupted() {
            Some("the run was interrupted, and no violation was found until then".to_owned())
        } else {
            never_worked.map(|why| format!("{why}, so the run shows too little{hint}"))
        };
        let no_verdict = why.filter(|_| report.verdict() != Verdict::Failed).map(|why| format!("undecided: {why}"));
        report.undecided = report.undecided.or(no_verdict.clone());
        Finished { report, no_verdict }
    }
}

/// Prints a line. The signal that interrupts a run may have closed its terminal or pipe, and `println!` would panic.
pub fn say(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Like [`say`], but prints to standard error, because standard output belongs to a user's command.
pub fn warn(line: &str) {
    let _ = io::stderr().write_all(format!("chaos: {}\n", line.trim_start()).as_bytes());
}

/// Executes a chaos run and prints its progress. Returns an error if the run cannot be carried out at all.
pub fn run(options: &Options) -> Result<Finished, String> {
    let (cluster, takes_writes) = with_cluster(options, say, async |cluster| {
        say(&format!("nodes: {}, in {}", options.knobs.nodes, options.folder.display()));
        let course = async {
            match cluster.foreign() {
                Some(store) => foreign::course(cluster, options, &store).await,
                None => course(cluster, options).await.map(|()| true),
            }
        };
        tokio::select! {
            biased;
            _ = interruption() => {
                say("interrupted: judging the history so far; another signal gives it up");
                Ok(None)
            }
            takes_writes = course => takes_writes.map(Some),
        }
    })?;
    let report = report(&cluster, options);
    if let Some((store, takes_writes)) = cluster.foreign().zip(takes_writes) {
        foreign::require_service(&report, &store, takes_writes)?;
    } else if let Some(store) = cluster.foreign().filter(|_| report.verdict() == Verdict::Failed)
        && let Err(why) = foreign::require_service(&report, &store, true)
    {
        // Only print the problem. An interrupted run keeps its files, but its violation may be caused by a wrong target
        // file.
        say(&why);
    }
    let refused_cas = || cas_refused_in_vain(&operations(&report.recorded.as_ref()?.history).ok()?);
    let never_worked = report.counters.never_worked().or_else(refused_cas);
    let has_program = cluster.foreign().is_some_and(|store| matches!(store.file.client, Protocol::Program { .. }));
    Ok(Finished::new(report, never_worked, if has_program { WITHOUT_HINT } else { "" }))
}

/// Creates the cluster that `options` describes, and runs `course` on it. No process or task is left on return, so the
/// record is complete.
fn with_cluster<T>(
    options: &Options,
    print: fn(&str),
    course: impl AsyncFnOnce(&ProcessCluster) -> Result<T, String>,
) -> Result<(ProcessCluster, T), String> {
    interrupt::catch();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start: {error}"))?;
    runtime.block_on(async {
        let cluster = ProcessCluster::new(options, print)?;
        let result = course(&cluster).await;
        cluster.kill_all().await;
        if result.is_ok() && !interrupt::is_interrupted() && options.knobs.nodes > 1 && !proxies::saw_a_node(&cluster) {
            let way = if cluster.foreign().is_some() { "{proxy} or {peers}" } else { "a proxy" };
            print(&format!(
                "no node was ever cut off: none has reached another one through {way}, as far as /proc or lsof show"
            ));
        }
        Ok((cluster, result?))
    })
}

/// Waits until a signal interrupts the run, and returns that signal.
async fn interruption() -> Signal {
    loop {
        // As in a shell, the exit status is 128 plus the signal number.
        if let Some(signal) =
            interrupt::exit_status().and_then(|status| Signal::from_named_raw(i32::from(status) - 128))
        {
            return signal;
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

async fn course(cluster: &ProcessCluster, options: &Options) -> Result<(), String> {
    let Options { knobs, plan, .. } = options;
    cluster.begin_plan();
    cluster.begin().await?;
    let mirror = (!knobs.old_builds).then(|| Mirror::start(cluster, plan.heal_at));
    let convergence = require_full_replication(cluster);
    let converged = under_faults::<nemesis::Tasks, _>(cluster, plan, convergence).await?;
    if converged && read_all(cluster, 0, "all nodes are up").await {
        if let Some(mirror) = &mirror {
            mirror.reshape().await;
        }
        lose_a_leader(cluster).await;
        if let Some(mirror) = mirror {
            mirror.check().await;
        }
    }
    cluster.stop_all().await;
    Ok(())
}

/// Kills a leader and checks, as the simulator does, that every other node still serves every key. Skipped with fewer
/// than three replicas, because such shards cannot tolerate losing one.
async fn lose_a_leader(cluster: &ProcessCluster) {
    if cluster.knobs().replicas < 3 {
        return;
    }
    let Some(node) = cluster.resolve(Target::Leader(cluster.seed())).await else { return };
    if cluster.kill(node).await {
        read_all(cluster, 1, &format!("node{node} is gone")).await;
    }
}

fn report(cluster: &ProcessCluster, options: &Options) -> Report {
    let Options { knobs, plan, software, .. } = options;
    let bug = match software {
        Software::Own(server) => server.bug,
        Software::Foreign(_) => None,
    };
    if cluster.foreign().is_none() {
        cluster.look_for_panics();
    }
    let (record, simulated) = (cluster.record(), cluster.now());
    let history = record.take_history();
    let mut reached = plan.clone();
    if interrupt::is_interrupted() {
        reached.serving.retain(|require| require.until <= simulated);
    }
    check(knobs, &reached, record, &history, simulated);
    let report = Report::new(knobs.clone(), plan.clone(), bug, record, simulated);
    let (recording, faults) = (cluster.take_recording(), record.observer.reporter().faults());
    Report { recorded: Some(Recorded { recording, faults, history, ..Recorded::default() }), ..report }
}

/// Reports a violation for a node that exited without being told to.
fn ended(cluster: &ProcessCluster, node: usize, how: &str) {
    // The exit is expected after an interrupt, because a service manager sends its signal to the nodes too.
    if interrupt::is_interrupted() {
        return;
    }
    let message = format!("node{node} ended by itself, {how}; its log ends: {}", cluster.last_log_line(node));
    cluster.record().announce(&message);
    cluster.record().violation(Invariant::Stopped, cluster.now(), message);
}
