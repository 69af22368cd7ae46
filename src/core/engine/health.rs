//! Tracks disk errors, cache misses and corrupt values. All components of an engine share this state across threads.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use super::{EngineError, value_log::pointer::ValuePointer};

/// After a cache miss, a flush prefetches the B-tree leaves for this many further groups of rows. One group would not
/// be enough: the flush also writes small tables that are mostly cached, and their cache hits must not switch
/// prefetching off.
const PREFETCHES_AFTER_CACHE_MISS: u64 = 32;

/// The first disk error of an engine, and what its reads have observed: cache misses, deleted rows and corrupt values.
#[derive(Debug, Default)]
pub struct DiskHealth {
    /// The first disk error. redb swallows errors when it closes a file or writes pages early, so every commit checks
    /// this field.
    first_error: OnceLock<EngineError>,
    /// A countdown that restarts at every page cache miss. While it is above zero, the last miss counts as recent; see
    /// [`DiskHealth::take_recent_cache_miss`].
    recent_cache_miss_countdown: AtomicU64,
    /// The number of deleted rows that scans have skipped since this count last triggered a flush.
    pub deleted_rows_skipped_by_scans: AtomicU64,
    pub corrupt_values: CorruptValueList,
}

impl DiskHealth {
    /// Returns the first disk error, if there was one.
    pub fn error(&self) -> Option<&EngineError> {
        self.first_error.get()
    }

    /// Records that a redb page was not cached.
    pub fn record_cache_miss(&self) {
        self.recent_cache_miss_countdown.store(PREFETCHES_AFTER_CACHE_MISS, Ordering::Relaxed);
    }

    /// Returns whether a page cache miss occurred recently. Each miss starts a countdown, so that this method returns
    /// true for the next [`PREFETCHES_AFTER_CACHE_MISS`] calls.
    pub fn take_recent_cache_miss(&self) -> bool {
        self.recent_cache_miss_countdown
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(1))
            .is_ok()
    }

    /// Fails with the first disk error, if there was one.
    pub fn ensure_no_disk_error(&self) -> Result<(), EngineError> {
        self.error().cloned().map_or(Ok(()), Err)
    }

    /// Records `error`, unless an earlier error is already recorded.
    pub fn record_error(&self, error: EngineError) {
        // Record any error other than `CorruptFile` as `EngineError::Disk`. `first_error` is always fatal, but if it
        // reported a corrupt row or value, callers would treat it as recoverable.
        self.first_error.get_or_init(|| match error {
            EngineError::CorruptFile(..) => error,
            other => EngineError::Disk(other.to_string()),
        });
    }
}

/// Maximum number of corrupt values that an engine tracks. Reads of further corrupt values still fail, and those values
/// are tracked when they are read again and the list has room.
pub const CORRUPT_VALUES_MAX: usize = 1 << 16;

/// The known corrupt values in a value log, indexed by file offset, each with its key and pointer.
#[derive(Debug, Default)]
pub struct CorruptValueList {
    values: Mutex<BTreeMap<u64, (Bytes, ValuePointer)>>,
    /// Set when a corrupt value is added to this list, and cleared when the node next checks the list for new entries.
    pub has_new_entries: AtomicBool,
}

impl CorruptValueList {
    pub fn values(&self) -> MutexGuard<'_, BTreeMap<u64, (Bytes, ValuePointer)>> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, key: &[u8], pointer: &ValuePointer) {
        let mut values = self.values();
        if values.len() < CORRUPT_VALUES_MAX && !values.contains_key(&pointer.offset) {
            values.insert(pointer.offset, (Bytes::copy_from_slice(key), *pointer));
            self.has_new_entries.store(true, Ordering::Release);
        }
    }

    pub fn remove_in_offset_range(&self, offsets: Range<u64>) {
        self.values().extract_if(offsets, |_, _| true).for_each(drop);
    }
}
