//! One replica of a raft group, as a state machine that its caller drives. `step` and `tick` take input, `ready`
//! returns output, and `advance` reports that the output's write batch is committed.

mod apply;
mod apply_queue;
mod arrivals;
mod cold;
mod compact;
mod fence;
mod flow;
mod fork;
mod hashes;
mod heartbeat_suppression;
mod invariants;
mod leader_change;
mod leadership;
mod leadership_checks;
mod majority;
mod messages;
mod peers;
mod quiescence;
mod quorum_loss;
mod ready_cycle;
mod rounds;
mod snapshot;
mod stall;
mod witness;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub(crate) use apply_queue::PrefetchOutcome;
use bytes::Bytes;
pub use fork::LogDivergence;
pub(crate) use majority::keeps_live_majority;
use protobuf::Message as _;
use raft::{
    StateRole,
    eraftpb::{
        ConfChange, ConfChangeType, ConfState, Entry, EntryType, Message, MessageType, Snapshot, SnapshotMetadata,
    },
};
pub use snapshot::SnapshotVerdict;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::{
    apply_queue::ApplyQueue, arrivals::AppendArrival, cold::LogPrefetchState, fence::ReadIndexFence,
    hashes::RecentStateHashes, leader_change::LeaderChange, peers::Peers, quiescence::Quiescence, rounds::QuorumCheck,
};
use super::{
    ApplyState, CommandRowAccess, GroupConfig, Machine, MemberChange, ProposalOutcome, RejectionReason,
    log::{EntryFetchRequest, Log},
    node::{APPLY_BYTES_MAX, Node},
    pending::{PendingReads, Proposals, RequestToken},
};
use crate::{
    engine::{Batch, CacheMiss, EngineError, ReadBlockingMode, Table, View, group_key, log_key_array},
    migrate::format6,
    planted,
    threshold::{Threshold, threshold},
    types::{Epoch, Incarnation, Instant, Peer, PeerRole, ReplicaId, Rng, Shard, ShardId, StoreId, TraceEvent},
    wire::{RaftMessage, decode, encode},
};

/// The size in bytes above which a message is sent over the separate channel for bulk data, so that it does not
/// delay heartbeats.
const BULK_MESSAGE_THRESHOLD_BYTES: Threshold<usize> = threshold!("bulk-message-bytes", 256 << 10);
/// The maximum number of commands in one raft entry that read an existing row without replacing it. A small command may
/// read a large row, so the size of an entry alone does not bound the work of applying it.
const ROW_READS_PER_ENTRY_MAX: Threshold<u32> = threshold!("entry-row-reads", 32);
/// The maximum number of replicas that are remembered as senders of raft messages although this replica's shard
/// descriptor does not list them. Their stores are remembered so that responses can be sent to them.
const UNKNOWN_SENDERS_MAX: Threshold<usize> = threshold!("unknown-senders", 64);
/// The number of election timeouts without progress after which a snapshot is considered lost and is resent.
const SNAPSHOT_STALL_ELECTION_TIMEOUTS: usize = 4;
/// Messages that are more than this many terms ahead are dropped, because no replica can have missed so many elections.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// An outgoing raft message, with instructions for sending it.
#[derive(Debug, Clone, PartialEq)]
pub struct OutgoingRaftMessage {
    /// The encoded raft-rs message, with its sender and receiver.
    pub message: RaftMessage,
    /// Whether to send the message over the separate channel for bulk data, so that it does not delay heartbeats.
    pub uses_bulk_channel: bool,
    /// Whether the message announces a snapshot. If so, the caller of [`Group::ready`] must read the snapshot's rows
    /// from the engine view underlying the batch that it passed in, so that they match the snapshot's index.
    pub is_snapshot: bool,
}

/// The output of one ready cycle of a group, that is, one call of [`Group::ready`].
///
/// `send_before_commit`, `ready_reads` and `refused_reads` may be handled before the batch is committed, and so may
/// `outcomes` if there are no events. Everything else must wait for the commit, which is durable unless the batch
/// [skips its sync](Batch::skip_sync).
#[derive(Debug)]
pub struct GroupReady<R, E> {
    /// Messages that may be sent before the batch is committed.
    pub send_before_commit: Vec<OutgoingRaftMessage>,
    /// Messages that must not be sent until the ready cycle's write batch is committed to the engine.
    pub send_after_commit: Vec<OutgoingRaftMessage>,
    /// The results of proposals. Applied entries are already durable on a quorum, so the results may be returned to
    /// clients before the ready cycle's write batch is committed. If `events` is not empty, they must wait for that
    /// commit: an entry such as a split has changed the shard, and the client's next request may depend on the new
    /// replicas.
    pub outcomes: Vec<(RequestToken, ProposalOutcome<R>)>,
    /// Reads that can now be served, from the engine view (read snapshot) on which this ready cycle's write batch is
    /// based.
    pub ready_reads: Vec<RequestToken>,
    /// Reads that were rejected.
    pub refused_reads: Vec<RequestToken>,
    /// The events that the state machine emitted while it applied entries. The store must handle them in the same write
    /// batch as those entries.
    pub events: Vec<E>,
    /// The last entry applied in this ready cycle that carried a proposal timestamp.
    pub last_timestamped_entry: Option<TimestampedEntry>,
    /// Trace events for the simulator and the metrics.
    pub trace_events: Vec<TraceEvent>,
}

