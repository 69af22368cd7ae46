//! Tagged fields, which let rows and messages gain fields after their format has been released.
//!
//! postcard encodes fields by position, so a released type cannot simply get another field. A new field gets a *tag*
//! instead, and all tagged fields of a value follow its released encoding as a list of tags and values. A field that
//! has its default value is omitted, and so is an empty list. The encoding of a value therefore stays unchanged until
//! code sets a tagged field, which it may only do once the cluster version supports that field. Tagged fields exist
//! from cluster version 17.
//!
//! A reader rejects an unknown even tag, and skips an unknown odd one. A skipped field is lost when the value is
//! written back, so a field that replicas store or hash needs an even tag.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Implements [`HasTaggedFields`] for a struct. The invocation must list every field, so a new field does not compile
/// until it is declared as tagged or untagged.
///
/// ```text
/// tagged_fields!(User {
///     untagged: [name, role],
///     2 => quota,                  // left out while it is `Default::default()`
///     4 => weight = 100,           // left out while it is 100
/// });
/// ```
///
/// Never change a tag, or the value that a missing field decodes to.
#[macro_export]
macro_rules! tagged_fields {
    ($type:ident { untagged: [$($untagged:ident),* $(,)?] $(, $tag:literal => $field:ident $(= $missing:expr)?)* $(,)? }) => {
        impl $crate::tagged::HasTaggedFields for $type {
            fn with_default_fields() -> Self {
                $type { $($untagged: Default::default(),)* $($field: $crate::tagged_fields!(@missing $($missing)?),)* }
            }

            #[inline]
            fn tagged_fields(&self) -> $crate::tagged::EncodedFields {
                $crate::tagged::EncodedFields::default()
                    $(.with_field($tag, &self.$field, &$crate::tagged_fields!(@missing $($missing)?)))*
            }

            #[allow(unused_variables, reason = "a type may have no tagged field yet")]
            #[deny(unreachable_patterns, reason = "two fields would have the same tag")]
            fn set_field(&mut self, tag: u32, value: &[u8]) -> Result<(), $crate::tagged::BadField> {
                match tag {
                    $($tag => $crate::tagged::decode_field(tag, value).map(|value| self.$field = value),)*
                    unknown => $crate::tagged::skip_unknown_field(unknown),
                }
            }
        }
    };
    (@missing) => { Default::default() };
    (@missing $missing:expr) => { $missing };
}

/// A struct that can gain tagged fields without breaking its encoding. Implement it with
/// [`tagged_fields!`](crate::tagged_fields).
pub trait HasTaggedFields: Sized {
    /// Returns the value from which decoding starts. Each tagged field has the value that applies when its tag is
    /// absent, and every other field has its default.
    fn with_default_fields() -> Self;

    /// Encodes the tagged fields that are set, and omits those that have their default.
    fn tagged_fields(&self) -> EncodedFields;

    /// Decodes `value` into the field with the given tag.
    fn set_field(&mut self, tag: u32, value: &[u8]) -> Result<(), BadField>;

    /// Returns this value with its tagged fields set from `fields`, the list that follows the value's original
    /// (released) encoding.
    fn with_tagged_fields(mut self, EncodedFields(fields): EncodedFields) -> Result<Self, BadField> {
        if !fields.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(BadField::TagOutOfOrder);
        }
        for (tag, value) in fields {
            self.set_field(tag, &value)?;
        }
        Ok(self)
    }
}

/// Encoded tagged fields: pairs of a tag and the field's postcard bytes, in ascending order of tags.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct EncodedFields(Vec<(u32, Vec<u8>)>);

impl EncodedFields {
    /// Returns whether no tagged field is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a field, unless its `value` equals `missing`, the value that an omitted field decodes to.
    pub fn with_field<T: PartialEq + Serialize>(mut self, tag: u32, value: &T, missing: &T) -> EncodedFields {
        if value != missing {
            let index = self.0.partition_point(|(other, _)| *other < tag);
            self.0.insert(index, (tag, postcard::to_vec(value).expect("failed to encode a tagged field")));
        }
        self
    }
}

/// An error in decoding tagged fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadField {
    /// This build does not know the field's tag, and the tag is an even number. An even tag marks a field that a reader
    /// must understand, whereas a field with an odd tag may be skipped.
    #[error("the field with the tag {0} needs a newer build")]
    Unknown(u32),
    /// The bytes of the field with this tag are not a valid value of its type.
    #[error("the field with the tag {0} cannot be decoded")]
    Malformed(u32),
    /// A tag is repeated or out of order.
    #[error("field tags are not in ascending order")]
    TagOutOfOrder,
}

#[doc(hidden)]
pub fn decode_field<T: DeserializeOwned>(tag: u32, value: &[u8]) -> Result<T, BadField> {
    match postcard::take_from_bytes(value) {
        Ok((value, [])) => Ok(value),
        _ => Err(BadField::Malformed(tag)),
    }
}

#[doc(hidden)]
pub fn skip_unknown_field(unknown: u32) -> Result<(), BadField> {
    if unknown % 2 == 1 { Ok(()) } else { Err(BadField::Unknown(unknown)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq)]
    struct OlderBuildRecord {
        weight: u64,
    }
    tagged_fields!(OlderBuildRecord { untagged: [], 4 => weight = 100 });

    #[derive(Debug, PartialEq)]
    struct NewerBuildRecord {
        weight: u64,
        hint: String,
        limit: Option<u8>,
    }
    tagged_fields!(NewerBuildRecord { untagged: [], 4 => weight = 100, 3 => hint, 6 => limit });

    fn read_as<T: HasTaggedFields>(value: &NewerBuildRecord) -> Result<T, BadField> {
        T::with_default_fields().with_tagged_fields(value.tagged_fields())
    }

    #[test]
    fn only_non_default_fields_are_encoded_and_round_trip() {
        assert!(NewerBuildRecord::with_default_fields().tagged_fields().is_empty());
        let newer = NewerBuildRecord { weight: 0, hint: "a".into(), limit: None };
        assert_eq!(postcard::to_vec(&newer.tagged_fields()).unwrap(), b"\x02\x03\x02\x01a\x04\x01\x00");
        assert_eq!(read_as(&newer), Ok(newer));
    }

    #[test]
    fn an_older_build_skips_an_odd_tag_and_refuses_an_even_one() {
        let newer = NewerBuildRecord { weight: 7, hint: "a".into(), limit: None };
        assert_eq!(read_as(&newer), Ok(OlderBuildRecord { weight: 7 }));
        assert_eq!(
            read_as::<OlderBuildRecord>(&NewerBuildRecord { limit: Some(0), ..newer }),
            Err(BadField::Unknown(6))
        );
    }

    #[test]
    fn truncated_overlong_or_repeated_fields_are_rejected() {
        let read = |fields| OlderBuildRecord::with_default_fields().with_tagged_fields(EncodedFields(fields));
        assert_eq!(read(vec![(4, vec![0x80])]), Err(BadField::Malformed(4)));
        assert_eq!(read(vec![(4, vec![1, 1])]), Err(BadField::Malformed(4)));
        assert_eq!(read(vec![(4, vec![1]), (4, vec![2])]), Err(BadField::TagOutOfOrder));
    }
}
