//! Writes to redb that are durable when they return.

use redb::{ReadTransaction, Table, TableDefinition, WriteTransaction};

use super::{
    EngineError,
    journal::{Journal, Mark},
    layers::Layer,
};

/// The mark of the last batch in the file.
const MARK: TableDefinition<(), (u64, u64)> = TableDefinition::new("mark");

/// Makes these changes and all earlier ones durable in redb, and empties the journal.
pub(super) fn checkpoint<'a>(
    mut transaction: WriteTransaction,
    journal: &mut Journal,
    layers: impl IntoIterator<Item = &'a Layer>,
) -> Result<(), EngineError> {
    layers.into_iter().try_for_each(|layer| apply(&transaction, layer))?;
    let mark = journal.next_mark();
    put_mark(&transaction, mark)?;
    // With quick repair the file opens at once after a crash, however large it is.
    transaction.set_quick_repair(true);
    transaction.commit().map_err(EngineError::disk)?;
    journal.begin(mark).map_err(EngineError::disk)
}

fn apply(transaction: &WriteTransaction, layer: &Layer) -> Result<(), EngineError> {
    for (table, rows) in layer {
        let mut table = transaction.open_table(table.definition()).map_err(EngineError::disk)?;
        rows.iter().try_for_each(|(key, value)| change(&mut table, key, value.as_deref()))?;
    }
    Ok(())
}

/// Writes a row, or removes it.
pub(super) fn change(
    table: &mut Table<'_, &'static [u8], &'static [u8]>,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<(), EngineError> {
    let changed = match value {
        Some(value) => table.insert(key, value).map(drop),
        None => table.remove(key).map(drop),
    };
    changed.map_err(EngineError::disk)
}

pub(super) fn put_mark(transaction: &WriteTransaction, mark: Mark) -> Result<(), EngineError> {
    let mut marks = transaction.open_table(MARK).map_err(EngineError::disk)?;
    marks.insert((), (mark.number, mark.sum)).map(drop).map_err(EngineError::disk)
}

/// The mark in the file.
pub(super) fn mark(transaction: &ReadTransaction) -> Result<Mark, EngineError> {
    let row = transaction.open_table(MARK).map_err(EngineError::disk)?.get(()).map_err(EngineError::disk)?;
    let (number, sum) =
        row.ok_or_else(|| EngineError::Damaged("the file lacks the number of its last batch".into()))?.value();
    Ok(Mark { number, sum })
}
