//! Checks the tree's in-memory bookkeeping against its files. The check reads all rows, so only tests call it.

use std::collections::{BTreeMap, BTreeSet};

use redb::{ReadableDatabase as _, ReadableTable as _};

use super::Tree;
use crate::engine::{
    EngineError, Table,
    tree::{index, runs, table::Cursor},
    value_log::{StoredValue, extents::Extents},
};

impl Tree {
    /// Panics if the value log extents, their live bytes, the sorted runs or the index in memory do not match the
    /// files.
    pub fn audit(&self) -> Result<(), EngineError> {
        if self.is_flushing() || self.flushed_tables.value_log.is_none() {
            return Ok(());
        }
        let read = self.database.begin_read().map_err(EngineError::from_redb)?;
        let sizes = self.value_log_extents.extent_sizes_by_offset();
        let (saved, _) = Extents::open(&read, 0).map_err(EngineError::from_redb)?;
        assert_eq!(saved.extent_sizes_by_offset(), sizes, "the stored extents differ from those in memory");

        let mut recounted: BTreeMap<_, _> = sizes.iter().map(|(offset, (bytes, _))| (*offset, (*bytes, 0))).collect();
        for table in Table::ALL.iter().filter(|table| table.uses_value_log()) {
            let rows = read.open_table(table.definition()).map_err(EngineError::from_redb)?;
            for row in rows.iter().map_err(EngineError::from_redb)? {
                let (key, row) = row.map_err(EngineError::from_redb)?;
                let StoredValue::Pointer(pointer) = StoredValue::parse(row.value())? else { continue };
                let extent = self
                    .value_log_extents
                    .start_of_extent_containing(pointer.offset)
                    .expect("a row points into a free extent");
                recounted.entry(extent).or_default().1 += pointer.record_bytes(key.value());
            }
        }
        assert_eq!(recounted, sizes, "the live bytes of the extents are miscounted");

        let saved = runs::load_deferred_rows(&read, usize::MAX)
            .map_err(EngineError::from_redb)?
            .expect("loading runs without a memory limit succeeds");
        assert!(
            saved.rows().eq(self.flushed_tables.deferred_rows.rows()),
            "the stored deferred rows differ from those in memory"
        );
        for value in saved.rows().filter_map(|row| row.value) {
            if let StoredValue::Pointer(pointer) = StoredValue::parse(value)? {
                assert!(
                    self.value_log_extents.start_of_extent_containing(pointer.offset).is_some(),
                    "a deferred row points into a free extent"
                );
            }
        }
        let Some(index) = &self.flushed_tables.row_metadata_index else { return Ok(()) };
        let flagged = collect_matching_keys(
            self.flushed_tables.btree_table(Table::Data).cursor(&[], &[]),
            index::stored_row_needs_indexing,
        )?;
        let listed = collect_matching_keys(index.indexed_keys_table().cursor(&[], &[]), |_| true)?;
        assert!(listed.is_subset(&flagged), "the index has a row without a flag");
        assert!(listed == flagged || !index.is_fully_built(), "the index lacks a flagged row");
        Ok(())
    }
}

fn collect_matching_keys(mut rows: Cursor, is_wanted: fn(&[u8]) -> bool) -> Result<BTreeSet<Vec<u8>>, EngineError> {
    let mut keys = BTreeSet::new();
    while let Some((key, row)) = rows.peek()? {
        if is_wanted(row) {
            keys.insert(key.to_vec());
        }
        rows.advance();
    }
    Ok(keys)
}
