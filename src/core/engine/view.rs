//! The engine as of one commit.

use std::{cell::Cell, ops::Bound, sync::Arc};

use bytes::Bytes;

use super::{
    EngineError, Glimpse, Prefetcher, Table,
    gaps::{GapFinder, Gaps},
    heads,
    key::{Key, end_of},
    memtable::layers::{self, Layer, Merged},
    tree::{
        flushed::{Scanned, Scrubbed, Tables},
        index::{self, Flagged},
        read_ahead::ReadAhead,
    },
};
use crate::types::Order;

thread_local!(static ROWS_SCANNED: Cell<u64> = const { Cell::new(0) });

/// The rows that scans have read on this thread. The simulator charges CPU time for them, and no decision reads it.
pub fn rows_scanned() -> u64 {
    ROWS_SCANNED.get()
}

/// The state right after a commit. Cheap to clone.
#[derive(Clone)]
pub struct View(Arc<State>);

struct State {
    tables: Arc<Tables>,
    /// The oldest first.
    layers: Vec<Arc<Layer>>,
    /// False if [`Table::Heads`] is empty, as it mostly is. That saves each read and write a look into it.
    may_have_heads: bool,
    gaps: Gaps,
}

impl View {
    pub(super) fn new(tables: Arc<Tables>, layers: Vec<Arc<Layer>>, gaps: Gaps) -> View {
        let has_heads = |layer: &Arc<Layer>| layer.get(&Table::Heads).is_some_and(|heads| heads.len() > 0);
        let may_have_heads = tables.heads > Some(0) || layers.iter().any(has_heads);
        View(Arc::new(State { tables, layers, may_have_heads, gaps }))
    }

    /// The number of memtable layers into which a read may look.
    pub(crate) fn layers(&self) -> usize {
        self.0.layers.len()
    }

    pub(super) fn has_value_log(&self) -> bool {
        self.0.tables.values.is_some()
    }

    pub(super) fn has_full_layout(&self) -> bool {
        self.0.tables.has_full_layout
    }

    /// Whether a new view would let scans seek past more rows, even without a commit.
    pub fn lacks_gaps(&self) -> bool {
        self.0.gaps.has_reports()
    }

    /// For a scan of `range` in `order`.
    pub(crate) fn gap_finder(&self, order: Order, range: [&[u8]; 2]) -> GapFinder<'_> {
        GapFinder::new(&self.0.gaps, &self.0.tables, order, range)
    }

    /// The start and end of each part of a range of [`Table::Data`] that is no [gap](super::gaps), in `order`.
    pub(crate) fn around_gaps<'a>(
        &'a self,
        order: Order,
        [start, end]: [&'a [u8]; 2],
    ) -> impl Iterator<Item = [&'a [u8]; 2]> {
        self.0.gaps.around(order, start, end)
    }

    /// False if [`Table::Heads`] is empty.
    pub(super) fn may_have_heads(&self) -> bool {
        self.0.may_have_heads
    }

    /// The value at `key`.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_as(table, key)
    }

    /// As [`Self::get`], without a read of a long value.
    pub(crate) fn glimpse(&self, table: Table, key: &[u8]) -> Result<Option<Glimpse>, EngineError> {
        self.get_as(table, key)
    }

    #[inline]
    fn get_as<T: Scanned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if self.0.may_have_heads
            && let Some(row) = self.joined(table, key)?
        {
            return Ok(Some(row));
        }
        self.stored(table, key)
    }

    /// See [`heads::joined`].
    fn joined<T: Scanned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if table == Table::Data { heads::joined(key, |table, key| self.stored(table, key)) } else { Ok(None) }
    }

    /// The row as its table has it, without a newer head.
    #[inline]
    pub(super) fn stored<T: Scanned>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        match layers::find(&self.0.layers, table, key) {
            Some(change) => Ok(change.clone().map(T::from)),
            None => self.0.tables.get(table, &Key::new(key)),
        }
    }

    /// A handle that brings the rows of this view into the caches.
    pub fn prefetcher(&self) -> Prefetcher {
        Prefetcher::new(self.0.tables.clone())
    }

    /// Finds the next rows of [`Table::Data`] with `start <= key < end` whose first byte is not zero. It looks at about
    /// `rows_max` rows. From format 14 on it reads no other row from the disk.
    pub fn flagged_keys(&self, start: &[u8], end: &[u8], rows_max: usize) -> Result<Flagged, EngineError> {
        let mut found = Flagged::new(end, rows_max);
        for layer in &self.0.layers {
            for table in [Table::Data, Table::Heads] {
                let Some(rows) = layer.get(&table) else { continue };
                let is_flagged = |row: &[u8]| table == Table::Heads || index::is_flagged(row);
                let rows = rows.range((Bound::Included(start), end_of(found.end())));
                found.add(rows.map(|(key, row)| (&key[..], row.as_deref().is_some_and(is_flagged))));
            }
        }
        self.0.tables.find_flagged(start, &mut found)?;
        ROWS_SCANNED.set(ROWS_SCANNED.get() + found.rows_seen as u64);
        Ok(found)
    }

    /// The rows with `start <= key < end` (an empty `end` is no end), ascending.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        self.scan_in(Order::Ascending, table, start, end)
    }

    /// As [`Self::scan`], in either order.
    pub fn scan_in(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        let rows = self.scan_stored(order, table, start, end)?;
        Ok(self.with_heads(table, ReadAhead::new(rows, self.0.tables.clone(), table)))
    }

    /// As [`Self::scan`], without a read of a long value.
    pub(crate) fn scan_glimpses(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Glimpse), EngineError>> + use<>, EngineError> {
        self.scan_as(Order::Ascending, table, start, end)
    }

    /// As [`Self::scan_glimpses`], in either order.
    pub(crate) fn scan_glimpses_in(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Glimpse), EngineError>> + use<>, EngineError> {
        self.scan_as(order, table, start, end)
    }

    /// As [`Self::scan`], and reads all bytes that these rows have on the disk.
    pub(crate) fn scrub(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        Ok(self.scan_as(Order::Ascending, table, start, end)?.map(|row| row.map(|(key, Scrubbed(value))| (key, value))))
    }

    fn scan_as<T: Scanned>(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        Ok(self.with_heads(table, self.scan_stored(order, table, start, end)?))
    }

    /// Counts the stored `rows` of a scan, and gives each its newer head.
    fn with_heads<T: Scanned, I: Iterator<Item = Result<(Vec<u8>, T), EngineError>>>(
        &self,
        table: Table,
        rows: I,
    ) -> impl Iterator<Item = I::Item> + use<T, I> {
        let with_heads = self.0.may_have_heads.then(|| self.clone());
        rows.inspect(|_| ROWS_SCANNED.set(ROWS_SCANNED.get() + 1)).map(move |row| match (&with_heads, row) {
            (Some(view), Ok((key, row))) => view.joined(table, &key).map(|joined| (key, joined.unwrap_or(row))),
            (_, row) => row,
        })
    }

    pub(super) fn scan_stored<T: Scanned>(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        // redb accepts a reversed range, but it is a mistake of ours.
        assert!(end.is_empty() || start <= end, "a scan from {start:?} to {end:?}");
        let rows = self.0.tables.clone().scan(table, start, end, order)?;
        Ok(Merged::new(self.0.tables.clone(), &self.0.layers, table, (start, end), order, rows))
    }
}
