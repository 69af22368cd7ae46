//! Converts the load samples of all nodes into the JSON for the console's charts.

use matrixkv_base::{
    types::Instant,
    wire::{LoadSample, RecordContent, TelemetryCursor},
};
use matrixkv_node::metrics::{
    latency_buckets,
    telemetry::{self, Telemetry},
};
use serde::Serialize;

/// Maximum number of telemetry records per event. A console that opens on a large cluster receives the past hour in
/// several events.
const RECORDS_PER_EVENT_MAX: usize = 8000;

/// The payload of the console's `samples` event. Times are Unix milliseconds, by the clock of the node that serves the
/// console.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SamplesEvent {
    now: i64,
    /// Whether this is the first event of the stream, in which case the web console discards the samples that it
    /// received on an earlier stream.
    is_first: bool,
    /// Upper bounds of the latency buckets in a sample's `requests`, in milliseconds. The last bucket is unbounded.
    limits: Vec<f64>,
    runs: Vec<IncarnationLoadSamples>,
}

/// The new load samples from one incarnation of a node (one run of its process, from start to exit).
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct IncarnationLoadSamples {
    store_id: u64,
    version: String,
    started: i64,
    samples: Vec<LoadSampleJson>,
}

/// The JSON form of a [`LoadSample`], with its timestamp.
#[derive(Serialize)]
struct LoadSampleJson {
    at: i64,
    window: u32,
    requests: Vec<u32>,
    errors: u32,
    cpu: u32,
    memory: u64,
    available: Option<u64>,
}

impl SamplesEvent {
    /// Collects the samples after `cursor`, and advances the cursor past them.
    pub fn collect_after(telemetry: &Telemetry, now: Instant, cursor: &mut TelemetryCursor) -> SamplesEvent {
        let is_first = cursor.is_empty();
        let unix_time_offset_ms = telemetry.unix_time_offset_ms();
        // Remove from the cursor the node incarnations whose telemetry is no longer kept. A console may stay open for
        // months, and its cursor would otherwise grow with every node restart.
        let known = telemetry.cursor();
        cursor.retain(|run, _| known.contains_key(run));
        let mut runs = Vec::new();
        for (info, records) in telemetry.records_after(cursor, RECORDS_PER_EVENT_MAX) {
            // The web console identifies nodes by store id, so skip a node's samples until it has registered and has an
            // id.
            if info.store.is_none() {
                continue;
            }
            let mut samples = Vec::new();
            for record in records {
                cursor.insert(info.id, record.sequence_number);
                if let RecordContent::LoadSample(sample) = record.content {
                    let LoadSample {
                        window_ms,
                        requests_by_latency_bucket: requests,
                        failed_requests: errors,
                        cpu_ms,
                        resident_memory_bytes: memory,
                        available_disk_bytes: available,
                    } = sample;
                    let at = record.timestamp_ms.saturating_add(unix_time_offset_ms);
                    samples.push(LoadSampleJson {
                        at,
                        window: window_ms,
                        requests,
                        errors,
                        cpu: cpu_ms,
                        memory,
                        available,
                    });
                }
            }
            let started = info.started_at_ms.saturating_add(unix_time_offset_ms);
            runs.push(IncarnationLoadSamples { store_id: info.store.0, version: info.version, started, samples });
        }
        let limits = latency_buckets().map(|seconds| seconds * 1000.0).collect();
        SamplesEvent { now: telemetry::monotonic_millis(now) + unix_time_offset_ms, is_first, limits, runs }
    }
}
