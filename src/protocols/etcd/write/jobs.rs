//! The commands that are queued for a keyspace's write sequencer on this node, and the selection of the next batch.

use std::collections::VecDeque;

use matrixkv_base::{probe::probe, types::Instant};
use tokio::sync::oneshot;

use super::lifecycle::WriteAdmissionState;
use crate::format::{
    Error, ErrorCause,
    call::{Command, Reply},
};

/// The maximum number of commands in one commit. Each command and each lease expiry may write a lease row, and a
/// transaction is limited to 1,024 keys.
const COMMANDS_PER_COMMIT_MAX: usize = 500;

/// A command that is queued for the sequencer (the task that orders a keyspace's writes), with the channel for its
/// result.
pub(crate) struct SequencerJob {
    pub command: Command,
    /// The time at which the caller stops waiting.
    pub deadline: Instant,
    pub reply: oneshot::Sender<Result<Reply, Error>>,
}

impl SequencerJob {
    pub fn respond(self, outcome: Result<Reply, Error>) {
        // Ignore the error: the caller may have stopped waiting.
        let _ = self.reply.send(outcome);
    }
}

/// The commands that a sequencer has accepted. They are stored outside its future, which a handover can cancel at any
/// time, so that their callers can still be sent an error.
#[derive(Default)]
pub(super) struct SequencerJobs {
    /// The commands that are queued until the sequencer takes them into a later batch.
    pub queue: VecDeque<SequencerJob>,
    /// The jobs that the sequencer (the task that orders a keyspace's writes) is evaluating and committing together.
    pub current_batch: VecDeque<SequencerJob>,
    /// Whether the transaction that commits `current_batch` has been sent. If so, those jobs may take effect even if
    /// the commit returns an error.
    pub is_batch_commit_sent: bool,
}

impl SequencerJobs {
    /// Removes the jobs from index `first` onwards from the current batch, and puts them back at the front of the queue
    /// in the same order.
    pub fn requeue_from(&mut self, first: usize) {
        self.current_batch.drain(first..).rev().for_each(|job| self.queue.push_front(job));
    }

    /// Fails all jobs, because the sequencer has exited with `error`.
    pub fn fail_all(self, error: Error) {
        // Jobs that were not part of a commit certainly had no effect. If `error` has an unknown outcome, give them a
        // definite error instead, so that their callers may retry.
        let not_done = if error.may_have_happened() { ErrorCause::SequencerReplaced.into() } else { error };
        let batch_error = if self.is_batch_commit_sent { Error::UNKNOWN } else { not_done.clone() };
        self.current_batch.into_iter().for_each(|job| job.respond(Err(batch_error.clone())));
        self.queue.into_iter().for_each(|job| job.respond(Err(not_done.clone())));
    }
}

/// Removes and returns a request that tells the write sequencer with the id `sequencer_id` to resign, if its sender is
/// still waiting. Any other requests to resign that are queued before it are rejected.
pub(crate) fn take_resign_request(jobs: &mut VecDeque<SequencerJob>, sequencer_id: u64) -> Option<SequencerJob> {
    while let Some(index) = jobs.iter().position(|job| matches!(job.command, Command::ResignSequencer(_))) {
        let job = jobs.remove(index).expect("position returned a valid index");
        if job.command == Command::ResignSequencer(sequencer_id) && !job.reply.is_closed() {
            return Some(job);
        }
        job.respond(Err(ErrorCause::Busy.into()));
    }
    None
}

/// Removes the next batch of runnable jobs from `jobs`. Writes stay queued while the log applier lags, and jobs that
/// are past their deadline are failed.
pub(crate) fn take_runnable_jobs(
    jobs: &mut VecDeque<SequencerJob>,
    admission_state: WriteAdmissionState,
    now: Instant,
) -> VecDeque<SequencerJob> {
    let mut batch = VecDeque::new();
    let mut deferred = Vec::new();
    while batch.len() < COMMANDS_PER_COMMIT_MAX
        && let Some(job) = jobs.pop_front()
    {
        if job.deadline <= now || job.reply.is_closed() {
            job.respond(Err(Error::unavailable("the writes of this keyspace are too far behind")));
        } else if admission_state == WriteAdmissionState::DiskFull && job.command.needs_disk_space() {
            job.respond(Err(ErrorCause::NoSpace.into()));
        } else if admission_state == WriteAdmissionState::DiskFull && job.command.only_deletes() {
            // On a full disk, run a deletion in a batch of its own. The deletion may be rejected for lack of space, and
            // would then also fail any etcd compaction request that shared its batch.
            if batch.is_empty() {
                batch.push_back(job)
            } else {
                deferred.push(job)
            }
            break;
        } else if admission_state == WriteAdmissionState::LogApplierBehind && job.command.may_append_events() {
            probe!(Etcd, "an etcd write waits for the applier");
            deferred.push(job);
        } else {
            batch.push_back(job);
        }
    }
    deferred.into_iter().rev().for_each(|job| jobs.push_front(job));
    batch
}
