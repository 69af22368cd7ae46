//! The recent key changes of a store's replicas, kept in memory only. Watches need the changed values, and scans use
//! the history to validate their partial results. A continuous backup needs only the keys, but for longer, so it gets a
//! second set of histories for as long as it keeps requesting them.
//!
//! The *floor* of a key is the revision above which its history is complete.
//!
//! Invariants:
//! - a history has every change of a key above the floor of that key (check W, workload `backups`);
//! - each set of histories stays within its limit, `limits.watch-history-bytes` or `limits.backup-history-bytes`. The
//!   oldest changes are evicted first (asserted).

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
    vec::Drain,
};

use bytes::Bytes;

use super::{StoreConfig, by_shard::ByShard, lifecycle::replica::Replicas};
use crate::{
    invariant::invariant,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, ShardId},
    wire::{ChangeEvent, ChangeKind, ChangedKeys},
};

/// The approximate memory overhead of one change in bytes, excluding its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 2 * size_of::<ChangeEvent>();
/// The maximum number of key ranges in one history that have their own *floor*, the revision above which their history
/// is complete. Each merge adds one.
const FLOORS_MAX: Threshold<usize> = threshold!("history-floors", 256);
/// An extra cap, in bytes, on the backup histories, which only simulations lower. In production, only the configured
/// limit applies.
const BACKUP_BYTES_MAX: Threshold<usize> = threshold!("backup-history-bytes", usize::MAX);
/// The size limit of one page of [`ChangedKeys`] in bytes, exceeded only to finish a revision. Pages are built on the
/// store's loop, so they must stay small.
const PAGE_BYTES: Threshold<usize> = threshold!("changed-keys-bytes", 512 << 10);
/// The backup histories are dropped when no backup has requested them for this long.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The recent key changes of one replica.
pub struct History {
    /// The changes, in ascending order of revision.
    changes: VecDeque<ChangeEvent>,
    /// The revision above which the history is complete, for the keys before the first entry of `floors`.
    floor: u64,
    /// The floor revisions of later key ranges, as (start key, floor) in ascending key order. Merges add these.
    floors: Vec<(Vec<u8>, u64)>,
}

fn bytes_of(changed: &ChangeEvent) -> usize {
    CHANGE_OVERHEAD_BYTES + changed.bytes()
}

/// Strips the value from a change, and records any single-key change as a deletion. A backup reads the values from its
/// consistent snapshot, so it only needs to know which keys changed.
fn without_value(changed: &ChangeEvent) -> ChangeEvent {
    let is_range = matches!(changed.kind, ChangeKind::DeleteRange(_));
    let kind = if is_range { changed.kind.clone() } else { ChangeKind::Delete };
    ChangeEvent { revision: changed.revision, key: changed.key.clone(), kind }
}

impl History {
    fn with_floor(floor: u64) -> History {
        History { changes: VecDeque::new(), floor, floors: Vec::new() }
    }

    fn floor_at(&mut self, key: &[u8]) -> &mut u64 {
        let before = self.floors.partition_point(|(start, _)| **start <= *key);
        self.floors[..before].last_mut().map_or(&mut self.floor, |(_, floor)| floor)
    }

    /// Divides `range` into consecutive parts, each with a flag that says whether the history has all changes of that
    /// part after `revision`.
    pub fn coverage(&self, range: &KeyRange, revision: u64) -> Vec<(KeyRange, bool)> {
        let mut parts = vec![(range.clone(), self.floor <= revision)];
        for (start, floor) in &self.floors {
            let (last, is_known) = parts.last_mut().expect("it begins with one");
            if *start <= range.start {
                *is_known = *floor <= revision;
            } else if range.contains(start) && *is_known != (*floor <= revision) {
                let rest = KeyRange { start: start.clone(), end: std::mem::replace(&mut last.end, start.clone()) };
                parts.push((rest, *floor <= revision));
            }
        }
        parts
    }

    /// Returns the recorded changes in `range` after `revision`.
    pub fn changes_after(&self, range: &KeyRange, revision: u64) -> impl Iterator<Item = ChangeEvent> {
        let first = self.changes.partition_point(|changed| changed.revision <= revision);
        self.changes.range(first..).filter_map(move |changed| changed.within(range))
    }

    /// Returns whether the history proves that no key in `range` has changed after `revision`.
    pub fn has_no_changes(&self, range: &KeyRange, revision: u64) -> bool {
        let is_known = self.coverage(range, revision).iter().all(|(_, is_known)| *is_known);
        probe!(Reads, !is_known, "the check of a scan needs changes that a replica has forgotten");
        is_known && self.changes_after(range, revision).next().is_none()
    }

