//! Recovery metadata in the redb file: the WAL position of its last batch, and a count of startups.

use redb::{Database, ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::engine::{
    EngineError, REDB_ONLY_FORMAT_VERSION, Table, numbers::BatchNumber, tree::format::put_format,
    wal::file::WalPosition,
};

/// The redb table that records how much of the WAL has been flushed to the redb file. It holds the number and the
/// checksum of the last flushed batch.
pub const WAL_POSITION_TABLE: TableDefinition<(), (u64, u64)> = TableDefinition::new("mark");

/// The redb table that counts how often the engine has started. The count makes the first WAL record of each startup
/// differ from those of all earlier startups.
pub const STARTUP_COUNT_TABLE: TableDefinition<(), u64> = TableDefinition::new("starts");

/// Initialises a new redb file: creates its tables, and records the WAL `position` and the format version of the plain
/// layout, which has no value log.
pub fn initialise_redb_file(transaction: &WriteTransaction, position: WalPosition) -> Result<(), EngineError> {
    for table in Table::ALL {
        transaction.open_table(table.definition()).map_err(EngineError::from_redb)?;
    }
    put_wal_position(transaction, position)?;
    put_format(transaction, REDB_ONLY_FORMAT_VERSION)
}

pub fn put_wal_position(transaction: &WriteTransaction, position: WalPosition) -> Result<(), EngineError> {
    let mut table = transaction.open_table(WAL_POSITION_TABLE).map_err(EngineError::from_redb)?;
    table.insert((), (position.last_batch_number.0, position.checksum)).map(drop).map_err(EngineError::from_redb)
}

/// Returns the WAL position of the last batch that the redb file contains.
pub fn read_wal_position(transaction: &ReadTransaction) -> Result<WalPosition, EngineError> {
    let row = transaction
        .open_table(WAL_POSITION_TABLE)
        .map_err(EngineError::from_redb)?
        .get_owned(())
        .map_err(EngineError::from_redb)?;
    let (number, checksum) = row
        .ok_or_else(|| EngineError::CorruptRow("the data file lacks the WAL position of its last batch".into()))?
        .value();
    Ok(WalPosition { last_batch_number: BatchNumber(number), checksum })
}

/// Durably increments the startup counter, and returns its new value. The commit also ensures that the WAL position
/// read from redb is durable.
pub fn increment_start_count(database: &Database) -> Result<u64, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    let mut starts = transaction.open_table(STARTUP_COUNT_TABLE)?;
    let start_count = starts.get(())?.map_or(0, |last| last.value()) + 1;
    starts.insert((), start_count)?;
    drop(starts);
    transaction.commit()?;
    Ok(start_count)
}
