//! The wire formats of shard requests and replies. Earlier builds added a separate format, called a *form*, for each
//! new kind of read and write. Raft logs and messages still use those forms, so this module converts them, and no other
//! code has to distinguish them.
//!
//! Invariants:
//! - a request is encoded in the shortest form that can express it, and a reply in the form for its level of detail;
//! - a decoded request has the highest level of detail that its form supports. A raft log or a relaying node therefore
//!   re-encodes it in the same form, and the sender receives the form of reply that it expects;
//! - encoding borrows and decoding moves, so neither copies a key or a value.

use std::borrow::Cow::{self, Borrowed};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_128;

use super::{
    ConditionalWriteResult, DataReply, Edit, ExportedPage, FoundValue, Op, OpResult, PinnedViewId, RangeOp, RangeReply,
    Read, ReadDetail, Refusal, ScanDetail, SessionSequence, Ttl, TxnOp, TxnReply, When, Write, WriteId,
    WriteReplyDetail, WriteResult, encode,
};
use crate::types::{ClusterVersion, KeyRange, Order};

type Key<'a> = Cow<'a, Bytes>;
type Value<'a> = Cow<'a, Bytes>;
type Rows<'a> = Cow<'a, [(Bytes, Bytes)]>;

/// The wire encoding of a put or a delete. Any other edit of a key needs the longer [`EncodedGeneralWrite`] encoding.
#[derive(Serialize, Deserialize)]
enum PutOrRemove<'a> {
    Put(Value<'a>),
    Remove,
}

/// The encoding of an unconditional put.
#[derive(Serialize, Deserialize)]
pub struct Set<'a>(Key<'a>, Value<'a>);

/// The wire encoding of a delete without a condition, which consists only of the key.
#[derive(Serialize, Deserialize)]
pub struct Delete<'a>(Key<'a>);

/// The encoding of a conditional put or delete.
#[derive(Serialize, Deserialize)]
pub struct ConditionalWrite<'a>(Key<'a>, When, PutOrRemove<'a>);

/// The most general encoding of a write that has no id for deduplication. The flag is set if the response must contain
/// the old value.
#[derive(Serialize, Deserialize)]
pub struct EncodedGeneralWrite<'a>(Key<'a>, When, Cow<'a, Edit>, Ttl, bool);

/// The encoding of a put or delete with an id that deduplicates retries.
#[derive(Serialize, Deserialize)]
pub struct EncodedIdempotentWrite<'a>(Key<'a>, When, PutOrRemove<'a>, Ttl, WriteId);

