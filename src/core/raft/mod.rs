//! Consensus. This is the only module that uses raft-rs. A [`Group`] is a replica of a raft group with the [`Machine`]
//! that its log drives. Shards and Prophet's metadata both use it, so there is one place where consensus can be wrong.
//!
//! A group is a value: `step` and `tick` take input, [`Group::ready`] fills a batch and gives messages,
//! [`Group::advance`] confirms that the batch is committed.
//!
//! [`node`] owns raft-rs's state, and `node/deviations.rs` lists each place where we differ from it.
//!
//! Invariants:
//! - a message that depends on a write leaves after that write is durable. Only a leader's appends leave before (Raft
//!   thesis 10.2.1). Applied data need no sync of their own: the log has them;
//! - data, applied index, membership and rolling hash of a group change in one batch;
//! - a leader proposes the removal of a voter only while most of the others are live;
//! - each proposal and read gets a result, at the latest when role or term changes;
//! - a group starts from a truncated log and a durable membership. So a new replica starts from a snapshot, and never
//!   replays a membership that it does not know.

mod group;
mod log;
mod node;
mod pending;
mod row;
mod windows;

use std::{fmt::Debug, time::Duration};

use serde::{Serialize, de::DeserializeOwned};

pub(crate) use group::Prefetch;
pub(crate) use group::keeps_live_majority;
pub use group::{Fork, Group, GroupReady, Outgoing, SnapshotUse, Status, Timed};
pub use log::unapplied;
pub use row::GroupRow;
pub(crate) use windows::{WINDOW_MIN, Windows};

use crate::{
    engine::{Batch, EngineError, View},
    types::{Epoch, KeyRange, Peer, ReplicaId, RowChange, Shard},
};

/// Index and term at which the log of a new group is truncated. Above zero, so that no replica can be created from an
/// empty log by entries alone (TiKV's `RAFT_INIT_LOG_INDEX`).
pub const FIRST_INDEX: u64 = 5;

/// The state machine of a group.
pub trait Machine: Sized + Send + 'static {
    /// A replicated command.
    type Command: Serialize + DeserializeOwned + Debug;
    /// The result of a command, for its proposer.
    type Reply: Debug;
    /// The effect of a command on the store around the machine. Each replica reports it.
    type Event: Debug;

    /// Reads the machine from its row and its data.
    fn open(row: &[u8], view: &View) -> Result<Self, EngineError>;

    /// The row that [`Self::open`] reads. It is small, since each apply writes it.
    fn row(&self) -> Vec<u8>;

    /// Applies a committed command. The result depends on nothing but the command and the batch.
    fn apply(&mut self, command: Self::Command, batch: &mut Batch) -> Result<Self::Reply, EngineError>;

    /// Takes back the commands since it had this `row`. If it `is_repeated`, the same commands come next, with the
    /// same results. Only a machine with users' rows needs it.
    fn roll_back(&mut self, _row: &[u8], _is_repeated: bool) -> Result<(), EngineError> {
        unreachable!("it has no users' rows")
    }

    /// Removes the row of `key`, which no replica can read. This is no command, see [`Group::discard`].
    fn discard(&mut self, _key: &[u8], _batch: &mut Batch) -> Result<(), EngineError> {
        unreachable!("it has no long values")
    }

    /// The shard whose keys this encoded command would add to the machine. The group applies it only after
    /// [`Group::grant_claim`].
    fn claim(&self, _command: &[u8]) -> Option<Shard> {
        None
    }

    /// Applies an encoded command that a build of data format 6 has logged. The state afterwards is that of a replica
    /// which applied it before its migration, see [`crate::migrate::format6`].
    fn apply_format6(&mut self, command: &[u8], batch: &mut Batch) -> Result<Self::Reply, EngineError> {
        self.apply(crate::wire::decode(command)?, batch)
    }

    /// How the membership is to change, if this command changes it.
    fn membership(command: &Self::Command) -> Option<MemberChange>;

    /// The worst that the command may do with the rows that it finds.
    fn row_use(_command: &Self::Command) -> RowUse {
        RowUse::Replaces
    }

    /// Bytes of the rows that commands have read since the last call. Each entry ends with one.
    fn take_bytes_read(&mut self) -> u64 {
        0
    }

    /// Whether a membership command changed the membership. It is void if another change came first.
    fn accepted(reply: &Self::Reply) -> bool;

    /// The replica's store and role.
    fn peer(&self, replica: ReplicaId) -> Option<Peer>;

    /// The version of membership and range.
    fn epoch(&self) -> Epoch;

    /// Its keys; `None` where there is only one machine of its kind.
    fn range(&self) -> Option<&KeyRange>;

    /// Takes out the events since the last call.
    fn take_events(&mut self) -> Vec<Self::Event>;

    /// Takes out the changes of clients' keys since the last call, for the simulator's checks.
    fn take_changes(&mut self) -> impl Iterator<Item = RowChange> {
        std::iter::empty()
    }

    /// Takes out the range that the last command has deleted, for the simulator's checks.
    fn take_deleted_range(&mut self) -> Option<KeyRange> {
        None
    }

    /// Whether a command since the last call had the time of its proposal.
    fn take_is_timed(&mut self) -> bool {
        false
    }

    /// The content of a snapshot as of `view`, in which the machine's row is `row`. Where the rows travel on their own
    /// it is `row` alone.
    fn snapshot(row: &[u8], view: &View) -> Result<Vec<u8>, EngineError>;

    /// Becomes the machine that [`Self::snapshot`] described. Rows that travelled on their own are in place.
    fn install(snapshot: &[u8], batch: &mut Batch) -> Result<Self, EngineError>;

    /// A hash of data and descriptor, equal on all replicas at the same index.
    fn data_hash(&self) -> u64;
}