/// The position of an applied entry that carried a proposal timestamp. An installed snapshot counts as such an entry.
#[derive(Clone, Copy, Debug)]
pub struct TimestampedEntry {
    /// The raft log index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
    /// Whether the entry is the last one covered by an installed snapshot.
    pub is_from_snapshot: bool,
}

impl<R, E> Default for GroupReady<R, E> {
    fn default() -> Self {
        Self {
            send_before_commit: Vec::new(),
            send_after_commit: Vec::new(),
            outcomes: Vec::new(),
            ready_reads: Vec::new(),
            refused_reads: Vec::new(),
            events: Vec::new(),
            last_timestamped_entry: None,
            trace_events: Vec::new(),
        }
    }
}

/// The state of a replica, for heartbeats and administrators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Whether this replica is the leader.
    pub is_leader: bool,
    /// The replica's current term.
    pub term: u64,
    /// The leader, or `ReplicaId::NONE` if none is known.
    pub leader: ReplicaId,
    /// Last applied index.
    pub applied: u64,
    /// On a leader: the replicas that respond promptly, were heard from recently, and need no compacted entries.
    pub caught_up_replicas: Vec<ReplicaId>,
    /// On a leader: the replicas that have not responded for an election timeout, and for how long. The time counts
    /// from this leader's election at the earliest.
    pub unresponsive_replicas: Vec<(ReplicaId, Duration)>,
}

/// A replica of a raft group, with the state machine that its log drives.
pub struct Group<M: Machine> {
    shard: ShardId,
    incarnation: Incarnation,
    config: GroupConfig,
    raft: Node,
    apply_state: ApplyState,
    machine: Option<M>,
    rng: Rng,
    /// The current randomized election timeout, in ticks.
    election_timeout_ticks: usize,
    /// The term and role as of the last call of [`Self::handle_role_change`].
    last_term_and_role: (u64, StateRole),
    proposals: Proposals,
    pending_reads: PendingReads,
    apply_queue: ApplyQueue,
    log_prefetch: LogPrefetchState,
    recent_state_hashes: RecentStateHashes,
    /// The size in bytes to which the next call of [`Self::ready`] must compact the log, to meet the store's budget for
    /// all its raft logs. `u64::MAX` means no limit.
    log_bytes_max: u64,
    /// The raft-rs `Ready` between `ready` and `advance`. Boxed because it makes up a third of a group's size and is
    /// needed only during a ready cycle.
    pending_ready: Option<Box<raft::Ready>>,
    /// Output produced between calls of [`Self::ready`], which the next call returns.
    next_ready: GroupReady<M::Reply, M::Event>,
    /// Senders that are not in the local descriptor. Their stores are remembered so that this replica can respond, even
    /// if it has no descriptor yet.
    unknown_senders: BTreeMap<ReplicaId, Peer>,
    /// The store's tick counter as of the last tick.
    ticks: u64,
    /// The time of the last tick, if there was one.
    now: Option<Instant>,
    /// The tick at which the role or term last changed.
    role_changed_tick: u64,
    leader_change: LeaderChange,
    /// The maximum bytes of entries that one ready cycle reads from disk for a lagging follower.
    log_read_bytes_max: u64,
    /// Whether this replica is a [`witness`]: it votes and appends entries, but does not apply them, because that would
    /// hit a corrupt page.
    is_witness: bool,
    /// On a follower: the highest index that every replica has, as last reported by the leader.
    fully_replicated_index: u64,
    /// The commit index last reported in a [`TraceEvent::Committed`].
    last_traced_commit_index: u64,
    /// Whether a replica has joined, reconnected or received a snapshot since the last call of
    /// [`Self::take_has_new_follower`].
    has_new_follower: bool,
    /// Whether this replica has [stopped participating](Self::leave_group) in its group, for a recovery from quorum
    /// loss or because its log has diverged. If so, it ignores messages and does not campaign.
    has_left_group: bool,
    /// Whether the simulator is checking this group's trace events.
    is_observed_by_simulator: bool,
    /// On a follower: when the last two appends arrived, and up to which entry they reached. Oldest first.
    recent_append_arrivals: [AppendArrival; 2],
    /// The lowest entry index received in any append since this replica was opened.
    lowest_received_log_index: u64,
    /// The epoch, leader and term as of the last call of [`Self::take_has_route_changed`].
    reported_leadership: Option<(Epoch, ReplicaId, u64)>,
    log_growth: heartbeat_suppression::LogGrowthTracker,
    peers: Peers,
    read_index_fence: ReadIndexFence,
    log_fork_check: fork::LogForkCheck,
    /// Snapshot messages that raft-rs has created without content. The next call of [`Self::ready`] fills them in from
    /// the stored state.
    snapshot_messages_awaiting_data: Vec<Message>,
    quorum_check: QuorumCheck,
    quiescence: Quiescence,
}

