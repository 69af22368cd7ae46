//! Removes compacted log rows, and the staged parts of failed commit attempts. The trimmer runs concurrently with the
//! applier, so writes never wait for it.
//!
//! Invariants:
//! - a log row is removed only if it lies below both the applied and the compacted revision. The events of the
//!   compacted revision itself are kept (test `a_compaction_spares_the_log_that_is_not_applied`);
//! - a sequencer scans an already trimmed shard at most once (test `a_compaction_costs_what_it_removes`).

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    log,
    probe::probe,
    types::KeyRange,
    wire::Edit,
};

use super::{
    fence::KEYS,
    progress::{Abandoned, Progress},
};
use crate::{
    format::{Cause, Error, rows::Head},
    host::Scan,
    mvcc::Mirror,
};

/// The number of rows removed by the first transaction. It is small because a key scan does not reveal row sizes, and
/// the transaction may have to read rows of several megabytes.
const FIRST_REMOVAL_ROWS: usize = 8;
/// The delay before a failed read or removal is retried.
const PAUSE: Duration = Duration::from_millis(200);
/// How long log rows are kept after their compaction, so that watchers that are keeping up still receive their events.
const TRIM_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Trimmer<'a> {
    mirror: &'a Mirror,
    progress: &'a Progress,
    /// The id of the sequencer that this trimmer belongs to.
    name: u64,
    /// The revision before which all staged parts have been removed.
    first_parts: i64,
    /// The number of rows to remove in the next transaction. It doubles after a fast removal, and shrinks after a slow
    /// or failed one.
    removal_rows: usize,
}

impl<'a> Trimmer<'a> {
    pub fn new(mirror: &'a Mirror, name: u64, progress: &'a Progress) -> Trimmer<'a> {
        Trimmer { mirror, progress, name, first_parts: 0, removal_rows: FIRST_REMOVAL_ROWS.min(KEYS.get()) }
    }

    /// Trims the log until the sequencer exits and drops this future.
    pub async fn run(mut self) -> Infallible {
        let rows = &self.mirror.rows;
        loop {
            while let Some(Abandoned { revision, commits }) = self.progress.abandoned() {
                self.remove(rows.part(revision, 0, 0), rows.part(revision, commits, 0)).await;
                self.progress.forget_abandoned();
            }
            match self.progress.next_trim() {
                Some(bound) => self.trim(bound).await,
                None => self.progress.until_garbage().await,
            }
        }
    }

    /// Removes the log rows and staged parts before the revision `bound`.
    async fn trim(&mut self, bound: i64) {
        let rows = &self.mirror.rows;
        self.mirror.host().sleep(TRIM_DELAY).await;
        self.remove(rows.log(self.progress.trimmed()), rows.log(bound)).await;
        let first_parts = self.first_parts_kept(bound, &self.progress.head()).await.max(self.first_parts);
        self.remove(rows.part(self.first_parts, 0, 0), rows.part(first_parts, 0, 0)).await;
        self.first_parts = first_parts;
        self.progress.note_trimmed(bound);
    }

    /// Returns the lowest revision whose staged parts must be kept when trimming to `bound`. Parts are keyed by the
    /// revision that precedes their log row.
    async fn first_parts_kept(&self, bound: i64, head: &Head) -> i64 {
        loop {
            match self.mirror.log(bound - 1, head).await {
                Ok(batches) => return batches[0].row.after,
                // An imported keyspace has no log row for this revision.
                Err(why) if why.is(Cause::Compacted) => return bound - 1,
                Err(why) => self.pause(why).await,
            }
        }
    }

    /// Removes all rows from `start` to `end`, retrying until it succeeds.
    async fn remove(&mut self, mut start: Bytes, end: Bytes) {
        while start < end {
            match self.remove_page(KeyRange { start: start.to_vec(), end: end.to_vec() }).await {
                Ok(Some(next)) => start = next,
                Ok(None) => return,
                Err(why) => self.pause(why).await,
            }
        }
    }

    /// Removes the first rows of `range` that lie in one shard. Returns the key at which to continue, if more rows may
    /// follow.
    async fn remove_page(&mut self, range: KeyRange) -> Result<Option<Bytes>, Error> {
        let (host, storage) = (self.mirror.host(), self.mirror.storage());
        let (rows, next) = storage.scan(Scan::keys(range, self.removal_rows, self.mirror.limits().part_bytes)).await?;
        let mut removals = Vec::from_iter(rows.into_iter().map(|(key, _)| (key, Edit::Remove)));
        let Some(first_shard) = storage.by_shard(&removals).first().cloned() else { return Ok(next) };
        let next = removals.drain(first_shard.end..).next().map(|(key, _)| key).or(next);
        probe!(Etcd, "an etcd applier removes history");
        buggify!(AnyEnv, Etcd, "etcd-compaction-late");
        let (began, rows) = (host.now(), removals.len());
        let removed = self.mirror.write_as(self.name, removals).await;
        let is_quick = removed.is_ok() && host.now().since(began) < self.mirror.limits().deadline / 4;
        self.removal_rows = if is_quick { self.removal_rows.max(2 * rows).min(KEYS.get()) } else { rows.div_ceil(4) };
        removed.map(|()| next)
    }

    async fn pause(&self, why: Error) {
        if !why.is(Cause::Deposed) {
            log::warn!(keyspace = self.mirror.name, %why, "the history of an etcd keyspace is not removed yet");
        }
        self.mirror.host().sleep(PAUSE).await;
    }
}
