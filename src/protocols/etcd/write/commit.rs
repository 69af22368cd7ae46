//! Commits changes to a keyspace. Each commit replaces the head (metadata row), on the condition that it still has the
//! value that this write sequencer wrote last.
//!
//! Invariants:
//! - any number of sequencers may run, but only the one whose id is in the head can commit
//!   (test `a_late_commit_of_a_replaced_sequencer_changes_nothing`);
//! - each commit increases the commit count, and never decreases the revision or the applied revision (asserted).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    probe::probe,
    types::{Instant, WriteAttemptHistory},
    wire::{Edit, KeyCondition, Program, Step, StepResult, Ttl, When},
};
use prost::Message;

use super::{lessor, progress::ApplyProgress, writer::KeyspaceWriter};
use crate::{
    format::{
        Error, ErrorCause,
        rows::{Head, default_keyspace_owner_key, encode_number_row_value},
    },
    host::DiskSpacePolicy,
    mvcc::{KeyspaceCache, LogBatch},
};

/// The maximum number of attempts for a commit whose outcome is unknown. Retrying is safe, because the commit is a
/// compare-and-swap and so is applied at most once.
const COMMIT_ATTEMPTS: usize = 3;
/// The interval at which an idle keyspace persists its lease clock, against which stored lease expiry times
/// (checkpoints) are measured. After a failover, the clock resumes from its last persisted reading. A failover
/// therefore extends a lease with a checkpoint by at most this interval.
const LEASE_CLOCK_SAVE_INTERVAL_MS: u64 = 1500;

/// Holds the head (the keyspace's metadata row) that a write sequencer wrote last, and replaces it by compare-and-swap.
pub(super) struct Committer<'a> {
    writer: &'a KeyspaceWriter,
    cache: &'a KeyspaceCache,
    head: Head,
    /// The encoded value of the head row, or `None` if the row does not exist yet.
    encoded_head_row: Option<Bytes>,
    /// Roughly when the last commit began. The next commit adds the time since then to
    /// [`Head::next_compaction_age_ms`].
    committed_at: Instant,
    history_retention: Duration,
    apply_progress: Arc<ApplyProgress>,
}

