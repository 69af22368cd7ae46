//! The flushed rows as of one flush: redb's tables, the deferred rows (flushed, but not yet merged into the B-tree) on
//! top of them, and the value log that both point into.

use std::sync::Arc;

use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase as _};

use crate::{
    engine::{
        EngineError, FORMAT_VERSION, Table, ValueSummary,
        key::Key,
        tree::{
            deferred::DeferredRows,
            format::read_format,
            index::{self, RowMetadataIndex, RowMetadataSearchPage},
            table::{RedbTableDefinition, TreeTable},
        },
        value_log::{RowPreview, StoredValue, ValueLog, pointer::ValuePointer},
    },
    types::Order,
};

/// An immutable snapshot of the rows of all tables that have been flushed to disk. It excludes changes that are only in
/// the memtable.
pub struct FlushedTables {
    tree_tables: Vec<Arc<TreeTable>>,
    pub deferred_rows: Arc<DeferredRows>,
    /// The value log, or `None` if the file stores all values in the B-tree.
    pub value_log: Option<Arc<ValueLog>>,
    /// The number of rows in [`Table::Headers`], or `None` if the file does not have that table.
    pub header_count: Option<u64>,
    /// The index of rows with locks and TTLs, or `None` if the file does not have one.
    pub row_metadata_index: Option<RowMetadataIndex>,
    /// Whether the file has the current format, [`FORMAT_VERSION`]. Only in that format can a batch update a row's
    /// header (the metadata before its value) without rewriting the value, by storing the header in a separate table.
    pub has_current_format: bool,
}

/// A result type for reads of values from the flushed tables. Some types need the full value and so read the value log.
/// Others need only the value's summary: its first bytes, length and hash.
pub trait FromStoredValue: From<Bytes> {
    fn read(tables: &FlushedTables, table: Table, key: &[u8], row: StoredValue) -> Result<Self, EngineError>;

    /// Builds the result from a value's summary (its first bytes, length and hash) without reading the value log.
    /// Returns `None` if this type needs the full value.
    fn from_summary(_: ValueSummary) -> Option<Self> {
        None
    }
}

impl FromStoredValue for Bytes {
    fn read(tables: &FlushedTables, table: Table, key: &[u8], row: StoredValue) -> Result<Bytes, EngineError> {
        match row {
            StoredValue::Inline(value) => Ok(Bytes::copy_from_slice(value)),
            StoredValue::Pointer(pointer) => tables.expect_value_log().read(table, key, &pointer),
        }
    }
}

/// A value that was verified together with its whole value log record, see [`ValueLog::read_record`].
pub struct IntegrityCheckedValue(pub Bytes);

impl From<Bytes> for IntegrityCheckedValue {
    fn from(value: Bytes) -> IntegrityCheckedValue {
        IntegrityCheckedValue(value)
    }
}

impl FromStoredValue for IntegrityCheckedValue {
    fn read(
        tables: &FlushedTables,
        table: Table,
        key: &[u8],
        row: StoredValue,
    ) -> Result<IntegrityCheckedValue, EngineError> {
        match row {
            StoredValue::Inline(value) => Ok(IntegrityCheckedValue(Bytes::copy_from_slice(value))),
            StoredValue::Pointer(pointer) => {
                tables.expect_value_log().read_record(table, key, &pointer).map(IntegrityCheckedValue)
            }
        }
    }
}

impl FromStoredValue for RowPreview {
    fn read(_: &FlushedTables, _: Table, _: &[u8], row: StoredValue) -> Result<RowPreview, EngineError> {
        Ok(match row {
            StoredValue::Inline(value) => RowPreview::Whole(Bytes::copy_from_slice(value)),
            StoredValue::Pointer(pointer) => RowPreview::Summary(pointer.summary()),
        })
    }

    fn from_summary(summary: ValueSummary) -> Option<RowPreview> {
        Some(RowPreview::Summary(summary))
    }
}

