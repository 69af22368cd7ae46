//! Measures this node's CPU, disk and network delays, and reports them to Prophet when they matter for detecting slow
//! nodes.

use std::{sync::Arc, time::Duration};

use matrixkv_base::wire::{NodeSlownessReport, ProphetReply, ProphetRequest};
use tokio::sync::mpsc;

use crate::{context::Context, corruption::disk_state::DiskState, metrics::DelaySamples};

/// The average interval between two measurements of this node's CPU, disk and network delays.
const DELAY_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between two reports to Prophet.
const CONDITION_REPORT_INTERVAL: Duration = Duration::from_millis(700);

/// Samples the node's delays periodically, and sends each result to `condition` if the channel has room. Never waits
/// for Prophet.
pub(crate) async fn sample_node_delays(
    context: Arc<Context>,
    disk_state: Arc<DiskState>,
    condition: mpsc::Sender<NodeSlownessReport>,
) {
    let env = &context.env;
    let driver_delays = &context.metrics.driver_delays;
    let mut rng = context.env.rng();
    let mut cpu = DelaySamples::default();
    let mut disk = DelaySamples::default();
    loop {
        // Randomize the interval. A fixed one could align with the periods of a CPU quota, and then never observe
        // throttling.
        let began = env.now();
        let pause = rng.duration(DELAY_SAMPLE_INTERVAL * 3 / 4, DELAY_SAMPLE_INTERVAL * 5 / 4);
        env.sleep(pause).await;
        let now = env.now();
        cpu.add(now, now.since(began + pause).max(driver_delays.ready_cycle_overrun.take_mean().unwrap_or_default()));
        driver_delays.commit_duration.take_mean().into_iter().for_each(|took| disk.add(now, took));
        let [cpu, disk] = [&cpu, &disk].map(|samples| samples.median(now).unwrap_or_default());
        let _ = condition.try_send(NodeSlownessReport {
            store: context.identity.get().store,
            delay_by_cause: [cpu, disk, context.router.measure_median_round_trip()],
            has_corrupt_file: disk_state.has_corrupt_file(),
        });
    }
}

/// Reports the measured `conditions` to Prophet, whose response says whether this node counts as slow.
pub(crate) async fn report_condition_to_prophet(
    context: Arc<Context>,
    mut conditions: mpsc::Receiver<NodeSlownessReport>,
) {
    let mut is_slow = false;
    let mut next = context.env.now();
    while let Some(own) = conditions.recv().await {
        if context.env.now() < next || !(is_slow || own.should_report()) {
            continue;
        }
        let store = own.store;
        next = context.env.now() + CONDITION_REPORT_INTERVAL;
        if let Ok(ProphetReply::SlowStores(all)) =
            context.router.prophet().call(ProphetRequest::ReportAndListSlowStores(Some(own))).await
        {
            let cause = all.iter().find(|slow| slow.store == store).map(|slow| slow.cause);
            context.metrics.set_slow_cause(cause);
            is_slow = cause.is_some();
        }
    }
}
