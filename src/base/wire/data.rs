//! Requests to a shard, and their responses. All single-key operations are a [`Read`] or a [`Write`], and their
//! [`OpResult`] passes unchanged from the shard to the caller of the router. The wire formats are in `encoding`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Edit, FoundValue, RangeOp, RangeReply, Read, ReadDetail, Refusal, TxnOp, TxnReply, Value, Write, WriteResult,
};
use crate::types::{ClusterVersion, Epoch, Incarnation, KeyRange, Order, ShardId, StoreId};

/// An operation on the keys of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Reads one key.
    Read(Read),
    /// Writes or deletes one key.
    Write(Write),
    /// Reads the rows of a range in order, linearizably, up to the boundary of this shard.
    Scan {
        /// The key range to scan.
        range: KeyRange,
        /// Maximum number of rows to return.
        rows_max: u32,
        /// Approximate limit on the total size of the returned keys and values, in bytes. The first row is returned
        /// even if it exceeds the limit.
        bytes_max: u32,
        /// What to return for each row.
        detail: ScanDetail,
        /// The direction of the scan. In either direction, the request is routed to the shard that contains the start
        /// of the range. If the range of a descending scan extends beyond that shard, the later shards must be read
        /// first, so the response is [`RangeReply::ContinueAt`] with the shard's end key.
        order: Order,
        /// Whether to return the page as [`RangeReply::ScanPageWithRevision`], which includes its revision. A scan over
        /// several pages uses that to verify later that the page has not changed. Requires
        /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
        is_verifiable: bool,
    },
    /// Reads all rows of a shard from a key onwards, page by page. All pages show the state as of the first page.
    Export {
        /// The first key of the page.
        from: Bytes,
        /// The id of the pinned read view, as returned with the previous page, or `None` for the first page.
        view: Option<PinnedViewId>,
        /// Approximate limit on the total size of the returned keys and values, in bytes.
        bytes_max: u32,
        /// Whether to include [`ExportedPage::ttl_millis_by_row_index`]. The value in the first request applies to all
        /// pages.
        wants_ttls: bool,
    },
    /// Splits the shard that contains `key`.
    Split {
        /// The split key, which becomes the first key of the right shard.
        key: Bytes,
        /// Whether to pin the new boundary, so that Prophet never merges the two shards again.
        pins_boundary: bool,
    },
    /// An operation of the transaction protocol.
    Txn(Arc<TxnOp>),
    /// An operation on a key range or a shard boundary.
    Range(Box<RangeOp>),
}

/// What a scan returns for each row. Without values, only the keys count towards the page's byte limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanDetail {
    /// Each row's key and value.
    Values,
    /// Keys only, returned as [`OpResult::Rows`] with empty values.
    Keys,
    /// Only the number of keys in the scanned range, returned as [`OpResult::Counted`].
    Count,
    /// The stored size of the rows in bytes, returned as [`OpResult::Counted`] in place of the count. Does not wait for
    /// locks.
    StoredBytes,
    /// Keys, each with an encoded [`ValueWithTtl`]. Served only by the leader. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    ValuesWithTtls,
}

impl ScanDetail {
    /// Returns whether the scan reads the values of its rows.
    pub fn has_values(self) -> bool {
        matches!(self, ScanDetail::Values | ScanDetail::ValuesWithTtls)
    }
}

/// A value with its TTL, as returned by a [`ScanDetail::ValuesWithTtls`] scan. The struct is encoded into the row's
/// value, so that pages of such rows can be combined and verified by the same code as pages of plain values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueWithTtl {
    /// The key's value.
    pub value: Value,
    /// The remaining TTL in milliseconds, if the key has one.
    pub millis_left: Option<u64>,
    /// The Unix time in milliseconds at which the key's remaining TTL was `millis_left`. See
    /// [`ExportedPage::ttl_base_unix_millis`].
    pub ttl_base_unix_millis: Option<u64>,
}

impl ValueWithTtl {
    /// Encodes the value and its TTL into the bytes that a scan returns for the key. `ttl_base_unix_millis` is omitted
    /// if the key has no TTL.
    pub fn into_row(self) -> Bytes {
        super::encode(&ValueWithTtl { ttl_base_unix_millis: self.millis_left.and(self.ttl_base_unix_millis), ..self })
            .into()
    }
}

