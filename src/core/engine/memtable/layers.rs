//! The layers of the memtable, which hold the rows that are not yet flushed to redb. A write batch updates the newest
//! layer in place, unless a view still refers to that layer. In that case the batch starts a new layer, and the layers
//! are merged once the view is dropped.

use std::{collections::VecDeque, iter::Peekable, ops::Bound, sync::Arc};

use bytes::Bytes;

use crate::{
    engine::{
        EngineError, Table,
        key::{Key, end_bound},
        memtable::changes::TableChanges,
        tree::{flushed::FlushedTables, rows::Row},
        wal::record::{BatchChanges, row_bytes},
    },
    types::Order,
};

/// The merged changes of consecutive batches, with only the last change of each row.
pub type Layer = BatchChanges;

/// Adds `changes` to `layer`, replacing earlier changes to the same rows.
pub fn merge_into_layer(layer: &mut Layer, changes: BatchChanges) {
    for (table, changes) in changes {
        match layer.get_mut(&table) {
            Some(rows) => changes.into_iter().for_each(|(key, change)| drop(rows.insert(key, change))),
            None => drop(layer.insert(table, changes)),
        }
    }
}

/// Merges `changes` into a memtable layer that no flush has started to write, and returns the size in bytes of the
/// changes that became obsolete. Unlike in [`merge_into_layer`], a deletion of a row that was newly inserted in this
/// layer removes both the insertion and the deletion. This saves the next flush from writing most raft log entries,
/// since they are deleted again before it starts.
pub fn merge(layer: &mut Layer, changes: BatchChanges) -> usize {
    let mut eliminated_bytes = 0;
    for (table, changes) in changes {
        let rows = layer.entry(table).or_default();
        for (key, value) in changes {
            let (index, replaced) = rows.insert(key, value);
            let (key, value) = rows.get_index(index).expect("the row was just inserted");
            eliminated_bytes += replaced.as_ref().map_or(0, |replaced| row_bytes(key, replaced));
            let cancels_out = value.is_none() && key.is_new_row;
            if cancels_out {
                eliminated_bytes += row_bytes(key, &None);
                rows.undo_change(index, None);
            }
        }
    }
    eliminated_bytes
}

/// Clears the flag `is_new_row`, which says that a key has no row in redb, on every key of a memtable layer that was
/// recovered from the WAL. An interrupted flush may already have written some of the layer's rows to redb, so a later
/// deletion of those keys must be written there too.
pub fn clear_new_row_flags(layer: Layer) -> Layer {
    let clear_flag = |(mut key, value): (Key, _)| {
        key.is_new_row = false;
        (key, value)
    };
    layer.into_iter().map(|(table, rows)| (table, rows.into_iter().map(clear_flag).collect())).collect()
}

/// Returns the last change of each row in `layers`, sorted by table and key. `layers` must be ordered oldest first.
pub fn sorted_rows<'a>(layers: impl IntoIterator<Item = &'a Layer>) -> Vec<Row> {
    let mut rows = Vec::new();
    for (table, changes) in layers.into_iter().flatten() {
        rows.extend(changes.iter().map(|(key, change)| (*table, key, change)));
    }
    rows.sort_by_key(|(table, key, _)| (*table, *key));
    let last = rows.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1)).filter_map(<[_]>::last);
    let mut sorted = Vec::with_capacity(rows.len());
    sorted.extend(last.map(|&(table, key, change)| (table, key.clone(), change.clone())));
    sorted
}

/// Returns the size in bytes of the changes in a layer.
pub fn layer_bytes(layer: &Layer) -> usize {
    layer.values().flat_map(TableChanges::iter).map(|(key, value)| row_bytes(key, value)).sum()
}

/// Returns how many user keys [`estimated_flush_pages`] counts as one B-tree page when it estimates the size of a
/// flush, before any [growth factor](crate::engine::reclaim::growth) is applied. With a value log the number is higher,
/// because a flush can then keep keys in a sorted run instead of writing them to the B-tree.
pub fn estimated_keys_per_page(has_value_log: bool) -> usize {
    if has_value_log { 2 } else { 1 }
}

/// Estimates the number of B-tree pages that flushing `layer` writes, as a weighted count of its rows. Several raft
/// state rows or log entries share a page, so each counts as a fraction of one. A user key counts as `1 /
/// keys_per_page` of a page, because a flush that is short of disk space can leave some keys in a sorted run instead of
/// writing a page for each.
pub fn estimated_flush_pages(layer: &Layer, keys_per_page: usize) -> usize {
    let per_page = |table: &Table| match table {
        Table::Hard | Table::Group => 4,
        Table::Log => 2,
        Table::Data => keys_per_page,
        _ => 1,
    };
    layer.iter().map(|(table, rows)| rows.len().div_ceil(per_page(table))).sum()
}

/// Returns the number of deletions from `table` in these layers.
pub fn count_deletions(layers: &[Arc<Layer>], table: Table) -> usize {
    let changes = layers.iter().filter_map(|layer| layer.get(&table)).flat_map(TableChanges::iter);
    changes.filter(|(_, change)| change.is_none()).count()
}