impl FlushedTables {
    /// Opens the tables as of the last commit of `database`.
    pub fn open(
        database: &Database,
        deferred_rows: Arc<DeferredRows>,
        value_log: Option<Arc<ValueLog>>,
    ) -> Result<Arc<FlushedTables>, EngineError> {
        let transaction = Arc::new(database.begin_read().map_err(EngineError::from_redb)?);
        let mut tree_tables = open_btree_tables(&transaction, Table::definition)?;
        tree_tables.extend(TreeTable::open(&transaction, Table::Headers.definition(), Table::Headers)?);
        let header_count = tree_tables.get(Table::Headers as usize).map(|headers| headers.len()).transpose()?;
        let index = RowMetadataIndex::open(&transaction)?;
        let has_current_format = read_format(&transaction)? == FORMAT_VERSION;
        Ok(Arc::new(FlushedTables {
            tree_tables,
            deferred_rows,
            value_log,
            header_count,
            row_metadata_index: index,
            has_current_format,
        }))
    }

    /// Opens the tables of an older format, whose table names are given by `definition`.
    pub fn open_old_format(
        database: &Database,
        definition: fn(Table) -> RedbTableDefinition,
    ) -> Result<Arc<FlushedTables>, EngineError> {
        let tree_tables =
            open_btree_tables(&Arc::new(database.begin_read().map_err(EngineError::from_redb)?), definition)?;
        Ok(Arc::new(FlushedTables {
            tree_tables,
            deferred_rows: Arc::default(),
            value_log: None,
            header_count: None,
            row_metadata_index: None,
            has_current_format: false,
        }))
    }

    /// Returns the number of user keys in the B-tree, not counting rows that still wait in the sorted runs.
    pub fn keys_in_tree(&self) -> Result<u64, EngineError> {
        self.btree_table(Table::Data).len()
    }

    /// Returns the raw B-tree table, which lacks the rows in the sorted runs and does not resolve value pointers.
    pub fn btree_table(&self, table: Table) -> &Arc<TreeTable> {
        &self.tree_tables[table as usize]
    }

    /// Adds the keys of flagged rows (those with a lock, a TTL or a write id) to `found`, starting at `start`.
    pub fn find_keys_with_row_metadata(
        &self,
        start: &[u8],
        found: &mut RowMetadataSearchPage,
    ) -> Result<(), EngineError> {
        let deferred =
            self.deferred_rows.index_range(start, found.search_end_key()).map(|nth| self.deferred_rows.row(nth));
        found.add(deferred.map(|row| (row.key, row.value.is_some_and(index::stored_row_needs_indexing))));
        if self.header_count > Some(0) {
            found
                .add_keys_from_cursor(self.btree_table(Table::Headers).cursor(start, found.search_end_key()), |_| {
                    true
                })?;
        }
        match self.row_metadata_index.as_ref().filter(|index| index.is_fully_built()) {
            Some(index) => {
                found.add_keys_from_cursor(index.indexed_keys_table().cursor(start, found.search_end_key()), |_| true)
            }
            None => found.add_keys_from_cursor(
                self.btree_table(Table::Data).cursor(start, found.search_end_key()),
                index::stored_row_needs_indexing,
            ),
        }
    }

    pub fn get<T: FromStoredValue>(&self, table: Table, key: &Key) -> Result<Option<T>, EngineError> {
        self.find(table, key, |row| T::read(self, table, key, row))
    }

    /// Returns the pointer to the value of `key`, if that value is in the value log.
    pub fn value_log_pointer(&self, table: Table, key: &Key) -> Result<Option<ValuePointer>, EngineError> {
        let pointer = |row: StoredValue| Ok(if let StoredValue::Pointer(pointer) = row { Some(pointer) } else { None });
        self.find(table, key, pointer).map(Option::flatten)
    }

