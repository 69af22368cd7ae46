//! The sequencer assigns revisions to the writes of a keyspace. In each *round* it evaluates a batch of commands
//! against the keyspace's metadata row (the *head*) as it last wrote it. It then [commits](super::commit) the resulting
//! events, as one row of the event log, together with the updated head.
//!
//! Invariants:
//! - no result is returned until a commit or a read has shown that the head is unchanged. This also applies to range
//!   reads and to errors (test `a_replaced_sequencer_answers_nothing_from_its_old_head`);
//! - the sequencer exits after any failed commit, and its successor recovers from the stored rows alone. The exception
//!   is a full disk, where the commit has certainly not happened (workload `etcd`);
//! - a commit that adds no row may use the reserve of a full disk, so compaction always works. Deletions may use a
//!   small part of the reserve between two compactions, so that keys can be removed too (test
//!   `a_compaction_cures_a_full_disk`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use matrixkv_base::{buggify::buggify, log, probe::probe, types::Instant, wire::Edit};
use prost::Message;
use tokio::sync::oneshot;

use super::{
    applier::Applier,
    commit::Committer,
    handover,
    jobs::{SequencerJob, SequencerJobs, take_resign_request, take_runnable_jobs},
    lessor,
    lifecycle::WriteAdmissionState,
    proposal::CommitProposal,
    trimmer::CompactedHistoryTrimmer,
    writer::KeyspaceWriter,
};
use crate::{
    format::{
        Error, ErrorCause,
        call::{Command, Reply},
        rows::{LogRow, encode_lease_row_value},
    },
    host::DiskSpacePolicy,
};

/// The interval at which an idle write sequencer checks or updates the head (the keyspace's metadata row).
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The first tick interval of a new write sequencer in a keyspace with leases. The interval then doubles up to
/// [`TICK_INTERVAL`]. It starts short so that the stored clock by which leases expire advances even if failovers are
/// frequent.
const FIRST_TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of lease checkpoints in one commit. A transaction is limited to 1,024 keys.
const LEASE_CHECKPOINTS_PER_COMMIT_MAX: usize = 1000;

/// Queues `job`, if any, for the write sequencer on this node, and starts a sequencer if none is running.
pub(super) fn submit(writer: &Arc<KeyspaceWriter>, job: Option<SequencerJob>) {
    if writer.enqueue_and_claim_sequencer(job) {
        writer.host().spawn("etcd sequencer", Box::pin(run(writer.clone())));
    }
}

/// Submits `command` to the local sequencer (the task that orders a keyspace's writes) and waits for the result.
/// Returns `None` if there is none within `timeout`.
pub(super) async fn submit_and_wait(
    writer: &Arc<KeyspaceWriter>,
    command: Command,
    timeout: Duration,
) -> Option<Result<Reply, Error>> {
    let (reply, replied) = oneshot::channel();
    submit(writer, Some(SequencerJob { command, deadline: writer.host().now() + timeout, reply }));
    writer.host().with_timeout(timeout, replied).await?.ok()
}

async fn run(writer: Arc<KeyspaceWriter>) {
    let keyspace = &writer.cache.keyspace_name;
    let mut jobs = SequencerJobs::default();
    let error = match Sequencer::take_over(&writer).await {
        Ok(mut sequencer) => {
            log::debug!(keyspace, "started the sequencer of an etcd keyspace");
            let progress = sequencer.committer.apply_progress().clone();
            let applier = Applier::new(&writer, sequencer.committer.head_row(), &progress);
            let sequencer_id = sequencer.committer.head_row().sequencer;
            tokio::select! {
                biased;
                // Poll this branch first, so that the task does no further work once it has handed the keyspace over to
                // another node.
                () = writer.wait_until_resigned() => ErrorCause::SequencerReplaced.into(),
                error = sequencer.serve(&mut jobs) => error,
                never = lessor::watch_for_outages(&writer, sequencer_id) => match never {},
                never = applier.run() => match never {},
                never = CompactedHistoryTrimmer::new(&writer.cache, sequencer_id, &progress).run() => match never {},
            }
        }
        Err(error) => error,
    };
    log::debug!(keyspace, %error, "the sequencer of an etcd keyspace has exited");
    writer.on_sequencer_exit(&mut jobs.queue, error.is(ErrorCause::SequencerReplaced));
    jobs.fail_all(error);
}

