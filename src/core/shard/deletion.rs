//! Deletes a range of keys with one command. The machine remembers the range and its revision, and from then on no
//! request finds a value there that is not newer. Further commands sweep these rows in slices.
//!
//! Invariants:
//! - the sums count the rows as they are, swept or not;
//! - a command sweeps a row before it reads it. So a locked key has no deleted value, given that none in the range was
//!   locked at the deletion. The leader sees to that: it knows the log that its command follows.

use bytes::Bytes;

use super::{Head, KvMachine, Reply, Row, kv::Stored, tail::Deleted};
use crate::{
    engine::{Batch, EngineError, Glimpse, Table},
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Cause, KeyRange},
    wire::{Changed, Happened},
};

/// Deleted ranges that a machine remembers. Its row is written in each turn, so it must stay small.
const RANGES_MAX: Threshold<usize> = threshold!("unswept-ranges", 16);
/// A sweep ends after so many rows, or bytes of rows.
const SLICE: (Threshold<usize>, usize) = (threshold!("sweep-rows", 2048), 1 << 20);
/// The same for the deletion itself. A small range needs no further command.
const FIRST_SLICE: (Threshold<usize>, usize) = (threshold!("first-sweep-rows", 4), 16 << 10);

impl KvMachine {
    /// No value of `key` up to this version exists any more.
    #[inline]
    fn deleted_up_to(&self, key: &[u8]) -> Option<u64> {
        let deleted = self.tail.as_ref()?.deleted.iter().rev().find(|deleted| deleted.range.contains(key))?;
        planted!(SweepNewer, return Some(u64::MAX));
        Some(deleted.revision)
    }

    /// Whether this row of `key` has a value that no request may find.
    #[inline]
    pub(crate) fn is_deleted(&self, key: &[u8], row: &Row) -> bool {
        self.deleted_at(key, row).is_some()
    }

    /// The revision of the deletion that has removed the value of this row.
    #[inline]
    pub(super) fn deleted_at(&self, key: &[u8], row: &Row) -> Option<u64> {
        self.deleted_up_to(key).filter(|last| row.content.as_ref().is_some_and(|content| content.version <= *last))
    }

    /// Before a command reads the row of `key`.
    #[inline]
    pub(super) fn sweep_key(&mut self, key: &[u8], batch: &mut Batch) -> Result<(), EngineError> {
        planted!(WriteOverDeleted, return Ok(()));
        if self.deleted_up_to(key).is_none() {
            return Ok(());
        }
        probe!(RangeDeletions, "a command meets a key of a deleted range that is not swept yet");
        let row = batch.glimpse(Table::Data, key)?;
        row.map_or(Ok(()), |row| self.sweep_row(Bytes::copy_from_slice(key), row, batch))
    }

    fn sweep_row(&mut self, key: Bytes, glimpse: Glimpse, batch: &mut Batch) -> Result<(), EngineError> {
        let Head { row, sums, bytes } = Head::new(&key, glimpse, || batch.get(Table::Data, &key))?;
        self.bytes_read += bytes as u64;
        if let Some(revision) = self.deleted_at(&key, &row) {
            self.removals.add(&key, revision);
            let before = Stored::with_sums(sums, row.content.as_ref());
            self.replace(key, before, &Row { content: None, ..row }, Cause::Sweep, batch);
        }
        Ok(())
    }

    /// Deletes the keys of `range` that the shard has.
    pub(super) fn delete_range(
        &mut self,
        epoch_version: u64,
        range: &KeyRange,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let own = range.shared_with(&self.shard.range).filter(|_| self.is_current(epoch_version, &range.start));
        let Some(range) = own else { return Ok(Reply::StaleEpoch(self.shard.clone())) };
        let deleted = &mut self.tail_mut().deleted;
        if deleted.iter().filter(|earlier| !range.covers(&earlier.range)).count() >= RANGES_MAX.get() {
            return Ok(Reply::Later(format!("the rows of {} deleted ranges are not swept yet", RANGES_MAX.get())));
        }
        deleted.retain(|earlier| !range.covers(&earlier.range));
        self.revision += 1;
        let (revision, end) = (self.revision, Bytes::from(range.end.clone()));
        self.tail_mut().deleted.push(Deleted { range: range.clone(), revision });
        self.news.push(Changed {
            revision,
            key: range.start.clone().into(),
            happened: Happened::DeleteRange(end.clone()),
        });
        self.deleted_range = Some(range);
        self.sweep_last(FIRST_SLICE, batch)?;
        Ok(Reply::Deleted { is_at_boundary: end == self.shard.range.end, end })
    }

    /// Sweeps a slice of the deleted rows.
    pub(super) fn sweep(&mut self, batch: &mut Batch) -> Result<Reply, EngineError> {
        probe!(RangeDeletions, self.has_deleted_ranges(), "the rows of a deleted range are swept in slices");
        self.sweep_last(SLICE, batch).map(|()| Reply::Done)
    }

    fn sweep_last(
        &mut self,
        (rows_max, bytes_max): (Threshold<usize>, usize),
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some(Deleted { range, .. }) = self.tail.as_ref().and_then(|tail| tail.deleted.last()) else {
            return Ok(());
        };
        let (rows_max, mut rows, mut bytes, mut next) = (rows_max.get(), Vec::new(), 0, None);
        for row in batch.scan_glimpses(Table::Data, &range.start, &range.end)? {
            let (key, row) = row?;
            if rows.len() == rows_max || bytes >= bytes_max {
                next = Some(key);
                break;
            }
            bytes += key.len() + row.bytes();
            rows.push((key, row));
        }
        rows.into_iter().try_for_each(|(key, row)| self.sweep_row(key.into(), row, batch))?;
        let deleted = &mut self.tail_mut().deleted;
        let last = deleted.pop().expect("looked at just now");
        deleted.extend(next.map(|start| Deleted { range: KeyRange { start, ..last.range }, ..last }));
        Ok(())
    }
}
