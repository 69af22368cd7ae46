//! The handle of a keyspace's writes on one node. It guards the [`Life`] of the sequencer, and wakes the tasks that wait
//! for a change of it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::sync::Notify;

use super::{jobs::Job, leases::Leases, life::Life, outbox::Outbox};
use crate::{
    host::Host,
    mvcc::{Mirror, Observer},
};

pub(crate) struct Writer {
    pub mirror: Arc<Mirror>,
    life: Mutex<Life>,
    /// The jobs that the sequencer has not seen yet. The limits on requests in flight bound them. Its lock is taken
    /// under that of `life`, so that no job stays behind when a sequencer ends.
    inbox: Mutex<VecDeque<Job>>,
    /// Notified when a job comes, and when the applier has advanced.
    work: Notify,
    /// Notified when a sequencer begins, resigns or ends, and after a round that has changed leases.
    changed: Notify,
    pub(super) outbox: Outbox,
}

impl Writer {
    pub fn new(mirror: Arc<Mirror>) -> Writer {
        Writer {
            mirror,
            life: Mutex::default(),
            inbox: Mutex::default(),
            work: Notify::new(),
            changed: Notify::new(),
            outbox: Outbox::default(),
        }
    }

    pub fn host(&self) -> &dyn Host {
        self.mirror.host()
    }

    pub fn has_sequencer(&self) -> bool {
        self.life().has_sequencer()
    }

    pub(super) fn life(&self) -> MutexGuard<'_, Life> {
        self.life.lock().expect("no holder panics")
    }

    fn inbox(&self) -> MutexGuard<'_, VecDeque<Job>> {
        self.inbox.lock().expect("no holder panics")
    }

    /// Adds a job, if there is one. Whether the caller must start a sequencer.
    pub(super) fn push(&self, job: Option<Job>) -> bool {
        let mut life = self.life();
        if let Some(job) = job {
            self.inbox().push_back(job);
            self.wake_sequencer();
        }
        life.start()
    }

    pub(super) fn take_jobs(&self, jobs: &mut VecDeque<Job>) {
        jobs.append(&mut self.inbox());
    }

    pub(super) fn wake_sequencer(&self) {
        self.work.notify_one();
    }

    /// Resolves after [`Self::wake_sequencer`].
    pub(super) async fn work(&self) {
        self.work.notified().await;
    }

    pub(super) fn take_office(&self, name: u64, leases: Leases) {
        let now = self.host().now();
        self.life().take_office(name, leases, now);
        self.changed.notify_waiters();
    }

    pub(super) fn end_round(&self) {
        if self.life().end_round() {
            self.changed.notify_waiters();
        }
    }

    /// See [`Life::resign`].
    pub(super) fn resign(&self, name: u64) -> BTreeMap<i64, Duration> {
        let now = self.host().now();
        let remaining = self.life().resign(name, now);
        self.changed.notify_waiters();
        remaining
    }

    /// Resolves when the sequencer has resigned.
    pub(super) async fn resigned(&self) {
        loop {
            let changed = self.changed();
            if self.life().has_resigned() {
                return;
            }
            changed.await;
        }
    }

    /// The sequencer has ended. Its last jobs go into `jobs`.
    pub(super) fn vacate(&self, jobs: &mut VecDeque<Job>, is_replaced: bool) {
        let mut life = self.life();
        life.end(is_replaced);
        self.take_jobs(jobs);
        drop(life);
        self.changed.notify_waiters();
    }

    /// Resolves at the next change that may decide a keep-alive. Call it before the look at [`Self::life`].
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }
}

impl Observer for Writer {
    fn note_progress(&self) {
        let now = self.host().now();
        self.life().note_progress(now);
    }
}
