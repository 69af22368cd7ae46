//! Lets scans skip long stretches of deleted keys. A deleted key may leave a *tombstone* row in [`Table::Data`], which
//! only records its write ids, for ten minutes, so that retried writes are recognized. A *gap* is a key range that
//! contains only tombstone rows. An application's job queue leaves such a row for every finished job, so without gaps a
//! scan for the head of the queue would step over them all.
//!
//! A scan that steps over many tombstone rows reports their range, and later scans seek past it. Gaps exist only in
//! memory and the rows stay in place, so snapshots, splits, merges and expiry are unaffected.
//!
//! Invariant: the gaps of a view contain only tombstone rows in that view (test
//! `scans_that_seek_past_gaps_miss_no_row`, simulator check `Linearizable`).

use std::{
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use super::{
    Table,
    key::end_bound,
    memtable::layers::{self, Layer},
    tree::flushed::FlushedTables,
    wal::record::BatchChanges,
};
use crate::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
};

/// A scan that passes this many consecutive tombstone rows reports their key range, so that later scans seek past it. A
/// seek costs about as much as reading this many rows.
const DELETED_ROWS_PER_GAP_MIN: Threshold<usize> = threshold!("gap-rows", 16);
/// Maximum number of gaps (ranges that contain only deleted keys) that an engine keeps. Also limits the gaps that scans
/// have reported and that wait to be added to the next view.
const DELETED_KEY_GAPS_MAX: Threshold<usize> = threshold!("gaps", 1024);

/// The first bytes of a tombstone row, which is what remains of a deleted key. Such a row has neither a value nor a
/// lock, and only keeps the ids of recent writes to deduplicate retries.
const TOMBSTONE_ROW_PREFIX: [u8; 2] = [2, 0];

struct DeletedKeyGap {
    range: KeyRange,
    /// The sequence number of the last `DeletedKeyGapReport` (a scan's finding that a range has only deleted keys) that
    /// created or extended this gap. The gap with the lowest number is evicted first.
    last_report_number: u64,
}

/// A gap (a range that contains only deleted keys) that a scan has found, and the version of the flushed tables that
/// the scan read.
struct DeletedKeyGapReport(KeyRange, Weak<FlushedTables>);

/// The known gaps (ranges that contain only deleted keys) as of one commit. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct DeletedKeyGaps {
    /// The ranges that contain only deleted keys, sorted by key. They do not overlap, and none is unbounded.
    known_gaps: Arc<Vec<Arc<DeletedKeyGap>>>,
    /// The number of `DeletedKeyGapReport`s (ranges of deleted keys that scans have found) merged into `known_gaps` so
    /// far.
    merged_gap_report_count: u64,
    /// The gaps that scans have reported, and that are not merged into `known_gaps` yet. All clones share this list.
    newly_found_gaps: Arc<Mutex<Vec<DeletedKeyGapReport>>>,
}

impl DeletedKeyGaps {
    fn lock_gap_reports(&self) -> MutexGuard<'_, Vec<DeletedKeyGapReport>> {
        self.newly_found_gaps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn has_pending_gap_reports(&self) -> bool {
        !self.lock_gap_reports().is_empty()
    }

    /// Returns the indices in `known_gaps` of the gaps that overlap `start..end`.
    fn overlapping_indices(&self, start: &[u8], end: &[u8]) -> std::ops::Range<usize> {
        let first = self.known_gaps.partition_point(|gap| *gap.range.end <= *start);
        first..first + self.known_gaps[first..].partition_point(|gap| end.is_empty() || *gap.range.start < *end)
    }

    fn overlapping(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = &KeyRange> + use<'_> {
        self.known_gaps[self.overlapping_indices(start, end)].iter().map(|gap| &gap.range)
    }

    /// Returns the subranges of `start..end` that lie outside all gaps, in `order`. Each subrange is computed only when
    /// the scan reaches it.
    pub fn ranges_outside<'a>(
        &'a self,
        order: Order,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = [&'a [u8]; 2]> {
        let gaps = &self.known_gaps[self.overlapping_indices(start, end)];
        let mut parts = (0..=gaps.len()).map(move |nth| {
            let start = gaps[..nth].last().map_or(start, |before| &before.range.end);
            (start, gaps.get(nth).map(|after| &after.range.start[..]))
        });
        std::iter::from_fn(move || order.next(&mut parts)).filter_map(move |(start, gap_start)| {
            probe!(Reads, gap_start.is_some(), "a scan seeks past deleted keys that remember write ids");
            let has_keys = gap_start.map_or(end.is_empty() || start < end, |gap_start| start < gap_start);
            has_keys.then(|| [start, gap_start.unwrap_or(end)])
        })
    }

