//! Facts: reports of state machines on their own steps. The server drops them. The simulator hashes them into the trace
//! and checks its invariants on them.

use std::time::Duration;

use bytes::Bytes;

use super::{ClusterVersion, Epoch, Incarnation, Instant, KeyRange, ReplicaId, Shard, ShardId, StoreId};

/// A step of a raft group, or of a decision.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Fact {
    /// A replica was opened from disk, or created. The fields are as on disk.
    Opened {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The applied index that its disk knows.
        index: u64,
        /// The rolling hash that was stored with it.
        rolling: u64,
        /// Its durable term.
        term: u64,
        /// The replica that got its vote in that term, if any.
        vote: ReplicaId,
    },
    /// A vote is about to be committed. [`Fact::Voted`] follows when it is durable.
    Voting {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A new term or vote is durable.
    Voted {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// Its term.
        term: u64,
        /// The replica that got its vote in that term, if any.
        vote: ReplicaId,
    },
    /// A replica won an election.
    BecameLeader {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The term that it leads.
        term: u64,
    },
    /// A leader begins to transfer its leadership.
    Transferring {
        /// The group.
        shard: ShardId,
        /// The leader.
        replica: ReplicaId,
        /// The next leader.
        to: ReplicaId,
    },
    /// A leader steps down because no round of its heartbeats was answered in time.
    GaveUp {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The term that it led.
        term: u64,
    },
    /// A leader goes quiet.
    WentQuiet {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A committed entry was applied.
    Applied {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// The hash over all entries applied so far.
        rolling: u64,
        /// The hash of data and descriptor after the entry.
        data: u64,
    },
    /// A snapshot was received, and begins to replace the replica's data.
    Installing {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The snapshot's index.
        index: u64,
    },
    /// A snapshot replaced the replica's data.
    Installed {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The snapshot's index.
        index: u64,
        /// The rolling hash at that index.
        rolling: u64,
        /// The hash of data and descriptor.
        data: u64,
    },
    /// A chunk of a snapshot was staged.
    Staged {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The chunk's number.
        chunk: u32,
    },
    /// A membership change or a snapshot gave the replica another descriptor.
    Described {
        /// The replica.
        replica: ReplicaId,
        /// The new descriptor.
        shard: Shard,
        /// The voters of raft-rs; `None` if the membership has changed again in the same turn.
        voters: Option<Vec<ReplicaId>>,
    },
    /// A leader proposed a split of its shard.
    SplitProposed {
        /// The shard.
        shard: ShardId,
    },
    /// A replica applied a split of its shard.
    Split {
        /// The replica.
        replica: ReplicaId,
        /// The descriptor of the old shard after the split.
        left: Shard,
        /// The new shard, which has the keys to the right.
        right: Shard,
        /// Whether the replica leads the old shard.
        leads: bool,
    },
    /// A replica was destroyed. A tombstone is left of it.
    Destroyed {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Prophet's leader proposes that a store is Down.
    HeldDown {
        /// The store.
        store: StoreId,
        /// How long this member has led, by its own clock. It cannot have missed a store for longer.
        led_for: Duration,
    },
    /// A replica is out of service: its rows do not read, or it contradicted itself.
    Quarantined {
        /// The group.
        shard: ShardId,
        /// The replica; none if its row cannot be read.
        replica: ReplicaId,
        /// The reason.
        why: String,
    },
    /// A message came too late, twice or too early, and was handled by the rule for that.
    Stale {
        /// The shard of the message.
        shard: ShardId,
        /// The kind of message.
        what: Stale,
    },
    /// Counts of pending work in a part of a node. An idle healthy node has none. A count that stays is a leak.
    Unfinished {
        /// Which part: its replicas, or its calls to other nodes.
        part: Part,
        /// Names and counts, without zeros.
        counts: Vec<(&'static str, u64)>,
    },
    /// An operator of Prophet's ended.
    OperatorEnded {
        /// Its kind.
        kind: &'static str,
        /// Whether all its steps were done. Otherwise it was cancelled or replaced.
        is_done: bool,
    },
    /// A store got a request that only nodes with this version know.
    Uses {
        /// The version.
        version: ClusterVersion,
    },
    /// A decision worth a line in the trace, such as an operator of Prophet's or a store's registration.
    Decision(DecisionKind, String),
    /// An operation on a disk.
    Disk(DiskFact),
    /// The log of a replica is durable up to its last entry.
    Logged {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The index of the last entry.
        index: u64,
        /// Its term.
        term: u64,
        /// Whether the batch of this turn has the entry. Otherwise the replica was opened with it.
        is_new: bool,
    },
    /// A leader counts the entries up to one of its own term as committed, so their proposers are answered.
    Committed {
        /// The group.
        shard: ShardId,
        /// The leader.
        replica: ReplicaId,
        /// The commit index.
        index: u64,
        /// The leader's term.
        term: u64,
        /// The voters, of which a majority must have the entry.
        voters: Vec<ReplicaId>,
    },
    /// A replica has taken a read.
    ReadTaken {
        /// The group.
        shard: ShardId,
        /// Names the read within its store.
        token: u64,
    },
    /// A replica answers a read.
    ReadAnswered {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// Names the read within its store.
        token: u64,
        /// The applied index in the view that the answer comes from.
        applied: u64,
    },
    /// A committed command changes the row of a key.
    Wrote {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The index of the entry.
        index: u64,
        /// The number of the command within the entry.
        command: u32,
        /// The number of changes that this command has made to the key before. Those of a pipeline share a command.
        step: u32,
        /// The change.
        change: RowChange,
    },
    /// A store keeps rows that no replica of its own holds any longer, since it knows of no other copy.
    RemnantKept {
        /// Their keys.
        range: KeyRange,
    },
    /// A replica without a majority takes its whole log for committed. The last writes of its keys may be lost.
    Recovers {
        /// Its keys.
        range: KeyRange,
        /// Its epoch.
        epoch: Epoch,
    },
    /// Prophet's leader sends the list of users to a node.
    UsersSent {
        /// The term that it leads.
        term: u64,
        /// Its applied index.
        applied: u64,
        /// The hash of the list.
        hash: u64,
    },
    /// A node judges requests by this list of users from now on.
    UsersKnown {
        /// The hash of the list.
        hash: u64,
    },
    /// Prophet acknowledges a command of an administrator.
    PolicyDecided {
        /// Each policy with this stamp or a higher one has it.
        stamp: u64,
    },
    /// A node has a policy on its disk.
    PolicyKnown {
        /// Its stamp.
        stamp: u64,
    },
    /// A node has this memory of data folders on its disk.
    FoldersSaved {
        /// Its own incarnation.
        own: Incarnation,
        /// The last incarnation that it has admitted of each other folder.
        admitted: Vec<Incarnation>,
        /// The stores that it knows as gone.
        gone: Vec<StoreId>,
    },
    /// A committed command deletes all values of a range. Their rows change later, with [`Cause::Sweep`].
    RangeDeleted {
        /// The group.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The index of the entry.
        index: u64,
        /// The number of the command within the entry.
        command: u32,
        /// The epoch of the shard.
        epoch: Epoch,
        /// The keys.
        range: KeyRange,
    },
    /// A replica applied the command after which its shard serves nothing, and waits to be merged.
    Frozen {
        /// The replica.
        replica: ReplicaId,
        /// Its shard.
        shard: Shard,
    },
    /// A committed command merges `right` into another shard, so this store destroys the older owners of its keys.
    Absorbing {
        /// The shard that grows.
        shard: ShardId,
        /// The frozen shard, which ends.
        right: Shard,
    },
    /// A replica applied a merge.
    Merged {
        /// The replica.
        replica: ReplicaId,
        /// Its descriptor after the merge.
        left: Shard,
        /// The last descriptor of the shard that has ended.
        right: Shard,
        /// Whether the replica leads the grown shard.
        leads: bool,
    },
    /// A store takes writes again after its pause for a cut. The times are those of its own clock.
    Resumed {
        /// The beginning of the pause.
        since: Instant,
        /// Its length.
        lasted: Duration,
    },
}

/// The change of a key's row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RowChange {
    /// The key.
    pub key: Bytes,
    /// The epoch of its shard.
    pub epoch: Epoch,
    /// The time of its shard.
    pub time: u64,
    /// The command.
    pub cause: Cause,
    /// The row that the replica has found.
    pub before: RowState,
    /// The row that it leaves.
    pub after: RowState,
    /// Whether the key is locked after the change.
    pub is_locked: bool,
    /// The XXH3 hash of the value, if the change writes one. Only a simulation computes it.
    pub value_hash: Option<u64>,
}

/// What a [`Fact::Decision`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DecisionKind {
    /// An operator begins to repair a shard.
    Repair,
    /// An operator of another kind begins, or cannot begin again.
    Move,
    /// An operator has ended.
    OperatorEnd,
    /// Anything else, such as the state of a store, a setting or a merge.
    Other,
}

/// The command that changes a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// A write. If its condition does not hold, the row only remembers its id.
    Write {
        /// Its id, if it has one.
        id: Option<[u8; 16]>,
        /// Whether its condition holds.
        is_done: bool,
    },
    /// The removal of a value whose TTL is over, or of ids that are to be forgotten.
    Expiry,
    /// A lock is taken, changed or released. The content stays.
    Lock,
    /// A transaction changes the content, and releases the key if it has locked it.
    Transaction {
        /// The id that the key remembers for it, if there is one.
        id: Option<[u8; 16]>,
    },
    /// A value leaves its row that no request has found since [`Fact::RangeDeleted`].
    Sweep,
    /// A merge brings the row from another shard. Its times move to the clock of this one, and all else stays.
    Merge,
}

