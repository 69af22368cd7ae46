//! Writes changed rows into a transaction of redb.

use bytes::Bytes;
use redb::WriteTransaction;

use crate::{
    engine::{
        EngineError, Table,
        health::Health,
        key::Key,
        tree::{
            flushed::Tables,
            index::{Index, is_stored_flagged},
        },
        value_log::extents::Extents,
    },
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// Rows whose leaves are read side by side.
const PREFETCHED_ROWS: Threshold<usize> = threshold!("flush-prefetch-rows", 256);

/// Bytes that a row costs redb beside its key and its value, about.
pub const ROW_BYTES: usize = 64;

/// A change: `None` removes the row.
pub type Row = (Table, Key, Option<Bytes>);

/// Writes rows, removals included: an earlier flush that ended in the middle may have written the row. `on_change` gets
/// table, key, the old row and the new one.
pub fn write_rows(
    transaction: &WriteTransaction,
    rows: &[Row],
    index: Option<&Index>,
    mut on_change: impl FnMut(Table, &[u8], Option<&[u8]>, Option<&[u8]>) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    for rows in rows.chunk_by(|a, b| a.0 == b.0) {
        let mut open = transaction.open_table(rows[0].0.definition()).map_err(EngineError::disk)?;
        let mut reflagged = Vec::new();
        for (table, key, new) in rows {
            planted!(FlushNoRemovals if new.is_none(), continue);
            let old = match new {
                Some(new) => open.insert(&key[..], &new[..]),
                None => open.remove(&key[..]),
            };
            let old = old.map_err(EngineError::disk)?;
            let (old, new) = (old.as_ref().map(|old| old.value()), new.as_deref());
            if index.is_some() && *table == Table::Data {
                let is_flagged = new.is_some_and(is_stored_flagged);
                if is_flagged != old.is_some_and(is_stored_flagged) {
                    reflagged.push((&key[..], is_flagged));
                }
            }
            on_change(*table, key, old, new)?;
        }
        if let Some(index) = index.filter(|_| !reflagged.is_empty()) {
            index.write(transaction, &reflagged)?;
        }
    }
    Ok(())
}

/// As [`write_rows`], for the file that has the state `before` apart from earlier calls. redb would wait for each cold
/// leaf in turn, so the leaves of many rows are read side by side first. `extents` count the long values.
pub fn write_rows_prefetched(
    transaction: &WriteTransaction,
    rows: &[Row],
    before: &Tables,
    extents: &mut Extents,
    health: &Health,
) -> Result<(), EngineError> {
    for rows in rows.chunk_by(|a, b| a.0 == b.0).flat_map(|rows| rows.chunks(PREFETCHED_ROWS.get())) {
        // A prefetch looks each key up once more, which cached data need not pay for.
        if health.take_has_missed() {
            probe!(Engine, "a flush reads the leaves of many rows side by side");
            before.in_tree(rows[0].0).prefetch(rows.iter().map(|(_, key, _)| &key[..]).collect())?;
        }
        write_rows(transaction, rows, before.index.as_ref(), |table, key, old, new| {
            if before.values.is_some() && table.has_long_values() {
                new.map_or(Ok(()), |row| extents.count(key, row, 1))?;
                old.map_or(Ok(()), |row| extents.count(key, row, -1))?;
            }
            Ok(())
        })?;
    }
    Ok(())
}
