//! The commands that wait for the sequencer of a keyspace on this node, and which of them run next.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
};

use matrixkv_base::{probe::probe, types::Instant};
use tokio::sync::{Notify, oneshot};

use crate::{
    Status,
    call::{Command, Reply},
};

/// Commands of one commit. Each of them, and each expiry, may write the row of a lease, and a transaction has 1,024 keys.
const COMMANDS_MAX: usize = 500;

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

/// Whether a keyspace takes writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    Enough,
    /// They wait for the applier.
    Behind,
    /// They are refused, except for some deletions. No lease expires meanwhile, since that writes the history of its keys.
    DiskFull,
}

/// The request of a successor that still waits for the sequencer with this `name`. Other such requests are dropped.
pub(crate) fn take_successor(jobs: &mut VecDeque<Job>, name: u64) -> Option<Job> {
    while let Some(place) = jobs.iter().position(|job| matches!(job.command, Command::Resign(_))) {
        let job = jobs.remove(place).expect("it was found");
        if job.command == Command::Resign(name) && !job.reply.is_closed() {
            return Some(job);
        }
        job.answer(Err(Status::BUSY));
    }
    None
}

/// The next jobs that may run. Writes stay in `jobs` while the applier is behind, and end when their time is over.
pub(crate) fn take_batch(jobs: &mut VecDeque<Job>, room: Room, now: Instant) -> VecDeque<Job> {
    let (mut batch, mut held) = (VecDeque::new(), Vec::new());
    while batch.len() < COMMANDS_MAX
        && let Some(job) = jobs.pop_front()
    {
        if job.deadline <= now || job.reply.is_closed() {
            job.answer(Err(Status::unavailable("the writes of this keyspace are too far behind")));
        } else if room == Room::DiskFull && job.command.needs_space() {
            job.answer(Err(Status::NO_SPACE));
        } else if room == Room::DiskFull && job.command.only_deletes() {
            // It goes alone, since its refusal must not take a compaction along.
            if batch.is_empty() {
                batch.push_back(job)
            } else {
                held.push(job)
            }
            break;
        } else if room == Room::Behind && job.command.may_log() {
            probe!(Etcd, "an etcd write waits for the applier");
            held.push(job);
        } else {
            batch.push_back(job);
        }
    }
    held.into_iter().rev().for_each(|job| jobs.push_front(job));
    batch
}
