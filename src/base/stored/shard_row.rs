//! The encoding of the row that holds a shard's state machine. Releases have appended fields to it, and the encoding
//! ends after the last field that is in use. Tagged fields follow all the others.

use serde::{Serialize, Serializer, de::DeserializeOwned, ser::SerializeTuple};

use crate::{
    tagged::Fields,
    wire::{CodecError, strip_version},
};

/// An optional trailing field of the shard row, which is only encoded if it or a later field is in use.
pub trait TrailingField {
    /// Returns whether the field must be encoded. An omitted field decodes to its default.
    fn is_in_use(&self) -> bool;
}

impl<T> TrailingField for Option<T> {
    fn is_in_use(&self) -> bool {
        self.is_some()
    }
}

/// The fields of a shard's state machine row, in encoding order. The struct is generic because the field types are
/// defined in `matrixkv-core`.
#[allow(missing_docs, reason = "the state machine describes its fields")]
pub struct ShardRow<First, Tail, Sessions, SessionTable, Replays, ReplayTable> {
    /// The fields that this row has had since the first release of MatrixKV. They are encoded first.
    pub first: First,
    /// The shard's replicated clock, which measures TTLs, in milliseconds.
    pub time: u64,
    /// The shard rejects new primary locks of transactions whose number is at most this value, so that an aborted
    /// transaction cannot take its primary lock again.
    pub fence: u64,
    /// The shard's state for merges and range deletions.
    pub tail: Tail,
    pub sessions: Sessions,
    pub packed_sessions: SessionTable,
    pub replays: Replays,
    pub packed_replays: ReplayTable,
    pub tagged: Fields,
}

impl<F, T, S, ST, R, RT> Serialize for ShardRow<F, &T, &S, &ST, &R, &RT>
where
    F: Serialize,
    T: Serialize + TrailingField,
    S: Serialize + TrailingField,
    ST: Serialize + TrailingField,
    R: Serialize + TrailingField,
    RT: Serialize + TrailingField,
{
    fn serialize<Out: Serializer>(&self, serializer: Out) -> Result<Out::Ok, Out::Error> {
        let in_use = [
            self.time > 0,
            self.fence > 0,
            self.tail.is_in_use(),
            self.sessions.is_in_use(),
            self.packed_sessions.is_in_use(),
            self.replays.is_in_use(),
            self.packed_replays.is_in_use(),
            !self.tagged.is_empty(),
        ];
        let count = in_use.iter().rposition(|is_in_use| *is_in_use).map_or(0, |last| last + 1);
        let mut row = serializer.serialize_tuple(1 + count)?;
        row.serialize_element(&self.first)?;
        for index in 0..count {
            match index {
                0 => row.serialize_element(&self.time),
                1 => row.serialize_element(&self.fence),
                2 => row.serialize_element(self.tail),
                3 => row.serialize_element(self.sessions),
                4 => row.serialize_element(self.packed_sessions),
                5 => row.serialize_element(self.replays),
                6 => row.serialize_element(self.packed_replays),
                _ => row.serialize_element(&self.tagged),
            }?;
        }
        row.end()
    }
}

impl<F, T, S, ST, R, RT> ShardRow<F, T, S, ST, R, RT>
where
    F: DeserializeOwned,
    T: DeserializeOwned + Default,
    S: DeserializeOwned + Default,
    ST: DeserializeOwned + Default,
    R: DeserializeOwned + Default,
    RT: DeserializeOwned + Default,
{
    /// Decodes a row. The bytes may end between two fields, but not in the middle of one.
    pub fn read(bytes: &[u8]) -> Result<Self, CodecError> {
        let rest = &mut strip_version(bytes)?;
        let row = ShardRow {
            first: take(rest)?,
            time: take_optional(rest)?,
            fence: take_optional(rest)?,
            tail: take_optional(rest)?,
            sessions: take_optional(rest)?,
            packed_sessions: take_optional(rest)?,
            replays: take_optional(rest)?,
            packed_replays: take_optional(rest)?,
            tagged: take_optional(rest)?,
        };
        if rest.is_empty() { Ok(row) } else { Err(CodecError::trailing_bytes(rest)) }
    }
}

fn take<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, CodecError> {
    let (field, after) = postcard::take_from_bytes(rest)?;
    *rest = after;
    Ok(field)
}

fn take_optional<T: DeserializeOwned + Default>(rest: &mut &[u8]) -> Result<T, CodecError> {
    if rest.is_empty() { Ok(T::default()) } else { take(rest) }
}
