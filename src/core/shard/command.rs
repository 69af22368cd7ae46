//! The commands in a shard's log, and their results. `encoding` has the encoding of commands.

use std::sync::Arc;

use bytes::Bytes;

use super::{Sums, WallTime};
use crate::{
    types::{Epoch, KeyRange, Peer, ReplicaId, Shard, ShardId},
    wire::{BusyKey, Frozen, LockOwner, RangeAnswer, StaleNumber, TxnAnswer, TxnOp, Write, Written},
};

/// A replicated command. Its encoding carries a version byte; an unknown one stops the replica instead of being
/// skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Change a key.
    Write(Write, Proposal),
    /// Add a replica, or change a learner to a voter.
    ChangePeer {
        /// The membership that the change was decided on.
        conf_ver: u64,
        /// The replica with the role that it is to have.
        peer: Peer,
    },
    /// Take a replica out.
    RemovePeer {
        /// The membership that the change was decided on.
        conf_ver: u64,
        /// The replica.
        replica: ReplicaId,
    },
    /// Prepare a split: from here on each replica counts the changes left of the key, so that both halves will know
    /// their exact size.
    PrepareSplit {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The first key of the right half.
        key: Bytes,
        /// The new shard. It names this preparation.
        shard: ShardId,
    },
    /// Split at the key of the last preparation. The shard keeps the left half.
    Split {
        /// The shard as the proposer knew it.
        epoch: Epoch,
        /// The new shard.
        shard: ShardId,
        /// Its replicas, one beside each replica of this shard, in the same order.
        replicas: Vec<ReplicaId>,
        /// The rows left of the key when the preparation was applied.
        left: Sums,
        /// Whether an administrator has asked for the split, so that no merge removes the boundary by itself.
        is_pinned: bool,
    },
    /// Remove values of these keys whose TTL is over, and writes that are to be forgotten.
    Expire {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The shard's time at the proposal.
        time: u64,
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// A step of a transaction.
    Txn(Arc<TxnOp>, Proposal),
    /// Delete the keys of a range, as far as the shard has them.
    DeleteRange {
        /// The version of the shard's epoch at the proposal.
        epoch_version: u64,
        /// The keys to delete, of which none is locked.
        range: KeyRange,
    },
    /// Remove a slice of the rows of deleted ranges.
    Sweep,
    /// Serve nothing more, and wait to be merged into the left neighbour.
    Freeze {
        /// The version of the shard's epoch at the proposal.
        epoch_version: u64,
        /// The rows that the proposer has found small enough.
        sums: Sums,
    },
    /// Take over the keys of the frozen right neighbour.
    Absorb {
        /// That shard.
        right: Box<Frozen>,
        /// This shard's time at the proposal; zero if neither has one.
        time: u64,
    },
    /// No merge removes the boundary at the shard's first key by itself.
    Pin {
        /// The version of the shard's epoch at the proposal.
        epoch_version: u64,
    },
    /// All members have applied the last merge.
    Confirm {
        /// The version of the shard's epoch after that merge.
        epoch_version: u64,
    },
    /// Give later writes versions of this generation or a later one.
    RaiseGeneration {
        /// The version of the shard's epoch at the proposal.
        epoch_version: u64,
        /// The high bits of a version.
        generation: u64,
    },
    /// Advance the shard's time, and relate it to the wall clocks.
    SetClock {
        /// The shard's time at the proposal.
        time: u64,
        /// Whether the shard may have been unable to take writes since the last time in its log.
        ends_outage: bool,
        /// The voters' wall clocks at the proposal, if the leader has heard a majority.
        wall: Option<WallTime>,
    },
}

/// The facts that a leader adds to a write, so that all replicas apply it alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The version of the shard's epoch at the proposal; a split since then makes it stale.
    pub epoch_version: u64,
    /// Bytes of a value that an edit makes, at the most. The nodes may be configured differently.
    pub value_bytes_max: u64,
    /// The shard's time at the proposal if [`Write::needs_time`], otherwise zero.
    pub time: u64,
}

impl Proposal {
    /// For a write that needs no time and brings its whole value, whose length the leader has checked.
    pub fn plain(epoch_version: u64) -> Proposal {
        Proposal { epoch_version, value_bytes_max: u64::MAX, time: 0 }
    }
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The result of a write, and the shard's time at which its row is due, if it ever is. Then the key and that time
    /// of the bucket that remembers its id.
    Written(Written, Option<u64>, Option<Box<(Bytes, u64)>>),
    /// A split is prepared.
    Prepared,
    /// Rows that were due are changed or removed. Those that stay and will be due later, with the shard's time then.
    Expired(Vec<(Bytes, u64)>),
    /// Nothing changed, because the old value does not fit, or the new one would be too long.
    Invalid(String),
    /// Membership or range changed. The new descriptor.
    Changed(Shard),
    /// Nothing changed, because the proposer knew an older membership or range. The current descriptor.
    StaleEpoch(Shard),
    /// Nothing changed, because the key remembers as many writes as it can.
    KeyIsBusy(BusyKey),
    /// Nothing changed, because the session may have used this number before.
    StaleNumber(StaleNumber),
    /// Nothing changed, because the key remembers another request with this `Idempotency-Key`.
    ReusedName,
    /// Nothing changed, because this key is locked by this transaction.
    Locked(Bytes, LockOwner),
    /// The result of a step of a transaction.
    Transacted(Box<Transacted>),
    /// Nothing changed, because earlier transactions in this entry have copied as many rows as one turn should.
    Crowded,
    /// The keys of a range are deleted up to this end.
    Deleted {
        /// The first key that stays.
        end: Bytes,
        /// Whether that is the end of the shard.
        is_at_boundary: bool,
    },
    /// The answer to an `Absorb` or a `RaiseGeneration`.
    Range(RangeAnswer),
    /// Nothing changed for this reason, which passes.
    Later(String),
    /// A command of the store's own is done.
    Done,
}

/// The result of a step of a transaction, with the facts that the shard's leader keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transacted {
    /// The answer for its sender.
    pub answer: TxnAnswer,
    /// The keys that are not locked any more.
    pub released: Vec<Bytes>,
    /// The written or released keys whose rows will be due, with the shard's time then.
    pub dues: Vec<(Bytes, u64)>,
}
