//! One replica of one raft group, as a value: `step` and `tick` take input, `ready` gives output, `advance` confirms
//! it.

mod apply;
mod apply_queue;
mod arrivals;
mod busy;
mod cold;
mod compact;
mod direct;
mod fence;
mod flow;
mod fork;
mod hand_over;
mod hashes;
mod invariants;
mod leadership;
mod loss;
mod majority;
mod messages;
mod peers;
mod quiet;
mod rounds;
mod snapshot;
mod stall;
mod turn;
mod witness;

pub(crate) use apply_queue::Prefetch;
pub use fork::Fork;
pub(crate) use majority::keeps_live_majority;
pub use snapshot::SnapshotUse;

use self::{
    apply_queue::ApplyQueue, arrivals::Arrival, cold::ColdLog, fence::Fence, hand_over::HandOver, hashes::RecentHashes,
    peers::Peers, quiet::Quiescence, rounds::QuorumCheck,
};

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use protobuf::Message as _;
use raft::{
    StateRole,
    eraftpb::{
        ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType, Snapshot, SnapshotMetadata,
    },
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    GroupConfig, GroupRow, Machine, MemberChange, Outcome, Refused, RowUse,
    log::{Log, Wanted},
    node::{APPLY_BYTES_MAX, Node},
    pending::{Proposals, Reads, Token},
};
use crate::{
    engine::{Batch, EngineError, Miss, Patience, Table, View, entry_key, group_key},
    migrate::format6,
    planted,
    threshold::{Threshold, threshold},
    types::{Epoch, Fact, Incarnation, Instant, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId, StoreId},
    wire::{RaftMessage, decode, encode},
};

/// Bytes. A larger message goes over the bulk channel, so that it does not delay heartbeats.
const BULK_BYTES: Threshold<usize> = threshold!("bulk-message-bytes", 256 << 10);
/// An entry ends with so many commands that may read a row without replacing it.
const ROW_READS_MAX: Threshold<u32> = threshold!("entry-row-reads", 32);
/// Senders outside of the descriptor whose stores are remembered.
const STRANGERS_MAX: Threshold<usize> = threshold!("unknown-senders", 64);
/// A snapshot without progress for this many election time-outs is lost, and is sent again.
const SNAPSHOT_ELECTIONS: usize = 4;
/// No replica has missed more elections than this.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// A raft message and how to send it.
#[derive(Debug, Clone, PartialEq)]
pub struct Outgoing {
    /// raft-rs's message, with sender and receiver.
    pub message: RaftMessage,
    /// Whether it goes over the bulk channel.
    pub bulk: bool,
    /// Whether it announces a snapshot. The holder reads the rows from the view of this turn.
    pub is_snapshot: bool,
}

/// The output of a turn. `send_before_commit`, `reads` and `refused_reads` may leave before the batch is committed, and
/// so may `outcomes` if there are no events. All else must wait. The commit is durable unless the batch
/// [may be lost](Batch::skip_sync).
#[derive(Debug)]
pub struct GroupReady<R, E> {
    /// Messages that may leave before the batch is committed.
    pub send_before_commit: Vec<Outgoing>,
    /// Messages that must not leave before the batch is committed.
    pub send_after_commit: Vec<Outgoing>,
    /// Results of proposals. The log of a majority has what was applied, so the proposers may hear of it before the
    /// batch is committed. If there are events, the results wait for the commit.
    pub outcomes: Vec<(Token, Outcome<R>)>,
    /// Reads that can be answered from the batch's view.
    pub reads: Vec<Token>,
    /// Reads that are refused.
    pub refused_reads: Vec<Token>,
    /// Events for the store, to be handled in the same batch.
    pub events: Vec<E>,
    /// The last applied entry that had a time.
    pub timed: Option<Timed>,
    /// Facts for the simulator.
    pub facts: Vec<Fact>,
}

/// An applied entry that had a time. A snapshot counts as one.
#[derive(Clone, Copy, Debug)]
pub struct Timed {
    /// The index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
    /// Whether it is the last entry of a snapshot.
    pub is_snapshot: bool,
}

impl<R, E> Default for GroupReady<R, E> {
    fn default() -> Self {
        Self {
            send_before_commit: Vec::new(),
            send_after_commit: Vec::new(),
            outcomes: Vec::new(),
            reads: Vec::new(),
            refused_reads: Vec::new(),
            events: Vec::new(),
            timed: None,
            facts: Vec::new(),
        }
    }
}

