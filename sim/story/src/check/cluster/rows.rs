//! The state in which its last change has left each key.

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv::types::{Cause, Epoch, Fact, KeyRange, RowChange, ShardId};

use crate::show;

/// The place of a change in the chain of its key. Each split, merge and lost majority raises the epoch's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub epoch_version: u64,
    pub index: u64,
    pub command: u32,
    /// A command removes an expired or deleted value before its own change of that key.
    pub is_own: bool,
}

impl Place {
    pub fn of_command(epoch: Epoch, index: u64, command: u32) -> Place {
        Place { epoch_version: epoch.version, index, command, is_own: true }
    }

    pub fn of_change(index: u64, command: u32, change: &RowChange) -> Place {
        let is_own = !matches!(change.cause, Cause::Expiry | Cause::Sweep);
        Place { is_own, ..Place::of_command(change.epoch, index, command) }
    }
}

/// The last change of a key, doubtful ones included.
struct Last {
    place: Place,
    shard: ShardId,
    is_held: bool,
    has_row: bool,
    /// The milliseconds that its TTL had left then.
    ttl_left: Option<u64>,
}

/// The last change of each key.
#[derive(Default)]
pub struct Rows {
    last: BTreeMap<Bytes, Last>,
}

impl Rows {
    /// Whether no key of `range` has a row.
    pub fn is_empty(&self, range: &KeyRange) -> bool {
        !self.last.iter().any(|(key, last)| last.has_row && range.contains(key))
    }

    /// A key whose last change has left it held, in words.
    pub fn held(&self) -> Option<String> {
        let (key, Last { place, shard, .. }) = self.last.iter().find(|(_, last)| last.is_held)?;
        Some(format!("key {} is still held, since index {} of {shard}", show::bytes(key), place.index))
    }

    /// The keys of `shard` that a change before `place` has left held.
    pub(crate) fn held_before(&self, shard: ShardId, place: Place) -> impl Iterator<Item = &Bytes> {
        let held = self.last.iter().filter(move |(_, last)| last.is_held && last.shard == shard && last.place < place);
        held.map(|(key, _)| key)
    }

    /// The keys whose last change has left a TTL of at most so many milliseconds.
    pub(super) fn expiring(&self, millis: u64) -> impl Iterator<Item = &Bytes> {
        self.last.iter().filter(move |(_, last)| last.ttl_left.is_some_and(|left| left <= millis)).map(|(key, _)| key)
    }

    pub(super) fn fact(&mut self, fact: &Fact) {
        let Fact::Wrote { shard, index, command, ref change, .. } = *fact else { return };
        let RowChange { key, is_held, after, time, .. } = change;
        let place = Place::of_change(index, command, change);
        if self.last.get(key).is_none_or(|last| last.place <= place) {
            let ttl_left = after.expiry.map(|expiry| expiry.saturating_sub(*time));
            self.last.insert(key.clone(), Last { place, shard, is_held: *is_held, has_row: after.hash != 0, ttl_left });
        }
    }
}
