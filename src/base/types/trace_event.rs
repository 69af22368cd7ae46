//! Trace events, with which the state machines report their own steps. The simulator hashes the events into its trace
//! and checks invariants on them. A production server uses a few for its metrics and console, and drops the rest.

use std::time::Duration;

use bytes::Bytes;

use super::{ClusterVersion, Epoch, Incarnation, Instant, KeyRange, ReplicaId, Shard, ShardId, StoreId};

/// An event that a state machine reports for the simulator's trace and checks, such as an election or an applied entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TraceEvent {
    /// A replica was opened from disk, or created. The fields hold its persisted state.
    ReplicaOpened {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica that was opened.
        replica: ReplicaId,
        /// The persisted applied index.
        index: u64,
        /// The rolling hash of all applied entries, as persisted with the applied index.
        rolling_hash: u64,
        /// The replica's persisted term.
        term: u64,
        /// The candidate that the replica voted for in `term`, or `ReplicaId::NONE` if it has not voted.
        vote: ReplicaId,
    },
    /// A vote is about to be persisted. [`TraceEvent::Voted`] follows once the vote is durable.
    VoteAboutToPersist {
        /// The shard that holds the election.
        shard: ShardId,
        /// The replica that votes.
        replica: ReplicaId,
    },
    /// A replica has persisted a new term or vote.
    Voted {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose term or vote changed.
        replica: ReplicaId,
        /// The replica's persisted term.
        term: u64,
        /// The candidate that the replica voted for in `term`, or zero if it has not voted.
        vote: ReplicaId,
    },
    /// A replica won an election.
    BecameLeader {
        /// The shard that held the election.
        shard: ShardId,
        /// The new leader.
        replica: ReplicaId,
        /// The term in which the replica was elected.
        term: u64,
    },
    /// A leader started to transfer its leadership.
    TransferringLeader {
        /// The shard whose leadership is transferred.
        shard: ShardId,
        /// The current leader.
        replica: ReplicaId,
        /// The target of the transfer.
        to: ReplicaId,
    },
    /// A leader stepped down because no round of its heartbeats was acknowledged in time.
    SteppedDown {
        /// The shard that lost its leader.
        shard: ShardId,
        /// The former leader.
        replica: ReplicaId,
        /// The term in which the replica was leader.
        term: u64,
    },
    /// A leader quiesced its idle raft group.
    Quiesced {
        /// The shard that was quiesced.
        shard: ShardId,
        /// The shard's leader.
        replica: ReplicaId,
    },
    /// A committed entry was applied.
    EntryApplied {
        /// The shard whose log contains the entry.
        shard: ShardId,
        /// The replica that applied the entry.
        replica: ReplicaId,
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// The rolling hash of all entries applied so far.
        rolling_hash: u64,
        /// The hash of the shard's data and descriptor after applying the entry.
        data_hash: u64,
    },
    /// A replica received a raft snapshot, and started to replace its data with it.
    InstallingSnapshot {
        /// The shard that the snapshot belongs to.
        shard: ShardId,
        /// The replica that installs the snapshot.
        replica: ReplicaId,
        /// The log index of the snapshot.
        index: u64,
    },
    /// A raft snapshot replaced the replica's data.
    SnapshotInstalled {
        /// The shard that the snapshot belongs to.
        shard: ShardId,
        /// The replica that installed the snapshot.
        replica: ReplicaId,
        /// The log index of the snapshot.
        index: u64,
        /// The rolling hash of all entries up to the snapshot's index.
        rolling_hash: u64,
        /// The hash of the shard's data and descriptor after the installation.
        data_hash: u64,
    },
    /// A chunk of an incoming raft snapshot was staged.
    ChunkStaged {
        /// The shard that the snapshot belongs to.
        shard: ShardId,
        /// The replica that receives the snapshot.
        replica: ReplicaId,
        /// The sequence number of the chunk within the snapshot.
        chunk: u32,
    },
    /// A membership change or a raft snapshot changed the replica's shard descriptor.
    DescriptorChanged {
        /// The replica whose descriptor changed.
        replica: ReplicaId,
        /// The replica's shard descriptor after the change.
        shard: Shard,
        /// The voters according to raft-rs, or `None` if the membership changed again in the same ready cycle of the
        /// store.
        voters: Option<Vec<ReplicaId>>,
    },
    /// A leader proposed a split of its shard.
    SplitProposed {
        /// The shard to be split.
        shard: ShardId,
    },
    /// A replica applied a split of its shard.
    Split {
        /// The replica that applied the split.
        replica: ReplicaId,
        /// The descriptor of the old shard after the split.
        left: Shard,
        /// The descriptor of the new shard, which owns the keys from the split point on.
        right: Shard,
        /// Whether the replica that applied the split is the leader of the shard that was split.
        is_leader: bool,
    },
    /// A replica was destroyed, leaving only a tombstone.
    ReplicaDestroyed {
        /// The shard that the replica belonged to.
        shard: ShardId,
        /// The replica that was destroyed.
        replica: ReplicaId,
    },
    /// Prophet's leader proposed to mark a store as `Down`.
    StoreDownProposed {
        /// The store to be marked as down.
        store: StoreId,
        /// How long the member that proposed to mark the store as down has been Prophet's leader, by its own clock.
        /// Only the leader receives heartbeats, so it cannot have observed the store's silence for longer than this.
        led_for: Duration,
    },
    /// A replica was quarantined, because its rows are unreadable or its state is inconsistent.
    Quarantined {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The quarantined replica, or `ReplicaId::NONE` if the row with its id is unreadable.
        replica: ReplicaId,
        /// The reason for the quarantine.
        reason: String,
    },
    /// A message arrived too late, twice or too early.
    StaleMessage {
        /// The shard that the message was addressed to.
        shard: ShardId,
        /// In which way the message was late, duplicated or early.
        kind: StaleMessageKind,
    },
    /// The counts of pending work in one component of a node. An idle, healthy node has none, so a count that persists
    /// indicates a leak.
    PendingWorkCounts {
        /// The component whose pending work is counted.
        component: NodeComponent,
        /// The name and count of each kind of pending work. Zero counts are omitted.
        counts: Vec<(&'static str, u64)>,
    },
    /// A Prophet operator finished, or was cancelled or replaced.
    OperatorEnded {
        /// The kind of operator.
        kind: &'static str,
        /// Whether the operator completed all its steps. Otherwise it was cancelled or replaced.
        is_done: bool,
    },
    /// A store received a request that requires a certain cluster version.
    ClusterVersionRequired {
        /// The cluster version that the request requires.
        version: ClusterVersion,
    },
    /// A decision, such as a new Prophet operator or a store's registration, with a description for the simulator's
    /// trace.
    Decision(DecisionKind, String),
    /// A disk operation of the storage engine.
    Disk(DiskEvent),
    /// A replica's raft log is durable up to its last entry.
    LogPersisted {
        /// The shard whose raft log was persisted.
        shard: ShardId,
        /// The replica that persisted the log.
        replica: ReplicaId,
        /// The index of the last entry in the raft log.
        index: u64,
        /// The term of the last entry in the raft log.
        term: u64,
        /// Whether the entry was just written, as opposed to found on disk when the replica was opened.
        is_new: bool,
    },
    /// A leader advanced its commit index to an entry of its own term. The proposals up to that entry can now be
    /// acknowledged.
    Committed {
        /// The shard whose commit index advanced.
        shard: ShardId,
        /// The replica id of the leader.
        replica: ReplicaId,
        /// The commit index.
        index: u64,
        /// The leader's term.
        term: u64,
        /// The voters, a quorum of which must have persisted the entry.
        voters: Vec<ReplicaId>,
    },
    /// A replica accepted a read request.
    ReadAccepted {
        /// The shard that is read.
        shard: ShardId,
        /// Identifies the read within its store.
        token: u64,
    },
    /// A replica responded to a read request.
    ReadServed {
        /// The shard that was read.
        shard: ShardId,
        /// The replica that served the read.
        replica: ReplicaId,
        /// Identifies the read within its store.
        token: u64,
        /// The applied index of the view from which the read was served.
        applied: u64,
    },
    /// A committed command changed the row of a key.
    RowChanged {
        /// The shard that owns the key.
        shard: ShardId,
        /// The replica that applied the command.
        replica: ReplicaId,
        /// The log index of the entry that contains the command.
        index: u64,
        /// The position of the command within the entry.
        command: u32,
        /// The number of earlier changes to this key by the same command. A command can change a key more than once,
        /// because pipelined writes are combined into one command.
        step: u32,
        /// The key, and its row before and after the change.
        change: RowChange,
    },
    /// A store keeps the rows of a former replica (an orphaned range) instead of deleting them, because it knows of no
    /// other copy of those rows.
    OrphanedRangeKept {
        /// The keys of the orphaned rows.
        range: KeyRange,
    },
    /// A replica that lost its quorum treats its whole log as committed. The latest writes to its keys may be lost.
    RecoveryForced {
        /// The key range of the recovered replica.
        range: KeyRange,
        /// The epoch of the recovered replica.
        epoch: Epoch,
    },
    /// Prophet's leader sent the list of users to a node.
    UserListSent {
        /// The term of Prophet's leader.
        term: u64,
        /// The applied index of Prophet's leader.
        applied: u64,
        /// The hash of the user list.
        hash: u64,
    },
    /// A node started to authorize requests with a new list of users.
    UserListApplied {
        /// The hash of the user list.
        hash: u64,
    },
    /// Prophet acknowledged an administrator's command.
    AdminCommandAcknowledged {
        /// A version of Prophet's [policy](crate::wire::ClusterPolicy) (its users, settings and drains). Every policy
        /// with this version or a higher one reflects the acknowledged command.
        stamp: u64,
    },
    /// A node has persisted its copy of the cluster [policy](crate::wire::ClusterPolicy), which it received from
    /// Prophet. The policy consists of the users, the cluster settings and the list of stores that are being drained.
    PolicyPersisted {
        /// The version of the persisted policy (users, settings and drains). A policy reflects every change that one
        /// with a lower version does.
        stamp: u64,
    },
    /// A node has persisted its fencing state: what it knows about each peer's data directory, in order to detect stale
    /// copies.
    FencingStatePersisted {
        /// The node's own incarnation, which identifies its current run.
        own: Incarnation,
        /// For each peer's data directory, the latest run of that peer from which the node has accepted messages.
        admitted: Vec<Incarnation>,
        /// The stores that the node knows to have permanently left the cluster.
        gone: Vec<StoreId>,
    },
    /// A committed command deleted all values in a range. The rows are removed later, with
    /// [`RowChangeCause::RangeTombstoneSweep`].
    RangeDeleted {
        /// The shard that owns the range.
        shard: ShardId,
        /// The replica that applied the command.
        replica: ReplicaId,
        /// The log index of the entry that contains the command.
        index: u64,
        /// The position of the command within the entry.
        command: u32,
        /// The epoch of the shard.
        epoch: Epoch,
        /// The deleted key range.
        range: KeyRange,
    },
    /// A replica applied the command that freezes its shard for a merge. The shard serves no requests from then on.
    ShardFrozen {
        /// The replica that applied the command.
        replica: ReplicaId,
        /// The descriptor of the frozen shard.
        shard: Shard,
    },
    /// A committed command merges `right` into `shard`, so this store destroys its replicas that held the keys of
    /// `right`.
    ShardMerging {
        /// The shard that takes over the keys of `right`.
        shard: ShardId,
        /// The descriptor of the frozen shard, which ceases to exist.
        right: Shard,
    },
    /// A replica applied a merge.
    Merged {
        /// The replica that applied the merge.
        replica: ReplicaId,
        /// The descriptor of the surviving shard after the merge.
        left: Shard,
        /// The last descriptor of the shard that was merged away.
        right: Shard,
        /// Whether the replica leads the surviving shard.
        is_leader: bool,
    },
    /// A store resumed writes after pausing them for a consistent snapshot. Times are on the store's own clock.
    WritesResumed {
        /// When the write pause began.
        since: Instant,
        /// How long the write pause lasted.
        duration: Duration,
    },
}

