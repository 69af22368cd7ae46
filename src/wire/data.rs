//! Requests to a shard and their answers. One key has one [`Read`] and one [`Write`], and their [`Answer`] goes
//! unchanged from the shard to the caller of the router. `legacy` has the encodings.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Edit;
use crate::types::{Epoch, Incarnation, KeyRange, ShardId, ShardRoute, StoreId};

/// A value: any bytes.
pub type Value = Bytes;

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// Grows with each write to the key, also over deletes.
    pub version: u64,
    /// The value.
    pub value: Value,
}

/// The condition of a write. It is judged when the write is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    /// None.
    Always,
    /// The key is missing.
    Absent,
    /// The key is there.
    Present,
    /// The key is there, and its value has this version.
    Version(u64),
}

impl When {
    /// Whether it holds for a key with this version; `None` where the key is missing.
    pub fn holds(self, version: Option<u64>) -> bool {
        match self {
            When::Always => true,
            When::Absent => version.is_none(),
            When::Present => version.is_some(),
            When::Version(wanted) => version == Some(wanted),
        }
    }
}

/// The id of a write and its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteId(pub(super) [u8; 16]);

impl WriteId {
    /// Its bytes.
    pub fn bytes(self) -> [u8; 16] {
        self.0
    }
}

/// How long a key stays after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// As long as without the write.
    Keep,
    /// Until it is removed.
    Forever,
    /// So many milliseconds.
    Millis(u64),
}

impl Lifetime {
    /// Milliseconds of the longest lifetime, 1,000 years.
    pub const MILLIS_MAX: u64 = 1000 * 366 * 24 * 3_600_000;
}

/// A linearizable read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key.
    pub key: Bytes,
    /// The fields of [`Found`] that the sender needs.
    pub detail: ReadDetail,
}

/// The fields of [`Found`] that are filled in. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadDetail {
    /// The value.
    Value,
    /// The version.
    Version,
    /// The rest of the lifetime.
    Lifetime,
}

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key.
    pub key: Bytes,
    /// The condition.
    pub when: When,
    /// The change of the value.
    pub edit: Edit,
    /// The lifetime from then on.
    pub lifetime: Lifetime,
    /// With an id, copies of the write change nothing. [`Write::once`] sets it.
    pub id: Option<WriteId>,
    /// The fields of [`Written`] that the sender needs.
    pub detail: WriteDetail,
}

/// The fields of [`Written`] that are filled in. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteDetail {
    /// Whether the write is done.
    Done,
    /// The version.
    Version,
    /// The number of the edit.
    Number,
    /// The old value.
    OldValue,
}

impl Write {
    /// A write without a condition, a lifetime or an id, whose sender needs no detail.
    pub fn plain(key: Bytes, edit: Edit) -> Write {
        Write { key, when: When::Always, edit, lifetime: Lifetime::Forever, id: None, detail: WriteDetail::Done }
    }

    /// Its kind, for metrics and logs.
    pub fn name(&self) -> &'static str {
        if matches!(self.edit, Edit::Remove) { "delete" } else { "set" }
    }

    /// Whether its effect and its answer are the same for any old value.
    pub fn is_blind(&self) -> bool {
        let is_plain = self.when == When::Always && self.lifetime != Lifetime::Keep && self.id.is_none();
        is_plain && self.detail < WriteDetail::OldValue && matches!(self.edit, Edit::Put(_) | Edit::Remove)
    }

    /// Whether it needs the time of its shard: to begin a lifetime, or to forget its id later.
    pub fn needs_time(&self) -> bool {
        self.id.is_some() || matches!(self.lifetime, Lifetime::Millis(_))
    }
}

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
    },
    /// Read all rows of a shard from a key on, page by page, as of the moment of the first page.
    Export {
        /// The first key of the page.
        from: Bytes,
        /// The view that the page before has named; `None` for the first page.
        view: Option<HeldView>,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
        /// Whether the pages have [`Exported::lifetimes`]. The first page decides for all.
        wants_lifetimes: bool,
    },
    /// Split the shard that holds this key, so that the key is the first one of the right part.
    Split {
        /// The key.
        key: Bytes,
    },
}