impl Op {
    /// Creates an ascending scan of keys and values.
    pub fn scan(range: KeyRange, rows_max: u32, bytes_max: u32) -> Op {
        Op::Scan {
            range,
            rows_max,
            bytes_max,
            detail: ScanDetail::Values,
            order: Order::Ascending,
            is_verifiable: false,
        }
    }

    /// Creates a read that returns only the key's value.
    pub fn get(key: Bytes) -> Op {
        Op::Read(Read { key, requested_fields: ReadDetail::ValueOnly })
    }

    /// Creates an unconditional write of `value`, without a TTL.
    pub fn set(key: Bytes, value: Value) -> Op {
        Op::Write(Write::unconditional(key, Edit::Put(value)))
    }

    /// Creates an unconditional delete of `key`.
    pub fn delete(key: Bytes) -> Op {
        Op::Write(Write::unconditional(key, Edit::Remove))
    }

    /// Returns the key by which the operation is routed. For a range, this is the start key.
    pub fn key(&self) -> &[u8] {
        match self {
            Op::Read(Read { key, .. }) | Op::Write(Write { key, .. }) | Op::Split { key, .. } => key,
            Op::Scan { range, .. } => &range.start,
            Op::Export { from, .. } => from,
            Op::Txn(op) => op.key(),
            Op::Range(op) => op.routing_key(),
        }
    }

    /// If the operation continues an export, returns the store that has pinned the export's read view.
    pub fn pinned_view_store(&self) -> Option<StoreId> {
        let Op::Export { view, .. } = self else { return None };
        view.map(|view| view.store)
    }

    /// Returns the name of the operation, for metrics and logs.
    pub fn name(&self) -> &'static str {
        match self {
            Op::Read(_) => "get",
            Op::Write(write) => write.operation_name(),
            Op::Scan { .. } => "scan",
            Op::Export { .. } => "export",
            Op::Split { .. } => "split",
            Op::Txn(_) => "txn",
            Op::Range(op) => op.name(),
        }
    }

    /// Returns the total size of the operation's keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Op::Scan { range, .. } => range.start.len() + range.end.len(),
            Op::Txn(op) => op.key_and_value_bytes(),
            Op::Range(op) => op.bytes(),
            _ => self.key().len() + self.value_bytes(),
        }
    }

    /// Returns the size in bytes of the value in a single-key write, or zero for any other operation.
    pub fn value_bytes(&self) -> usize {
        if let Op::Write(write) = self { write.edit.value_bytes() } else { 0 }
    }

    /// Returns whether the operation is safe to retry: it changes nothing, or an id of the write or its transaction
    /// identifies duplicates.
    pub fn is_idempotent(&self) -> bool {
        match self {
            Op::Txn(op) => !matches!(**op, TxnOp::Run(_, None) | TxnOp::RunStepsNonAtomically(_) | TxnOp::Commit(..)),
            Op::Range(op) => {
                op.is_read()
                    || matches!(**op, RangeOp::AbsorbRightNeighbour { .. } | RangeOp::RaiseKeyVersionGeneration { .. })
            }
            _ => self.is_read() || matches!(self, Op::Write(Write { id: Some(_), .. })),
        }
    }

    /// Returns whether the operation is read-only.
    pub fn is_read(&self) -> bool {
        match self {
            Op::Read(_) | Op::Scan { .. } | Op::Export { .. } => true,
            Op::Write(_) | Op::Split { .. } => false,
            Op::Txn(op) => matches!(**op, TxnOp::Read(_) | TxnOp::ReadWithUnixTime(_)),
            Op::Range(op) => op.is_read(),
        }
    }

    /// Returns whether a follower may serve the operation. Followers cannot serve exports or the initial listings of
    /// watches, which need state that only the leader has.
    pub fn allows_follower_read(&self) -> bool {
        self.min_version_for_follower_read().is_some()
    }

    /// Returns the first cluster version in which followers serve the operation, or `None` if only the leader does.
    pub fn min_version_for_follower_read(&self) -> Option<ClusterVersion> {
        match self {
            Op::Scan { detail: ScanDetail::ValuesWithTtls, .. } => None,
            Op::Read(_) | Op::Scan { .. } => Some(ClusterVersion::OLDEST_SUPPORTED),
            Op::Txn(op) if matches!(**op, TxnOp::Read(_)) => Some(ClusterVersion::OLDEST_SUPPORTED),
            Op::Range(op) if matches!(**op, RangeOp::CheckUnchanged(_)) => Some(ClusterVersion::RELEASE_0_2_0),
            _ => None,
        }
    }

    /// Returns whether the operation only deletes keys, and therefore frees space.
    pub fn only_deletes_keys(&self) -> bool {
        match self {
            Op::Range(op) => matches!(**op, RangeOp::Delete(_)),
            _ => matches!(self, Op::Write(Write { edit: Edit::Remove, .. })),
        }
    }
}

