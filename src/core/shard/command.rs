//! The commands in a shard's raft log, and their results. The `encoding` module defines how commands are serialized.

use std::sync::Arc;

use bytes::Bytes;

use super::{ShardStats, WallClockBounds};
use crate::{
    types::{Epoch, KeyRange, Peer, ReplicaId, Shard, ShardId},
    wire::{BusyKey, FrozenShard, LockOwner, RangeReply, StaleSequenceNumber, TxnOp, TxnReply, Write, WriteResult},
};

/// A replicated command. Its encoding starts with a version byte. A replica stops at an unknown version instead of
/// skipping the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Write or delete a single key.
    Write(Write, ProposalContext),
    /// Add a learner, or promote a learner to a voter.
    ChangePeer {
        /// The shard's membership version at proposal time. The command is a no-op if the membership has changed since.
        conf_ver: u64,
        /// The peer, with its new role.
        peer: Peer,
    },
    /// Remove a replica from the shard.
    RemovePeer {
        /// The membership version on which the change is based. The command is a no-op if it is stale.
        conf_ver: u64,
        /// The replica to remove.
        replica: ReplicaId,
    },
    /// Prepare a split. From this entry on, each replica tracks the changes left of the split key, so that both halves
    /// will know their exact size.
    PrepareSplit {
        /// The shard's epoch version at proposal time. The command is a no-op if the range has changed since.
        epoch_version: u64,
        /// The first key of the right half.
        key: Bytes,
        /// The id of the new shard, which also identifies this prepared split.
        shard: ShardId,
    },
    /// Split the shard at the key of the last `PrepareSplit`. The shard keeps the left half.
    Split {
        /// The shard's epoch at proposal time. The command is a no-op if it is stale.
        epoch: Epoch,
        /// The id of the new shard.
        shard: ShardId,
        /// The new shard's replica ids, one for each peer of this shard, in the same order and on the same stores.
        replicas: Vec<ReplicaId>,
        /// The size and checksum of the rows left of the split key, as of the `PrepareSplit` entry.
        left: ShardStats,
        /// Whether an administrator requested the split, in which case no automatic merge removes the boundary.
        is_pinned: bool,
    },
    /// Remove the expired values of these keys, and their expired write ids (kept to deduplicate retries).
    RemoveExpired {
        /// The shard's epoch version at proposal time. The command is a no-op if the range has changed since.
        epoch_version: u64,
        /// The time on the shard's TTL clock when the command was proposed, in milliseconds.
        time: u64,
        /// The keys to check for expiry.
        keys: Vec<Bytes>,
    },
    /// A step of a transaction.
    Txn(Arc<TxnOp>, ProposalContext),
    /// Delete the part of a key range that lies within this shard.
    DeleteRange {
        /// The shard's epoch version at proposal time.
        epoch_version: u64,
        /// The range to delete. The leader ensures that it contains no locked key.
        range: KeyRange,
    },
    /// Physically remove the next batch of rows that range tombstones cover.
    SweepTombstones,
    /// Stop serving requests, and wait to be merged into the left neighbour.
    Freeze {
        /// The shard's epoch version at proposal time.
        epoch_version: u64,
        /// The shard's size and checksum when the proposer found it small enough to merge. The command is a no-op if
        /// they have changed.
        stats: ShardStats,
    },
    /// Merge in the right neighbour, which has stopped serving requests, by taking over its keys.
    AbsorbRightNeighbour {
        /// The state machine and rows of the right neighbour, which is frozen for the merge.
        right: Box<FrozenShard>,
        /// The time on the absorbing shard's clock when the command was proposed, in milliseconds. Zero if neither
        /// shard's clock has started.
        time: u64,
    },
    /// Pin the boundary at the shard's start key, so that no automatic merge removes it.
    PinStartBoundary {
        /// The shard's epoch version at proposal time.
        epoch_version: u64,
    },
    /// Record that all replicas of this shard have applied its last merge.
    ConfirmMerge {
        /// The epoch version that the last merge gave this shard.
        epoch_version: u64,
    },
    /// Raise the shard's revision, so that the high bits (the generation) of later key versions are at least
    /// `generation`. A restore from a backup uses this to avoid reusing versions.
    RaiseKeyVersionGeneration {
        /// The shard's epoch version at proposal time.
        epoch_version: u64,
        /// The new generation: the number that forms the high bits of the versions of all keys written from now on.
        generation: u64,
    },
    /// Advance the shard time, and record its offset from the voters' wall clocks.
    SetClock {
        /// The time on the shard's replicated clock, which measures TTLs, when the command was proposed, in
        /// milliseconds.
        time: u64,
        /// Whether the shard may have been unable to accept writes between the previous timestamp in its raft log and
        /// this command.
        ends_outage: bool,
        /// The voters' wall-clock time at proposal, if the leader has readings from a majority.
        wall: Option<WallClockBounds>,
    },
}

