//! Compacts the redb file by copying its rows into a new file, concurrently with commits. redb reuses free pages, but
//! returns almost none to the file system. The copy is renamed over the old file once it is complete and durable, and
//! startup removes an unfinished copy.
//!
//! redb's own compaction is not used, because it sometimes commits in a single phase. After a power failure, redb would
//! then read pages that were never synced, and a checksum cannot distinguish those from corruption.
//!
//! Invariant: between flushes, the rows in the new file match those in the old one, because each flush writes to both
//! (test `a_commit_is_atomic_and_durable`).

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use redb::{
    Database, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition, TableHandle as _,
    WriteTransaction,
};

use crate::{
    engine::{
        EngineError, Table,
        health::DiskHealth,
        key::Key,
        tree::{
            files::{create_database, temp_path},
            flushed::FlushedTables,
            index::{KEYS_WITH_METADATA_TABLE, RowMetadataIndex},
            rows::{ROW_OVERHEAD_BYTES, Row, write_rows},
            runs::{RUN_MERGE_PROGRESS_TABLE, SORTED_RUNS_TABLE},
            wal_position::{STARTUP_COUNT_TABLE, WAL_POSITION_TABLE},
        },
        value_log::extents::EXTENTS_TABLE,
    },
    env::Disk,
};

/// A rewrite in progress: the new file, and how far the copy has advanced.
pub struct FileRewrite {
    new_database: Database,
    /// The next row to copy: the index of its table in [`Table::WRITABLE_BY_BATCH`], and its key.
    next_table_and_key: (usize, Vec<u8>),
}

impl FileRewrite {
    /// Starts a rewrite of the file at `path` by creating the temporary file for its copy.
    pub fn begin(
        disk: &dyn Disk,
        path: &Path,
        cache_bytes: usize,
        health: &Arc<DiskHealth>,
    ) -> Result<FileRewrite, EngineError> {
        let file = disk.create(&temp_path(path)).map_err(EngineError::from_redb)?;
        Ok(FileRewrite {
            new_database: create_database(file, cache_bytes, health.clone())?,
            next_table_and_key: (0, Vec::new()),
        })
    }

    /// Writes `rows` to the new redb file that will replace the current one. While the rows of the current file are
    /// being copied, every flush must pass its rows here too, because the copying may already have passed their keys.
    pub fn write_to_new_file(&self, rows: &[Row], old: &FlushedTables) -> Result<(), EngineError> {
        let transaction = self.new_database.begin_write().map_err(EngineError::from_redb)?;
        write_rows(&transaction, rows, old.row_metadata_index.as_ref(), |_, _, _, _| Ok(()))?;
        transaction.commit().map_err(EngineError::from_redb)
    }

    /// Copies about `bytes` more bytes of rows from `old`. Returns whether any rows remain.
    pub fn copy_step(&mut self, old: &FlushedTables, mut bytes: usize) -> Result<bool, EngineError> {
        let mut rows = Vec::new();
        let tables = if old.header_count.is_some() { Table::WRITABLE_BY_BATCH } else { Table::ALL };
        while let Some(&table) = tables.get(self.next_table_and_key.0).filter(|_| bytes > 0) {
            let mut cursor = old.btree_table(table).cursor(&self.next_table_and_key.1, &[]);
            while let Some((key, value)) = cursor.peek()?.filter(|_| bytes > 0) {
                bytes = bytes.saturating_sub(ROW_OVERHEAD_BYTES + key.len() + value.len());
                rows.push((table, Key::new(key), Some(Bytes::copy_from_slice(value))));
                cursor.advance();
            }
            self.next_table_and_key = match cursor.peek()? {
                Some((key, _)) => (self.next_table_and_key.0, key.to_vec()),
                None => (self.next_table_and_key.0 + 1, Vec::new()),
            };
        }
        self.write_to_new_file(&rows, old).map(|()| self.next_table_and_key.0 < tables.len())
    }

    /// Copies the engine's internal tables from `old`, commits the new file durably, and returns it.
    pub fn finish(self, old: &Database) -> Result<Database, EngineError> {
        let mut transaction = self.new_database.begin_write().map_err(EngineError::from_redb)?;
        transaction.set_quick_repair(true);
        Table::ALL
            .iter()
            .try_for_each(|table| transaction.open_table(table.definition()).map(drop))
            .map_err(EngineError::from_redb)?;
        copy_internal_tables(&old.begin_read().map_err(EngineError::from_redb)?, &transaction)?;
        transaction.commit().map_err(EngineError::from_redb)?;
        Ok(self.new_database)
    }
}

/// Copies the engine's internal tables: the WAL position, the startup count, the value log extents, and the sorted runs
/// with their merge progress.
fn copy_internal_tables(from: &ReadTransaction, to: &WriteTransaction) -> Result<(), EngineError> {
    // Copying the data rows has already filled the table of row headers and the index of rows with metadata, but has
    // not created one that stayed empty. Ensure that each exists in the new file if it exists in the old one.
    let names =
        Vec::from_iter(from.list_tables().map_err(EngineError::from_redb)?.map(|table| table.name().to_owned()));
    if names.iter().any(|name| name == Table::Headers.definition().name()) {
        to.open_table(Table::Headers.definition()).map_err(EngineError::from_redb)?;
    }
    if names.iter().any(|name| name == KEYS_WITH_METADATA_TABLE.name()) {
        RowMetadataIndex::create(to, false).map_err(EngineError::from_redb)?;
    }
    copy_table(WAL_POSITION_TABLE, from, to)?;
    copy_table(STARTUP_COUNT_TABLE, from, to)?;
    copy_table(EXTENTS_TABLE, from, to)?;
    copy_table(RUN_MERGE_PROGRESS_TABLE, from, to)?;
    copy_table(SORTED_RUNS_TABLE, from, to)
}

/// Copies a table, if it exists.
fn copy_table<K: redb::Key + 'static, V: redb::Value + 'static>(
    table: TableDefinition<K, V>,
    from: &ReadTransaction,
    to: &WriteTransaction,
) -> Result<(), EngineError> {
    let rows = match from.open_table(table) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(()),
        rows => rows.map_err(EngineError::from_redb)?,
    };
    let mut copy = to.open_table(table).map_err(EngineError::from_redb)?;
    for row in rows.iter().map_err(EngineError::from_redb)? {
        let (key, value) = row.map_err(EngineError::from_redb)?;
        copy.insert(key.value(), value.value()).map_err(EngineError::from_redb)?;
    }
    Ok(())
}