/// Returns the last change to a row in `layers`, which must be ordered oldest first.
pub fn find<'a>(layers: &'a [Arc<Layer>], table: Table, key: &[u8]) -> Option<&'a Option<Bytes>> {
    layers.iter().rev().find_map(|layer| layer.get(&table)?.get(key))
}

/// An iterator over the changes of one layer in a key range, in `order`. It shares ownership of the layer instead of
/// borrowing it.
struct LayerCursor {
    layer: Arc<Layer>,
    table: Table,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    order: Order,
    /// Changes that the cursor has read ahead from the memtable layer, but not yet returned. The range `from..to` that
    /// remains to be read already excludes them.
    fetched: VecDeque<(Vec<u8>, Option<Bytes>)>,
    /// The number of changes to fetch in the next range lookup.
    next_fetch_rows: usize,
}

/// Maximum number of changes that a cursor fetches per range lookup. A lookup costs as much as reading several rows, so
/// each one fetches twice as many as the last, up to this limit.
const ROWS_PER_CURSOR_FETCH_MAX: usize = 32;

impl Iterator for LayerCursor {
    type Item = (Vec<u8>, Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.fetched.is_empty() {
            let rows: &TableChanges = self.layer.get(&self.table)?;
            let mut rows = rows.range((self.from.as_ref().map(|key| &key[..]), self.to.as_ref().map(|key| &key[..])));
            let rows = std::iter::from_fn(|| self.order.next(&mut rows)).take(self.next_fetch_rows);
            self.fetched.extend(rows.map(|(key, value)| (key.to_vec(), value.clone())));
            let last = self.fetched.back()?.0.clone();
            match self.order {
                Order::Ascending => self.from = Bound::Excluded(last),
                Order::Descending => self.to = Bound::Excluded(last),
            }
            self.next_fetch_rows = ROWS_PER_CURSOR_FETCH_MAX.min(2 * self.next_fetch_rows);
        }
        self.fetched.pop_front()
    }
}

/// Returns the key of a scan result. An error for a corrupt value has a key too, so that a newer change can shadow it.
pub fn key_of<T>(row: &Result<(Vec<u8>, T), EngineError>) -> Option<&[u8]> {
    match row {
        Ok((key, _)) => Some(key),
        Err(EngineError::CorruptValue(key)) => Some(key),
        Err(_) => None,
    }
}

/// An iterator that merges the memtable layers with the flushed rows below them.
pub struct MergedScan<I: Iterator> {
    /// One cursor per layer, newest layer first.
    layers: Vec<Peekable<LayerCursor>>,
    flushed_rows: Peekable<I>,
    order: Order,
    tables: Arc<FlushedTables>,
}

impl<T: From<Bytes>, I: Iterator<Item = Result<(Vec<u8>, T), EngineError>>> MergedScan<I> {
    pub fn new(
        tables: Arc<FlushedTables>,
        layers: &[Arc<Layer>],
        table: Table,
        (start, end): (&[u8], &[u8]),
        order: Order,
        flushed_rows: I,
    ) -> Self {
        let cursor = |layer: &Arc<Layer>| {
            let from = Bound::Included(start.to_vec());
            let to = end_bound(end).map(<[u8]>::to_vec);
            LayerCursor { layer: layer.clone(), table, from, to, order, fetched: VecDeque::new(), next_fetch_rows: 1 }
                .peekable()
        };
        let with_rows = layers.iter().rev().filter(|layer| layer.contains_key(&table));
        MergedScan { layers: with_rows.map(cursor).collect(), flushed_rows: flushed_rows.peekable(), order, tables }
    }

    /// Returns the next change from the layers, and skips older changes to the same row.
    fn next_change(&mut self) -> Option<(Vec<u8>, Option<Bytes>)> {
        let heads = self.layers.iter_mut().enumerate().filter_map(|(nth, layer)| Some((&layer.peek()?.0, nth)));
        // If several layers have changed the same key, take the newest change. The layers are ordered newest first, and
        // `min_by` returns the first of equal keys.
        let (_, newest) = heads.min_by(|(key, _), (other, _)| self.order.compare(key, other))?;
        let (key, value) = self.layers[newest].next()?;
        for layer in &mut self.layers[newest + 1..] {
            layer.next_if(|(other, _)| *other == key);
        }
        Some((key, value))
    }

    /// Returns whether this merged scan must take its next item from the flushed rows, because that row precedes every
    /// remaining change in the memtable's layers in scan order. Also true if that item is a disk error, which is always
    /// returned first.
    fn is_flushed_row_next(&mut self) -> bool {
        let Some(flushed) = self.flushed_rows.peek() else { return false };
        let Some(flushed) = key_of(flushed) else { return true };
        self.layers.iter_mut().all(|layer| layer.peek().is_none_or(|(key, _)| self.order.compare(flushed, key).is_lt()))
    }
}

impl<T: From<Bytes>, I: Iterator<Item = Result<(Vec<u8>, T), EngineError>>> Iterator for MergedScan<I> {
    type Item = Result<(Vec<u8>, T), EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if self.is_flushed_row_next() {
                return self.flushed_rows.next();
            }
            let (key, value) = self.next_change()?;
            self.flushed_rows.next_if(|row| key_of(row) == Some(&key));
            if let Some(value) = value {
                return Some(Ok((key, value.into())));
            }
            self.tables.record_deleted_row_skipped();
        }
    }
}
