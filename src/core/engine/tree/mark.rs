//! Recovery metadata in the redb file: the WAL position of its last batch, and a count of startups.

use redb::{Database, ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::engine::{
    EngineError, PLAIN_FORMAT, Table, numbers::BatchNumber, tree::format::put_format, wal::journal::Mark,
};

/// The redb table that holds the WAL position (batch number and checksum) of the last batch in the file.
pub const MARK: TableDefinition<(), (u64, u64)> = TableDefinition::new("mark");

/// The redb table that counts startups, so that each one can resume the WAL with a unique record.
pub const STARTS: TableDefinition<(), u64> = TableDefinition::new("starts");

/// Initialises a new file with its tables, the WAL position `mark` and the plain format.
pub fn initialise(transaction: &WriteTransaction, mark: Mark) -> Result<(), EngineError> {
    for table in Table::ALL {
        transaction.open_table(table.definition()).map_err(EngineError::disk)?;
    }
    put_mark(transaction, mark)?;
    put_format(transaction, PLAIN_FORMAT)
}

pub fn put_mark(transaction: &WriteTransaction, mark: Mark) -> Result<(), EngineError> {
    let mut marks = transaction.open_table(MARK).map_err(EngineError::disk)?;
    marks.insert((), (mark.number.0, mark.sum)).map(drop).map_err(EngineError::disk)
}

/// Returns the WAL position of the last batch that the redb file contains.
pub fn mark(transaction: &ReadTransaction) -> Result<Mark, EngineError> {
    let row = transaction.open_table(MARK).map_err(EngineError::disk)?.get_owned(()).map_err(EngineError::disk)?;
    let (number, sum) =
        row.ok_or_else(|| EngineError::Damaged("the file lacks the number of its last batch".into()))?.value();
    Ok(Mark { number: BatchNumber(number), sum })
}

/// Durably increments the startup counter, and returns its new value. The commit also ensures that the WAL position
/// read from redb is durable.
pub fn count_start(database: &Database) -> Result<u64, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    let mut starts = transaction.open_table(STARTS)?;
    let start = starts.get(())?.map_or(0, |last| last.value()) + 1;
    starts.insert((), start)?;
    drop(starts);
    transaction.commit()?;
    Ok(start)
}
