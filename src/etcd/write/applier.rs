//! Pass the log into the current rows and attachments, and removes the history that is compacted.
//!
//! Invariants:
//! - each write passes a [`Fence`]. A mark alone would not keep a predecessor's late write from overwriting a newer row
//!   (test `a_late_write_of_an_applier_changes_no_row`);
//! - the mark rises only after all its rows are written, and a successor begins at the mark of the head. It may write
//!   older contents into a row then, which readers correct by the log (asserted in `progress.rs`);
//! - a log row goes only below both the mark and the compacted revision, whose own events stay
//!   (test `a_compaction_spares_the_log_that_is_not_applied`).

use std::{convert::Infallible, mem, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    log,
    probe::probe,
    types::{Instant, KeyRange},
    wire::Edit,
};

use super::{
    fence::{Fence, KEYS, Pass},
    progress::{Abandoned, Progress},
    writer::Writer,
};
use crate::{
    format::{
        Cause, Error,
        proto::Event,
        rows::{Head, current_value},
    },
    host::{Scan, Space},
    mvcc::Mirror,
};

/// Rows of the first removal. A scan for keys does not show that a row has megabytes, which a transaction may have to read.
const FIRST_REMOVAL_ROWS: usize = 8;
/// Commits are gathered for so long, so that a transaction has many rows and a busy key is written once.
const GATHER: Duration = Duration::from_millis(100);
/// The pause after a failure.
const PAUSE: Duration = Duration::from_millis(200);
/// History stays for so long after its compaction, so that watchers who were keeping up still get it.
const TRIM_DELAY: Duration = Duration::from_secs(3);

pub(crate) struct Applier<'a> {
    writer: &'a Writer,
    mirror: &'a Mirror,
    progress: &'a Progress,
    name: u64,
    fence: Fence<'a>,
    /// The history before this revision is gone.
    trimmed: i64,
    /// The history before this revision may go from this time on.
    trim_next: Option<(i64, Instant)>,
    /// The space that the present pass over the log may take.
    space: Space,
    /// Whether a full disk has refused the last pass.
    lacks_space: bool,
    /// Rows of the next removal. It doubles after a quick one, and falls back after a slow or failed one.
    removal_rows: usize,
}

