//! Requests between nodes about their disks: fetching copies of corrupt values, running scrubs, and reporting known
//! corruption.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{LeaderlessReplica, LockOwner};
use crate::types::{ShardId, StoreId};

/// A request to a store's node about the data on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskRequest {
    /// Fetches the row of `key` with the given hash from a replica of `shard`, to repair a corrupt value.
    FetchRowCopy {
        /// The shard that contains the key on the requesting store.
        shard: ShardId,
        /// The key of the corrupt value.
        key: Bytes,
        /// The hash that an intact copy must have, computed over the key and its row.
        hash: u64,
        /// The first bytes of the row whose value is corrupt. They contain the key's version.
        start: Bytes,
    },
    /// Requests the node's [`DiskReport`].
    GetDiskReport,
    /// Starts a scrub at full speed. The response is the node's [`DiskReport`].
    StartFullSpeedScrub,
    /// Discards the values that are [`RepairState::Lost`]. The response is the node's [`DiskReport`].
    DiscardLostValues,
    /// Requests the state hashes of all replicas on the store.
    GetReplicaHashes,
    /// Lists the store's orphaned ranges, which are rows that it has kept from former replicas.
    ListOrphanedRanges,
    /// Requests a page of the write locks in the store's replicas. Requires
    /// [`crate::types::ClusterVersion::RELEASE_0_2_0`].
    ListLocks {
        /// The first key of the page.
        from: Bytes,
    },
}

/// The response to a [`DiskRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskReply {
    /// The requested row.
    RowCopy(Bytes),
    /// The store has the requested row, but its copy is corrupt too.
    CopyIsCorrupt,
    /// The store does not have the requested row.
    NoRowCopy {
        /// The applied index of the store's replica: zero if it has no replica, and `u64::MAX` if the replica was
        /// merged into another shard.
        applied: u64,
        /// Whether the store has a row for the key whose hash differs from the requested one. That row is not
        /// necessarily newer, because stores may keep the same locked row in different encodings.
        has_other_row: bool,
    },
    /// The state of the node's disk.
    Report(Box<DiskReport>),
    /// The state hashes of each replica that has data.
    Hashes(Vec<ReplicaHashes>),
    /// The store's first [`LeaderlessReplica::PER_HEARTBEAT_MAX`] orphaned ranges (rows kept from former replicas), in
    /// key order.
    OrphanedRanges(Vec<LeaderlessReplica>),
    /// Response to [`DiskRequest::ListLocks`].
    Locks(LockPage),
}

/// A page of the keys on which transactions hold write locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPage {
    /// The locked keys in ascending order, each with the transaction that holds the lock.
    pub locks: Vec<(Bytes, LockOwner)>,
    /// The first key of the next page, or `None` on the last page.
    pub next_key: Option<Bytes>,
}

/// Hashes of a replica's state. All replicas of a shard must have the same hash at the same log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaHashes {
    /// The shard that the replica belongs to.
    pub shard: ShardId,
    /// Recent log indexes, each with the state hash after applying that entry.
    pub hashes_by_log_index: Vec<(u64, u64)>,
}

/// How full a store's disk is, ordered from least to most full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fullness {
    /// The disk has space for all writes.
    #[default]
    HasSpace,
    /// The only free space left is the reserve (`limits.disk-reserve`), which is kept for deletions.
    Full,
    /// The disk is so full that the store drops all incoming raft entries.
    DropsRaftEntries,
}

/// The state of the attempt to repair a corrupt value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RepairState {
    /// The search for an intact copy of the value continues: a replica that may have one has not responded yet, or
    /// still has to catch up with the log.
    SearchingForIntactCopy,
    /// Another replica has already overwritten the value. The newer row will arrive through the raft log or a snapshot.
    Superseded,
    /// All replicas have responded, and none has an intact copy.
    Lost,
    /// No replica has an intact copy of the value, and an administrator has asked to discard it.
    Discarded,
}

/// A node's report on the state of its disk: lack of space, corruption and scrub progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// The store on the reporting node.
    pub store: StoreId,
    /// Whether the disk is so full that the store drops the entries that leaders send.
    pub is_dropping_raft_entries: bool,
    /// The number of corrupt values that have not been repaired.
    pub corrupt_value_count: u64,
    /// The keys and repair states of the first few corrupt values, with lost values first.
    pub corrupt_keys: Vec<(Bytes, RepairState)>,
    /// The replicas that cannot apply their log because of a corrupt value: the shard and the key of each.
    pub stalled_shards: Vec<(ShardId, Bytes)>,
    /// The number of values repaired since the node started.
    pub repaired_value_count: u64,
    /// The error that revealed a corrupt file, if any.
    pub corrupt_file: Option<String>,
    /// Why the node's last attempt to quarantine its corrupt files and restart empty was refused, if it was.
    pub quarantine_refusal_reason: Option<String>,
    /// Whether the node is about to quarantine its files.
    pub is_quarantine_pending: bool,
    /// Whether the data directory contains corrupt files that were quarantined.
    pub has_quarantined_files: bool,
    /// The progress of the scrub started by [`DiskRequest::StartFullSpeedScrub`], if there has been one since the node
    /// started.
    pub verification: Option<VerificationProgress>,
}

/// The progress of a full-speed scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationProgress {
    /// The size of the keys and values read so far, in bytes.
    pub bytes_read: u64,
    /// The size of all keys and values when the scrub started, in bytes.
    pub bytes_total: u64,
    /// Whether the scrub has read everything.
    pub is_done: bool,
    /// The shards whose stored rows do not match the local replica's shard stats. These replicas are quarantined.
    pub mismatched_shards: Vec<ShardId>,
}
