//! Long values whose hash is wrong. A read of one fails with [`EngineError::DamagedValue`], and the engine goes on. It
//! lists the value until its owner has brought the right bytes from another replica, which are written in place. That
//! changes no row, so it also heals older views.
//!
//! Invariant: a listed value lies in an extent that is not released, so a repair overwrites no other value. A reader
//! lists it while its view holds the extent, and the release of an extent takes its values off the list.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{
    Engine, EngineError, Table,
    key::Key,
    layers,
    values::{Outline, Place},
};
use crate::{planted, probe::probe};

/// A damaged value of [`Table::Data`].
#[derive(Clone, Debug)]
pub struct DamagedValue {
    /// Its key.
    pub key: Bytes,
    place: Place,
}

impl DamagedValue {
    /// The hash of the right value, for [`Engine::find_copy`].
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
        self.place.offset
    }

    pub(crate) fn outline(&self) -> Outline {
        self.place.outline()
    }
}

impl Engine {
    /// Whether a damaged value was listed since the last call.
    pub fn take_has_new_damage(&self) -> bool {
        let has_news = &self.0.failure.damage.has_news;
        has_news.load(Ordering::Relaxed) && has_news.swap(false, Ordering::Acquire)
    }

    /// The damaged values that were met and are not repaired.
    pub fn damaged_values(&self) -> Vec<DamagedValue> {
        let values = self.0.failure.damage.values();
        values.values().map(|(key, place)| DamagedValue { key: key.clone(), place: *place }).collect()
    }

    /// The length of [`Self::damaged_values`].
    pub fn damaged_count(&self) -> usize {
        self.0.failure.damage.values().len()
    }

    /// Whether the key still has this value. Otherwise only older views need it.
    pub fn is_current(&self, damaged: &DamagedValue) -> Result<bool, EngineError> {
        let (tables, layers) = self.memory().parts();
        let is_changed = layers::find(&layers, Table::Data, &damaged.key).is_some();
        let place = tables.place(Table::Data, &Key::new(&damaged.key))?;
        Ok(!is_changed && place.is_some_and(|place| place.offset == damaged.offset()))
    }

    /// Whether a new read proves that the value is gone from this disk. It is also listed after a mere read error.
    pub fn is_destroyed(&self, damaged: &DamagedValue) -> bool {
        planted!(ReadErrorIsDamage, return true);
        let values = self.memory().tables().values.clone();
        values.is_some_and(|values| values.has_wrong_bytes(&damaged.key, &damaged.place))
    }

    /// Takes a value off the list, until it is read again.
    pub fn forget_damage(&self, damaged: &DamagedValue) {
        self.0.failure.damage.forget(damaged.offset()..damaged.offset() + 1);
    }

    /// The value of `key` with this hash, for another store. It is also found for a while after it was replaced, since
    /// that store may need it to apply the very command that has replaced it here.
    pub fn find_copy(&self, key: &[u8], hash: u64) -> Result<Option<Bytes>, EngineError> {
        let (tables, layers) = self.memory().parts();
        let mut in_memory = layers.iter().filter_map(|layer| layer.get(&Table::Data)?.get(key)?.clone());
        if let Some(value) = in_memory.find(|value| super::row_hash(key, value) == hash) {
            return Ok(Some(value));
        }
        tables.find_by_hash(&Key::new(key), hash)
    }

    /// Writes the record of a damaged value again, durably. Without a `copy` that works if only the bytes before the
    /// value are damaged. Says whether it is repaired. It blocks like [`Self::flush`].
    pub fn repair(&self, damaged: &DamagedValue, copy: Option<Bytes>) -> Result<bool, EngineError> {
        // No extent is released while the tree is locked.
        let _tree = self.tree();
        self.check()?;
        let DamagedValue { key, place } = damaged;
        let is_listed = self.0.failure.damage.values().get(&place.offset).is_some_and(|(_, own)| own == place);
        let Some(values) = self.memory().tables().values.clone().filter(|_| is_listed) else { return Ok(false) };
        let value = copy.or_else(|| values.read(Table::Data, key, place).ok());
        let Some(value) = value.filter(|value| place.is_of(key, value)) else { return Ok(false) };
        probe!(Engine, "a damaged value is repaired");
        values.write_again(key, &value, place)?;
        self.forget_damage(damaged);
        Ok(true)
    }
}
