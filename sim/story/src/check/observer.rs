//! Passes what happens in a run to the model, the checks, the triggers and the reporter.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::Duration,
};

use matrixkv::{
    read_trace::ReadTraceEvent,
    types::{ShardId, TraceEvent},
};

use super::{
    ClusterModel, Intents, Past, Reporter, Story, Triggers, Violation, lock,
    online::{Checks, Found, Seen},
    reads::Requests,
};

/// Hears every fact of one history of a cluster. Cheap to clone; all clones are one.
///
/// The next fact needs the model and the checks. So drop their guards before an `await`, and before a node starts or
/// stops.
#[derive(Clone, Default)]
pub struct Observer(Arc<Parts>);

#[derive(Default)]
struct Parts {
    /// Locked after `checks`, where both are needed.
    model: RwLock<ClusterModel>,
    checks: Mutex<Checks>,
    requests: Mutex<Requests>,
    triggers: Triggers,
    /// The time of the last fact.
    last_seen: Mutex<Duration>,
    /// All histories of a run share it.
    reporter: Arc<Reporter>,
    /// Whether the history is that of a copy, which runs beside its original. A report has no room for its events.
    is_copy: bool,
}

impl Observer {
    /// The state of the cluster. Queries may nest.
    pub fn model(&self) -> RwLockReadGuard<'_, ClusterModel> {
        self.0.model.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// An observer for another cluster of the same run, which knows nothing yet.
    pub fn another(&self) -> Observer {
        Observer(Arc::new(Parts { reporter: self.0.reporter.clone(), ..Parts::default() }))
    }

    /// An observer for copies of the folders as they are now. From here on the two histories go their own ways.
    pub fn fork(&self) -> Observer {
        let (checks, model) = (Mutex::new(self.checks().clone()), RwLock::new(self.model().clone()));
        let fork = Parts { model, checks, reporter: self.0.reporter.clone(), is_copy: true, ..Parts::default() };
        let fork = Observer(Arc::new(fork));
        fork.set_calm(None);
        fork.intend(|intents| intents.settled_since = None);
        fork
    }

    /// A fault or an administrator says what it does on purpose. No guard of the model may be held.
    pub fn intend<T>(&self, change: impl FnOnce(&mut Intents) -> T) -> T {
        change(&mut self.model_mut().intents)
    }

    fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.0.checks)
    }

    /// The reads and writes of clients.
    pub fn requests(&self) -> MutexGuard<'_, Requests> {
        lock(&self.0.requests)
    }

    /// The faults that wait for a moment.
    pub fn triggers(&self) -> &Triggers {
        &self.0.triggers
    }

    /// The violations and events so far.
    pub fn reporter(&self) -> &Reporter {
        &self.0.reporter
    }

    /// `node` reports `fact` at `at`.
    pub fn fact(&self, node: usize, at: Duration, fact: &TraceEvent) {
        let mut checks = self.checks();
        let mut model = self.model_mut();
        if !self.0.is_copy {
            self.reporter().fact(node, at, fact);
        }
        let (before, past) = (std::mem::replace(&mut *lock(&self.0.last_seen), at), model.intents.past);
        if at > before {
            checks.judging(past, |check| self.report(past, before, check.time_passes()));
        }
        self.triggers().fact(node, fact, &model);
        checks.judging(past, |check| self.report(past, at, check.fact(Seen { node, at, fact, model: &model })));
        model.fact(node, at, fact);
        checks.judging(past, |check| self.report(past, at, check.after_fact(Seen { node, at, fact, model: &model })));
    }

    /// `node` makes `claim` at `at`.
    pub fn claim(&self, node: usize, at: Duration, claim: &ReadTraceEvent) {
        let mut checks = self.checks();
        let mut model = self.model_mut();
        let past = model.intents.past;
        checks.judging(past, |check| self.report(past, at, check.claim(node, claim, &model)));
        if let ReadTraceEvent::OrphanedRangeDropped(range) = claim {
            model.drop_remnants(node, range);
        }
    }

    /// The process of `node` has ended.
    pub fn ended(&self, node: usize, at: Duration) {
        self.model_mut().ended(node, at);
    }

    /// The cluster that began with [`Past::Skewed`] is fully replicated, so it has one history from `at` on.
    pub fn end_skew(&self, at: Duration) {
        if matches!(self.model().intents.past, Past::Skewed | Past::Diverged) {
            self.model_mut().end_skew(at);
        }
    }

    /// A replica that is behind another one of its shard, in words.
    pub fn laggard(&self) -> Option<String> {
        self.checks().log.laggard(&self.model().shards)
    }

    /// From now on each of `nodes` has to report once that it has no unfinished work.
    pub fn ask_for_leaks(&self, nodes: &[usize]) {
        self.checks().idle.ask(nodes);
    }

    /// The first of these that has not, or else a key that is still locked, in words.
    pub fn leak(&self) -> Option<String> {
        self.checks().idle.leak().or_else(|| self.model().rows.locked())
    }

    /// At the end of a run: an election that no leader asked for.
    pub fn needless_election(&self) -> Option<String> {
        self.checks().election.needless()
    }

    /// Whether a replica that was damaged on purpose has gone out of service for this panic.
    pub fn explains(&self, panic: &str) -> bool {
        self.checks().quarantine.explains(panic)
    }

    /// How many replicas were opened where an earlier one of their shard had been destroyed.
    pub fn successors(&self) -> usize {
        self.checks().ranges.successors()
    }

    /// `node` starts a new incarnation: what it applied and did not keep, it may apply again, and it reports which
    /// replicas it has.
    pub fn started(&self, node: usize, at: Duration) {
        self.checks().each(|check| check.started(node));
        self.model_mut().started(node, at);
    }

    /// `node` has lost its folder, or what was there since it was copied: nothing is known of it any more.
    pub fn lost_folder(&self, node: usize) {
        self.checks().each(|check| check.lost_folder(node));
        self.model_mut().lost_folder(node);
    }

    /// All voters of `shard` have lost their folders, so it begins as a new raft group.
    pub fn lost_shard(&self, shard: ShardId) {
        self.checks().each(|check| check.lost_shard(shard));
        self.model_mut().lost_shard(shard);
    }

    /// The cluster of a trial is fully replicated and calm from `since` on, and no fault will come; or, with `None`, no
    /// more.
    pub fn set_calm(&self, since: Option<Duration>) {
        self.model_mut().calm_since = since;
    }

    /// Each store keeps `history_bytes` of changes for watches. Each replica remembers so many `removals` of keys, or
    /// else the usual number.
    pub fn set_retention(&self, history_bytes: u64, removals: Option<usize>) {
        self.model_mut().set_retention(history_bytes, removals);
    }

    /// Takes out what was found: the violations, and what led to the first.
    pub fn finish(&self) -> (Vec<Violation>, Story) {
        let mut checks = self.checks();
        let end = self.reporter().last_seen();
        let past = self.model().intents.past;
        checks.each(|check| self.report(past, end, check.time_passes()));
        self.reporter().finish(|message| checks.log.blame(message, &checks.keys))
    }

    /// Forgets all facts when the run is over, since tasks that are never dropped hold the observer.
    pub fn release(&self) {
        *self.checks() = Checks::default();
        *self.model_mut() = ClusterModel::default();
        *self.requests() = Requests::default();
        self.triggers().release();
    }

    fn model_mut(&self) -> RwLockWriteGuard<'_, ClusterModel> {
        self.0.model.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, past: Past, at: Duration, found: Found) {
        if let Some((invariant, message)) = found.filter(|_| past != Past::Diverged) {
            let place = if self.0.is_copy { "in a copy of the cluster, " } else { "" };
            self.reporter().violation(invariant, at, format!("{place}{message}"));
        }
    }
}
