//! The commands that wait for the sequencer of a keyspace on this node, and which of them run next.

use std::collections::VecDeque;

use matrixkv_base::{probe::probe, types::Instant};
use tokio::sync::oneshot;

use super::life::Room;
use crate::format::{
    Cause, Error,
    call::{Command, Reply},
};

/// Commands of one commit. Each of them, and each expiry, may write the row of a lease, and a transaction has 1,024 keys.
const COMMANDS_MAX: usize = 500;

pub(crate) struct Job {
    pub command: Command,
    /// Its caller waits no longer.
    pub deadline: Instant,
    pub reply: oneshot::Sender<Result<Reply, Error>>,
}

impl Job {
    pub fn answer(self, outcome: Result<Reply, Error>) {
        // The caller may have gone.
        let _ = self.reply.send(outcome);
    }
}

/// The jobs that a sequencer has taken. They outlast its task, which a resignation ends at any moment.
#[derive(Default)]
pub(super) struct Jobs {
    /// Those for later rounds.
    pub queue: VecDeque<Job>,
    /// Those of the present round.
    pub batch: VecDeque<Job>,
    /// Whether the commit of the present round has been sent.
    pub is_sent: bool,
}

impl Jobs {
    /// Returns the jobs of the batch from the place `first` on to the front of the queue.
    pub fn put_back(&mut self, first: usize) {
        self.batch.drain(first..).rev().for_each(|job| self.queue.push_front(job));
    }

    /// Answers all, since their sequencer has ended for this reason.
    pub fn fail(self, why: Error) {
        // A job that was in no commit may be tried again.
        let not_done = if why.may_have_happened() { Cause::Deposed.into() } else { why };
        let of_batch = if self.is_sent { Error::UNKNOWN } else { not_done.clone() };
        self.batch.into_iter().for_each(|job| job.answer(Err(of_batch.clone())));
        self.queue.into_iter().for_each(|job| job.answer(Err(not_done.clone())));
    }
}

/// The request of a successor that still waits for the sequencer with this `name`. Other such requests are dropped.
pub(crate) fn take_successor(jobs: &mut VecDeque<Job>, name: u64) -> Option<Job> {
    while let Some(place) = jobs.iter().position(|job| matches!(job.command, Command::Resign(_))) {
        let job = jobs.remove(place).expect("it was found");
        if job.command == Command::Resign(name) && !job.reply.is_closed() {
            return Some(job);
        }
        job.answer(Err(Cause::Busy.into()));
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
            job.answer(Err(Error::unavailable("the writes of this keyspace are too far behind")));
        } else if room == Room::DiskFull && job.command.needs_space() {
            job.answer(Err(Cause::NoSpace.into()));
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
