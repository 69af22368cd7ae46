//! Chaos: a plan against real processes on loopback, each the server itself on the real disk and the real clock. The
//! clients, the checkers and the page are those of the simulator; what is recorded is what clients saw, so of the
//! invariants only those are checked that a history or the admin API can show: L, T, V, and that no node
//! stops or panics. [`mirror`] judges watches. [`foreign`] runs other stores in the same way.
//!
//! Invariants:
//! - every process is stopped by its own pid, also where the run fails or is interrupted;
//! - nothing but loopback is listened to or connected to;
//! - a run ends: after its plan come waits that each have a bound.

mod cluster;
mod command;
mod control;
mod foreign;
mod front;
mod leaders;
mod mirror;
mod nemesis;
mod places;
mod process;
mod proxies;
mod reaper;
mod software;
mod wires;

use std::{
    path::PathBuf,
    sync::{Mutex, MutexGuard},
};

use matrixkv::env::real::stop_signal;

use self::{cluster::ProcessCluster, mirror::Mirror};
use crate::{
    check::Invariant,
    cluster::Cluster,
    fault::Breakable,
    knobs::Knobs,
    plan::Plan,
    run::{End, Recorded, Report, demand_full_replication, judge, read_all, under_faults},
    target::Target,
};

pub use self::{
    command::{plan_for_command, run_command},
    places::{nested_cargo, server},
    software::{Server, Software},
};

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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Runs it; what cannot be started at all is an error. It prints its progress.
pub fn run(options: &Options) -> Result<Report, String> {
    with_cluster(
        options,
        |line| println!("{line}"),
        async |cluster| {
            tokio::select! {
                biased;
                _ = stop_signal() => Err(INTERRUPTED.to_owned()),
                report = course(cluster, options) => report,
            }
        },
    )
}

/// Takes `course` with the processes of `options`, and kills all that are left when it ends or is interrupted.
fn with_cluster(
    options: &Options,
    print: fn(&str),
    course: impl AsyncFnOnce(&ProcessCluster) -> Result<Report, String>,
) -> Result<Report, String> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start: {error}"))?;
    runtime.block_on(async {
        let cluster = ProcessCluster::new(options, print)?;
        let report = course(&cluster).await;
        cluster.kill_all().await;
        report
    })
}

const INTERRUPTED: &str = "interrupted";

async fn course(cluster: &ProcessCluster, options: &Options) -> Result<Report, String> {
    let Options { knobs, plan, .. } = options;
    println!("nodes: {}, in {}", knobs.nodes, options.folder.display());
    if let Some(store) = cluster.foreign() {
        return foreign::course(cluster, options, &store).await;
    }
    cluster.begin_plan();
    cluster.begin();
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
    cluster.look_for_panics();
    Ok(report(cluster, options))
}

/// V, third part, as in the simulator: with a leader gone, every key still answers from every other node. Shards with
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
    let (record, simulated) = (cluster.record_of(), cluster.since());
    let history = record.take_history();
    let undecided = judge(knobs, plan, record, &history, End { simulated });
    let (violations, story) = record.observer.finish();
    Report {
        knobs: knobs.clone(),
        plan: plan.clone(),
        bug,
        foreign_command: None,
        plan_file: None,
        arguments: Vec::new(),
        violations,
        undecided,
        story,
        asked: record.take_asked(),
        recorded: Some(Recorded {
            recording: cluster.take_recording(),
            faults: record.observer.faults(),
            history,
            ..Recorded::default()
        }),
        counters: record.counters(),
        reached: record.observer.take_reached(),
        trace_hash: None,
        simulated,
        wall: simulated,
    }
}

/// A node that ends by itself.
fn ended(cluster: &ProcessCluster, node: usize, how: &str) {
    let message = format!("node{node} ended by itself, {how}; its log ends: {}", cluster.last_words(node));
    cluster.record_of().announce(&message);
    cluster.record_of().violation(Invariant::Stopped, cluster.since(), message);
}
