//! A read-only snapshot of the engine as of one commit.

use std::{cell::Cell, ops::Bound, sync::Arc};

use bytes::Bytes;

use super::{
    EngineError, Prefetcher, RowPreview, Table,
    gaps::{DeletedKeyGapFinder, DeletedKeyGaps},
    headers,
    key::{Key, end_bound},
    memtable::layers::{self, Layer, MergedScan},
    tree::{
        flushed::{FlushedTables, FromStoredValue, IntegrityCheckedValue},
        index::{self, RowMetadataSearchPage},
        read_ahead::ReadAhead,
    },
};
use crate::types::Order;

thread_local!(static ROWS_SCANNED: Cell<u64> = const { Cell::new(0) });

/// Returns the number of rows that scans have read on this thread. The simulator charges CPU time for them; no decision
/// in the product depends on the count.
pub fn rows_scanned() -> u64 {
    ROWS_SCANNED.get()
}

/// An immutable snapshot of all tables, taken immediately after a commit. Cheap to clone.
#[derive(Clone)]
pub struct View(Arc<ViewInner>);

struct ViewInner {
    tables: Arc<FlushedTables>,
    /// The memtable layers on top of `tables`, oldest first.
    layers: Vec<Arc<Layer>>,
    /// Whether [`Table::Headers`], which stores changed row headers separately from their values, may have any rows. It
    /// is usually empty, and reads and writes then skip a lookup in it.
    may_have_separate_row_headers: bool,
    deleted_key_gaps: DeletedKeyGaps,
}

impl View {
    pub(super) fn new(tables: Arc<FlushedTables>, layers: Vec<Arc<Layer>>, deleted_key_gaps: DeletedKeyGaps) -> View {
        let has_headers = |layer: &Arc<Layer>| layer.get(&Table::Headers).is_some_and(|headers| headers.len() > 0);
        let may_have_separate_row_headers = tables.header_count > Some(0) || layers.iter().any(has_headers);
        View(Arc::new(ViewInner { tables, layers, may_have_separate_row_headers, deleted_key_gaps }))
    }

    /// Returns the number of memtable layers that a read may have to search.
    pub(crate) fn layer_count(&self) -> usize {
        self.0.layers.len()
    }

    pub(super) fn has_value_log(&self) -> bool {
        self.0.tables.value_log.is_some()
    }

    pub(super) fn has_current_format(&self) -> bool {
        self.0.tables.has_current_format
    }

    /// Returns whether scans have found ranges of deleted keys that are not yet in this view's list of ranges to skip.
    /// If so, taking a new view makes later scans faster, even if nothing has been committed since.
    pub fn has_new_deleted_key_gaps(&self) -> bool {
        self.0.deleted_key_gaps.has_pending_gap_reports()
    }

