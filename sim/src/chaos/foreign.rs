//! Chaos runs against a store other than MatrixKV. The store's other guarantees are unknown, so a run checks only the
//! client history and that no node exits unexpectedly.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{
    path::Path,
    time::{Duration, Instant},
};

use super::{Options, cluster::ProcessCluster, nemesis, say};
use crate::{
    cluster::Cluster,
    course::under_faults,
    foreign::ForeignStore,
    history::{Event, EventType, Function, Value},
    run::{Report, Verdict},
    show, workload,
};

/// Minimum number of successful writes, and of reads that found a value, before a store is reported as linearizable.
const DONE_MIN: usize = 50;

/// How long the reads after the last fault may take.
const LAST_READS_MAX: Duration = Duration::from_secs(15);

/// The run is aborted when free disk space falls below this, or below half of the initial free space if that is less.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// How often to poll the store and its disk.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the plan against `store`, and returns whether the store accepts writes afterwards. Aborts on an invalid
/// response or a nearly full disk.
pub async fn course(cluster: &ProcessCluster, options: &Options, store: &ForeignStore) -> Result<bool, String> {
    tokio::select! {
        biased;
        why = invalid_response(cluster, store) => Err(why),
        why = full_disk(cluster, &options.folder) => Err(why),
        takes_writes = run_plan(cluster, options, store) => takes_writes,
    }
}

/// Returns an error if the store served too few requests for the run's verdict to be meaningful, or if it accepts no
/// writes after a run that did not otherwise fail.
pub fn require_service(report: &Report, store: &ForeignStore, takes_writes: bool) -> Result<(), String> {
    // If no read ever found a value, the target file is more likely at fault than the store.
    let least = if report.verdict() == Verdict::Failed { 1 } else { DONE_MIN };
    require(least, &report.recorded.as_ref().expect("such a run is recorded").history, store).map_err(|why| {
        match report.violations.first() {
            Some(violation) => format!("{why}\nif the target file is right: {violation}"),
            None => why,
        }
    })?;
    if !takes_writes && report.verdict() != Verdict::Failed {
        let last = store.last_failure().unwrap_or_default();
        return Err(format!(
            "{} takes no writes although all faults are healed; the last failure: {last}",
            store.file.name
        ));
    }
    Ok(())
}

/// Waits until a client receives an invalid response, and returns its description.
async fn invalid_response(cluster: &ProcessCluster, store: &ForeignStore) -> String {
    loop {
        if let Some(answer) = store.invalid_response() {
            return answer;
        }
        cluster.sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the disk of `folder` is nearly full.
async fn full_disk(cluster: &ProcessCluster, folder: &Path) -> String {
    let available = || cluster.client_env(0).disk().space(folder).map_or(u64::MAX, |space| space.available_bytes);
    let least = FREE_BYTES_MIN.min(available() / 2);
    while available() >= least {
        cluster.sleep(POLL_INTERVAL).await;
    }
    format!("the disk of {} has filled up while the store ran: {} bytes are free", folder.display(), available())
}

/// Starts the nodes and runs the plan. Returns whether the store accepts writes afterwards.
async fn run_plan(cluster: &ProcessCluster, options: &Options, store: &ForeignStore) -> Result<bool, String> {
    let plan = &options.plan;
    cluster.begin().await?;
    wait_until_ready(cluster, store).await?;
    say(&format!("each node of {} answers", store.file.name));
    cluster.begin_plan();
    under_faults::<nemesis::Tasks, _>(cluster, plan, async {}).await?;
    // The final reads may reveal a lost write. A node that does not respond to them violates no guarantee.
    let until = cluster.now() + LAST_READS_MAX;
    if let Err(why) = workload::read_all(cluster.clone(), options.knobs.clients, until).await {
        say(&format!("{} after the last request {why}", show::time(LAST_READS_MAX)));
    }
    let until = cluster.now() + store.file.ready_within;
    let written = workload::keys::serve_all(cluster.clone(), options.knobs.prober(), vec![0], until).await;
    store.invalid_response().map_or(Ok(written.is_ok()), Err)
}

async fn wait_until_ready(cluster: &ProcessCluster, store: &ForeignStore) -> Result<(), String> {
    let limit = store.file.ready_within;
    let until = Instant::now() + limit;
    for node in 0..store.file.nodes {
        while let Err(why) =
            crate::client::register::foreign::answers(cluster.clone(), cluster.knobs().prober(), node).await
        {
            let has_ended = cluster.has_ended(node);
            if has_ended || Instant::now() > until {
                let what = if has_ended {
                    "ended before it answered a read".into()
                } else {
                    format!("answers no read within {} ({why})", show::time(limit))
                };
                let log = cluster.places().log(node);
                return Err(format!("node{node} {what}; {} ends: {}", log.display(), cluster.last_log_line(node)));
            }
            cluster.sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns an error unless at least `least` writes succeeded and as many reads found a value. A history with hardly any
/// successful operations is trivially linearizable, and proves nothing.
fn require(least: usize, history: &[Event], store: &ForeignStore) -> Result<(), String> {
    let done = |event: &&Event| event.event_type == EventType::Ok;
    let (reads, writes): (Vec<_>, Vec<_>) = history.iter().filter(done).partition(|event| event.f == Function::Get);
    let found = reads.iter().filter(|event| event.value != Value::Text(None)).count();
    if found.min(writes.len()) >= least {
        return Ok(());
    }
    let last_failure =
        store.last_failure().map_or(String::new(), |last_failure| format!("; the last failure: {last_failure}"));
    let writes = writes.len();
    Err(format!(
        "only {writes} writes were done, and {found} reads found a value: too few to judge {}{last_failure}",
        store.file.name
    ))
}
