//! The rows that redb does not have yet, in layers. A batch changes the newest layer in place if no view holds it.
//! Otherwise it begins a new one, until that view is gone.

use std::{collections::VecDeque, iter::Peekable, ops::Bound, sync::Arc};

use bytes::Bytes;

use crate::{
    engine::{
        EngineError, Table,
        key::{Key, end_of},
        memtable::changes::Changes,
        tree::{flushed::Tables, rows::Row},
        wal::record::{AllChanges, row_bytes},
    },
    planted,
    types::Order,
};

/// The changes of consecutive batches: the last one of each row.
pub type Layer = AllChanges;

/// Adds later changes.
pub fn add(layer: &mut Layer, changes: AllChanges) {
    for (table, changes) in changes {
        match layer.get_mut(&table) {
            Some(rows) => changes.into_iter().for_each(|(key, change)| drop(rows.insert(key, change))),
            None => drop(layer.insert(table, changes)),
        }
    }
}

/// As [`add`], for a layer that no flush has begun to write. A new row that is removed again leaves no change, so most
/// entries of the log cost a flush nothing. Gives the bytes of the changes that are gone.
pub fn join(layer: &mut Layer, changes: AllChanges) -> usize {
    let mut gone = 0;
    for (table, changes) in changes {
        let rows = layer.entry(table).or_default();
        for (key, value) in changes {
            let (place, replaced) = rows.insert(key, value);
            let (key, value) = rows.at(place).expect("inserted just now");
            gone += replaced.as_ref().map_or(0, |replaced| row_bytes(key, replaced));
            let cancels_out = value.is_none() && key.is_new;
            planted!(ForgetRemoval if replaced.is_some(), let cancels_out = value.is_none());
            if cancels_out {
                gone += row_bytes(key, &None);
                rows.restore(place, None);
            }
        }
    }
    gone
}

/// The layer as a start has it. A flush may have written some of it before, so no row is new any more.
pub fn aged(layer: Layer) -> Layer {
    let age = |(mut key, value): (Key, _)| {
        planted!(NewAfterStart, return (key, value));
        key.is_new = false;
        (key, value)
    };
    layer.into_iter().map(|(table, rows)| (table, rows.into_iter().map(age).collect())).collect()
}

/// The last change of each row in these layers, the oldest of which comes first. Ascending by table and key.
pub fn sorted<'a>(layers: impl IntoIterator<Item = &'a Layer>) -> Vec<Row> {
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

/// Bytes of the changes in a layer.
pub fn bytes(layer: &Layer) -> usize {
    layer.values().flat_map(Changes::iter).map(|(key, value)| row_bytes(key, value)).sum()
}

/// The argument of [`rows`] for a file that is not [large](crate::engine::reclaim::growth).
pub fn keys_per_row(are_deferred: bool) -> usize {
    if are_deferred { 2 } else { 1 }
}

/// The number of rows that a layer changes, as a measure of the pages that its flush writes.
/// The short rows of groups share their pages, and so do the entries that a log gains and loses. So many of the users'
/// keys as `keys_per_row` count as one: a flush that is short of space leaves the others in its run.
pub fn rows(layer: &Layer, keys_per_row: usize) -> usize {
    let per_page = |table: &Table| match table {
        Table::Hard | Table::Group => 4,
        Table::Log => 2,
        Table::Data => keys_per_row,
        _ => 1,
    };
    layer.iter().map(|(table, rows)| rows.len().div_ceil(per_page(table))).sum()
}

/// The number of rows of `table` that these layers remove.
pub fn removals(layers: &[Arc<Layer>], table: Table) -> usize {
    let changes = layers.iter().filter_map(|layer| layer.get(&table)).flat_map(Changes::iter);
    changes.filter(|(_, change)| change.is_none()).count()
}

/// The last change of a row in `layers`, the oldest of which comes first.
pub fn find<'a>(layers: &'a [Arc<Layer>], table: Table, key: &[u8]) -> Option<&'a Option<Bytes>> {
    layers.iter().rev().find_map(|layer| layer.get(&table)?.get(key))
}

