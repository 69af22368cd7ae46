//! Deletes a key range with one command. The state machine records a range tombstone with the current revision, which
//! hides all values in the range that are not newer. Later commands *sweep* the hidden rows, removing them in batches.
//!
//! Invariants:
//! - the shard stats count the rows that are stored, including hidden rows that are not swept yet;
//! - a command sweeps a row before reading it. A locked key therefore never has a hidden value, provided that no key in
//!   the range was locked at the deletion. The leader ensures this, since it knows the log that precedes its command.

use bytes::Bytes;

use super::{KvMachine, Reply, Row, RowHeader, kv::RowSummary, range_state::RangeTombstone};
use crate::{
    engine::{Batch, EngineError, RowPreview, Table},
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, RowChangeCause},
    wire::{ChangeEvent, ChangeKind},
};

/// The maximum number of range tombstones in a shard. They are stored in the state machine's metadata row, which is
/// rewritten whenever entries are applied and must stay small.
const RANGE_TOMBSTONES_MAX: Threshold<usize> = threshold!("unswept-ranges", 16);
/// The maximum number of rows, and of bytes, that one `SweepTombstones` command processes.
const TOMBSTONE_SWEEP_LIMITS: (Threshold<usize>, usize) = (threshold!("sweep-rows", 2048), 1 << 20);
/// The row and byte limits for the deleted rows that `DeleteRange` itself removes, so that a small range needs no
/// `SweepTombstones` command.
const DELETE_RANGE_SWEEP_LIMITS: (Threshold<usize>, usize) = (threshold!("first-sweep-rows", 4), 16 << 10);

impl KvMachine {
    /// Returns the revision of the latest range tombstone that covers `key`. All versions up to it are deleted.
    #[inline]
    fn tombstone_revision(&self, key: &[u8]) -> Option<u64> {
        let tombstones = &self.merge_and_tombstone_state.as_ref()?.tombstones;
        tombstones.iter().rev().find(|tombstone| tombstone.range.contains(key)).map(|tombstone| tombstone.revision)
    }

    /// Returns whether a range tombstone hides the value in this row of `key`.
    #[inline]
    pub(crate) fn is_deleted(&self, key: &[u8], row: &Row) -> bool {
        self.range_deletion_revision(key, row).is_some()
    }

    /// Returns the revision of the range tombstone that hides the value in this row, if any.
    #[inline]
    pub(super) fn range_deletion_revision(&self, key: &[u8], row: &Row) -> Option<u64> {
        self.tombstone_revision(key).filter(|last| row.content.as_ref().is_some_and(|content| content.version <= *last))
    }

    /// Removes the value of `key` if a range tombstone hides it. Commands call this before they read a row.
    #[inline]
    pub(super) fn remove_if_range_deleted(&mut self, key: &[u8], batch: &mut Batch) -> Result<(), EngineError> {
        if self.tombstone_revision(key).is_none() {
            return Ok(());
        }
        probe!(RangeDeletions, "a command meets a key of a deleted range that is not swept yet");
        let row = batch.get_preview(Table::Data, key)?;
        row.map_or(Ok(()), |row| self.sweep_row(Bytes::copy_from_slice(key), row, batch))
    }

    fn sweep_row(&mut self, key: Bytes, preview: RowPreview, batch: &mut Batch) -> Result<(), EngineError> {
        let RowHeader { row_without_value: row, stats_contribution: stats, encoded_row_bytes } =
            RowHeader::new(&key, preview, || batch.get(Table::Data, &key))?;
        self.bytes_read += encoded_row_bytes as u64;
        if let Some(revision) = self.range_deletion_revision(&key, &row) {
            self.recent_key_removals.add(&key, revision);
            let before = RowSummary::from_known_stats(stats, row.content.as_ref());
            self.replace_row(key, before, &Row { content: None, ..row }, RowChangeCause::RangeTombstoneSweep, batch);
        }
        Ok(())
    }

    /// Applies `DeleteRange` to the part of `range` that lies within this shard.
    pub(super) fn delete_range(
        &mut self,
        epoch_version: u64,
        range: &KeyRange,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let own = range.intersection(&self.shard.range).filter(|_| self.accepts_write(epoch_version, &range.start));
        let Some(range) = own else { return Ok(Reply::StaleEpoch(self.shard.clone())) };
        let tombstones = &mut self.merge_and_tombstone_state_mut().tombstones;
        if tombstones.iter().filter(|earlier| !range.covers(&earlier.range)).count() >= RANGE_TOMBSTONES_MAX.get() {
            return Ok(Reply::RetryLater(format!(
                "the rows of {} deleted ranges are not swept yet",
                RANGE_TOMBSTONES_MAX.get()
            )));
        }
        tombstones.retain(|earlier| !range.covers(&earlier.range));
        self.revision += 1;
        let revision = self.revision;
        let end = Bytes::from(range.end.clone());
        self.merge_and_tombstone_state_mut().tombstones.push(RangeTombstone { range: range.clone(), revision });
        self.watch_events.push(ChangeEvent {
            revision,
            key: range.start.clone().into(),
            kind: ChangeKind::DeleteRange(end.clone()),
        });
        self.deleted_range = Some(range);
        self.sweep_newest_tombstone(DELETE_RANGE_SWEEP_LIMITS, batch)?;
        Ok(Reply::RangeDeleted { is_at_boundary: end == self.shard.range.end, end })
    }

    /// Applies `SweepTombstones`: removes the next batch of rows that a range tombstone hides.
    pub(super) fn sweep_range_tombstone(&mut self, batch: &mut Batch) -> Result<Reply, EngineError> {
        probe!(RangeDeletions, self.has_deleted_ranges(), "the rows of a deleted range are swept in slices");
        self.sweep_newest_tombstone(TOMBSTONE_SWEEP_LIMITS, batch).map(|()| Reply::Done)
    }

    /// Physically deletes up to `rows_max` rows, or about `bytes_max` bytes, in the range of the newest range
    /// tombstone. Then shrinks the tombstone to the part that is left, or drops it if none is.
    fn sweep_newest_tombstone(
        &mut self,
        (rows_max, bytes_max): (Threshold<usize>, usize),
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let Some(RangeTombstone { range, .. }) =
            self.merge_and_tombstone_state.as_ref().and_then(|state| state.tombstones.last())
        else {
            return Ok(());
        };
        let rows_max = rows_max.get();
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for row in batch.scan_previews(Table::Data, &range.start, &range.end)? {
            let (key, row) = row?;
            if rows.len() == rows_max || bytes >= bytes_max {
                next = Some(key);
                break;
            }
            bytes += key.len() + row.full_row_bytes();
            rows.push((key, row));
        }
        rows.into_iter().try_for_each(|(key, row)| self.sweep_row(key.into(), row, batch))?;
        let tombstones = &mut self.merge_and_tombstone_state_mut().tombstones;
        let last = tombstones.pop().expect("checked above");
        tombstones.extend(next.map(|start| RangeTombstone { range: KeyRange { start, ..last.range }, ..last }));
        Ok(())
    }
}
