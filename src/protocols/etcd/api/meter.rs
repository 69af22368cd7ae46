//! Measures the size of a keyspace. A measurement scans all row keys, though not the values, so its result is cached
//! for a while.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::types::Instant;
use tokio::sync::Notify;

use crate::{
    format::{Error, rows::RowKeyBuilder},
    mvcc::ResourcesSharedByKeyspaces,
};

/// A measured keyspace size is cached for the time that its measurement took, multiplied by this factor.
const TTL_TO_MEASUREMENT_TIME_RATIO: u32 = 50;
/// How long a caller waits for a new measurement before it falls back to the cached result.
const SIZE_MEASUREMENT_WAIT_MAX: Duration = Duration::from_millis(500);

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

/// The last result of a [`KeyspaceSizeMeter`], and when its next measurement is due.
#[derive(Default)]
struct KeyspaceSizeMeterState {
    last_measured_sizes: Option<KeyspaceSizes>,
    next_measurement_at: Instant,
    is_measuring: bool,
}

/// Measures the size of one keyspace in the background, and caches the result.
pub(crate) struct KeyspaceSizeMeter {
    shared_resources: Arc<ResourcesSharedByKeyspaces>,
    row_keys: RowKeyBuilder,
    state: Mutex<KeyspaceSizeMeterState>,
    measurement_finished: Notify,
}

impl KeyspaceSizeMeter {
    pub fn new(shared_resources: Arc<ResourcesSharedByKeyspaces>, name: &str) -> KeyspaceSizeMeter {
        KeyspaceSizeMeter {
            shared_resources,
            row_keys: RowKeyBuilder::for_keyspace(name),
            state: Mutex::default(),
            measurement_finished: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, KeyspaceSizeMeterState> {
        self.state.lock().expect("lock poisoned")
    }

    /// Returns the keyspace's sizes from the last measurement, if any. Starts a new measurement in the background if
    /// one is due.
    pub fn last_measured_sizes(self: &Arc<Self>) -> Option<KeyspaceSizes> {
        let (now, mut state) = (self.shared_resources.host.now(), self.lock());
        if !state.is_measuring && now >= state.next_measurement_at {
            state.is_measuring = true;
            self.shared_resources.host.spawn("measure an etcd keyspace", Box::pin(self.clone().run(now)));
        }
        state.last_measured_sizes
    }

    /// Returns the latest result like [`Self::last_measured_sizes`], but first waits briefly for a running measurement.
    pub async fn wait_for_latest(self: &Arc<Self>) -> Option<KeyspaceSizes> {
        let finished = self.measurement_finished.notified();
        self.last_measured_sizes();
        if self.lock().is_measuring {
            self.shared_resources.host.with_timeout(SIZE_MEASUREMENT_WAIT_MAX, finished).await;
        }
        self.lock().last_measured_sizes
    }

    async fn run(self: Arc<Self>, began: Instant) {
        let sizes = self.measure().await.ok();
        let now = self.shared_resources.host.now();
        // Cache a result for a multiple of the time that it took. Retry a failed measurement soon instead: it spent
        // most of its time waiting, so its duration says nothing about its cost.
        let cache_duration =
            if sizes.is_some() { now.since(began) * TTL_TO_MEASUREMENT_TIME_RATIO } else { SIZE_MEASUREMENT_WAIT_MAX };
        let mut state = self.lock();
        *state = KeyspaceSizeMeterState {
            last_measured_sizes: sizes.or(state.last_measured_sizes),
            next_measurement_at: now + cache_duration,
            is_measuring: false,
        };
        self.measurement_finished.notify_waiters();
    }

    async fn measure(&self) -> Result<KeyspaceSizes, Error> {
        let storage = &self.shared_resources.storage;
        let [log, parts] = self.row_keys.history_ranges();
        Ok(KeyspaceSizes {
            key_bytes: storage.size(self.row_keys.current_data_key_range()).await?,
            history_bytes: storage.size(log).await? + storage.size(parts).await?,
            leases: storage.count(self.row_keys.lease_key_range()).await?,
        })
    }
}
