//! Consensus, in the only module that uses raft-rs. A [`Group`] is one replica of a raft group, together with the state
//! [`Machine`] that its log drives. Shards and Prophet's metadata both run on it, so consensus is implemented only
//! once.
//!
//! A group is a plain value. `step` and `tick` take input, [`Group::ready`] fills a write batch and returns messages,
//! and [`Group::advance`] reports that the batch is committed.
//!
//! [`node`] owns the state of raft-rs, and `node/deviations.rs` lists each place where we deviate from raft-rs.
//!
//! Invariants:
//! - a message that depends on a write is sent only after that write is durable. The exception is a leader's appends
//!   (Raft thesis 10.2.1). Applied data need no sync of their own, because they can be replayed from the log;
//! - a group's data, applied index, membership and rolling hash change atomically, in one batch;
//! - a leader proposes to remove a voter only while a majority of the remaining voters is live;
//! - every proposal and read gets a result, at the latest when the role or term changes;
//! - a group starts with a truncated log and a durable membership. A new replica therefore starts from a snapshot, and
//!   never replays entries without knowing the membership.

mod group;
mod log;
mod node;
mod pending;
mod row;
mod windows;

use std::{fmt::Debug, time::Duration};

pub use group::{
    Group, GroupReady, LogDivergence, OutgoingRaftMessage, ReplicaStatus, SnapshotVerdict, TimestampedEntry,
};
pub(crate) use group::{PrefetchOutcome, keeps_live_majority};
pub use log::unapplied_commands;
pub use row::ApplyState;
use serde::{Serialize, de::DeserializeOwned};
pub(crate) use windows::{SEND_WINDOW_MIN, SendWindows};

use crate::{
    engine::{Batch, EngineError, View},
    types::{Epoch, KeyRange, Peer, ReplicaId, RowChange, Shard},
};

/// The index and term at which the log of a new group is truncated. The value is above zero so that a new replica needs
/// a snapshot, and cannot be built from log entries alone (TiKV's `RAFT_INIT_LOG_INDEX`).
pub const INITIAL_LOG_INDEX: u64 = 5;

