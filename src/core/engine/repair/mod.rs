//! Long values whose hash is wrong. A read of one fails with [`EngineError::DamagedValue`], and the engine goes on. It
//! lists the value until its owner has brought the right bytes from another replica, which are written in place. That
//! changes no row, so it also heals older views.
//!
//! Invariant: a listed value lies in an extent that is not released, so a repair overwrites no other value. A reader
//! lists it while its view holds the extent, and the release of an extent takes its values off the list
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

/// A damaged value of [`Table::Data`].
#[derive(Clone, Debug)]
pub struct DamagedValue {
    /// Its key.
    pub key: Bytes,
    pointer: ValuePointer,
    /// That of the row with its newer head, if it has one.
    joined: Option<Outline>,
}

impl DamagedValue {
    /// The hash of the right value, for [`Engine::find_copy`](super::Engine::find_copy).
    pub fn hash(&self) -> u64 {
        self.outline().hash
    }

    /// The first bytes of the right value. The tree has them, so they are sound.
    pub fn start(&self) -> Bytes {
        let Outline { start, bytes, .. } = self.outline();
        Bytes::copy_from_slice(&start[..bytes.min(start.len())])
    }

    /// Tells it from other damaged values of the same key.
    pub fn offset(&self) -> u64 {
        self.pointer.offset
    }

    pub(crate) fn outline(&self) -> Outline {
        self.pointer.outline()
    }

    /// That of the row as a command finds it.
    pub(crate) fn visible_outline(&self) -> Outline {
        self.joined.unwrap_or_else(|| self.outline())
    }
}

/// The search for damaged values and their copies, in the state after one commit.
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
            // The engine keeps an error of the disk.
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

/// Writes the record of a damaged value again, and says whether that has worked. No extent is released while the caller
/// holds the `tree`.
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
