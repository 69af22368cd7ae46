//! A node's Prometheus metrics. To bound cardinality, no label has a value per shard, key or client.

mod delays;
mod keyspaces;
mod process;
pub mod telemetry;
mod usage;

use std::time::Duration;

use matrixkv_base::{
    mutex::lock,
    types::{DiskEvent, ShardId, TraceEvent},
    wire::{Health, Severity, SlownessCause},
};
use prometheus_client::{
    encoding::{
        EncodeLabelSet,
        text::{encode, encode_eof, encode_registry},
    },
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry, Unit},
};
use strum::IntoEnumIterator;

pub(crate) use self::{delays::DelaySamples, process::ScrapeTimeMetrics};
use self::{
    delays::EventLoopDelays, keyspaces::KeyspaceGauges, process::ProcessGauges, telemetry::Telemetry,
    usage::UsageTracker,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    kind: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SeverityLabel {
    severity: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OperatorLabels {
    kind: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct EventLabel {
    event: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ErrorCodeLabel {
    code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CauseLabel {
    cause: &'static str,
}

/// A problem on the Redis port that clients may not report themselves.
#[derive(Clone, Copy, strum::EnumIter, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RedisMetricEvent {
    /// A connection tried to select a database other than 0.
    SelectRefused,
    /// A connection tried to delete all keys after its `SELECT` of another database had been rejected. The node refused
    /// the deletion.
    FlushRefused,
    /// The node closed the port because it could not serve any request.
    PortClosed,
}

/// Who can read a metrics endpoint, which determines the metrics that it may expose.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MetricsAudience {
    /// Clients of the API port, which is protected by the cluster's certificates and tokens.
    Clients,
    /// Anyone who can reach the monitoring port. The output must not reveal key names or user names.
    Anyone,
}

type RequestHistograms = Family<RequestLabels, Histogram, fn() -> Histogram>;
type StateGauges = Family<StateLabel, Gauge>;

/// Totals of client requests since the node started.
pub(crate) struct RequestTotals {
    /// Number of requests in each latency bucket of [`latency_buckets`], followed by the number above the last bound.
    pub latency_bucket_counts: Vec<u64>,
    /// Number of requests that were rejected or whose outcome is unknown. Excludes errors that are the client's fault.
    pub errors: u64,
}

/// All metrics of a node.
pub struct Metrics {
    pub(crate) driver_delays: EventLoopDelays,
    pub(crate) client_usage: UsageTracker,
    /// The recent samples and events that the web console shows.
    pub telemetry: Telemetry,
    pub(crate) keyspaces: KeyspaceGauges,
    process: ProcessGauges,
    registry: Registry,
    /// The metrics whose labels contain user names. They are not exposed on the monitoring port.
    per_user_registry: Registry,
    slowness_by_cause: Family<CauseLabel, Gauge>,
    request_histograms: RequestHistograms,
    commit_durations: Histogram,
    committed_bytes: Counter,
    throttled_writes: Counter,
    driver_busy_seconds: Counter<f64, std::sync::atomic::AtomicU64>,
    driver_cpu_seconds: Counter<f64, std::sync::atomic::AtomicU64>,
    entries_applied: Counter,
    elections: Counter,
    leader_step_downs: Counter,
    snapshots_installed: Counter,
    quarantines: Counter,
    corrupt_values: Gauge,
    corrupt_files: Gauge,
    repaired_values: Counter,
    scrubbed_bytes: Counter,
    splits: Counter,
    merges: Counter,
    replicas: StateGauges,
    disk_capacity: Gauge,
    disk_available: Gauge,
    stored_bytes: Gauge,
    last_backup_timestamp: Gauge,
    last_restore_point_time: Gauge,
    cluster_shards: StateGauges,
    cluster_stores: StateGauges,
    cluster_problems: Family<SeverityLabel, Gauge>,
    operators: Family<OperatorLabels, Counter>,
    transactions: Family<EventLabel, Counter>,
    redis_events: Family<EventLabel, Counter>,
    pub(crate) watchers: Gauge,
    watch_events: Counter,
    watch_gap_events: Counter,
    watches_ended: Family<ErrorCodeLabel, Counter>,
}

/// Returns the upper bounds of the latency buckets in seconds, from 0.25 ms to about 8 s.
pub fn latency_buckets() -> impl Iterator<Item = f64> {
    exponential_buckets(0.000_25, 2.0, 16)
}

fn latency_histogram() -> Histogram {
    Histogram::new(latency_buckets())
}

impl Default for Metrics {
    fn default() -> Metrics {
        let mut metrics = Metrics {
            driver_delays: EventLoopDelays::default(),
            client_usage: UsageTracker::default(),
            telemetry: Telemetry::default(),
            keyspaces: KeyspaceGauges::default(),
            process: ProcessGauges::default(),
            registry: Registry::default(),
            per_user_registry: Registry::with_prefix("matrixkv"),
            slowness_by_cause: Family::default(),
            request_histograms: RequestHistograms::new_with_constructor(latency_histogram),
            commit_durations: latency_histogram(),
            committed_bytes: Counter::default(),
            throttled_writes: Counter::default(),
            driver_busy_seconds: Counter::default(),
            driver_cpu_seconds: Counter::default(),
            entries_applied: Counter::default(),
            elections: Counter::default(),
            leader_step_downs: Counter::default(),
            snapshots_installed: Counter::default(),
            quarantines: Counter::default(),
            corrupt_values: Gauge::default(),
            corrupt_files: Gauge::default(),
            repaired_values: Counter::default(),
            scrubbed_bytes: Counter::default(),
            splits: Counter::default(),
            merges: Counter::default(),
            replicas: StateGauges::default(),
            disk_capacity: Gauge::default(),
            disk_available: Gauge::default(),
            stored_bytes: Gauge::default(),
            last_backup_timestamp: Gauge::default(),
            last_restore_point_time: Gauge::default(),
            cluster_shards: StateGauges::default(),
            cluster_stores: StateGauges::default(),
            cluster_problems: Family::default(),
            operators: Family::default(),
            transactions: Family::default(),
            redis_events: Family::default(),
            watchers: Gauge::default(),
            watch_events: Counter::default(),
            watch_gap_events: Counter::default(),
            watches_ended: Family::default(),
        };
        metrics.register();
        metrics.set_slow_cause(None);
        metrics
    }
}

impl Metrics {
    fn register(&mut self) {
        self.process.register(&mut self.registry);
        self.keyspaces.register(&mut self.per_user_registry);
        let all = self.registry.sub_registry_with_prefix("matrixkv");
        let seconds = || Unit::Seconds;
        let bytes = || Unit::Bytes;
        all.register_with_unit(
            "request_duration",
            "Time of a client's request",
            seconds(),
            self.request_histograms.clone(),
        );
        all.register_with_unit(
            "commit_duration",
            "Time of a commit to disk, sync included",
            seconds(),
            self.commit_durations.clone(),
        );
        all.register_with_unit("committed", "Keys and values committed to disk", bytes(), self.committed_bytes.clone());
        all.register("writes_throttled", "Writes that waited for a flush", self.throttled_writes.clone());
        let busy = "Time for which the task that drives all shards has run";
        all.register_with_unit("driver_busy", busy, seconds(), self.driver_busy_seconds.clone());
        all.register_with_unit(
            "driver_cpu",
            "CPU time of the task that drives all shards",
            seconds(),
            self.driver_cpu_seconds.clone(),
        );
        all.register("entries_applied", "Raft entries applied", self.entries_applied.clone());
        all.register("elections_won", "Elections that a replica of this node won", self.elections.clone());
        all.register("leaders_resigned", "Leaders that lost touch with a majority", self.leader_step_downs.clone());
        all.register(
            "snapshots_installed",
            "Snapshots that replaced a replica's data",
            self.snapshots_installed.clone(),
        );
        all.register("replicas_quarantined", "Replicas that were put out of service", self.quarantines.clone());
        all.register("damaged_values", "Damaged values that are not repaired yet", self.corrupt_values.clone());
        all.register("damaged_files", "1 while the node runs with a damaged file", self.corrupt_files.clone());
        all.register("values_repaired", "Damaged values that were repaired", self.repaired_values.clone());
        all.register_with_unit(
            "scrubbed",
            "Keys and values that scrubs have read",
            bytes(),
            self.scrubbed_bytes.clone(),
        );
        all.register(
            "slow",
            "1 while Prophet keeps leaders away from this node, by cause",
            self.slowness_by_cause.clone(),
        );
        all.register("splits_applied", "Splits that replicas of this node applied", self.splits.clone());
        all.register("merges_applied", "Merges that replicas of this node applied", self.merges.clone());
        all.register("replicas", "Replicas on this node", self.replicas.clone());
        all.register_with_unit("disk_capacity", "Size of the disk", bytes(), self.disk_capacity.clone());
        all.register_with_unit(
            "disk_available",
            "Space that clients may still write",
            bytes(),
            self.disk_available.clone(),
        );
        all.register_with_unit("stored", "Keys and values in this node's replicas", bytes(), self.stored_bytes.clone());
        let backup =
            "When the last backup was completed that this node has heard of, as Prophet's leader does; else zero";
        all.register_with_unit("last_backup_timestamp", backup, seconds(), self.last_backup_timestamp.clone());
        let point = "The latest moment that a continuous backup can restore, as far as this node has heard; else zero";
        all.register_with_unit("last_point_timestamp", point, seconds(), self.last_restore_point_time.clone());
        all.register("cluster_shards", "Shards of the cluster; only on Prophet's leader", self.cluster_shards.clone());
        all.register("cluster_stores", "Stores of the cluster; only on Prophet's leader", self.cluster_stores.clone());
        let problems = "Problems that `ctl status` shows; only on Prophet's leader";
        all.register("cluster_problems", problems, self.cluster_problems.clone());
        all.register("operators", "Operators that ended, while this node led Prophet", self.operators.clone());
        let events = "Transactions that met another one, and abandoned ones that this node finished or aborted";
        all.register("transaction_events", events, self.transactions.clone());
        for event in ["conflict", "finished", "aborted"] {
            self.transactions.get_or_create(&EventLabel { event }).inc_by(0);
        }
        all.register(
            "redis_events",
            "Trouble on the Redis port that clients may not report",
            self.redis_events.clone(),
        );
        for event in RedisMetricEvent::iter() {
            self.redis_events.get_or_create(&EventLabel { event: event.into() }).inc_by(0);
        }
        all.register("watchers", "Watches that are open on this node", self.watchers.clone());
        all.register("watch_events", "Changes and listed keys that were sent to watchers", self.watch_events.clone());
        all.register("watch_read_agains", "Ranges whose changes a watcher has lost", self.watch_gap_events.clone());
        all.register("watches_ended", "Watches that this node has ended", self.watches_ended.clone());
        for code in ["slow", "forbidden", "unavailable"] {
            self.watches_ended.get_or_create(&ErrorCodeLabel { code }).inc_by(0);
        }
    }

    /// Sets the cause for which Prophet considers this node slow, or clears it with `None`.
    pub(crate) fn set_slow_cause(&self, cause: Option<SlownessCause>) {
        for one in SlownessCause::ALL {
            self.slowness_by_cause.get_or_create(&CauseLabel { cause: one.label() }).set((cause == Some(one)).into());
        }
    }

    /// Sets the number of corrupt values that have not been repaired yet.
    pub(crate) fn set_corrupt_value_count(&self, count: u64) {
        self.corrupt_values.set(count as i64);
    }

    /// Sets whether the node is running with a corrupt file.
    pub(crate) fn set_has_corrupt_file(&self, has_corrupt_file: bool) {
        self.corrupt_files.set(has_corrupt_file.into());
    }

    /// Counts the repair of a corrupt value.
    pub(crate) fn record_value_repair(&self) {
        self.repaired_values.inc();
    }

    /// Adds to the wall-clock `time` and the `cpu` time of the store's driver. They differ by the time that it waited
    /// for the disk or for a core.
    pub(crate) fn record_driver_time(&self, time: Duration, cpu: Duration) {
        self.driver_cpu_seconds.inc_by(cpu.as_secs_f64());
        self.driver_busy_seconds.inc_by(time.as_secs_f64());
    }

    /// Counts the bytes that a scrub has read.
    pub(crate) fn record_scrubbed_bytes(&self, bytes: u64) {
        self.scrubbed_bytes.inc_by(bytes);
    }

    /// Adjusts the number of open watchers by `delta`, which may be negative.
    pub(crate) fn adjust_watcher_count(&self, delta: i64) {
        self.watchers.inc_by(delta);
    }

    /// Counts the key events and the `read-again` events (which tell a watcher to reread a range whose changes it
    /// missed) that were sent to a watcher.
    pub(crate) fn record_watch_events(&self, key_events: u64, gap_events: u64) {
        self.watch_events.inc_by(key_events);
        self.watch_gap_events.inc_by(gap_events);
    }

    /// Counts a watch that this node ended with the error `code`.
    pub(crate) fn record_watch_end(&self, code: &'static str) {
        self.watches_ended.get_or_create(&ErrorCodeLabel { code }).inc();
    }

    /// Counts a transaction event: `conflict`, `finished` or `aborted`.
    pub(crate) fn record_transaction_event(&self, event: &'static str) {
        self.transactions.get_or_create(&EventLabel { event }).inc();
    }

    /// Counts a problem on the Redis port.
    pub(crate) fn record_redis_event(&self, event: RedisMetricEvent) {
        self.redis_events.get_or_create(&EventLabel { event: event.into() }).inc();
    }

    /// Records the latency and outcome of a finished client request.
    pub fn record_request(&self, kind: &'static str, outcome: &'static str, took: Duration) {
        self.request_histograms.get_or_create(&RequestLabels { kind, outcome }).observe(took.as_secs_f64());
    }

    /// Returns the total number of requests so far, and the cumulative count for each upper bound of the latency
    /// histogram.
    pub fn request_latency_histogram(&self) -> (u64, Vec<(Duration, u64)>) {
        let buckets = self.request_totals().latency_bucket_counts;
        let mut cumulative = Vec::new();
        let mut sum = 0;
        for (limit, count) in latency_buckets().zip(&buckets) {
            sum += count;
            cumulative.push((Duration::from_secs_f64(limit), sum));
        }
        (buckets.iter().sum(), cumulative)
    }

    /// Returns the request totals, summed over all request kinds.
    pub(crate) fn request_totals(&self) -> RequestTotals {
        // Parse the text format, because the library exposes a histogram's buckets in no other way. Separate counters
        // would slow down every request.
        let mut registry = Registry::default();
        registry.register("requests", "", self.request_histograms.clone());
        let mut text = String::new();
        encode(&mut text, &registry).expect("writing to a String cannot fail");
        let lines: Vec<_> = text.lines().filter(|line| line.starts_with("requests_bucket")).collect();
        let mut totals = RequestTotals { latency_bucket_counts: vec![0; latency_buckets().count() + 1], errors: 0 };
        // Each combination of kind and outcome has one cumulative bucket per bound, followed by the `+Inf` bucket.
        for lines in lines.chunks_exact(totals.latency_bucket_counts.len()) {
            let mut below = 0;
            for (total, line) in totals.latency_bucket_counts.iter_mut().zip(lines) {
                let count = line.rsplit_once(' ').and_then(|(_, count)| count.parse().ok()).unwrap_or(below);
                *total += count - below;
                below = count;
            }
            if ["outcome=\"refused\"", "outcome=\"unknown\""].iter().any(|label| lines[0].contains(label)) {
                totals.errors += below;
            }
        }
        totals
    }

    /// Returns the bytes that clients may still write, or `None` before the store has reported its disk usage.
    pub(crate) fn disk_available(&self) -> Option<u64> {
        (self.disk_capacity.get() > 0).then(|| self.disk_available.get() as u64)
    }

    /// Counts writes that had to wait for a flush.
    pub(crate) fn record_throttled_writes(&self, count: u64) {
        self.throttled_writes.inc_by(count);
    }

    /// Records the duration of a commit to disk.
    pub fn record_commit(&self, took: Duration) {
        self.commit_durations.observe(took.as_secs_f64());
        self.driver_delays.record_commit(took);
    }

    /// Updates the counter that corresponds to a state machine's trace event, if there is one.
    pub fn record_trace_event(&self, event: &TraceEvent) {
        let (counter, by) = match event {
            TraceEvent::Disk(DiskEvent::Committed { bytes }) => (&self.committed_bytes, *bytes),
            TraceEvent::EntryApplied { .. } => (&self.entries_applied, 1),
            TraceEvent::BecameLeader { shard, .. } if *shard != ShardId::METADATA => (&self.elections, 1),
            TraceEvent::SteppedDown { shard, .. } if *shard != ShardId::METADATA => (&self.leader_step_downs, 1),
            TraceEvent::SnapshotInstalled { .. } => (&self.snapshots_installed, 1),
            TraceEvent::Quarantined { .. } => (&self.quarantines, 1),
            TraceEvent::Split { .. } => (&self.splits, 1),
            TraceEvent::Merged { .. } => (&self.merges, 1),
            TraceEvent::OperatorEnded { kind, is_done } => {
                let outcome = if *is_done { "done" } else { "cancelled" };
                (&*self.operators.get_or_create(&OperatorLabels { kind, outcome }), 1)
            }
            _ => return,
        };
        counter.inc_by(by);
    }

    /// Sets the number of replicas on this node, by state.
    pub fn set_replica_counts(&self, all: u64, leaders: u64, quarantined: u64) {
        let followers = all.saturating_sub(leaders + quarantined);
        set_state_gauges(&self.replicas, [("leader", leaders), ("follower", followers), ("quarantined", quarantined)]);
    }

    /// Sets the total size of the keys and values in this node's replicas.
    pub(crate) fn set_stored_bytes(&self, bytes: u64) {
        self.stored_bytes.set(bytes as i64);
    }

    /// Sets the completion time of the last backup, in seconds since the Unix epoch.
    pub(crate) fn set_last_backup_time(&self, unix_secs: u64) {
        self.last_backup_timestamp.set(unix_secs as i64);
    }

    /// Sets the latest point in time that a continuous backup can restore, in seconds since the Unix epoch.
    pub(crate) fn set_last_restore_point(&self, unix_secs: u64) {
        self.last_restore_point_time.set(unix_secs as i64);
    }

    /// Sets the disk's capacity and available space, in bytes.
    pub fn set_disk_usage(&self, capacity: u64, available: u64) {
        self.disk_capacity.set(capacity as i64);
        self.disk_available.set(available as i64);
    }

    /// Sets the cluster-wide gauges from the cluster's health as Prophet's leader sees it. Other nodes pass `None`,
    /// which clears them.
    pub fn set_cluster_health(&self, health: Option<&Health>) {
        let Some(health) = health else {
            self.cluster_shards.clear();
            self.cluster_problems.clear();
            return self.cluster_stores.clear();
        };
        let shards = [
            ("all", health.shards),
            ("unavailable", health.shards_unavailable),
            ("leaderless", health.shards_leaderless),
            ("under-replicated", health.shards_short),
        ];
        set_state_gauges(&self.cluster_shards, shards.map(|(state, count)| (state, count as u64)));
        set_state_gauges(&self.cluster_stores, [("up", health.stores as u64), ("silent", health.stores_silent as u64)]);
        for (severity, kind) in [("outage", Severity::Outage), ("risk", Severity::Risk), ("notice", Severity::Notice)] {
            let count = health.problems.iter().filter(|problem| problem.severity == kind).count();
            self.cluster_problems.get_or_create(&SeverityLabel { severity }).set(count as i64);
        }
    }

    /// Returns whether the last call to [`Self::set_cluster_health`] reported shards without a leader or a quorum.
    pub fn has_unavailable_shards(&self) -> bool {
        let has_some = |state| self.cluster_shards.get(&StateLabel { state }).is_some_and(|count| count.get() > 0);
        has_some("unavailable") || has_some("leaderless")
    }

    /// Encodes the metrics that `audience` may see as text. `sampled` holds the values read for this scrape.
    pub(crate) fn encode_text(&self, sampled: &ScrapeTimeMetrics, audience: MetricsAudience) -> String {
        let _scraping = lock(&self.process.scrape_lock);
        self.process.set(sampled);
        let mut text = String::new();
        encode_registry(&mut text, &self.registry).expect("writing to a String cannot fail");
        if audience == MetricsAudience::Clients {
            encode_registry(&mut text, &self.per_user_registry).expect("writing to a String cannot fail");
        }
        encode_eof(&mut text).expect("writing to a String cannot fail");
        text
    }
}

fn set_state_gauges<const STATES: usize>(family: &StateGauges, states: [(&'static str, u64); STATES]) {
    for (state, count) in states {
        family.get_or_create(&StateLabel { state }).set(count as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_all_kinds_and_outcomes_are_counted_together() {
        let metrics = Metrics::default();
        assert_eq!(metrics.request_latency_histogram().0, 0);
        metrics.record_request("get", "done", Duration::from_micros(100));
        metrics.record_request("set", "done", Duration::from_micros(900));
        metrics.record_request("set", "unknown", Duration::from_secs(60));
        let (all, within) = metrics.request_latency_histogram();
        let within: Vec<_> = within.iter().map(|(limit, count)| (limit.as_micros(), *count)).collect();
        assert_eq!(within[..3], [(250, 1), (500, 1), (1000, 2)]);
        assert_eq!((all, within.last()), (3, Some(&(8_192_000, 2))));
        assert_eq!(metrics.request_totals().errors, 1);
    }
}