/// Identifies a point-in-time view that a store keeps pinned for the next page of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedViewId {
    /// The store that has pinned the read view.
    pub store: StoreId,
    /// The incarnation of the store's node (which changes with each start) at the time when the read view was pinned.
    /// The view does not survive a restart.
    pub incarnation: Incarnation,
    /// The number of the export, from a counter that restarts with each start of the node.
    pub number: u64,
}

/// A page of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedPage {
    /// The keys and values, in ascending key order.
    pub rows: Vec<(Bytes, Value)>,
    /// The shard's end key, where the next shard starts, or empty for the last shard.
    pub shard_end_key: Bytes,
    /// The start key and the pinned read view with which to request the next page, or `None` at the end of the shard.
    pub next_page_cursor: Option<(Bytes, PinnedViewId)>,
    /// For each row that has a TTL: its index in `rows`, and its remaining TTL in milliseconds when the first page was
    /// read. `None` unless the export requested TTLs.
    pub ttl_millis_by_row_index: Option<Vec<(usize, u64)>>,
    /// The Unix time in milliseconds from which the TTLs in `ttl_millis_by_row_index` count. Shards have this timestamp
    /// only from [`crate::types::ClusterVersion::RELEASE_0_2_0`] on.
    pub ttl_base_unix_millis: Option<u64>,
}

/// A request to the leader of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRequest {
    /// The shard that contains the key, according to the sender's routes.
    pub shard: ShardId,
    /// The shard's epoch, according to the sender's routes.
    pub epoch: Epoch,
    /// How much longer the sender will wait for the response. A store does not propose a request after this timeout.
    pub timeout: Duration,
    /// The operation to execute.
    pub op: Op,
    /// Whether a get or scan reads the replica's applied state without a read index, and so is not linearizable. Such
    /// reads only go to the node's own store, so the field is not serialized.
    #[serde(skip)]
    pub is_stale_local_read: bool,
}

impl DataRequest {
    /// Creates a request that is not a [local read](Self::is_stale_local_read).
    pub fn new(shard: ShardId, epoch: Epoch, timeout: Duration, op: Op) -> DataRequest {
        DataRequest { shard, epoch, timeout, op, is_stale_local_read: false }
    }
}

/// The response to a [`DataRequest`]: the request succeeded, had no effect, or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataReply {
    /// The request succeeded. A write is durable on a quorum and has been applied.
    Done(OpResult),
    /// The request was rejected and had no effect.
    Refused(Refusal),
    /// A write may or may not have taken effect. The message explains why the outcome is unknown.
    OutcomeUnknown(String),
}

/// The result of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// The result of a read: the value (`None` if the key does not exist), and the level of detail that the read
    /// requested.
    Found(Option<FoundValue>, ReadDetail),
    /// The result of a write or a split.
    Written(WriteResult),
    /// A page of a scan.
    Rows {
        /// The keys and values, in scan order.
        rows: Vec<(Bytes, Value)>,
        /// The key at which the next page of the scan continues (its meaning depends on the [scan order](Order)), or
        /// `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// A page of a scan that only counts keys or bytes.
    Counted {
        /// The number of keys in the page, or their stored size in bytes for [`ScanDetail::StoredBytes`].
        keys: u64,
        /// The start key of the next page, or `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// A page of an export.
    Exported(ExportedPage),
    /// The result of a [`TxnOp`].
    Txn(TxnReply),
    /// The result of a [`RangeOp`].
    Range(RangeReply),
}

impl From<TxnReply> for DataReply {
    fn from(reply: TxnReply) -> DataReply {
        DataReply::Done(OpResult::Txn(reply))
    }
}

impl From<RangeReply> for DataReply {
    fn from(reply: RangeReply) -> DataReply {
        DataReply::Done(OpResult::Range(reply))
    }
}

impl From<RangeOp> for Op {
    fn from(op: RangeOp) -> Op {
        Op::Range(Box::new(op))
    }
}