/// The state of a replica, for heartbeats and administrators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Whether this replica leads.
    pub leads: bool,
    /// Its term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: ReplicaId,
    /// Last applied index.
    pub applied: u64,
    /// On a leader: replicas that were heard lately, answer in time, and lack no entry that is not in the log any more.
    pub caught_up: Vec<ReplicaId>,
    /// On a leader: replicas that have not answered for an election time-out, and for how long. Silence counts from
    /// this leader's election at the earliest.
    pub silent: Vec<(ReplicaId, Duration)>,
}

/// A replica of a raft group, with the state machine that its log drives.
pub struct Group<M: Machine> {
    shard: ShardId,
    incarnation: Incarnation,
    config: GroupConfig,
    raft: Node,
    row: GroupRow,
    machine: Option<M>,
    rng: Rng,
    election_ticks: usize,
    seen: (u64, StateRole),
    proposals: Proposals,
    reads: Reads,
    unapplied: ApplyQueue,
    cold_log: ColdLog,
    hashes: RecentHashes,
    /// The bytes of entries that the store's budget leaves to this log.
    log_bytes_max: u64,
    /// Boxed, since it is a third of a group, and needed only within a turn.
    outstanding: Option<Box<raft::Ready>>,
    /// Output that arose between turns.
    next_ready: GroupReady<M::Reply, M::Event>,
    /// Stores of replicas that sent a message, so that a replica without a descriptor can answer.
    heard: BTreeMap<ReplicaId, Peer>,
    /// Ticks of the store.
    ticks: u64,
    /// The time of the last tick, if there was one.
    now: Option<Instant>,
    /// The tick at which role or term changed last.
    changed_at: u64,
    hand_over: HandOver,
    /// Bytes of entries that a turn reads for one follower that lags.
    read_bytes_max: u64,
    /// See [`witness`].
    is_witness: bool,
    /// On a follower: the last index that every replica has, by its leader.
    heard_replicated: u64,
    /// The commit index of the last [`Fact::Committed`].
    reported_commit: u64,
    /// Whether a replica has joined, returned or got a snapshot since [`Self::take_has_newcomer`] was called.
    has_newcomer: bool,
    /// Whether it has [left](Self::leave) its group. Then it takes no messages, and does not campaign.
    has_left: bool,
    /// Whether the simulator checks its facts.
    has_observer: bool,
    /// On a follower: the last appends, the older one first.
    arrivals: [Arrival; 2],
    /// The lowest index in any append since this replica was opened.
    first_arrived: u64,
    /// Epoch, leader and term at the last call of [`Self::take_has_news`].
    reported: Option<(Epoch, ReplicaId, u64)>,
    growth: busy::Growth,
    peers: Peers,
    fence: Fence,
    fork_check: fork::ForkCheck,
    /// Snapshot messages whose content the next turn reads from its view.
    unfilled_snapshots: Vec<Message>,
    quorum: QuorumCheck,
    quiescence: Quiescence,
}

impl<M: Machine> Group<M> {
    /// Writes the first replica of a new group: truncated log, durable membership, and `machine` as its data.
    pub fn write_first(
        shard: ShardId,
        replica: ReplicaId,
        peers: &[Peer],
        machine: &M,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        GroupRow::first(replica, peers, machine.row()).write(shard, batch);
        Log::write_first(shard, batch)
    }

    /// Writes a replica that waits for a snapshot. `first_conf_ver` is the `conf_ver` of the leader or candidate that
    /// counts on it.
    pub fn write_uninitialised(shard: ShardId, replica: ReplicaId, first_conf_ver: u64, batch: &mut Batch) {
        GroupRow::uninitialised(replica, first_conf_ver).write(shard, batch);
    }

    /// Removes log, hard state and row of this replica. The store removes the machine's data.
    pub fn erase(&self, batch: &mut Batch) {
        self.raft.store().erase(batch);
        batch.delete(Table::Group, group_key(self.shard));
    }

    /// As [`Self::erase`], for a replica that cannot be opened.
    pub fn erase_unopened(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
        Log::erase_unopened(shard, batch)?;
        batch.delete(Table::Group, group_key(shard));
        Ok(())
    }

    /// Limits the entries that the next turn reads for followers that lag.
    pub fn limit_log_reads(&mut self, bytes: u64) {
        self.read_bytes_max = bytes;
    }

