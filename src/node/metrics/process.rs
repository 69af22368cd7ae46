//! Metrics of the process and of its network links, which are sampled on each scrape.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use matrixkv_base::{text::printable, types::ClusterVersion};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

/// The values that are sampled when Prometheus scrapes the node.
pub(crate) struct ScrapeTimeMetrics {
    /// Number of client requests in flight.
    pub requests_in_flight: usize,
    /// Resident memory of the process, in bytes.
    pub resident_memory_bytes: u64,
    /// CPU time of all threads of the process.
    pub cpu_time: Duration,
    /// Earliest expiry of any certificate in this node's chain, as time since the Unix epoch.
    pub certificate_expiry_unix_time: Option<Duration>,
    /// The configured `limits.memory-max`, in bytes.
    pub memory_limit_bytes: u64,
    /// Time since Prophet last responded to this node.
    pub time_since_prophet_contact: Duration,
    /// Name and round-trip time of each reachable peer.
    pub peer_round_trip_times: Vec<(String, Duration)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: String,
}

#[derive(Default)]
pub(super) struct ProcessGauges {
    requests_in_flight: Gauge,
    resident_memory_bytes: Gauge,
    cpu_time: Counter<f64, AtomicU64>,
    certificate_expiry: Gauge,
    memory_limit_bytes: Gauge,
    time_since_prophet_contact: Gauge<f64, AtomicU64>,
    peer_round_trip_times: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    /// Serializes scrapes: it is held from [`Self::set`] until the metrics are encoded. Otherwise a scrape could miss
    /// the round-trip gauges of some peers while a concurrent scrape is replacing them.
    pub scrape_lock: Mutex<()>,
}

impl ProcessGauges {
    pub fn register(&self, registry: &mut Registry) {
        let memory = "Memory of the process that is in RAM";
        registry.register_with_unit("process_resident_memory", memory, Unit::Bytes, self.resident_memory_bytes.clone());
        registry.register_with_unit("process_cpu", "CPU time of the process", Unit::Seconds, self.cpu_time.clone());
        let own = registry.sub_registry_with_prefix("matrixkv");
        let build = vec![
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("cluster_version", ClusterVersion::NEWEST_SUPPORTED.0.to_string()),
        ];
        // Use a gauge: the `info` type exists only in OpenMetrics, and makes a parser of the Prometheus text format
        // drop the whole page.
        let info = Family::<_, Gauge>::default();
        info.get_or_create(&build).set(1);
        own.register("build_info", "The release of this node, and the newest versions that it knows", info);
        own.register("requests_in_flight", "Requests of clients under way", self.requests_in_flight.clone());
        own.register_with_unit("memory_limit", "limits.memory-max", Unit::Bytes, self.memory_limit_bytes.clone());
        let expiry = "When the first certificate of this node's chain expires; zero without TLS";
        own.register_with_unit("certificate_expiry_timestamp", expiry, Unit::Seconds, self.certificate_expiry.clone());
        let silence = "Time since Prophet answered this node";
        own.register_with_unit("prophet_silence", silence, Unit::Seconds, self.time_since_prophet_contact.clone());
        let round_trip = "Round trip to each other node that answers";
        own.register_with_unit("peer_round_trip", round_trip, Unit::Seconds, self.peer_round_trip_times.clone());
    }

    pub fn set(&self, sampled: &ScrapeTimeMetrics) {
        self.requests_in_flight.set(sampled.requests_in_flight as i64);
        self.resident_memory_bytes.set(sampled.resident_memory_bytes as i64);
        // The counter stores the bits of a float. `fetch_max` works on them, because positive floats are ordered like
        // their bits.
        self.cpu_time.inner().fetch_max(sampled.cpu_time.as_secs_f64().to_bits(), Ordering::Relaxed);
        self.certificate_expiry.set(sampled.certificate_expiry_unix_time.unwrap_or_default().as_secs() as i64);
        self.memory_limit_bytes.set(sampled.memory_limit_bytes as i64);
        self.time_since_prophet_contact.set(sampled.time_since_prophet_contact.as_secs_f64());
        self.peer_round_trip_times.clear();
        for (name, time) in &sampled.peer_round_trip_times {
            // Escape backslashes and quotes here, because the Prometheus client library does not escape label values.
            let peer = printable(name).replace('\\', "\\\\").replace('"', "\\\"");
            self.peer_round_trip_times.get_or_create(&PeerLabel { peer }).set(time.as_secs_f64());
        }
    }
}
