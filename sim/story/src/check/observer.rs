//! Passes what happens in a run to the model, the checks, the triggers and the reporter.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    time::Duration,
};

use matrixkv::types::{Fact, ShardId};

use super::{
    ClusterModel, Reporter, Story, Triggers, Violation, lock,
    online::{Checks, Found, Seen},
    reads::Requests,
};

/// Hears every fact of a run. Cheap to clone; all clones are one.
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
    reporter: Reporter,
}

impl Observer {
    /// The state of the cluster. Queries may nest.
    pub fn model(&self) -> RwLockReadGuard<'_, ClusterModel> {
        self.0.model.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The checks of facts.
    pub fn checks(&self) -> MutexGuard<'_, Checks> {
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
    pub fn fact(&self, node: usize, at: Duration, fact: &Fact) {
        let mut checks = self.checks();
        let mut model = self.model_mut();
        let before = self.reporter().fact(node, at, fact);
        if at > before {
            checks.each(|check| self.report(before, check.time_passes()));
        }
        self.triggers().fact(node, fact, &model);
        checks.each(|check| self.report(at, check.fact(Seen { node, at, fact, model: &model })));
        model.fact(node, at, fact);
        checks.each(|check| self.report(at, check.after_fact(Seen { node, at, fact, model: &model })));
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
        checks.each(|check| self.report(end, check.time_passes()));
        self.reporter().finish(|message| checks.log.blame(message, &checks.keys))
    }

    /// Forgets all facts when the run is over, since tasks that are never dropped hold the observer.
    pub fn release(&self) {
        *self.checks() = Checks::default();
        *self.model_mut() = ClusterModel::default();
        *self.requests() = Requests::default();
        self.triggers().release();
        self.reporter().release();
    }

    fn model_mut(&self) -> RwLockWriteGuard<'_, ClusterModel> {
        self.0.model.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, at: Duration, found: Found) {
        if let Some((invariant, message)) = found {
            self.reporter().violation(invariant, at, message);
        }
    }
}