impl<'a> Applier<'a> {
    pub fn new(writer: &'a Writer, head: &Head, progress: &'a Progress) -> Applier<'a> {
        let name = head.sequencer;
        let space = Space::Free;
        let removal_rows = FIRST_REMOVAL_ROWS.min(KEYS.get());
        Applier {
            writer,
            mirror: &writer.mirror,
            progress,
            name,
            lacks_space: false,
            fence: Fence::new(&writer.mirror, name),
            trimmed: 1,
            trim_next: None,
            space,
            removal_rows,
        }
    }

    /// Works until its sequencer ends.
    pub async fn run(mut self) -> Infallible {
        let host = self.mirror.host();
        loop {
            buggify!(AnyEnv, Etcd, "etcd-applier-late");
            match self.work().await {
                Ok(true) => {}
                Ok(false) if self.lacks_space => host.sleep(PAUSE).await,
                Ok(false) => {
                    host.within(TRIM_DELAY, self.progress.next_commit()).await;
                    host.within(GATHER, self.progress.hurry()).await;
                }
                Err(why) => {
                    if !why.is(Cause::Deposed) {
                        log::warn!(keyspace = self.mirror.name, %why, "the log of an etcd keyspace is not applied yet");
                    }
                    host.sleep(PAUSE).await;
                }
            }
        }
    }

    /// Applies a part of the log, and removes one page of old rows. Whether there may be more of either.
    async fn work(&mut self) -> Result<bool, Error> {
        let head = self.progress.head();
        let mut has_more = false;
        if self.progress.applied() < head.revision {
            // The backlog could take more than half of the reserve, below which even a compaction is refused. So it waits
            // until all other history is gone that may go, and then takes the reserve only if more of it may go.
            let frees_space = head.compacted > self.progress.applied() && self.trimmed >= self.progress.applied();
            self.space = if frees_space { Space::Reserve } else { Space::Free };
            let applied = self.apply(&head).await;
            self.lacks_space = applied.as_ref().is_err_and(|why| why.is(Cause::NoSpace));
            self.writer.life().note_applier(self.lacks_space);
            match applied {
                Ok(revision) => {
                    self.progress.advance(revision);
                    has_more = revision < head.revision;
                }
                Err(why) if why.is(Cause::NoSpace) => {}
                Err(why) => return Err(why),
            }
            self.writer.wake_sequencer();
        }
        Ok(self.remove_abandoned().await? || self.trim(&head).await? || has_more)
    }

    /// One pass, whose last revision it gives. It takes half of the lag at most, so that writes go on meanwhile.
    async fn apply(&mut self, head: &Head) -> Result<i64, Error> {
        let mut writes = Pass::default();
        let mut done = self.progress.applied();
        let last = self.progress.end_of_pass().min(head.revision);
        while done < last {
            let batches = self.mirror.log(done, head).await?;
            for batch in batches.iter().take_while(|batch| batch.row.after < last) {
                for number in 0..batch.row.parts.len() {
                    let part = self.mirror.part(batch, number).await?;
                    self.add(&mut writes, &part.row.events).await?;
                }
                self.add(&mut writes, &batch.row.events).await?;
                done = batch.row.last;
            }
        }
        self.fence.write(writes, self.space).await?;
        Ok(done)
    }

    async fn add(&mut self, writes: &mut Pass, events: &[Event]) -> Result<(), Error> {
        let rows = &self.mirror.rows;
        let bytes_max = self.progress.pass_bytes().max(self.mirror.limits().part_bytes);
        for event in events {
            let key = &event.subject().key;
            let old_lease = event.prev_kv.as_ref().map_or(0, |kv| kv.lease);
            let lease = event.after().map_or(0, |kv| kv.lease);
            // A predecessor may have written any attachment of these events, so none is left out as short-lived.
            if old_lease != lease && old_lease != 0 {
                writes.insert(rows.attachment(old_lease, key), Edit::Remove, 0);
            }
            if old_lease != lease && lease != 0 {
                writes.insert(rows.attachment(lease, key), Edit::Put(Bytes::new()), 0);
            }
            let edit = event.after().map_or(Edit::Remove, |kv| Edit::Put(current_value(kv)));
            writes.insert(rows.current(key), edit, event.prev_kv.as_ref().map_or(0, |kv| kv.value.len()));
            if writes.bytes() >= bytes_max {
                self.fence.write(mem::take(writes), self.space).await?;
            }
        }
        Ok(())
    }

    async fn remove_abandoned(&mut self) -> Result<bool, Error> {
        let rows = &self.mirror.rows;
        let of_parts =
            |parts: Abandoned| (rows.part(parts.revision, 0, 0), rows.part(parts.revision, parts.commits, 0));
        let Some((start, end)) = self.progress.abandoned().map(of_parts) else { return Ok(false) };
        if !self.remove_page(start, end).await? {
            self.progress.forget_abandoned();
        }
        Ok(true)
    }

    async fn trim(&mut self, head: &Head) -> Result<bool, Error> {
        // The mark of the head counts, since a successor and other nodes begin there.
        let (bound, now) = (head.compacted.min(head.applied), self.mirror.host().now());
        if bound > self.trimmed {
            self.trim_next.get_or_insert((bound, now + TRIM_DELAY));
        }
        let Some((bound, _)) = self.trim_next.filter(|(_, time)| *time <= now) else { return Ok(false) };
        let rows = &self.mirror.rows;
        if self.remove_page(rows.log(0), rows.log(bound)).await? {
            return Ok(true);
        }
        // The parts of the first row that stays have the revision before that row. An import has no such row.
        let first_kept = match self.mirror.log(bound - 1, head).await {
            Ok(batches) => batches[0].row.after,
            Err(why) if why.is(Cause::Compacted) => bound - 1,
            Err(why) => return Err(why),
        };
        if !self.remove_page(rows.part(0, 0, 0), rows.part(first_kept, 0, 0)).await? {
            (self.trimmed, self.trim_next) = (bound, None);
        }
        Ok(true)
    }

    /// Removes the first rows of a range, all in one shard. Whether there may be more.
    async fn remove_page(&mut self, start: Bytes, end: Bytes) -> Result<bool, Error> {
        let (host, range) = (self.mirror.host(), KeyRange { start: start.into(), end: end.into() });
        let storage = self.mirror.storage();
        let (rows, next) = storage.scan(Scan::keys(range, self.removal_rows, self.mirror.limits().part_bytes)).await?;
        let mut removals = Vec::from_iter(rows.into_iter().map(|(key, _)| (key, Edit::Remove)));
        let Some(first_shard) = storage.by_shard(&removals).first().cloned() else { return Ok(next.is_some()) };
        let has_more = next.is_some() || first_shard.end < removals.len();
        removals.truncate(first_shard.end);
        probe!(Etcd, "an etcd applier removes history");
        buggify!(AnyEnv, Etcd, "etcd-compaction-late");
        let (began, rows) = (host.now(), removals.len());
        let removed = self.mirror.write_as(self.name, removals).await;
        let is_quick = removed.is_ok() && host.now().since(began) < self.mirror.limits().deadline / 4;
        self.removal_rows = if is_quick { self.removal_rows.max(2 * rows).min(KEYS.get()) } else { rows.div_ceil(4) };
        removed.map(|()| has_more)
    }
}