    /// Returns the first page of the keys in `range` that changed after revision `after`, up to and including `until`.
    /// Parts of `range` whose history is incomplete are reported as changed ranges.
    pub fn changed_keys(&self, range: &KeyRange, after: u64, until: u64) -> ChangedKeys {
        // Check for every page which parts of the history are complete, because the oldest changes may be evicted
        // between two pages.
        let unknown = self.coverage(range, after).into_iter().filter(|(_, is_known)| !is_known);
        let mut ranges = Vec::from_iter(unknown.map(|(part, _)| part));
        probe!(Backups, !ranges.is_empty(), "a store has forgotten changes that a continuous backup asks for");
        let mut keys = BTreeSet::<Bytes>::new();
        let mut bytes = 0;
        let mut last = after;
        let mut next = None;
        for changed in self.changes_after(range, after).take_while(|changed| changed.revision <= until) {
            if bytes >= PAGE_BYTES.get() && changed.revision > last {
                next = Some(last);
                break;
            }
            bytes += bytes_of(&changed);
            last = changed.revision;
            match changed.kind {
                ChangeKind::DeleteRange(end) => ranges.push(KeyRange { start: changed.key.into(), end: end.into() }),
                _ => _ = keys.insert(changed.key),
            }
        }
        ChangedKeys { keys: keys.into_iter().collect(), ranges, next }
    }

    fn evict_up_to(&mut self, revision: u64) {
        while let Some(changed) = self.changes.pop_front_if(|changed| changed.revision <= revision) {
            planted!(TrimKeepsFloor, continue);
            let raise = |floor: &mut u64| *floor = changed.revision.max(*floor);
            raise(self.floor_at(&changed.key));
            if let ChangeKind::DeleteRange(_) = changed.kind {
                self.floors.iter_mut().filter(|(start, _)| **start > *changed.key).for_each(|(_, floor)| raise(floor));
            }
        }
        if self.changes.capacity() > 4 * self.changes.len() + 4 {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }
}

/// The histories of all replicas with data, sharing one memory limit.
#[derive(Default)]
struct HistorySet {
    by_shard: ByShard<History>,
    /// The eviction queue, oldest first. Each item covers a shard's changes up to a revision, and holds their size in
    /// bytes.
    eviction_queue: VecDeque<(ShardId, u64, usize)>,
    bytes: usize,
}

impl HistorySet {
    /// Returns a copy of the histories without the values. The copied changes are still charged at their original size
    /// until they are evicted.
    fn without_values(&self) -> HistorySet {
        let mut by_shard = ByShard::default();
        for (shard, History { changes, floor, floors }) in self.by_shard.iter() {
            let changes = changes.iter().map(without_value).collect();
            by_shard.insert(shard, History { changes, floor: *floor, floors: floors.clone() });
        }
        HistorySet { by_shard, eviction_queue: self.eviction_queue.clone(), bytes: self.bytes }
    }

    fn open(&mut self, shard: ShardId, revision: u64) {
        planted!(OpenWithoutFloor, let revision = 0);
        if self.by_shard.get(shard).is_none() {
            self.by_shard.insert(shard, History::with_floor(revision));
        }
    }

    fn reset(&mut self, shard: ShardId, revision: u64) {
        planted!(SnapshotKeepsFloor, return self.open(shard, revision));
        self.forget(shard);
        self.open(shard, revision);
    }

    fn forget(&mut self, shard: ShardId) {
        self.by_shard.remove(shard);
    }

    fn record(&mut self, shard: ShardId, changes: impl ExactSizeIterator<Item = ChangeEvent>, bytes_max: usize) {
        if changes.len() == 0 {
            return;
        }
        let Some(history) = self.by_shard.get_mut(shard) else { return };
        let newest = history.changes.len().saturating_sub(1);
        let (mut bytes, mut last) = (0, 0);
        history
            .changes
            .extend(changes.inspect(|changed| (bytes, last) = (bytes + bytes_of(changed), changed.revision)));
        invariant!(
            history.changes.range(newest..).is_sorted_by_key(|changed| changed.revision),
            "{shard}: the revisions of its history go back"
        );
        self.trim(bytes_max.saturating_sub(bytes));
        // Keep the newest changes even if they exceed the limit, or watchers would never see a large value.
        self.eviction_queue.push_back((shard, last, bytes));
        self.bytes += bytes;
        invariant!(self.bytes <= bytes_max.max(bytes), "the histories have {} bytes of {bytes_max}", self.bytes);
    }

    fn trim(&mut self, bytes_max: usize) {
        while let Some((shard, revision, bytes)) = self.eviction_queue.pop_front_if(|_| self.bytes > bytes_max) {
            probe!(Watches, "a store forgets its oldest changes");
            self.bytes -= bytes;
            self.by_shard.get_mut(shard).into_iter().for_each(|history| history.evict_up_to(revision));
        }
    }

    fn split(&mut self, (left, kept): (ShardId, &KeyRange), right: Option<(ShardId, &KeyRange)>) {
        let Some(old) = self.by_shard.get_mut(left) else { return };
        let floor_before = right.map(|(_, range)| *old.floor_at(&range.start));
        let floor = *old.floor_at(&kept.end);
        let floors = old.floors.extract_if(.., |(start, _)| *start >= kept.end).collect();
        let changes = std::mem::take(&mut old.changes);
        old.changes = changes.iter().filter_map(|changed| changed.within(kept)).collect();
        let Some((right, range)) = right else { return };
        planted!(SplitLosesHistory, let changes = VecDeque::new());
        let changes: VecDeque<_> = changes.iter().filter_map(|changed| changed.within(range)).collect();
        // These bytes are charged twice until the parent shard's items leave the eviction queue.
        if let Some(last) = changes.back() {
            let bytes = changes.iter().map(bytes_of).sum();
            self.eviction_queue.push_back((right, last.revision, bytes));
            self.bytes += bytes;
        }
        let mut history = History { changes, floor, floors };
        invariant!(
            floor_before == Some(*history.floor_at(&range.start)),
            "{right}: a split changes what its history lacks"
        );
        self.by_shard.insert(right, history);
    }

