//! Decisions. Each heartbeat of a shard advances its operator, or lets the checkers look at the shard. Each tick lets
//! the schedulers look at the balance.

use std::time::Duration;

use super::{
    Command, Prophet, SCHEDULE_EVERY, Waiting,
    checker::{OperatorDraft, Verdict, location, replicas},
    cluster::Cluster,
    guard::Liveness,
    operator::{Kind, Operator},
    scheduler,
};
use crate::{
    log, planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{DecisionKind, Fact, Peer, PeerRole, ReplicaId, ShardId, StoreId},
    wire::{OperatorEnd, ShardOrder, ShardStep, StoreInfo, StoreState},
};

/// A new leader waits for heartbeats of this part of the stores and shards before it moves anything.
const HEARD_ENOUGH: f64 = 0.8;
/// The least time that a new replica has for its snapshot: enough for a large shard over a slow link.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(600);
/// Shards that the patrol checks in one turn.
const PATROLLED_AT_ONCE: Threshold<usize> = threshold!("patrolled-shards", 4096);
/// Blocked shards that are checked again when a store reports progress. The patrol finds the others.
const RECHECKED_AT_ONCE: usize = 16;
/// Operators that a scheduler starts in one turn.
const STARTED_AT_ONCE: Threshold<usize> = threshold!("started-operators", 64);
/// Decisions about stores that are remembered.
const DECISIONS_MAX: usize = 64;

