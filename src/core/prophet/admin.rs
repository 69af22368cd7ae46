//! Administrative commands. An invalid command is rejected with a reason and changes nothing. A valid one is started,
//! and the administrator monitors its progress.

use super::{
    Command, Prophet, ReplyTicket,
    checker::OperatorDraft,
    cluster::{Cluster, Liveness},
    operator::OperatorKind,
    scheduler,
};
use crate::{
    Rejection,
    health::NodeResponsiveness,
    planted,
    types::{DecisionKind, Peer, PeerRole, ShardId, StoreId},
    wire::{AdminRequest, ProphetReply, ShardHeartbeat, ShardStep, StoreState},
};

/// The maximum number of shard ids that Prophet's leader remembers having allocated for recent splits. An admin command
/// for such a shard is retried rather than rejected until the shard reports.
const RECENT_SPLIT_SHARD_IDS_MAX: usize = 1024;

impl Prophet {
    /// Handles an admin request. Returns `None` if the response is deferred until a proposal completes.
    pub(super) fn handle_admin(&mut self, ticket: ReplyTicket, request: AdminRequest) -> Option<ProphetReply> {
        if let AdminRequest::RemoveMember(member) = request {
            return self.remove_member(ticket, member);
        }
        if !self.is_ready_to_schedule() {
            // A new leader lacks heartbeats, so it would reject valid commands. Ask the client to retry.
            let later = || ProphetReply::RetryLater("Prophet's leader is new and waits for heartbeats".into());
            return Some(self.unallocated_id_error(request).map_or_else(later, ProphetReply::Refused));
        }
        if let AdminRequest::DeclareStoreLost(store) = request
            && let Some(reason) = self.reason_to_delay_declaring_lost(store)
        {
            return Some(ProphetReply::RetryLater(reason));
        }
        if let AdminRequest::Drain(store) = request
            && let Some(reason) = self.drain_retry_reason(store)
        {
            return Some(ProphetReply::RetryLater(reason));
        }
        if let AdminRequest::TransferLeader(shard, store) = request
            && self.is_voter_unresponsive(shard, store)
        {
            return Some(ProphetReply::RetryLater(format!(
                "the replica on {} does not answer",
                self.store_name(store)
            )));
        }
        let result = match request {
            AdminRequest::TransferLeader(shard, store) => self.transfer_leader(shard, store),
            AdminRequest::AddReplica(shard, store) => self.add_replica(shard, store),
            AdminRequest::RemoveReplica(shard, store) => self.remove_replica(shard, store),
            AdminRequest::Drain(store) => self.check_can_drain(store).map(|()| Some((store, StoreState::Draining))),
            AdminRequest::Undrain(store) => self.check_undrain(store).map(|()| Some((store, StoreState::Up))),
            AdminRequest::RemoveStore(store) if self.known_store_state(store) == Ok(StoreState::Removed) => Ok(None),
            AdminRequest::RemoveStore(store) => {
                self.check_known_store_removal(store).map(|()| Some((store, StoreState::Removed)))
            }
            AdminRequest::DeclareStoreLost(store) if self.is_store_lost_or_removed(store) => Ok(None),
            AdminRequest::DeclareStoreLost(store) => {
                self.check_may_declare_lost(store).map(|()| Some((store, StoreState::Lost)))
            }
            AdminRequest::RemoveMember(_) => unreachable!("RemoveMember is handled above"),
        };
        match result {
            Ok(None) => Some(ProphetReply::Accepted),
            Ok(Some((store, state))) => {
                self.record_decision(format!("an administrator sets {} to {}", self.store_name(store), state.name()));
                if state == StoreState::Removed {
                    // Cancel the operators that involve this store. They may already have added learners on it, which
                    // must not be promoted to voters while the store's removal waits to be applied.
                    let shards: Vec<_> =
                        self.leader_state.view().operators.involving(store).map(|(shard, _)| shard).collect();
                    planted!(PromoteOnRemovedStore, let shards = Vec::new());
                    for shard in shards {
                        self.leader_state.view_mut().operators.cancel(shard, "its store is being removed", self.now);
                    }
                }
                self.propose_for_admin(ticket, &Command::SetStoreState { store, state })
            }
            Err(Rejection(reason)) => Some(self.rejection_reply(request, reason)),
        }
    }

