//! The states that the changes of each key have left.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use matrixkv::{
    read_trace::ShardHistoryPosition,
    types::{Epoch, KeyRange, RowChange, RowChangeCause, ShardId, TraceEvent},
};

use crate::show;

/// The place of a change in the chain of its key. Each split, merge and lost majority raises the epoch's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub epoch_version: u64,
    pub index: u64,
    pub command: u32,
    /// A command removes an expired or deleted value before its own change of that key.
    pub is_own: bool,
    pub step: u32,
}

impl Place {
    pub fn of_command(epoch: Epoch, index: u64, command: u32) -> Place {
        Place { epoch_version: epoch.version, index, command, is_own: true, step: 0 }
    }

    /// The place behind the last command that a replica has applied.
    pub fn behind(ShardHistoryPosition { epoch, applied_index: applied, .. }: ShardHistoryPosition) -> Place {
        Place::of_command(epoch, applied, u32::MAX)
    }

    pub fn of_change(index: u64, command: u32, step: u32, change: &RowChange) -> Place {
        let is_own = !matches!(change.cause, RowChangeCause::Expiry | RowChangeCause::RangeTombstoneSweep);
        Place { is_own, step, ..Place::of_command(change.epoch, index, command) }
    }
}

/// The row that a change leaves, also a doubtful change.
#[derive(Clone)]
pub(crate) struct Left {
    shard: ShardId,
    pub losses: u64,
    pub version: Option<u64>,
    pub is_locked: bool,
    has_row: bool,
    /// The milliseconds that its TTL had left then.
    pub ttl_left: Option<u64>,
}

/// The changes of each key.
#[derive(Clone, Default)]
pub struct Rows {
    chains: BTreeMap<Bytes, BTreeMap<Place, Left>>,
    /// The key whose row a replica has changed last.
    pub last_written: Option<Bytes>,
}

impl Rows {
    /// The keys of `range` that have ever changed, with their changes.
    pub(crate) fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &BTreeMap<Place, Left>)> {
        let from = self.chains.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.take_while(|(key, _)| range.contains(key))
    }

    fn last(&self) -> impl Iterator<Item = (&Bytes, &Place, &Left)> {
        self.chains.iter().filter_map(|(key, chain)| chain.last_key_value().map(|(place, left)| (key, place, left)))
    }

    /// Whether no key of `range` has a row.
    pub fn is_empty(&self, range: &KeyRange) -> bool {
        !self.last().any(|(key, _, last)| last.has_row && range.contains(key))
    }

    /// Describes a key that is still locked after its last change, if there is such a key.
    pub fn locked(&self) -> Option<String> {
        let (key, place, Left { shard, .. }) = self.last().find(|(.., last)| last.is_locked)?;
        Some(format!("key {} is still held, since index {} of {shard}", show::bytes(key), place.index))
    }

    /// The keys of `shard` that a change before `place` has left locked.
    pub(crate) fn locked_before(&self, shard: ShardId, place: Place) -> impl Iterator<Item = &Bytes> {
        self.last()
            .filter(move |(_, at, last)| last.is_locked && last.shard == shard && **at < place)
            .map(|(key, ..)| key)
    }

    /// The keys whose last change has left a TTL of at most so many milliseconds.
    pub(super) fn expiring(&self, millis: u64) -> impl Iterator<Item = &Bytes> {
        self.last().filter(move |(.., last)| last.ttl_left.is_some_and(|left| left <= millis)).map(|(key, ..)| key)
    }

    pub(super) fn fact(&mut self, fact: &TraceEvent) {
        let TraceEvent::RowChanged { shard, index, command, step, ref change, .. } = *fact else { return };
        let RowChange { key, epoch, is_locked, after, shard_time_millis: time, .. } = change;
        let left = Left {
            shard,
            losses: epoch.quorum_loss_count(),
            version: after.version,
            is_locked: *is_locked,
            has_row: after.hash != 0,
            ttl_left: after.expiry.map(|expiry| expiry.saturating_sub(*time)),
        };
        self.chains.entry(key.clone()).or_default().insert(Place::of_change(index, command, step, change), left);
        self.last_written = Some(key.clone());
    }
}
