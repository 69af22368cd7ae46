//! Copies the rows of redb's file into a new one, beside the commits. redb reuses free pages, but returns almost none
//! to the disk. The new file takes the name of the old one when it is complete and durable; a start removes it before.
//! (redb's own compaction now and then commits in one phase. After a power cut it would read pages that were never
//! synced, and a checksum cannot tell those from damage.)
//!
//! Invariant: between two flushes, the rows of the new file are those of the old one. Each flush writes to both
//! (test `a_commit_is_atomic_and_durable`).

use std::{ops::Bound, path::Path, sync::Arc};

use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::{
    engine::{
        EngineError, Table,
        health::Health,
        key::Key,
        tree::files::{aside, attach},
        tree::mark::MARK,
        tree::mark::STARTS,
        tree::rows::{ROW_BYTES, Row, write_rows},
        tree::runs::{RUNS, SLICES},
        value_log::extents::EXTENTS,
    },
    env::Disk,
};

/// A copy under way.
pub struct Rewrite {
    database: Database,
    /// The last row that is copied: the place of its table in [`Table::ALL`], and its key.
    last: (usize, Option<Key>),
}

impl Rewrite {
    /// Begins a copy of the file at `path`.
    pub fn begin<D: Disk>(
        disk: &D,
        path: &Path,
        cache_bytes: usize,
        health: &Arc<Health>,
    ) -> Result<Rewrite, EngineError> {
        let file = disk.create(&aside(path)).map_err(EngineError::disk)?;
        Ok(Rewrite { database: attach(file, cache_bytes, health.clone())?, last: (0, None) })
    }

    /// Writes rows of the old file to the new one. Each flush must pass its rows on, since the copy may be past them.
    pub fn write(&self, rows: &[Row]) -> Result<(), EngineError> {
        let transaction = self.database.begin_write().map_err(EngineError::disk)?;
        write_rows(&transaction, rows, |_, _, _, _| Ok(()))?;
        transaction.commit().map_err(EngineError::disk)
    }

    /// Copies about `bytes` of the rows of `old`. Whether there are more.
    pub fn copy_part(&mut self, old: &Database, mut bytes: usize) -> Result<bool, EngineError> {
        let (read, mut rows) = (old.begin_read().map_err(EngineError::disk)?, Vec::new());
        while let Some(&table) = Table::ALL.get(self.last.0).filter(|_| bytes > 0) {
            let open = read.open_table(table.definition()).map_err(EngineError::disk)?;
            let from = self.last.1.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            for row in open.range::<&[u8]>((from, Bound::Unbounded)).map_err(EngineError::disk)? {
                let (key, value) = row.map_err(EngineError::disk)?;
                bytes = bytes.saturating_sub(ROW_BYTES + key.value().len() + value.value().len());
                rows.push((table, Key::new(key.value()), Some(Bytes::copy_from_slice(value.value()))));
                if bytes == 0 {
                    break;
                }
            }
            self.last =
                if bytes == 0 { (self.last.0, rows.last().map(|row| row.1.clone())) } else { (self.last.0 + 1, None) };
        }
        self.write(&rows).map(|()| self.last.0 < Table::ALL.len())
    }

    /// Completes the new file, durably.
    pub fn finish(self, old: &Database) -> Result<Database, EngineError> {
        let mut transaction = self.database.begin_write().map_err(EngineError::disk)?;
        transaction.set_quick_repair(true);
        Table::ALL
            .iter()
            .try_for_each(|table| transaction.open_table(table.definition()).map(drop))
            .map_err(EngineError::disk)?;
        copy_own_tables(&old.begin_read().map_err(EngineError::disk)?, &transaction)?;
        transaction.commit().map_err(EngineError::disk)?;
        Ok(self.database)
    }
}

/// Copies the tables of the engine itself.
fn copy_own_tables(from: &ReadTransaction, to: &WriteTransaction) -> Result<(), EngineError> {
    copy(Table::Heads.definition(), from, to)?;
    copy(MARK, from, to)?;
    copy(STARTS, from, to)?;
    copy(EXTENTS, from, to)?;
    copy(SLICES, from, to)?;
    copy(RUNS, from, to)
}

/// Copies a table, if it exists.
fn copy<K: redb::Key + 'static, V: redb::Value + 'static>(
    table: TableDefinition<K, V>,
    from: &ReadTransaction,
    to: &WriteTransaction,
) -> Result<(), EngineError> {
    let rows = match from.open_table(table) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(()),
        rows => rows.map_err(EngineError::disk)?,
    };
    let mut copy = to.open_table(table).map_err(EngineError::disk)?;
    for row in rows.iter().map_err(EngineError::disk)? {
        let (key, value) = row.map_err(EngineError::disk)?;
        copy.insert(key.value(), value.value()).map_err(EngineError::disk)?;
    }
    Ok(())
}
