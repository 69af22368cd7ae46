//! The recent key changes of a replica, kept in memory only. Watches need the changed values, and scans use the history
//! to validate their partial results. A continuous backup needs only the keys, but for longer, so it gets a second
//! history for as long as it keeps requesting them. [`super::history_budget`] limits the memory of all histories.
//!
//! The *floor* of a key is the revision above which its history is complete.
//!
//! Invariant: a history has every change of a key above the floor of that key (simulator check `Watch`, workload
//! `backups`).

use std::{
    collections::{BTreeSet, VecDeque},
    vec::Drain,
};

use bytes::Bytes;

use crate::{
    invariant::invariant,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Shard, ShardId},
    wire::{ChangeEvent, ChangeKind, ChangedKeys},
};

/// The approximate memory overhead of one change in bytes, excluding its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 2 * size_of::<ChangeEvent>();
/// The maximum length of `KeyChangeHistory::merged_ranges_complete_after`. Each shard merge adds one key range to that
/// list, with the revision above which the range's history is complete.
const HISTORY_RANGES_MAX: Threshold<usize> = threshold!("history-floors", 256);
/// The size limit of one page of [`ChangedKeys`] in bytes, exceeded only to finish a revision. Pages are built on the
/// store's loop, so they must stay small.
const CHANGED_KEYS_PAGE_BYTES: Threshold<usize> = threshold!("changed-keys-bytes", 512 << 10);

/// The recent key changes of one replica.
pub struct KeyChangeHistory {
    /// The replica's recent key changes, in ascending order of revision.
    changes: VecDeque<ChangeEvent>,
    /// The history contains every change after this revision. Key ranges that a merge has added to the shard are the
    /// exception: each has its own such revision in `merged_ranges_complete_after`.
    complete_after_revision: u64,
    /// For each key range that a merge added, its start key and the revision above which its history is complete, in
    /// ascending key order.
    merged_ranges_complete_after: Vec<(Vec<u8>, u64)>,
}

/// A summary of consecutive changes in a replica's change history: the revision of the last one, and their total size
/// in bytes.
#[derive(Clone, Copy, Default)]
pub struct ChangeBatchSummary {
    pub last_revision: u64,
    pub bytes: usize,
}

/// The changes that one ready cycle has appended to each history of a replica. `None` if the replica lacks that
/// history.
pub struct AppendedChanges {
    pub watch_history: Option<ChangeBatchSummary>,
    pub backup_history: Option<ChangeBatchSummary>,
}

fn change_memory_bytes(change: &ChangeEvent) -> usize {
    CHANGE_OVERHEAD_BYTES + change.key_and_value_bytes()
}

/// Strips the value from a change, and records any single-key change as a deletion. A backup reads the values from its
/// consistent snapshot, so it only needs to know which keys changed.
fn without_value(change: &ChangeEvent) -> ChangeEvent {
    let is_range = matches!(change.kind, ChangeKind::DeleteRange(_));
    let kind = if is_range { change.kind.clone() } else { ChangeKind::Delete };
    ChangeEvent { revision: change.revision, key: change.key.clone(), kind }
}

impl KeyChangeHistory {
    /// Creates an empty history for a replica whose rows are at `revision`.
    fn new(revision: u64) -> KeyChangeHistory {
        KeyChangeHistory {
            changes: VecDeque::new(),
            complete_after_revision: revision,
            merged_ranges_complete_after: Vec::new(),
        }
    }

    /// Returns a copy of the history without the values.
    pub fn without_values(&self) -> KeyChangeHistory {
        KeyChangeHistory {
            changes: self.changes.iter().map(without_value).collect(),
            complete_after_revision: self.complete_after_revision,
            merged_ranges_complete_after: self.merged_ranges_complete_after.clone(),
        }
    }

    /// Returns the revision of the newest change and the total size of all changes in bytes, or `None` if the history
    /// is empty.
    pub fn last_revision_and_size(&self) -> Option<ChangeBatchSummary> {
        let last_revision = self.changes.back()?.revision;
        Some(ChangeBatchSummary { last_revision, bytes: self.changes.iter().map(change_memory_bytes).sum() })
    }

