//! The sequential model: the history of each key, built from the trace events of the replicas that applied its changes.
//! It includes the events that affect whole key ranges: deletions, merges and forced recoveries.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use bytes::Bytes;
use matrixkv::{
    read_trace::ShardHistoryPosition,
    types::{Epoch, KeyRange, RowChange, RowChangeCause, ShardId, TraceEvent},
};

use super::changes::{Applied, Change};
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
pub(crate) struct RowState {
    shard: ShardId,
    pub losses: u64,
    pub version: Option<u64>,
    pub is_locked: bool,
    has_row: bool,
    /// The remaining TTL at the time of the change, in milliseconds.
    pub ttl_left: Option<u64>,
    /// The change that clients observe, if any, according to the first replica that reported one.
    change: Option<Applied>,
}

/// A forced recovery from a quorum loss.
#[derive(Clone)]
pub(crate) struct Recovery {
    /// The node whose replica was used.
    pub node: usize,
    pub range: KeyRange,
    /// The epoch of that replica before the recovery.
    pub epoch: Epoch,
}

/// The changes of each key.
#[derive(Clone, Default)]
pub struct Rows {
    chains: BTreeMap<Bytes, BTreeMap<Place, RowState>>,
    deletions: BTreeMap<(Place, ShardId), (KeyRange, Applied)>,
    /// The key ranges of the shards that were frozen for a merge, by final epoch version and shard.
    frozen: BTreeMap<(u64, ShardId), KeyRange>,
    recoveries: Vec<Recovery>,
    /// The number of `recoveries` that happened before the cluster had a single history.
    skewed_recoveries: usize,
    /// The key whose row a replica has changed last.
    pub last_written: Option<Bytes>,
}

