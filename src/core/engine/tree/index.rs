//! The index of *flagged* rows: those of [`Table::Data`] whose first byte is not zero. For a shard these are the rows
//! with a lock, a TTL or a write id, and its new leader has to find them without reading all others.
//!
//! The index follows the B-tree, so it costs a commit nothing, and a lock that ends before its flush never gets there.
//! It needs no command either: snapshots, splits and merges leave it right by moving rows. A file from before format 14
//! is indexed in parts, and [`UNINDEXED`] has the next key meanwhile.
//!
//! Invariant: the index has only keys of flagged rows in the B-tree, and once it is complete all of them
//! (asserted in `tree/audit.rs`).

use std::{collections::BTreeSet, sync::Arc};

use redb::{ReadTransaction, TableDefinition, WriteTransaction};

use crate::engine::{
    EngineError, Table,
    tree::table::{Cursor, Definition, TreeTable},
    value_log::Stored,
};

/// The keys of the flagged rows, with empty values.
pub const INDEX: Definition = TableDefinition::new("flagged");
/// The first key whose row may be missing from the index. A complete index has no such row.
pub const UNINDEXED: TableDefinition<(), &[u8]> = TableDefinition::new("unindexed");

/// Whether a row that begins with these bytes is flagged.
pub fn is_flagged(row: &[u8]) -> bool {
    row.first().is_some_and(|kind| *kind != 0)
}

/// As [`is_flagged`], for a row as redb has it. One that cannot be parsed is listed, so that its reader meets the
/// error.
pub fn is_stored_flagged(row: &[u8]) -> bool {
    match Stored::parse(row) {
        Ok(Stored::Value(value)) => is_flagged(value),
        Ok(Stored::Pointer(pointer)) => is_flagged(&pointer.start),
        Err(_) => true,
    }
}

/// The index as of one commit.
pub struct Index {
    keys: Arc<TreeTable>,
    unindexed: Option<Vec<u8>>,
}

impl Index {
    /// `None` before format 14.
    pub fn open(transaction: &Arc<ReadTransaction>) -> Result<Option<Index>, EngineError> {
        let Some(keys) = TreeTable::open(transaction, INDEX, Table::Data)? else { return Ok(None) };
        let next =
            transaction.open_table(UNINDEXED).map_err(EngineError::disk)?.get_owned(()).map_err(EngineError::disk)?;
        Ok(Some(Index { keys, unindexed: next.map(|key| key.value().to_vec()) }))
    }

    /// Creates an index, which lacks all rows that the tree has.
    pub fn create(transaction: &WriteTransaction, has_rows: bool) -> Result<(), redb::Error> {
        transaction.open_table(INDEX)?;
        let mut unindexed = transaction.open_table(UNINDEXED)?;
        if has_rows {
            unindexed.insert((), &[][..])?;
        }
        Ok(())
    }

    pub fn is_complete(&self) -> bool {
        self.unindexed.is_none()
    }

    pub fn keys(&self) -> &Arc<TreeTable> {
        &self.keys
    }

    /// Adds or removes these keys, which ascend.
    pub fn write(&self, transaction: &WriteTransaction, keys: &[(&[u8], bool)]) -> Result<(), EngineError> {
        self.keys.prefetch(keys.iter().map(|(key, _)| *key).collect())?;
        let mut index = transaction.open_table(INDEX).map_err(EngineError::disk)?;
        for &(key, is_flagged) in keys {
            let changed = if is_flagged { index.insert(key, &[][..]) } else { index.remove(key) };
            changed.map_err(EngineError::disk)?;
        }
        Ok(())
    }

    /// Adds the flagged rows among the next `bytes` of `data`, which is the present table.
    pub fn add_part(
        &self,
        data: &Arc<TreeTable>,
        mut bytes: usize,
        transaction: &WriteTransaction,
    ) -> Result<(), EngineError> {
        let Some(start) = &self.unindexed else { return Ok(()) };
        let mut rows = data.cursor(start, &[]);
        let mut index = transaction.open_table(INDEX).map_err(EngineError::disk)?;
        while let Some((key, row)) = rows.peek()?.filter(|_| bytes > 0) {
            if is_stored_flagged(row) {
                index.insert(key, &[][..]).map_err(EngineError::disk)?;
            }
            bytes = bytes.saturating_sub(1 + key.len() + row.len());
            rows.advance();
        }
        let mut unindexed = transaction.open_table(UNINDEXED).map_err(EngineError::disk)?;
        match rows.peek()? {
            Some((key, _)) => unindexed.insert((), key).map(drop).map_err(EngineError::disk),
            None => unindexed.remove(()).map(drop).map_err(EngineError::disk),
        }
    }
}

/// Keys from the start of a range on, among which are those of all flagged rows before [`Self::next`].
pub struct Flagged {
    /// Some may have lost their flag or their row since.
    pub keys: BTreeSet<Vec<u8>>,
    /// The key at which the search goes on, unless it has reached the end of its range.
    pub next: Option<Vec<u8>>,
    /// The number of rows that it has looked at.
    pub rows_seen: usize,
    end: Vec<u8>,
    /// The number of rows that it looks at in each source.
    rows_max: usize,
}

impl Flagged {
    pub(in crate::engine) fn new(end: &[u8], rows_max: usize) -> Flagged {
        Flagged { keys: BTreeSet::new(), next: None, rows_seen: 0, end: end.to_vec(), rows_max: rows_max.max(1) }
    }

    /// The end for the next source.
    pub(in crate::engine) fn end(&self) -> &[u8] {
        self.next.as_deref().unwrap_or(&self.end)
    }

    /// Adds the first of these keys, which ascend up to [`Self::end`], as far as they are flagged.
    pub(in crate::engine) fn add<'a>(&mut self, rows: impl Iterator<Item = (&'a [u8], bool)>) {
        for (nth, (key, is_flagged)) in rows.enumerate() {
            if !self.take(nth, key, is_flagged) {
                break;
            }
        }
    }

    /// As [`Self::add`], for rows of the tree.
    pub(in crate::engine) fn add_stored(
        &mut self,
        mut rows: Cursor,
        is_flagged: fn(&[u8]) -> bool,
    ) -> Result<(), EngineError> {
        let mut nth = 0;
        while rows.peek()?.is_some_and(|(key, row)| self.take(nth, key, is_flagged(row))) {
            rows.advance();
            nth += 1;
        }
        Ok(())
    }

    /// False if the source has had its share, so that the search ends before `key`.
    fn take(&mut self, nth: usize, key: &[u8], is_flagged: bool) -> bool {
        if nth == self.rows_max {
            self.keys.split_off(key);
            self.next = Some(key.to_vec());
            return false;
        }
        self.rows_seen += 1;
        if is_flagged {
            self.keys.insert(key.to_vec());
        }
        true
    }
}