    fn complete_after_revision_mut(&mut self, key: &[u8]) -> &mut u64 {
        let before = self.merged_ranges_complete_after.partition_point(|(start, _)| **start <= *key);
        self.merged_ranges_complete_after[..before]
            .last_mut()
            .map_or(&mut self.complete_after_revision, |(_, floor)| floor)
    }

    /// Divides `range` into consecutive parts, each with a flag that says whether the history has all changes of that
    /// part after `revision`.
    pub fn split_range_by_history_coverage(&self, range: &KeyRange, revision: u64) -> Vec<(KeyRange, bool)> {
        let mut parts = vec![(range.clone(), self.complete_after_revision <= revision)];
        for (start, floor) in &self.merged_ranges_complete_after {
            let (last, is_known) = parts.last_mut().expect("parts is never empty");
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
        let first = self.changes.partition_point(|change| change.revision <= revision);
        self.changes.range(first..).filter_map(move |change| change.within(range))
    }

    /// Returns whether the history proves that no key in `range` has changed after `revision`.
    pub fn is_known_unchanged_after(&self, range: &KeyRange, revision: u64) -> bool {
        let is_known = self.split_range_by_history_coverage(range, revision).iter().all(|(_, is_known)| *is_known);
        probe!(Reads, !is_known, "the check of a scan needs changes that a replica has forgotten");
        is_known && self.changes_after(range, revision).next().is_none()
    }

    /// Returns the first page of the keys in `range` that changed after revision `after`, up to and including `until`.
    /// Parts of `range` whose history is incomplete are reported as changed ranges.
    pub fn changed_keys(&self, range: &KeyRange, after: u64, until: u64) -> ChangedKeys {
        // Find the parts of `range` for which some changes are no longer recorded. This is repeated for every page,
        // because the oldest changes may be evicted between two pages.
        let unknown = self.split_range_by_history_coverage(range, after).into_iter().filter(|(_, is_known)| !is_known);
        let mut ranges = Vec::from_iter(unknown.map(|(part, _)| part));
        probe!(Backups, !ranges.is_empty(), "a store has forgotten changes that a continuous backup asks for");
        let mut keys = BTreeSet::<Bytes>::new();
        let mut bytes = 0;
        let mut last = after;
        let mut next_page_revision = None;
        for change in self.changes_after(range, after).take_while(|change| change.revision <= until) {
            if bytes >= CHANGED_KEYS_PAGE_BYTES.get() && change.revision > last {
                next_page_revision = Some(last);
                break;
            }
            bytes += change_memory_bytes(&change);
            last = change.revision;
            match change.kind {
                ChangeKind::DeleteRange(end) => ranges.push(KeyRange { start: change.key.into(), end: end.into() }),
                _ => _ = keys.insert(change.key),
            }
        }
        ChangedKeys { keys: keys.into_iter().collect(), ranges, next_page_revision }
    }

    /// Drops the changes up to and including `revision`. For the key range of each dropped change, records that the
    /// history is complete only after that change's revision.
    pub fn evict_up_to(&mut self, revision: u64) {
        while let Some(change) = self.changes.pop_front_if(|change| change.revision <= revision) {
            let raise = |floor: &mut u64| *floor = change.revision.max(*floor);
            raise(self.complete_after_revision_mut(&change.key));
            if let ChangeKind::DeleteRange(_) = change.kind {
                self.merged_ranges_complete_after
                    .iter_mut()
                    .filter(|(start, _)| **start > *change.key)
                    .for_each(|(_, floor)| raise(floor));
            }
        }
        if self.changes.capacity() > 4 * self.changes.len() + 4 {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }

    fn append_changes(&mut self, shard: ShardId, changes: impl Iterator<Item = ChangeEvent>) -> ChangeBatchSummary {
        let newest = self.changes.len().saturating_sub(1);
        let mut summary = ChangeBatchSummary::default();
        self.changes.extend(changes.inspect(|change| {
            summary.last_revision = change.revision;
            summary.bytes += change_memory_bytes(change);
        }));
        invariant!(
            self.changes.range(newest..).is_sorted_by_key(|change| change.revision),
            "{shard}: change history is not sorted by revision"
        );
        summary
    }

    fn split(&mut self, kept: &KeyRange, right: Option<&Shard>) -> Option<KeyChangeHistory> {
        let floor_before = right.map(|right| *self.complete_after_revision_mut(&right.range.start));
        let floor = *self.complete_after_revision_mut(&kept.end);
        let floors = self.merged_ranges_complete_after.extract_if(.., |(start, _)| *start >= kept.end).collect();
        let changes = std::mem::take(&mut self.changes);
        self.changes = changes.iter().filter_map(|change| change.within(kept)).collect();
        let Shard { id: right, range, .. } = right?;
        let changes = changes.iter().filter_map(|change| change.within(range)).collect();
        let mut history =
            KeyChangeHistory { changes, complete_after_revision: floor, merged_ranges_complete_after: floors };
        invariant!(
            floor_before == Some(*history.complete_after_revision_mut(&range.start)),
            "{right}: split changed the revision above which the history is complete"
        );
        Some(history)
    }

    fn record_shard_merge(&mut self, start: &[u8], revision: u64) {
        if self.merged_ranges_complete_after.len() == HISTORY_RANGES_MAX.get() {
            self.complete_after_revision =
                self.complete_after_revision.max(self.merged_ranges_complete_after.remove(0).1);
        }
        self.merged_ranges_complete_after.push((start.to_vec(), revision));
    }

    /// Asserts that `merged_ranges_complete_after` is sorted by start key. `shard` is only used in the panic
    /// message.
    pub fn check_invariants(&self, shard: ShardId) {
        invariant!(
            self.merged_ranges_complete_after.is_sorted_by_key(|(start, _)| start),
            "{shard}: history floors are not sorted by key"
        );
    }
}

/// A replica's two histories of key changes: one for watches, and one for a continuous backup. A replica without data
/// has neither.
#[derive(Default)]
pub struct ChangeHistories {
    /// The replica's recent key changes, including their values. Watches read their events from it, and atomic scans
    /// use it to check whether the keys that they have read have changed.
    pub for_watches: Option<KeyChangeHistory>,
    /// The history of changed keys, without their values. It exists only while a continuous backup is active.
    pub for_backup: Option<KeyChangeHistory>,
}

impl ChangeHistories {
    /// Starts empty histories for a replica that was opened at `revision`. A replica that a split created keeps the
    /// histories that it inherited.
    pub fn init_at_revision(&mut self, revision: u64, is_backup_active: bool) {
        self.for_watches.get_or_insert_with(|| KeyChangeHistory::new(revision));
        if is_backup_active {
            self.for_backup.get_or_insert_with(|| KeyChangeHistory::new(revision));
        }
    }

    /// Discards the replica's key change histories and starts empty ones at `revision`, after a raft snapshot was
    /// installed.
    pub fn reset(&mut self, revision: u64, is_backup_active: bool) {
        *self = ChangeHistories::default();
        self.init_at_revision(revision, is_backup_active);
    }

    /// Appends the key changes that `shard` applied in this ready cycle to each of its change histories. The result has
    /// the size of the appended changes, which the caller must count against the store's memory limit for histories.
    pub fn append(&mut self, shard: ShardId, changes: Drain<ChangeEvent>) -> AppendedChanges {
        let keys = changes.as_slice().iter().map(without_value);
        let for_backup = self.for_backup.as_mut().map(|history| history.append_changes(shard, keys));
        let for_watches = self.for_watches.as_mut().map(|history| history.append_changes(shard, changes));
        AppendedChanges { watch_history: for_watches, backup_history: for_backup }
    }

    /// Divides the change histories after a shard split. Keeps only the changes to keys in `kept`, the shard's
    /// remaining range, and returns the histories for the new shard `right`. `right` is `None` if the new shard gets no
    /// replica on this store.
    pub fn split(&mut self, kept: &KeyRange, right: Option<&Shard>) -> ChangeHistories {
        ChangeHistories {
            for_watches: self.for_watches.as_mut().and_then(|history| history.split(kept, right)),
            for_backup: self.for_backup.as_mut().and_then(|history| history.split(kept, right)),
        }
    }

    /// Records that a merge has extended this shard with the keys from `start` onwards. The absorbed shard's change
    /// history is not transferred, so for those keys only the changes after `revision` are known.
    pub fn record_shard_merge(&mut self, start: &[u8], revision: u64) {
        for history in self.for_watches.iter_mut().chain(&mut self.for_backup) {
            history.record_shard_merge(start, revision);
        }
    }
}
