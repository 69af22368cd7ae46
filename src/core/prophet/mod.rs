//! Prophet places replicas and allocates ids, like TiKV's PD. A small raft group replicates the cluster metadata: ids,
//! stores, shards, members and settings. The group's leader also builds an in-memory view of the running cluster from
//! heartbeats, and makes all scheduling decisions.
//!
//! Like the store, Prophet is a plain state machine driven by `step`, `ready` and `advance`. The two interact only
//! through messages.
//!
//! Invariants:
//! - an id is allocated only once, and later ids are greater. Ids come from a replicated counter, and a leader
//!   allocates only ids that it has reserved itself;
//! - each command to a shard carries the epoch on which it was based, so a delayed command or one from a deposed leader
//!   is ignored;
//! - nothing is destroyed merely because Prophet does not know about it;
//! - every removal of a voter or a store passes the safety checks in `guard.rs`;
//! - decisions follow the replicated cluster settings, never the leader's own configuration file, except for the
//!   [`access`] rules;
//! - each leader starts with an empty view, and moves nothing until most stores have reported.

mod access;
mod activity;
mod addresses;
mod admin;
mod by_store;
pub mod checker;
pub mod cluster;
mod copysets;
mod decide;
mod guard;
mod health;
mod invariants;
mod io;
mod leader;
mod load;
mod locations;
mod members;
mod merges;
mod meta;
pub mod operator;
mod policy;
mod recovery;
mod removal;
mod replica_gc;
mod requests;
pub mod scheduler;
mod settings;
mod slow;
mod slow_detector;
mod successors;
mod survivor;
mod version;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use io::{Input, MemberExitReason, OutgoingMessage, ProphetConfig, ProphetReady, ProphetStatus, ReplyTicket};
pub use meta::{Command, MetaMachine, Reply};
#[doc(hidden)]
pub use removal::ESTABLISHED_CLUSTER_STORES_MIN;
pub use view::{ClusterView, StoreHeartbeatState, StoreLoad};

use self::leader::{LeaderSlot, LeaderState};
use crate::{
    config::ClusterSettings,
    engine::{Batch, EngineError, View},
    log, planted,
    probe::probe,
    raft::{Group, OutgoingRaftMessage, ProposalOutcome},
    threshold::{Threshold, threshold},
    types::{ClusterId, ClusterVersion, Incarnation, Instant, NodeToken, ReplicaId, Rng, ShardId, TraceEvent},
    wire::{JoinReply, LeaderlessReplica, MemberInfo, ProphetReply, RaftMessage, StoreHeartbeat},
};

/// Number of ids that a leader reserves from the replicated counter per proposal. Ids still unused when the leader
/// steps down are discarded.
const ID_BATCH_SIZE: Threshold<u64> = threshold!("reserved-ids", 1024);
/// How often the leader persists the latest store heartbeats, in store heartbeat intervals.
const STORE_HEARTBEAT_INTERVALS_PER_SAVE: u32 = 6;
/// How often the leader runs the schedulers and checks for unresponsive stores.
const SCHEDULE_INTERVAL: Duration = Duration::from_millis(100);

/// A request that is waiting for a proposal to be applied, or for a quorum to confirm the leadership.
enum PendingRequest {
    Register(ReplyTicket),
    /// A heartbeat from a store that is not in this member's metadata. A store exits if its heartbeat is rejected, so
    /// before rejecting it, this member has a quorum confirm that it is still the leader.
    HeartbeatFromUnknownStore(ReplyTicket, NodeToken, StoreHeartbeat, Vec<LeaderlessReplica>),
    PolicyRead(ReplyTicket, policy::PolicyQuery),
    Join(ReplyTicket, MemberInfo),
    /// Reserves a block of ids from the replicated counter, for this leader to allocate.
    ReserveIds,
    Admin(ReplyTicket),
    /// Adds, replaces or removes a user. The ticket is `None` when Prophet itself adds the first administrator.
    UserChange(Option<ReplyTicket>),
    /// Removes a member. The ticket is `Some` if an administrator requested the removal.
    RemoveMember(Option<ReplyTicket>, MemberInfo),
    /// A proposal made by Prophet itself, which needs no response.
    InternalProposal,
}