    /// Replans an admin command, whose last step is `goal`, after another membership change has invalidated its
    /// operator. The operator was planned from a heartbeat that may predate the other change, so the command itself may
    /// still be valid.
    pub(super) fn replan_admin_command(&mut self, shard: ShardId, goal: ShardStep) {
        let result = match goal {
            ShardStep::TransferLeader(peer) => self.transfer_leader(shard, peer.store),
            ShardStep::PutPeer(peer) => self.add_replica(shard, peer.store),
            ShardStep::Remove(peer) => self.remove_replica(shard, peer.store),
        };
        if let Err(reason) = result {
            self.log_decision(
                DecisionKind::Move,
                format!("{shard}: the administrator's command no longer applies: {reason}"),
            );
        }
    }

    /// Builds the response to a command that cannot start: retryable if the obstacle is transient, and final otherwise.
    fn rejection_reply(&self, request: AdminRequest, reason: String) -> ProphetReply {
        use AdminRequest::*;
        if let TransferLeader(shard, store) | AddReplica(shard, store) | RemoveReplica(shard, store) = request
            && self.known_store_state(store).is_ok()
            && let Some(reason) = self.awaiting_first_heartbeat_reason(shard)
        {
            return ProphetReply::RetryLater(reason);
        }
        let is_transient = match request {
            TransferLeader(shard, store) | RemoveReplica(shard, store) => self.is_being_added(shard, store),
            AddReplica(shard, store) => self.could_host_replica(shard, store),
            RemoveStore(store) => self.known_store_state(store) == Ok(StoreState::Draining),
            // Never tell the client to retry `DeclareStoreLost`. The command was rejected because the store is alive,
            // and a retry would wrongly succeed as soon as that store misses a few heartbeats.
            Drain(_) | Undrain(_) | DeclareStoreLost(_) | RemoveMember(_) => false,
        };
        if is_transient { ProphetReply::RetryLater(reason) } else { ProphetReply::Refused(reason) }
    }

    /// Records that the id `shard` was allocated for a split, so that an admin command for that shard is retried rather
    /// than rejected until the shard reports.
    pub(super) fn record_allocated_split_id(&mut self, shard: ShardId) {
        self.leader_state.view_mut().allocated_split_ids.insert(shard, self.now);
        if self.leader_state.view().allocated_split_ids.len() > RECENT_SPLIT_SHARD_IDS_MAX {
            self.leader_state.view_mut().allocated_split_ids.pop_first();
        }
    }

    /// Returns a reason to retry later if `shard` exists or is being split off, but has not reported to this leader
    /// yet.
    pub(super) fn awaiting_first_heartbeat_reason(&self, shard: ShardId) -> Option<String> {
        let meta = self.cluster_metadata()?;
        if self.leader_state.view().shards.contains_key(&shard) || meta.start_key_of_dropped_shard(shard).is_some() {
            return None;
        }
        let is_new = self
            .leader_state
            .view()
            .allocated_split_ids
            .get(&shard)
            .is_some_and(|allocated_at| self.now.since(*allocated_at) < self.leader_warmup_timeout());
        (is_new || meta.shards().contains_key(&shard)).then(|| format!("{shard} has no leader that Prophet knows of"))
    }

    /// Whether an operator is promoting the shard's learner on `store`, or is adding one there at an administrator's
    /// request.
    fn is_being_added(&self, shard: ShardId, store: StoreId) -> bool {
        let Some(operator) = self.leader_state.view().operators.get(shard) else { return false };
        let peer = operator.incoming_peer().filter(|peer| peer.store == store);
        peer.is_some_and(|peer| peer.role == PeerRole::Voter || operator.kind == OperatorKind::Admin)
    }