/// A write in one of its encodings, which are shared by requests and raft log entries.
pub enum EncodedWrite<'a> {
    /// An unconditional put.
    Set(Set<'a>),
    /// An unconditional delete.
    Delete(Delete<'a>),
    /// A conditional put or delete.
    Conditional(ConditionalWrite<'a>),
    /// Any write that has no id for deduplicating retries.
    WithoutWriteId(EncodedGeneralWrite<'a>),
    /// A put or delete with an id that deduplicates retries.
    Idempotent(EncodedIdempotentWrite<'a>),
}

impl EncodedWrite<'_> {
    /// Returns the shortest encoding that can express `write`.
    #[inline]
    pub fn of(write: &Write) -> EncodedWrite<'_> {
        let Write { ref key, precondition: when, ref edit, ttl, id, reply_detail } = *write;
        let key = Borrowed(key);
        if let Some(id) = id {
            return EncodedWrite::Idempotent(EncodedIdempotentWrite(key, when, write.as_put_or_remove(), ttl, id));
        }
        let is_short = ttl == Ttl::Forever && reply_detail <= WriteReplyDetail::Version;
        match (PutOrRemove::from_edit(edit), when, reply_detail) {
            (Some(PutOrRemove::Put(value)), When::Always, WriteReplyDetail::AppliedOnly) if is_short => {
                EncodedWrite::Set(Set(key, value))
            }
            (Some(PutOrRemove::Remove), When::Always, WriteReplyDetail::AppliedOnly) if is_short => {
                EncodedWrite::Delete(Delete(key))
            }
            (Some(change), ..) if is_short => EncodedWrite::Conditional(ConditionalWrite(key, when, change)),
            _ => EncodedWrite::WithoutWriteId(EncodedGeneralWrite(
                key,
                when,
                Borrowed(edit),
                ttl,
                reply_detail == WriteReplyDetail::OldValue,
            )),
        }
    }

    /// Converts the encoding back into a [`Write`].
    #[inline]
    pub fn into_write(self) -> Write {
        let plain = |key: Key, edit| Write::unconditional(key.into_owned(), edit);
        match self {
            EncodedWrite::Set(Set(key, value)) => plain(key, Edit::Put(value.into_owned())),
            EncodedWrite::Delete(Delete(key)) => plain(key, Edit::Remove),
            EncodedWrite::Conditional(ConditionalWrite(key, when, change)) => {
                Write { precondition: when, reply_detail: WriteReplyDetail::Version, ..plain(key, change.into_edit()) }
            }
            EncodedWrite::WithoutWriteId(EncodedGeneralWrite(key, when, edit, ttl, wants_old)) => {
                let reply_detail = if wants_old { WriteReplyDetail::OldValue } else { WriteReplyDetail::NumericResult };
                Write { precondition: when, ttl, reply_detail, ..plain(key, edit.into_owned()) }
            }
            EncodedWrite::Idempotent(EncodedIdempotentWrite(key, when, change, ttl, id)) => Write {
                precondition: when,
                ttl,
                id: Some(id),
                reply_detail: WriteReplyDetail::NumericResult,
                ..plain(key, change.into_edit())
            },
        }
    }
}

impl PutOrRemove<'_> {
    fn from_edit(edit: &Edit) -> Option<PutOrRemove<'_>> {
        match edit {
            Edit::Put(value) => Some(PutOrRemove::Put(Borrowed(value))),
            Edit::Remove => Some(PutOrRemove::Remove),
            _ => None,
        }
    }

    fn into_edit(self) -> Edit {
        match self {
            PutOrRemove::Put(value) => Edit::Put(value.into_owned()),
            PutOrRemove::Remove => Edit::Remove,
        }
    }
}

impl Write {
    /// Returns this write with an id that deduplicates retries. The id is a hash of the client's `name` for the write
    /// and of the change itself, so a different change with the same name counts as a different write.
    ///
    /// Panics unless the write is a put or a delete that does not request the old value. A key's row records only
    /// whether a write succeeded and its version, so any other result could not be returned to a retry.
    pub fn with_deduplication_id(self, name: &[u8]) -> Write {
        // The hash's inputs and their encoding must never change, because a retry may arrive through a node that runs a
        // different build.
        let hash = xxh3_128(&encode(&(name, self.precondition, self.as_put_or_remove(), self.ttl)));
        Write { id: Some(WriteId::from_hash(hash.to_be_bytes())), ..self }
    }

    /// Returns this write with a deduplication id derived from the idempotency key `name`, like
    /// [`Self::with_deduplication_id`]. In addition, the shard rejects a different write that reuses `name`.
    pub fn with_idempotency_key(self, name: &[u8]) -> Write {
        let write = self.with_deduplication_id(name);
        Write { id: write.id.map(|id| id.with_idempotency_key(name)), ..write }
    }

    /// Returns this write with an id derived from its position in a client session. Panics in the same cases as
    /// [`Self::with_deduplication_id`].
    pub fn in_session(self, sequence: SessionSequence) -> Write {
        let id = WriteId::from_session_sequence(
            sequence,
            &(&self.key, self.precondition, self.as_put_or_remove(), self.ttl),
        );
        Write { id: Some(id), ..self }
    }

    fn as_put_or_remove(&self) -> PutOrRemove<'_> {
        assert!(self.reply_detail < WriteReplyDetail::OldValue, "a write with an id cannot request the old value");
        PutOrRemove::from_edit(&self.edit).expect("a write with an id must be a put or a delete")
    }
}