    fn find<T>(
        &self,
        table: Table,
        key: &Key,
        take: impl FnOnce(StoredValue) -> Result<T, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        let take = |row: &[u8]| take(self.parse_stored_value(table, row)?);
        match (table == Table::Data).then(|| self.deferred_rows.find(key)).flatten() {
            Some(row) => row.value.map(take).transpose(),
            None => self.btree_table(table).get(key)?.map(|row| take(row.value())).transpose(),
        }
    }

    fn parse_stored_value<'a>(&self, table: Table, row: &'a [u8]) -> Result<StoredValue<'a>, EngineError> {
        if self.value_log.is_some() && table.uses_value_log() {
            StoredValue::parse(row)
        } else {
            Ok(StoredValue::Inline(row))
        }
    }

    pub fn expect_value_log(&self) -> &ValueLog {
        self.value_log.as_ref().expect("a file with value pointers has a value log")
    }

    /// Returns the stored row of the user key `key` whose [hash](crate::engine::row_hash) equals `hash`. Checks two
    /// versions of the row: the newer one in the sorted runs (flushed rows not yet merged into the B-tree), and the
    /// older one in the B-tree.
    pub fn find_by_hash(&self, key: &Key, hash: u64) -> Result<Option<Bytes>, EngineError> {
        let in_tree = self.btree_table(Table::Data).get(key)?;
        let deferred = self.deferred_rows.find(key).and_then(|row| row.value);
        for row in deferred.into_iter().chain(in_tree.as_ref().map(|row| row.value())) {
            let row = self.parse_stored_value(Table::Data, row)?;
            let own_hash = match &row {
                StoredValue::Inline(value) => crate::engine::row_hash(key, value),
                StoredValue::Pointer(pointer) => pointer.summary().hash,
            };
            if own_hash == hash {
                return Bytes::read(self, Table::Data, key, row).map(Some);
            }
        }
        Ok(None)
    }

    /// Records that a scan has skipped a deleted row.
    pub fn record_deleted_row_skipped(&self) {
        self.value_log.iter().for_each(|values| values.record_deleted_row_skipped());
    }

    /// Returns the flushed rows with `start <= key < end` in `order`. An empty `end` means unbounded.
    pub fn scan<T: FromStoredValue>(
        self: Arc<Self>,
        table: Table,
        start: &[u8],
        end: &[u8],
        order: Order,
    ) -> Result<impl Iterator<Item = Result<(Vec<u8>, T), EngineError>> + use<T>, EngineError> {
        let mut tree = self.btree_table(table).cursor_with_order(order, start, end);
        let mut deferred = if table == Table::Data { self.deferred_rows.index_range(start, end) } else { 0..0 };
        Ok(std::iter::from_fn(move || {
            let read = |key: &[u8], row: &[u8]| {
                Ok((key.to_vec(), T::read(&self, table, key, self.parse_stored_value(table, row)?)?))
            };
            loop {
                let newer = order.next(&mut deferred.clone()).map(|nth| self.deferred_rows.row(nth));
                match tree.peek() {
                    Err(error) => return Some(Err(error)),
                    Ok(Some((key, row))) if newer.is_none_or(|newer| order.compare(key, newer.key).is_lt()) => {
                        let row = read(key, row);
                        tree.advance();
                        return Some(row);
                    }
                    Ok(Some((key, _))) if newer.is_some_and(|newer| key == newer.key) => tree.advance(),
                    Ok(_) => {}
                }
                let newer = newer?;
                order.next(&mut deferred);
                if let Some(row) = newer.value {
                    return Some(read(newer.key, row));
                }
                self.record_deleted_row_skipped();
            }
        }))
    }
}

fn open_btree_tables(
    transaction: &Arc<ReadTransaction>,
    definition: fn(Table) -> RedbTableDefinition,
) -> Result<Vec<Arc<TreeTable>>, EngineError> {
    let open = |table: &Table| {
        let missing_table_error = || EngineError::Disk(format!("the data file lacks the table {}", definition(*table)));
        TreeTable::open(transaction, definition(*table), *table)?.ok_or_else(missing_table_error)
    };
    Table::ALL.iter().map(open).collect()
}
