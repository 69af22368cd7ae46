//! Measures the delays of this node, and reports them to Prophet while they are remarkable.

use std::{sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::parts::Parts;
use crate::{
    env::Env,
    metrics::Samples,
    types::ClusterVersion,
    wire::{Condition, ProphetReply, ProphetRequest},
};

/// The time between two samples, about.
const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// The least time between two reports.
const REPORT_EVERY: Duration = Duration::from_millis(700);

/// Offers the condition after each sample. It never waits for Prophet.
pub(super) async fn measure<E: Env>(parts: Arc<Parts<E>>, condition: mpsc::Sender<Condition>) {
    let (env, strain, mut rng) = (&parts.env, &parts.metrics.strain, parts.env.rng());
    let (mut cpu, mut disk) = (Samples::default(), Samples::default());
    loop {
        // A fixed time could keep step with the periods of a CPU quota, and never be late.
        let (began, pause) = (env.now(), rng.duration(SAMPLE_EVERY * 3 / 4, SAMPLE_EVERY * 5 / 4));
        env.sleep(pause).await;
        let now = env.now();
        cpu.add(now, now.since(began + pause).max(strain.turns.take().unwrap_or_default()));
        strain.commits.take().into_iter().for_each(|took| disk.add(now, took));
        let [cpu, disk] = [&cpu, &disk].map(|samples| samples.median(now).unwrap_or_default());
        let _ = condition.try_send(Condition {
            store: parts.identity.get().store,
            delays: [cpu, disk, parts.router.measure_peers()],
            has_damaged_file: parts.disk_state.report().damaged_file.is_some(),
        });
    }
}

/// Sends `conditions`, and learns whether this node counts as slow.
pub(super) async fn report<E: Env>(parts: Arc<Parts<E>>, mut conditions: mpsc::Receiver<Condition>) {
    let (mut is_slow, mut next) = (false, parts.env.now());
    while let Some(own) = conditions.recv().await {
        if parts.env.now() < next || !(is_slow || own.is_remarkable()) || !parts.router.knows(ClusterVersion::REPAIRS) {
            continue;
        }
        let store = own.store;
        next = parts.env.now() + REPORT_EVERY;
        if let Ok(ProphetReply::SlowStores(all)) = parts.prophet.ask(ProphetRequest::SlowStores(Some(own))).await {
            let cause = all.iter().find(|slow| slow.store == store).map(|slow| slow.cause);
            parts.metrics.slow_for(cause);
            is_slow = cause.is_some();
        }
    }
}
