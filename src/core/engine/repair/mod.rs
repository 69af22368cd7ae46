//! Repairs corrupt values in the value log. A read of a value whose hash does not match fails with
//! [`EngineError::DamagedValue`], but the engine keeps running. The value stays on a list until the engine's owner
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
    EngineError, Outline, Table,
    heads::NewHead,
    health::Health,
    key::Key,
    memtable::layers::{self, Layer},
    row_hash,
    tree::{Tree, flushed::Tables},
    value_log::pointer::ValuePointer,
};
use crate::{planted, probe::probe};

/// A corrupt value of [`Table::Data`] in the value log.
#[derive(Clone, Debug)]
pub struct DamagedValue {
    /// The key that the value belongs to.
    pub key: Bytes,
    pointer: ValuePointer,
    /// The summary of the row combined with its newer header, if it has one.
    joined: Option<Outline>,
}

impl DamagedValue {
    /// Returns the hash of the correct value, to pass to [`Engine::find_copy`](super::Engine::find_copy) on another
    /// store.
    pub fn hash(&self) -> u64 {
        self.outline().hash
    }

    /// Returns the first bytes of the correct value. They come from the pointer in the B-tree, so the corruption does
    /// not affect them.
    pub fn start(&self) -> Bytes {
        let Outline { start, bytes, .. } = self.outline();
        Bytes::copy_from_slice(&start[..bytes.min(start.len())])
    }

    /// Returns the value's offset in the value log, which distinguishes it from other corrupt values of the same key.
    pub fn offset(&self) -> u64 {
        self.pointer.offset
    }

    pub(crate) fn outline(&self) -> Outline {
        self.pointer.outline()
    }

    /// Returns the summary of the row as a command sees it, that is, with its newer header if it has one.
    pub(crate) fn visible_outline(&self) -> Outline {
        self.joined.unwrap_or_else(|| self.outline())
    }
}

/// Looks up corrupt values, and intact copies for other stores, in the state as of one commit.
pub struct Repair<'a> {
    health: &'a Health,
    tables: Arc<Tables>,
    layers: Vec<Arc<Layer>>,
}

impl<'a> Repair<'a> {
    pub fn new(health: &'a Health, (tables, layers): (Arc<Tables>, Vec<Arc<Layer>>)) -> Repair<'a> {
        Repair { health, tables, layers }
    }

    pub fn listed(&self) -> Vec<DamagedValue> {
        let values = Vec::from_iter(self.health.damage.values().values().cloned());
        values
            .into_iter()
            .map(|(key, pointer)| DamagedValue { joined: self.joined_outline(&key), key, pointer })
            .collect()
    }

    fn joined_outline(&self, key: &[u8]) -> Option<Outline> {
        let head = match layers::find(&self.layers, Table::Heads, key) {
            Some(change) => change.clone(),
            // A disk error can be ignored here, because the engine has already recorded it.
            None if self.tables.heads > Some(0) => self.tables.get(Table::Heads, &Key::new(key)).ok()?,
            None => None,
        };
        NewHead::parse(&head?)?.outline()
    }

    pub fn is_current(&self, damaged: &DamagedValue) -> Result<bool, EngineError> {
        let is_changed = layers::find(&self.layers, Table::Data, &damaged.key).is_some();
        let pointer = self.tables.pointer(Table::Data, &Key::new(&damaged.key))?;
        Ok(!is_changed && pointer.is_some_and(|pointer| pointer.offset == damaged.offset()))
    }

    pub fn is_destroyed(&self, damaged: &DamagedValue) -> bool {
        planted!(ReadErrorIsDamage, return true);
        self.tables.values.as_ref().is_some_and(|values| values.has_wrong_bytes(&damaged.key, &damaged.pointer))
    }

    pub fn find_copy(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, EngineError> {
        let mut in_memory = self.layers.iter().filter_map(|layer| layer.get(&Table::Data)?.get(key)?.clone());
        if let Some(value) = in_memory.find(|value| row_hash(key, value) == hash) {
            return Ok(Some(value));
        }
        self.tables.find_by_hash(&Key::new(key), hash)
    }
}

/// Rewrites the value log record of a corrupt value, and returns whether the repair succeeded. The caller holds the
/// lock on `tree`, so no extent can be released meanwhile.
pub fn write_again(
    tree: &Tree,
    health: &Health,
    damaged: &DamagedValue,
    copy: Option<Bytes>,
) -> Result<bool, EngineError> {
    let DamagedValue { key, pointer, .. } = damaged;
    let is_listed = health.damage.values().get(&pointer.offset).is_some_and(|(_, own)| own == pointer);
    let Some(values) = tree.tables().values.as_ref().filter(|_| is_listed) else { return Ok(false) };
    let value = copy.or_else(|| values.read(Table::Data, key, pointer).ok());
    let Some(value) = value.filter(|value| pointer.is_of(key, value)) else { return Ok(false) };
    probe!(Engine, "a damaged value is repaired");
    values.write_again(key, &value, pointer)?;
    health.damage.forget(pointer.offset..pointer.offset + 1);
    Ok(true)
}