/// One member of Prophet's raft group.
pub struct Prophet {
    group: Group<MetaMachine>,
    incarnation: Incarnation,
    config: ProphetConfig,
    rng: Rng,
    address_cache: addresses::MemberAddressCache,
    leader_state: LeaderSlot,
    /// The requests that wait for a proposal or a leadership check, by the token that raft reports the outcome with.
    pending_requests: BTreeMap<u64, PendingRequest>,
    /// The counter that gives each raft proposal or leadership check its token, the key in `pending_requests`.
    last_proposal_token: u64,
    now: Instant,
    ticks: u64,
    next_scheduling_at: Instant,
    next_shard_patrol_at: Instant,
    /// Set while this member is rebuilding the group with itself as the only member, after a quorum loss or a restore.
    sole_member_recovery: Option<survivor::SoleMemberRecovery>,
    heartbeats_while_leaderless: survivor::LeaderlessHeartbeatLog,
    exit_reason: Option<MemberExitReason>,
    /// The messages and trace events collected for the next [`Self::ready`].
    next_ready: ProphetReady,
    /// Whether the next `advance` must advance the raft group, because `ready` has processed the group's ready state.
    needs_raft_advance: bool,
}

impl Prophet {
    /// Writes the initial state of a new cluster's first member, including the initial settings.
    pub fn write_bootstrap(
        cluster: ClusterId,
        founder: &MemberInfo,
        version: ClusterVersion,
        settings: ClusterSettings,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let machine = MetaMachine::bootstrap(cluster, founder, version, settings, batch);
        let peers = [meta::peer_of(founder)];
        Group::write_initial_state(ShardId::METADATA, founder.id, &peers, &machine, batch)
    }

    /// Writes the initial state of a member that has joined the group and is waiting for its first raft snapshot.
    pub fn write_new_member_state(id: ReplicaId, batch: &mut Batch) {
        Group::<MetaMachine>::write_uninitialised(ShardId::METADATA, id, 0, batch);
    }

    /// Erases the raft log of this node's Prophet member after the group has replaced that member. Must be written in
    /// the same batch as [`Self::write_new_member_state`].
    ///
    /// This is safe because Prophet's leader has admitted the node again, which shows that another copy of the cluster
    /// metadata exists. The first raft snapshot replaces the metadata rows.
    pub fn erase_replaced_member_log(batch: &mut Batch) -> Result<(), EngineError> {
        Group::<MetaMachine>::erase_unopened(ShardId::METADATA, batch)
    }

    /// Opens the member from its persisted state in `view`, and campaigns immediately if it is the only voter.
    pub fn open(
        now: Instant,
        incarnation: Incarnation,
        config: ProphetConfig,
        rng: Rng,
        view: &View,
    ) -> Result<Prophet, EngineError> {
        let mut prophet = Prophet::open_without_campaign(now, incarnation, config, rng, view)?;
        prophet.group.campaign_if_sole_voter();
        Ok(prophet)
    }

    /// Opens the member without campaigning, even if it is the only voter, so that the persisted log stays unchanged.
    pub fn open_without_campaign(
        now: Instant,
        incarnation: Incarnation,
        config: ProphetConfig,
        mut rng: Rng,
        view: &View,
    ) -> Result<Prophet, EngineError> {
        let group = Group::open(ShardId::METADATA, incarnation, config.raft_group.clone(), rng.fork(), 0, view)?;
        Ok(Prophet {
            group,
            incarnation,
            config,
            rng,
            address_cache: addresses::MemberAddressCache::default(),
            leader_state: LeaderSlot::default(),
            pending_requests: BTreeMap::new(),
            last_proposal_token: 1,
            now,
            ticks: 0,
            next_scheduling_at: Instant::default(),
            next_shard_patrol_at: Instant::default(),
            sole_member_recovery: None,
            heartbeats_while_leaderless: survivor::LeaderlessHeartbeatLog::new(now),
            exit_reason: None,
            next_ready: ProphetReady::default(),
            needs_raft_advance: false,
        })
    }

