//! What an engine has learnt about its disk. All its parts share this, on any thread.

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

/// A flush prefetches so many times after a miss, since its small tables are mostly cached.
const MISS_MEMORY: u64 = 32;

/// The first error of a disk, and what reads have met on it.
#[derive(Debug, Default)]
pub struct Health {
    /// The first error. redb swallows errors when it closes a file or writes pages early, so each commit checks this.
    error: OnceLock<EngineError>,
    /// Counts down from the last read of a page that was in no cache, see [`Health::take_has_missed`].
    missed: AtomicU64,
    /// Removed rows that scans have passed over, since they were last flushed for that reason.
    pub passed_removals: AtomicU64,
    pub damage: DamageList,
}

impl Health {
    /// The first error.
    pub fn error(&self) -> Option<&EngineError> {
        self.error.get()
    }

    /// A page of redb was in no cache.
    pub fn note_miss(&self) {
        self.missed.store(MISS_MEMORY, Ordering::Relaxed);
    }

    /// Whether a page was missed lately: since one of the last few calls.
    pub fn take_has_missed(&self) -> bool {
        self.missed.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// Fails with the first error, if there was one.
    pub fn check(&self) -> Result<(), EngineError> {
        self.error().cloned().map_or(Ok(()), Err)
    }

    /// Keeps `error` if it is the first.
    pub fn keep(&self, error: EngineError) {
        // Only a bad file keeps its kind: a damaged row or value would be taken for an error that can be outlived.
        self.error.get_or_init(|| match error {
            EngineError::BadFile(..) => error,
            other => EngineError::Disk(other.to_string()),
        });
    }
}

/// Values on the list. Further ones fail as well, and are listed when they are read again.
pub const DAMAGED_VALUES_MAX: usize = 1 << 16;

/// The damaged values of a file by their offsets, with their keys.
#[derive(Debug, Default)]
pub struct DamageList {
    values: Mutex<BTreeMap<u64, (Bytes, ValuePointer)>>,
    pub has_news: AtomicBool,
}

impl DamageList {
    pub fn values(&self) -> MutexGuard<'_, BTreeMap<u64, (Bytes, ValuePointer)>> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, key: &[u8], pointer: &ValuePointer) {
        let mut values = self.values();
        if values.len() < DAMAGED_VALUES_MAX && !values.contains_key(&pointer.offset) {
            values.insert(pointer.offset, (Bytes::copy_from_slice(key), *pointer));
            self.has_news.store(true, Ordering::Release);
        }
    }

    pub fn forget(&self, offsets: Range<u64>) {
        self.values().extract_if(offsets, |_, _| true).for_each(drop);
    }
}
