//! The commands that wait for the sequencer of a keyspace on this node.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use matrixkv_base::types::Instant;
use tokio::sync::{Notify, oneshot};

use crate::{
    Status,
    call::{Command, Reply},
};

pub(crate) struct Job {
    pub command: Command,
    /// Its caller waits no longer.
    pub deadline: Instant,
    pub reply: oneshot::Sender<Result<Reply, Status>>,
}

impl Job {
    pub fn answer(self, outcome: Result<Reply, Status>) {
        // The caller may have gone.
        let _ = self.reply.send(outcome);
    }
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    has_sequencer: bool,
    is_busy: bool,
}

/// The limits on requests in flight bound it.
#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    /// Notified when a job comes, and when the applier has advanced.
    pub work: Notify,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    /// Adds a job, if there is one. Whether the caller must start a sequencer.
    pub fn push(&self, job: Option<Job>) -> bool {
        let mut state = self.lock();
        if let Some(job) = job {
            state.jobs.push_back(job);
            self.work.notify_one();
        }
        !std::mem::replace(&mut state.has_sequencer, true)
    }

    pub fn has_sequencer(&self) -> bool {
        self.lock().has_sequencer
    }

    /// Whether the sequencer is in a round with commands.
    pub fn is_busy(&self) -> bool {
        self.lock().is_busy
    }

    pub fn set_busy(&self, is_busy: bool) {
        self.lock().is_busy = is_busy;
    }

    pub fn move_to(&self, jobs: &mut VecDeque<Job>) {
        jobs.append(&mut self.lock().jobs);
    }

    /// The sequencer has ended. The next job starts another one.
    pub fn close(&self, jobs: &mut VecDeque<Job>) {
        let mut state = self.lock();
        jobs.append(&mut state.jobs);
        state.has_sequencer = false;
    }
}