impl<M: Machine> Group<M> {
    /// Writes the initial state of a replica in a new group: a truncated log, the membership `peers`, and the metadata
    /// of `machine`.
    pub fn write_initial_state(
        shard: ShardId,
        replica: ReplicaId,
        peers: &[Peer],
        machine: &M,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        ApplyState::initial(replica, peers, machine.encode_metadata()).write(shard, batch);
        Log::write_initial_state(shard, batch)
    }

    /// Writes the state of an empty replica that waits for a snapshot. `conf_ver_at_creation` is the `conf_ver` of the
    /// leader or candidate whose message created the replica.
    pub fn write_uninitialised(shard: ShardId, replica: ReplicaId, conf_ver_at_creation: u64, batch: &mut Batch) {
        ApplyState::uninitialised(replica, conf_ver_at_creation).write(shard, batch);
    }

    /// Deletes the replica's log, hard state and apply state. The store deletes the state machine's data.
    pub fn erase(&self, batch: &mut Batch) {
        self.raft.store().erase(batch);
        batch.delete(Table::Group, group_key(self.shard));
    }

    /// Deletes the log, hard state and apply state of a replica that cannot be opened.
    pub fn erase_unopened(shard: ShardId, batch: &mut Batch) -> Result<(), EngineError> {
        Log::erase_without_opening(shard, batch)?;
        batch.delete(Table::Group, group_key(shard));
        Ok(())
    }

    /// Limits the bytes of log entries that the next call of [`Self::ready`] reads from disk for a lagging follower.
    pub fn limit_log_reads(&mut self, bytes: u64) {
        self.log_read_bytes_max = bytes;
    }

    /// Limits the bytes of existing rows that the next call of [`Self::ready`] reads while applying entries. The last
    /// entry may exceed the limit.
    pub(crate) fn limit_row_reads(&mut self, bytes: u64) {
        self.apply_queue.set_row_read_budget(bytes);
    }

    /// Returns how many bytes of the budget from [`Self::limit_row_reads`] are still unused.
    pub(crate) fn row_read_bytes_left(&self) -> u64 {
        self.apply_queue.row_read_bytes_left()
    }

    /// Returns the membership version (`conf_ver`) of the leader or candidate whose message created this replica.
    pub fn conf_ver_at_creation(&self) -> u64 {
        self.apply_state.conf_ver_at_creation
    }

    /// Returns the newest membership version (`conf_ver`) known to include this replica. Only a newer membership that
    /// excludes the replica may remove it.
    pub fn conf_ver(&self) -> u64 {
        let at_creation = self.apply_state.conf_ver_at_creation;
        let Some(machine) = &self.machine else { return at_creation };
        // Applying the replica's own removal has incremented `conf_ver`. In that case subtract one, to get the last
        // `conf_ver` in which the replica was a member.
        machine.epoch().conf_ver.saturating_sub(u64::from(!self.apply_state.is_member())).max(at_creation)
    }

    /// Returns the number of pending proposals and reads.
    pub fn pending_request_count(&self) -> usize {
        self.proposals.len() + self.pending_reads.len()
    }

    /// Returns the number of pending proposals and reads, plus the results that the next call of [`Self::ready`] has
    /// yet to report.
    pub fn unanswered_request_count(&self) -> usize {
        self.pending_request_count() + self.next_ready.outcomes.len() + self.next_ready.refused_reads.len()
    }

