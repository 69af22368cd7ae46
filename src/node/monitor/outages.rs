//! Records shard outages on the telemetry timeline, based on the diagnosis that `ctl status` would show on this node.
//!
//! A diagnosis queries all nodes about all shards. So a node runs one only after a local sign of trouble, which it can
//! detect without sending messages.

use std::{sync::Arc, time::Duration};

use matrixkv_base::{types::Instant, wire::EventKind};
use matrixkv_core::health::OutageLog;

use crate::{context::Context, coordinator::health::HealthChecker};

/// The interval at which the node checks whether there are signs of an outage in the cluster.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long shards must be unavailable for that to count as an outage. A shorter interruption is taken for an ordinary
/// leader election.
const OUTAGE_DURATION_MIN: Duration = Duration::from_secs(2);
/// The interval between two health diagnoses of the cluster, for as long as there are signs of an outage.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn monitor_outages(context: Arc<Context>) {
    let env = &context.env;
    let checker = HealthChecker::new(context.router.clone());
    let mut log = OutageLog::default();
    let mut troubled_since: Option<Instant> = None;
    let mut next_diagnosis = env.now();
    loop {
        env.sleep(OUTAGE_CHECK_INTERVAL).await;
        let now = env.now();
        let was_troubled = troubled_since.is_some();
        // Check the metrics as well as the local replicas. A shard that has no replica left is noticed only by the
        // health survey of Prophet's leader, which records it in the metrics.
        let is_troubled = context.router.has_voter_without_leader() || context.metrics.has_unavailable_shards();
        troubled_since = is_troubled.then(|| troubled_since.unwrap_or(now));
        let is_due = match log.is_ongoing() {
            true => now >= next_diagnosis || was_troubled && !is_troubled,
            false => {
                now >= next_diagnosis && troubled_since.is_some_and(|since| now.since(since) >= OUTAGE_DURATION_MIN)
            }
        };
        if !is_due {
            continue;
        }
        let unserved = checker.diagnose().await.unavailable_shards();
        next_diagnosis = env.now() + DIAGNOSIS_INTERVAL;
        if let Some((at, what)) = log.record_unserved_shards(troubled_since.unwrap_or(now), now, unserved) {
            context.metrics.telemetry.record_event(
                at,
                EventKind::Outage,
                format!("{} {what}", context.config.prophet.name),
            );
        }
        if !log.is_ongoing() {
            // The diagnosis found no outage, so the sign of trouble was a false alarm, caused for example by a removed
            // replica. Forget its time, which must not become the start time of a later outage.
            troubled_since = None;
        }
    }
}
