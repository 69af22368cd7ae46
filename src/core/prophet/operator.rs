//! Operators: planned changes of a shard, step by step. Each step is one raft change. The shard's leader gets it with
//! the answers to its heartbeats, until a heartbeat shows that it is done. (PD's operators.)
//!
//! Invariants:
//! - a shard has at most one operator;
//! - an operator ends when the membership changes in another way than by its steps, or at its deadline;
//! - each order names the `conf_ver` on which it was decided, so that a late one is void.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::Duration,
};

use super::by_store::ByStore;
use crate::{
    probe::probe,
    types::{Fact, Instant, Peer, PeerRole, ShardId, StoreId},
    wire::{OperatorEnd, OperatorInfo, ShardHeartbeat, ShardOrder, ShardStep},
};

/// Ended operators that are remembered.
const RECENT_MAX: usize = 256;

/// A step that needs nothing but a quorum is given up after this time, and the shard is checked again.
const STEP_PATIENCE: Duration = Duration::from_secs(10);

/// The kind of an operator, which decides its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Something is wrong with the shard. Limit: `replica-schedule-limit`.
    Repair,
    /// Leaderships are uneven. Limit: `leader-schedule-limit`.
    BalanceLeaders,
    /// Replicas are uneven. Limit: `resource-schedule-limit`.
    BalanceShards,
    /// The shard's replicas could be further apart. Limit: `resource-schedule-limit`, together with the kind before.
    Location,
    /// An administrator asked for it. No limit.
    Admin,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Repair => "repair",
            Kind::BalanceLeaders => "balance-leaders",
            Kind::BalanceShards => "balance-shards",
            Kind::Location => "location",
            Kind::Admin => "admin",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A planned change of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// Its kind.
    pub kind: Kind,
    /// Its steps in order.
    pub steps: Vec<ShardStep>,
    /// The number of steps that are done.
    pub done: usize,
    /// The reason.
    pub reason: String,
    /// The time of the decision.
    pub since: Instant,
    /// The time at which the present step began.
    pub step_since: Instant,
    /// The `conf_ver` on which the next step is decided.
    pub conf_ver: u64,
}

/// The progress that a heartbeat shows.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// The next step is not done yet.
    Runs,
    /// All steps are done.
    Finished,
    /// The membership changed in another way.
    Overtaken,
}

impl Operator {
    /// The next order for the shard's leader.
    pub fn order(&self, shard: ShardId) -> ShardOrder {
        ShardOrder { shard, conf_ver: self.conf_ver, step: self.steps[self.done] }
    }

    /// Compares the operator with a heartbeat.
    pub fn observe(&mut self, heartbeat: &ShardHeartbeat, now: Instant) -> Progress {
        let conf_ver = heartbeat.route.shard.epoch.conf_ver;
        while let Some(step) = self.steps.get(self.done).filter(|step| is_done(step, heartbeat)) {
            self.conf_ver += u64::from(!matches!(step, ShardStep::Lead(_)));
            self.done += 1;
            self.step_since = now;
        }
        match self.steps.get(self.done) {
            // Another change may have had the effect of the last step: then that is done too.
            None => Progress::Finished,
            Some(_) if conf_ver == self.conf_ver => Progress::Runs,
            Some(_) => Progress::Overtaken,
        }
    }

    /// The time limit of the present step. Only a learner that catches up may take long.
    fn patience(&self, catch_up: Duration) -> Duration {
        match self.steps.get(self.done) {
            Some(ShardStep::Put(peer)) if peer.role == PeerRole::Voter => catch_up,
            _ => STEP_PATIENCE,
        }
    }

    /// The replica that the next step adds or promotes.
    pub fn puts(&self) -> Option<&Peer> {
        match self.steps.get(self.done)? {
            ShardStep::Put(peer) => Some(peer),
            _ => None,
        }
    }

    /// The stores that its steps name.
    fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.steps.iter().map(|(ShardStep::Put(peer) | ShardStep::Remove(peer) | ShardStep::Lead(peer))| peer.store)
    }

    /// The operator as administrators see it while it runs.
    pub fn describe(&self, shard: ShardId, age_ms: u64) -> OperatorInfo {
        OperatorInfo {
            shard,
            kind: self.kind.to_string(),
            steps: self.steps.iter().map(describe).collect(),
            done: self.done as u32,
            reason: self.reason.clone(),
            outcome: String::new(),
            age_ms,
            end: None,
        }
    }
}

fn is_done(step: &ShardStep, heartbeat: &ShardHeartbeat) -> bool {
    let current = |peer: &Peer| heartbeat.route.shard.peer(peer.replica).map(|peer| peer.role);
    match step {
        ShardStep::Put(peer) if peer.role == PeerRole::Learner => current(peer).is_some(),
        ShardStep::Put(peer) => current(peer) == Some(PeerRole::Voter),
        ShardStep::Remove(peer) => current(peer).is_none(),
        ShardStep::Lead(peer) => heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica),
    }
}

fn describe(step: &ShardStep) -> String {
    match step {
        ShardStep::Put(peer) if peer.role == PeerRole::Learner => {
            format!("add {} as learner on {}", peer.replica, peer.store)
        }
        ShardStep::Put(peer) => format!("promote {} on {}", peer.replica, peer.store),
        ShardStep::Remove(peer) => format!("remove {} from {}", peer.replica, peer.store),
        ShardStep::Lead(peer) => format!("transfer the leadership to {}", peer.store),
    }
}