    /// Limits the old rows that the next turn reads to apply entries. The last entry may exceed the limit.
    pub(crate) fn limit_row_reads(&mut self, bytes: u64) {
        self.unapplied.limit_row_reads(bytes);
    }

    /// The part of [`Self::limit_row_reads`] that the turn has not used.
    pub(crate) fn row_bytes_left(&self) -> u64 {
        self.unapplied.row_bytes_left()
    }

    /// The `conf_ver` of the membership that first counted on this replica.
    pub fn first_conf_ver(&self) -> u64 {
        self.row.first_conf_ver
    }

    /// The newest membership that is known to have this replica. Only a newer one without it removes it.
    pub fn conf_ver(&self) -> u64 {
        let first = self.row.first_conf_ver;
        let Some(machine) = &self.machine else { return first };
        // The change that removed the replica made the number higher by one.
        machine.epoch().conf_ver.saturating_sub(u64::from(!self.row.is_member())).max(first)
    }

    /// The number of proposals and reads that wait for their result.
    pub fn waiting(&self) -> usize {
        self.proposals.len() + self.reads.len()
    }

    /// As [`Self::waiting`], with the results that the next turn will report.
    pub fn unanswered(&self) -> usize {
        self.waiting() + self.next_ready.outcomes.len() + self.next_ready.refused_reads.len()
    }

    /// Opens the replica of `shard` from `view`. `ticks` is the counter of [`Self::tick`]: the group may lead before
    /// its first tick, and must count the silence of its followers from now.
    pub fn open(
        shard: ShardId,
        incarnation: Incarnation,
        config: GroupConfig,
        mut rng: Rng,
        ticks: u64,
        view: &View,
    ) -> Result<Group<M>, EngineError> {
        let row =
            GroupRow::read(view, shard)?.ok_or_else(|| EngineError::Damaged(format!("{shard}: its row is missing")))?;
        let machine = if row.is_initialised() { Some(M::open(&row.machine, view)?) } else { None };
        planted!(ApplyTwice if row.applied > row.truncated, let row = GroupRow { applied: row.applied - 1, ..row });
        let log = Log::open(shard, &row, view)?;
        // A folder in its first run is no copy.
        let may_be_restored = incarnation.number() > 1;
        let raft = Node::open(&config, &row, log, may_be_restored)
            .map_err(|error| EngineError::Damaged(format!("{shard}: {error}")))?;
        let election_ticks = draw(&mut rng, config.election_ticks);
        let seen = (raft.term, raft.state);
        let mut next_ready = GroupReady::default();
        let (replica, index, rolling) = (row.replica, row.applied, row.rolling);
        let (term, vote) = raft.store().vote();
        next_ready.facts.push(Fact::Opened { shard, replica, index, rolling, term, vote });
        let (index, term) = (raft.raft_log.last_index(), raft.raft_log.last_term());
        next_ready.facts.push(Fact::Logged { shard, replica, index, term, is_new: false });
        Ok(Group {
            shard,
            incarnation,
            config,
            raft,
            row,
            machine,
            rng,
            election_ticks,
            seen,
            proposals: Proposals::default(),
            reads: Reads::default(),
            unapplied: ApplyQueue::new(),
            cold_log: ColdLog::No,
            hashes: RecentHashes::default(),
            log_bytes_max: u64::MAX,
            outstanding: None,
            next_ready,
            heard: BTreeMap::new(),
            ticks,
            now: None,
            changed_at: ticks,
            hand_over: HandOver::default(),
            read_bytes_max: u64::MAX,
            is_witness: false,
            heard_replicated: 0,
            reported_commit: 0,
            has_newcomer: false,
            arrivals: Default::default(),
            first_arrived: u64::MAX,
            reported: None,
            growth: busy::Growth::default(),
            peers: Peers::default(),
            fence: Fence::default(),
            fork_check: fork::ForkCheck::default(),
            unfilled_snapshots: Vec::new(),
            quorum: QuorumCheck::default(),
            quiescence: Quiescence::default(),
            has_left: false,
            has_observer: true,
        })
    }