/// The replicated state machine that a raft group's log drives.
pub trait Machine: Sized + Send + 'static {
    /// A replicated command.
    type Command: Serialize + DeserializeOwned + Debug;
    /// The result of applying a command, which is returned to its proposer.
    type Reply: Debug;
    /// A side effect of a command that the enclosing store must handle, such as a split. Every replica reports it.
    type Event: Debug;

    /// Loads the state machine from its metadata `row` and the data in `view`.
    fn open(row: &[u8], view: &View) -> Result<Self, EngineError>;

    /// Encodes the metadata row that [`Self::open`] reads. The row must be small, because it is written whenever
    /// entries are applied.
    fn encode_metadata(&self) -> Vec<u8>;

    /// Applies a committed command. Must be deterministic: the result depends only on the command and the batch.
    fn apply(&mut self, command: Self::Command, batch: &mut Batch) -> Result<Self::Reply, EngineError>;

    /// Resets the state machine to the metadata encoded in `row`, undoing the commands that were applied since then. If
    /// `is_repeated` is set, the caller will next apply the same commands again, with the same results, so the machine
    /// may keep its in-memory records of recent commits. Only a machine that stores user data needs to implement this.
    fn roll_back_to_metadata(&mut self, _row: &[u8], _is_repeated: bool) -> Result<(), EngineError> {
        unreachable!("only a state machine with user data is rolled back")
    }

    /// Removes the row of `key`, whose value is corrupt on every replica. The removal does not go through the log; see
    /// [`Group::discard_lost_value`].
    fn discard_corrupt_row(&mut self, _key: &[u8], _batch: &mut Batch) -> Result<(), EngineError> {
        unreachable!("only a state machine with a value log has corrupt values")
    }

    /// Returns the shard whose key range the encoded command would take over, as a merge does. The group applies such a
    /// command only after the store has confirmed with [`Group::allow_range_takeover`] that the range is free.
    fn shard_taken_over_by(&self, _command: &[u8]) -> Option<Shard> {
        None
    }

    /// Applies an encoded command that was logged in data format 6. The resulting state equals that of a replica which
    /// applied the command before migrating; see [`crate::migrate::format6`].
    fn apply_format6(&mut self, command: &[u8], batch: &mut Batch) -> Result<Self::Reply, EngineError> {
        self.apply(crate::wire::decode(command)?, batch)
    }

    /// Returns the membership change that `command` requests, if any.
    fn membership_change(command: &Self::Command) -> Option<MemberChange>;

    /// Returns how `command` uses existing rows, which determines how many commands may share a log entry. If it may
    /// use them in several ways, returns the most expensive one.
    fn row_access(_command: &Self::Command) -> CommandRowAccess {
        CommandRowAccess::ReplacesRow
    }

    /// Returns how many bytes of stored rows the applied commands have read since the last call. Called once after each
    /// raft entry is applied.
    fn take_bytes_read(&mut self) -> u64 {
        0
    }

    /// Returns whether a membership command took effect. The command is a no-op if another change was applied first.
    fn is_conf_change_accepted(reply: &Self::Reply) -> bool;

    /// Returns the store and role of `replica`, or `None` if it is not a member.
    fn peer(&self, replica: ReplicaId) -> Option<Peer>;

    /// Returns the epoch, which is the version of the membership and the key range.
    fn epoch(&self) -> Epoch;

    /// Returns the machine's key range, or `None` if the machine is not sharded, like Prophet's metadata.
    fn range(&self) -> Option<&KeyRange>;

    /// Drains the events that commands have produced since the last call.
    fn take_events(&mut self) -> Vec<Self::Event>;

    /// Drains the changes made to user keys since the last call. The simulator checks them.
    fn take_changes(&mut self) -> impl Iterator<Item = RowChange> {
        std::iter::empty()
    }

    /// Takes the key range that the last command deleted, if any. The simulator checks it.
    fn take_deleted_range(&mut self) -> Option<KeyRange> {
        None
    }

    /// Returns whether any command applied since the last call carried a timestamp from the leader that proposed it.
    fn take_timestamp_applied_flag(&mut self) -> bool {
        false
    }

    /// Encodes the payload of a raft snapshot from the data in `view`. `row` is the state machine's encoded metadata in
    /// that same view. Rows that are streamed separately are not part of the payload.
    fn snapshot(row: &[u8], view: &View) -> Result<Vec<u8>, EngineError>;

    /// Builds the machine from a payload of [`Self::snapshot`]. Rows that were streamed separately must already be
    /// stored.
    fn install_snapshot(snapshot: &[u8], batch: &mut Batch) -> Result<Self, EngineError>;

    /// Returns a hash of the data and the descriptor, which is equal on all replicas at the same applied index.
    fn data_hash(&self) -> u64;
}

/// How a command uses existing rows, which determines how many commands may share a log entry. An entry is applied in
/// one step, so its work must be bounded. The size of its commands is no such bound, because a small command may read a
/// large row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandRowAccess {
    /// The command reads a row, and then overwrites or deletes it. A large existing row is therefore read only once,
    /// however many such commands for its key share a log entry.
    ReplacesRow,
    /// The command reads the row but may leave it unchanged. Every such command in a raft entry may therefore read the
    /// same large row again.
    MayLeaveRowUnchanged,
    /// The command may copy the row's old value into the write batch or into the command's result. The copy stays in
    /// memory until the ready cycle ends.
    CopiesOldValue,
    /// The command carries the rows of another shard's state machine. It gets a log entry of its own, which may exceed
    /// `max-entry-bytes`.
    ImportsShardRows,
}

