//! Requests to a shard and their answers. One key has one [`Read`] and one [`Write`], and their [`Answer`] goes
//! unchanged from the shard to the caller of the router. `encoding` has the encodings.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Edit, Found, RangeAnswer, RangeOp, Read, ReadDetail, Refusal, TxnAnswer, TxnOp, Value, Write, Written};
use crate::types::{ClusterVersion, Epoch, Incarnation, KeyRange, Order, ShardId, StoreId};

/// An operation on the keys of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Read a key.
    Read(Read),
    /// Change a key.
    Write(Write),
    /// Read the rows of a range in order, linearizably, as far as this shard has them.
    Scan {
        /// Which keys.
        range: KeyRange,
        /// Rows at the most.
        rows_max: u32,
        /// Bytes of keys and values at the most, about. A longer first row is returned all the same.
        bytes_max: u32,
        /// The part of each row that the page has.
        detail: ScanDetail,
        /// A descending scan also goes to the shard of the
        /// range's start. If the range reaches beyond that shard, the answer is [`RangeAnswer::Next`] with its end.
        order: Order,
        /// Whether a page of rows or keys comes as [`RangeAnswer::Part`], so that it can be checked later. It needs
        /// [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
        is_part: bool,
    },
    /// Read all rows of a shard from a key on, page by page, as of the moment of the first page.
    Export {
        /// The first key of the page.
        from: Bytes,
        /// The view that the page before has named; `None` for the first page.
        view: Option<HeldView>,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
        /// Whether the pages have [`Exported::ttls`]. The first page decides for all.
        wants_ttls: bool,
    },
    /// Split the shard that holds this key, so that the key is the first one of the right part.
    Split {
        /// The key.
        key: Bytes,
        /// Whether Prophet never merges the two parts.
        pins: bool,
    },
    /// A request of a transaction.
    Txn(Arc<TxnOp>),
    /// A request for a range.
    Range(Box<RangeOp>),
}

/// The part of each row that a scan returns. Without values,
/// a page has as many rows as the limit of bytes has room for keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanDetail {
    /// Keys and values.
    Values,
    /// [`Answer::Rows`] with empty values.
    Keys,
    /// [`Answer::Counted`].
    Count,
    /// [`Answer::Counted`] with the bytes of the stored rows in place of their number. It waits for no lock.
    Size,
    /// Keys, each with an encoded [`TimedValue`]. Only a leader answers. Since
    /// [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    Timed,
}

impl ScanDetail {
    /// Whether a scan reads the values of its rows.
    pub fn has_values(self) -> bool {
        matches!(self, ScanDetail::Values | ScanDetail::Timed)
    }
}

/// The content of a row in a scan for [`ScanDetail::Timed`]. It is encoded in the place of the value, so that these rows
/// are joined and checked like any others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedValue {
    /// The value.
    pub value: Value,
    /// The milliseconds that are left of its TTL, if it has one.
    pub millis_left: Option<u64>,
    /// See [`Exported::stamp`].
    pub stamp: Option<u64>,
}

impl TimedValue {
    /// Its form in a row.
    pub fn into_row(self) -> Bytes {
        super::encode(&TimedValue { stamp: self.millis_left.and(self.stamp), ..self }).into()
    }
}

impl Op {
    /// A scan of keys and values.
    pub fn scan(range: KeyRange, rows_max: u32, bytes_max: u32) -> Op {
        Op::Scan { range, rows_max, bytes_max, detail: ScanDetail::Values, order: Order::Ascending, is_part: false }
    }

    /// A read of the value alone.
    pub fn get(key: Bytes) -> Op {
        Op::Read(Read { key, detail: ReadDetail::Value })
    }

    /// A plain write of a value.
    pub fn set(key: Bytes, value: Value) -> Op {
        Op::Write(Write::plain(key, Edit::Put(value)))
    }

    /// A plain removal.
    pub fn delete(key: Bytes) -> Op {
        Op::Write(Write::plain(key, Edit::Remove))
    }

    /// The key of the operation; of a range, its start.
    pub fn key(&self) -> &[u8] {
        match self {
            Op::Read(Read { key, .. }) | Op::Write(Write { key, .. }) | Op::Split { key, .. } => key,
            Op::Scan { range, .. } => &range.start,
            Op::Export { from, .. } => from,
            Op::Txn(op) => op.key(),
            Op::Range(op) => op.key(),
        }
    }

    /// The store that holds the view of an export.
    pub fn holder(&self) -> Option<StoreId> {
        let Op::Export { view, .. } = self else { return None };
        view.map(|view| view.store)
    }

