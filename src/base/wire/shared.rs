//! Decodes keys and values as slices of their log entry. A copy of each would cost every replica two allocations.
//! serde passes no context to a field, so the thread knows the entry. The decoded bytes are the same either way.
//!
//! Invariant: a slice keeps its whole entry in memory, so whatever outlasts a request is copied.

use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

thread_local!(static SOURCE: RefCell<Option<Bytes>> = const { RefCell::new(None) });

/// While it lives, the fields that name a function of this module share the memory of a source.
pub struct Sharing(());

impl Sharing {
    /// Shares `source` with the fields that this thread decodes from now on.
    pub fn of(source: &Bytes) -> Sharing {
        SOURCE.set(Some(source.clone()));
        Sharing(())
    }
}

impl Drop for Sharing {
    fn drop(&mut self) {
        SOURCE.set(None);
    }
}

/// Reads a key or a value.
pub(super) fn bytes<'de, D: Deserializer<'de>>(reader: D) -> Result<Bytes, D::Error> {
    SOURCE.with_borrow(|source| {
        let Some(source) = source else { return Bytes::deserialize(reader) };
        let part = <&[u8]>::deserialize(reader)?;
        let is_inside = source.as_ptr_range().contains(&part.as_ptr());
        Ok(if is_inside { source.slice_ref(part) } else { Bytes::copy_from_slice(part) })
    })
}

/// Reads a list of keys, each with a `T`.
pub(super) fn keys<'de, D: Deserializer<'de>, T: Deserialize<'de>>(reader: D) -> Result<Vec<(Bytes, T)>, D::Error> {
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Key(#[serde(deserialize_with = "bytes")] Bytes);

    Ok(Vec::<(Key, T)>::deserialize(reader)?.into_iter().map(|(Key(key), rest)| (key, rest)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Edit, Program, Step, Test, Ttl, When, decode, encode};

    #[test]
    fn only_bytes_of_the_source_are_shared_and_only_meanwhile() {
        let put = |value: &'static str| Step::Write("key".into(), Edit::Put(value.into()), Ttl::Forever);
        let conditions = vec![("key".into(), Test::When(When::Present))];
        let program = Program { conditions, then: vec![put("value")], otherwise: vec![put("")] };
        let [source, other] = [(); 2].map(|()| Bytes::from(encode(&program)));
        let sharing = Sharing::of(&source);
        let [shared, apart] = [&source, &other].map(|bytes| decode::<Program>(bytes).unwrap());
        drop(sharing);
        let later = decode::<Program>(&source).unwrap();
        assert_eq!([&shared, &apart, &later], [&program; 3]);
        assert!(shared.named_keys().all(|key| source.as_ptr_range().contains(&key.as_ptr())));
        drop(shared);
        assert!(source.is_unique() && other.is_unique());
    }
}