impl Rows {
    /// Returns the keys in `range` that have ever changed, with their changes.
    pub(crate) fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &BTreeMap<Place, RowState>)> {
        let from = self.chains.range::<[u8], _>((Bound::Included(&range.start[..]), Bound::Unbounded));
        from.take_while(|(key, _)| range.contains(key))
    }

    fn last(&self) -> impl Iterator<Item = (&Bytes, &Place, &RowState)> {
        self.chains.iter().filter_map(|(key, chain)| chain.last_key_value().map(|(place, left)| (key, place, left)))
    }

    /// Returns whether no key in `range` has a row.
    pub fn is_empty(&self, range: &KeyRange) -> bool {
        !self.last().any(|(key, _, last)| last.has_row && range.contains(key))
    }

    /// Describes a key that is still locked after its last change, if there is such a key.
    pub fn locked(&self) -> Option<String> {
        let (key, place, RowState { shard, .. }) = self.last().find(|(.., last)| last.is_locked)?;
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

    /// Returns the keys in `range` whose value has ever changed.
    pub(crate) fn changed_keys(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        self.within(range).filter(|(_, chain)| chain.values().any(|row| row.change.is_some())).map(|(key, _)| key)
    }

    /// Returns the changes of `key` that clients observe, in order.
    pub(crate) fn changes_of(&self, key: &[u8]) -> Vec<Applied> {
        let own = self.chains.get(key).into_iter().flatten().filter_map(|(place, row)| Some((*place, row.change?)));
        let deletions = self.deletions.iter().filter(|(_, (range, _))| range.contains(key));
        let mut all: Vec<_> = own.chain(deletions.map(|((place, _), (_, applied))| (*place, *applied))).collect();
        all.sort_by_key(|(place, _)| *place);
        let mut all: Vec<_> = all.into_iter().map(|(_, applied)| applied).collect();
        for Recovery { node, epoch, .. } in self.recoveries().iter().filter(|recovery| recovery.range.contains(key)) {
            let before_loss = all.iter_mut().rev().skip_while(|applied| applied.losses > epoch.quorum_loss_count());
            before_loss.take_while(|applied| !applied.has_node(*node)).for_each(|missed| missed.is_doubtful = true);
        }
        all
    }

    /// Returns the range deletions in `(after, until]` that cover `key`.
    pub(crate) fn deletions(&self, key: &[u8], after: Place, until: Place) -> impl Iterator<Item = &Applied> {
        let between = self.deletions.range((after, ShardId(u64::MAX))..).take_while(move |((at, _), _)| *at <= until);
        between.filter(move |(_, (range, _))| range.contains(key)).map(|(_, (_, applied))| applied)
    }

    /// Returns whether a replica of `shard` has reported a range deletion at `place`.
    pub(crate) fn has_deletion(&self, shard: ShardId, place: Place) -> bool {
        self.deletions.contains_key(&(place, shard))
    }

    /// Returns whether a replica has reported `shard` as frozen in the epoch of `place`.
    pub(crate) fn is_frozen(&self, shard: ShardId, place: Place) -> bool {
        self.frozen.contains_key(&(place.epoch_version, shard))
    }

    /// Returns whether a merge moved `key` to another shard's clock between two changes.
    pub(crate) fn has_moved(&self, key: &[u8], after: Place, before: Place) -> bool {
        let since = self.frozen.range((after.epoch_version, ShardId(0))..);
        since.take_while(|((version, _), _)| *version < before.epoch_version).any(|(_, range)| range.contains(key))
    }

    /// Returns the forced recoveries since the cluster has had a single history.
    pub(crate) fn recoveries(&self) -> &[Recovery] {
        &self.recoveries[self.skewed_recoveries..]
    }

    /// Returns whether one of the [`Self::recoveries`] covers `key`.
    pub(crate) fn was_recovered(&self, key: &[u8]) -> bool {
        self.recoveries().iter().any(|recovery| recovery.range.contains(key))
    }

    /// Returns whether `change` is from before any forced recovery of its key. A recovering replica applies entries
    /// that may never have been committed.
    pub(crate) fn precedes_recovery(&self, change: &RowChange) -> bool {
        let mut recoveries = self.recoveries.iter().filter(|recovery| recovery.range.contains(&change.key));
        recoveries.any(|recovery| change.epoch.quorum_loss_count() <= recovery.epoch.quorum_loss_count())
    }

    pub(super) fn end_skew(&mut self) {
        self.skewed_recoveries = self.recoveries.len();
    }

    /// Records a trace event of `node`.
    pub(super) fn on_event(&mut self, node: usize, at: Duration, event: &TraceEvent) {
        match *event {
            TraceEvent::RowChanged { shard, index, command, step, ref change, .. } => {
                self.add(node, at, shard, Place::of_change(index, command, step, change), change);
            }
            TraceEvent::RangeDeleted { shard, index, command, epoch, ref range, .. } => {
                let deletion = self.deletions.entry((Place::of_command(epoch, index, command), shard));
                deletion.or_insert((range.clone(), Applied::new(Change::DeleteRange, at, epoch))).1.add_node(node);
            }
            TraceEvent::ShardFrozen { shard: ref right, .. } | TraceEvent::ShardMerging { ref right, .. } => {
                self.frozen.insert((right.epoch.version, right.id), right.range.clone());
            }
            TraceEvent::RecoveryForced { ref range, epoch } => {
                self.recoveries.push(Recovery { node, range: range.clone(), epoch });
            }
            _ => {}
        }
    }

    fn add(&mut self, node: usize, at: Duration, shard: ShardId, place: Place, row: &RowChange) {
        let chain = self.chains.entry(row.key.clone()).or_default();
        let mut change = chain.get(&place).and_then(|earlier| earlier.change);
        if let Some(reported) = Applied::of_row(row, at) {
            change.get_or_insert(reported).add_node(node);
        }
        let state = RowState {
            shard,
            losses: row.epoch.quorum_loss_count(),
            version: row.after.version,
            is_locked: row.is_locked,
            has_row: row.after.hash != 0,
            ttl_left: row.after.expiry.map(|expiry| expiry.saturating_sub(row.shard_time_millis)),
            change,
        };
        chain.insert(place, state);
        self.last_written = Some(row.key.clone());
    }
}