/// How a command uses the rows that it finds. A short command may find a long row, and an entry is applied as a whole.
/// So this decides how many commands share an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowUse {
    /// It replaces or removes the row, so all such commands of an entry read no more than the machine has.
    Replaces,
    /// It may leave the row as it is, and the next command reads it again.
    Reads,
    /// It may copy the old value into the batch or into its result, where it stays in memory until the turn ends.
    Copies,
    /// It brings the rows of another machine. It has an entry of its own, which may exceed `max-entry-bytes`.
    Brings,
}

/// A change of a group's membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Add this peer, or give it this role.
    Put(Peer),
    /// Remove this replica.
    Remove(ReplicaId),
}

/// The result of a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome<R> {
    /// It is applied, and durable on a majority.
    Applied(R),
    /// It did not happen and never will.
    Refused(Refused),
    /// It is in a log, and leadership was lost. The next leader may commit it or not.
    Unknown,
}

/// The reason why a proposal or a read was not taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// This replica does not lead.
    #[error("not the leader")]
    NotLeader,
    /// Too many requests wait, by number or by bytes.
    #[error("too many proposals or reads are waiting")]
    Overloaded,
    /// Leadership is being handed over.
    #[error("leadership is being handed over")]
    Transferring,
    /// A leader does not remove itself: afterwards it could not tell the others that the removal is committed.
    #[error("the leader does not remove itself")]
    IsLeader,
    /// Another membership change is under way.
    #[error("another membership change is under way")]
    ChangePending,
    /// One command is larger than `max-entry-bytes`.
    #[error("larger than max-entry-bytes")]
    TooLarge,
    /// Without this voter, too few of the others are live.
    #[error("the group needs that voter for a live majority")]
    NeededVoter,
}

/// The settings of all groups of a node.
#[derive(Debug, Clone)]
pub struct GroupConfig {
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks without a leader after which a follower campaigns. Each draws between this and twice this.
    pub election_ticks: usize,
    /// Bytes of entries in one append message.
    pub max_size_per_msg: u64,
    /// Append messages on the way to one follower.
    pub max_inflight_msgs: usize,
    /// Bytes of client commands that are batched into one entry.
    pub batch_bytes_max: u64,
    /// Bytes of one entry at the most.
    pub max_entry_bytes: u64,
    /// Entries that are kept behind the applied index.
    pub compact_threshold: u64,
    /// Applied entries that are kept of those that every replica has.
    pub keep_replicated: u64,
    /// Bytes of entries over which fewer are kept.
    pub compact_bytes: u64,
    /// Proposals that may wait in a group.
    pub proposals_max: usize,
    /// Reads that may wait in a group.
    pub reads_max: usize,
    /// Idle ticks after which a group goes quiet; zero is never.
    pub quiet_after_ticks: u64,
    /// Whether a leader sends each new commit index at once. Otherwise followers learn it with the next append or
    /// heartbeat, which saves them a turn for each write.
    pub sends_commits: bool,
    /// The length of a tick.
    pub tick: Duration,
}

impl GroupConfig {
    /// From the configuration file.
    pub fn new(config: &crate::config::Config) -> GroupConfig {
        GroupConfig {
            heartbeat_ticks: config.raft.heartbeat_ticks,
            election_ticks: config.raft.election_timeout_ticks,
            max_size_per_msg: config.raft.max_size_per_msg,
            max_inflight_msgs: config.raft.max_inflight_msgs,
            batch_bytes_max: config.raft.batch_bytes_max,
            max_entry_bytes: config.raft.max_entry_bytes,
            keep_replicated: config.raft.raft_log.keep_replicated,
            compact_threshold: config.raft.raft_log.compact_threshold,
            compact_bytes: config.raft.raft_log.compact_bytes,
            proposals_max: config.limits.proposals_pending_max,
            reads_max: config.limits.reads_pending_max,
            quiet_after_ticks: config.raft.quiet_after_ticks,
            sends_commits: false,
            tick: config.raft.tick_interval,
        }
    }
}
