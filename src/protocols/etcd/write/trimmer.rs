//! Removes compacted log rows, and the [part rows](crate::format::rows::LogRow::parts) that failed commit attempts have
//! left behind. The trimmer runs concurrently with the log applier, so writes never wait for it.
//!
//! Invariants:
//! - a log row is removed only if it lies below both the applied and the compacted revision. The events of the
//!   compacted revision itself are kept (test `a_compaction_spares_the_log_that_is_not_applied`);
//! - a sequencer scans an already trimmed shard at most once (test `a_compaction_costs_what_it_removes`).

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use matrixkv_base::{buggify::buggify, log, probe::probe, types::KeyRange, wire::Edit};

use super::{
    fence::TXN_KEYS_MAX,
    progress::{ApplyProgress, FailedCommitAttempts},
};
use crate::{
    format::{Error, ErrorCause, rows::Head},
    host::Scan,
    mvcc::KeyspaceCache,
};

/// The number of rows removed by the first transaction. It is small because a key scan does not reveal row sizes, and
/// the transaction may have to read rows of several megabytes.
const FIRST_TRIM_BATCH_ROWS: usize = 8;
/// The delay before a failed read or removal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long compacted events stay in the keyspace's log before they are removed, so that watchers that are keeping up
/// still receive them.
const TRIM_DELAY_AFTER_COMPACTION: Duration = Duration::from_secs(3);

/// The write sequencer's background task that removes the rows of compacted history.
pub(super) struct CompactedHistoryTrimmer<'a> {
    cache: &'a KeyspaceCache,
    progress: &'a ApplyProgress,
    /// The id of the write sequencer that this trimmer belongs to.
    sequencer_id: u64,
    /// The revision before which all [part rows](crate::format::rows::LogRow::parts) of large commits have been
    /// removed.
    part_rows_trimmed_to_revision: i64,
    /// The number of rows to remove in the next transaction. It doubles after a fast removal, and shrinks after a slow
    /// or failed one.
    rows_per_delete_txn: usize,
}

impl<'a> CompactedHistoryTrimmer<'a> {
    pub fn new(
        cache: &'a KeyspaceCache,
        sequencer_id: u64,
        progress: &'a ApplyProgress,
    ) -> CompactedHistoryTrimmer<'a> {
        CompactedHistoryTrimmer {
            cache,
            progress,
            sequencer_id,
            part_rows_trimmed_to_revision: 0,
            rows_per_delete_txn: FIRST_TRIM_BATCH_ROWS.min(TXN_KEYS_MAX.get()),
        }
    }

    /// Trims the log until the sequencer (the task that orders a keyspace's writes) exits and drops this future.
    pub async fn run(mut self) -> Infallible {
        let row_keys = &self.cache.row_keys;
        loop {
            while let Some(FailedCommitAttempts { base_revision: revision, commit_count_upper_bound: commits }) =
                self.progress.oldest_failed_commit_attempts()
            {
                self.remove_rows_in_range(
                    row_keys.commit_part_row_key(revision, 0, 0),
                    row_keys.commit_part_row_key(revision, commits, 0),
                )
                .await;
                self.progress.remove_oldest_failed_commit_attempts();
            }
            match self.progress.next_log_trim_revision() {
                Some(bound) => self.trim_log_before(bound).await,
                None => self.progress.wait_for_rows_to_trim().await,
            }
        }
    }

    /// Removes the rows of the keyspace's log before the revision `bound`. Also removes the part rows in which large
    /// commits have stored their events.
    async fn trim_log_before(&mut self, bound: i64) {
        let row_keys = &self.cache.row_keys;
        self.cache.host().sleep(TRIM_DELAY_AFTER_COMPACTION).await;
        self.remove_rows_in_range(row_keys.log_row_key(self.progress.trimmed_revision()), row_keys.log_row_key(bound))
            .await;
        let first_parts = self
            .trim_revision_for_commit_parts(bound, &self.progress.committed_head_row())
            .await
            .max(self.part_rows_trimmed_to_revision);
        self.remove_rows_in_range(
            row_keys.commit_part_row_key(self.part_rows_trimmed_to_revision, 0, 0),
            row_keys.commit_part_row_key(first_parts, 0, 0),
        )
        .await;
        self.part_rows_trimmed_to_revision = first_parts;
        self.progress.record_trimmed_revision(bound);
    }

    /// Returns the lowest revision whose [part rows](crate::format::rows::LogRow::parts) must be kept when the log is
    /// trimmed to `bound`. Part rows hold events of a large commit, and are keyed by the revision that precedes that
    /// commit, so the result is below `bound`.
    async fn trim_revision_for_commit_parts(&self, bound: i64, head: &Head) -> i64 {
        loop {
            match self.cache.read_log(bound - 1, head).await {
                Ok(batches) => return batches[0].row.after,
                // There is no log row for this revision if the keyspace was imported, because an import copies no
                // history.
                Err(error) if error.is(ErrorCause::Compacted) => return bound - 1,
                Err(error) => self.back_off(error).await,
            }
        }
    }

    /// Removes all rows from `start` to `end`, retrying until it succeeds.
    async fn remove_rows_in_range(&mut self, mut start: Bytes, end: Bytes) {
        while start < end {
            match self.remove_next_row_batch(KeyRange { start: start.to_vec(), end: end.to_vec() }).await {
                Ok(Some(next)) => start = next,
                Ok(None) => return,
                Err(error) => self.back_off(error).await,
            }
        }
    }

    /// Removes the first rows of `range` that lie in one shard. Returns the key at which to continue, if more rows may
    /// follow.
    async fn remove_next_row_batch(&mut self, range: KeyRange) -> Result<Option<Bytes>, Error> {
        let host = self.cache.host();
        let storage = self.cache.storage();
        let (rows, next) = storage
            .scan(Scan::keys(range, self.rows_per_delete_txn, self.cache.limits().row_and_page_bytes_max))
            .await?;
        let mut removals = Vec::from_iter(rows.into_iter().map(|(key, _)| (key, Edit::Remove)));
        let Some(first_shard) = storage.group_by_shard(&removals).first().cloned() else { return Ok(next) };
        let next = removals.drain(first_shard.end..).next().map(|(key, _)| key).or(next);
        probe!(Etcd, "an etcd applier removes history");
        buggify!(Etcd, "etcd-compaction-late");
        let began = host.now();
        let rows = removals.len();
        let removed = self.cache.write_fenced(self.sequencer_id, removals).await;
        let is_quick = removed.is_ok() && host.now().since(began) < self.cache.limits().request_timeout / 4;
        self.rows_per_delete_txn =
            if is_quick { self.rows_per_delete_txn.max(2 * rows).min(TXN_KEYS_MAX.get()) } else { rows.div_ceil(4) };
        removed.map(|()| next)
    }

    async fn back_off(&self, error: Error) {
        if !error.is(ErrorCause::SequencerReplaced) {
            log::warn!(keyspace = self.cache.keyspace_name, %error, "failed to remove the compacted history of an etcd keyspace; retrying");
        }
        self.cache.host().sleep(RETRY_DELAY).await;
    }
}
