//! Samples this node's load. Also copies the telemetry of a few other nodes, those whose store ids follow this node's,
//! so that it survives their failure.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use matrixkv_base::{
    types::{Instant, StoreId},
    wire::{EventKind, LoadSample, NodeRunInfo, Response, TelemetryCursor},
};

use super::outages;
use crate::{
    context::Context,
    coordinator::health::HealthChecker,
    metrics::{RequestTotals, telemetry},
};

/// The number of stores from which a node fetches telemetry. They are the stores whose ids come next after that of its
/// own store. Each also passes on the telemetry that it has fetched from others.
const STORES_POLLED_FOR_TELEMETRY: usize = 3;
/// The delays between a starting node's attempts to copy the telemetry of other stores, which keeps it available if
/// they stop. The attempts precede the node's first load sample, because those stores may stop soon in a rolling
/// restart. There are several, because the first may come before this node's store is open.
const INITIAL_TELEMETRY_FETCH_DELAYS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_millis(500), Duration::from_secs(1)];

/// Returns the telemetry samples and events after `cursor`, which the requesting peer lacks.
pub(crate) fn telemetry_page(context: &Context, cursor: &TelemetryCursor) -> Response {
    let page = context.metrics.telemetry.page_after_cursor(context.env.now(), context.identity.get().store, cursor);
    Response::Telemetry(Box::new(page))
}

/// Starts the telemetry for this run of the node. Must be called before the drivers start, or their trace events would
/// be dropped.
pub(crate) fn start(context: &Arc<Context>) {
    let identity = context.identity.get();
    let info = NodeRunInfo {
        id: (identity.node, identity.incarnation),
        store: identity.store,
        node_name: context.config.prophet.name.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        started_at_ms: telemetry::monotonic_millis(context.env.now()),
    };
    context.metrics.telemetry.start_recording(info, context.env.unix_time());
    context.env.spawn("sample the load", run(context.clone()));
    context.env.spawn("look for outages", outages::monitor_outages(context.clone()));
}

async fn run(context: Arc<Context>) {
    let env = &context.env;
    let metrics = &context.metrics;
    let checker = HealthChecker::new(context.router.clone());
    let read = || CounterReading { at: env.now(), cpu_time: env.process_cpu_time(), totals: metrics.request_totals() };
    let mut before = read();
    for pause in INITIAL_TELEMETRY_FETCH_DELAYS {
        env.sleep(pause).await;
        checker.fetch_peer_telemetry(&metrics.telemetry, STORES_POLLED_FOR_TELEMETRY).await;
    }
    let mut unresponsive = UnresponsiveNeighbours::default();
    loop {
        env.sleep((before.at + telemetry::LOAD_SAMPLE_INTERVAL).since(env.now())).await;
        let reading = read();
        let sample = LoadSample {
            resident_memory_bytes: env.resident_bytes(),
            available_disk_bytes: metrics.disk_available(),
            ..reading.load_sample_since(&before)
        };
        metrics.telemetry.record_sample(reading.at, env.unix_time(), context.identity.get().store, sample);
        let responses = checker.fetch_peer_telemetry(&metrics.telemetry, STORES_POLLED_FOR_TELEMETRY).await;
        unresponsive.0.retain(|store, _| responses.iter().any(|(info, _)| info.id == *store));
        for (info, has_responded) in responses {
            if let Some((at, change)) = unresponsive.record_result(reading.at, info.id, has_responded) {
                metrics.telemetry.record_event(at, EventKind::Node, format!("{} {change}", info.full_name()));
            }
        }
        before = reading;
    }
}

/// The CPU time that the process has used and its request totals, as read at one point in time.
struct CounterReading {
    at: Instant,
    cpu_time: Duration,
    totals: RequestTotals,
}

impl CounterReading {
    fn load_sample_since(&self, before: &CounterReading) -> LoadSample {
        let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let buckets = self.totals.latency_bucket_counts.iter().zip(&before.totals.latency_bucket_counts);
        let mut requests: Vec<_> = buckets.map(|(now, before)| narrow(now.saturating_sub(*before))).collect();
        while requests.last() == Some(&0) {
            requests.pop();
        }
        requests.shrink_to_fit();
        LoadSample {
            window_ms: narrow(self.at.since(before.at).as_millis() as u64),
            requests_by_latency_bucket: requests,
            failed_requests: narrow(self.totals.errors.saturating_sub(before.totals.errors)),
            cpu_ms: narrow(self.cpu_time.saturating_sub(before.cpu_time).as_millis() as u64),
            ..LoadSample::default()
        }
    }
}

/// The state of a neighbour (a store that this node polls for telemetry) that did not respond to the last request.
enum UnresponsiveNeighbourState {
    /// The neighbour has missed only one request, at the given time. That can happen to a busy node.
    Suspected(Instant),
    /// The neighbour has missed several telemetry requests in a row, and this node has recorded that as an event on the
    /// cluster's timeline.
    ConfirmedAndReported,
}

/// The stores that this node polls for telemetry, and that did not respond to its last request.
#[derive(Default)]
struct UnresponsiveNeighbours(BTreeMap<StoreId, UnresponsiveNeighbourState>);

impl UnresponsiveNeighbours {
    /// Records whether `store` has responded. Returns the time and text of a timeline event if the store has just
    /// missed its second request in a row, or has recovered from that.
    fn record_result(&mut self, now: Instant, store: StoreId, has_responded: bool) -> Option<(Instant, &'static str)> {
        let before = self.0.remove(&store);
        if has_responded {
            return matches!(before, Some(UnresponsiveNeighbourState::ConfirmedAndReported))
                .then_some((now, "answers again"));
        }
        self.0.insert(
            store,
            if before.is_none() {
                UnresponsiveNeighbourState::Suspected(now)
            } else {
                UnresponsiveNeighbourState::ConfirmedAndReported
            },
        );
        match before {
            Some(UnresponsiveNeighbourState::Suspected(since)) => Some((since, "does not answer")),
            Some(UnresponsiveNeighbourState::ConfirmedAndReported) | None => None,
        }
    }
}