    /// Whether `store` can hold a new replica of `shard`, ignoring transient obstacles such as in-flight snapshots.
    fn could_host_replica(&self, shard: ShardId, store: StoreId) -> bool {
        let (Ok(heartbeat), Some(cluster)) = (self.last_heartbeat(shard), self.scheduling_view()) else { return false };
        cluster.could_host(&heartbeat.route.shard, store)
    }

    /// Returns an error message if the request refers to an id that has never been allocated. No heartbeat can make
    /// such a request valid.
    fn unallocated_id_error(&self, request: AdminRequest) -> Option<String> {
        use AdminRequest::*;
        let next_id = self.cluster_metadata().filter(|_| self.group.has_applied_own_term())?.next_id();
        match request {
            TransferLeader(shard, _) | AddReplica(shard, _) | RemoveReplica(shard, _) if shard.0 >= next_id => {
                Some(format!("there is no {shard}"))
            }
            TransferLeader(_, store)
            | AddReplica(_, store)
            | RemoveReplica(_, store)
            | Drain(store)
            | Undrain(store)
            | RemoveStore(store)
            | DeclareStoreLost(store) => (store.0 >= next_id).then(|| format!("there is no {store}")),
            RemoveMember(_) => None,
        }
    }

    fn last_heartbeat(&self, shard: ShardId) -> Result<&ShardHeartbeat, Rejection> {
        let known = self.cluster_metadata().is_some_and(|meta| meta.shards().contains_key(&shard));
        match self.leader_state.view().shards.get(&shard) {
            Some(heartbeat) => Ok(heartbeat),
            None if known => Err(Rejection(format!("{shard} has no leader that Prophet knows of"))),
            None => Err(Rejection(format!("there is no {shard}"))),
        }
    }

    fn known_store_state(&self, store: StoreId) -> Result<StoreState, Rejection> {
        let info = self.cluster_metadata().and_then(|meta| meta.stores().get(&store));
        info.map(|info| info.state).ok_or_else(|| Rejection(format!("there is no {store}")))
    }

    /// Whether the shard has a voter on `store` that is unresponsive to Prophet or to the shard's leader.
    fn is_voter_unresponsive(&self, shard: ShardId, store: StoreId) -> bool {
        self.leader_state.view().shards.get(&shard).is_some_and(|heartbeat| {
            let is_down = |peer: &Peer| heartbeat.unresponsive_duration(peer.replica).is_some();
            heartbeat
                .route
                .shard
                .peer_on(store)
                // Consider only voters. A learner could not lead even if it responded, so a leader transfer to it must
                // be rejected rather than retried.
                .filter(|peer| peer.role == PeerRole::Voter)
                .is_some_and(|peer| is_down(peer) || self.store_responsiveness(store) != NodeResponsiveness::Responsive)
        })
    }

