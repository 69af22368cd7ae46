//! Connects [`ReadJobScheduler`](super::ReadJobScheduler) to the store. Starts the background jobs that prefetch what a
//! read request or a raft entry needs, or that read a page of rows from a pinned view, and handles the results of all
//! jobs.

use super::{
    job::{ReadOutput, ReadQueueKind, ReadResult},
    prefetch,
};
use crate::{
    engine::{CacheMiss, EngineError, View},
    probe::probe,
    raft::PrefetchOutcome,
    store::{Send, Store, corruption::attribute_to_shard, requests::read::SCAN_BYTES_MAX},
    types::ShardId,
    wire::{DataReply, Refusal},
};

/// The minimum bytes that prefetching one key loads into the caches: one disk page.
const DISK_PAGE_BYTES: usize = 4096;

impl Store {
    /// Makes the store hand its disk reads to background threads, so that ready cycles do not wait for the disk. The
    /// node must then run the read jobs that the store emits as [`Send::RunReadJob`] and [`Send::RunOffloadedScan`].
    pub fn enable_readers(&mut self) {
        self.jobs.background_reads.enable_reader_threads(&self.cx.config, SCAN_BYTES_MAX.get() as u64);
    }

    /// Suspends the read request `token`, whose read index is confirmed but which needs an uncached row of `view`, and
    /// starts a prefetch. A later ready cycle serves the read. Returns false if the read cannot be parked and must be
    /// rejected.
    pub(in crate::store) fn park_read_and_prefetch(&mut self, token: u64, miss: Box<CacheMiss>, view: &View) -> bool {
        probe!(Reads, "a read waits until its cold rows are read");
        let request = self.cx.pending_requests.get(token).expect("read is pending");
        let shard = request.shard;
        let op = request.op.clone();
        let rows = view.prefetcher();
        let timeout = request.deadline.since(self.cx.now);
        if self.with_group(shard, |group| group.park_read_awaiting_disk(token)) != Some(true) {
            return false;
        }
        let is_first = self.cx.pending_requests.prefetch_count(token) == 0;
        self.cx.pending_requests.record_prefetch(token);
        let read = move || {
            let result = match is_first {
                true => prefetch::prefetch_for_read(&rows, &op, SCAN_BYTES_MAX.get()),
                false => prefetch::prefetch_after_cache_miss(&rows, &op, &miss, SCAN_BYTES_MAX.get()),
            };
            (ReadOutput::RequestPrefetched(shard, token), result)
        };
        self.jobs
            .background_reads
            .submit(ReadQueueKind::ClientReadPrefetches, Some(shard), read)
            .timeout_and_fallback = Some((timeout, ReadOutput::ExpiredRequest(shard, token)));
        true
    }

    /// Starts a prefetch for the committed `entries` of `shard`, the first of which needs an uncached row of `view`.
    pub(in crate::store) fn prefetch_for_committed_entries(
        &mut self,
        shard: ShardId,
        (miss, entries): (Box<CacheMiss>, Vec<bytes::Bytes>),
        view: &View,
    ) {
        if self.delay_prefetch_if_flush_overdue(shard) {
            return;
        }
        self.jobs.background_reads.entry_prefetch_age_ticks.insert(shard, 0);
        // Prefetch at most `response_bytes_max` bytes, counting one page per key and dividing the limit among all
        // shards that are prefetching. A larger prefetch could evict pages from the cache before they are used, and
        // they would be read repeatedly.
        let keys_max = self.cx.config.response_bytes_max as usize
            / DISK_PAGE_BYTES
            / self.jobs.background_reads.entry_prefetch_age_ticks.len();
        let rows = view.prefetcher();
        let read = move || {
            (ReadOutput::EntryRowsPrefetched(shard), prefetch::prefetch_for_entries(&rows, &miss, &entries, keys_max))
        };
        self.jobs.background_reads.submit(ReadQueueKind::CommittedEntries, Some(shard), read);
    }

    /// Starts a prefetch of about `bytes` of old log entries, which a follower of `shard` needs and which are not
    /// cached.
    pub(in crate::store) fn prefetch_log(&mut self, shard: ShardId, miss: Box<CacheMiss>, bytes: u64, view: &View) {
        let rows = view.prefetcher();
        self.jobs.background_reads.submit(ReadQueueKind::Bulk, Some(shard), move || {
            (ReadOutput::LogEntriesPrefetched(shard), prefetch::prefetch_for_raft_log(&rows, &miss, bytes))
        });
    }

