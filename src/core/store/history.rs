//! The last changes of the keys of a store's replicas, in memory alone. Watches need their values, and scans check
//! their parts against them. A continuous backup needs only their keys, and for longer, so it gets a second set of
//! histories while it asks for them.
//!
//! Invariants:
//! - a history has every change of a key above the floor of that key (check W, workload `backups`);
//! - each set of histories stays within its limit, `limits.watch-history-bytes` or `limits.backup-history-bytes`. The
//!   oldest changes go first (asserted).

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
    vec::Drain,
};

use bytes::Bytes;

use super::{
    StoreConfig,
    by_shard::ByShard,
    feature::{Context, Feature},
};
use crate::{
    invariant::invariant,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, ShardId},
    wire::{Changed, ChangedKeys, Happened},
};

/// Bytes of a change beside its key and its value, about.
const CHANGE_BYTES: usize = 2 * size_of::<Changed>();
/// Floors of one history. Each merge adds one.
const FLOORS_MAX: Threshold<usize> = threshold!("history-floors", 256);
/// Bytes of the histories for a backup. In a server only the configuration limits them.
const BACKUP_BYTES_MAX: Threshold<usize> = threshold!("backup-history-bytes", usize::MAX);
/// Bytes of the changes in one page of [`ChangedKeys`], and one revision more. The store's loop collects them.
const PAGE_BYTES: Threshold<usize> = threshold!("changed-keys-bytes", 512 << 10);
/// The histories for a backup are dropped when none has asked for so long.
const BACKUP_SILENCE_MAX: Duration = Duration::from_secs(3600);

/// The changes of one replica.
pub struct History {
    /// Ascending by revision.
    changes: VecDeque<Changed>,
    /// The floor of the first keys.
    floor: u64,
    /// The floors from these keys on, ascending.
    floors: Vec<(Vec<u8>, u64)>,
}

fn bytes_of(changed: &Changed) -> usize {
    CHANGE_BYTES + changed.bytes()
}

/// A backup reads the values from its cut, so any change of a single key looks alike to it.
fn without_value(changed: &Changed) -> Changed {
    let is_range = matches!(changed.happened, Happened::DeleteRange(_));
    let happened = if is_range { changed.happened.clone() } else { Happened::Delete };
    Changed { revision: changed.revision, key: changed.key.clone(), happened }
}

impl History {
    fn since(floor: u64) -> History {
        History { changes: VecDeque::new(), floor, floors: Vec::new() }
    }

    fn floor_at(&mut self, key: &[u8]) -> &mut u64 {
        let before = self.floors.partition_point(|(start, _)| **start <= *key);
        self.floors[..before].last_mut().map_or(&mut self.floor, |(_, floor)| floor)
    }

