//! The rows in which redb's file describes itself: its last batch, and the number of its starts.

use redb::{Database, ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::engine::{
    EngineError, PLAIN_FORMAT, Table, numbers::BatchNumber, tree::format::put_format, wal::journal::Mark,
};

/// The mark of the last batch in the file.
pub const MARK: TableDefinition<(), (u64, u64)> = TableDefinition::new("mark");

/// The number of starts that went on in the journal.
pub const STARTS: TableDefinition<(), u64> = TableDefinition::new("starts");

/// Gives a new file its tables, its mark and its format.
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

/// The mark in the file.
pub fn mark(transaction: &ReadTransaction) -> Result<Mark, EngineError> {
    let row = transaction.open_table(MARK).map_err(EngineError::disk)?.get_owned(()).map_err(EngineError::disk)?;
    let (number, sum) =
        row.ok_or_else(|| EngineError::Damaged("the file lacks the number of its last batch".into()))?.value();
    Ok(Mark { number: BatchNumber(number), sum })
}

/// The number of this start. It is durable, and so is the mark that was read from redb.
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
