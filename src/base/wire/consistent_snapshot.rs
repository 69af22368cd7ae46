//! The requests with which a coordinator takes and reads a consistent snapshot, which shows all shards at one moment.
//! See src/node/txn/README.md.

use std::{fmt, str::FromStr, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{KeysToUnlock, LockOwner};
use crate::types::{Incarnation, KeyRange, Order, ShardId, StoreId};

/// The id of a consistent snapshot. The high bits are random and the low bits are a hash of the owner's user name, so
/// that any node can check ownership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConsistentSnapshotId(pub u64);

impl ConsistentSnapshotId {
    /// Mask for the bits of a snapshot id that hold the hash of the owner's user name. The hash needs no secret key. A
    /// user who substitutes the hash of their own name merely gets a different id, which no longer refers to the
    /// snapshot.
    const OWNER_HASH_MASK: u64 = (1 << 24) - 1;

    /// Creates the id of a new consistent snapshot owned by `user`.
    pub fn new(random: u64, user: &str) -> ConsistentSnapshotId {
        let random = random & !ConsistentSnapshotId::OWNER_HASH_MASK;
        ConsistentSnapshotId(
            random | (xxh3_64_with_seed(user.as_bytes(), random) & ConsistentSnapshotId::OWNER_HASH_MASK),
        )
    }

    /// Returns whether `user` started this consistent snapshot.
    pub fn is_owned_by(self, user: &str) -> bool {
        self == ConsistentSnapshotId::new(self.0, user)
    }
}

impl fmt::Display for ConsistentSnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The error for text that is not a [`ConsistentSnapshotId`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the id of a cut must have 16 hexadecimal digits")]
pub struct InvalidSnapshotId;

impl FromStr for ConsistentSnapshotId {
    type Err = InvalidSnapshotId;

    fn from_str(text: &str) -> Result<ConsistentSnapshotId, InvalidSnapshotId> {
        let id = u64::from_str_radix(text, 16).ok().map(ConsistentSnapshotId).filter(|id| id.to_string() == text);
        id.ok_or(InvalidSnapshotId)
    }
}

/// A request to one store to take, read or release its part of a consistent snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsistentSnapshotStep {
    /// Pauses writes for at most the given duration. The store pins a read view once its raft logs are applied, or
    /// after half of the duration. The `bool` is true if the requester is an administrator, for whom a store allows one
    /// more open snapshot than for other users.
    PauseWrites(Duration, bool),
    /// Ends the pause that `PauseWrites` began. The store contributes a shard to the consistent snapshot if the shard's
    /// raft log has not changed since the store pinned its read view during the pause, and the store confirms that it
    /// still leads the shard.
    ResumeWrites,
    /// Requests the key ranges of the shards that the store contributes to the snapshot. The response to
    /// [`Self::ResumeWrites`] contains the same ranges.
    ListShardViews,
    /// Reads a page of rows in ascending order from the shard that contains the start of the range.
    ReadPage {
        /// The key range to read.
        range: KeyRange,
        /// Maximum number of rows to return.
        rows_max: u32,
        /// Approximate limit on the total size of the returned keys and values, in bytes.
        bytes_max: u32,
    },
    /// Reads the writes of the given transaction from its primary lock, where they are stored once the transaction has
    /// committed.
    ReadCommittedWrites(LockOwner),
    /// Resumes writes and releases the pinned view.
    Release,
    /// Reads a page of rows in descending order from the shard that contains the start of `range`. The page is empty if
    /// `range` extends beyond that shard, because the highest keys are then in another shard.
    ReadReversePage {
        /// The key range to read.
        range: KeyRange,
        /// Maximum number of rows to return.
        rows_max: u32,
        /// Approximate limit on the total size of the returned keys and values, in bytes.
        bytes_max: u32,
    },
    /// Requests the revision and the locked keys of each of the store's shards in the snapshot. The store also starts
    /// to record which keys change afterwards, for a continuous backup.
    ListShardRevisions,
    /// Lists the keys of one shard that changed between a revision and the snapshot.
    ListChangedKeys {
        /// The key range to list changes in.
        range: KeyRange,
        /// Only changes after this revision are listed.
        after: u64,
    },
    /// Lists the locked keys of the shard that contains the start of the range. The returned rows have no values.
    ListLockedKeys(KeyRange),
    /// Reads the given keys from the shard that contains the first of them. The page's `next_page_cursor` is the first
    /// key that was not read.
    ReadRows {
        /// The keys to read, in ascending order. Must not be empty.
        keys: Vec<Bytes>,
        /// Approximate limit on the total size of the returned keys and values, in bytes.
        bytes_max: u32,
    },
    /// Announces a snapshot that the scans of all nodes will share, and asks how long it is until the store would
    /// accept [`Self::PauseForSharedSnapshot`]. From then on, the store tells other requesters to reuse the shared
    /// snapshot with `CopySharedSnapshot`, instead of pausing writes again. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    AnnounceSharedSnapshot,
    /// Pauses writes for at most this long, to take a snapshot that the scans of all nodes share. A store holds a
    /// limited number of snapshots, and reserves one slot for a shared one. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    PauseForSharedSnapshot(Duration),
    /// Creates the requested snapshot from an existing shared snapshot (one that the scans of all nodes use). The new
    /// snapshot reuses the shared one's pinned read view, so writes need not be paused again. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    CopySharedSnapshot {
        /// The existing snapshot, shared by the scans of all nodes, whose pinned read view the new snapshot reuses.
        shared: ConsistentSnapshotId,
        /// Whether the requester is an administrator, for whom a store reserves the last of its limited snapshot slots.
        is_admin: bool,
    },
    /// Reads a page of keys without their values, in either order. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    ReadKeysPage {
        /// The key range to read.
        range: KeyRange,
        /// Maximum number of rows to return.
        rows_max: u32,
        /// Approximate limit on the total size of the returned keys, in bytes.
        bytes_max: u32,
        /// Whether to return the keys in descending order.
        is_reverse: bool,
    },
}

