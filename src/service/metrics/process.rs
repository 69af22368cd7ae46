//! The metrics of the process and of its links, which are read when Prometheus asks.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};

use crate::{text::printable, types::ClusterVersion};

/// Values that are read when Prometheus asks.
pub(crate) struct Scrape {
    /// Requests of clients under way.
    pub in_flight: usize,
    /// Bytes of the process in RAM.
    pub memory: u64,
    /// The CPU time of all its threads.
    pub cpu_time: Duration,
    /// The earliest end of a certificate in this node's chain, as time since 1970.
    pub certificate_end: Option<Duration>,
    /// `limits.memory-max`.
    pub memory_limit: u64,
    /// The time since Prophet answered this node.
    pub prophet_silence: Duration,
    /// The round trip to each peer that answers, with its name.
    pub round_trips: Vec<(String, Duration)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: String,
}

#[derive(Default)]
pub(super) struct ProcessGauges {
    in_flight: Gauge,
    memory: Gauge,
    cpu_time: Counter<f64, AtomicU64>,
    certificate_end: Gauge,
    memory_limit: Gauge,
    prophet_silence: Gauge<f64, AtomicU64>,
    round_trips: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    /// Held from [`Self::set`] until the text is made, or one scrape could miss the peers that another one replaces.
    pub scraping: Mutex<()>,
}

impl ProcessGauges {
    pub fn register(&self, registry: &mut Registry) {
        let memory = "Memory of the process that is in RAM";
        registry.register_with_unit("process_resident_memory", memory, Unit::Bytes, self.memory.clone());
        registry.register_with_unit("process_cpu", "CPU time of the process", Unit::Seconds, self.cpu_time.clone());
        let own = registry.sub_registry_with_prefix("matrixkv");
        let build = vec![
            ("version", env!("CARGO_PKG_VERSION").to_owned()),
            ("cluster_version", ClusterVersion::BUILD.0.to_string()),
        ];
        // The type `info` exists only in OpenMetrics, and a parser of Prometheus' text format drops the whole page for it.
        let info = Family::<_, Gauge>::default();
        info.get_or_create(&build).set(1);
        own.register("build_info", "The release of this node, and the newest versions that it knows", info);
        own.register("requests_in_flight", "Requests of clients under way", self.in_flight.clone());
        own.register_with_unit("memory_limit", "limits.memory-max", Unit::Bytes, self.memory_limit.clone());
        let expiry = "When the first certificate of this node's chain expires; zero without TLS";
        own.register_with_unit("certificate_expiry_timestamp", expiry, Unit::Seconds, self.certificate_end.clone());
        let silence = "Time since Prophet answered this node";
        own.register_with_unit("prophet_silence", silence, Unit::Seconds, self.prophet_silence.clone());
        let round_trip = "Round trip to each other node that answers";
        own.register_with_unit("peer_round_trip", round_trip, Unit::Seconds, self.round_trips.clone());
    }

    pub fn set(&self, now: &Scrape) {
        self.in_flight.set(now.in_flight as i64);
        self.memory.set(now.memory as i64);
        // The counter keeps the bits of a float, and those of positive ones have the same order as their values.
        self.cpu_time.inner().fetch_max(now.cpu_time.as_secs_f64().to_bits(), Ordering::Relaxed);
        self.certificate_end.set(now.certificate_end.unwrap_or_default().as_secs() as i64);
        self.memory_limit.set(now.memory_limit as i64);
        self.prophet_silence.set(now.prophet_silence.as_secs_f64());
        self.round_trips.clear();
        for (name, time) in &now.round_trips {
            // The library writes the value of a label as it is.
            let peer = printable(name).replace('\\', "\\\\").replace('"', "\\\"");
            self.round_trips.get_or_create(&PeerLabel { peer }).set(time.as_secs_f64());
        }
    }
}
