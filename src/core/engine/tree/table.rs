//! One redb table as of one commit. Reads follow the [`ReadBlockingMode`] of the current thread, and scans read ahead.

use std::{
    ops::Bound,
    sync::{Arc, OnceLock},
};

use redb::{
    OwnedAccessGuard, OwnedRange, ReadOnlyTable, ReadTransaction, ReadableTable as _, ReadableTableMetadata as _,
    StorageError, TableDefinition, TableError,
};

use crate::{
    engine::{
        CacheMiss, EngineError, ReadBlockingMode, Table,
        key::end_bound,
        tree::{
            backend::BLOCK_BYTES,
            cold_pages::{CacheMissPolicy, PageLoader},
        },
    },
    types::{KeyRange, Order},
};

/// The initial and the maximum number of leaves that a scan reads ahead at an uncached leaf. The number doubles with
/// each miss, so that a short scan wastes few reads.
const READ_AHEAD_LEAVES: (usize, usize) = (4, 64);

pub type RedbTableDefinition = TableDefinition<'static, &'static [u8], &'static [u8]>;
type ValueGuard = OwnedAccessGuard<&'static [u8]>;
type ReadOnlyRedbTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

pub struct TreeTable {
    /// The open redb table, or `None` if the table consists of a single long row. Such a table is reopened for each
    /// read instead, to save memory: redb keeps the root page of an open table in memory, outside its cache, and that
    /// page is large only if it holds a single long row. If the table stayed open, one 8 MB raft entry would pin 16 MB
    /// for every version of the tables that a read view still holds.
    rows: Option<ReadOnlyRedbTable>,
    /// The engine table whose rows this redb table stores. It determines whether a read may block on the disk, and
    /// identifies the table in reports of cache misses.
    logical_table: Table,
    definition: RedbTableDefinition,
    transaction: Arc<ReadTransaction>,
    /// The handle for prefetching this table's pages, opened at the first cache miss. Stays unset if `rows` is `None`,
    /// because the table is then reopened for each read.
    page_loader: OnceLock<PageLoader>,
}

fn has_single_oversized_row(rows: &ReadOnlyRedbTable) -> Result<bool, StorageError> {
    Ok(rows.len()? == 1 && rows.first()?.is_some_and(|(_, row)| row.value().len() > BLOCK_BYTES))
}

impl TreeTable {
    /// Opens a table, or returns `None` if the file has no such table.
    pub fn open(
        transaction: &Arc<ReadTransaction>,
        definition: RedbTableDefinition,
        logical_table: Table,
    ) -> Result<Option<Arc<TreeTable>>, EngineError> {
        let rows = match transaction.open_table(definition) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            rows => rows.map_err(EngineError::from_redb)?,
        };
        let rows = (!has_single_oversized_row(&rows).map_err(EngineError::from_redb)?).then_some(rows);
        let transaction = transaction.clone();
        Ok(Some(Arc::new(TreeTable { rows, logical_table, definition, transaction, page_loader: OnceLock::new() })))
    }

    pub fn len(&self) -> Result<u64, EngineError> {
        self.rows.as_ref().map_or(Ok(1), ReadOnlyRedbTable::len).map_err(EngineError::from_redb)
    }

    #[inline]
    fn with_rows<T>(&self, read: impl FnOnce(&ReadOnlyRedbTable) -> Result<T, StorageError>) -> Result<T, EngineError> {
        let found = match &self.rows {
            Some(rows) => read(rows),
            None => read(&self.transaction.open_table(self.definition).map_err(EngineError::from_redb)?),
        };
        found.map_err(EngineError::from_redb)
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Result<Option<ValueGuard>, EngineError> {
        let on_miss = if ReadBlockingMode::for_table(self.logical_table) == ReadBlockingMode::Blocking {
            CacheMissPolicy::BlockUntilRead
        } else {
            CacheMissPolicy::AbortRead
        };
        on_miss
            .run_read_with_policy(|| self.with_rows(|rows| rows.get_owned(key)))
            .unwrap_or_else(|| self.get_after_cache_miss(key))
    }

    #[cold]
    fn get_after_cache_miss(&self, key: &[u8]) -> Result<Option<ValueGuard>, EngineError> {
        ReadBlockingMode::ensure_may_block(CacheMiss {
            table: self.logical_table,
            key: key.to_vec(),
            is_in_value_log: false,
            scan_end: None,
        })?;
        self.with_rows(|rows| rows.get_owned(key))
    }

    /// Returns an ascending cursor over the rows with `start <= key < end`. An empty `end` means unbounded.
    pub fn cursor(self: &Arc<Self>, start: &[u8], end: &[u8]) -> Cursor {
        self.cursor_with_order(Order::Ascending, start, end)
    }

    /// Returns a cursor over the rows with `start <= key < end` in the given `order`. An empty `end` means unbounded.
    pub fn cursor_with_order(self: &Arc<Self>, order: Order, start: &[u8], end: &[u8]) -> Cursor {
        let start = start.to_vec();
        let end = end.to_vec();
        Cursor {
            table: self.clone(),
            start,
            end,
            order,
            range: None,
            current_row: None,
            is_row_consumed: true,
            read_ahead_leaves: READ_AHEAD_LEAVES.0,
        }
    }

    /// Loads the leaves that hold `keys` into the caches. `keys` must be sorted. Blocks on the disk, but the reads run
    /// concurrently.
    pub fn prefetch(&self, keys: Vec<&[u8]>) -> Result<(), EngineError> {
        self.with_page_loader(|pages| pages.prefetch(keys))
    }

    fn with_page_loader(&self, read: impl FnOnce(&PageLoader) -> Result<(), EngineError>) -> Result<(), EngineError> {
        if let Some(pages) = self.page_loader.get() {
            return read(pages);
        }
        let pages = PageLoader::open(&self.transaction, self.definition)?;
        if self.rows.is_some() { read(self.page_loader.get_or_init(|| pages)) } else { read(&pages) }
    }
}