    /// Opens the replica of `shard` from `view`. `ticks` is the current value of the counter passed to [`Self::tick`].
    /// It is needed because the replica may become leader before its first tick, and must measure the silence of its
    /// followers from now.
    pub fn open(
        shard: ShardId,
        incarnation: Incarnation,
        config: GroupConfig,
        mut rng: Rng,
        ticks: u64,
        view: &View,
    ) -> Result<Group<M>, EngineError> {
        let apply_state = ApplyState::read(view, shard)?
            .ok_or_else(|| EngineError::CorruptRow(format!("{shard}: the apply state is missing")))?;
        let machine =
            if apply_state.is_initialised() { Some(M::open(&apply_state.machine_metadata, view)?) } else { None };
        planted!(ApplyTwice if apply_state.applied > apply_state.truncated_index, let apply_state = ApplyState { applied: apply_state.applied - 1, ..apply_state });
        let log = Log::open(shard, &apply_state, view)?;
        // After any restart, the data directory may be one that was restored from a volume snapshot. Only the node's
        // first start rules that out.
        let may_be_restored = incarnation.number() > 1;
        let raft = Node::open(&config, &apply_state, log, may_be_restored)
            .map_err(|error| EngineError::CorruptRow(format!("{shard}: {error}")))?;
        let election_timeout_ticks = random_election_ticks(&mut rng, config.election_ticks);
        let last_term_and_role = (raft.term, raft.state);
        let mut next_ready = GroupReady::default();
        let replica = apply_state.replica;
        let index = apply_state.applied;
        let rolling_hash = apply_state.rolling_hash;
        let (term, vote) = raft.store().term_and_vote();
        next_ready.trace_events.push(TraceEvent::ReplicaOpened { shard, replica, index, rolling_hash, term, vote });
        let index = raft.raft_log.last_index();
        let term = raft.raft_log.last_term();
        next_ready.trace_events.push(TraceEvent::LogPersisted { shard, replica, index, term, is_new: false });
        Ok(Group {
            shard,
            incarnation,
            config,
            raft,
            apply_state,
            machine,
            rng,
            election_timeout_ticks,
            last_term_and_role,
            proposals: Proposals::default(),
            pending_reads: PendingReads::default(),
            apply_queue: ApplyQueue::new(),
            log_prefetch: LogPrefetchState::Idle,
            recent_state_hashes: RecentStateHashes::default(),
            log_bytes_max: u64::MAX,
            pending_ready: None,
            next_ready,
            unknown_senders: BTreeMap::new(),
            ticks,
            now: None,
            role_changed_tick: ticks,
            leader_change: LeaderChange::default(),
            log_read_bytes_max: u64::MAX,
            is_witness: false,
            fully_replicated_index: 0,
            last_traced_commit_index: 0,
            has_new_follower: false,
            recent_append_arrivals: Default::default(),
            lowest_received_log_index: u64::MAX,
            reported_leadership: None,
            log_growth: heartbeat_suppression::LogGrowthTracker::default(),
            peers: Peers::default(),
            read_index_fence: ReadIndexFence::default(),
            log_fork_check: fork::LogForkCheck::default(),
            snapshot_messages_awaiting_data: Vec::new(),
            quorum_check: QuorumCheck::default(),
            quiescence: Quiescence::default(),
            has_left_group: false,
            is_observed_by_simulator: true,
        })
    }

    /// Returns this replica's id.
    pub fn replica(&self) -> ReplicaId {
        self.apply_state.replica
    }

    /// Returns the state machine, or `None` before the first snapshot.
    pub fn machine(&self) -> Option<&M> {
        self.machine.as_ref()
    }

    /// Returns the applied index and the state machine, or `None` before the first snapshot.
    pub(crate) fn applied_index_and_machine(&self) -> Option<(u64, &M)> {
        Some((self.apply_state.applied, self.machine.as_ref()?))
    }

    /// Sets whether the simulator observes this group. If not, trace events omit the details that only its checks need.
    pub(crate) fn set_observed_by_simulator(&mut self, is_observed: bool) {
        self.is_observed_by_simulator = is_observed;
    }

    /// Returns the state machine mutably. The caller may use this only to take out local data that is not replicated,
    /// and must not change the replicated state.
    pub(crate) fn machine_mut(&mut self) -> Option<&mut M> {
        self.machine.as_mut()
    }

    /// If the next committed entry waits for a key range to become free, as a merge does, returns the shard whose range
    /// the entry takes over. The replica applies nothing until the store calls [`Self::allow_range_takeover`].
    pub(crate) fn shard_to_take_over(&self) -> Option<&Shard> {
        // Ignore a waiting merge entry if raft-rs has just accepted a snapshot. The snapshot covers that entry, and the
        // snapshot's rows already occupy the merged key range.
        self.apply_queue.shard_to_take_over().filter(|_| self.raft.snap().is_none())
    }