    /// Its kind, for metrics and logs.
    pub fn name(&self) -> &'static str {
        match self {
            Op::Read(_) => "get",
            Op::Write(write) => write.name(),
            Op::Scan { .. } => "scan",
            Op::Export { .. } => "export",
            Op::Split { .. } => "split",
            Op::Txn(_) => "txn",
            Op::Range(op) => op.name(),
        }
    }

    /// The bytes of its keys and its value.
    pub fn bytes(&self) -> usize {
        match self {
            Op::Scan { range, .. } => range.start.len() + range.end.len(),
            Op::Txn(op) => op.bytes(),
            Op::Range(op) => op.bytes(),
            _ => self.key().len() + self.value_bytes(),
        }
    }

    /// The bytes of the value that it writes.
    pub fn value_bytes(&self) -> usize {
        if let Op::Write(write) = self { write.edit.bytes() } else { 0 }
    }

    /// Whether it may be sent again without harm: it changes nothing, or it or its transaction has an id.
    pub fn may_repeat(&self) -> bool {
        match self {
            Op::Txn(op) => !matches!(**op, TxnOp::Run(_, None) | TxnOp::RunSteps(_) | TxnOp::Commit(..)),
            Op::Range(op) => op.is_read() || matches!(**op, RangeOp::Absorb { .. } | RangeOp::RaiseGeneration { .. }),
            _ => self.is_read() || matches!(self, Op::Write(Write { id: Some(_), .. })),
        }
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        match self {
            Op::Read(_) | Op::Scan { .. } | Op::Export { .. } => true,
            Op::Write(_) | Op::Split { .. } => false,
            Op::Txn(op) => matches!(**op, TxnOp::Look(_) | TxnOp::LookWithTime(_)),
            Op::Range(op) => op.is_read(),
        }
    }

    /// Whether a follower may be asked. Exports and the lists of watches need the leader's state.
    pub fn may_follower_answer(&self) -> bool {
        self.followers_answer_since().is_some()
    }

    /// The first version of a cluster whose followers answer it.
    pub fn followers_answer_since(&self) -> Option<ClusterVersion> {
        match self {
            Op::Scan { detail: ScanDetail::Timed, .. } => None,
            Op::Read(_) | Op::Scan { .. } => Some(ClusterVersion::OLDEST),
            Op::Txn(op) if matches!(**op, TxnOp::Look(_)) => Some(ClusterVersion::OLDEST),
            Op::Range(op) if matches!(**op, RangeOp::Check(_)) => Some(ClusterVersion::SAFE_DEFAULTS),
            _ => None,
        }
    }

    /// Whether it removes its keys, so that it frees space.
    pub fn only_removes(&self) -> bool {
        match self {
            Op::Range(op) => matches!(**op, RangeOp::Delete(_)),
            _ => matches!(self, Op::Write(Write { edit: Edit::Remove, .. })),
        }
    }
}

/// Names the state of a store at one moment, which the store holds for the next page of an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldView {
    /// The store.
    pub store: StoreId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Grows with each export of that incarnation.
    pub number: u64,
}

/// A page of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// Ascending by key.
    pub rows: Vec<(Bytes, Value)>,
    /// The end of the shard's keys, where the next shard begins; empty if there is none.
    pub end: Bytes,
    /// The start of the next page, and the view that it has to name; `None` at the end of the shard.
    pub next: Option<(Bytes, HeldView)>,
    /// Each row with a TTL by its place in the page, with the milliseconds that it had left at the moment of the
    /// first page. `None` unless the export wants them.
    pub ttls: Option<Vec<(usize, u64)>>,
    /// The Unix time in milliseconds from which `ttls` count. A shard has one only from
    /// [`crate::types::ClusterVersion::SAFE_DEFAULTS`] on.
    pub stamp: Option<u64>,
}

/// A request to the leader of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRequest {
    /// The shard that the sender believes the key to be in.
    pub shard: ShardId,
    /// The epoch that the sender knows.
    pub epoch: Epoch,
    /// The time for which the sender still waits for an answer. A store does not propose a request that no sender waits
    /// for.
    pub timeout: Duration,
    /// The operation.
    pub op: Op,
    /// Whether a get or a scan takes the rows that the replica has applied, without a read index. Such a read is not
    /// linearizable. Only a node's own store gets one, so no message has this field.
    #[serde(skip)]
    pub is_local: bool,
}

impl DataRequest {
    /// A request that is not [local](Self::is_local).
    pub fn new(shard: ShardId, epoch: Epoch, timeout: Duration, op: Op) -> DataRequest {
        DataRequest { shard, epoch, timeout, op, is_local: false }
    }
}

/// The reply to a [`DataRequest`]: it is done, it did not happen, or it may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataReply {
    /// It is done. A write is durable on a majority and applied.
    Done(Answer),
    /// It did not happen, and why.
    Refused(Refusal),
    /// A write that may or may not have happened, and the reason for the doubt.
    Unknown(String),
}

/// The result of an [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Of a read, with the detail that it has asked for: `None` where the key is missing.
    Found(Option<Found>, ReadDetail),
    /// Of a write or a split.
    Written(Written),
    /// Of a scan.
    Rows {
        /// In the order of the scan.
        rows: Vec<(Bytes, Value)>,
        /// The [position](Order) of the next page; `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// Of a scan that only counts.
    Counted {
        /// The number of keys in the page.
        keys: u64,
        /// The start of the next page; `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// Of an export.
    Exported(Exported),
    /// Of a request of a transaction.
    Txn(TxnAnswer),
    /// Of a request for a range.
    Range(RangeAnswer),
}

impl Answer {
    /// A page of keys and values, as a scan with this `detail` would have returned its rows.
    #[must_use]
    pub fn reduced_to(self, detail: ScanDetail) -> Answer {
        match (self, detail) {
            (Answer::Rows { rows, next }, ScanDetail::Keys) => {
                Answer::Rows { rows: rows.into_iter().map(|(key, _)| (key, Value::new())).collect(), next }
            }
            (Answer::Rows { rows, next }, ScanDetail::Count) => Answer::Counted { keys: rows.len() as u64, next },
            (answer, _) => answer,
        }
    }
}

impl From<TxnAnswer> for DataReply {
    fn from(answer: TxnAnswer) -> DataReply {
        DataReply::Done(Answer::Txn(answer))
    }
}

impl From<RangeAnswer> for DataReply {
    fn from(answer: RangeAnswer) -> DataReply {
        DataReply::Done(Answer::Range(answer))
    }
}

impl From<RangeOp> for Op {
    fn from(op: RangeOp) -> Op {
        Op::Range(Box::new(op))
    }
}
