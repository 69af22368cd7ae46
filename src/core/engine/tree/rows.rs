//! Writes changed rows to a redb transaction.

use std::ops::Bound;

use bytes::Bytes;
use redb::{ReadableTable as _, WriteTransaction};

use crate::{
    engine::{
        EngineError, Table,
        health::DiskHealth,
        key::Key,
        tree::{
            backend::BLOCK_BYTES,
            flushed::FlushedTables,
            index::{RowMetadataIndex, stored_row_needs_indexing},
        },
        value_log::extents::Extents,
    },
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// The number of rows whose leaves a flush prefetches concurrently.
const ROWS_PER_PREFETCH: Threshold<usize> = threshold!("flush-prefetch-rows", 256);

/// Minimum number of rows that must be adjacent in the B-tree to be worth a bulk insert or removal.
const BULK_WRITE_ROWS_MIN: Threshold<usize> = threshold!("cursor-rows", 16);

/// The approximate overhead of a row in redb, in bytes, in addition to its key and value.
pub const ROW_OVERHEAD_BYTES: usize = 64;

/// A change to one row: its table, its key and its new value. A value of `None` is a deletion.
pub type Row = (Table, Key, Option<Bytes>);

/// Writes `rows` to `transaction`, and returns a rough upper bound on the bytes of the pages that this replaces.
/// Deletions are always applied, because an interrupted flush may already have written the row. `on_change` is called
/// with the table, the key, the old value and the new value of each row.
pub fn write_rows(
    transaction: &WriteTransaction,
    rows: &[Row],
    index: Option<&RowMetadataIndex>,
    mut on_change: impl FnMut(Table, &[u8], Option<&[u8]>, Option<&[u8]>) -> Result<(), EngineError>,
) -> Result<usize, EngineError> {
    let mut replaced_bytes = 0;
    for rows in rows.chunk_by(|a, b| a.0 == b.0) {
        let mut tree_table = transaction.open_table(rows[0].0.definition()).map_err(EngineError::from_redb)?;
        let mut reflagged = Vec::new();
        let mut on_written = |nth: usize, old: Option<&[u8]>| {
            let (table, key, new) = &rows[nth];
            let new = new.as_deref();
            if index.is_some() && *table == Table::Data {
                let is_flagged = new.is_some_and(stored_row_needs_indexing);
                if is_flagged != old.is_some_and(stored_row_needs_indexing) {
                    reflagged.push((&key[..], is_flagged));
                }
            }
            replaced_bytes += old.map_or(0, |old| key.len() + old.len());
            on_change(*table, key, old, new)
        };
        let lookups = write_table(&mut tree_table, rows, &mut on_written)?;
        replaced_bytes += lookups * BLOCK_BYTES;
        if let Some(index) = index.filter(|_| !reflagged.is_empty()) {
            index.write(transaction, &reflagged)?;
        }
    }
    Ok(replaced_bytes)
}

type WritableTable<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;
/// A callback for each written row. It receives the row's index among the rows of its table, and the old value.
type OnRowWritten<'a> = &'a mut dyn FnMut(usize, Option<&[u8]>) -> Result<(), EngineError>;

/// Writes the rows of one table, and returns the number of B-tree lookups that this took.
fn write_table(tree_table: &mut WritableTable, rows: &[Row], on_written: OnRowWritten) -> Result<usize, EngineError> {
    let bulk_rows_min = BULK_WRITE_ROWS_MIN.get();
    let mut next = 0;
    let mut next_try = 0;
    let mut lookups = 0;
    while let Some((_, key, new)) = rows.get(next) {
        if next >= next_try && rows.len() - next >= bulk_rows_min {
            let first = next;
            let on_written: OnRowWritten = &mut |nth, old| on_written(first + nth, old);
            next += match new {
                Some(_) => bulk_insert_adjacent_rows(tree_table, &rows[first..], on_written)?,
                None => remove_adjacent_rows(tree_table, &rows[first..], on_written)?,
            };
            // Each attempt to write rows in bulk costs an extra B-tree lookup. If this one found too few adjacent rows,
            // write the next `bulk_rows_min` rows individually before trying again.
            next_try = if next - first >= bulk_rows_min { next } else { next + bulk_rows_min };
            if next > first {
                lookups += 1;
                continue;
            }
        }
        planted!(FlushNoRemovals if new.is_none(), {
            next += 1;
            continue;
        });
        let old = match new {
            Some(new) => tree_table.insert(&key[..], &new[..]),
            None => tree_table.remove(&key[..]),
        };
        let old = old.map_err(EngineError::from_redb)?;
        on_written(next, old.as_ref().map(|old| old.value()))?;
        next += 1;
        lookups += 1;
    }
    Ok(lookups)
}

/// Bulk-inserts the longest prefix of `rows` that falls into one gap between existing keys of the B-tree, if that
/// prefix has enough rows. Returns how many were inserted. This uses a redb cursor, which fills each leaf page
/// completely, whereas redb's `insert` splits leaves in the middle.
fn bulk_insert_adjacent_rows(
    tree_table: &mut WritableTable,
    rows: &[Row],
    on_written: OnRowWritten,
) -> Result<usize, EngineError> {
    let mut gap = tree_table.lower_bound_mut(Bound::Included(&rows[0].1[..])).map_err(EngineError::from_redb)?;
    let end = gap.peek_next().map_err(EngineError::from_redb)?.map(|(key, _)| Key::new(key.value()));
    let fits = |(_, key, new): &&Row| new.is_some() && end.as_ref().is_none_or(|end| key < end);
    let count =
        Some(rows.iter().take_while(fits).count()).filter(|count| *count >= BULK_WRITE_ROWS_MIN.get()).unwrap_or(0);
    probe!(Engine, count > 0, "a flush fills new leaves with neighbouring rows");
    for (nth, (_, key, new)) in rows[..count].iter().enumerate() {
        let new = new.as_deref().expect("only insertions were counted");
        gap.insert_before(&key[..], new).map_err(|error| EngineError::Disk(error.to_string()))?;
        on_written(nth, None)?;
    }
    gap.close().map_err(EngineError::from_redb)?;
    Ok(count)
}

/// Applies the leading deletions in bulk, up to the first existing row that is not being deleted. Returns how many were
/// applied. `retain_in` frees whole leaves, whereas `remove` and a cursor modify a leaf for each row.
fn remove_adjacent_rows(
    tree_table: &mut WritableTable,
    rows: &[Row],
    on_written: OnRowWritten,
) -> Result<usize, EngineError> {
    planted!(FlushNoRemovals, return Ok(0));
    let first = &rows[0].1[..];
    let mut tree = tree_table.range(first..).map_err(EngineError::from_redb)?;
    let mut next = tree.next().transpose().map_err(EngineError::from_redb)?;
    let mut count = 0;
    for (_, key, _) in rows.iter().take_while(|(_, _, new)| new.is_none()) {
        match &next {
            Some((other, _)) if *other.value() < **key => break,
            Some((own, old)) if *own.value() == **key => {
                on_written(count, Some(old.value()))?;
                next = tree.next().transpose().map_err(EngineError::from_redb)?;
            }
            _ => on_written(count, None)?,
        }
        count += 1;
    }
    drop((next, tree));
    probe!(Engine, count > 1, "a flush removes neighbouring rows together");
    tree_table.retain_in(first..=&rows[count - 1].1[..], |_, _| false).map_err(EngineError::from_redb)?;
    Ok(count)
}

/// Writes rows like [`write_rows`], and updates the live bytes in `extents`. `before` is the state of the file before
/// the current flush. redb would read uncached leaves one at a time, so the leaves of many rows are first prefetched
/// concurrently. Rows marked in `are_dense` are adjacent and skip the prefetch, because applying their commands has
/// just read the few leaves involved.
pub fn prefetch_and_write_rows(
    transaction: &WriteTransaction,
    (rows, are_dense): (&[Row], &[bool]),
    before: &FlushedTables,
    extents: &mut Extents,
    health: &DiskHealth,
) -> Result<usize, EngineError> {
    let mut replaced_bytes = 0;
    let mut are_dense = are_dense.iter();
    for rows in rows.chunk_by(|a, b| a.0 == b.0).flat_map(|rows| rows.chunks(ROWS_PER_PREFETCH.get())) {
        let scattered = rows.iter().filter(|_| are_dense.next() != Some(&true));
        let scattered = Vec::from_iter(scattered.map(|(_, key, _)| &key[..]));
        // Prefetch only after a recent cache miss: it costs an extra lookup per key, which is wasted on cached data.
        if !scattered.is_empty() && health.take_recent_cache_miss() {
            probe!(Engine, "a flush reads the leaves of many rows side by side");
            before.btree_table(rows[0].0).prefetch(scattered)?;
        }
        replaced_bytes += write_rows(transaction, rows, before.row_metadata_index.as_ref(), |table, key, old, new| {
            if before.value_log.is_some() && table.uses_value_log() {
                new.map_or(Ok(()), |row| extents.update_live_bytes(key, row, 1))?;
                old.map_or(Ok(()), |row| extents.update_live_bytes(key, row, -1))?;
            }
            Ok(())
        })?;
    }
    Ok(replaced_bytes)
}
