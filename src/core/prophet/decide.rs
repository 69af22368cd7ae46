//! The leader's scheduling loop. A shard heartbeat advances the shard's operator, or runs the checkers if there is
//! none. Ticks run the balancing schedulers.

use std::time::Duration;

use super::{
    Command, PendingRequest, Prophet, SCHEDULE_INTERVAL,
    checker::{CheckResult, OperatorDraft, location, replicas},
    cluster::{Cluster, Liveness},
    operator::{Operator, OperatorKind},
    scheduler,
};
use crate::{
    Rejection, log, planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{DecisionKind, Peer, PeerRole, ReplicaId, ShardId, StoreId, TraceEvent},
    wire::{OperatorCommand, OperatorOutcome, ShardStep, StoreInfo, StoreState},
};

/// Fraction of stores and shards from which a new leader needs a heartbeat before it schedules anything.
const WARMUP_HEARTBEAT_COVERAGE_MIN: f64 = 0.8;
/// Minimum time that a new replica gets to catch up. Long enough to send the snapshot of a large shard over a slow
/// link.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of shards that the patrol (the periodic check of all shards) visits in one scheduling round.
const PATROL_BATCH_SIZE: Threshold<usize> = threshold!("patrolled-shards", 4096);
/// Maximum number of shards with a blocked repair that are checked again when a store reports operator progress. The
/// rest wait for the periodic check of all shards.
const BLOCKED_REPAIR_RECHECKS_MAX: usize = 16;
/// Maximum number of operators that one scheduler starts per scheduling round.
const OPERATORS_PER_ROUND_MAX: Threshold<usize> = threshold!("started-operators", 64);
/// Maximum number of recent decisions kept for administrators.
const RECENT_DECISIONS_MAX: usize = 64;