impl Prophet {
    pub(super) fn look(&self) -> Option<Cluster<'_>> {
        let meta = self.meta()?;
        let (settings, stores, places) = (meta.settings(), meta.stores(), meta.places());
        Some(Cluster {
            settings,
            stores,
            places,
            restoring_from: meta.is_restoring().then(|| self.leader.view().fewest_voters.max(1)),
            view: self.leader.view(),
            now: self.now,
        })
    }

    /// Whether this leader has most heartbeats. It waits for them only for a limited time.
    pub(super) fn has_heard_enough(&self) -> bool {
        let Some(meta) = self.meta() else { return false };
        let is_expected = |store: &&StoreInfo| !store.state.is_gone() && store.state != StoreState::Down;
        let stores = || meta.stores().values().filter(is_expected).count();
        let most = |heard: usize, all: usize| heard as f64 >= all as f64 * HEARD_ENOUGH;
        // Each heartbeat of a shard asks, so the stores are counted last.
        self.now.since(self.leader.view().since) > self.patience()
            || most(self.leader.view().shards.len(), meta.shards().len())
                && most(self.leader.view().stores.len(), stores())
    }

    /// Advances the shard's operator, or lets the checkers find a new one. Gives the order for the shard's leader.
    pub(super) fn consider(&mut self, shard: ShardId) -> Option<ShardOrder> {
        let view = self.leader.view_mut();
        let heartbeat = view.shards.get(&shard)?;
        let commanded = view.operators.get(shard).filter(|operator| operator.kind == Kind::Admin);
        let goal = commanded.and_then(|operator| operator.steps.last().copied());
        if let Some(outcome) = view.operators.observe(heartbeat, self.now) {
            self.log_decision(DecisionKind::OperatorEnd, format!("{shard}: operator {}", outcome.text()));
            // The checkers find Prophet's own goals again, but they know nothing of a command.
            if outcome == OperatorEnd::Overtaken
                && let Some(goal) = goal
            {
                self.decide_again(shard, goal);
            }
        }
        if self.has_heard_enough() {
            self.check(shard);
        }
        self.take_order(shard)
    }

    /// The order to send now. A withheld one stays unsent, since it may pass long before the shard's next heartbeat.
    fn take_order(&mut self, shard: ShardId) -> Option<ShardOrder> {
        let order = self.order(shard);
        let is_withheld = order.is_none() && self.leader.view().operators.get(shard).is_some();
        self.leader.get_mut().set_unsent(shard, is_withheld);
        order
    }

    /// The next order of the shard's operator, unless the guard withholds it.
    fn order(&self, shard: ShardId) -> Option<ShardOrder> {
        let operator = self.leader.view().operators.get(shard)?;
        let order = operator.order(shard);
        (self.may_order(&order) && !self.weakens(shard, operator)).then_some(order)
    }

    /// Whether the next step of Prophet's own operator removes a voter that lives, and keeps one whose store is down.
    fn weakens(&self, shard: ShardId, operator: &Operator) -> bool {
        let ShardStep::Remove(leaving) = operator.order(shard).step else { return false };
        let (Some(cluster), Some(heartbeat)) = (self.look(), self.leader.view().shards.get(&shard)) else {
            return false;
        };
        let is_down = |peer: &Peer| cluster.state(peer.store) == StoreState::Down || self.is_gone(peer.store);
        planted!(RemoveNeededVoter | RemoveSoundVoter, return false);
        operator.kind != Kind::Admin
            && leaving.role == PeerRole::Voter
            && cluster.liveness(heartbeat, &leaving) != Liveness::Dead
            && heartbeat.route.shard.voters().any(is_down)
    }

    /// Lets the checkers look at a shard without an operator.
    fn check(&mut self, shard: ShardId) {
        if self.leader.view().operators.get(shard).is_some() {
            return;
        }
        let (Some(cluster), Some(heartbeat)) = (self.look(), self.leader.view().shards.get(&shard)) else { return };
        if self.leader.get().search().is_some() && !self.keeps_majority(&heartbeat.route.shard) {
            // It has no leader that could follow an operator.
            return;
        }
        let verdict = match replicas::check(&cluster, heartbeat) {
            Verdict::Fine => location::check(&cluster, heartbeat),
            trouble => trouble,
        };
        let blocked = match verdict {
            Verdict::Fine => None,
            Verdict::Blocked(why) => Some(why),
            Verdict::Do(draft) => match cluster.limited(draft.kind, &draft.reason) {
                Some(why) => Some(why),
                None => self.start(shard, draft).err(),
            },
        };
        match blocked {
            Some(why) => drop(self.leader.view_mut().blocked.insert(shard, why)),
            None => drop(self.leader.view_mut().blocked.remove(&shard)),
        }
    }

    /// Checks every shard, in several calls if there are many. A store may have been lost or have come back, which no
    /// heartbeat of the shard shows. (PD's patrol.)
    fn patrol(&mut self) {
        if !self.leader.get().is_patrolling() {
            if self.now < self.next_patrol {
                return;
            }
            self.next_patrol = self.now + self.shard_heartbeat_interval();
        }
        let part = self.leader.get_mut().next_of_patrol(PATROLLED_AT_ONCE.get());
        part.into_iter().for_each(|shard| self.check(shard));
    }

    /// An operator has advanced, so a shard that has waited for its snapshot need not wait for the next patrol too.
    pub(super) fn check_blocked(&mut self) {
        if self.has_heard_enough() {
            let blocked: Vec<_> = self.leader.view().blocked.keys().copied().take(RECHECKED_AT_ONCE).collect();
            blocked.into_iter().for_each(|shard| self.check(shard));
        }
    }

    /// A store is about to be Down. By the next round of scheduling that is applied, and its repairs can begin.
    pub(super) fn patrol_soon(&mut self) {
        self.next_patrol = self.next_patrol.min(self.now + SCHEDULE_EVERY);
    }

    /// Starts an operator, if the shard is known and there are ids for its replicas.
    pub(super) fn start(&mut self, shard: ShardId, draft: OperatorDraft) -> Result<(), String> {
        let heartbeat =
            self.leader.view().shards.get(&shard).ok_or_else(|| format!("{shard} has sent no heartbeat yet"))?;
        let known = heartbeat.route.shard.clone();
        let size = heartbeat.size;
        let reason = draft.reason.clone();
        let new = match draft.add {
            Some(store) => {
                let replica = ReplicaId(self.leader.get_mut().take_ids(1).ok_or("Prophet is allocating ids")?);
                if let Some(heard) = self.leader.view_mut().stores.get_mut(&store) {
                    heard.incoming_bytes += size;
                }
                Some(Peer { replica, store, role: PeerRole::Learner })
            }
            None => None,
        };
        let peer = |replica: Option<ReplicaId>| replica.and_then(|replica| known.peer(replica)).copied();
        let voter = |peer: Peer| ShardStep::Put(Peer { role: PeerRole::Voter, ..peer });
        let mut steps = Vec::new();
        steps.extend(new.map(ShardStep::Put));
        steps.extend(new.map(voter));
        steps.extend(peer(draft.promote).map(voter));
        steps.extend(peer(draft.lead).map(ShardStep::Lead));
        steps.extend(peer(draft.remove).map(ShardStep::Remove));
        if steps.is_empty() {
            return Err("nothing is to be done".into());
        }
        let (conf_ver, since) = (known.epoch.conf_ver, self.now);
        let kind = if draft.kind == Kind::Repair { DecisionKind::Repair } else { DecisionKind::Move };
        self.log_decision(kind, format!("{shard}: {}: {reason}", draft.kind));
        let operator = Operator { kind: draft.kind, steps, done: 0, reason, since, step_since: since, conf_ver };
        self.leader.view_mut().blocked.remove(&shard);
        self.leader.view_mut().operators.start(shard, operator, self.now);
        self.leader.get_mut().set_unsent(shard, true);
        Ok(())
    }

    /// Logs a decision about a store, and remembers it for administrators.
    pub(super) fn decide(&mut self, decision: String) {
        log::info!("Prophet: {decision}");
        self.leader.view_mut().decisions.push_front((self.now, decision.clone()));
        self.leader.view_mut().decisions.truncate(DECISIONS_MAX);
        self.log_decision(DecisionKind::Other, decision);
    }

    /// A store for decisions: with its node's name, if that is known.
    pub(super) fn name_of(&self, store: StoreId) -> String {
        let known = self.meta().and_then(|meta| meta.stores().get(&store));
        known.map_or_else(|| store.to_string(), StoreInfo::full_name)
    }

    pub(super) fn log_decision(&mut self, kind: DecisionKind, decision: String) {
        log::debug!(decision);
        self.next_ready.facts.push(Fact::Decision(kind, decision));
    }

    /// New orders for shards that `store` leads.
    pub(super) fn unsent_orders(&mut self, store: StoreId) -> Vec<ShardOrder> {
        let leads = |shard: &ShardId| {
            let leader = self.leader.view().shards.get(shard).and_then(|heartbeat| heartbeat.route.leader);
            leader.is_some_and(|leader| leader.store == store)
        };
        let fetched: Vec<_> = self.leader.get().unsent().filter(leads).collect();
        fetched.into_iter().filter_map(|shard| self.take_order(shard)).collect()
    }

    /// Ends operators that take too long, and starts those that balance the cluster.
    pub(super) fn schedule(&mut self) {
        let weakening =
            self.leader.view().operators.running().filter(|(shard, operator)| self.weakens(**shard, operator));
        for shard in weakening.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            // The shard has a voter too many then, and a checker removes the one that is down.
            self.leader.view_mut().operators.cancel(shard, "the store of another voter is down", self.now);
        }
        let Some(meta) = self.group.machine() else { return };
        let in_use = |store| meta.stores().get(&store).is_some_and(|store| store.state == StoreState::Up);
        let mut operators = std::mem::take(&mut self.leader.view_mut().operators);
        let catch_up = CATCH_UP_DEADLINE.max(self.save_interval());
        let is_heard = |store| {
            planted!(WaitForSilentStore, return true);
            self.leader.view().is_alive(store, self.now)
        };
        operators.expire(self.now, catch_up, |shard, peer| match peer {
            peer if !in_use(peer.store) => Some("the target store is not in use any more"),
            // The store cannot tell the quarantined replica from the new one until the old one is gone.
            peer if self.leader.view().is_quarantined_known(shard, peer) => Some("its new replica is quarantined"),
            // The new replica carries nothing yet. Another store is quicker than waiting for this one.
            peer if !is_heard(peer.store) => Some("the target store is silent"),
            // A checker may remove it then, and the shard is free for another operator.
            peer if self.is_silent(shard, peer.replica) => Some("its new replica is silent"),
            _ => None,
        });
        self.leader.view_mut().operators = operators;
        if !self.has_heard_enough() {
            return;
        }
        self.patrol();
        (0..scheduler::ALL.len()).for_each(|nth| self.balance(nth));
    }

    /// Starts operators as long as the `nth` scheduler finds one.
    fn balance(&mut self, nth: usize) {
        let (kind, schedule) = scheduler::ALL[nth];
        let mut search = std::mem::take(self.leader.get_mut().scheduler_search(nth));
        search.begin();
        for _ in 0..STARTED_AT_ONCE.get() {
            let cluster = self.look().filter(|cluster| cluster.limit_reached(kind).is_none());
            let found = cluster.and_then(|cluster| schedule(&cluster, &mut search));
            if found.is_none_or(|(shard, draft)| self.start(shard, draft).is_err()) {
                break;
            }
        }
        *self.leader.get_mut().scheduler_search(nth) = search;
    }

    /// Whether the shard's leader misses the replica for longer than `max-peer-down-time`.
    fn is_silent(&self, shard: ShardId, replica: ReplicaId) -> bool {
        planted!(WaitForSilentReplica, return false);
        let silent = self.leader.view().shards.get(&shard).and_then(|heartbeat| heartbeat.silence(replica));
        let away_max = self.meta().map(|meta| meta.settings().max_peer_down_time);
        silent.zip(away_max).is_some_and(|(silent, away_max)| silent >= away_max)
    }

    /// Proposes that a store which was silent for too long is Down, and that one which is back is Up.
    pub(super) fn judge_stores(&mut self) {
        let successors = self.successors();
        successors.iter().for_each(|(old, new)| self.retire(*old, *new));
        let Some(meta) = self.meta() else { return };
        let judged = meta.stores().values().filter(|store| !successors.contains_key(&store.id)).filter_map(|store| {
            let silence = self.leader.view().silence(store.id, self.now);
            let is_down = silence > self.store_down_time(meta, store);
            planted!(DownFromSaved if !self.leader.view().stores.contains_key(&store.id), let is_down = true);
            match store.state {
                StoreState::Up if is_down => Some((store.id, StoreState::Down, silence)),
                StoreState::Down if self.leader.view().stores.contains_key(&store.id) && !is_down => {
                    Some((store.id, StoreState::Up, silence))
                }
                _ => None,
            }
        });
        for (store, state, silence) in judged.collect::<Vec<_>>() {
            probe!(Prophet, state == StoreState::Up, "a store that was down is back");
            if self.propose(Waiting::NoRequest, &Command::SetStoreState { store, state }) {
                if state == StoreState::Down {
                    probe!(Prophet, "Prophet holds a store for down");
                    self.patrol_soon();
                    let led_for = self.now.since(self.leader.view().since);
                    self.next_ready.facts.push(Fact::HeldDown { store, led_for });
                }
                let why = if state == StoreState::Up {
                    "it answers again".into()
                } else {
                    format!("silent for {silence:.1?}")
                };
                self.decide(format!("{} is {}: {why}", self.name_of(store), state.name()));
            }
        }
    }
}
