//! The messages with which a node polls stores for changes to watched keys.
//!
//! The revision of a key only increases, whichever shard owns the key. A range and a revision therefore identify a
//! position in the change history that every replica understands, even after splits and merges.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Value;
use crate::types::{KeyRange, ShardRoute};

/// A position in the change history: a key range, and the revision up to which its changes are known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionSpan {
    /// The key range.
    pub range: KeyRange,
    /// The revision up to which the sender knows all changes in the range.
    pub revision: u64,
}

/// A long poll for the changes to watched key ranges, each after a given revision. The store responds as soon as it has
/// an update for any of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchPoll {
    /// The watched key ranges, each with the revision after which changes are requested. There are at most
    /// [`WatchPoll::SPANS_MAX`], and they may overlap.
    pub spans: Vec<RevisionSpan>,
    /// How long the store waits for changes before it responds without any. The wait may be up to one tick longer. With
    /// zero, the store responds immediately.
    pub wait_timeout: Duration,
    /// Approximate limit on the size of the keys and values in the response, in bytes. The changes of one revision are
    /// never split.
    pub response_bytes_max: u32,
    /// Whether a follower may also serve the poll, although it may lag behind the leader.
    pub allows_followers: bool,
}

impl WatchPoll {
    /// Maximum number of watched ranges in one long-poll request.
    pub const SPANS_MAX: usize = 4096;
}

/// The result of a poll for one part of a span. A span (a key range with a revision) has several results if it covers
/// several shards, and none if there are no changes and its revision has not advanced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanUpdate {
    /// The index in [`WatchPoll::spans`] of the watched range that this result belongs to.
    pub span_index: u32,
    /// The part of the watched range that this result covers.
    pub range: KeyRange,
    /// The changes in `range`, or the reason why the store cannot return them.
    pub outcome: PollOutcome,
}

/// The changes that a store returns for a polled key range, or the reason why it cannot return them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PollOutcome {
    /// All changes up to the given revision, sorted by revision and then by key. The list may be empty.
    Changes(Vec<ChangeEvent>, u64),
    /// The replica has discarded part of the requested history. Another replica may still have it.
    Compacted,
    /// The store has no replica of these keys, or is not their leader. Contains the shard's route, if known.
    NotServedHere(Option<Box<ShardRoute>>),
}

/// A change event for one key, or for a deleted range that starts at the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeEvent {
    /// The shard's revision at the change. A transaction's changes within one shard may share a revision.
    pub revision: u64,
    /// The changed key, or the start of the deleted range.
    pub key: Bytes,
    /// The kind of change.
    pub kind: ChangeKind,
}

/// The kinds of changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The key was written, or its TTL was changed.
    Put {
        /// The key's value after the change.
        value: Value,
        /// The key's version after the change. For a transaction's write, the version is lower than the event's
        /// revision, because it was reserved when the key was locked.
        version: u64,
        /// The remaining TTL in milliseconds at the time of the change, if the key has one.
        millis_left: Option<u64>,
    },
    /// A client deleted an existing key.
    Delete,
    /// The key expired.
    Expire,
    /// All keys from the event's key up to this end key were deleted. An empty end key means the end of the key space.
    DeleteRange(Bytes),
}

impl ChangeEvent {
    /// Returns the total size of the event's key and value, in bytes.
    pub fn key_and_value_bytes(&self) -> usize {
        self.key.len()
            + match &self.kind {
                ChangeKind::Put { value: bytes, .. } | ChangeKind::DeleteRange(bytes) => bytes.len(),
                ChangeKind::Delete | ChangeKind::Expire => 0,
            }
    }

    /// Returns the part of this change that falls within `range`, if any.
    pub fn within(&self, range: &KeyRange) -> Option<ChangeEvent> {
        let ChangeKind::DeleteRange(end) = &self.kind else {
            return range.contains(&self.key).then(|| self.clone());
        };
        let KeyRange { start, end } = range.intersection(&KeyRange { start: self.key.to_vec(), end: end.to_vec() })?;
        Some(ChangeEvent { revision: self.revision, key: start.into(), kind: ChangeKind::DeleteRange(end.into()) })
    }
}