    /// Processes one input. Never blocks and never reads the disk.
    pub fn step(&mut self, now: Instant, input: Input) {
        self.now = self.now.max(now);
        // A sole voter is already the leader when it is opened, so create its leader state before handling the first
        // input.
        self.sync_leader_state();
        // Propose the first administrator before handling the input, so that no request can create another first user
        // ahead of it.
        self.add_first_admin();
        match input {
            Input::Tick => self.tick(),
            Input::Raft { cluster, from, message } => self.step_raft(cluster, from, message),
            Input::Request { ticket, node, request } => self.handle_request(ticket, node, request),
            Input::Join { ticket, request } => self.handle_join(ticket, request),
            Input::AddressAnnouncement { from, is_forwarded } => self.handle_address_announcement(from, is_forwarded),
            Input::MemberRemovedNotice(replica) => self.handle_removal_notice(replica, MemberExitReason::Removed),
            Input::MemberReplacedNotice(replica) => self.handle_removal_notice(replica, MemberExitReason::Replaced),
            Input::MessageFromForeignCluster(other) => self.handle_foreign_cluster(other),
            Input::TransferLeader => self.group.transfer_to_best_voter(),
            Input::RetryLeaderTransfer => _ = self.group.transfer_leadership_for_shutdown(),
        }
        self.sync_leader_state();
    }

    fn step_raft(&mut self, cluster: ClusterId, from: Option<Box<MemberInfo>>, message: RaftMessage) {
        let sender = message.from.replica;
        if let Some(meta) = self.cluster_metadata() {
            // Drop a message from another cluster. The transport checks this too, but may have accepted the message
            // before this node knew its own cluster id.
            if !cluster.is_none() && cluster != meta.cluster_id() {
                return;
            }
            if let Some(removed) = meta.removed_member(sender) {
                let address = from.map_or_else(|| removed.peer_address.clone(), |from| from.peer_address);
                return self.notify_removed_member(address, sender);
            }
        }
        if let Some(from) = from.filter(|from| from.id == sender) {
            self.record_member_addresses(*from);
        }
        self.group.step(message);
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.group.tick(self.now, self.ticks, &BTreeSet::new());
        self.sync_leader_state();
        self.announce_addresses_if_leaderless();
        if self.group.is_leader() && self.is_migrating() {
            self.finish_migration();
        } else if self.group.is_leader() {
            self.promote_members();
            self.reserve_ids_if_needed();
            self.save_heartbeats();
            if self.now >= self.next_scheduling_at {
                self.next_scheduling_at = self.now + SCHEDULE_INTERVAL;
                self.save_addresses();
                self.update_store_states();
                self.maybe_raise_cluster_version();
                self.replicate_migrated_settings();
                self.recover_shards();
                self.update_slow_stores();
                self.schedule_by_load();
                self.schedule();
            }
        }
    }

    /// Creates the [`LeaderState`] when this member becomes leader, and drops it when the member steps down.
    fn sync_leader_state(&mut self) {
        let leads = self.group.is_leader();
        if self.leader_state.is_leader() == leads {
            return;
        }
        log::info!("this node {} Prophet", if leads { "leads" } else { "no longer leads" });
        if !leads {
            probe!(
                Prophet,
                self.leader_state.view().operators.running().next().is_some(),
                "Prophet's leader steps down while operators run"
            );
            self.leader_state.end_leadership();
            return;
        }
        self.leader_state.begin_leadership(LeaderState::new(self.now, self.now + self.heartbeat_save_interval()));
        planted!(GiveIdTwice, {
            let next = self.cluster_metadata().map(MetaMachine::next_id);
            self.leader_state
                .get_mut()
                .finish_id_reservation(next.map(|next| next.saturating_sub(ID_BATCH_SIZE.get()).max(1)..next));
        });
        self.reserve_ids_if_needed();
    }

