//! *Gaps* are ranges of [`Table::Data`] in which each row is *hollow*: it only remembers the write ids of a deleted key. A
//! queue leaves such a row for each finished job, and a scan for its head would pass them all for ten minutes.
//!
//! A scan that has passed many reports them, and later scans seek past the gap. Gaps are in memory alone, and the rows
//! stay where they are, so snapshots, splits, merges and expiry know nothing of them.
//!
//! Invariant: the gaps of a view have only hollow rows in that view
//! (test `scans_that_seek_past_gaps_miss_no_row`, check L).

use std::{
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use super::{
    Table,
    key::end_of,
    memtable::layers::{self, Layer},
    tree::flushed::Tables,
    wal::record::AllChanges,
};
use crate::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, Order},
};

/// A scan reports a gap after so many hollow rows. A seek costs about as much as they do.
const ROWS_MIN: Threshold<usize> = threshold!("gap-rows", 16);
/// Gaps that an engine keeps, and reports that wait for the next view.
const GAPS_MAX: Threshold<usize> = threshold!("gaps", 1024);

/// The first bytes of a shard's row with write ids, and without a value or a lock.
const HOLLOW: [u8; 2] = [2, 0];

struct Gap {
    range: KeyRange,
    /// The number of the report that has made it or has added to it.
    report: u64,
}

/// A gap in a view with these flushed rows.
struct Report(KeyRange, Weak<Tables>);

/// The gaps of one state. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Gaps {
    /// Ascending, and without overlaps. None has an open end.
    known: Arc<Vec<Arc<Gap>>>,
    adopted: u64,
    /// All states share them.
    reports: Arc<Mutex<Vec<Report>>>,
}

impl Gaps {
    fn reports(&self) -> MutexGuard<'_, Vec<Report>> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn has_reports(&self) -> bool {
        !self.reports().is_empty()
    }

    /// The places of the gaps that overlap `start..end`.
    fn places(&self, start: &[u8], end: &[u8]) -> std::ops::Range<usize> {
        let first = self.known.partition_point(|gap| *gap.range.end <= *start);
        first..first + self.known[first..].partition_point(|gap| end.is_empty() || *gap.range.start < *end)
    }

    fn overlapping(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = &KeyRange> + use<'_> {
        self.known[self.places(start, end)].iter().map(|gap| &gap.range)
    }

    /// The parts of `start..end` outside the gaps, in `order`. Each is computed when the scan reaches it.
    pub fn around<'a>(&'a self, order: Order, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = [&'a [u8]; 2]> {
        let gaps = &self.known[self.places(start, end)];
        let mut parts = (0..=gaps.len()).map(move |nth| {
            let start = gaps[..nth].last().map_or(start, |before| &before.range.end);
            (start, gaps.get(nth).map(|behind| &behind.range.start[..]))
        });
        std::iter::from_fn(move || order.next(&mut parts)).filter_map(move |(start, gap_start)| {
            probe!(Reads, gap_start.is_some(), "a scan seeks past deleted keys that remember write ids");
            let has_keys = gap_start.map_or(end.is_empty() || start < end, |gap_start| start < gap_start);
            has_keys.then(|| [start, gap_start.unwrap_or(end)])
        })
    }

    /// A batch is committed.
    #[inline]
    pub fn follow(&mut self, changes: &AllChanges) {
        if self.known.is_empty() {
            return;
        }
        for table in [Table::Data, Table::Heads] {
            for (key, row) in changes.get(&table).into_iter().flat_map(|rows| rows.iter()) {
                if may_show(table, row.as_deref()) {
                    self.cut_out(key);
                }
            }
        }
    }

    /// `key` is in no gap from now on.
    fn cut_out(&mut self, key: &[u8]) {
        let place = self.known.partition_point(|gap| *gap.range.end <= *key);
        let Some(gap) = self.known.get(place).filter(|gap| gap.range.contains(key)).cloned() else { return };
        probe!(Reads, "a key is written again among deleted keys that scans seek past");
        let parts = gap.range.without(vec![KeyRange::of_key(key)]);
        let parts = parts.into_iter().map(|range| Arc::new(Gap { range, report: gap.report }));
        Arc::make_mut(&mut self.known).splice(place..=place, parts);
        self.limit();
    }

    fn limit(&mut self) {
        while self.known.len() > GAPS_MAX.get() {
            let oldest = (0..self.known.len()).min_by_key(|place| self.known[*place].report).expect("there are some");
            Arc::make_mut(&mut self.known).remove(oldest);
        }
    }

    /// Takes the reports into the state that has these `tables` and `layers`.
    pub fn adopt(&mut self, tables: &Arc<Tables>, layers: &[Arc<Layer>]) {
        let reports = std::mem::take(&mut *self.reports());
        // After a flush the layers lack some of the changes since the view of the scan. The next scan reports again.
        for Report(range, _) in reports.into_iter().filter(|report| report.1.as_ptr() == Arc::as_ptr(tables)) {
            let unknown = range.without(self.overlapping(&range.start, &range.end).cloned().collect());
            let places = self.places(&range.start, &range.end);
            let mut whole = range;
            for gap in &self.known[places.clone()] {
                whole.start = whole.start.min(gap.range.start.clone());
                whole.end = whole.end.max(gap.range.end.clone());
            }
            self.adopted += 1;
            Arc::make_mut(&mut self.known).splice(places, [Arc::new(Gap { range: whole, report: self.adopted })]);
            for KeyRange { start, end } in &unknown {
                self.cut_out_written(layers, (Bound::Included(start), end_of(end)));
            }
            self.limit();
        }
    }

    fn cut_out_written(&mut self, layers: &[Arc<Layer>], bounds: (Bound<&[u8]>, Bound<&[u8]>)) {
        for table in [Table::Data, Table::Heads] {
            for (key, _) in layers.iter().filter_map(|layer| layer.get(&table)).flat_map(|rows| rows.range(bounds)) {
                if may_show(table, layers::find(layers, table, key).and_then(Option::as_deref)) {
                    self.cut_out(key);
                }
            }
        }
    }
}