    fn transfer_leader(&mut self, shard: ShardId, store: StoreId) -> Result<Option<(StoreId, StoreState)>, Rejection> {
        self.known_store_state(store)?;
        let heartbeat = self.last_heartbeat(shard)?;
        let peer = heartbeat
            .route
            .shard
            .peer_on(store)
            .ok_or_else(|| Rejection(format!("{shard} has no replica on {store}")))?;
        if peer.role != PeerRole::Voter {
            return Err(Rejection(format!("the replica of {shard} on {store} is a learner and cannot lead")));
        }
        if heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica) {
            return Ok(None);
        }
        let draft = OperatorDraft {
            transfer_to: Some(peer.replica),
            ..OperatorDraft::new(OperatorKind::Admin, "an administrator asked for it")
        };
        self.start_operator(shard, draft).map(|()| None)
    }

    fn add_replica(&mut self, shard: ShardId, store: StoreId) -> Result<Option<(StoreId, StoreState)>, Rejection> {
        self.known_store_state(store)?;
        let heartbeat = self.last_heartbeat(shard)?;
        let cluster = self.scheduling_view().ok_or("Prophet has no metadata yet")?;
        if let Some(reason) = cluster.placement_blocker(&heartbeat.route.shard, store) {
            return Err(Rejection(format!("{store} takes no replica of {shard}: {reason}")));
        }
        let draft = OperatorDraft {
            add_replica_on: Some(store),
            ..OperatorDraft::new(OperatorKind::Admin, "an administrator asked for it")
        };
        self.start_operator(shard, draft).map(|()| None)
    }

    fn remove_replica(&mut self, shard: ShardId, store: StoreId) -> Result<Option<(StoreId, StoreState)>, Rejection> {
        self.known_store_state(store)?;
        let heartbeat = self.last_heartbeat(shard)?;
        let known = &heartbeat.route.shard;
        let peer = known.peer_on(store).ok_or_else(|| Rejection(format!("{shard} has no replica on {store}")))?;
        if peer.role == PeerRole::Voter && known.voters().count() == 1 {
            return Err(Rejection(format!("the replica on {store} is the last voter of {shard}")));
        }
        // Count lagging voters towards the quorum, so that a temporary lag does not fail the command. This is safe,
        // because the operator's removal step is held back until enough voters have caught up.
        if !self
            .scheduling_view()
            .is_some_and(|cluster| cluster.keeps_quorum_without(heartbeat, peer, Liveness::Lagging))
        {
            return Err(Rejection(format!("without the replica on {store}, too few voters of {shard} are in service")));
        }
        let draft = OperatorDraft {
            replica_to_remove: Some(peer.replica),
            ..OperatorDraft::new(OperatorKind::Admin, "an administrator asked for it")
        };
        self.start_operator(shard, draft).map(|()| None)
    }

    /// Checks that `store` can be drained: enough other usable stores must remain to hold every replica.
    fn check_can_drain(&self, store: StoreId) -> Result<(), Rejection> {
        match self.known_store_state(store)? {
            StoreState::Draining => return Ok(()),
            state @ (StoreState::Lost | StoreState::Removed) => {
                return Err(Rejection(format!("{store} is {}", state.name())));
            }
            StoreState::Up | StoreState::Down => {}
        }
        let cluster = self.scheduling_view().ok_or("Prophet has no metadata yet")?;
        let remaining = cluster.usable_stores().filter(|other| *other != store).count();
        let wanted = cluster.settings.max_replicas;
        if remaining < wanted {
            return Err(Rejection(format!(
                "{remaining} stores would be left in use, and each shard wants {wanted} replicas"
            )));
        }
        Ok(())
    }

    /// Returns a reason to retry draining `store` later if enough other stores are Up, but some of them have recently
    /// missed heartbeats.
    fn drain_retry_reason(&self, store: StoreId) -> Option<String> {
        let cluster = self.scheduling_view()?;
        cluster.stores.get(&store).filter(|info| matches!(info.state, StoreState::Up | StoreState::Down))?;
        let others = cluster.stores.iter().filter(|(other, info)| **other != store && info.state == StoreState::Up);
        let in_use = others.count();
        let usable = cluster.usable_stores().filter(|other| *other != store).count();
        let wanted = cluster.settings.max_replicas;
        (usable < wanted && wanted <= in_use).then(|| format!("{} stores do not answer now", in_use - usable))
    }

    fn check_undrain(&self, store: StoreId) -> Result<(), Rejection> {
        match self.known_store_state(store)? {
            StoreState::Draining | StoreState::Up => Ok(()),
            other => Err(Rejection(format!("{store} is {}, not draining", other.name()))),
        }
    }

    fn check_known_store_removal(&self, store: StoreId) -> Result<(), Rejection> {
        self.known_store_state(store)?;
        self.check_store_removal(store)
    }

    /// Returns the reason why a request to declare `store` lost must be retried later, if any: this Prophet leader is
    /// new, and is still waiting for the store's first heartbeat.
    fn reason_to_delay_declaring_lost(&self, store: StoreId) -> Option<String> {
        let is_new = !self.leader_state.view().stores.contains_key(&store) && self.may_be_running(store);
        is_new.then(|| format!("Prophet's leader is new and waits for a heartbeat of {}", self.store_name(store)))
    }

    /// Whether the store may still be running: its heartbeat is not overdue, and no newer store has replaced it.
    fn may_be_running(&self, store: StoreId) -> bool {
        self.store_responsiveness(store) == NodeResponsiveness::Responsive
            && !self.successors_by_replaced_store().contains_key(&store)
    }

    /// Checks that `store` may be declared lost. A store that still sends heartbeats has its data, so it is rejected.
    fn check_may_declare_lost(&self, store: StoreId) -> Result<(), Rejection> {
        self.known_store_state(store)?;
        if !self.may_be_running(store) {
            return Ok(());
        }
        let name = self.store_name(store);
        let silence = self.leader_state.view().time_since_heartbeat(store, self.now);
        Err(Rejection(format!(
            "{name} sent a heartbeat {silence:.1?} ago: drain it if it lives, or wait until it counts as silent"
        )))
    }

    /// Explains why balancing does not move the shard's leader or replicas.
    fn explain_why_not_rebalanced(&self, cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Vec<String> {
        if let Some(reason) = scheduler::balance_blocker(cluster, heartbeat) {
            return vec![format!("it is not moved for balance or location: {reason}")];
        }
        let reasons = [
            (
                "leadership",
                OperatorKind::BalanceLeaders,
                scheduler::leaders::explain_no_leader_transfer(cluster, heartbeat),
            ),
            ("replica", OperatorKind::BalanceShards, scheduler::shards::explain_no_replica_move(cluster, heartbeat)),
        ];
        let reasons = reasons.into_iter().map(|(what, kind, reason)| match cluster.exhausted_limit_name(kind) {
            Some(limit) => format!("no {what} is moved for balance: {limit} operators are under way"),
            None => format!("its {what}, as far as balance goes: {reason}"),
        });
        reasons.collect()
    }

    /// Explains the shard's current scheduling state to an administrator, one sentence per line.
    pub(super) fn explain_shard_scheduling(&self, shard: ShardId) -> Result<Vec<String>, Rejection> {
        let heartbeat = match self.last_heartbeat(shard) {
            Ok(heartbeat) => heartbeat,
            Err(reason) => {
                let blocked = self.leader_state.view().blocked_repairs.get(&shard).ok_or(reason)?;
                return Ok(vec![format!("nothing can be done: {blocked}")]);
            }
        };
        let leader = heartbeat.route.leader.map_or_else(|| "no replica".into(), |leader| self.store_name(leader.store));
        let size = indicatif::HumanBytes(heartbeat.size_bytes);
        let mut lines = vec![format!("{shard} has {size}, by its last heartbeat, which came from {leader}")];
        if let Some(operator) = self.leader_state.view().operators.get(shard) {
            let info = operator.describe(shard, 0);
            let next = &info.steps[operator.steps_done.min(info.steps.len() - 1)];
            lines.push(format!("operator {} ({}): {} is next", info.kind, info.reason, next));
        }
        if let Some(reason) = self.leader_state.view().blocked_repairs.get(&shard) {
            lines.push(format!("nothing can be done: {reason}"));
        }
        for (replica, silent) in &heartbeat.down_replicas {
            lines.push(format!("{replica} has been silent for {silent:.1?}"));
        }
        let cluster = self.scheduling_view().ok_or("Prophet has no metadata yet")?;
        if !self.is_ready_to_schedule() {
            lines.push("Prophet's leader is new and waits for heartbeats".into());
        }
        lines.extend(self.explain_why_not_rebalanced(&cluster, heartbeat));
        for store in cluster.stores.keys() {
            let score = cluster.load_score(*store);
            lines.push(match cluster.placement_blocker(&heartbeat.route.shard, *store) {
                Some(reason) => format!("{store} (score {score:.1}) takes no replica of it: {reason}"),
                None => format!("{store} (score {score:.1}) could take a replica of it"),
            });
        }
        Ok(lines)
    }
}