    /// Splits the gaps (ranges of deleted keys that scans skip) at every key that the committed `changes` may make
    /// visible again.
    #[inline]
    pub fn on_commit(&mut self, changes: &BatchChanges) {
        if self.known_gaps.is_empty() {
            return;
        }
        for table in [Table::Data, Table::Headers] {
            for (key, row) in changes.get(&table).into_iter().flat_map(|rows| rows.iter()) {
                if may_make_key_visible(table, row.as_deref()) {
                    self.exclude_key(key);
                }
            }
        }
    }

    /// Removes `key` from the gap that contains it, if any, by splitting that gap.
    fn exclude_key(&mut self, key: &[u8]) {
        let index = self.known_gaps.partition_point(|gap| *gap.range.end <= *key);
        let Some(gap) = self.known_gaps.get(index).filter(|gap| gap.range.contains(key)).cloned() else { return };
        probe!(Reads, "a key is written again among deleted keys that scans seek past");
        let parts = gap.range.subtract(vec![KeyRange::of_key(key)]);
        let parts = parts
            .into_iter()
            .map(|range| Arc::new(DeletedKeyGap { range, last_report_number: gap.last_report_number }));
        Arc::make_mut(&mut self.known_gaps).splice(index..=index, parts);
        self.evict_oldest();
    }

    /// Evicts gaps (ranges of deleted keys) until at most [`DELETED_KEY_GAPS_MAX`] remain, starting with the one that a
    /// scan reported least recently.
    fn evict_oldest(&mut self) {
        while self.known_gaps.len() > DELETED_KEY_GAPS_MAX.get() {
            let oldest = (0..self.known_gaps.len())
                .min_by_key(|index| self.known_gaps[*index].last_report_number)
                .expect("the list of gaps is not empty");
            Arc::make_mut(&mut self.known_gaps).remove(oldest);
        }
    }

    /// Adds the gaps (key ranges that hold only tombstone rows) that scans have reported to the known ones. `tables`
    /// and `layers` are the engine's current state. Keys that were written again in `layers` are excluded from the new
    /// gaps.
    pub fn merge_pending_gap_reports(&mut self, tables: &Arc<FlushedTables>, layers: &[Arc<Layer>]) {
        let reports = std::mem::take(&mut *self.lock_gap_reports());
        // Drop reports from scans that began before the last flush. Keys may have been written since such a scan, and
        // the memtable layers no longer show them all. The next scan will report the range again.
        for DeletedKeyGapReport(range, _) in
            reports.into_iter().filter(|report| report.1.as_ptr() == Arc::as_ptr(tables))
        {
            let unknown = range.subtract(self.overlapping(&range.start, &range.end).cloned().collect());
            let indices = self.overlapping_indices(&range.start, &range.end);
            let mut merged = range;
            for gap in &self.known_gaps[indices.clone()] {
                merged.start = merged.start.min(gap.range.start.clone());
                merged.end = merged.end.max(gap.range.end.clone());
            }
            self.merged_gap_report_count += 1;
            Arc::make_mut(&mut self.known_gaps).splice(
                indices,
                [Arc::new(DeletedKeyGap { range: merged, last_report_number: self.merged_gap_report_count })],
            );
            for KeyRange { start, end } in &unknown {
                self.exclude_written_keys(layers, (Bound::Included(start), end_bound(end)));
            }
            self.evict_oldest();
        }
    }

    /// Removes every key within `bounds` that `layers` have written again from the gaps.
    fn exclude_written_keys(&mut self, layers: &[Arc<Layer>], bounds: (Bound<&[u8]>, Bound<&[u8]>)) {
        for table in [Table::Data, Table::Headers] {
            for (key, _) in layers.iter().filter_map(|layer| layer.get(&table)).flat_map(|rows| rows.range(bounds)) {
                if may_make_key_visible(table, layers::find(layers, table, key).and_then(Option::as_deref)) {
                    self.exclude_key(key);
                }
            }
        }
    }
}

