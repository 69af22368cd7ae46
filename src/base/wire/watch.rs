//! A node asks stores for the changes of keys.
//!
//! For a key the revision only grows, whichever shard has it. So a range and a revision name a position in the changes
//! of these keys that every replica understands, also after splits and merges.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Value;
use crate::types::{KeyRange, ShardRoute};

/// Keys whose changes are known up to a revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The keys.
    pub range: KeyRange,
    /// No later change is known.
    pub revision: u64,
}

/// A question for the changes after some positions. The store answers when it has news for one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Poll {
    /// The positions; [`Poll::SPANS_MAX`] at most. They may overlap.
    pub spans: Vec<Span>,
    /// After this time, and at most a tick more, the store answers without news. With zero it answers at once.
    pub wait: Duration,
    /// Bytes of keys and values in the answer, about. The changes of one revision stay together.
    pub bytes_max: u32,
    /// Whether a replica that does not lead answers too. It may lag.
    pub asks_followers: bool,
}

impl Poll {
    /// Spans of one poll.
    pub const SPANS_MAX: usize = 4096;
}

/// The answer for a part of a span. A span has several if its keys are in several shards, and none where there is no
/// news and its revision has not advanced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Polled {
    /// The place of the span in the poll.
    pub span: u32,
    /// The part of its keys.
    pub range: KeyRange,
    /// The answer for these.
    pub news: News,
}

/// The changes of some keys after a revision, as far as a store knows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// All changes up to a later revision, ascending by revision and then by key. There may be none.
    Changes(Vec<Changed>, u64),
    /// This replica has forgotten some of them. Another one may not have.
    Forgotten,
    /// This store has no replica of these keys, or does not lead it. The route, if it has one.
    Elsewhere(Option<Box<ShardRoute>>),
}

/// A change of a key, or of a range that begins there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// The revision of its shard. The changes of a transaction within one shard may share it.
    pub revision: u64,
    /// The key.
    pub key: Bytes,
    /// The kind of change.
    pub happened: Happened,
}

/// The kinds of changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Happened {
    /// The key got a value, or another TTL.
    Put {
        /// The value.
        value: Value,
        /// Its version. That of a transaction's write is below the revision.
        version: u64,
        /// The milliseconds that the key had left at this change, if it has a TTL.
        millis_left: Option<u64>,
    },
    /// The key existed, and a client removed it.
    Delete,
    /// The key's TTL was over.
    Expire,
    /// All keys from this one on are gone, up to an end; an empty end is that of the key space.
    DeleteRange(Bytes),
}

impl Changed {
    /// Bytes of its key and its value.
    pub fn bytes(&self) -> usize {
        self.key.len()
            + match &self.happened {
                Happened::Put { value: more, .. } | Happened::DeleteRange(more) => more.len(),
                Happened::Delete | Happened::Expire => 0,
            }
    }

    /// The part of this change that concerns `range`, if there is one.
    pub fn within(&self, range: &KeyRange) -> Option<Changed> {
        let Happened::DeleteRange(end) = &self.happened else {
            return range.contains(&self.key).then(|| self.clone());
        };
        let KeyRange { start, end } = range.shared_with(&KeyRange { start: self.key.to_vec(), end: end.to_vec() })?;
        Some(Changed { revision: self.revision, key: start.into(), happened: Happened::DeleteRange(end.into()) })
    }
}