/// A change to the row of one key, as reported in a trace event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RowChange {
    /// The key whose row changed.
    pub key: Bytes,
    /// The epoch of the key's shard.
    pub epoch: Epoch,
    /// The time of the change on the shard's replicated clock, which measures TTLs, in milliseconds.
    pub shard_time_millis: u64,
    /// The kind of command that made the change.
    pub cause: RowChangeCause,
    /// The row before the change.
    pub before: TracedRowSummary,
    /// The row after the change.
    pub after: TracedRowSummary,
    /// Whether the key is locked after the change.
    pub is_locked: bool,
    /// The XXH3 hash of the value, if the change writes one. Only computed in simulations.
    pub value_hash: Option<u64>,
}

/// The category of a [`TraceEvent::Decision`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DecisionKind {
    /// Prophet started an operator that repairs a shard.
    RepairOperatorStart,
    /// Prophet started an operator for a purpose other than repair, such as balancing. Also used when Prophet tries to
    /// replan an administrator's command and finds that it no longer applies.
    Move,
    /// An operator finished or was cancelled.
    OperatorEnd,
    /// Any other decision, such as one about a store's state, a setting or a merge.
    Other,
}

/// The kind of command that changed a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RowChangeCause {
    /// A non-transactional write. If its condition fails, the value is unchanged, and the row only records the write's
    /// id to deduplicate retries.
    Write {
        /// The id by which retries of the write are deduplicated, if it has one.
        id: Option<[u8; 16]>,
        /// Whether the write's condition held, so that the write took effect.
        is_done: bool,
    },
    /// The removal of an expired value, or of write ids that no longer need to be remembered.
    Expiry,
    /// A lock was acquired, changed or released. The value is unchanged.
    Lock,
    /// A transaction changed the value, and released its lock on the key if it held one.
    Transaction {
        /// The transaction's write id, if the changed row stores it in order to deduplicate retries.
        id: Option<[u8; 16]>,
    },
    /// The physical removal of a value that has been invisible since a [`TraceEvent::RangeDeleted`].
    RangeTombstoneSweep,
    /// A merge moved the row here from another shard. Its timestamps are converted to this shard's clock, and
    /// everything else is unchanged.
    Merge,
}

