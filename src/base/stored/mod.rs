//! The encodings that released builds use, and their conversions to and from the in-memory types.
//!
//! Old releases could not add fields to a row or a message, so they encoded new information as sentinel values, such as
//! a grant with an impossible prefix. These encodings exist on disk and the previous release expects them, so they are
//! still written. No other code may know about the sentinels (`tests/tidy/stored.rs`).
//!
//! **This directory is frozen.** Add new information as a [tagged field](crate::tagged) or a new variant, which needs
//! no change here. `tests/core/stored` compares the conversions with those of release 0.1.6.

#![allow(clippy::needless_update, reason = "`..blank()` fills the fields that a type gains later")]

pub mod garbage;
pub mod handshake;
mod health_report;
mod operator;
mod refusal;
pub mod saved_versions;
mod settings;
pub mod shard_row;
mod store_info;
mod user;
mod write_id;

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error, SeqAccess, Visitor},
};

use crate::{
    config::ClusterSettings,
    tagged::HasTaggedFields,
    types::User,
    wire::{HealthReport, OperatorInfo, Refusal, StoreInfo, WriteId},
};

/// A sentinel at the end of a list of names, which signals that tagged fields follow. No configured name can equal it.
const TAGGED_FIELDS_SENTINEL: &str = "\0fields";

/// A type whose encoding must stay as it is, because a released build reads it. New fields are appended as tagged
/// fields, and a reserved sentinel value within the old encoding signals that they follow.
trait ReleasedEncoding: HasTaggedFields {
    type EncodedForm: Serialize + DeserializeOwned;

    fn to_encoded_form(&self, fields_follow: bool) -> Self::EncodedForm;

    /// Converts `form`, the encoding that released builds use, into the in-memory value. Newer fields are not part of
    /// `form` and stay unset. The flag tells whether they follow in the input, as tagged fields. Returns `None` if no
    /// build writes such a `form`.
    fn from_encoded_form(form: Self::EncodedForm) -> Option<(Self, bool)>;
}

/// Implements serde for the given types: the released encoding comes first, followed by any tagged fields that are set.
macro_rules! encode_as_released {
    ($($type:ty),*) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let fields = self.tagged_fields();
                if fields.is_empty() {
                    return self.to_encoded_form(false).serialize(serializer);
                }
                (self.to_encoded_form(true), fields).serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                // Decode a pair: the part that earlier releases can decode, and then the fields that were added later.
                // postcard writes no length for a tuple, so the second element may be absent.
                deserializer.deserialize_tuple(2, ReleasedEncodingVisitor(PhantomData))
            }
        }
    )*};
}
encode_as_released!(HealthReport, ClusterSettings, OperatorInfo, Refusal, StoreInfo, User, WriteId);

struct ReleasedEncodingVisitor<T>(PhantomData<T>);

impl<'de, T: ReleasedEncoding> Visitor<'de> for ReleasedEncodingVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value in its released encoding")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<T, A::Error> {
        match T::from_encoded_form(next_element(&mut parts)?)
            .ok_or_else(|| Error::custom("invalid released encoding"))?
        {
            (value, false) => Ok(value),
            (value, true) => value.with_tagged_fields(next_element(&mut parts)?).map_err(Error::custom),
        }
    }
}

fn next_element<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(parts: &mut A) -> Result<T, A::Error> {
    parts.next_element()?.ok_or_else(|| Error::custom("released encoding is truncated"))
}
