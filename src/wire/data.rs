//! Requests to a shard and their answers.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::encode;
use crate::types::{ClusterVersion, Epoch, Incarnation, KeyRange, ShardId, ShardRoute, StoreId};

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
pub struct WriteId([u8; 16]);

impl WriteId {
    /// The id of a write that a client calls `name`. Under the same name another change is another write.
    pub fn of(name: &[u8], when: When, change: &Change, lifetime: Lifetime) -> WriteId {
        WriteId(xxh3_128(&encode(&(name, when, change, lifetime))).to_be_bytes())
    }

    /// Its bytes.
    pub fn bytes(self) -> [u8; 16] {
        self.0
    }
}

/// The change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Write this value.
    Put(Value),
    /// Remove the key; fine where it is missing.
    Remove,
}

/// A change that may depend on the old value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Edit {
    /// Leave the value as it is.
    Keep,
    /// Write this value.
    Put(Value),
    /// Remove the key; fine where it is missing.
    Remove,
    /// Add this at the end. A missing key counts as an empty value.
    Append(Value),
    /// Add this to the value, which must be a decimal number. A missing key counts as zero.
    Add(i64),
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

/// A write that may depend on the old value, and may limit the lifetime of the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The condition.
    pub when: When,
    /// The change of the value.
    pub edit: Edit,
    /// The lifetime from then on.
    pub lifetime: Lifetime,
}

/// An operation on the keys of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Read it, linearizably.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Write it.
    Set {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Value,
    },
    /// Remove it; fine where it is missing.
    Delete {
        /// The key.
        key: Bytes,
    },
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
    },
    /// Split the shard that holds this key, so that the key is the first one of the right part.
    Split {
        /// The key.
        key: Bytes,
    },
    /// Read the key with its version, linearizably.
    Read {
        /// The key.
        key: Bytes,
    },
    /// Change the key if a condition holds.
    Write {
        /// The key.
        key: Bytes,
        /// The condition.
        when: When,
        /// The change.
        change: Change,
    },
    /// Read the key with its version and its lifetime, linearizably.
    Fetch {
        /// The key.
        key: Bytes,
    },
    /// Change the key, depending on its old value.
    Update {
        /// The key.
        key: Bytes,
        /// The change.
        update: Update,
        /// Whether the answer has the old value.
        wants_old: bool,
    },
    /// Change the key if a condition holds, unless a copy of this write was done before.
    WriteOnce {
        /// The key.
        key: Bytes,
        /// The condition.
        when: When,
        /// The change.
        change: Change,
        /// The lifetime from then on.
        lifetime: Lifetime,
        /// The id of the write and its copies.
        id: WriteId,
    },
    /// As [`Op::Export`], with the lifetimes of the keys.
    ExportTimed {
        /// The first key of the page.
        from: Bytes,
        /// The view that the page before has named; `None` for the first page.
        view: Option<HeldView>,
        /// Bytes of keys and values at the most, about.
        bytes_max: u32,
    },
}

impl Op {
    /// The key of the operation; of a range, its start.
    pub fn key(&self) -> &[u8] {
        match self {
            Op::Get { key } | Op::Read { key } | Op::Fetch { key } | Op::Split { key } => key,
            Op::Set { key, .. } | Op::Delete { key } | Op::Write { key, .. } => key,
            Op::Update { key, .. } | Op::WriteOnce { key, .. } => key,
            Op::Scan { range, .. } => &range.start,
            Op::Export { from, .. } | Op::ExportTimed { from, .. } => from,
        }
    }

    /// The store that holds the view of an export.
    pub fn holder(&self) -> Option<StoreId> {
        let (Op::Export { view, .. } | Op::ExportTimed { view, .. }) = self else { return None };
        view.map(|view| view.store)
    }