/// A summary of a key's row. If the row does not exist, all fields are zero or `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TracedRowSummary {
    /// The hash of the key and the whole row.
    pub hash: u64,
    /// The combined size of the key and its value, in bytes.
    pub bytes: u64,
    /// The version of the key's value, if it has one.
    pub version: Option<u64>,
    /// The time on the shard's clock after which the value expires, if it has a TTL.
    pub expiry: Option<u64>,
}

impl TraceEvent {
    /// Returns whether the event takes effect before the store commits the write batch of the current ready cycle. The
    /// store sends some messages before that commit, so other nodes may already observe the effect of such an event.
    pub fn is_visible_before_batch_commit(&self) -> bool {
        matches!(
            self,
            TraceEvent::Committed { .. }
                | TraceEvent::ReadAccepted { .. }
                | TraceEvent::ReadServed { .. }
                | TraceEvent::RowChanged { .. }
                | TraceEvent::RangeDeleted { .. }
                | TraceEvent::ShardMerging { .. }
                | TraceEvent::RecoveryForced { .. }
                | TraceEvent::UserListSent { .. }
        )
    }

    /// Returns whether the event occurs for every read or write. Such events are too frequent for anything but the
    /// simulator's checks.
    pub fn is_per_request(&self) -> bool {
        matches!(
            self,
            TraceEvent::LogPersisted { .. }
                | TraceEvent::Committed { .. }
                | TraceEvent::ReadAccepted { .. }
                | TraceEvent::ReadServed { .. }
                | TraceEvent::RowChanged { .. }
        )
    }