impl ConsistentSnapshotStep {
    /// Returns the request to read a page of `range` from a consistent snapshot, in the given `order`.
    pub fn page(range: KeyRange, rows_max: u32, bytes_max: u32, order: Order) -> ConsistentSnapshotStep {
        match order {
            Order::Ascending => ConsistentSnapshotStep::ReadPage { range, rows_max, bytes_max },
            Order::Descending => ConsistentSnapshotStep::ReadReversePage { range, rows_max, bytes_max },
        }
    }
}

/// A store's response to a [`ConsistentSnapshotStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsistentSnapshotReply {
    /// The store has paused its writes and pinned a read view of its data.
    WritesPaused,
    /// The key ranges of the shards that the store contributes to the snapshot.
    ShardViewRanges(Vec<KeyRange>),
    /// A page of rows from the snapshot.
    Page(ConsistentSnapshotPage),
    /// Response to `ReadCommittedWrites`: the transaction's unapplied writes, which are stored in its primary lock.
    /// Empty unless the transaction is committed as of the snapshot.
    CommittedWrites(KeysToUnlock),
    /// The store cannot execute the step at the moment, for the given reason.
    RetryLater(String),
    /// The store does not have this snapshot, or its part of the snapshot does not contain these keys.
    NotFound,
    /// The page contains a corrupt value that no replica can read.
    ValueLost(String),
    /// Response to [`ConsistentSnapshotStep::ListShardRevisions`].
    Revisions(StoreId, Incarnation, Vec<ShardViewRevision>),
    /// Response to [`ConsistentSnapshotStep::ListChangedKeys`].
    ChangedKeys(ChangedKeys),
    /// Response to [`ConsistentSnapshotStep::AnnounceSharedSnapshot`]: how long to wait before retrying, or zero if the
    /// store is ready to pause.
    RetryAfter(Duration),
    /// Response to [`ConsistentSnapshotStep::PauseWrites`]: the store refuses, because its next write pause is reserved
    /// for a shared snapshot, which serves the scans of all nodes. The requester must instead copy that snapshot with
    /// [`ConsistentSnapshotStep::CopySharedSnapshot`]. Sent only by a store that has received
    /// [`ConsistentSnapshotStep::AnnounceSharedSnapshot`].
    MustUseSharedSnapshot,
    /// A [`Self::Page`] together with its [`ConsistentSnapshotPage::ttl_base_unix_millis`], the Unix time from which
    /// the page's TTLs count. Shards record that time only from [`crate::types::ClusterVersion::RELEASE_0_2_0`] on, so
    /// an older build never receives this variant or [`Self::RevisionsWithTimes`].
    PageWithTimestamp(ConsistentSnapshotPage, u64),
    /// Like [`Self::Revisions`], but also carries the shards' TTL clock readings. Sent instead of it if any of the
    /// store's shards has a timestamp.
    RevisionsWithTimes(StoreId, Incarnation, Vec<ShardViewRevision>, Vec<ShardTtlClockReading>),
}