    /// Its kind, for metrics and logs.
    pub fn name(&self) -> &'static str {
        match self {
            Op::Get { .. } | Op::Read { .. } | Op::Fetch { .. } => "get",
            _ if self.only_removes() => "delete",
            Op::Set { .. } | Op::Delete { .. } | Op::Write { .. } | Op::Update { .. } | Op::WriteOnce { .. } => "set",
            Op::Scan { .. } => "scan",
            Op::Export { .. } | Op::ExportTimed { .. } => "export",
            Op::Split { .. } => "split",
        }
    }

    /// The bytes of its keys and its value.
    pub fn bytes(&self) -> usize {
        match self {
            Op::Scan { range, .. } => range.start.len() + range.end.len(),
            _ => self.key().len() + self.value().map_or(0, Bytes::len),
        }
    }

    /// Whether it may be sent again without harm: it changes nothing, or it has an id.
    pub fn may_repeat(&self) -> bool {
        self.is_read() || matches!(self, Op::WriteOnce { .. })
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Op::Get { .. }
                | Op::Read { .. }
                | Op::Fetch { .. }
                | Op::Scan { .. }
                | Op::Export { .. }
                | Op::ExportTimed { .. }
        )
    }

    /// Whether a follower can answer it. Its time of the shard may differ from the leader's, and it holds no views.
    pub fn may_follower_answer(&self) -> bool {
        matches!(self, Op::Get { .. } | Op::Read { .. })
    }

    /// Whether it removes its key, so that it frees space.
    pub fn only_removes(&self) -> bool {
        match self {
            Op::Delete { .. } => true,
            Op::Write { change, .. } | Op::WriteOnce { change, .. } => *change == Change::Remove,
            Op::Update { update, .. } => update.edit == Edit::Remove,
            _ => false,
        }
    }

    /// The value that it writes, if it writes one.
    pub fn value(&self) -> Option<&Value> {
        match self {
            Op::Set { value, .. } => Some(value),
            Op::Write { change: Change::Put(value), .. } | Op::WriteOnce { change: Change::Put(value), .. } => {
                Some(value)
            }
            Op::Update { update: Update { edit: Edit::Put(value) | Edit::Append(value), .. }, .. } => Some(value),
            _ => None,
        }
    }

    /// The first version of a cluster whose nodes know it.
    pub fn since(&self) -> ClusterVersion {
        match self {
            Op::Read { .. } | Op::Write { .. } => ClusterVersion::CONDITIONS,
            Op::Fetch { .. } | Op::Update { .. } => ClusterVersion::LIFETIMES,
            Op::WriteOnce { .. } => ClusterVersion::WRITE_IDS,
            Op::ExportTimed { .. } => ClusterVersion::REPORTS,
            _ => ClusterVersion::FIRST,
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exported {
    /// Ascending by key.
    pub rows: Vec<(Bytes, Value)>,
    /// The end of the shard's keys, where the next shard begins; empty if there is none.
    pub end: Bytes,
    /// The start of the next page, and the view that it has to name; `None` at the end of the shard.
    pub next: Option<(Bytes, HeldView)>,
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

/// The answer to a [`DataRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataReply {
    /// A read's answer: `None` where the key is missing.
    Value(Option<Value>),
    /// A scan's answer.
    Rows {
        /// Ascending by key.
        rows: Vec<(Bytes, Value)>,
        /// The start of the next page; `None` at the end of the range.
        next: Option<Bytes>,
    },
    /// An export's answer.
    Exported(Exported),
    /// The write is durable on a majority and applied.
    Written,
    /// It did not happen, and why.
    Refused(Refusal),
    /// A write that may or may not have happened, and the reason for the doubt.
    Unknown(String),
    /// To [`Op::Read`]: `None` where the key is missing.
    Versioned(Option<Versioned>),
    /// To [`Op::Write`]: the condition was judged.
    Judged(Judged),
    /// To [`Op::Fetch`]: `None` where the key is missing.
    Fetched(Option<Fetched>),
    /// To [`Op::Update`].
    Updated(Updated),
    /// To [`Op::ExportTimed`]. Each row with a lifetime is listed by its place in the page, with the milliseconds that
    /// it had left at the moment of the first page.
    ExportedTimed(Exported, Vec<(usize, u64)>),
}

/// A value with all that is known of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetched {
    /// See [`Versioned::version`].
    pub version: u64,
    /// Milliseconds until the key is removed, if it has a lifetime; at least one.
    pub millis_left: Option<u64>,
    /// The value.
    pub value: Value,
}

/// The result of a write that may depend on the old value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Updated {
    /// Whether the condition held, and the version of the key.
    pub judged: Judged,
    /// The value before, if the request wanted it and the key was there.
    pub old: Option<Value>,
    /// The sum after [`Edit::Add`], the length of the value after [`Edit::Append`], otherwise zero.
    pub number: i64,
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