    /// This replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.row.replica
    }

    /// The state machine; `None` before the first snapshot.
    pub fn machine(&self) -> Option<&M> {
        self.machine.as_ref()
    }

    /// The last applied index, and the state machine.
    pub(crate) fn applied_machine(&self) -> Option<(u64, &M)> {
        Some((self.row.applied, self.machine.as_ref()?))
    }

    /// Without an observer, its facts lack what only the simulator's checks need.
    pub(crate) fn set_has_observer(&mut self, has_observer: bool) {
        self.has_observer = has_observer;
    }

    /// The state machine, to take out what is not replicated.
    pub(crate) fn machine_mut(&mut self) -> Option<&mut M> {
        self.machine.as_mut()
    }

    /// The shard whose keys the next committed entry needs. The replica applies nothing meanwhile.
    pub(crate) fn claim(&self) -> Option<&Shard> {
        // A snapshot that raft has just taken covers that entry, and its rows lie at those keys already.
        self.unapplied.claim().filter(|_| self.raft.snap().is_none())
    }

    /// Those keys are free during the next turn.
    pub(crate) fn grant_claim(&mut self) {
        self.unapplied.grant_claim();
    }

    /// Whether it has [left](Self::leave) its group.
    pub(crate) fn has_left(&self) -> bool {
        self.has_left
    }

    /// The ids of the voters, ascending.
    pub fn voters(&self) -> Vec<ReplicaId> {
        let mut voters: Vec<_> = self.row.voters.iter().copied().map(ReplicaId).collect();
        voters.sort();
        voters
    }

    /// On a leader: whether a replica has joined, returned or got a snapshot since the last call.
    pub fn take_has_newcomer(&mut self) -> bool {
        std::mem::take(&mut self.has_newcomer)
    }

    /// Whether its epoch, leader or term has changed since the last call.
    pub(crate) fn take_has_news(&mut self) -> bool {
        let (leader, term) = self.leadership();
        let news = self.machine.as_ref().map(|machine| (machine.epoch(), leader, term));
        std::mem::replace(&mut self.reported, news) != news
    }

    /// The term and the last index of a leader that has applied its whole log, and has no proposal for it.
    pub(crate) fn applied_log(&self) -> Option<(u64, u64)> {
        let last = self.raft.raft_log.last_index();
        (self.leads() && self.row.applied == last && self.proposals.len() == 0).then_some((self.raft.term, last))
    }

    /// The state of this replica now.
    pub fn status(&self) -> Status {
        let raft = &self.raft;
        let mut status = Status {
            leads: self.leads(),
            term: raft.term,
            leader: ReplicaId(raft.leader_id),
            applied: self.row.applied,
            caught_up: Vec::new(),
            silent: Vec::new(),
        };
        if status.leads {
            let last = raft.raft_log.last_index();
            let kept_from = self.kept_behind(last, 1).max(self.raft.store().truncated());
            let mut ids: smallvec::SmallVec<u64, 8> = raft.prs().iter().map(|(id, _)| *id).collect();
            ids.sort_unstable();
            for id in ids {
                let progress = raft.prs().get(id).expect("listed just now");
                let (silent, is_silent) = (self.silence(id), self.is_silent(id));
                let is_near = progress.matched >= kept_from && progress.state != raft::ProgressState::Snapshot;
                let answers = !is_silent && !self.is_slow(id) && !self.peers.is_unreachable(id);
                if id == raft.id || is_near && answers {
                    status.caught_up.push(ReplicaId(id));
                } else if is_silent {
                    status.silent.push((ReplicaId(id), self.config.tick * silent as u32));
                }
            }
        }
        status
    }

    /// A tick. `ticks` is the store's counter, since a quiet group misses ticks; `lost` are the stores that have gone
    /// silent.
    pub fn tick(&mut self, now: Instant, ticks: u64, lost: &BTreeSet<StoreId>) {
        self.ticks = ticks;
        if self.now.replace(now).is_none() {
            self.reads.count_anew(now);
        }
        self.end_late_rounds();
        if self.quiescence.is_quiet || self.has_left || self.lets_others_campaign() {
            return;
        }
        let timeout = if self.is_witness { 2 * self.config.election_ticks - 1 } else { self.election_ticks };
        self.raft.tick(timeout);
        self.spare_heartbeats();
        self.ask_for_votes_in_turn();
        self.retry_snapshots();
        self.look_for_lost_appends();
        self.count_rounds();
        self.repeat_transfer();
        self.transfer_when_decided();
        self.notice_role_change();
        self.may_go_quiet(lost);
    }
}

pub(super) fn draw(rng: &mut Rng, election_ticks: usize) -> usize {
    rng.between(election_ticks as u64, 2 * election_ticks as u64 - 1) as usize
}