/// The wire format of an [`Op`]. postcard encodes variants by position, so their order must not change.
#[derive(Serialize, Deserialize)]
enum EncodedOp<'a> {
    Get(Key<'a>),
    Set(Set<'a>),
    Delete(Delete<'a>),
    Scan(Cow<'a, KeyRange>, u32, u32),
    Export(Key<'a>, Option<PinnedViewId>, u32),
    Split(Key<'a>),
    GetVersioned(Key<'a>),
    Conditional(ConditionalWrite<'a>),
    GetWithTtl(Key<'a>),
    GeneralWrite(EncodedGeneralWrite<'a>),
    IdempotentWrite(EncodedIdempotentWrite<'a>),
    ExportWithTtls(Key<'a>, Option<PinnedViewId>, u32),
    Txn(Cow<'a, TxnOp>),
    Range(Cow<'a, Box<RangeOp>>),
    ScanKeys(Cow<'a, KeyRange>, u32, u32),
    /// A scan that returns only the number of keys. Holds the range, `rows_max` and `bytes_max`.
    Count(Cow<'a, KeyRange>, u32, u32),
    /// A split that does not pin the new boundary, so Prophet may merge the two shards again.
    MergeableSplit(Key<'a>),
    ScanStoredBytes(Cow<'a, KeyRange>, u32, u32),
    ReverseScan(Cow<'a, KeyRange>, u32, u32, ScanDetail),
    /// A scan whose page includes its revision, so that it can later be checked for changes. The numbers are `rows_max`
    /// and `bytes_max`, and the flag is set for a descending scan.
    VerifiableScan(Cow<'a, KeyRange>, u32, u32, ScanDetail, bool),
    ScanWithTtls(Cow<'a, KeyRange>, u32, u32),
}

impl Op {
    /// Returns the oldest supported cluster version in which all nodes can decode the operation. This is never below
    /// [`ClusterVersion::OLDEST_SUPPORTED`].
    #[inline]
    pub fn min_version(&self) -> ClusterVersion {
        match EncodedOp::from_op(self) {
            EncodedOp::IdempotentWrite(EncodedIdempotentWrite(.., id)) if id.has_idempotency_key_hash() => {
                ClusterVersion::RELEASE_0_2_0
            }
            EncodedOp::Txn(op) => op.min_version(),
            EncodedOp::Range(op)
                if matches!(**op.as_ref(), RangeOp::RaiseKeyVersionGeneration { .. } | RangeOp::CheckUnchanged(_)) =>
            {
                ClusterVersion::RELEASE_0_2_0
            }
            EncodedOp::ScanWithTtls(..) | EncodedOp::ReverseScan(.., ScanDetail::ValuesWithTtls) => {
                ClusterVersion::RELEASE_0_2_0
            }
            EncodedOp::VerifiableScan(..) => ClusterVersion::RELEASE_0_2_0,
            _ => ClusterVersion::OLDEST_SUPPORTED,
        }
    }
}

impl EncodedOp<'_> {
    #[inline]
    fn from_op(op: &Op) -> EncodedOp<'_> {
        match op {
            Op::Read(Read { key, requested_fields: ReadDetail::ValueOnly }) => EncodedOp::Get(Borrowed(key)),
            Op::Read(Read { key, requested_fields: ReadDetail::Version }) => EncodedOp::GetVersioned(Borrowed(key)),
            Op::Read(Read { key, requested_fields: ReadDetail::VersionAndTtl }) => EncodedOp::GetWithTtl(Borrowed(key)),
            Op::Write(write) => match EncodedWrite::of(write) {
                EncodedWrite::Set(form) => EncodedOp::Set(form),
                EncodedWrite::Delete(form) => EncodedOp::Delete(form),
                EncodedWrite::Conditional(form) => EncodedOp::Conditional(form),
                EncodedWrite::WithoutWriteId(form) => EncodedOp::GeneralWrite(form),
                EncodedWrite::Idempotent(form) => EncodedOp::IdempotentWrite(form),
            },
            Op::Scan { range, rows_max, bytes_max, detail, order, is_verifiable: true } => {
                EncodedOp::VerifiableScan(Borrowed(range), *rows_max, *bytes_max, *detail, *order == Order::Descending)
            }
            Op::Scan { range, rows_max, bytes_max, detail, order: Order::Descending, .. } => {
                EncodedOp::ReverseScan(Borrowed(range), *rows_max, *bytes_max, *detail)
            }
            Op::Scan { range, rows_max, bytes_max, detail, order: Order::Ascending, .. } => {
                let form = match detail {
                    ScanDetail::Values => EncodedOp::Scan,
                    ScanDetail::Keys => EncodedOp::ScanKeys,
                    ScanDetail::Count => EncodedOp::Count,
                    ScanDetail::StoredBytes => EncodedOp::ScanStoredBytes,
                    ScanDetail::ValuesWithTtls => EncodedOp::ScanWithTtls,
                };
                form(Borrowed(range), *rows_max, *bytes_max)
            }
            Op::Export { from, view, bytes_max, wants_ttls } => {
                let form = if *wants_ttls { EncodedOp::ExportWithTtls } else { EncodedOp::Export };
                form(Borrowed(from), *view, *bytes_max)
            }
            Op::Split { key, pins_boundary: true } => EncodedOp::Split(Borrowed(key)),
            Op::Split { key, pins_boundary: false } => EncodedOp::MergeableSplit(Borrowed(key)),
            Op::Txn(op) => EncodedOp::Txn(Borrowed(op)),
            Op::Range(op) => EncodedOp::Range(Borrowed(op)),
        }
    }

    fn into_op(self) -> Op {
        let read = |key: Key, requested_fields| Op::Read(Read { key: key.into_owned(), requested_fields });
        let export = |from: Key, view, bytes_max, wants_ttls| Op::Export {
            from: from.into_owned(),
            view,
            bytes_max,
            wants_ttls,
        };
        let scan = |range: Cow<KeyRange>, rows_max, bytes_max, detail| Op::Scan {
            range: range.into_owned(),
            rows_max,
            bytes_max,
            detail,
            order: Order::Ascending,
            is_verifiable: false,
        };
        match self {
            EncodedOp::Get(key) => read(key, ReadDetail::ValueOnly),
            EncodedOp::GetVersioned(key) => read(key, ReadDetail::Version),
            EncodedOp::GetWithTtl(key) => read(key, ReadDetail::VersionAndTtl),
            EncodedOp::Set(form) => Op::Write(EncodedWrite::Set(form).into_write()),
            EncodedOp::Delete(form) => Op::Write(EncodedWrite::Delete(form).into_write()),
            EncodedOp::Conditional(form) => Op::Write(EncodedWrite::Conditional(form).into_write()),
            EncodedOp::GeneralWrite(form) => Op::Write(EncodedWrite::WithoutWriteId(form).into_write()),
            EncodedOp::IdempotentWrite(form) => Op::Write(EncodedWrite::Idempotent(form).into_write()),
            EncodedOp::Scan(range, rows_max, bytes_max) => scan(range, rows_max, bytes_max, ScanDetail::Values),
            EncodedOp::ScanKeys(range, rows_max, bytes_max) => scan(range, rows_max, bytes_max, ScanDetail::Keys),
            EncodedOp::Count(range, rows_max, bytes_max) => scan(range, rows_max, bytes_max, ScanDetail::Count),
            EncodedOp::ScanWithTtls(range, rows_max, bytes_max) => {
                scan(range, rows_max, bytes_max, ScanDetail::ValuesWithTtls)
            }
            EncodedOp::ScanStoredBytes(range, rows_max, bytes_max) => {
                scan(range, rows_max, bytes_max, ScanDetail::StoredBytes)
            }
            EncodedOp::ReverseScan(range, rows_max, bytes_max, detail) => Op::Scan {
                range: range.into_owned(),
                rows_max,
                bytes_max,
                detail,
                order: Order::Descending,
                is_verifiable: false,
            },
            EncodedOp::VerifiableScan(range, rows_max, bytes_max, detail, is_reverse) => {
                let order = Order::reversed_if(is_reverse);
                Op::Scan { range: range.into_owned(), rows_max, bytes_max, detail, order, is_verifiable: true }
            }
            EncodedOp::Export(from, view, bytes_max) => export(from, view, bytes_max, false),
            EncodedOp::ExportWithTtls(from, view, bytes_max) => export(from, view, bytes_max, true),
            EncodedOp::Split(key) => Op::Split { key: key.into_owned(), pins_boundary: true },
            EncodedOp::MergeableSplit(key) => Op::Split { key: key.into_owned(), pins_boundary: false },
            EncodedOp::Txn(op) => Op::Txn(op.into_owned().into()),
            EncodedOp::Range(op) => Op::Range(op.into_owned()),
        }
    }
}

impl Serialize for Op {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        EncodedOp::from_op(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Op {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Op, D::Error> {
        EncodedOp::deserialize(deserializer).map(EncodedOp::into_op)
    }
}

/// The encoding of an export page: the rows, the shard's end key, and, if another page follows, its start key and the
/// id of the pinned read view to read it from.
#[derive(Serialize, Deserialize)]
struct EncodedExportPage<'a>(Rows<'a>, Key<'a>, Cow<'a, Option<(Bytes, PinnedViewId)>>);

/// The wire format of a [`DataReply`]. postcard encodes variants by position, so their order must not change.
#[derive(Serialize, Deserialize)]
enum EncodedReply<'a> {
    Value(Option<Value<'a>>),
    Rows(Rows<'a>, Cow<'a, Option<Bytes>>),
    Exported(EncodedExportPage<'a>),
    Written,
    Refused(Cow<'a, Refusal>),
    Unknown(Cow<'a, str>),
    /// The version and the value of a key that was read.
    Versioned(Option<(u64, Value<'a>)>),
    WrittenWithVersion(ConditionalWriteResult),
    /// The version, the remaining TTL in milliseconds, and the value of a key that was read.
    FoundWithTtl(Option<(u64, Option<u64>, Value<'a>)>),
    /// The result of a write: whether its condition held, the key's old value, and the number that the write produced,
    /// such as the sum of an add.
    Updated(ConditionalWriteResult, Cow<'a, Option<Bytes>>, i64),
    ExportedWithTtls(EncodedExportPage<'a>, Cow<'a, [(usize, u64)]>),
    Txn(Cow<'a, TxnReply>),
    Range(Cow<'a, RangeReply>),
    KeyCount(u64, Cow<'a, Option<Bytes>>),
    /// The result of a transaction operation, with the shard's Unix time in milliseconds.
    TxnWithTime(Cow<'a, TxnReply>, u64),
    ExportedWithTtlsAndTime(EncodedExportPage<'a>, Cow<'a, [(usize, u64)]>, u64),
}

impl EncodedReply<'_> {
    fn from_reply(reply: &DataReply) -> EncodedReply<'_> {
        match reply {
            DataReply::Done(OpResult::Found(found, detail)) => EncodedReply::from_read_result(found.as_ref(), *detail),
            DataReply::Done(OpResult::Written(WriteResult {
                condition_result,
                numeric_result,
                old_value,
                detail_level,
            })) => match detail_level {
                WriteReplyDetail::AppliedOnly => EncodedReply::Written,
                WriteReplyDetail::Version => EncodedReply::WrittenWithVersion(*condition_result),
                WriteReplyDetail::NumericResult | WriteReplyDetail::OldValue => {
                    EncodedReply::Updated(*condition_result, Borrowed(old_value), *numeric_result)
                }
            },
            DataReply::Done(OpResult::Rows { rows, next }) => EncodedReply::Rows(Borrowed(rows), Borrowed(next)),
            DataReply::Done(OpResult::Counted { keys, next }) => EncodedReply::KeyCount(*keys, Borrowed(next)),
            DataReply::Done(OpResult::Exported(ExportedPage {
                rows,
                shard_end_key,
                next_page_cursor: next,
                ttl_millis_by_row_index: ttls,
                ttl_base_unix_millis,
            })) => {
                let page = EncodedExportPage(Borrowed(rows), Borrowed(shard_end_key), Borrowed(next));
                match (ttls, ttl_base_unix_millis) {
                    (Some(ttls), Some(ttl_base_unix_millis)) => {
                        EncodedReply::ExportedWithTtlsAndTime(page, Borrowed(ttls), *ttl_base_unix_millis)
                    }
                    (Some(ttls), None) => EncodedReply::ExportedWithTtls(page, Borrowed(ttls)),
                    (None, _) => EncodedReply::Exported(page),
                }
            }
            DataReply::Done(OpResult::Txn(result)) => EncodedReply::from_txn_reply(result),
            DataReply::Done(OpResult::Range(result)) => EncodedReply::Range(Borrowed(result)),
            DataReply::Refused(refusal) => EncodedReply::Refused(Borrowed(refusal)),
            DataReply::OutcomeUnknown(reason) => EncodedReply::Unknown(Borrowed(reason)),
        }
    }

    fn from_txn_reply(txn_reply: &TxnReply) -> EncodedReply<'_> {
        if let TxnReply::ObservedKeys(keys) = txn_reply
            && let Some(unix_time) = keys.first().and_then(|key| key.unix_time_millis)
        {
            return EncodedReply::TxnWithTime(Borrowed(txn_reply), unix_time);
        }
        EncodedReply::Txn(Borrowed(txn_reply))
    }

    fn from_read_result(found: Option<&FoundValue>, detail: ReadDetail) -> EncodedReply<'_> {
        let found = found.map(|found| (found.version, found.remaining_ttl_millis, Borrowed(&found.value)));
        match detail {
            ReadDetail::ValueOnly => EncodedReply::Value(found.map(|(_, _, value)| value)),
            ReadDetail::Version => EncodedReply::Versioned(found.map(|(version, _, value)| (version, value))),
            ReadDetail::VersionAndTtl => EncodedReply::FoundWithTtl(found),
        }
    }

    fn into_reply(self) -> DataReply {
        let found = |found: Option<(u64, Option<u64>, Value)>, detail| {
            let found = found.map(|(version, millis_left, value)| FoundValue {
                value: value.into_owned(),
                version,
                remaining_ttl_millis: millis_left,
            });
            OpResult::Found(found, detail)
        };
        let exported = |EncodedExportPage(rows, shard_end_key, next), ttls, ttl_base_unix_millis| {
            let rows = rows.into_owned();
            let shard_end_key = shard_end_key.into_owned();
            let next = next.into_owned();
            OpResult::Exported(ExportedPage {
                rows,
                shard_end_key,
                next_page_cursor: next,
                ttl_millis_by_row_index: ttls,
                ttl_base_unix_millis,
            })
        };
        DataReply::Done(match self {
            EncodedReply::Refused(refusal) => return DataReply::Refused(refusal.into_owned()),
            EncodedReply::Unknown(reason) => return DataReply::OutcomeUnknown(reason.into_owned()),
            EncodedReply::Value(value) => found(value.map(|value| (0, None, value)), ReadDetail::ValueOnly),
            EncodedReply::Versioned(versioned) => {
                found(versioned.map(|(version, value)| (version, None, value)), ReadDetail::Version)
            }
            EncodedReply::FoundWithTtl(timed) => found(timed, ReadDetail::VersionAndTtl),
            EncodedReply::Written => OpResult::Written(WriteResult::APPLIED),
            EncodedReply::WrittenWithVersion(condition_result) => OpResult::Written(WriteResult {
                condition_result,
                detail_level: WriteReplyDetail::Version,
                ..WriteResult::APPLIED
            }),
            EncodedReply::Updated(condition_result, old_value, numeric_result) => {
                let detail_level =
                    if old_value.is_some() { WriteReplyDetail::OldValue } else { WriteReplyDetail::NumericResult };
                OpResult::Written(WriteResult {
                    condition_result,
                    numeric_result,
                    old_value: old_value.into_owned(),
                    detail_level,
                })
            }
            EncodedReply::Rows(rows, next) => OpResult::Rows { rows: rows.into_owned(), next: next.into_owned() },
            EncodedReply::KeyCount(keys, next) => OpResult::Counted { keys, next: next.into_owned() },
            EncodedReply::Exported(page) => exported(page, None, None),
            EncodedReply::ExportedWithTtls(page, ttls) => exported(page, Some(ttls.into_owned()), None),
            EncodedReply::ExportedWithTtlsAndTime(page, ttls, ttl_base_unix_millis) => {
                exported(page, Some(ttls.into_owned()), Some(ttl_base_unix_millis))
            }
            EncodedReply::Txn(result) => OpResult::Txn(result.into_owned()),
            EncodedReply::TxnWithTime(result, unix_time) => {
                let mut result = result.into_owned();
                result.set_unix_time(unix_time);
                OpResult::Txn(result)
            }
            EncodedReply::Range(result) => OpResult::Range(result.into_owned()),
        })
    }
}

impl Serialize for DataReply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        EncodedReply::from_reply(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for DataReply {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DataReply, D::Error> {
        EncodedReply::deserialize(deserializer).map(EncodedReply::into_reply)
    }
}

/// Checks the encodings against the bytes that released builds send and expect after the version byte.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, ShardId, StoreId},
        wire::{ENCODING_VERSION, RefusalCause, decode},
    };

    const VIEW: PinnedViewId = PinnedViewId { store: StoreId(3), incarnation: Incarnation(4), number: 5 };

    fn assert_bytes<T: Serialize + for<'a> Deserialize<'a> + PartialEq + std::fmt::Debug>(value: &T, bytes: &[u8]) {
        let bytes = [&[ENCODING_VERSION], bytes].concat();
        assert_eq!(encode(value), bytes, "{value:?}");
        assert_eq!(&decode::<T>(&bytes).unwrap(), value);
    }

    fn write(when: When, edit: Edit, ttl: Ttl, reply_detail: WriteReplyDetail) -> Write {
        Write { key: "k".into(), precondition: when, edit, ttl, id: None, reply_detail }
    }

    fn put_edit() -> Edit {
        Edit::Put("v".into())
    }

    #[test]
    fn request_encodings_match_released_builds() {
        use Ttl::*;
        use WriteReplyDetail::*;
        let read = |detail| Op::Read(Read { key: "k".into(), requested_fields: detail });
        let op = |when, edit, ttl, detail| Op::Write(write(when, edit, ttl, detail));
        let export = |view, wants_ttls| Op::Export { from: "k".into(), view, bytes_max: 9, wants_ttls };
        let range = KeyRange { start: "a".into(), end: "z".into() };
        let once = Write {
            id: Some(WriteId::from_hash(*b"0123456789abcdef")),
            ..write(When::Absent, put_edit(), Millis(9), NumericResult)
        };
        let keys = |order, is_verifiable| Op::Scan {
            range: range.clone(),
            rows_max: 8,
            bytes_max: 9,
            detail: ScanDetail::Keys,
            order,
            is_verifiable,
        };
        let requests: [(Op, &[u8]); 19] = [
            (read(ReadDetail::ValueOnly), b"\x00\x01k"),
            (Op::set("k".into(), "v".into()), b"\x01\x01k\x01v"),
            (Op::delete("k".into()), b"\x02\x01k"),
            (Op::scan(range.clone(), 8, 9), b"\x03\x01a\x01z\x08\x09"),
            (keys(Order::Ascending, false), b"\x0e\x01a\x01z\x08\x09"),
            (keys(Order::Descending, false), b"\x12\x01a\x01z\x08\x09\x01"),
            (export(Some(VIEW), false), b"\x04\x01k\x01\x03\x04\x05\x09"),
            (Op::Split { key: "k".into(), pins_boundary: true }, b"\x05\x01k"),
            (read(ReadDetail::Version), b"\x06\x01k"),
            (op(When::Always, put_edit(), Forever, Version), b"\x07\x01k\x00\x00\x01v"),
            (op(When::Version(7), Edit::Remove, Forever, Version), b"\x07\x01k\x03\x07\x01"),
            (read(ReadDetail::VersionAndTtl), b"\x08\x01k"),
            (op(When::Always, put_edit(), Forever, NumericResult), b"\x09\x01k\x00\x01\x01v\x01\x00"),
            (op(When::Present, Edit::Keep, Millis(9), OldValue), b"\x09\x01k\x02\x00\x02\x09\x01"),
            (op(When::Absent, Edit::Remove, Forever, OldValue), b"\x09\x01k\x01\x02\x01\x01"),
            (op(When::Always, Edit::Append("v".into()), Keep, NumericResult), b"\x09\x01k\x00\x03\x01v\x00\x00"),
            (op(When::Always, Edit::Add(-2), Keep, NumericResult), b"\x09\x01k\x00\x04\x03\x00\x00"),
            (Op::Write(once), b"\x0a\x01k\x01\x00\x01v\x02\x090123456789abcdef"),
            (export(None, true), b"\x0b\x01k\x00\x09"),
        ];
        for (op, bytes) in requests {
            assert_bytes(&op, bytes);
            assert_eq!(op.min_version(), ClusterVersion::OLDEST_SUPPORTED, "{op:?}");
        }
        let part = keys(Order::Descending, true);
        assert_bytes(&part, b"\x13\x01a\x01z\x08\x09\x01\x01");
        assert_eq!(part.min_version(), ClusterVersion::RELEASE_0_2_0);
    }

    #[test]
    fn reply_encodings_match_released_builds() {
        use DataReply::Done;
        use WriteReplyDetail::*;
        let found = |version, millis_left, detail| {
            Done(OpResult::Found(
                Some(FoundValue { value: "v".into(), version, remaining_ttl_millis: millis_left }),
                detail,
            ))
        };
        let written = |is_applied, version, numeric_result, old_value, detail_level| {
            Done(OpResult::Written(WriteResult {
                condition_result: ConditionalWriteResult { is_applied, version },
                numeric_result,
                old_value,
                detail_level,
            }))
        };
        let rows = || vec![("k".into(), "v".into())];
        let page = |next, ttls| {
            Done(OpResult::Exported(ExportedPage {
                rows: rows(),
                shard_end_key: "z".into(),
                next_page_cursor: next,
                ttl_millis_by_row_index: ttls,
                ttl_base_unix_millis: None,
            }))
        };
        let replies: [(DataReply, &[u8]); 15] = [
            (found(0, None, ReadDetail::ValueOnly), b"\x00\x01\x01v"),
            (Done(OpResult::Found(None, ReadDetail::ValueOnly)), b"\x00\x00"),
            (Done(OpResult::Rows { rows: rows(), next: Some("n".into()) }), b"\x01\x01\x01k\x01v\x01\x01n"),
            (page(Some(("n".into(), VIEW)), None), b"\x02\x01\x01k\x01v\x01z\x01\x01n\x03\x04\x05"),
            (Done(OpResult::Written(WriteResult::APPLIED)), b"\x03"),
            (DataReply::Refused(RefusalCause::NoSuchShard(ShardId(7)).into()), b"\x04\x02\x07"),
            (DataReply::OutcomeUnknown("why".into()), b"\x05\x03why"),
            (found(7, None, ReadDetail::Version), b"\x06\x01\x07\x01v"),
            (Done(OpResult::Found(None, ReadDetail::Version)), b"\x06\x00"),
            (written(false, Some(7), 0, None, Version), b"\x07\x00\x01\x07"),
            (found(7, Some(9), ReadDetail::VersionAndTtl), b"\x08\x01\x07\x01\x09\x01v"),
            (Done(OpResult::Found(None, ReadDetail::VersionAndTtl)), b"\x08\x00"),
            (written(true, Some(7), -2, None, NumericResult), b"\x09\x01\x01\x07\x00\x03"),
            (written(true, None, 0, Some("v".into()), OldValue), b"\x09\x01\x00\x01\x01v\x00"),
            (page(None, Some(vec![(0, 9)])), b"\x0a\x01\x01k\x01v\x01z\x00\x01\x00\x09"),
        ];
        replies.iter().for_each(|(reply, bytes)| assert_bytes(reply, bytes));
    }

    #[test]
    fn write_id_hash_matches_released_builds() {
        let id = |edit| {
            write(When::Version(7), edit, Ttl::Millis(9), WriteReplyDetail::Version).with_deduplication_id(b"id").id
        };
        let hash = |bytes: &[u8]| Some(WriteId::from_hash(xxh3_128(bytes).to_be_bytes()));
        assert_eq!(id(put_edit()), hash(b"\x0b\x02id\x03\x07\x00\x01v\x02\x09"));
        assert_eq!(id(Edit::Remove), hash(b"\x0b\x02id\x03\x07\x01\x02\x09"));
    }

    #[test]
    fn writes_round_trip_and_reencode_identically() {
        use WriteReplyDetail::*;
        let mut writes = Vec::new();
        for when in [When::Always, When::Absent, When::Present, When::Version(7)] {
            for edit in [Edit::Keep, put_edit(), Edit::Remove, Edit::Append("v".into()), Edit::Add(1)] {
                for ttl in [Ttl::Keep, Ttl::Forever, Ttl::Millis(9)] {
                    let with = |detail| write(when, edit.clone(), ttl, detail);
                    writes.extend([AppliedOnly, Version, NumericResult, OldValue].map(with));
                    writes.extend(PutOrRemove::from_edit(&edit).map(|_| with(Version).with_deduplication_id(b"id")));
                }
            }
        }
        for sent in writes {
            let bytes = encode(&Op::Write(sent.clone()));
            let Ok(Op::Write(got)) = decode(&bytes) else { panic!("{sent:?}") };
            assert_eq!(Write { reply_detail: sent.reply_detail, ..got.clone() }, sent);
            assert!(
                got.reply_detail >= sent.reply_detail
                    && (got.reply_detail == OldValue) == (sent.reply_detail == OldValue),
                "{sent:?}"
            );
            assert!(
                got.reply_detail > AppliedOnly || got.precondition == When::Always,
                "the reply to {sent:?} has no verdict"
            );
            assert_eq!(encode(&Op::Write(got)), bytes);
        }
    }
}