/// Returns whether writing `row` to `table` may make the row's key visible to reads. A deletion (`row` is `None`)
/// cannot, nor can a put of a deleted key's tombstone. Every other put may, including any put into [`Table::Headers`].
fn may_make_key_visible(table: Table, row: Option<&[u8]>) -> bool {
    row.is_some_and(|row| table == Table::Headers || !row.starts_with(&TOMBSTONE_ROW_PREFIX))
}

/// Observes a scan over [`View::ranges_skipping_deleted_keys`](super::View::ranges_skipping_deleted_keys), and reports
/// long stretches of deleted keys as new gaps. The scan must pass it every row.
pub(crate) struct DeletedKeyGapFinder<'a> {
    gaps: &'a DeletedKeyGaps,
    tables: &'a Arc<FlushedTables>,
    order: Order,
    /// The key at which the current stretch of deleted keys may begin, in scan order: just past the last row that had a
    /// value or a lock, or where the scan began if there was no such row.
    scan_position: Vec<u8>,
    /// The first key of the sequence of consecutive tombstone rows that the scan is passing. `last_tombstone_key` is
    /// the latest key of that sequence, and `tombstone_rows` is its number of rows.
    first_tombstone_key: Vec<u8>,
    last_tombstone_key: Vec<u8>,
    tombstone_rows: usize,
}

impl<'a> DeletedKeyGapFinder<'a> {
    pub(super) fn new(
        gaps: &'a DeletedKeyGaps,
        tables: &'a Arc<FlushedTables>,
        order: Order,
        range: [&[u8]; 2],
    ) -> DeletedKeyGapFinder<'a> {
        let scan_position = range[usize::from(order == Order::Descending)].to_vec();
        DeletedKeyGapFinder {
            gaps,
            tables,
            order,
            scan_position,
            first_tombstone_key: Vec::new(),
            last_tombstone_key: Vec::new(),
            tombstone_rows: 0,
        }
    }

    /// Records that the scan has read the row of `key`. `is_tombstone` means that the row has neither a value nor a
    /// lock.
    #[inline]
    pub fn record_scanned_row(&mut self, key: &[u8], is_tombstone: bool) {
        if is_tombstone {
            if self.tombstone_rows == 0 {
                key.clone_into(&mut self.first_tombstone_key);
            }
            key.clone_into(&mut self.last_tombstone_key);
            self.tombstone_rows += 1;
            return;
        }
        self.report_gap_if_long();
        key.clone_into(&mut self.scan_position);
        if self.order == Order::Ascending {
            self.scan_position.push(0);
        }
    }

    /// Reports the consecutive deleted keys that this scan has just passed as a gap, if there are enough of them. The
    /// range is extended over the known gaps that the scan skipped just before these keys. It is not extended over
    /// never-written keys at its ends: an application that uses the keys as a queue writes its new items there, and
    /// each such write would split the gap.
    #[inline]
    fn report_gap_if_long(&mut self) {
        if std::mem::take(&mut self.tombstone_rows) < DELETED_ROWS_PER_GAP_MIN.get() {
            return;
        }
        let gaps = self.gaps;
        let range = match self.order {
            Order::Ascending => {
                let skipped = gaps.overlapping(&self.scan_position, &self.first_tombstone_key).next();
                let start = skipped.map_or(&self.first_tombstone_key, |gap| (&gap.start).max(&self.scan_position));
                KeyRange { start: start.clone(), end: KeyRange::of_key(&self.last_tombstone_key).end }
            }
            Order::Descending => {
                let tombstones_end = KeyRange::of_key(&self.first_tombstone_key).end;
                let skipped = gaps.overlapping(&tombstones_end, &self.scan_position).next_back();
                let within = |gap: &KeyRange| {
                    if self.scan_position.is_empty() { &gap.end } else { (&gap.end).min(&self.scan_position) }.clone()
                };
                KeyRange { start: self.last_tombstone_key.clone(), end: skipped.map_or(tombstones_end, within) }
            }
        };
        let mut reports = gaps.lock_gap_reports();
        if reports.len() < DELETED_KEY_GAPS_MAX.get() {
            reports.push(DeletedKeyGapReport(range, Arc::downgrade(self.tables)));
        }
    }

    /// Ends the scan. If it ended in a long enough run of deleted keys, reports that run as a gap for later scans to
    /// skip.
    pub fn finish(mut self) {
        self.report_gap_if_long();
    }
}