/// A consistent snapshot that the scans of several nodes share. It was started after the receiving node requested it,
/// so reading it is linearizable. That node must release it when done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSnapshot {
    /// The id of the snapshot.
    pub id: ConsistentSnapshotId,
    /// The parts of the snapshot that cover the requested keys: the key range of each, and the address of its store.
    pub shard_views: Vec<(KeyRange, String)>,
}

/// The revision and locks of one shard in a consistent snapshot. A continuous backup uses them as the starting point
/// for its next snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardViewRevision {
    /// The shard's key range.
    pub range: KeyRange,
    /// The shard's revision at the moment of the snapshot.
    pub revision: u64,
    /// The keys that are locked by a transaction. They can change without a new revision in this shard, because the
    /// transaction may commit through its primary lock in another shard.
    pub locked_keys: Vec<Bytes>,
    /// Set if `locked_keys` may be incomplete. It is the key from which a [`ConsistentSnapshotStep::ListLockedKeys`]
    /// request should continue the search for locks.
    pub more_locks_from: Option<Bytes>,
}

/// The reading of one shard's TTL clock in a consistent snapshot. A continuous backup uses it to compute the remaining
/// TTLs of keys that have not changed since an earlier snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardTtlClockReading {
    /// The shard whose TTL clock was read.
    pub shard: ShardId,
    /// The time on the shard's replicated clock, which measures TTLs, at the moment of the snapshot, in milliseconds.
    pub shard_time_millis: u64,
    /// The Unix time in milliseconds from which the shard's remaining TTLs count, as in
    /// [`ConsistentSnapshotPage::ttl_base_unix_millis`].
    pub ttl_base_unix_millis: u64,
}

/// A page of the keys that changed between a revision and a consistent snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKeys {
    /// The changed keys, in ascending order.
    pub keys: Vec<Bytes>,
    /// Ranges in which any key may have changed, because the range was deleted or the store has discarded its history.
    pub ranges: Vec<KeyRange>,
    /// The `after` revision with which to request the next page, or `None` if this page lists all changes up to the
    /// consistent snapshot.
    pub next_page_revision: Option<u64>,
}

/// A page of rows from one shard of a consistent snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistentSnapshotPage {
    /// The rows, in scan order.
    pub rows: Vec<ConsistentSnapshotRow>,
    /// The key at which the next page begins, or `None` at the end of the range. The key may lie in the next shard. See
    /// [`Order`] for its meaning in a descending scan.
    pub next_page_cursor: Option<Bytes>,
    /// The end key of the shard, or empty for the last shard.
    pub end: Bytes,
    /// The Unix time in milliseconds from which the remaining TTLs count. Not serialized with the page:
    /// [`ConsistentSnapshotReply::PageWithTimestamp`] carries it.
    #[serde(skip)]
    pub ttl_base_unix_millis: Option<u64>,
}

/// A row in a consistent snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistentSnapshotRow {
    /// The row's key.
    pub key: Bytes,
    /// The value and its remaining TTL in milliseconds, or `None` if the row has no value.
    pub value_and_ttl_millis: Option<(Bytes, Option<u64>)>,
    /// The transaction that holds a write lock on the key, and the version that the lock has reserved.
    pub write_lock: Option<(LockOwner, u64)>,
}
