//! The one read and the one write of a key, and their results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Edit, WriteId};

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

/// How long a key stays after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ttl {
    /// As long as without the write.
    Keep,
    /// Until it is removed.
    Forever,
    /// So many milliseconds.
    Millis(u64),
    /// So many milliseconds, which a client has named by their end.
    Until {
        /// Their number. It alone decides when the key goes.
        millis: u64,
        /// The Unix time in milliseconds that the client has named. The key keeps it for clients that ask.
        unix_end: u64,
    },
}

impl Ttl {
    /// Milliseconds of the longest TTL, 1,000 years.
    pub const MILLIS_MAX: u64 = 1000 * 366 * 24 * 3_600_000;

    /// Its length, if it begins one.
    pub fn millis(self) -> Option<u64> {
        match self {
            Ttl::Millis(millis) | Ttl::Until { millis, .. } => Some(millis),
            Ttl::Keep | Ttl::Forever => None,
        }
    }

    /// The expiry of a key after a write at this time of its shard.
    pub fn expiry(self, before: Option<u64>, time: u64) -> Option<u64> {
        if self == Ttl::Keep { before } else { self.millis().map(|millis| time.saturating_add(millis)) }
    }

    /// The end that a client has named for a key, after a write.
    pub fn named_end(self, before: Option<u64>) -> Option<u64> {
        match self {
            Ttl::Keep => before,
            Ttl::Until { unix_end, .. } => Some(unix_end),
            Ttl::Forever | Ttl::Millis(_) => None,
        }
    }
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
    /// The rest of the TTL.
    Ttl,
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
    /// The key's TTL after the write.
    pub ttl: Ttl,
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
    /// A write without a condition, a TTL or an id, whose sender needs no detail.
    pub fn plain(key: Bytes, edit: Edit) -> Write {
        Write { key, when: When::Always, edit, ttl: Ttl::Forever, id: None, detail: WriteDetail::Done }
    }

    /// Its kind, for metrics and logs.
    pub fn name(&self) -> &'static str {
        if matches!(self.edit, Edit::Remove) { "delete" } else { "set" }
    }

    /// Whether its effect and its answer are the same for any old value.
    pub fn is_blind(&self) -> bool {
        let is_plain = self.when == When::Always && self.ttl != Ttl::Keep && self.id.is_none();
        is_plain && self.detail < WriteDetail::OldValue && matches!(self.edit, Edit::Put(_) | Edit::Remove)
    }

    /// Whether the write needs the time of its shard: to begin a TTL, or to forget its id later.
    pub fn needs_time(&self) -> bool {
        self.id.is_some() || self.ttl.millis().is_some()
    }
}

/// The result of a [`Read`]. Fields beyond its detail are zero or `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The value.
    pub value: Value,
    /// See [`Versioned::version`].
    pub version: u64,
    /// Milliseconds until the key is removed, if it has a TTL; at least one.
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

/// An entry among the recent writes that the row of a key remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecentWrite {
    /// A write with this id had this result.
    Id(WriteId, Judged),
    /// One of the key's [buckets](WriteId::bucket) has got a write.
    Spill,
}
