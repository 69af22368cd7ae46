//! The encoding of the row that holds a shard's state machine. The original fields come first, then the fields that
//! later releases appended, and finally the tagged fields. Unused fields at the end are omitted.

use serde::{Serialize, Serializer, de::DeserializeOwned, ser::SerializeTuple};

use crate::{
    tagged::EncodedFields,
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
pub struct ShardRow<Original, RangeState, Sessions, SessionTable, Results, ResultTable> {
    /// The fields that this row has had since the first release of MatrixKV. They are encoded first.
    pub original_fields: Original,
    /// The shard's replicated clock, which measures TTLs, in milliseconds.
    pub shard_time_millis: u64,
    /// The shard rejects new primary locks of transactions whose number is at most this value, so that an aborted
    /// transaction cannot take its primary lock again.
    pub highest_rejected_txn_number: u64,
    /// The shard's bookkeeping for operations on whole key ranges: merges with its neighbours, and range deletions.
    pub range_state: RangeState,
    pub client_sessions_summary: Sessions,
    pub client_sessions_in_transfer: SessionTable,
    pub stored_results_summary: Results,
    pub stored_results_in_transfer: ResultTable,
    pub tagged_fields: EncodedFields,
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
            self.shard_time_millis > 0,
            self.highest_rejected_txn_number > 0,
            self.range_state.is_in_use(),
            self.client_sessions_summary.is_in_use(),
            self.client_sessions_in_transfer.is_in_use(),
            self.stored_results_summary.is_in_use(),
            self.stored_results_in_transfer.is_in_use(),
            !self.tagged_fields.is_empty(),
        ];
        let count = in_use.iter().rposition(|is_in_use| *is_in_use).map_or(0, |last| last + 1);
        let mut row = serializer.serialize_tuple(1 + count)?;
        row.serialize_element(&self.original_fields)?;
        for index in 0..count {
            match index {
                0 => row.serialize_element(&self.shard_time_millis),
                1 => row.serialize_element(&self.highest_rejected_txn_number),
                2 => row.serialize_element(self.range_state),
                3 => row.serialize_element(self.client_sessions_summary),
                4 => row.serialize_element(self.client_sessions_in_transfer),
                5 => row.serialize_element(self.stored_results_summary),
                6 => row.serialize_element(self.stored_results_in_transfer),
                _ => row.serialize_element(&self.tagged_fields),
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
            original_fields: decode_next_field(rest)?,
            shard_time_millis: take_optional(rest)?,
            highest_rejected_txn_number: take_optional(rest)?,
            range_state: take_optional(rest)?,
            client_sessions_summary: take_optional(rest)?,
            client_sessions_in_transfer: take_optional(rest)?,
            stored_results_summary: take_optional(rest)?,
            stored_results_in_transfer: take_optional(rest)?,
            tagged_fields: take_optional(rest)?,
        };
        if rest.is_empty() { Ok(row) } else { Err(CodecError::trailing_bytes(rest)) }
    }
}

fn decode_next_field<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, CodecError> {
    let (field, after) = postcard::take_from_bytes(rest)?;
    *rest = after;
    Ok(field)
}

fn take_optional<T: DeserializeOwned + Default>(rest: &mut &[u8]) -> Result<T, CodecError> {
    if rest.is_empty() { Ok(T::default()) } else { decode_next_field(rest) }
}
