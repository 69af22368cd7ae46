//! The state of each key after each of its changes.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use matrixkv::{
    read_trace::ShardHistoryPosition,
    types::{Epoch, KeyRange, RowChange, RowChangeCause, ShardId, TraceEvent},
};

use crate::show;

/// The position of a change in the history of its key. Each split, merge and quorum loss raises the epoch's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub epoch_version: u64,
    pub index: u64,
    pub command: u32,
    /// False for the removal of an expired or range-deleted value, which precedes the command's own change of the key.
    pub is_own: bool,
    pub step: u32,
}

impl Place {
    pub fn of_command(epoch: Epoch, index: u64, command: u32) -> Place {
        Place { epoch_version: epoch.version, index, command, is_own: true, step: 0 }
    }

    /// Returns the position just after the last command that a replica has applied.
    pub fn behind(ShardHistoryPosition { epoch, applied_index: applied, .. }: ShardHistoryPosition) -> Place {
        Place::of_command(epoch, applied, u32::MAX)
    }

    pub fn of_change(index: u64, command: u32, step: u32, change: &RowChange) -> Place {
        let is_own = !matches!(change.cause, RowChangeCause::Expiry | RowChangeCause::RangeTombstoneSweep);
        Place { is_own, step, ..Place::of_command(change.epoch, index, command) }
    }
}

/// The row after a change. Changes that may have been lost in a quorum loss are included.
#[derive(Clone)]
pub(crate) struct Left {
    shard: ShardId,
    pub losses: u64,
    pub version: Option<u64>,
    pub is_locked: bool,
    has_row: bool,
    /// The remaining TTL at the time of the change, in milliseconds.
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
    /// Returns the keys in `range` that have ever changed, with their changes.
    pub(crate) fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &BTreeMap<Place, Left>)> {
        let from = self.chains.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.take_while(|(key, _)| range.contains(key))
    }

    fn last(&self) -> impl Iterator<Item = (&Bytes, &Place, &Left)> {
        self.chains.iter().filter_map(|(key, chain)| chain.last_key_value().map(|(place, left)| (key, place, left)))
    }

    /// Returns whether no key in `range` has a row.
    pub fn is_empty(&self, range: &KeyRange) -> bool {
        !self.last().any(|(key, _, last)| last.has_row && range.contains(key))
    }

    /// Describes a key that is still locked after its last change, if there is such a key.
    pub fn locked(&self) -> Option<String> {
        let (key, place, Left { shard, .. }) = self.last().find(|(.., last)| last.is_locked)?;
        Some(format!("key {} is still held, since index {} of {shard}", show::bytes(key), place.index))
    }

    /// Returns the keys of `shard` whose last change precedes `place` and left them locked.
    pub(crate) fn locked_before(&self, shard: ShardId, place: Place) -> impl Iterator<Item = &Bytes> {
        self.last()
            .filter(move |(_, at, last)| last.is_locked && last.shard == shard && **at < place)
            .map(|(key, ..)| key)
    }

    /// Returns the keys whose remaining TTL was at most `millis` at their last change.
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
