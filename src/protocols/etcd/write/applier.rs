//! Applies the event log of a keyspace in the background, to the rows that hold each key's current contents and the
//! rows that attach keys to leases.
//!
//! Invariants:
//! - each write goes through a [`FencedWriter`]. The applied revision alone would not keep a delayed write of the
//!   previous sequencer from overwriting a newer row (test `a_late_write_of_an_applier_changes_no_row`);
//! - the applied revision advances only after all rows up to it are written, and the next sequencer resumes at the
//!   applied revision in the keyspace's metadata row. That sequencer may then write older contents to a row, which
//!   readers correct from the log (asserted in `progress.rs`).

use std::{convert::Infallible, mem, time::Duration};

use bytes::Bytes;
use matrixkv_base::{buggify::buggify, log, wire::Edit};

use super::{
    fence::{FencedWriter, PendingWrites},
    progress::ApplyProgress,
    writer::KeyspaceWriter,
};
use crate::{
    format::{
        Error, ErrorCause,
        proto::Event,
        rows::{Head, encode_key_row_value},
    },
    host::DiskSpacePolicy,
    mvcc::KeyspaceCache,
};

/// How long commits may accumulate before they are copied from the log to the per-key rows. Waiting gives each
/// transaction many rows, and lets a hot key be written only once.
const APPLY_BATCH_DELAY: Duration = Duration::from_millis(100);
/// The delay before retrying after a failed attempt to apply the log.
const APPLY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The write sequencer's background task that copies committed events from the log to the per-key rows.
pub(crate) struct Applier<'a> {
    writer: &'a KeyspaceWriter,
    cache: &'a KeyspaceCache,
    progress: &'a ApplyProgress,
    fenced_writer: FencedWriter<'a>,
    /// Whether the writes that apply the current batch of the log may use the disk space that `limits.disk-reserve`
    /// holds back.
    space_policy: DiskSpacePolicy,
    /// Whether the last attempt to copy events from the log to the per-key rows failed because the disk is full.
    lacks_space: bool,
}

impl<'a> Applier<'a> {
    pub fn new(writer: &'a KeyspaceWriter, head: &Head, progress: &'a ApplyProgress) -> Applier<'a> {
        let cache = &*writer.cache;
        let fenced_writer = FencedWriter::new(cache, head.sequencer);
        Applier {
            writer,
            cache,
            progress,
            fenced_writer,
            space_policy: DiskSpacePolicy::MayNotUseReserve,
            lacks_space: false,
        }
    }

    /// Applies the keyspace's event log to the per-key rows, until the sequencer (the task that orders a keyspace's
    /// writes) exits and drops this future.
    pub async fn run(mut self) -> Infallible {
        let host = self.cache.host();
        loop {
            buggify!(Etcd, "etcd-applier-late");
            match self.apply_next().await {
                Ok(true) => {}
                Ok(false) if self.lacks_space => host.sleep(APPLY_RETRY_DELAY).await,
                Ok(false) => {
                    self.progress.wait_for_next_commit().await;
                    host.with_timeout(APPLY_BATCH_DELAY, self.progress.wait_for_large_backlog()).await;
                }
                Err(error) => {
                    if !error.is(ErrorCause::SequencerReplaced) {
                        log::warn!(keyspace = self.cache.keyspace_name, %error, "failed to apply the log of an etcd keyspace; retrying");
                    }
                    host.sleep(APPLY_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Copies the next committed events from the keyspace's event log to the per-key rows. Returns whether more events
    /// should be copied right away.
    async fn apply_next(&mut self) -> Result<bool, Error> {
        let head = self.progress.committed_head_row();
        let mut has_more = false;
        if self.progress.applied_revision() < head.revision {
            // Let applying the log use the disk reserve (the space that a full disk keeps for deletions) only if that
            // frees space. Otherwise it could use up more than half of the reserve, after which even an etcd compaction
            // is rejected. It frees space if all applied commits are trimmed from the log and the next ones are already
            // compacted, so that they can be trimmed as soon as they are applied.
            let applied = self.progress.applied_revision();
            let frees_space = head.compacted > applied && self.progress.trimmed_revision() >= applied;
            self.space_policy =
                if frees_space { DiskSpacePolicy::MayUseReserve } else { DiskSpacePolicy::MayNotUseReserve };
            let applied = self.apply_next_commits(&head).await;
            self.lacks_space = applied.as_ref().is_err_and(|error| error.is(ErrorCause::NoSpace));
            self.writer.state().set_applier_disk_full(self.lacks_space);
            match applied {
                Ok(revision) => {
                    self.progress.advance(revision);
                    has_more = revision < head.revision;
                }
                Err(error) if error.is(ErrorCause::NoSpace) => {}
                Err(error) => return Err(error),
            }
            self.writer.wake_sequencer();
        }
        Ok(has_more)
    }

    /// Copies the next batch of commits from the keyspace's event log to the rows that hold each key's current
    /// contents, and returns the last applied revision. Client writes are throttled when the unapplied part of the log
    /// reaches a size limit. A batch is about half of that limit, so that client writes can continue while it is
    /// applied.
    async fn apply_next_commits(&mut self, head: &Head) -> Result<i64, Error> {
        let mut writes = PendingWrites::default();
        let mut done = self.progress.applied_revision();
        let last = self.progress.next_apply_target_revision().min(head.revision);
        while done < last {
            let batches = self.cache.read_log(done, head).await?;
            for batch in batches.iter().take_while(|batch| batch.row.after < last) {
                for part_index in 0..batch.row.parts.len() {
                    let part = self.cache.read_commit_part(batch, part_index).await?;
                    self.add_event_writes(&mut writes, &part.row.events).await?;
                }
                self.add_event_writes(&mut writes, &batch.row.events).await?;
                done = batch.row.last;
            }
        }
        self.fenced_writer.write(writes, self.space_policy).await?;
        Ok(done)
    }

    async fn add_event_writes(&mut self, writes: &mut PendingWrites, events: &[Event]) -> Result<(), Error> {
        let row_keys = &self.cache.row_keys;
        let bytes_max = self.progress.log_bytes_per_apply_pass().max(self.cache.limits().row_and_page_bytes_max);
        for event in events {
            let key = &event.key_value().key;
            let old_lease = event.prev_kv.as_ref().map_or(0, |kv| kv.lease);
            let lease = event.new_contents().map_or(0, |kv| kv.lease);
            // Always delete the row that attaches the key to its old lease. If the creation of that row is still among
            // the pending writes, merely dropping it is not enough: before a failover, another node may already have
            // stored the row.
            if old_lease != lease && old_lease != 0 {
                writes.insert(row_keys.lease_attachment_key(old_lease, key), Edit::Remove, 0);
            }
            if old_lease != lease && lease != 0 {
                writes.insert(row_keys.lease_attachment_key(lease, key), Edit::Put(Bytes::new()), 0);
            }
            let edit = event.new_contents().map_or(Edit::Remove, |kv| Edit::Put(encode_key_row_value(kv)));
            writes.insert(row_keys.current_value_key(key), edit, event.prev_kv.as_ref().map_or(0, |kv| kv.value.len()));
            if writes.bytes() >= bytes_max {
                self.fenced_writer.write(mem::take(writes), self.space_policy).await?;
            }
        }
        Ok(())
    }
}