    /// Allows the next call of [`Self::ready`] to apply the entry that takes over the key range of
    /// [`Self::shard_to_take_over`]. The caller guarantees that the range is free during that call.
    pub(crate) fn allow_range_takeover(&mut self) {
        self.apply_queue.allow_range_takeover();
    }

    /// Returns whether this replica has [stopped participating](Self::leave_group) in its group.
    pub(crate) fn has_left_group(&self) -> bool {
        self.has_left_group
    }

    /// Returns the ids of the voters in ascending order.
    pub fn voters(&self) -> Vec<ReplicaId> {
        let mut voters: Vec<_> = self.apply_state.voters.iter().copied().map(ReplicaId).collect();
        voters.sort();
        voters
    }

    /// On a leader: returns whether a replica has joined, reconnected or received a snapshot since the last call.
    pub fn take_has_new_follower(&mut self) -> bool {
        std::mem::take(&mut self.has_new_follower)
    }

    /// Returns whether the epoch, leader or term has changed since the last call.
    pub(crate) fn take_has_route_changed(&mut self) -> bool {
        let (leader, term) = self.leader_and_term();
        let current = self.machine.as_ref().map(|machine| (machine.epoch(), leader, term));
        std::mem::replace(&mut self.reported_leadership, current) != current
    }

    /// Returns the term and last index if this replica is the leader, has applied its whole log, and has no pending
    /// proposals.
    pub(crate) fn fully_applied_position(&self) -> Option<(u64, u64)> {
        let last = self.raft.raft_log.last_index();
        (self.is_leader() && self.apply_state.applied == last && self.proposals.len() == 0)
            .then_some((self.raft.term, last))
    }

    /// Returns the current status of this replica.
    pub fn status(&self) -> ReplicaStatus {
        let raft = &self.raft;
        let mut status = ReplicaStatus {
            is_leader: self.is_leader(),
            term: raft.term,
            leader: ReplicaId(raft.leader_id),
            applied: self.apply_state.applied,
            caught_up_replicas: Vec::new(),
            unresponsive_replicas: Vec::new(),
        };
        if status.is_leader {
            let last = raft.raft_log.last_index();
            let kept_from = self.compaction_limit(last, 1).max(self.raft.store().truncated_index());
            let mut ids: smallvec::SmallVec<u64, 8> = raft.prs().iter().map(|(id, _)| *id).collect();
            ids.sort_unstable();
            for id in ids {
                let progress = raft.prs().get(id).expect("the id comes from the progress tracker");
                let silent = self.silent_ticks(id);
                let is_silent = self.is_peer_unresponsive(id);
                let has_retained_entries =
                    progress.matched >= kept_from && progress.state != raft::ProgressState::Snapshot;
                let is_responsive = !is_silent && !self.is_peer_slow(id) && !self.peers.is_unreachable(id);
                if id == raft.id || has_retained_entries && is_responsive {
                    status.caught_up_replicas.push(ReplicaId(id));
                } else if is_silent {
                    status.unresponsive_replicas.push((ReplicaId(id), self.config.tick * silent as u32));
                }
            }
        }
        status
    }

    /// Advances the group's timers. `ticks` is the store's tick counter, which is needed because a quiesced group
    /// misses ticks. `lost_stores` contains the stores that have stopped responding.
    pub fn tick(&mut self, now: Instant, ticks: u64, lost_stores: &BTreeSet<StoreId>) {
        self.ticks = ticks;
        if self.now.replace(now).is_none() {
            self.pending_reads.reset_timers(now);
        }
        self.expire_leadership_checks();
        if self.quiescence.is_quiesced || self.has_left_group || self.witness_skips_tick() {
            return;
        }
        let timeout = if self.is_witness { 2 * self.config.election_ticks - 1 } else { self.election_timeout_ticks };
        self.raft.tick(timeout);
        self.suppress_heartbeats();
        self.retry_failover_election();
        self.retry_snapshots();
        self.probe_for_lost_appends();
        self.tick_heartbeat_rounds();
        self.resend_timeout_now();
        self.start_pending_transfer();
        self.handle_role_change();
        self.maybe_quiesce(lost_stores);
    }
}

/// Picks a random election timeout in `election_ticks..2 * election_ticks`.
pub(super) fn random_election_ticks(rng: &mut Rng, election_ticks: usize) -> usize {
    rng.between(election_ticks as u64, 2 * election_ticks as u64 - 1) as usize
}
