//! The store's side of [`Readers`](super::Readers): it begins the jobs for requests, entries and pages, and takes the
//! results of all jobs.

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

/// Bytes that a cold key brings into the caches at least.
const PAGE_BYTES: usize = 4096;

impl Store {
    /// The node runs each [`Send::Read`] and [`Send::Scan`], so that no turn waits for the disk.
    pub fn use_readers(&mut self) {
        self.readers.enable(&self.config, SCAN_BYTES_MAX.get() as u64);
    }

    /// The confirmed read under `token` has missed a row of `view`. It is answered by a turn after the prefetch. False
    /// if it is to be refused.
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

    /// The first of these entries of `shard` has missed a row of `view`.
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
        // The pages of all shards have to stay in the caches until their turn, or they would be read again and again.
        let keys_max = self.config.answers_bytes_max as usize / PAGE_BYTES / self.readers.entries.len();
        let rows = view.prefetcher();
        let read = move || (Done::Entries(shard), prefetch::entries(&rows, &miss, &entries, keys_max));
        self.readers.submit(Lane::Entries, Some(shard), read);
    }

    /// A follower of `shard` needs about `bytes` of old entries, and the first of them is cold.
    pub(in crate::store) fn prefetch_log(&mut self, shard: ShardId, miss: Box<Miss>, bytes: u64, view: &View) {
        let rows = view.prefetcher();
        self.readers.submit(Lane::Bulk, Some(shard), move || (Done::Log(shard), prefetch::log(&rows, &miss, bytes)));
    }

    /// Reads a page of `shard` from a pinned view, and sends it.
    pub(in crate::store) fn read_page(
        &mut self,
        shard: ShardId,
        read: impl FnOnce() -> Done + std::marker::Send + 'static,
    ) -> Result<(), EngineError> {
        self.readers.read_page(shard, read).map_or(Ok(()), |done| self.take_done(done))
    }

    /// A job has ended.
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

    /// A disk that has not given the rows of an entry within an election timeout may hang. The next turn waits for it
    /// too, so that this store falls silent, and others take over its shards.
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

    /// Fails with the error of a job.
    #[inline]
    pub(in crate::store) fn check_readers(&mut self) -> Result<(), EngineError> {
        self.readers.failure.take().map_or(Ok(()), Err)
    }

    /// Passes the jobs of this turn to the node.
    #[inline]
    pub(in crate::store) fn send_jobs(&mut self) {
        if !self.readers.jobs.is_empty() {
            self.out.send_before_commit.extend(self.readers.jobs.drain(..).map(|job| Send::Read(Box::new(job))));
        }
    }
}