impl<'a> Committer<'a> {
    /// Takes over the keyspace by writing a new id for its write sequencer into the head row. Fails if the head no
    /// longer has the id `predecessor`.
    pub async fn take_over(writer: &'a KeyspaceWriter, predecessor: u64) -> Result<Committer<'a>, Error> {
        let cache = &*writer.cache;
        let host = cache.host();
        let head_row = cache.storage().get(cache.row_keys.head_row_key()).await?;
        let head = Head::decode_row(head_row.as_ref())?.ensure_keyspace_open()?;
        // Give up if another sequencer (the task that orders a keyspace's writes) has replaced `predecessor` in the
        // meantime. It may have acknowledged keep-alives that are missing from the lease timers which `predecessor`
        // handed over.
        if head.sequencer != predecessor {
            return Err(ErrorCause::SequencerReplaced.into());
        }
        probe!(Etcd, head.applied < head.revision, "a new etcd sequencer finds revisions that are not applied");
        let sequencer_id = host.random();
        let progress = Arc::new(ApplyProgress::from_head_row(cache, &head).await);
        let history_retention = cache.shared_resources.retention();
        let mut committer = Committer {
            writer,
            cache,
            head,
            encoded_head_row: head_row,
            committed_at: host.now(),
            history_retention,
            apply_progress: progress,
        };
        let (lease_clock, lease_time) = lessor::initial_lease_clock(cache, &committer.head);
        let next = Head {
            sequencer: sequencer_id,
            node: host.cluster_and_node_id().1,
            lease_clock,
            lease_time,
            ..committer.next_head()
        };
        let applier = (cache.row_keys.applier_id_key(), Edit::Put(encode_number_row_value(sequencer_id)));
        committer.commit(next, None, vec![applier], DiskSpacePolicy::MayUseReserve).await?;
        committer.apply_progress.schedule_failed_commit_cleanup(&committer.head);
        Ok(committer)
    }

    pub fn head_row(&self) -> &Head {
        &self.head
    }

    pub fn apply_progress(&self) -> &Arc<ApplyProgress> {
        &self.apply_progress
    }

    /// Reads the head (the keyspace's metadata row), and fails with [`ErrorCause::SequencerReplaced`] if another writer
    /// has changed it.
    pub async fn check_still_sequencer(&self) -> Result<(), Error> {
        if self.cache.read_linearizable_head().await? == self.head {
            Ok(())
        } else {
            Err(ErrorCause::SequencerReplaced.into())
        }
    }

    /// Does the periodic work of an idle sequencer (the task that orders a keyspace's writes): publishes the applied
    /// revision, runs automatic compaction, and detects a takeover. `active_for` is the time since this sequencer took
    /// over.
    pub async fn run_idle_maintenance(&mut self, active_for: Duration) -> Result<(), Error> {
        self.history_retention = self.cache.shared_resources.retention();
        let next = self.next_head();
        let published_fields = |head: &Head| (head.applied, head.compacted, head.next_compaction);
        // Right after this sequencer has taken over, persist the clock that measures lease TTLs at shorter intervals. A
        // failover loses the time since the clock was last persisted, so under frequent failovers the clock would
        // otherwise never advance, and leases would never expire.
        let interval = LEASE_CLOCK_SAVE_INTERVAL_MS.min(active_for.as_millis() as u64 / 3);
        let is_clock_due =
            next.lease_time >= self.head.lease_time + interval && self.writer.state().leases.has_checkpoints();
        if published_fields(&next) == published_fields(&self.head) && !is_clock_due {
            self.check_still_sequencer().await
        } else {
            self.commit(next, None, Vec::new(), DiskSpacePolicy::MayUseReserve).await
        }
    }

    /// Discards changes that were evaluated but will not be committed. `has_parts` says whether some of their events
    /// were already written to [part rows](crate::format::rows::LogRow::parts) of a large commit. The keys of those
    /// rows contain the keyspace's commit count, so this method then makes an empty commit to raise the count. The next
    /// attempt thus writes its parts under new keys.
    pub async fn discard_uncommitted_changes(&mut self, has_parts: bool) -> Result<(), Error> {
        if !has_parts {
            return self.check_still_sequencer().await;
        }
        self.commit(self.next_head(), None, Vec::new(), DiskSpacePolicy::MayUseReserve).await?;
        self.apply_progress.schedule_failed_commit_cleanup(&self.head);
        Ok(())
    }

    /// Returns the head (the keyspace's metadata row) for a next commit that changes no key.
    pub fn next_head(&self) -> Head {
        let elapsed = self.cache.host().now().since(self.committed_at).as_millis() as u64;
        let commits = self.head.commits + 1;
        let next_compaction_age_ms = self.head.next_compaction_age_ms + elapsed;
        let mut next = Head {
            applied: self.apply_progress.applied_revision(),
            commits,
            next_compaction_age_ms,
            ..self.head.clone()
        };
        let now = self.cache.host().now();
        next.lease_time = self.writer.state().lease_clock_millis(self.head.sequencer, now).unwrap_or(next.lease_time);
        let is_due =
            |retention: Duration| !retention.is_zero() && Duration::from_millis(next_compaction_age_ms) >= retention;
        // Also check the retention period as it is configured right now. `self.history_retention` is refreshed only by
        // `tick`, which does not run while writes keep arriving.
        if is_due(self.history_retention) && is_due(self.cache.shared_resources.retention()) {
            probe!(Etcd, next.next_compaction > next.compacted, "an etcd keyspace is compacted by its retention");
            next.compacted = next.compacted.max(next.next_compaction);
            (next.next_compaction, next.next_compaction_age_ms) = (next.revision, 0);
        }
        next
    }

    /// Atomically replaces the head (the keyspace's metadata row) with `next`, appends the log row `row`, and applies
    /// `writes`.
    pub async fn commit(
        &mut self,
        next: Head,
        row: Option<Bytes>,
        mut writes: Vec<(Bytes, Edit)>,
        space: DiskSpacePolicy,
    ) -> Result<(), Error> {
        assert!(next.commits > self.head.commits, "a commit must increase the commit count");
        assert!(next.revision >= self.head.revision, "a commit must not decrease the revision");
        assert!(
            (self.head.applied..=next.revision).contains(&next.applied),
            "the applied revision must neither decrease nor exceed the latest revision"
        );
        let row_keys = &self.cache.row_keys;
        let next_row = Bytes::from(next.encode_to_vec());
        let began = self.cache.host().now();
        let elapsed = began.since(self.committed_at);
        writes.extend(row.clone().map(|row| (row_keys.log_row_key(next.revision), Edit::Put(row))));
        writes.push((row_keys.head_row_key(), Edit::Put(next_row.clone())));
        let unchanged = self
            .encoded_head_row
            .clone()
            .map_or(KeyCondition::ExistenceOrVersion(When::Absent), KeyCondition::ValueEquals);
        let mut conditions = vec![(row_keys.head_row_key(), unchanged)];
        if row.is_some() && self.head.is_open_and_never_written() && !self.cache.keyspace_name.is_empty() {
            // Before the first write to a user's own keyspace, check that `ctl etcd give` has not assigned the default
            // keyspace to that user, and make the commit conditional on that. If both succeeded, the user would have
            // two keyspaces.
            match self.cache.shared_resources.read_default_keyspace_owner().await? {
                None => conditions.push((default_keyspace_owner_key(), KeyCondition::ExistenceOrVersion(When::Absent))),
                Some(owner) if *owner == self.cache.keyspace_name => {
                    return Err(KeyspaceCache::keyspace_replaced_error());
                }
                Some(_) => {}
            }
        }
        let program = Program {
            conditions,
            then: writes.into_iter().map(|(key, edit)| Step::Write(key, edit, Ttl::Forever)).collect(),
            otherwise: vec![Step::Get(row_keys.head_row_key())],
        };
        probe!(Etcd, row.is_some(), "an etcd sequencer sends a commit with revisions");
        self.swap_head_row(program, &next_row, space).await?;
        let now = self.cache.host().now();
        self.writer.state().record_commit(now.since(began), now);
        // Decode the log row from its encoded bytes before caching it. The original events are slices of request
        // buffers, which the cache would keep alive.
        let batch = row.map(|row| LogBatch::decode(row).expect("a log row that this node encoded is valid"));
        self.cache.update_from_head_and_log(Some(&self.head), &next, Vec::from_iter(batch.clone()));
        self.apply_progress.record_commit(&next, batch.as_deref());
        // This commit has stored the time elapsed since `committed_at` in the keyspace's metadata
        // (`next_compaction_age_ms`), rounded down to whole milliseconds. Advance `committed_at` by that rounded
        // amount. Setting it to the current time would lose a fraction of a millisecond with every commit.
        self.committed_at = self.committed_at + Duration::from_millis(elapsed.as_millis() as u64);
        self.head = next;
        self.encoded_head_row = Some(next_row);
        Ok(())
    }

    /// Runs the transaction that replaces the keyspace's head (metadata) row with `next_row`, and retries while its
    /// outcome is unknown. If a retry finds that the row already equals `next_row`, an earlier attempt has succeeded.
    async fn swap_head_row(&self, program: Program, next_row: &Bytes, space: DiskSpacePolicy) -> Result<(), Error> {
        let mut attempts = WriteAttemptHistory::default();
        for _ in 0..COMMIT_ATTEMPTS {
            match self.cache.storage().transact(program.clone(), space).await {
                Ok(result) if result.conditions_held => return Ok(()),
                Ok(_) if !attempts.may_have_happened() => {
                    probe!(Etcd, "an etcd sequencer finds that another one has taken over");
                    return Err(ErrorCause::SequencerReplaced.into());
                }
                Ok(result) => {
                    let is_own = matches!(result.results.as_deref(), Some([StepResult::Found(Some(head))]) if head.value == next_row);
                    probe!(Etcd, is_own, "an etcd sequencer finds its commit whose answer was lost");
                    return if is_own { Ok(()) } else { Err(Error::UNKNOWN) };
                }
                Err(error) if error.may_have_happened() => attempts.record_attempt(true),
                Err(error) if !attempts.may_have_happened() => return Err(error),
                Err(_) => break,
            }
        }
        Err(Error::UNKNOWN)
    }
}