/// All operators: under way, and ended lately.
#[derive(Clone, Debug, Default)]
pub struct Operators {
    running: BTreeMap<ShardId, Operator>,
    /// Their shards under the stores that their steps name.
    by_store: ByStore,
    counts: BTreeMap<Kind, u64>,
    recent: VecDeque<(OperatorInfo, Instant)>,
    begun: u64,
    /// Ended since the last [`Self::take_ended`].
    ended: Vec<Fact>,
}

impl Operators {
    /// The operator of `shard`.
    pub fn get(&self, shard: ShardId) -> Option<&Operator> {
        self.running.get(&shard)
    }

    /// Operators under way.
    pub fn running(&self) -> impl Iterator<Item = (&ShardId, &Operator)> {
        self.running.iter()
    }

    /// Operators under way with a step on `store`, done or not.
    pub fn on(&self, store: StoreId) -> impl Iterator<Item = (ShardId, &Operator)> {
        self.by_store.of(store).map(|shard| (shard, &self.running[&shard]))
    }

    /// The number of operators of a kind.
    pub fn count(&self, kind: Kind) -> u64 {
        self.counts.get(&kind).copied().unwrap_or_default()
    }

    /// The shards that will get a replica on `store`.
    pub fn coming(&self, store: StoreId) -> impl Iterator<Item = ShardId> {
        let comes = move |step: &ShardStep| matches!(step, ShardStep::Put(peer) if peer.store == store && peer.role == PeerRole::Learner);
        self.left(store, comes)
    }

    /// The shards whose replica will leave `store`.
    pub fn going(&self, store: StoreId) -> impl Iterator<Item = ShardId> {
        self.left(store, move |step| matches!(step, ShardStep::Remove(peer) if peer.store == store))
    }

    fn left(&self, store: StoreId, is_meant: impl Fn(&ShardStep) -> bool) -> impl Iterator<Item = ShardId> {
        let operators =
            self.on(store).filter(move |(_, operator)| operator.steps[operator.done..].iter().any(&is_meant));
        operators.map(|(shard, _)| shard)
    }

    /// Starts an operator. An earlier one of the shard ends.
    pub fn start(&mut self, shard: ShardId, operator: Operator, now: Instant) {
        assert!(!operator.steps.is_empty(), "an operator does something");
        self.end(shard, OperatorEnd::Replaced, None, now);
        self.by_store.add(shard, operator.stores());
        *self.counts.entry(operator.kind).or_default() += 1;
        self.running.insert(shard, operator);
        self.begun += 1;
    }

    /// Compares the shard's operator with a heartbeat. Gives its outcome if it ended.
    pub fn observe(&mut self, heartbeat: &ShardHeartbeat, now: Instant) -> Option<OperatorEnd> {
        let shard = heartbeat.route.shard.id;
        let outcome = match self.running.get_mut(&shard)?.observe(heartbeat, now) {
            Progress::Runs => return None,
            Progress::Finished => OperatorEnd::Done,
            Progress::Overtaken => OperatorEnd::Overtaken,
        };
        self.end(shard, outcome, None, now);
        Some(outcome)
    }

    /// Cancels the operator of `shard`, for the reason `why`.
    pub fn cancel(&mut self, shard: ShardId, why: &str, now: Instant) {
        self.end(shard, OperatorEnd::Cancelled, Some(why), now);
    }

    fn end(&mut self, shard: ShardId, end: OperatorEnd, why: Option<&str>, now: Instant) {
        let Some(operator) = self.running.remove(&shard) else { return };
        self.by_store.remove(shard, operator.stores());
        *self.counts.entry(operator.kind).or_default() -= 1;
        let is_done = end == OperatorEnd::Done;
        probe!(Membership, !is_done && operator.done > 0, "an operator is cancelled between two of its steps");
        self.ended.push(Fact::OperatorEnded { kind: operator.kind.name(), is_done });
        let outcome = why.map_or_else(|| end.text().into(), |why| format!("{}: {why}", end.text()));
        self.recent.push_front((OperatorInfo { outcome, end: Some(end), ..operator.describe(shard, 0) }, now));
        self.recent.truncate(RECENT_MAX);
    }

    /// Ends operators that take too long, and those whose new replica `is_lost`.
    pub fn expire(
        &mut self,
        now: Instant,
        catch_up: Duration,
        is_lost: impl Fn(ShardId, &Peer) -> Option<&'static str>,
    ) {
        let judge = |shard: ShardId, operator: &Operator| match operator.puts().and_then(|peer| is_lost(shard, peer)) {
            Some(why) => Some(why),
            None if now.since(operator.step_since) > operator.patience(catch_up) => Some("not done in time"),
            None => None,
        };
        let over = self.running.iter().filter_map(|(shard, operator)| Some((*shard, judge(*shard, operator)?)));
        for (shard, why) in over.collect::<Vec<_>>() {
            self.cancel(shard, why, now);
        }
    }

    /// The ends of operators since the last call.
    pub fn take_ended(&mut self) -> Vec<Fact> {
        std::mem::take(&mut self.ended)
    }

    /// The number of operators so far.
    pub fn begun(&self) -> u64 {
        self.begun
    }

    /// Running and recent operators as administrators see them.
    pub fn describe(&self, now: Instant) -> (Vec<OperatorInfo>, Vec<OperatorInfo>) {
        let age = |since| now.since(since).as_millis() as u64;
        let running = self.running.iter().map(|(shard, operator)| operator.describe(*shard, age(operator.since)));
        let recent = self.recent.iter().map(|(operator, at)| OperatorInfo { age_ms: age(*at), ..operator.clone() });
        (running.collect(), recent.collect())
    }
}