    /// Returns the event to trace before the change that this event reports is committed to disk. Only a vote has one:
    /// `VoteAboutToPersist`.
    pub fn pre_commit_event(&self) -> Option<TraceEvent> {
        match *self {
            TraceEvent::Voted { shard, replica, vote, .. } if !vote.is_none() => {
                Some(TraceEvent::VoteAboutToPersist { shard, replica })
            }
            _ => None,
        }
    }
}

/// The ways in which a message can be stale, duplicated or premature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StaleMessageKind {
    /// A request for a different version of the shard's key range. The rejection carries the current routes.
    OutdatedRoute,
    /// A request that was already received, or that was sent before its sender restarted. It is dropped.
    Duplicate,
    /// A request whose sender has already timed out. It is rejected.
    SenderTimedOut,
    /// An operator step from Prophet that was based on an older membership of the shard. It is ignored.
    OutdatedOperatorStep,
    /// A message from a removed replica. The sender is notified of its removal.
    FromRemovedReplica,
    /// A message for a replica that this store has destroyed, or for an earlier replica of the same shard. It is
    /// dropped.
    ForDestroyedReplica,
    /// A message for a replica that does not exist yet. It is buffered, up to a limit.
    ReplicaNotCreatedYet,
}

/// A component of a node that reports counts of its pending work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeComponent {
    /// The store and its replicas.
    Store,
    /// RPCs to and from other nodes.
    Rpcs,
}

/// A trace event about a disk operation of the storage engine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DiskEvent {
    /// A batch was committed to disk.
    Committed {
        /// The size in bytes of all written keys and values, plus that of all deleted keys.
        bytes: u64,
    },
    /// The disk returned an error, so the node stops.
    Failed(String),
    /// A flush started to write a full WAL segment to the named data file.
    FlushStarted(&'static str),
    /// A flush finished: the rows of a WAL segment are now in the named data file, and were evicted from memory.
    Flushed(&'static str),
    /// A commit did not fit into the WAL, so it was written directly to the named data file, along with all rows in
    /// memory.
    CommitBypassedWal(&'static str),
    /// The node concluded that the value of this key is corrupt on all replicas.
    ValueLost(String),
}