/// The task that orders, evaluates and commits the writes of a keyspace.
struct Sequencer<'a> {
    writer: &'a KeyspaceWriter,
    committer: Committer<'a>,
    /// Whether lease expiries filled the last commit and left no room for any job. If so, the next commit is reserved
    /// for jobs.
    expiries_filled_last_commit: bool,
}

impl<'a> Sequencer<'a> {
    async fn take_over(writer: &'a KeyspaceWriter) -> Result<Sequencer<'a>, Error> {
        let cache = &*writer.cache;
        let began = writer.host().now();
        let before = cache.read_linearizable_head().await?;
        let remaining = handover::ask_sequencer_to_resign(writer, &before, began).await?;
        buggify!(Etcd, "etcd-takeover-late");
        let committer = Committer::take_over(writer, before.sequencer).await?;
        // Start the lease timers only after the commit that takes over the keyspace. Until then, the predecessor could
        // still acknowledge keep-alives.
        let leases = lessor::load_leases(cache, committer.head_row(), remaining).await?;
        writer.activate_sequencer(committer.head_row().sequencer, leases);
        Ok(Sequencer { writer, committer, expiries_filled_last_commit: false })
    }

    /// Evaluates and commits batches of commands until this task must exit, and returns the reason.
    async fn serve(&mut self, jobs: &mut SequencerJobs) -> Error {
        let host = self.writer.host();
        let began = host.now();
        let has_leases = self.writer.state().leases.ids().len() > 0;
        let mut next_tick = began + if has_leases { FIRST_TICK_INTERVAL } else { TICK_INTERVAL };
        let mut next_checkpoints = host.now();
        loop {
            host.yield_now().await;
            buggify!(Etcd, "etcd-sequencer-late");
            self.writer.take_jobs(&mut jobs.queue);
            let sequencer_id = self.committer.head_row().sequencer;
            if let Some(successor) = take_resign_request(&mut jobs.queue, sequencer_id) {
                probe!(Etcd, "an etcd sequencer follows the leader of its shard");
                successor.respond(Ok(handover::resign(self.writer, sequencer_id)));
                return ErrorCause::SequencerReplaced.into();
            }
            let now = host.now();
            self.writer.state().record_progress(now);
            let admission_state =
                self.writer.state().write_admission_state(self.committer.apply_progress().is_apply_backlog_full(), now);
            if admission_state != WriteAdmissionState::DiskFull
                && now >= next_checkpoints
                && self.writer.state().leases.is_checkpoint_due(now)
            {
                if let Err(error) = self.store_checkpoints(now).await {
                    return error;
                }
                // Wait nine times as long as persisting the lease checkpoints (their expiry times) has just taken. That
                // limits this work to a tenth of the time, and lets due checkpoints accumulate into one commit.
                next_checkpoints = host.now() + host.now().since(now) * 9;
                continue;
            }
            jobs.current_batch = take_runnable_jobs(&mut jobs.queue, admission_state, now);
            let expiry = self
                .writer
                .state()
                .leases
                .next_expiry(now)
                .filter(|_| admission_state == WriteAdmissionState::Available);
            let compacted = self.committer.head_row().compacted;
            let outcome = if !jobs.current_batch.is_empty() || expiry.is_some_and(|expiry| expiry <= now) {
                self.writer.state().begin_job_batch();
                // Call `finish_job_batch` only on success, because it unblocks the keep-alives that wait for this
                // commit. A failed commit may still take effect, so they must wait until this task has exited.
                self.commit_job_batch(jobs, admission_state, now).await.map(|()| self.writer.finish_job_batch())
            } else if now >= next_tick {
                next_tick = now + now.since(began).min(TICK_INTERVAL);
                self.committer.run_idle_maintenance(now.since(began)).await
            } else {
                let wake = expiry.map_or(next_tick, |expiry| expiry.min(next_tick));
                host.with_timeout(wake.since(now), self.writer.wait_for_work()).await;
                Ok(())
            };
            if let Err(error) = outcome {
                return error;
            }
            if self.committer.head_row().compacted > compacted {
                self.writer.state().reset_disk_reserve_usage();
            }
        }
    }

    /// Evaluates and commits the current batch of `jobs`, and the lease expiries up to `now`. Jobs that do not fit are
    /// returned to the queue.
    async fn commit_job_batch(
        &mut self,
        jobs: &mut SequencerJobs,
        admission_state: WriteAdmissionState,
        now: Instant,
    ) -> Result<(), Error> {
        let is_full = admission_state == WriteAdmissionState::DiskFull;
        let mut proposal = CommitProposal::new(self.writer, self.committer.head_row());
        let may_expire = admission_state == WriteAdmissionState::Available
            && (jobs.current_batch.is_empty() || !self.expiries_filled_last_commit);
        let expired = if may_expire { proposal.expire_leases(now).await } else { Ok(()) };
        let mut results = if expired.is_ok() { proposal.evaluate(&jobs.current_batch).await } else { Vec::new() };
        self.expiries_filled_last_commit = may_expire && results.is_empty() && !jobs.current_batch.is_empty();
        jobs.requeue_from(results.len());
        let CommitProposal { uncommitted_keyspace: draft, lease_changes, compacted_revision: compacted, .. } = proposal;
        probe!(
            Etcd,
            results.len() > 1 && !lease_changes.is_empty(),
            "an etcd commit changes a lease beside other commands"
        );
        let has_parts = draft.has_staged_commit_parts();
        if is_no_space(&expired) {
            drop(draft);
            return self.discard_changes_on_full_disk(has_parts).await;
        }
        expired?;
        if draft.is_revision_in_progress() {
            drop(draft);
            self.committer.discard_uncommitted_changes(has_parts).await?;
            let (job, failure) = jobs
                .current_batch
                .pop_back()
                .zip(results.pop())
                .expect("the last evaluated job left the revision open");
            job.respond(failure);
            jobs.requeue_from(0);
            return Ok(());
        }
        let adds_rows = draft.has_completed_revisions() || lease_changes.values().any(Option::is_some);
        let outcome = match draft.into_log_row().await? {
            None if lease_changes.is_empty() && compacted == self.committer.head_row().compacted => {
                self.committer.check_still_sequencer().await
            }
            Some(row) if is_full && !self.charge_disk_reserve(&row) => Err(ErrorCause::NoSpace.into()),
            row => {
                let space = if adds_rows && !is_full {
                    DiskSpacePolicy::MayNotUseReserve
                } else {
                    DiskSpacePolicy::MayUseReserve
                };
                jobs.is_batch_commit_sent = true;
                self.commit(row, lease_changes, compacted, space).await
            }
        };
        jobs.is_batch_commit_sent = false;
        if is_full && adds_rows && is_no_space(&outcome) {
            // Reject the whole batch for lack of space. No unrelated job fails as a result. While the disk is full, the
            // only job that may add rows is a deletion, which adds its events to the log, and it runs in a batch of its
            // own.
            jobs.current_batch.drain(..).for_each(|job| job.respond(Err(ErrorCause::NoSpace.into())));
            return self.committer.discard_uncommitted_changes(has_parts).await;
        }
        if adds_rows && is_no_space(&outcome) {
            // The commit failed on a full disk. Requeue all jobs, because their results depend on changes that were not
            // committed. When they are evaluated again, the writes are rejected and the other jobs run normally.
            jobs.requeue_from(0);
            return self.discard_changes_on_full_disk(has_parts).await;
        }
        for (job, result) in jobs.current_batch.drain(..).zip(results) {
            job.respond(outcome.clone().and(result));
        }
        outcome
    }

    /// Writes the lease checkpoints that are due, in a commit of their own.
    async fn store_checkpoints(&mut self, now: Instant) -> Result<(), Error> {
        let cache = &self.writer.cache;
        self.writer.state().begin_job_batch();
        // A lease checkpoint stores how many recoveries and restores have rolled back the shards of its lease and of
        // the keyspace's metadata, and is valid only while that count is unchanged. If the count is unknown, store an
        // impossible value. The checkpoint is then ignored after a failover, and the lease gets its full TTL.
        let rollbacks = |id| lessor::restore_and_recovery_count(cache, id).unwrap_or(u64::MAX);
        let rows = self.writer.state().leases.take_checkpoints(now, LEASE_CHECKPOINTS_PER_COMMIT_MAX, rollbacks);
        let writes = rows.iter().map(|row| (cache.row_keys.lease_key(row.id), Edit::Put(row.encode_to_vec().into())));
        let outcome = self
            .committer
            .commit(self.committer.next_head(), None, writes.collect(), DiskSpacePolicy::MayNotUseReserve)
            .await;
        if is_no_space(&outcome) {
            let mut state = self.writer.state();
            state.record_full_disk(now);
            rows.into_iter().for_each(|row| state.leases.forget_checkpoint(row, now + TICK_INTERVAL));
        } else {
            outcome?;
        }
        self.writer.finish_job_batch();
        Ok(())
    }

    /// Counts the size of `row`, which records a deletion in the keyspace's log, against this keyspace's share of the
    /// disk reserve (the space that remains usable on a full disk). Returns false if the row does not fit.
    fn charge_disk_reserve(&self, row: &LogRow) -> bool {
        let shared = &self.writer.cache.shared_resources;
        let bytes_max = shared.share_per_keyspace(shared.limits.disk_reserve_bytes);
        let fits = row.parts.is_empty() && self.writer.state().charge_disk_reserve(row.encoded_len(), bytes_max);
        probe!(Etcd, fits, "an etcd deletion uses the reserve of a full disk");
        fits
    }

    /// Handles a commit that was rejected because the disk is full: discards the uncommitted changes of the current
    /// batch of commands, and records that the disk is full.
    async fn discard_changes_on_full_disk(&mut self, has_parts: bool) -> Result<(), Error> {
        probe!(Etcd, "a full disk refuses the commit of an etcd sequencer");
        self.committer.discard_uncommitted_changes(has_parts).await?;
        self.writer.state().record_full_disk(self.writer.host().now());
        Ok(())
    }

    async fn commit(
        &mut self,
        row: Option<LogRow>,
        leases: BTreeMap<i64, Option<i64>>,
        compacted: i64,
        space: DiskSpacePolicy,
    ) -> Result<(), Error> {
        let mut next = self.committer.next_head();
        next.revision = row.as_ref().map_or(next.revision, |row| row.last);
        next.compacted = next.compacted.max(compacted);
        let write = |(id, ttl): (&i64, &Option<i64>)| {
            (
                self.writer.cache.row_keys.lease_key(*id),
                ttl.map_or(Edit::Remove, |ttl| Edit::Put(encode_lease_row_value(*id, ttl))),
            )
        };
        let writes = leases.iter().map(write).collect();
        self.writer.state().leases.mark_awaiting_commit(leases.keys().copied());
        self.committer.commit(next, row.map(|row| row.encode_to_vec().into()), writes, space).await?;
        let now = self.writer.host().now();
        let mut state = self.writer.state();
        if space == DiskSpacePolicy::MayNotUseReserve {
            state.reset_disk_reserve_usage();
        }
        for (id, ttl) in leases {
            match ttl {
                Some(ttl) => state.leases.grant(id, ttl, now),
                None => state.leases.remove(id),
            }
        }
        Ok(())
    }
}

fn is_no_space(outcome: &Result<(), Error>) -> bool {
    outcome.as_ref().is_err_and(|error| error.is(ErrorCause::NoSpace))
}