    fn reserve_ids_if_needed(&mut self) {
        let needs_ids =
            self.leader_state.is_leader() && self.leader_state.get().should_reserve_more_ids(ID_BATCH_SIZE.get() / 2);
        if self.group.is_leader()
            && needs_ids
            && self.propose(PendingRequest::ReserveIds, &Command::ReserveIds { count: ID_BATCH_SIZE.get() })
        {
            self.leader_state.get_mut().begin_id_reservation();
        }
    }

    fn heartbeat_save_interval(&self) -> Duration {
        self.store_heartbeat_interval() * STORE_HEARTBEAT_INTERVALS_PER_SAVE
    }

    /// Periodically persists the latest store heartbeats in the replicated metadata.
    fn save_heartbeats(&mut self) {
        let interval = self.heartbeat_save_interval();
        if !self.leader_state.get_mut().start_heartbeat_save_if_due(self.now, interval) {
            return;
        }
        let heartbeats = self.leader_state.view_mut().take_unsaved_heartbeats();
        if !heartbeats.is_empty() {
            self.propose(PendingRequest::InternalProposal, &Command::PutStores(heartbeats));
        }
    }

    fn propose(&mut self, request: PendingRequest, command: &Command) -> bool {
        self.last_proposal_token += 1;
        let is_accepted = self.group.propose(self.last_proposal_token, command).is_ok();
        if is_accepted {
            self.pending_requests.insert(self.last_proposal_token, request);
        }
        is_accepted
    }

    /// Starts a read-index round to confirm that this member is still the leader. Returns false if the round cannot
    /// start.
    fn start_read_index(&mut self, request: PendingRequest) -> bool {
        self.last_proposal_token += 1;
        let is_accepted = self.group.queue_linearizable_read(self.last_proposal_token, false).is_ok();
        if is_accepted {
            self.pending_requests.insert(self.last_proposal_token, request);
        }
        is_accepted
    }

    fn cluster_metadata(&self) -> Option<&MetaMachine> {
        self.group.machine()
    }

    /// Whether [`Self::ready`] would have something to do.
    pub fn has_work(&self) -> bool {
        self.group.has_work()
            || self.sole_member_recovery.is_some()
            || !self.next_ready.send_before_commit.is_empty()
            || !self.next_ready.trace_events.is_empty()
    }

