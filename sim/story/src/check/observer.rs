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

/// Receives every trace event of one history of a cluster. It is cheap to clone, and all clones share their state.
///
/// Each trace event locks the model and the checks. So drop their guards before an `await`, and before a node starts or
/// stops.
#[derive(Clone, Default)]
pub struct Observer(Arc<Parts>);

#[derive(Default)]
struct Parts {
    /// Lock it after `checks` when both are needed.
    model: RwLock<ClusterModel>,
    checks: Mutex<Checks>,
    requests: Mutex<Requests>,
    triggers: Triggers,
    /// The time of the last trace event.
    last_seen: Mutex<Duration>,
    /// Shared by all histories of a run.
    reporter: Arc<Reporter>,
    /// Whether this is the history of a copy that runs alongside its original. Reports omit a copy's events.
    is_copy: bool,
}

impl Observer {
    /// Returns the model of the cluster. A thread may hold several of these guards at once.
    pub fn model(&self) -> RwLockReadGuard<'_, ClusterModel> {
        self.0.model.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an empty observer for another cluster of the same run.
    pub fn another(&self) -> Observer {
        Observer(Arc::new(Parts { reporter: self.0.reporter.clone(), ..Parts::default() }))
    }

    /// Returns an observer for copies of the data directories as they are now. The two histories diverge from here.
    pub fn fork(&self) -> Observer {
        let (checks, model) = (Mutex::new(self.checks().clone()), RwLock::new(self.model().clone()));
        let fork = Parts { model, checks, reporter: self.0.reporter.clone(), is_copy: true, ..Parts::default() };
        let fork = Observer(Arc::new(fork));
        fork.set_calm(None);
        fork.intend(|intents| intents.settled_since = None);
        fork
    }

    /// Records what a fault or an administrator does on purpose. The caller must not hold a guard of the model.
    pub fn intend<T>(&self, change: impl FnOnce(&mut Intents) -> T) -> T {
        change(&mut self.model_mut().intents)
    }

    fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.0.checks)
    }

    /// Returns the clients' reads and writes.
    pub fn requests(&self) -> MutexGuard<'_, Requests> {
        lock(&self.0.requests)
    }

    /// Returns the faults that wait for a moment.
    pub fn triggers(&self) -> &Triggers {
        &self.0.triggers
    }

    /// Returns the reporter, which has the violations and events so far.
    pub fn reporter(&self) -> &Reporter {
        &self.0.reporter
    }

    /// Checks and records a trace event that `node` reports at `at`.
    pub fn on_event(&self, node: usize, at: Duration, event: &TraceEvent) {
        let mut checks = self.checks();
        let mut model = self.model_mut();
        if !self.0.is_copy {
            self.reporter().on_event(node, at, event);
        }
        let (before, past) = (std::mem::replace(&mut *lock(&self.0.last_seen), at), model.intents.past);
        if at > before {
            checks.valid_in(past, |check| self.report(past, before, check.time_passes()));
        }
        self.triggers().on_event(node, event, &model);
        checks.valid_in(past, |check| self.report(past, at, check.on_event(Seen { node, at, event, model: &model })));
        model.on_event(node, at, event);
        checks
            .valid_in(past, |check| self.report(past, at, check.after_event(Seen { node, at, event, model: &model })));
    }

    /// Checks and records a trace event that reports which rows `node` read or dropped.
    pub fn claim(&self, node: usize, at: Duration, claim: &ReadTraceEvent) {
        let mut checks = self.checks();
        let mut model = self.model_mut();
        let past = model.intents.past;
        checks.valid_in(past, |check| self.report(past, at, check.claim(node, claim, &model)));
        if let ReadTraceEvent::OrphanedRangeDropped(range) = claim {
            model.copies.drop_orphans(node, range);
        }
    }

    /// Records that the process of `node` has exited.
    pub fn ended(&self, node: usize, at: Duration) {
        self.model_mut().ended(node, at);
    }

    /// Records that a cluster that started with [`Past::Skewed`] is fully replicated, and so has a single history from
    /// `at` on.
    pub fn end_skew(&self, at: Duration) {
        if matches!(self.model().intents.past, Past::Skewed | Past::Diverged) {
            self.model_mut().end_skew(at);
        }
    }

    /// Describes a replica that lags behind another replica of its shard, if any.
    pub fn laggard(&self) -> Option<String> {
        self.checks().log.laggard(&self.model().shards)
    }

    /// Starts the leak check: from now on, each of `nodes` must report once that it has no pending work.
    pub fn request_leak_check(&self, nodes: &[usize]) {
        self.checks().idle.ask(nodes);
    }

    /// Describes the first node that has not yet reported being free of pending work, or else a key that is still
    /// locked.
    pub fn leak(&self) -> Option<String> {
        self.checks().idle.leak().or_else(|| self.model().rows.locked())
    }

    /// Describes an election in a calm cluster that no leadership transfer caused, if any. Call it at the end of a run.
    pub fn needless_election(&self) -> Option<String> {
        self.checks().election.needless()
    }

    /// Returns whether a deliberately corrupted replica was quarantined because of this panic.
    pub fn explains(&self, panic: &str) -> bool {
        self.checks().quarantine.explains(panic)
    }

    /// Returns how many replicas were opened on a node where an earlier replica of their shard had been destroyed.
    pub fn successors(&self) -> usize {
        self.checks().ranges.successors()
    }

    /// Records that `node` starts a new incarnation. It will report its replicas again, and may reapply entries that it
    /// had applied but not persisted.
    pub fn started(&self, node: usize, at: Duration) {
        self.checks().each(|check| check.started(node));
        self.model_mut().started(node, at);
    }

    /// Records that `node` has lost its data directory, or was reverted to an old copy. What was known about its disk
    /// is forgotten.
    pub fn lost_data_dir(&self, node: usize) {
        self.checks().each(|check| check.lost_data_dir(node));
        self.model_mut().lost_data_dir(node);
    }

    /// Records that all voters of `shard` have lost their data directories, so that it restarts as a new Raft group.
    pub fn lost_shard(&self, shard: ShardId) {
        self.checks().each(|check| check.lost_shard(shard));
        self.model_mut().terms.lost_shard(shard);
    }

    /// Records that the cluster of a trial is calm from `since` on: fully replicated, with no further fault to come.
    /// `None` ends the calm period.
    pub fn set_calm(&self, since: Option<Duration>) {
        self.model_mut().calm_since = since;
    }

    /// Tells the model that each store retains `history_bytes` of changes for watches, and how many key `removals` each
    /// replica remembers. `None` keeps the default number.
    pub fn set_retention(&self, history_bytes: u64, removals: Option<usize>) {
        self.model_mut().set_retention(history_bytes, removals);
    }

    /// Takes the violations, and the story of the events that led to the first one.
    pub fn finish(&self) -> (Vec<Violation>, Story) {
        let mut checks = self.checks();
        let end = self.reporter().last_seen();
        let past = self.model().intents.past;
        checks.each(|check| self.report(past, end, check.time_passes()));
        self.reporter().finish(|message| checks.log.blame(message, &checks.keys))
    }

    /// Frees all recorded state at the end of a run, since tasks that are never dropped keep the observer alive.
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
