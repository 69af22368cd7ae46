//! Loads rows into the caches, so that a later [non-blocking](super::ReadBlockingMode) read finds them there.

use std::sync::Arc;

use super::{
    EngineError, Table,
    headers::HeaderUpdate,
    key::Key,
    tree::{flushed::FlushedTables, index::RowMetadataSearchPage, read_ahead::ValueOrPointer},
    value_log::pointer::ValuePointer,
};
use crate::types::Order;

/// Maximum number of value log reads that are in flight together.
const CONCURRENT_VALUE_READS: usize = 64;
/// Limit on the bytes that one prefetch of keys reads from the value log. The last value may exceed it.
const PREFETCH_VALUE_BYTES_MAX: usize = 2 << 20;

/// The highest value of a row's first byte (its flags) for which the row's header holds only a version and possibly a
/// TTL. Such a short header usually fits into the prefix of the row that the B-tree keeps in its pointer to the value
/// log, so reading the header needs no access to the value log.
const SHORT_HEADER_FLAGS_MAX: u8 = 1;

/// How much of a row a prefetch must load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrefetchDepth {
    /// Only the row's header. The value log is read only if the header is longer than the prefix kept in the B-tree.
    Header,
    /// The whole row, including its value.
    WholeRow,
}

/// Loads the on-disk rows of a read view into the caches, so that later reads do not block. Its methods block on the
/// disk and discard what they read. Unlike a view, a prefetcher keeps no part of the memtable alive, so any number of
/// them can exist without slowing other reads.
#[derive(Clone)]
pub struct Prefetcher(Arc<FlushedTables>);

impl Prefetcher {
    pub(super) fn new(tables: Arc<FlushedTables>) -> Prefetcher {
        Prefetcher(tables)
    }

    /// Prefetches the rows of the `wanted` keys concurrently. If their long values exceed a size limit, only those of
    /// the first keys are read.
    pub fn prefetch_keys(&self, table: Table, wanted: &[(&[u8], PrefetchDepth)]) -> Result<(), EngineError> {
        let mut keys: Vec<_> = wanted.iter().map(|(key, _)| *key).collect();
        keys.sort_unstable();
        keys.dedup();
        if table != Table::Stage && self.0.header_count > Some(0) {
            self.0.btree_table(Table::Headers).prefetch(keys.clone())?;
        }
        // After a cache miss on a separately stored header, the read also needs the row's value, so prefetch from the
        // data table too.
        let table = if table == Table::Headers { Table::Data } else { table };
        keys.retain(|key| table != Table::Data || self.0.deferred_rows.find(&Key::new(key)).is_none());
        // Prefetch the B-tree pages in a batch only if there are several keys. For a single key, the ordinary lookup
        // below is the cheapest way to load its page.
        if keys.len() > 1 {
            self.0.btree_table(table).prefetch(keys)?;
        }
        let mut pointers = Vec::new();
        let mut bytes = 0;
        for (key, depth) in wanted {
            let Some(pointer) = self.0.value_log_pointer(table, &Key::new(key))? else { continue };
            if bytes < PREFETCH_VALUE_BYTES_MAX && self.needs_value(key, &pointer, *depth)? {
                bytes += pointer.value_bytes as usize;
                pointers.push(pointer);
            }
        }
        self.prefetch_values(&pointers)
    }

    /// Prefetches the first rows with `start <= key < end`. `limits` holds the maximum numbers of rows and of bytes,
    /// and the prefetch stops one row past either. Keys always count towards the byte limit, and values only if `depth`
    /// includes them.
    pub fn prefetch_range(
        &self,
        table: Table,
        range: (&[u8], &[u8]),
        limits: (usize, usize),
        depth: PrefetchDepth,
    ) -> Result<(), EngineError> {
        self.prefetch_range_in_order(Order::Ascending, table, range, limits, depth)
    }

    /// Prefetches a range like [`Self::prefetch_range`], for a scan in the given `order`.
    pub fn prefetch_range_in_order(
        &self,
        order: Order,
        table: Table,
        (start, end): (&[u8], &[u8]),
        (rows_max, bytes_max): (usize, usize),
        depth: PrefetchDepth,
    ) -> Result<(), EngineError> {
        if !end.is_empty() && start >= end {
            return Ok(());
        }
        let table = if table == Table::Headers { Table::Data } else { table };
        let mut pointers = Vec::new();
        let mut value_log_bytes = 0;
        let mut bytes = 0;
        for row in self.0.clone().scan::<ValueOrPointer>(table, start, end, order)?.take(rows_max.saturating_add(1)) {
            let (key, row) = row?;
            let value_bytes = match row {
                ValueOrPointer::Value(value) => value.len(),
                ValueOrPointer::Pointer(pointer) => {
                    if value_log_bytes <= bytes_max && self.needs_value(&key, &pointer, depth)? {
                        value_log_bytes += pointer.value_bytes as usize;
                        pointers.push(pointer);
                    }
                    pointer.value_bytes as usize
                }
            };
            bytes += key.len() + if depth == PrefetchDepth::WholeRow { value_bytes } else { 0 };
            if bytes > bytes_max {
                break;
            }
        }
        self.prefetch_values(&pointers)
    }

    /// Prefetches the pages that [`View::keys_with_row_metadata`](super::View::keys_with_row_metadata) reads to find
    /// the rows with a lock or a TTL in this range, and the headers of those rows.
    pub fn prefetch_lock_and_ttl_rows(&self, (start, end): (&[u8], &[u8]), rows_max: usize) -> Result<(), EngineError> {
        if !end.is_empty() && start >= end {
            return Ok(());
        }
        let mut found = RowMetadataSearchPage::new(end, rows_max);
        self.0.find_keys_with_row_metadata(start, &mut found)?;
        self.prefetch_keys(Table::Data, &Vec::from_iter(found.keys.iter().map(|key| (&key[..], PrefetchDepth::Header))))
    }

    fn needs_value(&self, key: &[u8], pointer: &ValuePointer, depth: PrefetchDepth) -> Result<bool, EngineError> {
        let newer_header =
            if self.0.header_count > Some(0) { self.0.btree_table(Table::Headers).get(key)? } else { None };
        let summary = match newer_header {
            Some(header) => HeaderUpdate::parse(header.value()).and_then(|header| header.value_summary()),
            None => Some(pointer.summary()),
        };
        Ok(depth == PrefetchDepth::WholeRow || summary.is_none_or(|summary| summary.prefix[0] > SHORT_HEADER_FLAGS_MAX))
    }

    fn prefetch_values(&self, pointers: &[ValuePointer]) -> Result<(), EngineError> {
        pointers.chunks(CONCURRENT_VALUE_READS).try_for_each(|pointers| self.0.expect_value_log().prefetch(pointers))
    }
}
