//! Questions between nodes about their disks: copies of damaged values, scrubs, and the damage that is known.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Leaderless, LockOwner};
use crate::types::{ShardId, StoreId};

/// A request to a store's node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskRequest {
    /// The row of `key` with this hash, from a replica of `shard`.
    Copy {
        /// The shard that has the key at the asking store.
        shard: ShardId,
        /// The key.
        key: Bytes,
        /// The hash of key and row.
        hash: u64,
        /// The first bytes of the row, which have its version.
        start: Bytes,
    },
    /// The node's [`DiskReport`].
    Report,
    /// Begins a scrub at full speed, and answers with the report.
    Verify,
    /// Gives up the values that are [`Fate::Lost`], and answers with the report.
    Discard,
    /// The hashes of all replicas.
    Hashes,
    /// The rows that the store has kept of former replicas.
    Remnants,
    /// A page of the write locks in the store's replicas. Since [`crate::types::ClusterVersion::SAFE_DEFAULTS`].
    Locks {
        /// The first key of the page.
        from: Bytes,
    },
}

/// The answer to a [`DiskRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskReply {
    /// The row that was asked for.
    Copy(Bytes),
    /// The store has that row, and it is damaged there too.
    AlsoDamaged,
    /// The store lacks that row.
    NoCopy {
        /// The index that its replica has applied; zero if it has none, and the highest if that was merged.
        applied: u64,
        /// Whether it has another row of that key. Stores may keep the same locked row in different forms.
        has_other: bool,
    },
    /// The state of the node's disk.
    Report(Box<DiskReport>),
    /// For each replica with data.
    Hashes(Vec<ReplicaHashes>),
    /// The first [`Leaderless::MAX`] remnants, by their keys.
    Remnants(Vec<Leaderless>),
    /// The answer to [`DiskRequest::Locks`].
    Locks(LockPage),
}

/// Keys that transactions have locked for a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPage {
    /// Each key with its transaction, ascending.
    pub locks: Vec<(Bytes, LockOwner)>,
    /// The first key of the next page; `None` after the last one.
    pub next: Option<Bytes>,
}

/// Hashes of a replica's state, which are equal on all replicas of its shard at the same index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaHashes {
    /// The shard.
    pub shard: ShardId,
    /// Recent indexes of its log, each with the hash after that entry.
    pub hashes: Vec<(u64, u64)>,
}

/// The writes for which a store's disk has no space. Ascending by their number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fullness {
    /// It has space for all.
    #[default]
    HasSpace,
    /// Only its reserve is left, which is for deletions.
    Full,
    /// It drops all entries.
    DropsEntries,
}

/// The prospect of a damaged value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fate {
    /// A replica that may have a copy has not answered yet, or has yet to catch up.
    Sought,
    /// Another replica has replaced it. The log brings the newer row, or a snapshot does.
    Superseded,
    /// All replicas have answered, and none has a copy.
    Lost,
    /// It is lost, and an administrator has given it up.
    Discarded,
}

/// The state of a node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// Its store.
    pub store: StoreId,
    /// Whether the disk is so full that the store drops the entries of leaders.
    pub drops_entries: bool,
    /// The number of damaged values that are not repaired.
    pub damaged: u64,
    /// The keys of the first ones, the lost ones first.
    pub keys: Vec<(Bytes, Fate)>,
    /// The keys whose damaged values keep a replica from applying its log.
    pub stalls: Vec<(ShardId, Bytes)>,
    /// Values that were repaired since the node started.
    pub repaired: u64,
    /// The error that shows that a whole file is damaged, if there was one.
    pub damaged_file: Option<String>,
    /// The reason why the node has kept its damaged files, when it last wanted to give them up.
    pub obstacle: Option<String>,
    /// Whether the node is about to give its files up.
    pub is_leaving: bool,
    /// Whether the data folder has damaged files that were set aside.
    pub has_files_aside: bool,
    /// The scrub that [`DiskRequest::Verify`] has begun since the node started.
    pub verification: Option<Verification>,
}

/// The progress of a scrub at full speed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Bytes of keys and values that were read.
    pub bytes_read: u64,
    /// Bytes of all keys and values when it began.
    pub bytes_total: u64,
    /// Whether all is read.
    pub is_done: bool,
    /// The shards whose rows here are not those that their replica has counted. These replicas are quarantined.
    pub miscounted: Vec<ShardId>,
}
