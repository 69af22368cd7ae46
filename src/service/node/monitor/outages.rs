//! Puts the outages of shards on the timeline, by the diagnosis that `ctl status` would show on this node.
//!
//! A diagnosis asks all nodes for all shards. So a node makes one only after a sign of trouble, which costs no message.

use std::{sync::Arc, time::Duration};

use crate::{
    coordinator::health::HealthChecker, env::Env, health::OutageLog, node::context::Context, types::Instant,
    wire::EventKind,
};

/// The time between two looks for a sign of trouble.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Trouble that ends sooner is an ordinary election.
const OUTAGE_MIN: Duration = Duration::from_secs(2);
/// The pause between two diagnoses while the trouble lasts.
const DIAGNOSE_EVERY: Duration = Duration::from_secs(5);

pub(super) async fn watch<E: Env>(context: Arc<Context<E>>) {
    let (env, checker) = (&context.env, HealthChecker::new(context.router.clone()));
    let mut log = OutageLog::default();
    let mut troubled_since: Option<Instant> = None;
    let mut next_diagnosis = env.now();
    loop {
        env.sleep(LOOK_EVERY).await;
        let (now, was_troubled) = (env.now(), troubled_since.is_some());
        // Only the survey of Prophet's leader notices a shard that has no replica left.
        let is_troubled = context.router.has_voter_without_leader() || context.metrics.shows_unserved_shards();
        troubled_since = is_troubled.then(|| troubled_since.unwrap_or(now));
        let is_due = match log.is_open() {
            true => now >= next_diagnosis || was_troubled && !is_troubled,
            false => now >= next_diagnosis && troubled_since.is_some_and(|since| now.since(since) >= OUTAGE_MIN),
        };
        if !is_due {
            continue;
        }
        let unserved = checker.diagnose().await.unserved_shards();
        next_diagnosis = env.now() + DIAGNOSE_EVERY;
        if let Some((at, what)) = log.judge(troubled_since.unwrap_or(now), now, unserved) {
            context.metrics.telemetry.event(at, EventKind::Outage, format!("{} {what}", context.config.prophet.name));
        }
        if !log.is_open() {
            // The sign has misled, as that of a removed replica does. A later outage must not count from it.
            troubled_since = None;
        }
    }
}
