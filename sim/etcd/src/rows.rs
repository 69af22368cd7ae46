//! The rows of a cluster, each with all its versions, and the boundaries of its shards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use matrixkv_base::{
    types::KeyRange,
    wire::{FoundValue, KeyEvaluationState, Program, ProgramResult, ScanDetail},
};
use matrixkv_etcd::{RowPage, Scan};

/// A multi-version map of rows. Versions are identified by a *moment*: the number of transactions executed so far.
#[derive(Default)]
pub struct Rows {
    versions: BTreeMap<Bytes, Vec<(u64, Option<Bytes>)>>,
    /// The start keys of all shards except the first.
    boundaries: BTreeSet<Bytes>,
    now: u64,
}

impl Rows {
    /// Returns the current moment.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Splits a shard at `key`.
    pub fn split(&mut self, key: Bytes) {
        self.boundaries.insert(key);
    }

    /// Returns the range of the shard that contains `key`.
    pub fn shard_of(&self, key: &[u8]) -> KeyRange {
        let key = Bytes::copy_from_slice(key);
        let start = self.boundaries.range(..=key.clone()).next_back();
        let end = self.boundaries.range(key.clone()..).find(|end| **end != key);
        let [start, end] = [start, end].map(|bound| bound.map(|key| key.to_vec()).unwrap_or_default());
        KeyRange { start, end }
    }

    /// Returns the current value of a row.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.get_at(key, self.now)
    }

    pub(crate) fn get_at(&self, key: &[u8], moment: u64) -> Option<Bytes> {
        self.versions.get(key)?.iter().rev().find(|(written, _)| *written <= moment)?.1.clone()
    }

    /// Returns the rows in `range` as of `moment`, in key order.
    pub fn scan<'a>(&'a self, range: &'a KeyRange, moment: u64) -> impl Iterator<Item = (Bytes, Bytes)> + 'a {
        let keys = self.versions.range(Bytes::from(range.start.clone())..).map(|(key, _)| key);
        keys.take_while(|key| range.contains(key)).filter_map(move |key| Some((key.clone(), self.get_at(key, moment)?)))
    }

    /// Returns the first page of `scan` as of `moment`, and the start key of the next page. A page ends at a shard
    /// boundary.
    pub(crate) fn page(&self, scan: &Scan, moment: u64) -> RowPage {
        let range = &scan.range;
        let inside = range.intersection(&self.shard_of(&range.start)).expect("a page has a first key");
        let mut rows = Vec::new();
        let mut bytes = 0;
        for (key, value) in self.scan(&inside, moment) {
            if rows.len() >= scan.rows_max || bytes >= scan.bytes_max {
                return (rows, Some(key));
            }
            let value = if scan.detail == ScanDetail::Values { value } else { Bytes::new() };
            bytes += key.len() + value.len();
            rows.push((key, value));
        }
        (rows, (inside.end != range.end).then(|| inside.end.clone().into()))
    }

    /// Writes or removes rows atomically.
    pub fn write(&mut self, changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        self.now += 1;
        for (key, value) in changes {
            self.versions.entry(key).or_default().push((self.now, value));
        }
    }

    /// Rolls the shard of `key` back to an earlier `moment`, as a restore from snapshots may.
    pub fn take_back(&mut self, key: &[u8], moment: u64) {
        let shard = self.shard_of(key);
        let keys = self.versions.keys().filter(|key| shard.contains(key));
        self.write(Vec::from_iter(keys.map(|key| (key.clone(), self.get_at(key, moment)))));
    }

    /// Runs a transaction, and returns its result and the keys that it changed.
    pub fn run(&mut self, program: &Program) -> (ProgramResult, Vec<Bytes>) {
        let slot = |(key, _): (Bytes, _)| {
            let found = self.get(&key).map(|value| FoundValue { value, version: 0, remaining_ttl_millis: None });
            KeyEvaluationState { key, current_value: found, next_version: 0, change: None }
        };
        let mut slots = Vec::from_iter(program.keys().into_iter().map(slot));
        let ran = program.evaluate(&mut slots, u64::from(u32::MAX)).expect("the layer's programs are valid");
        slots.retain(|slot| slot.change.is_some());
        let changed = Vec::from_iter(slots.iter().map(|slot| slot.key.clone()));
        self.write(slots.into_iter().map(|slot| (slot.key, slot.current_value.map(|found| found.value))));
        (ran, changed)
    }
}