impl Op {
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
            Op::Read(Read { key, .. }) | Op::Write(Write { key, .. }) | Op::Split { key } => key,
            Op::Scan { range, .. } => &range.start,
            Op::Export { from, .. } => from,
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
        }
    }

    /// The bytes of its keys and its value.
    pub fn bytes(&self) -> usize {
        match self {
            Op::Scan { range, .. } => range.start.len() + range.end.len(),
            _ => self.key().len() + self.value_bytes(),
        }
    }

    /// The bytes of the value that it writes.
    pub fn value_bytes(&self) -> usize {
        if let Op::Write(write) = self { write.edit.bytes() } else { 0 }
    }

    /// Whether it may be sent again without harm: it changes nothing, or it has an id.
    pub fn may_repeat(&self) -> bool {
        self.is_read() || matches!(self, Op::Write(Write { id: Some(_), .. }))
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self, Op::Read(_) | Op::Scan { .. } | Op::Export { .. })
    }

    /// Whether a follower may be asked. Scans and exports go to the leader.
    pub fn may_follower_answer(&self) -> bool {
        matches!(self, Op::Read(_))
    }

    /// Whether it removes its key, so that it frees space.
    pub fn only_removes(&self) -> bool {
        matches!(self, Op::Write(Write { edit: Edit::Remove, .. }))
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
    /// Each row with a lifetime by its place in the page, with the milliseconds that it had left at the moment of the
    /// first page. `None` unless the export wants them.
    pub lifetimes: Option<Vec<(usize, u64)>>,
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
        /// Ascending by key.
        rows: Vec<(Bytes, Value)>,
        /// The start of the next page; `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// Of an export.
    Exported(Exported),
}

/// The result of a [`Read`]. Fields beyond its detail are zero or `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The value.
    pub value: Value,
    /// See [`Versioned::version`].
    pub version: u64,
    /// Milliseconds until the key is removed, if it has a lifetime; at least one.
    pub millis_left: Option<u64>,
}

/// The result of a [`Write`]. Fields beyond its detail are zero or `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Whether the condition held, and the version of the key.
    pub judged: Judged,
    /// The number of [`Edit::result`].
    pub number: i64,
    /// The value before, if the key was there.
    pub old: Option<Value>,
    /// The fields that are filled in. It selects the encoding, so callers rely on the detail that they asked for.
    pub detail: WriteDetail,
}

impl Written {
    /// The result of a plain write, and of a split.
    pub const DONE: Written =
        Written { judged: Judged { is_done: true, version: None }, number: 0, old: None, detail: WriteDetail::Done };
}

/// The result of a write with a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Judged {
    /// Whether the condition held, and the change was made.
    pub is_done: bool,
    /// The version of the key from then on; `None` where it is missing.
    pub version: Option<u64>,
}

/// The reason why a request did not happen. The router learns routes from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// This replica does not lead. The route names the leader, if it is known.
    NotLeader(Box<ShardRoute>),
    /// The range of the shard has changed. The shards that this store has there now.
    StaleEpoch(Vec<ShardRoute>),
    /// This store has no replica of that shard.
    NoSuchShard(ShardId),
    /// Too many requests are waiting.
    Overloaded(String),
    /// The store cannot serve the shard now.
    Unavailable(String),
    /// The request itself is wrong: it would be refused every time.
    Invalid(String),
    /// The read panicked, as it would on every other store.
    Panicked(String),
    /// The key takes no more writes with an id until it has forgotten some.
    KeyIsBusy(String),
}

impl Refusal {
    /// The routes in this refusal.
    pub fn routes(&self) -> &[ShardRoute] {
        match self {
            Refusal::NotLeader(route) => std::slice::from_ref(route.as_ref()),
            Refusal::StaleEpoch(routes) => routes,
            _ => &[],
        }
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refusal::NotLeader(route) => write!(f, "{} is not led here", route.shard.id),
            Refusal::StaleEpoch(_) => write!(f, "the shard's range has changed"),
            Refusal::NoSuchShard(id) => write!(f, "no replica of {id} here"),
            Refusal::Overloaded(why) => write!(f, "overloaded: {why}"),
            Refusal::Unavailable(why) => write!(f, "not available: {why}"),
            Refusal::Invalid(why) => write!(f, "{why}"),
            Refusal::KeyIsBusy(why) => f.write_str(why),
            Refusal::Panicked(why) => write!(f, "the read panicked; this is a bug, please report it: {why}"),
        }
    }
}