/// The row of a key. Without a row all is zero or `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RowState {
    /// The hash of the key and the whole row.
    pub hash: u64,
    /// Bytes of the key and its value.
    pub bytes: u64,
    /// The version of its value.
    pub version: Option<u64>,
    /// The time of the shard after which the value is removed.
    pub expiry: Option<u64>,
}

impl Fact {
    /// Whether it is true before the batch of its turn is committed, as a message that leaves then shows.
    pub fn is_early(&self) -> bool {
        matches!(
            self,
            Fact::Committed { .. }
                | Fact::ReadTaken { .. }
                | Fact::ReadAnswered { .. }
                | Fact::Wrote { .. }
                | Fact::RangeDeleted { .. }
                | Fact::Absorbing { .. }
                | Fact::Recovers { .. }
                | Fact::UsersSent { .. }
        )
    }

    /// Whether it comes with each read or write. Only checks have a use for so many.
    pub fn is_of_each_request(&self) -> bool {
        matches!(
            self,
            Fact::Logged { .. }
                | Fact::Committed { .. }
                | Fact::ReadTaken { .. }
                | Fact::ReadAnswered { .. }
                | Fact::Wrote { .. }
        )
    }

    /// The fact to report before the commit that makes this one true.
    pub fn before_commit(&self) -> Option<Fact> {
        match *self {
            Fact::Voted { shard, replica, vote, .. } if !vote.is_none() => Some(Fact::Voting { shard, replica }),
            _ => None,
        }
    }
}

