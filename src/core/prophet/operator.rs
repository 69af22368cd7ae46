//! Operators, as in PD: planned changes to a shard, executed step by step. Each step is one membership change or leader
//! transfer. Prophet sends the current step to the shard's leader in heartbeat responses until a heartbeat shows that
//! the step is done.
//!
//! Invariants:
//! - a shard has at most one operator;
//! - an operator ends at its deadline, or when the membership changes other than through its own steps;
//! - each command carries the `conf_ver` on which it was based, so a delayed command is ignored.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::Duration,
};

use super::by_store::ShardsByStore;
use crate::{
    probe::probe,
    types::{Instant, Peer, PeerRole, ShardId, StoreId, TraceEvent},
    wire::{OperatorCommand, OperatorInfo, OperatorOutcome, ShardHeartbeat, ShardStep},
};

/// Maximum number of finished operators kept for display.
const RECENT_OPERATORS_MAX: usize = 256;

/// The timeout for an operator step that finishes as soon as a quorum has accepted it, without waiting for a replica to
/// catch up. After it, the operator is cancelled and the shard is checked again.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The purpose of an operator, which determines the concurrency limit that applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorKind {
    /// Repairs a shard with missing, surplus or failed replicas. Limited by `replica-schedule-limit`.
    Repair,
    /// Moves a leader to balance the stores. Limited by `leader-schedule-limit`.
    BalanceLeaders,
    /// Moves a replica to balance the stores. Limited by `resource-schedule-limit`.
    BalanceShards,
    /// Spreads a shard's replicas over more failure domains. Shares `resource-schedule-limit` with
    /// [`OperatorKind::BalanceShards`].
    SpreadLocations,
    /// Requested by an administrator. No schedule limit applies.
    Admin,
}

impl OperatorKind {
    fn name(self) -> &'static str {
        match self {
            OperatorKind::Repair => "repair",
            OperatorKind::BalanceLeaders => "balance-leaders",
            OperatorKind::BalanceShards => "balance-shards",
            OperatorKind::SpreadLocations => "location",
            OperatorKind::Admin => "admin",
        }
    }
}

impl fmt::Display for OperatorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A planned change to a shard, as a sequence of steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// The purpose of the operator.
    pub kind: OperatorKind,
    /// The steps, in execution order.
    pub steps: Vec<ShardStep>,
    /// The number of completed steps.
    pub steps_done: usize,
    /// Why the operator was created, for logs and administrators.
    pub reason: String,
    /// When the operator was created.
    pub created_at: Instant,
    /// When the current step began.
    pub step_started_at: Instant,
    /// The `conf_ver` that the shard must have for the next step to apply.
    pub conf_ver: u64,
}

/// An operator's progress, as shown by a shard heartbeat.
#[derive(Debug, PartialEq, Eq)]
pub enum OperatorProgress {
    /// The next step is not done yet.
    Running,
    /// All steps are done.
    Finished,
    /// The membership was changed by something other than this operator.
    Superseded,
}

impl Operator {
    /// Returns the message that tells the shard's leader to execute the current step.
    pub fn current_command(&self, shard: ShardId) -> OperatorCommand {
        OperatorCommand { shard, conf_ver: self.conf_ver, step: self.steps[self.steps_done] }
    }

    /// Advances past the steps that `heartbeat` shows as done, and returns the operator's progress.
    pub fn advance_on_heartbeat(&mut self, heartbeat: &ShardHeartbeat, now: Instant) -> OperatorProgress {
        let conf_ver = heartbeat.route.shard.epoch.conf_ver;
        while let Some(step) = self.steps.get(self.steps_done).filter(|step| is_step_done(step, heartbeat)) {
            self.conf_ver += u64::from(!matches!(step, ShardStep::TransferLeader(_)));
            self.steps_done += 1;
            self.step_started_at = now;
        }
        match self.steps.get(self.steps_done) {
            // All steps are done. `conf_ver` is not checked, since it does not matter whether this operator or an
            // unrelated change achieved the last step.
            None => OperatorProgress::Finished,
            Some(_) if conf_ver == self.conf_ver => OperatorProgress::Running,
            Some(_) => OperatorProgress::Superseded,
        }
    }

    /// Returns the timeout of the current step. Only a promotion, which waits for the learner to catch up, gets the
    /// longer `catch_up_timeout`.
    fn step_timeout(&self, catch_up_timeout: Duration) -> Duration {
        match self.steps.get(self.steps_done) {
            Some(ShardStep::PutPeer(peer)) if peer.role == PeerRole::Voter => catch_up_timeout,
            _ => STEP_TIMEOUT,
        }
    }

