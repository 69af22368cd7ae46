//! Tracks the extents (contiguous byte ranges) of the [value log](crate::engine::value_log) that are in use. Each flush
//! writes one extent. Once redb has no pointer into an extent, it is freed and its space returns to the file system.
//!
//! Invariants:
//! - extents do not overlap (asserted);
//! - `live_bytes` counts the records that redb points to, and is updated in the same transaction as the pointers
//!   (asserted in `tree/audit.rs`);
//! - [deferred](crate::engine::tree::deferred) rows are not counted, so an extent is kept while any rows of its flush
//!   or of an earlier one are deferred (asserted in `tree/audit.rs`);
//! - a freed extent is reused only after its removal is durable and no view can read it (test
//!   `a_commit_is_atomic_and_durable`).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::{
    engine::{
        EngineError,
        numbers::{FlushNumber, TreeVersion},
        tree::backend::BLOCK_BYTES,
        value_log::{StoredValue, ValueLog},
    },
    probe::probe,
};

/// The redb table that maps each extent's offset to its length, its live bytes and its flush number.
pub const EXTENTS_TABLE: TableDefinition<u64, (u64, u64, u64)> = TableDefinition::new("extents");

struct Extent {
    bytes: u64,
    /// The total size in bytes of the records in this extent that a row in redb still points to. The other records are
    /// garbage.
    live_bytes: u64,
    /// The flush that wrote this extent, or the later flush that garbage-collected it by copying its live values
    /// elsewhere.
    last_touched_by_flush: FlushNumber,
    /// The first version of the B-tree that can point to values in this extent of the value log. Each flush creates a
    /// new version.
    first_tree_version: TreeVersion,
}

/// The extents of the value log: those in use, and those that are freed but not yet released.
#[derive(Default)]
pub struct Extents {
    in_use_by_offset: BTreeMap<u64, Extent>,
    /// The extents that are no longer in use, but whose space is not released yet because an older read view may still
    /// read them. Maps each extent's file offset to its length in bytes.
    freed_lengths_by_offset: BTreeMap<u64, u64>,
    /// The offsets of the extents whose rows in [`EXTENTS_TABLE`] are out of date.
    dirty_offsets: BTreeSet<u64>,
}

/// Rounds `bytes` up to a whole number of blocks.
fn round_up_to_blocks(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES as u64)
}

impl Extents {
    /// Loads the extents of a value log that is `length` bytes long. Also returns the offsets of the gaps between them,
    /// which the caller must [release](Self::release), because a crash may have left data there.
    pub fn open(transaction: &ReadTransaction, length: u64) -> Result<(Extents, Vec<u64>), redb::Error> {
        let mut extents = Extents::default();
        let mut end = 0;
        for row in transaction.open_table(EXTENTS_TABLE)?.iter()? {
            let (offset, (bytes, live_bytes, flush)) = row.map(|(offset, extent)| (offset.value(), extent.value()))?;
            extents.in_use_by_offset.insert(
                offset,
                Extent {
                    bytes,
                    live_bytes,
                    last_touched_by_flush: FlushNumber(flush),
                    first_tree_version: TreeVersion(0),
                },
            );
            if end < offset {
                extents.freed_lengths_by_offset.insert(end, offset - end);
            }
            end = offset + round_up_to_blocks(bytes);
        }
        if end < length {
            extents.freed_lengths_by_offset.insert(end, length - end);
        }
        let gaps = extents.freed_lengths_by_offset.keys().copied().collect();
        Ok((extents, gaps))
    }

    /// Returns the end of the last extent in use, which is the minimum length of the file.
    pub fn used_end_offset(&self) -> u64 {
        self.in_use_by_offset.last_key_value().map_or(0, |(offset, extent)| offset + extent.bytes)
    }

    /// Returns the highest flush number of any extent in use.
    pub fn last_flush(&self) -> FlushNumber {
        self.in_use_by_offset.values().map(|extent| extent.last_touched_by_flush).max().unwrap_or_default()
    }

    /// Returns the total size of all extents, and the size of their live records, in bytes.
    pub fn total_and_live_bytes(&self) -> (u64, u64) {
        self.in_use_by_offset
            .values()
            .fold((0, 0), |(all, live), extent| (all + extent.bytes, live + extent.live_bytes))
    }

    /// Returns the total size in bytes of the extents that belong to `flush` or a later flush.
    pub fn bytes_since_flush(&self, flush: FlushNumber) -> u64 {
        self.in_use_by_offset
            .values()
            .filter(|extent| extent.last_touched_by_flush >= flush)
            .map(|extent| extent.bytes)
            .sum()
    }

    /// Returns the offset of the first unused range with room for `bytes` bytes, which may be at the end of the file.
    pub fn find_free_offset(&self, bytes: u64) -> u64 {
        let used = self.in_use_by_offset.iter().map(|(offset, extent)| (*offset, extent.bytes));
        let mut occupied: Vec<_> =
            used.chain(self.freed_lengths_by_offset.iter().map(|(offset, bytes)| (*offset, *bytes))).collect();
        occupied.sort();
        let mut end = 0;
        for (offset, length) in occupied {
            if offset >= end + bytes {
                probe!(DiskSpace, "long values are written where others were");
                break;
            }
            end = offset + round_up_to_blocks(length);
        }
        end
    }