impl Prophet {
    pub(super) fn scheduling_view(&self) -> Option<Cluster<'_>> {
        let meta = self.cluster_metadata()?;
        let settings = meta.settings();
        let stores = meta.stores();
        let location_counts_by_depth = meta.location_counts_by_depth();
        Some(Cluster {
            settings,
            stores,
            location_counts_by_depth,
            fewest_voters_during_restore: meta
                .is_restoring()
                .then(|| self.leader_state.view().fewest_voters_during_restore.max(1)),
            view: self.leader_state.view(),
            now: self.now,
        })
    }

    /// Whether this leader has heartbeats from most stores and shards, or has timed out waiting for them.
    pub(super) fn is_ready_to_schedule(&self) -> bool {
        let Some(meta) = self.cluster_metadata() else { return false };
        let is_expected = |store: &&StoreInfo| !store.state.is_lost_or_removed() && store.state != StoreState::Down;
        let stores = || meta.stores().values().filter(is_expected).count();
        let most = |reported: usize, all: usize| reported as f64 >= all as f64 * WARMUP_HEARTBEAT_COVERAGE_MIN;
        // Evaluate `stores()` last. It iterates over all stores, which is costly because this function runs for every
        // shard heartbeat.
        self.now.since(self.leader_state.view().leader_since) > self.leader_warmup_timeout()
            || most(self.leader_state.view().shards.len(), meta.shards().len())
                && most(self.leader_state.view().stores.len(), stores())
    }

    /// Advances the shard's operator, or runs the checkers to create one. Returns the operator step to send to the
    /// shard's leader, if any.
    pub(super) fn advance_shard_operator(&mut self, shard: ShardId) -> Option<OperatorCommand> {
        let view = self.leader_state.view_mut();
        let heartbeat = view.shards.get(&shard)?;
        let admin_operator = view.operators.get(shard).filter(|operator| operator.kind == OperatorKind::Admin);
        let goal = admin_operator.and_then(|operator| operator.steps.last().copied());
        if let Some(outcome) = view.operators.observe(heartbeat, self.now) {
            self.log_decision(DecisionKind::OperatorEnd, format!("{shard}: operator {}", outcome.text()));
            // If an administrator's command could not finish because the shard changed in some other way first, plan
            // new steps for it. Prophet's automatic operators need no such retry, because its periodic checks of the
            // shard create them again.
            if outcome == OperatorOutcome::Overtaken
                && let Some(goal) = goal
            {
                self.replan_admin_command(shard, goal);
            }
        }
        if self.is_ready_to_schedule() {
            self.run_checkers(shard);
        }
        self.take_operator_command(shard)
    }

    /// Returns the operator step to send to the leader of `shard` now. A step that is not safe yet stays marked as
    /// unsent, so that it goes out as soon as it becomes safe, without waiting for the shard's next heartbeat.
    fn take_operator_command(&mut self, shard: ShardId) -> Option<OperatorCommand> {
        let command = self.next_safe_operator_command(shard);
        let is_withheld = command.is_none() && self.leader_state.view().operators.get(shard).is_some();
        self.leader_state.get_mut().set_operator_step_unsent(shard, is_withheld);
        command
    }

    /// Returns the next step of the shard's operator as a command to the shard's leader, or `None` if there is none or
    /// it is unsafe to send now.
    fn next_safe_operator_command(&self, shard: ShardId) -> Option<OperatorCommand> {
        let operator = self.leader_state.view().operators.get(shard)?;
        let command = operator.current_command(shard);
        (self.is_operator_command_safe(&command) && !self.removes_live_before_down_voter(shard, operator))
            .then_some(command)
    }

    /// Whether the operator's next step would remove a live voter while keeping one whose store is down. Always false
    /// for admin operators.
    fn removes_live_before_down_voter(&self, shard: ShardId, operator: &Operator) -> bool {
        let ShardStep::Remove(leaving) = operator.current_command(shard).step else { return false };
        let (Some(cluster), Some(heartbeat)) = (self.scheduling_view(), self.leader_state.view().shards.get(&shard))
        else {
            return false;
        };
        let is_down = |peer: &Peer| {
            cluster.store_state(peer.store) == StoreState::Down || self.is_store_lost_or_removed(peer.store)
        };
        planted!(RemoveNeededVoter | RemoveHealthyVoter, return false);
        operator.kind != OperatorKind::Admin
            && leaving.role == PeerRole::Voter
            && cluster.liveness(heartbeat, &leaving) != Liveness::Dead
            && heartbeat.route.shard.voters().any(is_down)
    }

    /// Runs the checkers on a shard that has no operator, and starts an operator if one is needed.
    fn run_checkers(&mut self, shard: ShardId) {
        if self.leader_state.view().operators.get(shard).is_some() {
            return;
        }
        let (Some(cluster), Some(heartbeat)) = (self.scheduling_view(), self.leader_state.view().shards.get(&shard))
        else {
            return;
        };
        if self.leader_state.get().recovery_round().is_some() && !self.has_surviving_quorum(&heartbeat.route.shard) {
            // The shard has lost its quorum, so it has no leader to execute an operator.
            return;
        }
        let result = match replicas::check_replicas(&cluster, heartbeat) {
            CheckResult::Healthy => location::check_replica_isolation(&cluster, heartbeat),
            result => result,
        };
        let blocked = match result {
            CheckResult::Healthy => None,
            CheckResult::Blocked(reason) => Some(reason),
            CheckResult::NeedsOperator(draft) => match cluster.operator_limit_message(draft.kind, &draft.reason) {
                Some(reason) => Some(reason),
                None => self.start_operator(shard, draft).err().map(|reason| reason.0),
            },
        };
        match blocked {
            Some(reason) => drop(self.leader_state.view_mut().blocked_repairs.insert(shard, reason)),
            None => drop(self.leader_state.view_mut().blocked_repairs.remove(&shard)),
        }
    }

    /// Periodically checks every shard, like PD's patrol, spread over several calls if there are many. This is needed
    /// because shard heartbeats do not show that a store was lost or has come back.
    fn patrol(&mut self) {
        if !self.leader_state.get().is_patrolling() {
            if self.now < self.next_shard_patrol_at {
                return;
            }
            self.next_shard_patrol_at = self.now + self.shard_heartbeat_interval();
        }
        let batch = self.leader_state.get_mut().next_patrol_batch(PATROL_BATCH_SIZE.get());
        batch.into_iter().for_each(|shard| self.run_checkers(shard));
    }

    /// Runs the checkers again on some shards whose repair is blocked. Called after an operator has advanced, which may
    /// have freed a target store, so that these shards need not wait for the next [periodic check of all
    /// shards](Self::patrol).
    pub(super) fn recheck_blocked_repairs(&mut self) {
        if self.is_ready_to_schedule() {
            let blocked: Vec<_> =
                self.leader_state.view().blocked_repairs.keys().copied().take(BLOCKED_REPAIR_RECHECKS_MAX).collect();
            blocked.into_iter().for_each(|shard| self.run_checkers(shard));
        }
    }

    /// Makes the [periodic check of all shards](Self::patrol) run in the next scheduling round. Called after proposing
    /// that a store is Down: that proposal is applied by the next round, so the check can start repairs.
    pub(super) fn patrol_soon(&mut self) {
        self.next_shard_patrol_at = self.next_shard_patrol_at.min(self.now + SCHEDULE_INTERVAL);
    }

    /// Starts an operator from `draft`. Fails if the shard has not reported, no replica id is available, or the draft
    /// has no steps.
    pub(super) fn start_operator(&mut self, shard: ShardId, draft: OperatorDraft) -> Result<(), Rejection> {
        let heartbeat = self
            .leader_state
            .view()
            .shards
            .get(&shard)
            .ok_or_else(|| Rejection(format!("{shard} has sent no heartbeat yet")))?;
        let known = heartbeat.route.shard.clone();
        let size = heartbeat.size_bytes;
        let reason = draft.reason.clone();
        let new = match draft.add_replica_on {
            Some(store) => {
                let replica =
                    ReplicaId(self.leader_state.get_mut().allocate_ids(1).ok_or("Prophet is allocating ids")?);
                if let Some(report) = self.leader_state.view_mut().stores.get_mut(&store) {
                    report.incoming_replica_bytes += size;
                }
                Some(Peer { replica, store, role: PeerRole::Learner })
            }
            None => None,
        };
        let peer = |replica: Option<ReplicaId>| replica.and_then(|replica| known.peer(replica)).copied();
        let voter = |peer: Peer| ShardStep::PutPeer(Peer { role: PeerRole::Voter, ..peer });
        let mut steps = Vec::new();
        steps.extend(new.map(ShardStep::PutPeer));
        steps.extend(new.map(voter));
        steps.extend(peer(draft.learner_to_promote).map(voter));
        steps.extend(peer(draft.transfer_to).map(ShardStep::TransferLeader));
        steps.extend(peer(draft.replica_to_remove).map(ShardStep::Remove));
        if steps.is_empty() {
            return Err("the operator would have no steps".into());
        }
        let conf_ver = known.epoch.conf_ver;
        let created_at = self.now;
        let kind =
            if draft.kind == OperatorKind::Repair { DecisionKind::RepairOperatorStart } else { DecisionKind::Move };
        self.log_decision(kind, format!("{shard}: {}: {reason}", draft.kind));
        let operator = Operator {
            kind: draft.kind,
            steps,
            steps_done: 0,
            reason,
            created_at,
            step_started_at: created_at,
            conf_ver,
        };
        self.leader_state.view_mut().blocked_repairs.remove(&shard);
        self.leader_state.view_mut().operators.start(shard, operator, self.now);
        self.leader_state.get_mut().set_operator_step_unsent(shard, true);
        Ok(())
    }

    /// Logs a decision, and adds it to the list of recent decisions shown to administrators.
    pub(super) fn record_decision(&mut self, decision: String) {
        log::info!("Prophet: {decision}");
        self.leader_state.view_mut().recent_scheduling_decisions.push_front((self.now, decision.clone()));
        self.leader_state.view_mut().recent_scheduling_decisions.truncate(RECENT_DECISIONS_MAX);
        self.log_decision(DecisionKind::Other, decision);
    }

    /// Formats a store for messages, including its node's name if known.
    pub(super) fn store_name(&self, store: StoreId) -> String {
        let known = self.cluster_metadata().and_then(|meta| meta.stores().get(&store));
        known.map_or_else(|| store.to_string(), StoreInfo::full_name)
    }

    pub(super) fn log_decision(&mut self, kind: DecisionKind, decision: String) {
        log::debug!(decision);
        self.next_ready.trace_events.push(TraceEvent::Decision(kind, decision));
    }

    /// Returns the operator steps that are still to be sent to the shards whose leader is on `store`.
    pub(super) fn unsent_operator_commands(&mut self, store: StoreId) -> Vec<OperatorCommand> {
        let leads = |shard: &ShardId| {
            let leader = self.leader_state.view().shards.get(shard).and_then(|heartbeat| heartbeat.route.leader);
            leader.is_some_and(|leader| leader.store == store)
        };
        let shards: Vec<_> = self.leader_state.get().shards_with_unsent_operator_step().filter(leads).collect();
        shards.into_iter().filter_map(|shard| self.take_operator_command(shard)).collect()
    }

    /// Cancels operators that are unsafe or have timed out, then runs the periodic check of all shards and the
    /// balancing schedulers.
    pub(super) fn schedule(&mut self) {
        let unsafe_operators = self
            .leader_state
            .view()
            .operators
            .running()
            .filter(|(shard, operator)| self.removes_live_before_down_voter(**shard, operator));
        for shard in unsafe_operators.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            // The operator would remove a live voter while another voter is down, so cancel it. The shard is then left
            // with one voter too many, and the replica checker fixes that by removing the voter that is down.
            self.leader_state.view_mut().operators.cancel(shard, "the store of another voter is down", self.now);
        }
        let Some(meta) = self.group.machine() else { return };
        let in_use = |store| meta.stores().get(&store).is_some_and(|store| store.state == StoreState::Up);
        let mut operators = std::mem::take(&mut self.leader_state.view_mut().operators);
        let catch_up_timeout = CATCH_UP_TIMEOUT.max(self.heartbeat_save_interval());
        let cluster = self.scheduling_view();
        operators.expire(self.now, catch_up_timeout, |shard, peer| match peer {
            peer if !in_use(peer.store) => Some("the target store is not in use any more"),
            // Cancel the operator only if the store has reported this exact replica id as quarantined. A store that
            // cannot read a quarantined replica's id reports it without one, and that may be an older replica of the
            // shard.
            peer if self.leader_state.view().is_replica_id_quarantined(shard, peer) => {
                Some("its new replica is quarantined")
            }
            // The target store has stopped sending heartbeats. The new replica holds nothing of value yet, so choose
            // another store instead of waiting.
            peer if !self.leader_state.view().is_alive(peer.store, self.now) => Some("the target store is silent"),
            peer if cluster.is_some_and(|cluster| cluster.lacks_space_to_catch_up(shard, peer)) => {
                Some("the disk of the target store is full")
            }
            // Cancel the operator, because the replica that it added does not respond to the shard's leader. Removing
            // that replica takes another operator, and a shard can have only one at a time.
            peer if self.is_replica_down(shard, peer.replica) => Some("its new replica is silent"),
            _ => None,
        });
        self.leader_state.view_mut().operators = operators;
        if !self.is_ready_to_schedule() {
            return;
        }
        self.patrol();
        (0..scheduler::SCHEDULERS.len()).for_each(|nth| self.run_scheduler(nth));
    }

    /// Runs the scheduler at index `nth` of `SCHEDULERS` repeatedly, and starts each operator that it proposes. Stops
    /// when the scheduler proposes none, or a limit on the number of operators is reached.
    fn run_scheduler(&mut self, nth: usize) {
        let (kind, schedule) = scheduler::SCHEDULERS[nth];
        let mut scan = std::mem::take(self.leader_state.get_mut().scheduler_scan_progress(nth));
        scan.begin_round();
        for _ in 0..OPERATORS_PER_ROUND_MAX.get() {
            let cluster = self.scheduling_view().filter(|cluster| cluster.exhausted_limit_name(kind).is_none());
            let found = cluster.and_then(|cluster| schedule(&cluster, &mut scan));
            if found.is_none_or(|(shard, draft)| self.start_operator(shard, draft).is_err()) {
                break;
            }
        }
        *self.leader_state.get_mut().scheduler_scan_progress(nth) = scan;
    }

    /// Whether the shard's leader has had no response from `replica` for at least `max-peer-down-time`.
    fn is_replica_down(&self, shard: ShardId, replica: ReplicaId) -> bool {
        planted!(WaitForSilentReplica, return false);
        let silent =
            self.leader_state.view().shards.get(&shard).and_then(|heartbeat| heartbeat.unresponsive_duration(replica));
        let down_time_max = self.cluster_metadata().map(|meta| meta.settings().max_peer_down_time);
        silent.zip(down_time_max).is_some_and(|(silent, down_time_max)| silent >= down_time_max)
    }

    /// Proposes to mark stores Down when their heartbeats time out, and Up when their heartbeats resume.
    pub(super) fn update_store_states(&mut self) {
        let successors = self.successors_by_replaced_store();
        successors.iter().for_each(|(old, new)| self.retire_replaced_store(*old, *new));
        let Some(meta) = self.cluster_metadata() else { return };
        let transitions =
            meta.stores().values().filter(|store| !successors.contains_key(&store.id)).filter_map(|store| {
                let silence = self.leader_state.view().time_since_heartbeat(store.id, self.now);
                let is_down = silence > self.store_down_timeout(meta, store);
                match store.state {
                    StoreState::Up if is_down => Some((store.id, StoreState::Down, silence)),
                    StoreState::Down if self.leader_state.view().stores.contains_key(&store.id) && !is_down => {
                        Some((store.id, StoreState::Up, silence))
                    }
                    _ => None,
                }
            });
        for (store, state, silence) in transitions.collect::<Vec<_>>() {
            probe!(Prophet, state == StoreState::Up, "a store that was down is back");
            if self.propose(PendingRequest::InternalProposal, &Command::SetStoreState { store, state }) {
                if state == StoreState::Down {
                    probe!(Prophet, "Prophet holds a store for down");
                    self.patrol_soon();
                    let led_for = self.now.since(self.leader_state.view().leader_since);
                    self.next_ready.trace_events.push(TraceEvent::StoreDownProposed { store, led_for });
                }
                let reason = if state == StoreState::Up {
                    "it answers again".into()
                } else {
                    format!("silent for {silence:.1?}")
                };
                self.record_decision(format!("{} is {}: {reason}", self.store_name(store), state.name()));
            }
        }
    }
}