    /// Adds the writes of all inputs since the last call to `batch`, and returns the outgoing messages. The caller must
    /// commit the batch and call [`Self::advance`] before the next input.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<ProphetReady, EngineError> {
        self.open_single_member_group(batch.view())?;
        let mut out = std::mem::take(&mut self.next_ready);
        let had_metadata = self.cluster_metadata().is_some();
        let ready = self.group.ready(batch)?;
        if !had_metadata && self.is_migrating() {
            // The metadata in this member's first raft snapshot has the cluster version of an older release. Discard
            // the snapshot without acknowledging it. Otherwise the member could become a voter that the quorum depends
            // on, or a leader that migrates the metadata to a version that the other members cannot read.
            *batch = Batch::new(batch.view().clone());
            self.exit_reason = Some(MemberExitReason::ClusterRunsOlderRelease);
            return Ok(ProphetReady::default());
        }
        self.write_single_member_group(batch)?;
        self.needs_raft_advance = true;
        out.send_before_commit
            .extend(ready.send_before_commit.into_iter().filter_map(|message| self.with_member_addresses(message)));
        out.send_after_commit
            .extend(ready.send_after_commit.into_iter().filter_map(|message| self.with_member_addresses(message)));
        for (token, outcome) in ready.outcomes {
            out.send_after_commit.extend(self.on_proposal_outcome(token, outcome));
        }
        out.send_after_commit.extend(ready.ready_reads.into_iter().filter_map(|token| self.on_read_confirmed(token)));
        out.send_after_commit.extend(ready.refused_reads.into_iter().filter_map(|token| self.on_read_refused(token)));
        if self.leader_state.is_leader() {
            self.forget_merged_shards();
        }
        out.trace_events.extend(ready.trace_events);
        out.trace_events.append(&mut self.next_ready.trace_events);
        if self.leader_state.is_leader() {
            out.trace_events.extend(self.leader_state.view_mut().operators.take_end_events());
        }
        self.sync_leader_state();
        Ok(out)
    }

    /// Reports that the batch of the last [`Self::ready`] is committed. Returns the messages that can now be sent.
    pub fn advance(&mut self) -> Vec<OutgoingMessage> {
        if !std::mem::take(&mut self.needs_raft_advance) {
            return Vec::new();
        }
        let messages = self.group.advance();
        self.sync_leader_state();
        self.assert_invariants();
        messages.into_iter().filter_map(|message| self.with_member_addresses(message)).collect()
    }

    /// Adds the recipient's and the sender's addresses to a raft message. Returns `None` if the recipient is unknown.
    fn with_member_addresses(&self, outgoing: OutgoingRaftMessage) -> Option<OutgoingMessage> {
        let to = outgoing.message.to.replica;
        let address = self.member(to)?.peer_address.clone();
        let from = self.own_member_info().map(Box::new);
        Some(OutgoingMessage::Raft { address, from, message: outgoing.message })
    }

    fn on_proposal_outcome(&mut self, token: u64, outcome: ProposalOutcome<Reply>) -> Option<OutgoingMessage> {
        let request = self.pending_requests.remove(&token)?;
        match request {
            PendingRequest::InternalProposal
            | PendingRequest::UserChange(None)
            | PendingRequest::HeartbeatFromUnknownStore(..)
            | PendingRequest::PolicyRead(..) => None,
            PendingRequest::Admin(ticket) | PendingRequest::UserChange(Some(ticket)) => {
                let reply = match outcome {
                    ProposalOutcome::Applied(Reply::Done) => {
                        let stamp = self.cluster_metadata()?.next_id();
                        self.next_ready.trace_events.push(TraceEvent::AdminCommandAcknowledged { stamp });
                        ProphetReply::Accepted
                    }
                    ProposalOutcome::Applied(Reply::Refused(reason)) => ProphetReply::Refused(reason),
                    ProposalOutcome::Applied(_) => {
                        ProphetReply::Refused("the store's state was changed concurrently".into())
                    }
                    ProposalOutcome::Refused(reason) => ProphetReply::RetryLater(reason.to_string()),
                    ProposalOutcome::Unknown => {
                        ProphetReply::OutcomeUnknown("Prophet's leadership changed meanwhile".into())
                    }
                };
                Some(OutgoingMessage::Reply { ticket, reply })
            }
            PendingRequest::ReserveIds => {
                let ids =
                    if let ProposalOutcome::Applied(Reply::IdsReserved(ids)) = outcome { Some(ids) } else { None };
                self.leader_state.try_get_mut()?.finish_id_reservation(ids);
                None
            }
            PendingRequest::Register(ticket) => {
                if let Some(leader) = self.leader_state.try_get_mut() {
                    // Registering the store has allocated ids above the block of ids that this leader has reserved, so
                    // discard the rest of that block. Ids must keep increasing, because stores recognise a stale
                    // replica by its id.
                    leader.discard_reserved_ids();
                    self.reserve_ids_if_needed();
                    if let ProposalOutcome::Applied(Reply::StoreRegistered(store)) = outcome {
                        self.leader_state.view_mut().registered_at.insert(store, self.now);
                    }
                }
                Some(OutgoingMessage::Reply { ticket, reply: self.store_registration_reply(outcome) })
            }
            PendingRequest::Join(ticket, member) => {
                Some(OutgoingMessage::JoinReply { ticket, reply: self.join_reply(&member, outcome) })
            }
            PendingRequest::RemoveMember(ticket, member) => {
                let reply = self.on_removal_outcome(member, outcome);
                ticket.map(|ticket| OutgoingMessage::Reply { ticket, reply })
            }
        }
    }

    /// Responds to the request that was waiting under `token`, once a quorum has confirmed the leadership.
    fn on_read_confirmed(&mut self, token: u64) -> Option<OutgoingMessage> {
        let (ticket, reply) = match self.pending_requests.remove(&token)? {
            PendingRequest::HeartbeatFromUnknownStore(ticket, ..) if !self.leader_state.is_leader() => {
                (ticket, ProphetReply::NotLeader(self.leader_rpc_address()))
            }
            PendingRequest::HeartbeatFromUnknownStore(ticket, node, heartbeat, orphaned_ranges) => {
                (ticket, self.handle_unknown_store(node, heartbeat, orphaned_ranges))
            }
            PendingRequest::PolicyRead(ticket, query) => (ticket, self.policy_reply(query)),
            _ => return None,
        };
        Some(OutgoingMessage::Reply { ticket, reply })
    }

    fn on_read_refused(&mut self, token: u64) -> Option<OutgoingMessage> {
        let (PendingRequest::HeartbeatFromUnknownStore(ticket, ..) | PendingRequest::PolicyRead(ticket, _)) =
            self.pending_requests.remove(&token)?
        else {
            return None;
        };
        Some(OutgoingMessage::Reply { ticket, reply: ProphetReply::NotLeader(self.leader_rpc_address()) })
    }

    fn store_registration_reply(&self, outcome: ProposalOutcome<Reply>) -> ProphetReply {
        match (outcome, self.cluster_metadata()) {
            (ProposalOutcome::Applied(Reply::StoreRegistered(store)), Some(meta)) if !self.is_migrating() => {
                ProphetReply::Registered { cluster: meta.cluster_id(), store, version: meta.version() }
            }
            (ProposalOutcome::Applied(Reply::Refused(reason)), _) => ProphetReply::Refused(reason),
            _ => ProphetReply::NotLeader(self.leader_rpc_address()),
        }
    }

    fn join_reply(&self, member: &MemberInfo, outcome: ProposalOutcome<Reply>) -> JoinReply {
        match (outcome, self.cluster_metadata()) {
            (ProposalOutcome::Applied(Reply::MemberChangeResult { .. }), Some(meta)) => {
                match meta.member_of(member.node) {
                    Some(member) => self.joined_reply(meta, member.id),
                    None => JoinReply::RetryLater("a concurrent membership change was applied first".into()),
                }
            }
            _ => JoinReply::RetryLater("leadership changed meanwhile".into()),
        }
    }

    /// Returns this member's replica id.
    pub fn replica(&self) -> ReplicaId {
        self.group.replica()
    }

    /// Returns why this member has left the group, if it has. The driver then stops.
    pub fn exit_reason(&self) -> Option<MemberExitReason> {
        // A member that is rebuilding Prophet as its only member keeps running, even if its old log contains its own
        // removal.
        if self.sole_member_recovery.is_some() {
            return None;
        }
        self.exit_reason
            .or(self.exit_reason_of(self.group.replica()))
            .or(self.group.log_divergence().map(MemberExitReason::LogDiverged))
    }

    /// Returns the status that the node publishes to its other tasks.
    pub fn status(&self) -> ProphetStatus {
        let status = self.group.status();
        ProphetStatus {
            cluster: self.cluster_metadata().map(MetaMachine::cluster_id).unwrap_or_default(),
            leader: status.leader,
            members: self.cluster_metadata().map(MetaMachine::members).unwrap_or_default(),
        }
    }
}