/// Whether a read may find something at a key with this change.
fn may_show(table: Table, row: Option<&[u8]>) -> bool {
    row.is_some_and(|row| table == Table::Heads || !row.starts_with(&HOLLOW))
}

/// Follows a scan of [`View::around_gaps`](super::View::around_gaps), and reports the gaps that it finds. It must hear of each row.
pub(crate) struct GapFinder<'a> {
    gaps: &'a Gaps,
    tables: &'a Arc<Tables>,
    order: Order,
    /// The position behind the last row that was not hollow, or that at which the scan began.
    from: Vec<u8>,
    /// The first and the last hollow key since then, and their number.
    first: Vec<u8>,
    last: Vec<u8>,
    rows: usize,
}

impl<'a> GapFinder<'a> {
    pub(super) fn new(gaps: &'a Gaps, tables: &'a Arc<Tables>, order: Order, range: [&[u8]; 2]) -> GapFinder<'a> {
        let from = range[usize::from(order == Order::Descending)].to_vec();
        GapFinder { gaps, tables, order, from, first: Vec::new(), last: Vec::new(), rows: 0 }
    }

    /// The scan has met the row of `key`.
    #[inline]
    pub fn meet(&mut self, key: &[u8], is_hollow: bool) {
        if is_hollow {
            if self.rows == 0 {
                key.clone_into(&mut self.first);
            }
            key.clone_into(&mut self.last);
            self.rows += 1;
            return;
        }
        self.report();
        key.clone_into(&mut self.from);
        if self.order == Order::Ascending {
            self.from.push(0);
        }
    }

    /// The gap takes in those that the scan has skipped on its way, but no keys beyond them: a queue's new jobs would
    /// cut it there again and again.
    #[inline]
    fn report(&mut self) {
        if std::mem::take(&mut self.rows) < ROWS_MIN.get() {
            return;
        }
        let gaps = self.gaps;
        let range = match self.order {
            Order::Ascending => {
                let skipped = gaps.overlapping(&self.from, &self.first).next();
                let start = skipped.map_or(&self.first, |gap| (&gap.start).max(&self.from));
                KeyRange { start: start.clone(), end: KeyRange::of_key(&self.last).end }
            }
            Order::Descending => {
                let own_end = KeyRange::of_key(&self.first).end;
                let skipped = gaps.overlapping(&own_end, &self.from).next_back();
                let within =
                    |gap: &KeyRange| if self.from.is_empty() { &gap.end } else { (&gap.end).min(&self.from) }.clone();
                KeyRange { start: self.last.clone(), end: skipped.map_or(own_end, within) }
            }
        };
        let mut reports = gaps.reports();
        if reports.len() < GAPS_MAX.get() {
            reports.push(Report(range, Arc::downgrade(self.tables)));
        }
    }

    /// The scan ends.
    pub fn finish(mut self) {
        self.report();
    }
}