/// A message that came at the wrong time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stale {
    /// A request for another version of the shard's range. The refusal has the new routes.
    Route,
    /// A request whose envelope came before, or is from an earlier incarnation of its sender. It is dropped.
    Duplicate,
    /// A request whose sender has stopped waiting. It is refused.
    Late,
    /// An order of Prophet for an older membership. It is void.
    Order,
    /// A message of a removed replica. The sender is notified of its removal.
    Removed,
    /// A message for a destroyed replica, or for one before it. It is dropped.
    Destroyed,
    /// A message for a replica that does not exist yet. It waits, within limits.
    Early,
}

/// A part of a node that counts what it has under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// The store.
    Store,
    /// Calls to other nodes, and of other nodes.
    Calls,
}

/// An operation on a disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DiskFact {
    /// A commit ended.
    Committed {
        /// Bytes of keys and values that were put, and of keys that were deleted.
        bytes: u64,
    },
    /// The disk gave an error; the node stops.
    Failed(String),
    /// A flush begins to write a full segment of the journal to this file.
    Flushing(&'static str),
    /// The flush has ended: the file has the rows, and they have left the memory.
    Flushed(&'static str),
    /// A commit wrote itself and all rows in memory to this file, since the journal had no space for it.
    WroteThrough(&'static str),
    /// The node takes the value of this key for damaged on all its replicas.
    ValueLost(String),
}