    fn merge(&mut self, shard: ShardId, start: &[u8], revision: u64) {
        let Some(history) = self.by_shard.get_mut(shard) else { return };
        planted!(MergeRaisesFloors, history.floor = history.floor.max(revision));
        if history.floors.len() == FLOORS_MAX.get() {
            history.floor = history.floor.max(history.floors.remove(0).1);
        }
        planted!(MergeWithoutFloor, let revision = 0);
        history.floors.push((start.to_vec(), revision));
    }

    fn check(&self, replicas: &Replicas) {
        let bytes: usize = self.eviction_queue.iter().map(|(.., bytes)| bytes).sum();
        invariant!(bytes == self.bytes, "the histories have {bytes} bytes, and {} are counted", self.bytes);
        for (shard, history) in self.by_shard.iter() {
            invariant!(replicas.get(shard).is_some(), "{shard}: its history outlives its replica");
            invariant!(history.floors.is_sorted_by_key(|(start, _)| start), "{shard}: its floors are out of order");
        }
    }
}

/// The change histories of a store: one set for watches, and optionally one for a continuous backup.
#[derive(Default)]
pub struct Histories {
    for_watches: HistorySet,
    for_backup: Option<HistorySet>,
    /// The time of the last request from a continuous backup.
    last_backup_request: Instant,
}

impl Histories {
    /// Returns the history of `shard` that includes values, as watches and scans use it.
    pub fn get(&self, shard: ShardId) -> Option<&History> {
        self.for_watches.by_shard.get(shard)
    }

    /// Returns the keys-only history of `shard`, if a continuous backup is active.
    pub fn get_for_backup(&self, shard: ShardId) -> Option<&History> {
        self.for_backup.as_ref()?.by_shard.get(shard)
    }

    /// Starts or keeps recording changes for a continuous backup. A new set starts as a copy of the watch histories,
    /// which reach back to the backup's last consistent snapshot if this store has only just started.
    pub fn keep_for_backup(&mut self, now: Instant) {
        self.for_backup.get_or_insert_with(|| self.for_watches.without_values());
        self.last_backup_request = now;
    }

    pub fn tick(&mut self, now: Instant) {
        self.for_backup.take_if(|_| now.since(self.last_backup_request) > BACKUP_IDLE_TIMEOUT);
    }

    fn sets(&mut self) -> impl Iterator<Item = &mut HistorySet> {
        std::iter::once(&mut self.for_watches).chain(&mut self.for_backup)
    }

    /// Starts an empty history for a replica that was opened at `revision`. A replica that a split created keeps the
    /// history it inherited.
    pub fn open(&mut self, shard: ShardId, revision: u64) {
        self.sets().for_each(|set| set.open(shard, revision));
    }

    /// Discards the history of `shard` and starts a new one at `revision`, after a raft snapshot was installed.
    pub fn reset(&mut self, shard: ShardId, revision: u64) {
        self.sets().for_each(|set| set.reset(shard, revision));
    }

    /// Appends the changes that `shard` applied in this turn, and evicts the oldest changes if over the limit.
    pub fn record(&mut self, shard: ShardId, changes: Drain<ChangeEvent>, config: &StoreConfig) {
        if let Some(set) = &mut self.for_backup {
            let bytes_max = config.backup_history_bytes_max.min(BACKUP_BYTES_MAX.get());
            set.record(shard, changes.as_slice().iter().map(without_value), bytes_max);
        }
        self.for_watches.record(shard, changes, config.history_bytes_max);
    }

    /// Divides a history after a split. `left` keeps the changes in its new range. `right` receives the others, if that
    /// shard has a replica on this store.
    pub fn split(&mut self, left: (ShardId, &KeyRange), right: Option<(ShardId, &KeyRange)>) {
        self.sets().for_each(|set| set.split(left, right));
    }

    /// Records that a merge gave `shard` the keys from `start` on. The history of those keys is not transferred, so it
    /// is complete only above `revision`.
    pub fn merge(&mut self, shard: ShardId, start: &[u8], revision: u64) {
        self.sets().for_each(|set| set.merge(shard, start, revision));
    }

    /// Drops the histories of `shard`, whose replica was destroyed or quarantined.
    pub fn remove_shard(&mut self, shard: ShardId) {
        self.sets().for_each(|set| set.forget(shard));
    }

    /// Asserts that the byte counts match the eviction queues, and that each history is consistent.
    pub fn check_invariants(&self, replicas: &Replicas) {
        std::iter::once(&self.for_watches).chain(&self.for_backup).for_each(|set| set.check(replicas));
    }
}