/// The changes of a layer with `start <= key < end`, in `order`. It holds the layer instead of borrowing it.
struct Cursor {
    layer: Arc<Layer>,
    table: Table,
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    order: Order,
    /// The changes that are not given on yet. The range is narrowed by them.
    fetched: VecDeque<(Vec<u8>, Option<Bytes>)>,
    /// The number of changes that the next search fetches.
    next_rows: usize,
}

/// A search of a layer costs as much as several rows, so each fetches twice as many as the last one, up to these.
const FETCHED_MAX: usize = 32;

impl Iterator for Cursor {
    type Item = (Vec<u8>, Option<Bytes>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.fetched.is_empty() {
            let rows: &Changes = self.layer.get(&self.table)?;
            let mut rows = rows.range((self.from.as_ref().map(|key| &key[..]), self.to.as_ref().map(|key| &key[..])));
            let rows = std::iter::from_fn(|| self.order.next(&mut rows)).take(self.next_rows);
            self.fetched.extend(rows.map(|(key, value)| (key.to_vec(), value.clone())));
            let last = self.fetched.back()?.0.clone();
            match self.order {
                Order::Ascending => self.from = Bound::Excluded(last),
                Order::Descending => self.to = Bound::Excluded(last),
            }
            self.next_rows = FETCHED_MAX.min(2 * self.next_rows);
        }
        self.fetched.pop_front()
    }
}

/// The key of a row of a scan. A damaged value has one too, so that a newer change can hide it.
pub fn key_of<T>(row: &Result<(Vec<u8>, T), EngineError>) -> Option<&[u8]> {
    match row {
        Ok((key, _)) => Some(key),
        Err(EngineError::DamagedValue(key)) => Some(key),
        Err(_) => None,
    }
}

/// Rows of redb with layers on top.
pub struct Merged<I: Iterator> {
    /// The newest first, each with its next change.
    layers: Vec<Peekable<Cursor>>,
    below: Peekable<I>,
    order: Order,
    tables: Arc<Tables>,
}

impl<T: From<Bytes>, I: Iterator<Item = Result<(Vec<u8>, T), EngineError>>> Merged<I> {
    pub fn new(
        tables: Arc<Tables>,
        layers: &[Arc<Layer>],
        table: Table,
        (start, end): (&[u8], &[u8]),
        order: Order,
        below: I,
    ) -> Self {
        let cursor = |layer: &Arc<Layer>| {
            let from = Bound::Included(start.to_vec());
            let to = end_of(end).map(<[u8]>::to_vec);
            Cursor { layer: layer.clone(), table, from, to, order, fetched: VecDeque::new(), next_rows: 1 }.peekable()
        };
        let with_rows = layers.iter().rev().filter(|layer| layer.contains_key(&table));
        Merged { layers: with_rows.map(cursor).collect(), below: below.peekable(), order, tables }
    }

    /// The next change in the layers. Older ones of the same row are passed over.
    fn next_change(&mut self) -> Option<(Vec<u8>, Option<Bytes>)> {
        let heads = self.layers.iter_mut().enumerate().filter_map(|(nth, layer)| Some((&layer.peek()?.0, nth)));
        // Of equal keys this is the first, so that of the newest layer.
        let (_, newest) = heads.min_by(|(key, _), (other, _)| self.order.compare(key, other))?;
        let (key, value) = self.layers[newest].next()?;
        for layer in &mut self.layers[newest + 1..] {
            layer.next_if(|(other, _)| *other == key);
        }
        Some((key, value))
    }

    /// Whether redb's next row comes before all changes in the layers. So does an error of the disk.
    fn is_below_next(&mut self) -> bool {
        let Some(below) = self.below.peek() else { return false };
        let Some(below) = key_of(below) else { return true };
        self.layers.iter_mut().all(|layer| layer.peek().is_none_or(|(key, _)| self.order.compare(below, key).is_lt()))
    }
}

impl<T: From<Bytes>, I: Iterator<Item = Result<(Vec<u8>, T), EngineError>>> Iterator for Merged<I> {
    type Item = Result<(Vec<u8>, T), EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if self.is_below_next() {
                return self.below.next();
            }
            let (key, value) = self.next_change()?;
            self.below.next_if(|row| key_of(row) == Some(&key));
            if let Some(value) = value {
                return Some(Ok((key, value.into())));
            }
            self.tables.count_passed_removal();
        }
    }
}
