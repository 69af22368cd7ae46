//! The samples of all nodes as the console's charts take them.

use serde::Serialize;

use crate::{
    metrics::{
        telemetry::{self, Telemetry},
        time_limits,
    },
    types::Instant,
    wire::{LoadSample, Recorded, TelemetryCursor},
};

/// Records in one event. A page that opens on a large cluster gets the hour in several events.
const RECORDS_MAX: usize = 8000;

/// The console's event `samples`. Times are milliseconds since 1970, by the clock of the console's node.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Samples {
    now: i64,
    /// Whether the page is to forget the samples of an earlier stream.
    is_first: bool,
    /// The upper limits of the buckets of `requests`, in milliseconds. The last bucket has no limit.
    limits: Vec<f64>,
    runs: Vec<Run>,
}

/// The new samples of one run of a node.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Run {
    store_id: u64,
    version: String,
    started: i64,
    samples: Vec<Sample>,
}

/// A [`LoadSample`] with its time.
#[derive(Serialize)]
struct Sample {
    at: i64,
    window: u32,
    requests: Vec<u32>,
    errors: u32,
    cpu: u32,
    memory: u64,
    available: Option<u64>,
}

impl Samples {
    /// The samples behind `cursor`, which advances past them.
    pub fn take(telemetry: &Telemetry, now: Instant, cursor: &mut TelemetryCursor) -> Samples {
        let is_first = cursor.is_empty();
        let epoch = telemetry.epoch_ms();
        // A page may stay open for months, while runs come and go.
        let known = telemetry.cursor();
        cursor.retain(|run, _| known.contains_key(run));
        let mut runs = Vec::new();
        for (info, records) in telemetry.behind(cursor, RECORDS_MAX) {
            // The page knows nodes by their stores, so these samples wait until the node has registered.
            if info.store.is_none() {
                continue;
            }
            let mut samples = Vec::new();
            for record in records {
                cursor.insert(info.id, record.number);
                if let Recorded::Sample(sample) = record.content {
                    let LoadSample { window_ms, requests, errors, cpu_ms, memory, available } = sample;
                    let at = record.at.saturating_add(epoch);
                    samples.push(Sample { at, window: window_ms, requests, errors, cpu: cpu_ms, memory, available });
                }
            }
            let started = info.started.saturating_add(epoch);
            runs.push(Run { store_id: info.store.0, version: info.version, started, samples });
        }
        let limits = time_limits().map(|seconds| seconds * 1000.0).collect();
        Samples { now: telemetry::millis(now) + epoch, is_first, limits, runs }
    }
}