/// A cursor over a key range of a redb table. It keeps its position after an error, so the read can be retried.
pub struct Cursor {
    table: Arc<TreeTable>,
    start: Vec<u8>,
    end: Vec<u8>,
    order: Order,
    /// The underlying redb iterator. An uncached page invalidates it, after which it is reopened.
    range: Option<OwnedRange<&'static [u8], &'static [u8]>>,
    /// The last row that was read, or `None` before the first row and at the end.
    current_row: Option<(ValueGuard, ValueGuard)>,
    /// Whether the cursor has advanced past `current_row`, so that [`Self::peek`] must read the next row.
    is_row_consumed: bool,
    /// The number of B-tree leaf pages that the cursor reads ahead at its next cache miss.
    read_ahead_leaves: usize,
}

/// A key and its value.
pub type KeyValuePair<'a> = (&'a [u8], &'a [u8]);

impl Cursor {
    /// Returns the current row, or `None` at the end. Repeated calls return the same row until [`Self::advance`] is
    /// called.
    #[inline]
    pub fn peek(&mut self) -> Result<Option<KeyValuePair<'_>>, EngineError> {
        if self.is_row_consumed {
            match CacheMissPolicy::AbortRead.run_read_with_policy(|| self.read_next()) {
                Some(read) => read?,
                None => self.read_after_cache_miss()?,
            }
        }
        Ok(self.current_row.as_ref().map(|(key, value)| (key.value(), value.value())))
    }

    #[inline]
    pub fn advance(&mut self) {
        self.is_row_consumed = self.current_row.is_some();
    }

    fn read_next(&mut self) -> Result<(), EngineError> {
        let range = match &mut self.range {
            Some(range) => range,
            None => {
                let mut bounds = (Bound::Included(&self.start[..]), end_bound(&self.end));
                match (&self.current_row, self.order) {
                    (None, _) => {}
                    (Some((last, _)), Order::Ascending) => bounds.0 = Bound::Excluded(last.value()),
                    (Some((last, _)), Order::Descending) => bounds.1 = Bound::Excluded(last.value()),
                }
                let range = self.table.with_rows(|rows| rows.range_owned(bounds))?;
                self.range.insert(range)
            }
        };
        self.current_row = self.order.next(range).transpose().map_err(EngineError::from_redb)?;
        self.is_row_consumed = false;
        Ok(())
    }

    #[cold]
    fn read_after_cache_miss(&mut self) -> Result<(), EngineError> {
        self.range = None;
        let mut rest = KeyRange { start: self.start.clone(), end: self.end.clone() };
        match (&self.current_row, self.order) {
            (None, _) => {}
            (Some((last, _)), Order::Ascending) => rest.start = KeyRange::of_key(last.value()).end,
            (Some((last, _)), Order::Descending) => rest.end = last.value().to_vec(),
        }
        let table = self.table.logical_table;
        let scan_end = Some(rest.end.clone());
        ReadBlockingMode::ensure_may_block(CacheMiss {
            table,
            key: rest.start.clone(),
            is_in_value_log: false,
            scan_end,
        })?;
        self.table.with_page_loader(|pages| pages.read_ahead(&rest, self.order, self.read_ahead_leaves))?;
        self.read_ahead_leaves = READ_AHEAD_LEAVES.1.min(2 * self.read_ahead_leaves);
        self.read_next()
    }
}
