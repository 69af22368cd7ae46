//! Repairs corrupt values in the value log. A read of a value whose hash does not match fails with
//! [`EngineError::CorruptValue`], but the engine keeps running. The value stays on a list until the engine's owner
//! fetches the correct bytes from another replica, and they are written in place. A repair changes no row, so it also
//! fixes older views.
//!
//! Invariant: a listed value lies in an extent that has not been released, so a repair never overwrites another value.
//! A reader lists a value while its view pins the extent, and releasing an extent removes its values from the list
//! (test `a_copy_repairs_a_value_for_old_views_too`).

pub mod salvage;
pub mod scrub;
pub mod search;

use std::sync::Arc;

use bytes::Bytes;

use super::{
    EngineError, Table, ValueSummary,
    headers::HeaderUpdate,
    health::DiskHealth,
    key::Key,
    memtable::layers::{self, Layer},
    row_hash,
    tree::{Tree, flushed::FlushedTables},
    value_log::pointer::ValuePointer,
};
use crate::{planted, probe::probe};

/// A corrupt value of [`Table::Data`] in the value log.
#[derive(Clone, Debug)]
pub struct CorruptValue {
    /// The key that the value belongs to.
    pub key: Bytes,
    pointer: ValuePointer,
    /// The prefix, length and hash that the intact row has once its newer header from [`Table::Headers`] is applied.
    /// `None` if that table has no header for the row.
    summary_with_updated_header: Option<ValueSummary>,
}

impl CorruptValue {
    /// Returns the hash that this value had before it was corrupted. Pass it to
    /// [`Engine::find_value_by_hash`](super::Engine::find_value_by_hash) on another store to find an intact copy.
    pub fn hash(&self) -> u64 {
        self.summary().hash
    }

    /// Returns the first bytes of the correct value. They come from the pointer in the B-tree, so the corruption does
    /// not affect them.
    pub fn intact_value_prefix(&self) -> Bytes {
        let ValueSummary { prefix, value_bytes, .. } = self.summary();
        Bytes::copy_from_slice(&prefix[..value_bytes.min(prefix.len())])
    }

    /// Returns the value's offset in the value log, which distinguishes it from other corrupt values of the same key.
    pub fn offset(&self) -> u64 {
        self.pointer.offset
    }

    pub(crate) fn summary(&self) -> ValueSummary {
        self.pointer.summary()
    }

    /// Returns the summary (prefix, length and hash) of the row as a read sees it, that is, with any header update from
    /// [`Table::Headers`] applied.
    pub(crate) fn summary_seen_by_reads(&self) -> ValueSummary {
        self.summary_with_updated_header.unwrap_or_else(|| self.summary())
    }
}

/// A read-only view of the engine as of one commit, used for repairs. It looks up this engine's corrupt values, and the
/// intact values that other stores need to repair their own.
pub struct RepairView<'a> {
    health: &'a DiskHealth,
    tables: Arc<FlushedTables>,
    layers: Vec<Arc<Layer>>,
}

impl<'a> RepairView<'a> {
    pub fn new(health: &'a DiskHealth, (tables, layers): (Arc<FlushedTables>, Vec<Arc<Layer>>)) -> RepairView<'a> {
        RepairView { health, tables, layers }
    }

    pub fn corrupt_values(&self) -> Vec<CorruptValue> {
        let values = Vec::from_iter(self.health.corrupt_values.values().values().cloned());
        values
            .into_iter()
            .map(|(key, pointer)| CorruptValue {
                summary_with_updated_header: self.summary_with_updated_header(&key),
                key,
                pointer,
            })
            .collect()
    }

    fn summary_with_updated_header(&self, key: &[u8]) -> Option<ValueSummary> {
        let header = match layers::find(&self.layers, Table::Headers, key) {
            Some(change) => change.clone(),
            // A disk error can be ignored here, because the engine has already recorded it.
            None if self.tables.header_count > Some(0) => self.tables.get(Table::Headers, &Key::new(key)).ok()?,
            None => None,
        };
        HeaderUpdate::parse(&header?)?.value_summary()
    }

    pub fn is_current_value(&self, corrupt: &CorruptValue) -> Result<bool, EngineError> {
        let is_changed = layers::find(&self.layers, Table::Data, &corrupt.key).is_some();
        let pointer = self.tables.value_log_pointer(Table::Data, &Key::new(&corrupt.key))?;
        Ok(!is_changed && pointer.is_some_and(|pointer| pointer.offset == corrupt.offset()))
    }

    pub fn is_corruption_confirmed(&self, corrupt: &CorruptValue) -> bool {
        planted!(TreatReadErrorAsCorruption, return true);
        self.tables
            .value_log
            .as_ref()
            .is_some_and(|values| values.is_corruption_confirmed(&corrupt.key, &corrupt.pointer))
    }

    pub fn find_intact_value(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, EngineError> {
        let mut in_memory = self.layers.iter().filter_map(|layer| layer.get(&Table::Data)?.get(key)?.clone());
        if let Some(value) = in_memory.find(|value| row_hash(key, value) == hash) {
            return Ok(Some(value));
        }
        self.tables.find_by_hash(&Key::new(key), hash)
    }
}

/// Rewrites the value log record of a corrupt value, and returns whether the repair succeeded. The caller holds the
/// lock on `tree`, so no extent can be released meanwhile.
pub fn repair_value(
    tree: &Tree,
    health: &DiskHealth,
    corrupt: &CorruptValue,
    copy: Option<Bytes>,
) -> Result<bool, EngineError> {
    let CorruptValue { key, pointer, .. } = corrupt;
    let is_listed = health.corrupt_values.values().get(&pointer.offset).is_some_and(|(_, listed)| listed == pointer);
    let Some(values) = tree.flushed_tables().value_log.as_ref().filter(|_| is_listed) else { return Ok(false) };
    let value = copy.or_else(|| values.read(Table::Data, key, pointer).ok());
    let Some(value) = value.filter(|value| pointer.matches_hash(key, value)) else { return Ok(false) };
    probe!(Engine, "a damaged value is repaired");
    values.rewrite_record(key, &value, pointer)?;
    health.corrupt_values.remove_in_offset_range(pointer.offset..pointer.offset + 1);
    Ok(true)
}