/// A change of a group's membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds the peer, or changes the role of an existing member.
    AddOrChangeRole(Peer),
    /// Removes the replica from the group.
    Remove(ReplicaId),
}

/// The result of a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposalOutcome<R> {
    /// The command was applied, and is durable on a quorum.
    Applied(R),
    /// The command was not applied and never will be, so it is safe to retry.
    Refused(RejectionReason),
    /// Leadership was lost after the command was appended to the log. The next leader may or may not commit it.
    Unknown,
}

/// The reason why a raft group rejected a proposal or a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RejectionReason {
    /// This replica is not the leader.
    #[error("not the leader")]
    NotLeader,
    /// Too many requests are pending, by count or by size.
    #[error("too many proposals or reads are waiting")]
    Overloaded,
    /// A leadership transfer is in progress.
    #[error("leadership is being handed over")]
    TransferringLeadership,
    /// The leader was asked to remove itself. Once removed, it could not tell the followers that the removal is
    /// committed.
    #[error("the leader does not remove itself")]
    LeaderRemovesItself,
    /// Another membership change is still pending.
    #[error("another membership change is in progress")]
    ChangePending,
    /// The command is larger than `max-entry-bytes`.
    #[error("larger than max-entry-bytes")]
    TooLarge,
    /// Removing the voter would leave the group without a live quorum.
    #[error("removing the voter would leave the group without a live majority")]
    WouldLoseQuorum,
}

/// The settings shared by all raft groups of a node.
#[derive(Debug, Clone)]
pub struct GroupConfig {
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// The minimum election timeout in ticks. Each replica picks a random timeout between this value and twice this
    /// value.
    pub election_ticks: usize,
    /// The maximum bytes of entries in one append message.
    pub max_size_per_msg: u64,
    /// The maximum number of in-flight append messages per follower.
    pub max_inflight_msgs: usize,
    /// The maximum bytes of client commands that are batched into one entry.
    pub proposal_batch_bytes_max: u64,
    /// The maximum size of one entry in bytes.
    pub max_entry_bytes: u64,
    /// The number of applied entries that log compaction retains.
    pub compact_threshold: u64,
    /// The number of applied entries to retain even though every replica has them.
    pub replicated_entries_to_keep: u64,
    /// The log size in bytes above which compaction retains fewer entries.
    pub compact_bytes: u64,
    /// The maximum number of pending proposals per group.
    pub pending_proposals_max: usize,
    /// The maximum number of pending reads per group.
    pub pending_reads_max: usize,
    /// The number of idle ticks after which a group quiesces. Zero disables quiescence.
    pub quiesce_after_ticks: u64,
    /// Whether a leader broadcasts each new commit index immediately. Otherwise followers learn it from the next append
    /// or heartbeat, which saves them one ready cycle per write.
    pub broadcasts_commit: bool,
    /// The duration of one tick.
    pub tick: Duration,
}

impl GroupConfig {
    /// Takes the raft settings from the node's configuration.
    pub fn new(config: &crate::config::Config) -> GroupConfig {
        GroupConfig {
            heartbeat_ticks: config.raft.heartbeat_ticks,
            election_ticks: config.raft.election_timeout_ticks,
            max_size_per_msg: config.raft.max_size_per_msg,
            max_inflight_msgs: config.raft.max_inflight_msgs,
            proposal_batch_bytes_max: config.raft.batch_bytes_max,
            max_entry_bytes: config.raft.max_entry_bytes,
            replicated_entries_to_keep: config.raft.raft_log.keep_replicated,
            compact_threshold: config.raft.raft_log.compact_threshold,
            compact_bytes: config.raft.raft_log.compact_bytes,
            pending_proposals_max: config.limits.proposals_pending_max,
            pending_reads_max: config.limits.reads_pending_max,
            quiesce_after_ticks: config.raft.quiet_after_ticks,
            broadcasts_commit: false,
            tick: config.raft.tick_interval,
        }
    }
}