    /// The parts of `range`, each with whether all its changes after `revision` are here.
    pub fn parts(&self, range: &KeyRange, revision: u64) -> Vec<(KeyRange, bool)> {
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

    /// The changes of `range` after `revision`.
    pub fn after(&self, range: &KeyRange, revision: u64) -> impl Iterator<Item = Changed> {
        let first = self.changes.partition_point(|changed| changed.revision <= revision);
        self.changes.range(first..).filter_map(move |changed| changed.within(range))
    }

    /// Whether it is certain that no key of `range` has changed after `revision`.
    pub fn has_no_changes(&self, range: &KeyRange, revision: u64) -> bool {
        let is_known = self.parts(range, revision).iter().all(|(_, is_known)| *is_known);
        probe!(Reads, !is_known, "the check of a scan needs changes that a replica has forgotten");
        is_known && self.after(range, revision).next().is_none()
    }

    /// The first keys of `range` that have changed after the revision `after`, and not after `until`.
    pub fn changed_keys(&self, range: &KeyRange, after: u64, until: u64) -> ChangedKeys {
        // The oldest changes may be forgotten between two pages, so each page looks at the floors.
        let unknown = self.parts(range, after).into_iter().filter(|(_, is_known)| !is_known);
        let mut ranges = Vec::from_iter(unknown.map(|(part, _)| part));
        probe!(Backups, !ranges.is_empty(), "a store has forgotten changes that a continuous backup asks for");
        let mut keys = BTreeSet::<Bytes>::new();
        let mut bytes = 0;
        let mut last = after;
        let mut next = None;
        for changed in self.after(range, after).take_while(|changed| changed.revision <= until) {
            if bytes >= PAGE_BYTES.get() && changed.revision > last {
                next = Some(last);
                break;
            }
            bytes += bytes_of(&changed);
            last = changed.revision;
            match changed.happened {
                Happened::DeleteRange(end) => ranges.push(KeyRange { start: changed.key.into(), end: end.into() }),
                _ => _ = keys.insert(changed.key),
            }
        }
        ChangedKeys { keys: keys.into_iter().collect(), ranges, next }
    }

    fn forget_up_to(&mut self, revision: u64) {
        while let Some(changed) = self.changes.pop_front_if(|changed| changed.revision <= revision) {
            planted!(TrimKeepsFloor, continue);
            let raise = |floor: &mut u64| *floor = changed.revision.max(*floor);
            raise(self.floor_at(&changed.key));
            if let Happened::DeleteRange(_) = changed.happened {
                self.floors.iter_mut().filter(|(start, _)| **start > *changed.key).for_each(|(_, floor)| raise(floor));
            }
        }
        if self.changes.capacity() > 4 * self.changes.len() + 4 {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }
}

/// The histories of all replicas with data, within one limit.
#[derive(Default)]
struct HistorySet {
    by_shard: ByShard<History>,
    /// The changes by age: those of a shard up to a revision, and their bytes.
    ages: VecDeque<(ShardId, u64, usize)>,
    bytes: usize,
}

impl HistorySet {
    /// The same changes and floors. The changes keep the bytes that they were counted with, until they are forgotten.
    fn without_values(&self) -> HistorySet {
        let mut by_shard = ByShard::default();
        for (shard, History { changes, floor, floors }) in self.by_shard.iter() {
            let changes = changes.iter().map(without_value).collect();
            by_shard.insert(shard, History { changes, floor: *floor, floors: floors.clone() });
        }
        HistorySet { by_shard, ages: self.ages.clone(), bytes: self.bytes }
    }

    fn open(&mut self, shard: ShardId, revision: u64) {
        planted!(OpenWithoutFloor, let revision = 0);
        if self.by_shard.get(shard).is_none() {
            self.by_shard.insert(shard, History::since(revision));
        }
    }

    fn restart(&mut self, shard: ShardId, revision: u64) {
        planted!(SnapshotKeepsFloor, return self.open(shard, revision));
        self.forget(shard);
        self.open(shard, revision);
    }

    fn forget(&mut self, shard: ShardId) {
        self.by_shard.remove(shard);
    }

    fn record(&mut self, shard: ShardId, changes: impl ExactSizeIterator<Item = Changed>, bytes_max: usize) {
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
        // The newest changes stay even if they are too long, or no watcher would ever hear of a long value.
        self.ages.push_back((shard, last, bytes));
        self.bytes += bytes;
        invariant!(self.bytes <= bytes_max.max(bytes), "the histories have {} bytes of {bytes_max}", self.bytes);
    }

    fn trim(&mut self, bytes_max: usize) {
        while let Some((shard, revision, bytes)) = self.ages.pop_front_if(|_| self.bytes > bytes_max) {
            probe!(Watches, "a store forgets its oldest changes");
            self.bytes -= bytes;
            self.by_shard.get_mut(shard).into_iter().for_each(|history| history.forget_up_to(revision));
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
        // These bytes count twice until the old shard's turn comes.
        if let Some(last) = changes.back() {
            let bytes = changes.iter().map(bytes_of).sum();
            self.ages.push_back((right, last.revision, bytes));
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

    fn check(&self, cx: &Context) {
        let bytes: usize = self.ages.iter().map(|(.., bytes)| bytes).sum();
        invariant!(bytes == self.bytes, "the histories have {bytes} bytes, and {} are counted", self.bytes);
        for (shard, history) in self.by_shard.iter() {
            invariant!(cx.replicas.get(shard).is_some(), "{shard}: its history outlives its replica");
            invariant!(history.floors.is_sorted_by_key(|(start, _)| start), "{shard}: its floors are out of order");
        }
    }
}

/// The histories of a store.
#[derive(Default)]
pub struct Histories {
    for_watches: HistorySet,
    for_backup: Option<HistorySet>,
    /// The last time at which a continuous backup has asked.
    backup_asked: Instant,
}

impl Histories {
    /// The history with values.
    pub fn get(&self, shard: ShardId) -> Option<&History> {
        self.for_watches.by_shard.get(shard)
    }

    /// The history for a continuous backup.
    pub fn of_keys(&self, shard: ShardId) -> Option<&History> {
        self.for_backup.as_ref()?.by_shard.get(shard)
    }

    /// A continuous backup will ask for the changes from now on. It gets those for watches as a start, which reach back
    /// to its last cut if this store has only just started.
    pub fn keep_for_backup(&mut self, now: Instant) {
        self.for_backup.get_or_insert_with(|| self.for_watches.without_values());
        self.backup_asked = now;
    }

    pub fn tick(&mut self, now: Instant) {
        self.for_backup.take_if(|_| now.since(self.backup_asked) > BACKUP_SILENCE_MAX);
    }

    fn sets(&mut self) -> impl Iterator<Item = &mut HistorySet> {
        std::iter::once(&mut self.for_watches).chain(&mut self.for_backup)
    }

    /// A replica was opened at this revision. After a split it has a history already.
    pub fn open(&mut self, shard: ShardId, revision: u64) {
        self.sets().for_each(|set| set.open(shard, revision));
    }

    /// A snapshot has taken the replica to this revision.
    pub fn restart(&mut self, shard: ShardId, revision: u64) {
        self.sets().for_each(|set| set.restart(shard, revision));
    }

    /// Adds the changes of a turn.
    pub fn record(&mut self, shard: ShardId, changes: Drain<Changed>, config: &StoreConfig) {
        if let Some(set) = &mut self.for_backup {
            let bytes_max = config.backup_history_bytes_max.min(BACKUP_BYTES_MAX.get());
            set.record(shard, changes.as_slice().iter().map(without_value), bytes_max);
        }
        self.for_watches.record(shard, changes, config.history_bytes_max);
    }

    /// `left` keeps the keys of its range, and `right` goes on with the others, if it has a replica here.
    pub fn split(&mut self, left: (ShardId, &KeyRange), right: Option<(ShardId, &KeyRange)>) {
        self.sets().for_each(|set| set.split(left, right));
    }

    /// `shard` has got the keys from `start` on. Their changes up to `revision` have stayed behind.
    pub fn merge(&mut self, shard: ShardId, start: &[u8], revision: u64) {
        self.sets().for_each(|set| set.merge(shard, start, revision));
    }
}

impl Feature for Histories {
    fn replica_gone(&mut self, shard: ShardId, _: &mut Context) {
        self.sets().for_each(|set| set.forget(shard));
    }

    fn check(&self, cx: &Context) {
        std::iter::once(&self.for_watches).chain(&self.for_backup).for_each(|set| set.check(cx));
    }
}