    /// Reads a page of `shard` from a pinned view, and sends the page. The read runs on a reader thread if reader
    /// threads are enabled.
    pub(in crate::store) fn read_and_send_page(
        &mut self,
        shard: ShardId,
        read: impl FnOnce() -> ReadOutput + std::marker::Send + 'static,
    ) -> Result<(), EngineError> {
        self.jobs
            .background_reads
            .submit_or_run_page_read(shard, read)
            .map_or(Ok(()), |output| self.handle_read_output(output))
    }

    /// Handles the result of a read job. An error is saved, and returned by the next ready cycle.
    pub(in crate::store) fn on_read_result(&mut self, ReadResult { output, shard, error }: ReadResult) {
        if matches!(output, ReadOutput::ConsistentSnapshotPage(_) | ReadOutput::ExportPage(_)) {
            self.jobs.background_reads.pages_in_flight -= 1;
        }
        if let Some(error) = self.handle_read_output(output).err().or(error) {
            self.jobs.background_reads.failure.get_or_insert(shard.into_iter().fold(error, attribute_to_shard));
        }
    }

    fn handle_read_output(&mut self, output: ReadOutput) -> Result<(), EngineError> {
        match output {
            ReadOutput::RequestPrefetched(shard, token) => {
                self.with_group(shard, |group| group.resume_read(token));
                self.cx.dirty_shards.insert(shard);
            }
            ReadOutput::ExpiredRequest(shard, token) => {
                let was_parked = self.with_group(shard, |group| group.remove_read_awaiting_disk(token)) == Some(true);
                if was_parked && let Some(request) = self.cx.pending_requests.remove(token) {
                    self.cx.pending_output.reply(request.ticket, DataReply::Refused(Refusal::deadline_exceeded()));
                }
            }
            ReadOutput::EntryRowsPrefetched(shard) => {
                self.jobs.background_reads.entry_prefetch_age_ticks.remove(&shard);
                self.resume_after_prefetch(shard, PrefetchOutcome::Done);
            }
            ReadOutput::LogEntriesPrefetched(shard) => {
                self.with_group(shard, |group| group.retry_log_read());
                self.cx.dirty_shards.insert(shard);
            }
            ReadOutput::BackgroundWork(kind) => {
                self.jobs.background_reads.cache_misses.entry(kind).or_default().is_prefetching = false
            }
            ReadOutput::ConsistentSnapshotPage(read) => {
                let page = self.jobs.consistent_snapshots.finish_page_read(
                    read,
                    &self.disk_state.corruption,
                    &mut self.cx.pending_output,
                )?;
                self.send_page(page);
            }
            ReadOutput::ExportPage(read) => {
                let page = self.jobs.exports.finish_page_read(read, &self.disk_state.corruption)?;
                self.send_page(page);
            }
            ReadOutput::Chunk(read) => {
                let failed = self.jobs.outgoing_snapshots.on_chunk_read(read)?;
                self.quarantine_all(Vec::from_iter(failed));
            }
        }
        Ok(())
    }

    /// Times out the prefetches for committed entries. If one takes longer than an election timeout, the disk may be
    /// hung. The next ready cycle then blocks on the disk too, so that this store goes silent and others take over its
    /// shards.
    pub(in crate::store) fn tick_readers(&mut self) {
        let ticks_max = self.cx.config.group.election_ticks;
        self.jobs.background_reads.entry_prefetch_age_ticks.values_mut().for_each(|ticks| *ticks += 1);
        let timed_out: Vec<_> =
            self.jobs.background_reads.entry_prefetch_age_ticks.extract_if(.., |_, ticks| *ticks > ticks_max).collect();
        for (shard, _) in timed_out {
            self.resume_after_prefetch(shard, PrefetchOutcome::TimedOut);
        }
    }

    pub(in crate::store) fn resume_after_prefetch(&mut self, shard: ShardId, outcome: PrefetchOutcome) {
        self.with_group(shard, |group| group.retry_after_prefetch(outcome));
        self.cx.dirty_shards.insert(shard);
    }

    /// Returns the error of a failed read job, if there is one.
    #[inline]
    pub(in crate::store) fn take_reader_error(&mut self) -> Result<(), EngineError> {
        self.jobs.background_reads.failure.take().map_or(Ok(()), Err)
    }

    /// Hands the read jobs queued in this ready cycle to the node.
    #[inline]
    pub(in crate::store) fn dispatch_read_jobs(&mut self) {
        if !self.jobs.background_reads.jobs.is_empty() {
            self.cx
                .pending_output
                .send_before_commit
                .extend(self.jobs.background_reads.jobs.drain(..).map(|job| Send::RunReadJob(Box::new(job))));
        }
    }
}