    /// Returns a [`DeletedKeyGapFinder`] that detects ranges of deleted keys during a scan of `range` in `order`.
    pub(crate) fn gap_finder(&self, order: Order, range: [&[u8]; 2]) -> DeletedKeyGapFinder<'_> {
        DeletedKeyGapFinder::new(&self.0.deleted_key_gaps, &self.0.tables, order, range)
    }

    /// Splits a range of [`Table::Data`] around the known [gaps](super::gaps) (ranges of deleted keys), and returns the
    /// start and end of each remaining part in `order`.
    pub(crate) fn ranges_skipping_deleted_keys<'a>(
        &'a self,
        order: Order,
        [start, end]: [&'a [u8]; 2],
    ) -> impl Iterator<Item = [&'a [u8]; 2]> {
        self.0.deleted_key_gaps.ranges_outside(order, start, end)
    }

    /// Returns whether any row may have a newer header that is stored apart from its value. False only if
    /// [`Table::Headers`], which holds such headers, is known to be empty.
    pub(super) fn may_have_separate_row_headers(&self) -> bool {
        self.0.may_have_separate_row_headers
    }

    /// Returns the value at `key`, if there is one.
    pub fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_decoded(table, key)
    }

    /// Looks up `key` like [`Self::get`], but does not read the value log. For a value stored there, returns only its
    /// prefix, length and hash.
    pub(crate) fn get_preview(&self, table: Table, key: &[u8]) -> Result<Option<RowPreview>, EngineError> {
        self.get_decoded(table, key)
    }

    #[inline]
    fn get_decoded<T: FromStoredValue>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if self.0.may_have_separate_row_headers
            && let Some(row) = self.get_with_header(table, key)?
        {
            return Ok(Some(row));
        }
        self.get_without_header_update(table, key)
    }

    /// Returns the row of `key` with its header (the metadata before its value) replaced by the update in
    /// [`Table::Headers`]. `None` means that there is no such update, which is always so outside [`Table::Data`]. The
    /// row may still exist: read it with [`Self::get_without_header_update`].
    fn get_with_header<T: FromStoredValue>(&self, table: Table, key: &[u8]) -> Result<Option<T>, EngineError> {
        if table == Table::Data {
            headers::read_with_header(key, |table, key| self.get_without_header_update(table, key))
        } else {
            Ok(None)
        }
    }

    /// Returns the row as it is stored in `table`, without applying a header update from [`Table::Headers`].
    #[inline]
    pub(super) fn get_without_header_update<T: FromStoredValue>(
        &self,
        table: Table,
        key: &[u8],
    ) -> Result<Option<T>, EngineError> {
        match layers::find(&self.0.layers, table, key) {
            Some(change) => Ok(change.clone().map(T::from)),
            None => self.0.tables.get(table, &Key::new(key)),
        }
    }

    /// Returns a handle that loads rows of this view into the caches.
    pub fn prefetcher(&self) -> Prefetcher {
        Prefetcher::new(self.0.tables.clone())
    }

    /// Finds the next keys of [`Table::Data`] in `start..end` whose rows are flagged: their first byte is nonzero, as
    /// with a lock or a TTL. Examines about `rows_max` rows. If the file has a complete index of flagged rows, no other
    /// rows are read from the disk.
    pub fn keys_with_row_metadata(
        &self,
        start: &[u8],
        end: &[u8],
        rows_max: usize,
    ) -> Result<RowMetadataSearchPage, EngineError> {
        let mut found = RowMetadataSearchPage::new(end, rows_max);
        for layer in &self.0.layers {
            for table in [Table::Data, Table::Headers] {
                let Some(rows) = layer.get(&table) else { continue };
                let is_flagged = |row: &[u8]| table == Table::Headers || index::has_row_metadata(row);
                let rows = rows.range((Bound::Included(start), end_bound(found.search_end_key())));
                found.add(rows.map(|(key, row)| (&key[..], row.as_deref().is_some_and(is_flagged))));
            }
        }
        self.0.tables.find_keys_with_row_metadata(start, &mut found)?;
        ROWS_SCANNED.set(ROWS_SCANNED.get() + found.examined_row_count as u64);
        Ok(found)
    }

    /// Returns the rows with `start <= key < end` in ascending order. An empty `end` means unbounded.
    pub fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        self.scan_in_order(Order::Ascending, table, start, end)
    }

    /// Returns the rows with `start <= key < end` in the given `order`. An empty `end` means unbounded.
    pub fn scan_in_order(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        let rows = self.scan_raw(order, table, start, end)?;
        Ok(self.with_updated_row_headers(table, ReadAhead::new(rows, self.0.tables.clone(), table)))
    }

    /// Scans like [`Self::scan`], but does not read the value log: values stored there are returned as summaries.
    pub(crate) fn scan_previews(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, RowPreview), EngineError>> + use<>, EngineError> {
        self.scan_decoded(Order::Ascending, table, start, end)
    }

    /// Scans a range in the given `order` without reading the value log, like [`Self::scan_previews`].
    pub(crate) fn scan_previews_in(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, RowPreview), EngineError>> + use<>, EngineError> {
        self.scan_decoded(order, table, start, end)
    }

    /// Scans like [`Self::scan`], but reads and verifies every byte that the rows occupy on disk, including the record
    /// headers in the value log.
    pub(crate) fn scan_verified(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, Bytes), EngineError>> + use<>, EngineError> {
        Ok(self
            .scan_decoded(Order::Ascending, table, start, end)?
            .map(|row| row.map(|(key, IntegrityCheckedValue(value))| (key, value))))
    }

    fn scan_decoded<T: FromStoredValue>(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        Ok(self.with_updated_row_headers(table, self.scan_raw(order, table, start, end)?))
    }

    /// Returns `rows` with each row's header (the metadata before its value) replaced by the newer one in
    /// [`Table::Headers`], if there is one. Also counts each row in [`rows_scanned`].
    fn with_updated_row_headers<T: FromStoredValue, I: Iterator<Item = Result<(Vec<u8>, T), EngineError>>>(
        &self,
        table: Table,
        rows: I,
    ) -> impl Iterator<Item = I::Item> + use<T, I> {
        let view_with_headers = self.0.may_have_separate_row_headers.then(|| self.clone());
        rows.inspect(|_| ROWS_SCANNED.set(ROWS_SCANNED.get() + 1)).map(move |row| match (&view_with_headers, row) {
            (Some(view), Ok((key, row))) => {
                view.get_with_header(table, &key).map(|joined| (key, joined.unwrap_or(row)))
            }
            (_, row) => row,
        })
    }

    pub(super) fn scan_raw<T: FromStoredValue>(
        &self,
        order: Order,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        // redb accepts a reversed range, but here it would indicate a bug in the caller.
        assert!(end.is_empty() || start <= end, "scan range is reversed: {start:?} to {end:?}");
        let rows = self.0.tables.clone().scan(table, start, end, order)?;
        Ok(MergedScan::new(self.0.tables.clone(), &self.0.layers, table, (start, end), order, rows))
    }
}
