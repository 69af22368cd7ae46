//! Writes changed rows into a transaction of redb.

use bytes::Bytes;
use redb::WriteTransaction;

use crate::{
    engine::{EngineError, Table, key::Key},
    planted,
};

/// Bytes that a row costs redb beside its key and its value, about.
pub const ROW_BYTES: usize = 64;

/// A change: `None` removes the row.
pub type Row = (Table, Key, Option<Bytes>);

/// Writes rows, removals included: an earlier flush that ended in the middle may have written the row. `on_change` gets
/// table, key, the old row and the new one.
pub fn write_rows(
    transaction: &WriteTransaction,
    rows: &[Row],
    mut on_change: impl FnMut(Table, &[u8], Option<&[u8]>, Option<&[u8]>) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    for rows in rows.chunk_by(|a, b| a.0 == b.0) {
        let mut open = transaction.open_table(rows[0].0.definition()).map_err(EngineError::disk)?;
        for (table, key, new) in rows {
            planted!(FlushNoRemovals if new.is_none(), continue);
            let old = match new {
                Some(new) => open.insert(&key[..], &new[..]),
                None => open.remove(&key[..]),
            };
            let old = old.map_err(EngineError::disk)?;
            on_change(*table, key, old.as_ref().map(|old| old.value()), new.as_deref())?;
        }
    }
    Ok(())
}
