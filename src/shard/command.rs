//! The commands in a shard's log, and their results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Sums;
use crate::{
    types::{Epoch, Peer, ReplicaId, Shard, ShardId},
    wire::{Change, Judged, Lifetime, Update, Updated, When, WriteId},
};

/// A replicated command. Its encoding carries a version byte; an unknown one stops the replica instead of being
/// skipped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Write a key.
    Set {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Remove a key.
    Delete {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The key.
        key: Bytes,
    },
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
    },
    /// Change a key if a condition holds.
    Write {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The key.
        key: Bytes,
        /// The condition.
        when: When,
        /// The change.
        change: Change,
    },
    /// Change a key, depending on its old value.
    Update {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The key.
        key: Bytes,
        /// The change.
        update: Update,
        /// Whether the result has the old value.
        wants_old: bool,
        /// Bytes of a value at the most. The nodes may be configured differently, so this is the proposer's limit.
        value_bytes_max: u64,
        /// The shard's time when a key with a limited lifetime was proposed, otherwise zero.
        time: u64,
    },
    /// Remove values of these keys whose lifetime is over, and writes that are to be forgotten.
    Expire {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
        /// The shard's time at the proposal.
        time: u64,
        /// The keys.
        keys: Vec<Bytes>,
    },
    /// Change a key if a condition holds, unless a copy of this write was applied before.
    WriteOnce {
        /// The version of the shard's epoch at the proposal; a split since then makes it stale.
        epoch_version: u64,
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
        /// The shard's time at the proposal.
        time: u64,
    },
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A data command was done, or a split is prepared.
    Written,
    /// The condition of a write was judged.
    Judged(Judged),
    /// The result of an update, with the old value; and the shard's time at which its row is due, if it ever is.
    Updated(Updated, Option<u64>),
    /// Rows that were due are changed or removed. Those that stay and will be due later, with the shard's time then.
    Expired(Vec<(Bytes, u64)>),
    /// Nothing changed, because the old value does not fit, or the new one would be too long.
    Invalid(String),
    /// Membership or range changed. The new descriptor.
    Changed(Shard),
    /// Nothing changed, because the proposer knew an older membership or range. The current descriptor.
    StaleEpoch(Shard),
    /// Nothing changed, because the key remembers as many writes as it can.
    KeyIsBusy(String),
}