    /// Returns the replica that the current step adds or promotes, if any.
    pub fn incoming_peer(&self) -> Option<&Peer> {
        match self.steps.get(self.steps_done)? {
            ShardStep::PutPeer(peer) => Some(peer),
            _ => None,
        }
    }

    /// Returns the stores involved in the operator's steps.
    fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.steps
            .iter()
            .map(|(ShardStep::PutPeer(peer) | ShardStep::Remove(peer) | ShardStep::TransferLeader(peer))| peer.store)
    }

    /// Describes the running operator for administrators.
    pub fn describe(&self, shard: ShardId, age_ms: u64) -> OperatorInfo {
        OperatorInfo {
            shard,
            kind: self.kind.to_string(),
            steps: self.steps.iter().map(describe_step).collect(),
            completed_steps: self.steps_done as u32,
            reason: self.reason.clone(),
            outcome: String::new(),
            age_ms,
            outcome_kind: None,
        }
    }
}

fn is_step_done(step: &ShardStep, heartbeat: &ShardHeartbeat) -> bool {
    let current = |peer: &Peer| heartbeat.route.shard.peer(peer.replica).map(|peer| peer.role);
    match step {
        ShardStep::PutPeer(peer) if peer.role == PeerRole::Learner => current(peer).is_some(),
        ShardStep::PutPeer(peer) => current(peer) == Some(PeerRole::Voter),
        ShardStep::Remove(peer) => current(peer).is_none(),
        ShardStep::TransferLeader(peer) => heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica),
    }
}

fn describe_step(step: &ShardStep) -> String {
    match step {
        ShardStep::PutPeer(peer) if peer.role == PeerRole::Learner => {
            format!("add {} as learner on {}", peer.replica, peer.store)
        }
        ShardStep::PutPeer(peer) => format!("promote {} on {}", peer.replica, peer.store),
        ShardStep::Remove(peer) => format!("remove {} from {}", peer.replica, peer.store),
        ShardStep::TransferLeader(peer) => format!("transfer the leadership to {}", peer.store),
    }
}

/// All running and recently finished operators.
#[derive(Clone, Debug, Default)]
pub struct Operators {
    running: BTreeMap<ShardId, Operator>,
    /// Index of the running operators' shards by the stores involved in their steps.
    by_store: ShardsByStore,
    running_count_by_kind: BTreeMap<OperatorKind, u64>,
    /// The finished operators with their end times, newest first.
    recently_finished: VecDeque<(OperatorInfo, Instant)>,
    total_started: u64,
    /// Trace events for the operators that have ended since the last [`Self::take_end_events`].
    ended_operator_events: Vec<TraceEvent>,
}

impl Operators {
    /// Returns the running operator of `shard`, if any.
    pub fn get(&self, shard: ShardId) -> Option<&Operator> {
        self.running.get(&shard)
    }

    /// Returns all running operators.
    pub fn running(&self) -> impl Iterator<Item = (&ShardId, &Operator)> {
        self.running.iter()
    }

    /// Returns the running operators that have a step on `store`, whether completed or not.
    pub fn involving(&self, store: StoreId) -> impl Iterator<Item = (ShardId, &Operator)> {
        self.by_store.shards_of(store).map(|shard| (shard, &self.running[&shard]))
    }

    /// Returns the number of running operators of the given kind.
    pub fn count(&self, kind: OperatorKind) -> u64 {
        self.running_count_by_kind.get(&kind).copied().unwrap_or_default()
    }

    /// Returns the shards for which an operator has yet to add a replica on `store`.
    pub fn incoming_shards(&self, store: StoreId) -> impl Iterator<Item = ShardId> {
        let adds_learner = move |step: &ShardStep| matches!(step, ShardStep::PutPeer(peer) if peer.store == store && peer.role == PeerRole::Learner);
        self.shards_with_remaining_step(store, adds_learner)
    }

    /// Returns the shards whose replica on `store` is about to be removed, because a running operator still has a step
    /// that removes it.
    pub fn outgoing_shards(&self, store: StoreId) -> impl Iterator<Item = ShardId> {
        self.shards_with_remaining_step(
            store,
            move |step| matches!(step, ShardStep::Remove(peer) if peer.store == store),
        )
    }

