//! Measures the size of a keyspace. A measurement scans all row keys, though not the values, so its result is cached
//! for a while.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::types::Instant;
use tokio::sync::Notify;

use crate::{
    format::{Error, rows::RowKeys},
    mvcc::SharedResources,
};

/// A measured keyspace size is cached for the time that its measurement took, multiplied by this factor.
const CACHE_DURATION_FACTOR: u32 = 50;
/// How long a caller waits for a new measurement before it falls back to the cached result.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// The size of a keyspace, not counting replication.
#[derive(Clone, Copy, Debug)]
pub struct KeyspaceSizes {
    /// The size of the keys and their current values, in bytes.
    pub key_bytes: u64,
    /// The size of the history that has not been trimmed yet, in bytes.
    pub history_bytes: u64,
    /// The number of leases.
    pub leases: u64,
}

/// The last result of a [`SizeMeter`], and when its next measurement is due.
#[derive(Default)]
struct MeterState {
    last: Option<KeyspaceSizes>,
    next_measurement_at: Instant,
    is_running: bool,
}

/// Measures the size of one keyspace in the background, and caches the result.
pub(crate) struct SizeMeter {
    shared: Arc<SharedResources>,
    rows: RowKeys,
    state: Mutex<MeterState>,
    finished: Notify,
}

impl SizeMeter {
    pub fn new(shared: Arc<SharedResources>, name: &str) -> SizeMeter {
        SizeMeter { shared, rows: RowKeys::for_keyspace(name), state: Mutex::default(), finished: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, MeterState> {
        self.state.lock().expect("lock poisoned")
    }

    /// Returns the cached result, and starts a new measurement in the background if one is due.
    pub fn last(self: &Arc<Self>) -> Option<KeyspaceSizes> {
        let (now, mut state) = (self.shared.host.now(), self.lock());
        if !state.is_running && now >= state.next_measurement_at {
            state.is_running = true;
            self.shared.host.spawn("measure an etcd keyspace", Box::pin(self.clone().run(now)));
        }
        state.last
    }

    /// Returns the latest result like [`Self::last`], but first waits briefly for a running measurement.
    pub async fn wait_for_latest(self: &Arc<Self>) -> Option<KeyspaceSizes> {
        let finished = self.finished.notified();
        self.last();
        if self.lock().is_running {
            self.shared.host.with_timeout(WAIT_TIMEOUT, finished).await;
        }
        self.lock().last
    }

    async fn run(self: Arc<Self>, began: Instant) {
        let sizes = self.measure().await.ok();
        let now = self.shared.host.now();
        // Cache a result for a multiple of the time that it took. Retry a failed measurement soon instead: it spent
        // most of its time waiting, so its duration says nothing about its cost.
        let cache_duration = if sizes.is_some() { now.since(began) * CACHE_DURATION_FACTOR } else { WAIT_TIMEOUT };
        let mut state = self.lock();
        *state =
            MeterState { last: sizes.or(state.last), next_measurement_at: now + cache_duration, is_running: false };
        self.finished.notify_waiters();
    }

    async fn measure(&self) -> Result<KeyspaceSizes, Error> {
        let storage = &self.shared.storage;
        let [log, parts] = self.rows.history_ranges();
        Ok(KeyspaceSizes {
            key_bytes: storage.size(self.rows.data_range()).await?,
            history_bytes: storage.size(log).await? + storage.size(parts).await?,
            leases: storage.count(self.rows.leases()).await?,
        })
    }
}