    /// Records a new extent, which the flush numbered `flush` has written from the byte offset `start` to `end`.
    /// `first_tree_version` is the first version of the B-tree that can point into it.
    pub fn add(&mut self, Range { start, end }: Range<u64>, flush: FlushNumber, first_tree_version: TreeVersion) {
        let used_end = self.in_use_by_offset.range(..end).next_back().map(|(offset, extent)| offset + extent.bytes);
        let free_end = self.freed_lengths_by_offset.range(..end).next_back().map(|(offset, bytes)| offset + bytes);
        assert!(used_end.max(free_end) <= Some(start), "the extent {start}..{end} overlaps another one");
        self.in_use_by_offset.insert(
            start,
            Extent { bytes: end - start, live_bytes: 0, last_touched_by_flush: flush, first_tree_version },
        );
        self.dirty_offsets.insert(start);
    }

    /// Returns the start offset of the used value log extent that contains the file offset `byte`, if there is one.
    pub fn start_of_extent_containing(&self, byte: u64) -> Option<u64> {
        let (offset, extent) = self.in_use_by_offset.range(..byte).next_back()?;
        (byte <= offset + extent.bytes).then_some(*offset)
    }

    /// Returns the length and the live bytes of each extent in use, by offset.
    pub fn extent_sizes_by_offset(&self) -> BTreeMap<u64, (u64, u64)> {
        self.in_use_by_offset.iter().map(|(offset, extent)| (*offset, (extent.bytes, extent.live_bytes))).collect()
    }

    /// Updates the live bytes of the extent that `row` points into. `sign` is 1 if the row was inserted into redb, and
    /// -1 if it was removed.
    pub fn update_live_bytes(&mut self, key: &[u8], row: &[u8], sign: i64) -> Result<(), EngineError> {
        let StoredValue::Pointer(pointer) = StoredValue::parse(row)? else { return Ok(()) };
        let unknown = || {
            EngineError::Disk(format!("no extent accounts for the value at byte {} of the value log", pointer.offset))
        };
        let (offset, extent) = self.in_use_by_offset.range_mut(..pointer.offset).next_back().ok_or_else(unknown)?;
        let live = extent.live_bytes.checked_add_signed(sign * pointer.record_bytes(key) as i64);
        extent.live_bytes = live.filter(|_| pointer.offset <= offset + extent.bytes).ok_or_else(unknown)?;
        self.dirty_offsets.insert(*offset);
        Ok(())
    }

    /// Selects value log extents for garbage collection, and returns their offsets and lengths, emptiest first. An
    /// extent qualifies if it predates the flush `before`, and at most the fraction `live_ratio_max` of its bytes is
    /// still live. The selected extents total at most about `bytes_max` bytes.
    pub fn gc_candidates(&self, before: FlushNumber, live_ratio_max: f64, bytes_max: u64) -> Vec<(u64, u64)> {
        let share_of = |extent: &Extent| extent.live_bytes as f64 / extent.bytes as f64;
        let is_sparse = |extent: &Extent| extent.live_bytes > 0 && share_of(extent) <= live_ratio_max;
        let old = self.in_use_by_offset.iter().filter(|(_, extent)| extent.last_touched_by_flush < before);
        let mut sparse: Vec<_> = old.filter(|(_, extent)| is_sparse(extent)).collect();
        sparse.sort_by(|(_, a), (_, b)| share_of(a).total_cmp(&share_of(b)));
        let mut sum = 0;
        let fits = |(_, bytes): &(u64, u64)| {
            sum += bytes;
            sum - bytes < bytes_max
        };
        sparse.into_iter().map(|(offset, extent)| (*offset, extent.bytes)).take_while(fits).collect()
    }

    /// Records that `flush` has copied the live values of the extent at `offset` elsewhere. The values still count as
    /// live in the old extent until their new pointers are merged into the B-tree, so this record keeps other flushes
    /// from collecting the extent again, even after a restart.
    pub fn mark_garbage_collected(&mut self, offset: u64, flush: FlushNumber) {
        if let Some(extent) = self.in_use_by_offset.get_mut(&offset) {
            extent.last_touched_by_flush = flush;
            self.dirty_offsets.insert(offset);
        }
    }

    /// Frees the value log extents that have no live records and were last touched by a flush earlier than `before`.
    /// Returns the offset of each freed extent, with the oldest version of the B-tree that may hold pointers into it.
    pub fn free_empty_extents(&mut self, before: FlushNumber) -> Vec<(u64, TreeVersion)> {
        let empty: Vec<_> = self
            .in_use_by_offset
            .extract_if(.., |_, extent| extent.live_bytes == 0 && extent.last_touched_by_flush < before)
            .collect();
        self.freed_lengths_by_offset.extend(empty.iter().map(|(offset, extent)| (*offset, extent.bytes)));
        self.dirty_offsets.extend(empty.iter().map(|(offset, _)| offset));
        empty.into_iter().map(|(offset, extent)| (offset, extent.first_tree_version)).collect()
    }

    /// Saves to redb the extents that have changed since the last save.
    pub fn save(&mut self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        let mut table = transaction.open_table(EXTENTS_TABLE)?;
        for offset in std::mem::take(&mut self.dirty_offsets) {
            match self.in_use_by_offset.get(&offset) {
                Some(extent) => {
                    table.insert(offset, (extent.bytes, extent.live_bytes, extent.last_touched_by_flush.0))?
                }
                None => table.remove(offset)?,
            };
        }
        Ok(())
    }

    /// Returns the space of the freed extent at `offset` to the file system.
    pub fn release(&mut self, offset: u64, values: &ValueLog) -> std::io::Result<()> {
        probe!(DiskSpace, "the space of long values returns to the disk");
        let bytes = self.freed_lengths_by_offset.remove(&offset).expect("the extent was freed");
        let last_free = self.freed_lengths_by_offset.last_key_value().map_or(0, |(offset, bytes)| offset + bytes);
        values.release_disk_space(offset..offset + round_up_to_blocks(bytes), self.used_end_offset().max(last_free))
    }
}
