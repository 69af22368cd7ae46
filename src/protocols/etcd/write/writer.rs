//! A node's handle to the write path of a keyspace. It guards the write sequencer's [`SequencerState`] with a mutex,
//! and wakes the tasks that wait for that state to change.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::sync::Notify;

use super::{jobs::SequencerJob, leases::Leases, lifecycle::SequencerState, outbox::Outbox};
use crate::{
    host::Host,
    mvcc::{KeyspaceCache, SequencerProgressObserver},
};

/// A node's handle to the write path of one keyspace, whether or not the sequencer (the task that orders its writes)
/// runs on this node.
pub(crate) struct KeyspaceWriter {
    pub cache: Arc<KeyspaceCache>,
    state: Mutex<SequencerState>,
    /// The jobs that the sequencer has not picked up yet, bounded by the limit on in-flight requests. Pushes hold the
    /// lock on `state`, so that no job is stranded when a sequencer exits.
    inbox: Mutex<VecDeque<SequencerJob>>,
    /// Notified when a job arrives, and when the log applier has made progress.
    work_available: Notify,
    /// Notified when a sequencer takes over, resigns or exits, and after a commit that has changed leases.
    sequencer_or_leases_changed: Notify,
    pub(super) outbox: Outbox,
}

impl KeyspaceWriter {
    pub fn new(cache: Arc<KeyspaceCache>) -> KeyspaceWriter {
        KeyspaceWriter {
            cache,
            state: Mutex::default(),
            inbox: Mutex::default(),
            work_available: Notify::new(),
            sequencer_or_leases_changed: Notify::new(),
            outbox: Outbox::default(),
        }
    }

    pub fn host(&self) -> &dyn Host {
        self.cache.host()
    }

    pub fn has_sequencer(&self) -> bool {
        self.state().has_sequencer()
    }

    pub(super) fn state(&self) -> MutexGuard<'_, SequencerState> {
        self.state.lock().expect("lock poisoned")
    }

    fn lock_inbox(&self) -> MutexGuard<'_, VecDeque<SequencerJob>> {
        self.inbox.lock().expect("lock poisoned")
    }

    /// Queues `job`, if any. Returns whether the caller must start a sequencer (the task that orders a keyspace's
    /// writes).
    pub(super) fn enqueue_and_claim_sequencer(&self, job: Option<SequencerJob>) -> bool {
        let mut state = self.state();
        if let Some(job) = job {
            self.lock_inbox().push_back(job);
            self.wake_sequencer();
        }
        state.try_start()
    }

    pub(super) fn take_jobs(&self, jobs: &mut VecDeque<SequencerJob>) {
        jobs.append(&mut self.lock_inbox());
    }

    pub(super) fn wake_sequencer(&self) {
        self.work_available.notify_one();
    }

    /// Resolves after the next call of [`Self::wake_sequencer`].
    pub(super) async fn wait_for_work(&self) {
        self.work_available.notified().await;
    }

    pub(super) fn activate_sequencer(&self, sequencer_id: u64, leases: Leases) {
        let now = self.host().now();
        self.state().activate(sequencer_id, leases, now);
        self.sequencer_or_leases_changed.notify_waiters();
    }

    pub(super) fn finish_job_batch(&self) {
        if self.state().end_job_batch() {
            self.sequencer_or_leases_changed.notify_waiters();
        }
    }

    /// Makes the write sequencer (the task that orders a keyspace's writes) with the id `sequencer_id` resign, and
    /// wakes the tasks that are waiting for its state to change. Returns the remaining TTL of each lease, by lease id.
    /// See [`SequencerState::resign`].
    pub(super) fn resign(&self, sequencer_id: u64) -> BTreeMap<i64, Duration> {
        let now = self.host().now();
        let remaining = self.state().resign(sequencer_id, now);
        self.sequencer_or_leases_changed.notify_waiters();
        remaining
    }

    /// Resolves when the sequencer has resigned.
    pub(super) async fn wait_until_resigned(&self) {
        loop {
            let changed = self.state_changed();
            if self.state().has_resigned() {
                return;
            }
            changed.await;
        }
    }

    /// Records that the sequencer (the task that orders a keyspace's writes) has exited, and moves the jobs that it has
    /// not picked up to `jobs`.
    pub(super) fn on_sequencer_exit(&self, jobs: &mut VecDeque<SequencerJob>, is_replaced: bool) {
        let mut state = self.state();
        state.on_exit(is_replaced);
        self.take_jobs(jobs);
        drop(state);
        self.sequencer_or_leases_changed.notify_waiters();
    }

    /// Resolves at the next change to the state of the write sequencer or its leases. Call this before checking
    /// [`Self::state`], so that no change is missed.
    pub(super) fn state_changed(&self) -> impl Future<Output = ()> {
        self.sequencer_or_leases_changed.notified()
    }
}

impl SequencerProgressObserver for KeyspaceWriter {
    fn record_progress(&self) {
        let now = self.host().now();
        self.state().record_progress(now);
    }
}
