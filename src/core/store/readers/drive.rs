//! Connects [`Readers`](super::Readers) to the store: starts the read jobs for requests, entries and pages, and handles
//! the results of all jobs.

use super::{
    job::{Done, Lane, ReadResult},
    prefetch,
};
use crate::{
    engine::{EngineError, Miss, View},
    probe::probe,
    raft::Prefetch,
    store::{Send, Store, damage::blame, requests::read::SCAN_BYTES_MAX},
    types::ShardId,
    wire::{DataReply, Refusal},
};

/// The minimum bytes that prefetching one key loads into the caches: one disk page.
const PAGE_BYTES: usize = 4096;

impl Store {
    /// Enables reader threads, so that turns do not wait for the disk. The node must then run each [`Send::Read`] and
    /// [`Send::Scan`].
    pub fn use_readers(&mut self) {
        self.readers.enable(&self.config, SCAN_BYTES_MAX.get() as u64);
    }

    /// Parks the confirmed read `token`, which needs an uncached row of `view`, and starts a prefetch. A later turn
    /// serves the read. Returns false if the read cannot be parked and must be rejected.
    pub(in crate::store) fn prefetch_read(&mut self, token: u64, miss: Box<Miss>, view: &View) -> bool {
        probe!(Reads, "a read waits until its cold rows are read");
        let request = self.waiting.get(token).expect("it has just been tried");
        let (shard, op, rows) = (request.shard, request.op.clone(), view.prefetcher());
        let timeout = request.until.since(self.now);
        if self.with_group(shard, |group| group.park_read(token)) != Some(true) {
            return false;
        }
        let is_first = self.waiting.prefetches(token) == 0;
        self.waiting.note_prefetch(token);
        let read = move || {
            let result = match is_first {
                true => prefetch::request(&rows, &op, SCAN_BYTES_MAX.get()),
                false => prefetch::rest_of_request(&rows, &op, &miss, SCAN_BYTES_MAX.get()),
            };
            (Done::Request(shard, token), result)
        };
        self.readers.submit(Lane::Requests, Some(shard), read).expiry =
            Some((timeout, Done::LateRequest(shard, token)));
        true
    }

    /// Starts a prefetch for the committed `entries` of `shard`, the first of which needs an uncached row of `view`.
    pub(in crate::store) fn prefetch_entries(
        &mut self,
        shard: ShardId,
        (miss, entries): (Box<Miss>, Vec<bytes::Bytes>),
        view: &View,
    ) {
        if self.throttle_cold_entries(shard) {
            return;
        }
        self.readers.entries.insert(shard, 0);
        // Divide the limit among all prefetching shards. Their pages must stay cached until they are used, or they
        // would be evicted and read repeatedly.
        let keys_max = self.config.answers_bytes_max as usize / PAGE_BYTES / self.readers.entries.len();
        let rows = view.prefetcher();
        let read = move || (Done::Entries(shard), prefetch::entries(&rows, &miss, &entries, keys_max));
        self.readers.submit(Lane::Entries, Some(shard), read);
    }

    /// Starts a prefetch of about `bytes` of old log entries, which a follower of `shard` needs and which are not
    /// cached.
    pub(in crate::store) fn prefetch_log(&mut self, shard: ShardId, miss: Box<Miss>, bytes: u64, view: &View) {
        let rows = view.prefetcher();
        self.readers.submit(Lane::Bulk, Some(shard), move || (Done::Log(shard), prefetch::log(&rows, &miss, bytes)));
    }

    /// Reads a page of `shard` from a pinned view, on a reader thread if they are enabled, and sends the page.
    pub(in crate::store) fn read_page(
        &mut self,
        shard: ShardId,
        read: impl FnOnce() -> Done + std::marker::Send + 'static,
    ) -> Result<(), EngineError> {
        self.readers.read_page(shard, read).map_or(Ok(()), |done| self.take_done(done))
    }

    /// Handles the result of a read job. An error is saved, and returned by the next turn.
    pub(in crate::store) fn take_read(&mut self, ReadResult { done, shard, error }: ReadResult) {
        if matches!(done, Done::CutPage(_) | Done::ExportPage(_)) {
            self.readers.pages -= 1;
        }
        if let Some(error) = self.take_done(done).err().or(error) {
            self.readers.failure.get_or_insert(shard.into_iter().fold(error, blame));
        }
    }

    fn take_done(&mut self, done: Done) -> Result<(), EngineError> {
        match done {
            Done::Request(shard, token) => {
                self.with_group(shard, |group| group.resume_read(token));
                self.dirty.insert(shard);
            }
            Done::LateRequest(shard, token) => {
                let was_parked = self.with_group(shard, |group| group.drop_read(token)) == Some(true);
                if was_parked && let Some(request) = self.waiting.remove(token) {
                    self.out.reply(request.ticket, DataReply::Refused(Refusal::too_late()));
                }
            }
            Done::Entries(shard) => {
                self.readers.entries.remove(&shard);
                self.retry_entries(shard, Prefetch::Done);
            }
            Done::Log(shard) => {
                self.with_group(shard, |group| group.retry_log());
                self.dirty.insert(shard);
            }
            Done::Slice(slice) => self.readers.missed.entry(slice).or_default().is_reading = false,
            Done::CutPage(read) => {
                let page = self.features.cuts.finish_page(read, &self.damage, &mut self.out)?;
                self.send_page(page);
            }
            Done::ExportPage(read) => {
                let page = self.features.exports.finish_page(read, &self.damage)?;
                self.send_page(page);
            }
            Done::Chunk(read) => {
                let broken = self.features.sending.take_chunk(read)?;
                self.quarantine_all(Vec::from_iter(broken));
            }
        }
        Ok(())
    }

    /// Times out the prefetches for committed entries. If one takes longer than an election timeout, the disk may be
    /// hung. The next turn then blocks on the disk too, so that this store goes silent and others take over its shards.
    pub(in crate::store) fn tick_readers(&mut self) {
        let ticks_max = self.config.group.election_ticks;
        self.readers.entries.values_mut().for_each(|ticks| *ticks += 1);
        let late: Vec<_> = self.readers.entries.extract_if(.., |_, ticks| *ticks > ticks_max).collect();
        for (shard, _) in late {
            self.retry_entries(shard, Prefetch::Hangs);
        }
    }

    pub(in crate::store) fn retry_entries(&mut self, shard: ShardId, after: Prefetch) {
        self.with_group(shard, |group| group.retry_cold(after));
        self.dirty.insert(shard);
    }

    /// Returns the error of a failed read job, if there is one.
    #[inline]
    pub(in crate::store) fn check_readers(&mut self) -> Result<(), EngineError> {
        self.readers.failure.take().map_or(Ok(()), Err)
    }

    /// Hands the read jobs queued in this turn to the node.
    #[inline]
    pub(in crate::store) fn send_jobs(&mut self) {
        if !self.readers.jobs.is_empty() {
            self.out.send_before_commit.extend(self.readers.jobs.drain(..).map(|job| Send::Read(Box::new(job))));
        }
    }
}
