//! Zero-copy decoding of keys and values, as slices of their raft log entry. Copying them would cost every replica two
//! allocations per write. serde cannot pass context to a field, so the entry is kept in a thread-local. The decoded
//! bytes are the same with or without sharing.
//!
//! Invariant: a slice keeps its whole entry in memory, so anything that outlives a request is copied.

use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

thread_local!(static SOURCE: RefCell<Option<Bytes>> = const { RefCell::new(None) });

/// A guard that enables zero-copy decoding on this thread. While it exists, fields that are deserialized with this
/// module's functions become slices of the source buffer.
pub struct ZeroCopyGuard(());

impl ZeroCopyGuard {
    /// Makes the fields that this thread decodes share the memory of `source`, until the guard is dropped.
    pub fn of(source: &Bytes) -> ZeroCopyGuard {
        SOURCE.set(Some(source.clone()));
        ZeroCopyGuard(())
    }
}

impl Drop for ZeroCopyGuard {
    fn drop(&mut self) {
        SOURCE.set(None);
    }
}

/// Deserializes a key or a value, without copying if it lies within the shared source buffer.
pub(super) fn deserialize_shared_bytes<'de, D: Deserializer<'de>>(reader: D) -> Result<Bytes, D::Error> {
    SOURCE.with_borrow(|source| {
        let Some(source) = source else { return Bytes::deserialize(reader) };
        let part = <&[u8]>::deserialize(reader)?;
        let is_inside = source.as_ptr_range().contains(&part.as_ptr());
        Ok(if is_inside { source.slice_ref(part) } else { Bytes::copy_from_slice(part) })
    })
}

/// Deserializes a list of keys that are each paired with a `T`, sharing the keys' memory like
/// [`deserialize_shared_bytes`].
pub(super) fn deserialize_shared_key_pairs<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    reader: D,
) -> Result<Vec<(Bytes, T)>, D::Error> {
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Key(#[serde(deserialize_with = "deserialize_shared_bytes")] Bytes);

    Ok(Vec::<(Key, T)>::deserialize(reader)?.into_iter().map(|(Key(key), rest)| (key, rest)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Edit, KeyCondition, Program, Step, Ttl, When, decode, encode};

    #[test]
    fn only_source_bytes_are_shared_while_the_guard_lives() {
        let put = |value: &'static str| Step::Write("key".into(), Edit::Put(value.into()), Ttl::Forever);
        let conditions = vec![("key".into(), KeyCondition::ExistenceOrVersion(When::Present))];
        let program = Program { conditions, then: vec![put("value")], otherwise: vec![put("")] };
        let [source, other] = [(); 2].map(|()| Bytes::from(encode(&program)));
        let guard = ZeroCopyGuard::of(&source);
        let [shared, copied] = [&source, &other].map(|bytes| decode::<Program>(bytes).unwrap());
        drop(guard);
        let later = decode::<Program>(&source).unwrap();
        assert_eq!([&shared, &copied, &later], [&program; 3]);
        assert!(shared.referenced_keys().all(|key| source.as_ptr_range().contains(&key.as_ptr())));
        drop(shared);
        assert!(source.is_unique() && other.is_unique());
    }
}
