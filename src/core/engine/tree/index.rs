//! The index of *flagged* rows, which are the rows of [`Table::Data`] whose first byte is nonzero. In a shard these are
//! the rows with a lock, a TTL or a write id, which a new leader must find without reading all other rows.
//!
//! The index is updated together with the B-tree, so it adds no cost to a commit, and a lock that is released before
//! its flush is never indexed. It needs no raft command either: snapshots, splits and merges keep it correct simply by
//! moving rows. A file from before format 14 is indexed incrementally, and [`INDEX_BUILD_CURSOR`] holds the next key
//! until that is done.
//!
//! Invariant: the index contains only keys of flagged rows in the B-tree, and all of them once it is complete (asserted
//! in `tree/audit.rs`).

use std::{collections::BTreeSet, sync::Arc};

use redb::{ReadTransaction, TableDefinition, WriteTransaction};

use crate::engine::{
    EngineError, Table,
    tree::table::{Cursor, RedbTableDefinition, TreeTable},
    value_log::StoredValue,
};

/// The redb table that holds the keys of the rows with a lock, a TTL or a write id. Its values are empty.
pub const KEYS_WITH_METADATA_TABLE: RedbTableDefinition = TableDefinition::new("flagged");
/// The redb table that holds the key at which the initial index build continues. It is empty once the index is
/// complete.
pub const INDEX_BUILD_CURSOR: TableDefinition<(), &[u8]> = TableDefinition::new("unindexed");

/// Returns whether a row belongs in the index of rows with a lock, a TTL or a write id, which is the case if its first
/// byte is nonzero. `row` may be only a prefix.
pub fn has_row_metadata(row: &[u8]) -> bool {
    row.first().is_some_and(|kind| *kind != 0)
}

/// Returns whether a row in redb's stored form, which may be a value pointer, belongs in the index. A row that cannot
/// be parsed is indexed, so that its reader sees the error.
pub fn stored_row_needs_indexing(row: &[u8]) -> bool {
    match StoredValue::parse(row) {
        Ok(StoredValue::Inline(value)) => has_row_metadata(value),
        Ok(StoredValue::Pointer(pointer)) => has_row_metadata(&pointer.value_prefix),
        Err(_) => true,
    }
}

/// The index of rows with a lock, a TTL or a write id, as of one redb commit.
pub struct RowMetadataIndex {
    indexed_keys_table: Arc<TreeTable>,
    first_unindexed_key: Option<Vec<u8>>,
}

impl RowMetadataIndex {
    /// Opens the index of rows with locks and TTLs. Returns `None` if the file has no such index.
    pub fn open(transaction: &Arc<ReadTransaction>) -> Result<Option<RowMetadataIndex>, EngineError> {
        let Some(indexed_keys_table) = TreeTable::open(transaction, KEYS_WITH_METADATA_TABLE, Table::Data)? else {
            return Ok(None);
        };
        let next = transaction
            .open_table(INDEX_BUILD_CURSOR)
            .map_err(EngineError::from_redb)?
            .get_owned(())
            .map_err(EngineError::from_redb)?;
        Ok(Some(RowMetadataIndex { indexed_keys_table, first_unindexed_key: next.map(|key| key.value().to_vec()) }))
    }

    /// Creates an empty index of the rows that have a lock, a TTL or a write id. If the B-tree already `has_rows`, the
    /// index is marked as incomplete, because those rows are not in it yet.
    pub fn create(transaction: &WriteTransaction, has_rows: bool) -> Result<(), redb::Error> {
        transaction.open_table(KEYS_WITH_METADATA_TABLE)?;
        let mut build_cursor = transaction.open_table(INDEX_BUILD_CURSOR)?;
        if has_rows {
            build_cursor.insert((), &[][..])?;
        }
        Ok(())
    }

    pub fn is_fully_built(&self) -> bool {
        self.first_unindexed_key.is_none()
    }

    pub fn indexed_keys_table(&self) -> &Arc<TreeTable> {
        &self.indexed_keys_table
    }

    /// Adds each key whose flag is true to the index, and removes the others. `keys` must be sorted.
    pub fn write(&self, transaction: &WriteTransaction, keys: &[(&[u8], bool)]) -> Result<(), EngineError> {
        self.indexed_keys_table.prefetch(keys.iter().map(|(key, _)| *key).collect())?;
        let mut index = transaction.open_table(KEYS_WITH_METADATA_TABLE).map_err(EngineError::from_redb)?;
        for &(key, is_flagged) in keys {
            let changed = if is_flagged { index.insert(key, &[][..]) } else { index.remove(key) };
            changed.map_err(EngineError::from_redb)?;
        }
        Ok(())
    }