    fn shards_with_remaining_step(
        &self,
        store: StoreId,
        matches_step: impl Fn(&ShardStep) -> bool,
    ) -> impl Iterator<Item = ShardId> {
        let operators = self
            .involving(store)
            .filter(move |(_, operator)| operator.steps[operator.steps_done..].iter().any(&matches_step));
        operators.map(|(shard, _)| shard)
    }

    /// Starts an operator, replacing any running operator of the same shard.
    pub fn start(&mut self, shard: ShardId, operator: Operator, now: Instant) {
        assert!(!operator.steps.is_empty(), "an operator must have at least one step");
        self.end(shard, OperatorOutcome::Replaced, None, now);
        self.by_store.add(shard, operator.stores());
        *self.running_count_by_kind.entry(operator.kind).or_default() += 1;
        self.running.insert(shard, operator);
        self.total_started += 1;
    }

    /// Advances the shard's operator according to `heartbeat`. Returns the outcome if the operator has ended.
    pub fn observe(&mut self, heartbeat: &ShardHeartbeat, now: Instant) -> Option<OperatorOutcome> {
        let shard = heartbeat.route.shard.id;
        let outcome = match self.running.get_mut(&shard)?.advance_on_heartbeat(heartbeat, now) {
            OperatorProgress::Running => return None,
            OperatorProgress::Finished => OperatorOutcome::Done,
            OperatorProgress::Superseded => OperatorOutcome::Overtaken,
        };
        self.end(shard, outcome, None, now);
        Some(outcome)
    }

    /// Cancels the operator of `shard`, for the given `reason`.
    pub fn cancel(&mut self, shard: ShardId, reason: &str, now: Instant) {
        self.end(shard, OperatorOutcome::Cancelled, Some(reason), now);
    }

    fn end(&mut self, shard: ShardId, outcome: OperatorOutcome, reason: Option<&str>, now: Instant) {
        let Some(operator) = self.running.remove(&shard) else { return };
        self.by_store.remove(shard, operator.stores());
        *self.running_count_by_kind.entry(operator.kind).or_default() -= 1;
        let is_done = outcome == OperatorOutcome::Done;
        probe!(Membership, !is_done && operator.steps_done > 0, "an operator is cancelled between two of its steps");
        self.ended_operator_events.push(TraceEvent::OperatorEnded { kind: operator.kind.name(), is_done });
        let outcome_text =
            reason.map_or_else(|| outcome.text().into(), |reason| format!("{}: {reason}", outcome.text()));
        self.recently_finished.push_front((
            OperatorInfo { outcome: outcome_text, outcome_kind: Some(outcome), ..operator.describe(shard, 0) },
            now,
        ));
        self.recently_finished.truncate(RECENT_OPERATORS_MAX);
    }

    /// Cancels operators whose current step has timed out, and those whose new replica has failed. `failure_reason`
    /// returns why a new replica has failed, or `None` if it has not.
    pub fn expire(
        &mut self,
        now: Instant,
        catch_up_timeout: Duration,
        failure_reason: impl Fn(ShardId, &Peer) -> Option<&'static str>,
    ) {
        let cancel_reason = |shard: ShardId, operator: &Operator| match operator
            .incoming_peer()
            .and_then(|peer| failure_reason(shard, peer))
        {
            Some(reason) => Some(reason),
            None if now.since(operator.step_started_at) > operator.step_timeout(catch_up_timeout) => {
                Some("not done in time")
            }
            None => None,
        };
        let expired =
            self.running.iter().filter_map(|(shard, operator)| Some((*shard, cancel_reason(*shard, operator)?)));
        for (shard, reason) in expired.collect::<Vec<_>>() {
            self.cancel(shard, reason, now);
        }
    }

    /// Returns the trace events of the operators that have ended since the last call.
    pub fn take_end_events(&mut self) -> Vec<TraceEvent> {
        std::mem::take(&mut self.ended_operator_events)
    }

    /// Returns the total number of operators started by this leader.
    pub fn total_started(&self) -> u64 {
        self.total_started
    }

    /// Describes the running and the recently finished operators for administrators.
    pub fn describe(&self, now: Instant) -> (Vec<OperatorInfo>, Vec<OperatorInfo>) {
        let age = |since| now.since(since).as_millis() as u64;
        let running = self.running.iter().map(|(shard, operator)| operator.describe(*shard, age(operator.created_at)));
        let recent =
            self.recently_finished.iter().map(|(operator, at)| OperatorInfo { age_ms: age(*at), ..operator.clone() });
        (running.collect(), recent.collect())
    }
}