/// The context that a leader attaches to a proposed write, so that all replicas apply it identically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalContext {
    /// The shard's epoch version at proposal time. The command is a no-op if the range has changed since.
    pub epoch_version: u64,
    /// The maximum size in bytes of the value that results from the write, such as from an append. The limit is part of
    /// the raft entry so that all replicas apply the same one, even if their nodes are configured differently.
    pub value_bytes_max: u64,
    /// The shard time (the clock by which TTLs expire) at which the write was proposed. Zero unless the write [needs a
    /// timestamp](Write::needs_shard_time).
    pub shard_time_millis: u64,
}

impl ProposalContext {
    /// Creates the proposal context for a write that needs neither a timestamp nor a size check when it is applied.
    /// Unlike an append, such a write contains its entire new value, so the leader has already checked the size.
    pub fn without_time_or_size_limit(epoch_version: u64) -> ProposalContext {
        ProposalContext { epoch_version, value_bytes_max: u64::MAX, shard_time_millis: 0 }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The result of a single-key write. The second field is the shard time at which something in the row expires, if
    /// ever. The third is the key and expiry time of the overflow row that stores the write's id, if the id did not fit
    /// into the key's own row.
    Written(WriteResult, Option<u64>, Option<Box<(Bytes, u64)>>),
    /// A `PrepareSplit` command was applied.
    SplitPrepared,
    /// The command has removed the expired values and write ids of its keys. Lists those of its keys that still have
    /// something that expires later, each with that expiry in shard time.
    Expired(Vec<(Bytes, u64)>),
    /// Nothing changed, because the edit cannot be applied to the old value, or the new value would be too long.
    Invalid(String),
    /// The membership or the range changed. Contains the new descriptor.
    DescriptorChanged(Shard),
    /// Nothing changed, because the membership or range has changed since the proposal. Contains the current
    /// descriptor.
    StaleEpoch(Shard),
    /// Nothing changed, because the shard cannot guarantee right now that the write is applied only once. It detects
    /// retries by the write ids stored with the key, and either there is no room for another id, or the stored ids
    /// cannot be searched.
    KeyIsBusy(BusyKey),
    /// Nothing changed, because the client session may already have used this sequence number.
    StaleSequenceNumber(StaleSequenceNumber),
    /// Nothing changed, because a different request to the key has used the same `Idempotency-Key`.
    IdempotencyKeyReused,
    /// Nothing changed, because the given key is locked by the given transaction.
    Locked(Bytes, LockOwner),
    /// The result of a step of a transaction.
    TxnResult(Box<TxnCommandResult>),
    /// Nothing changed, because earlier transactions in the same log entry have reached the limit on the bytes of rows
    /// that one entry may read and rewrite.
    EntryRowBudgetExceeded,
    /// A range deletion has deleted the keys from the start of its range up to `end`.
    RangeDeleted {
        /// The exclusive end of the deleted range.
        end: Bytes,
        /// Whether `end` is also the end of the shard's range.
        is_at_boundary: bool,
    },
    /// The result of `AbsorbRightNeighbour`, which merges the right neighbour into this shard, or of
    /// `RaiseKeyVersionGeneration`.
    RangeOpResult(RangeReply),
    /// Nothing changed, for the given temporary reason. The request can be retried later.
    RetryLater(String),
    /// A command without a result, such as `SweepTombstones` or `SetClock`, was applied.
    Done,
}

/// The result of a transaction command, with the information that the leader needs to track locks and expiries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnCommandResult {
    /// The response to the sender of the command.
    pub response: TxnReply,
    /// The keys whose locks the command released.
    pub released_keys: Vec<Bytes>,
    /// The keys that the command has written or unlocked, and whose rows now hold something that expires, such as a
    /// value with a TTL. Each is paired with its expiry time on the shard's TTL clock.
    pub expiries: Vec<(Bytes, u64)>,
}
