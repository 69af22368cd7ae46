//! Reads and writes of a single key, and their results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Edit, WriteId};

/// The value of a key: arbitrary bytes.
pub type Value = Bytes;

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The key's version, which increases with each write, even across deletes.
    pub version: u64,
    /// The value at this version.
    pub value: Value,
}

/// The precondition of a write, which is evaluated when the write is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    /// Write unconditionally.
    Always,
    /// Write only if the key does not exist.
    Absent,
    /// Write only if the key exists.
    Present,
    /// Write only if the key exists and has this version.
    Version(u64),
}

impl When {
    /// Returns whether the condition holds for a key with this `version`, where `None` means that the key does not
    /// exist.
    pub fn holds(self, version: Option<u64>) -> bool {
        match self {
            When::Always => true,
            When::Absent => version.is_none(),
            When::Present => version.is_some(),
            When::Version(wanted) => version == Some(wanted),
        }
    }
}

/// The effect of a write on the key's time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ttl {
    /// The key keeps its current TTL, if any.
    Keep,
    /// The key never expires.
    Forever,
    /// The key expires after this many milliseconds.
    Millis(u64),
    /// The key expires at an absolute time specified by the client.
    ExpiresAt {
        /// The time left until the requested expiry, in milliseconds. Only this duration determines when the key
        /// expires; the absolute time in `expires_at_ms` does not.
        millis: u64,
        /// The expiry that the client specified, as Unix time in milliseconds. Stored with the key only to be reported
        /// back to clients.
        expires_at_ms: u64,
    },
}

impl Ttl {
    /// The maximum TTL in milliseconds: 1,000 years.
    pub const MILLIS_MAX: u64 = 1000 * 366 * 24 * 3_600_000;

    /// Returns the duration in milliseconds, if the write sets a new TTL.
    pub fn millis(self) -> Option<u64> {
        match self {
            Ttl::Millis(millis) | Ttl::ExpiresAt { millis, .. } => Some(millis),
            Ttl::Keep | Ttl::Forever => None,
        }
    }

    /// Returns the key's expiry on the shard's replicated clock after a write at `time`, given its expiry `before` the
    /// write.
    pub fn expiry_after_write(self, before: Option<u64>, time: u64) -> Option<u64> {
        if self == Ttl::Keep { before } else { self.millis().map(|millis| time.saturating_add(millis)) }
    }

    /// Returns the key's absolute expiry time (Unix milliseconds, as specified by a client) after a write with this
    /// TTL, if it has one. `before` is the key's absolute expiry time before the write.
    pub fn absolute_expiry(self, before: Option<u64>) -> Option<u64> {
        match self {
            Ttl::Keep => before,
            Ttl::ExpiresAt { expires_at_ms, .. } => Some(expires_at_ms),
            Ttl::Forever | Ttl::Millis(_) => None,
        }
    }
}

/// A linearizable read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key to read.
    pub key: Bytes,
    /// The fields of [`FoundValue`] that the sender needs.
    pub requested_fields: ReadDetail,
}

/// Selects the fields of [`FoundValue`] that are filled in. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadDetail {
    /// Only the value.
    ValueOnly,
    /// The value and its version.
    Version,
    /// The value, its version and the remaining TTL.
    VersionAndTtl,
}

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key to write.
    pub key: Bytes,
    /// The precondition of the write.
    pub precondition: When,
    /// The change to the value.
    pub edit: Edit,
    /// The key's TTL after the write.
    pub ttl: Ttl,
    /// The id that deduplicates retries of the write, if any. Set by [`Write::with_deduplication_id`].
    pub id: Option<WriteId>,
    /// The fields of [`WriteResult`] that the sender needs.
    pub reply_detail: WriteReplyDetail,
}

/// Selects the fields of [`WriteResult`] that are filled in. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteReplyDetail {
    /// Returns only whether the write was applied.
    AppliedOnly,
    /// Also returns the key's version.
    Version,
    /// Also returns the numeric result of the edit, such as the sum of an addition.
    NumericResult,
    /// Also returns the value that the key had before the write.
    OldValue,
}

impl Write {
    /// Creates a write without a condition, TTL or id, which requests no details in the result.
    pub fn unconditional(key: Bytes, edit: Edit) -> Write {
        Write {
            key,
            precondition: When::Always,
            edit,
            ttl: Ttl::Forever,
            id: None,
            reply_detail: WriteReplyDetail::AppliedOnly,
        }
    }

    /// Returns the name of the operation, for metrics and logs.
    pub fn operation_name(&self) -> &'static str {
        if matches!(self.edit, Edit::Remove) { "delete" } else { "set" }
    }

    /// Returns whether this is a blind write, whose effect and result do not depend on the old value.
    pub fn is_blind(&self) -> bool {
        let is_plain = self.precondition == When::Always && self.ttl != Ttl::Keep && self.id.is_none();
        is_plain && self.reply_detail < WriteReplyDetail::OldValue && matches!(self.edit, Edit::Put(_) | Edit::Remove)
    }

    /// Returns whether the write needs a reading of the shard's replicated clock, either to start a TTL or to know when
    /// its deduplication id can be forgotten.
    pub fn needs_shard_time(&self) -> bool {
        self.id.is_some() || self.ttl.millis().is_some()
    }
}

/// The result of a [`Read`] of an existing key. Fields beyond the requested [`ReadDetail`] are zero or `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundValue {
    /// The key's value.
    pub value: Value,
    /// The key's version, as in [`Versioned::version`].
    pub version: u64,
    /// The remaining TTL in milliseconds, if the key has one. Never zero.
    pub remaining_ttl_millis: Option<u64>,
}

/// The result of a [`Write`]. Fields beyond the requested [`WriteReplyDetail`] are zero or `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteResult {
    /// Whether the condition held, and the key's version after the write.
    pub condition_result: ConditionalWriteResult,
    /// The number that [`Edit::apply`] returned for this write, such as the new value of an incremented counter.
    pub numeric_result: i64,
    /// The value before the write, if the key existed.
    pub old_value: Option<Value>,
    /// Selects the fields that are sent on the wire. The decoder infers it from the fields that arrive, so it may
    /// differ from the [`WriteReplyDetail`] that the write requested. Callers should rely on the requested one.
    pub detail_level: WriteReplyDetail,
}

impl WriteResult {
    /// The result of an unconditional write, which says only that the write was applied. A successful shard split
    /// returns it too.
    pub const APPLIED: WriteResult = WriteResult {
        condition_result: ConditionalWriteResult { is_applied: true, version: None },
        numeric_result: 0,
        old_value: None,
        detail_level: WriteReplyDetail::AppliedOnly,
    };
}

/// The result of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConditionalWriteResult {
    /// Whether the condition held, and the change was made.
    pub is_applied: bool,
    /// The key's version after the write, or `None` if the key does not exist.
    pub version: Option<u64>,
}

/// An entry in the list of recent writes that a key's row keeps to deduplicate retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecentWrite {
    /// The id of a write, and its result.
    IdAndResult(WriteId, ConditionalWriteResult),
    /// A marker that the key's row had no room for the id of a write, so the id was recorded in one of the key's
    /// [overflow rows](WriteId::overflow_bucket_key).
    IdInOverflowBucket,
}
