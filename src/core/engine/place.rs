//! The places of long values, and the list of those that are [damaged](super::damage).

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The first bytes of a value, which its place repeats.
pub(crate) const START_BYTES: usize = 10;

/// The place of a value in the file.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Place {
    pub offset: u64,
    pub bytes: u32,
    pub hash: [u8; 8],
    pub start: [u8; START_BYTES],
}

/// Values on the list. Further ones fail as well, and are listed when they are read again.
pub const DAMAGED_VALUES_MAX: usize = 1 << 16;

/// The damaged values of a file by their offsets, with their keys.
#[derive(Debug, Default)]
pub(super) struct DamageList {
    values: Mutex<BTreeMap<u64, (Bytes, Place)>>,
    pub has_news: AtomicBool,
}

impl DamageList {
    pub fn values(&self) -> MutexGuard<'_, BTreeMap<u64, (Bytes, Place)>> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, key: &[u8], place: &Place) {
        let mut values = self.values();
        if values.len() < DAMAGED_VALUES_MAX && !values.contains_key(&place.offset) {
            values.insert(place.offset, (Bytes::copy_from_slice(key), *place));
            self.has_news.store(true, Ordering::Release);
        }
    }

    pub fn forget(&self, offsets: Range<u64>) {
        self.values().extract_if(offsets, |_, _| true).for_each(drop);
    }
}
