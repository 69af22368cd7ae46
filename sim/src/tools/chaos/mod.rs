//! Chaos: a plan against real processes on loopback, each the server itself on the real disk and the real clock. The
//! clients, the checkers and the page are those of the simulator; what is recorded is what clients saw, so of the
//! invariants only those are checked that a history or the admin API can show: linearizability, serializability,
//! recovery, and that no node stops or panics. [`mirror`] judges watches. [`foreign`] runs other stores in the
//! same way.
//!
//! Invariants:
//! - every process is stopped by its own pid, also where the run fails or is interrupted;
//! - nothing but loopback is listened to or connected to;
//! - a run that is interrupted is judged as far as it got, and does not pass;
//! - a run ends: after its plan come waits that each have a bound.

mod cluster;
mod command;
mod control;
mod dialler;
mod foreign;
mod front;
mod leaders;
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
    fault::Breakable,
    foreign::Protocol,
    interrupt,
    knobs::Knobs,
    plan::Plan,
    run::{Recorded, Report, Verdict, demand_full_replication, judge, read_all, under_faults},
    target::Target,
};

/// A client's program can only refuse a function that its store lacks, which looks like a store that is broken.
const WITHOUT_HINT: &str =
    r#"; if the store lacks cas or delete, say so beside `command` in the target file, as in `without = ["cas"]`"#;

/// The options of a run.
pub struct Options {
    /// The knobs.
    pub knobs: Knobs,
    /// The faults. Some cannot be done to processes, and are skipped.
    pub plan: Plan,
    /// The software of the nodes.
    pub software: Software,
    /// The folder for configurations, logs and data. Files of an earlier run are removed.
    pub folder: PathBuf,
}

/// How often a run looks whether it is interrupted.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The end of a run.
pub struct Finished {
    /// Its report.
    pub report: Report,
    /// Why a run without a violation shows too little. Its report is undecided then.
    pub no_verdict: Option<String>,
}

impl Finished {
    /// `hint` follows the name of a function that never worked.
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

/// As [`say`], on the standard error, beside the output of a user's command.
pub fn warn(line: &str) {
    let _ = io::stderr().write_all(format!("chaos: {}\n", line.trim_start()).as_bytes());
}

/// Runs it; what cannot be started at all is an error. It prints its progress.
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
        foreign::demand_service(&report, &store, takes_writes)?;
    } else if let Some(store) = cluster.foreign().filter(|_| report.verdict() == Verdict::Failed)
        && let Err(why) = foreign::demand_service(&report, &store, true)
    {
        // An interrupted run keeps its files, but its violation may come from a wrong target file.
        say(&why);
    }
    let refused_cas = || cas_refused_in_vain(&operations(&report.recorded.as_ref()?.history).ok()?);
    let never_worked = report.counters.never_worked().or_else(refused_cas);
    let has_program = cluster.foreign().is_some_and(|store| matches!(store.file.client, Protocol::Program { .. }));
    Ok(Finished::new(report, never_worked, if has_program { WITHOUT_HINT } else { "" }))
}

/// Takes `course` with the processes of `options`. No process and no task is left then, so the record is complete.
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

/// Resolves once a signal has interrupted the run.
async fn interruption() -> Signal {
    loop {
        // As in a shell, the status is 128 and the number of the signal.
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
    let convergence = demand_full_replication(cluster);
    let converged = under_faults::<nemesis::Tasks, _>(cluster, plan, convergence).await?;
    if converged && read_all(cluster, 0, "all nodes are up").await {
        if let Some(mirror) = &mirror {
            mirror.reshape().await;
        }
        lose_a_leader(cluster).await;
        if let Some(mirror) = mirror {
            mirror.judge().await;
        }
    }
    cluster.stop_all().await;
    Ok(())
}

/// As in the simulator: with a leader gone, every key still answers from every other node. Shards with
/// fewer than three replicas cannot spare one.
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
        reached.serving.retain(|demand| demand.until <= simulated);
    }
    let undecided = judge(knobs, &reached, record, &history, simulated);
    let report = Report::new(knobs.clone(), plan.clone(), bug, record, simulated);
    let (recording, faults) = (cluster.take_recording(), record.observer.reporter().faults());
    Report { undecided, recorded: Some(Recorded { recording, faults, history, ..Recorded::default() }), ..report }
}

/// A node that ends by itself.
fn ended(cluster: &ProcessCluster, node: usize, how: &str) {
    // A service manager sends its signal to the nodes too.
    if interrupt::is_interrupted() {
        return;
    }
    let message = format!("node{node} ended by itself, {how}; its log ends: {}", cluster.last_words(node));
    cluster.record().announce(&message);
    cluster.record().violation(Invariant::Stopped, cluster.now(), message);
}