    /// Performs one step of the initial build of the index of rows with locks and TTLs. Reads about `bytes` more bytes
    /// of rows from `data`, the current data table.
    pub fn continue_index_build(
        &self,
        data: &Arc<TreeTable>,
        mut bytes: usize,
        transaction: &WriteTransaction,
    ) -> Result<(), EngineError> {
        let Some(start) = &self.first_unindexed_key else { return Ok(()) };
        let mut rows = data.cursor(start, &[]);
        let mut index = transaction.open_table(KEYS_WITH_METADATA_TABLE).map_err(EngineError::from_redb)?;
        while let Some((key, row)) = rows.peek()?.filter(|_| bytes > 0) {
            if stored_row_needs_indexing(row) {
                index.insert(key, &[][..]).map_err(EngineError::from_redb)?;
            }
            bytes = bytes.saturating_sub(1 + key.len() + row.len());
            rows.advance();
        }
        let mut build_cursor = transaction.open_table(INDEX_BUILD_CURSOR).map_err(EngineError::from_redb)?;
        match rows.peek()? {
            Some((key, _)) => build_cursor.insert((), key).map(drop).map_err(EngineError::from_redb),
            None => build_cursor.remove(()).map(drop).map_err(EngineError::from_redb),
        }
    }
}

/// One page of a search for flagged rows (those with a lock, a TTL or a write id). It covers all such rows from the
/// start of the range up to [`Self::search_resume_key`].
pub struct RowMetadataSearchPage {
    /// The keys of the rows that may have a lock, a TTL or a write id. Some of these rows may since have been deleted,
    /// or may no longer have any of those.
    pub keys: BTreeSet<Vec<u8>>,
    /// The key at which the search resumes, or `None` if it has reached the end of its range.
    pub search_resume_key: Option<Vec<u8>>,
    /// The number of rows that the search has examined.
    pub examined_row_count: usize,
    search_end_key: Vec<u8>,
    /// The maximum number of rows that this page of the search for locks, TTLs and write ids examines in each source,
    /// such as one memtable layer or the on-disk index.
    examined_rows_max: usize,
}

impl RowMetadataSearchPage {
    pub(in crate::engine) fn new(end: &[u8], rows_max: usize) -> RowMetadataSearchPage {
        RowMetadataSearchPage {
            keys: BTreeSet::new(),
            search_resume_key: None,
            examined_row_count: 0,
            search_end_key: end.to_vec(),
            examined_rows_max: rows_max.max(1),
        }
    }

    /// Returns the exclusive end key for the rest of this search. The search reads several sources in turn, such as
    /// memtable layers and the index, and the end moves down whenever one of them reaches the row limit.
    pub(in crate::engine) fn search_end_key(&self) -> &[u8] {
        self.search_resume_key.as_deref().unwrap_or(&self.search_end_key)
    }

    /// Adds to the search's result the keys of the rows that have a lock, a TTL or a write id. `rows` yields the keys
    /// of one source, such as a memtable layer, each with `true` if its row qualifies. At most `examined_rows_max` rows
    /// are examined. The keys must be sorted and lie before [`Self::search_end_key`].
    pub(in crate::engine) fn add<'a>(&mut self, rows: impl Iterator<Item = (&'a [u8], bool)>) {
        for (nth, (key, is_flagged)) in rows.enumerate() {
            if !self.examine_row(nth, key, is_flagged) {
                break;
            }
        }
    }

    /// Reads rows from a B-tree cursor, and adds the keys of those for which `is_flagged` is true to the search
    /// results, `self.keys`. Like [`Self::add`], examines at most `examined_rows_max` rows.
    pub(in crate::engine) fn add_keys_from_cursor(
        &mut self,
        mut rows: Cursor,
        is_flagged: fn(&[u8]) -> bool,
    ) -> Result<(), EngineError> {
        let mut nth = 0;
        while rows.peek()?.is_some_and(|(key, row)| self.examine_row(nth, key, is_flagged(row))) {
            rows.advance();
            nth += 1;
        }
        Ok(())
    }

    /// Adds `key` to the result if `is_flagged`, which means that its row has a lock, a TTL or a write id. The row is
    /// the `nth` from one source, such as a memtable layer or the index. If that exceeds the limit of rows per source,
    /// ends this page of results before `key` instead, and returns false.
    fn examine_row(&mut self, nth: usize, key: &[u8], is_flagged: bool) -> bool {
        if nth == self.examined_rows_max {
            self.keys.split_off(key);
            self.search_resume_key = Some(key.to_vec());
            return false;
        }
        self.examined_row_count += 1;
        if is_flagged {
            self.keys.insert(key.to_vec());
        }
        true
    }
}
