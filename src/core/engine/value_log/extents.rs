//! The parts of the [file of long values](crate::engine::value_log) that are in use. Each flush writes one extent. It
//! is free when redb has no pointer in it any more, and then its space returns to the disk.
//!
//! Invariants:
//! - extents do not overlap (asserted);
//! - `live` counts the records that redb has pointers to, and changes in the same transaction as they do
//!   (asserted in `tree/audit.rs`);
//! - [deferred](crate::engine::tree::deferred) rows are not counted. So an extent stays while rows of its flush, or of
//!   an earlier one, are deferred (asserted in `tree/audit.rs`);
//! - a free extent is used again when that is durable, and no view that can see it is left
//!   (test `a_commit_is_atomic_and_durable`).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};

use crate::{
    engine::{
        EngineError,
        numbers::{FlushNumber, StateNumber},
        tree::backend::BLOCK_BYTES,
        value_log::{Stored, ValueLog},
    },
    probe::probe,
};

/// Bytes, live bytes and flush of each extent, by its offset.
pub const EXTENTS: TableDefinition<u64, (u64, u64, u64)> = TableDefinition::new("extents");

struct Extent {
    bytes: u64,
    /// Bytes of the records that redb has pointers to.
    live: u64,
    /// The number of the flush that wrote it, or that has written its live values again.
    flush: FlushNumber,
    /// The first state of the tree that can have pointers into it.
    first_state: StateNumber,
}

/// All extents.
#[derive(Default)]
pub struct Extents {
    used: BTreeMap<u64, Extent>,
    /// The bytes of free ones that a view may still read, by offset.
    free: BTreeMap<u64, u64>,
    /// Those that redb has another count of.
    changed: BTreeSet<u64>,
}

fn blocks(bytes: u64) -> u64 {
    bytes.next_multiple_of(BLOCK_BYTES as u64)
}

impl Extents {
    /// The extents of a file of `length` bytes. A crash may have left bytes between them, so all gaps are to be
    /// [released](Self::release).
    pub fn open(transaction: &ReadTransaction, length: u64) -> Result<(Extents, Vec<u64>), redb::Error> {
        let (mut extents, mut end) = (Extents::default(), 0);
        for row in transaction.open_table(EXTENTS)?.iter()? {
            let (offset, (bytes, live, flush)) = row.map(|(offset, extent)| (offset.value(), extent.value()))?;
            extents.used.insert(offset, Extent { bytes, live, flush: FlushNumber(flush), first_state: StateNumber(0) });
            extents.free.extend((end < offset).then(|| (end, offset - end)));
            end = offset + blocks(bytes);
        }
        extents.free.extend((end < length).then(|| (end, length - end)));
        let gaps = extents.free.keys().copied().collect();
        Ok((extents, gaps))
    }

    /// The least length of the file.
    pub fn end(&self) -> u64 {
        self.used.last_key_value().map_or(0, |(offset, extent)| offset + extent.bytes)
    }

    /// The number of the last flush that has one.
    pub fn last_flush(&self) -> FlushNumber {
        self.used.values().map(|extent| extent.flush).max().unwrap_or_default()
    }

    /// Bytes of all extents, and of their live records.
    pub fn bytes(&self) -> (u64, u64) {
        self.used.values().fold((0, 0), |(all, live), extent| (all + extent.bytes, live + extent.live))
    }

    /// Bytes of the extents of this flush and of later ones.
    pub fn bytes_since(&self, flush: FlushNumber) -> u64 {
        self.used.values().filter(|extent| extent.flush >= flush).map(|extent| extent.bytes).sum()
    }

    /// The offset of the first gap of so many bytes.
    pub fn find_gap(&self, bytes: u64) -> u64 {
        let used = self.used.iter().map(|(offset, extent)| (*offset, extent.bytes));
        let mut taken: Vec<_> = used.chain(self.free.iter().map(|(offset, bytes)| (*offset, *bytes))).collect();
        taken.sort();
        let mut end = 0;
        for (offset, length) in taken {
            if offset >= end + bytes {
                probe!(DiskSpace, "long values are written where others were");
                break;
            }
            end = offset + blocks(length);
        }
        end
    }

    /// `flush` has written an extent with these bytes of the file.
    pub fn add(&mut self, Range { start, end }: Range<u64>, flush: FlushNumber, first_state: StateNumber) {
        let used_end = self.used.range(..end).next_back().map(|(offset, extent)| offset + extent.bytes);
        let free_end = self.free.range(..end).next_back().map(|(offset, bytes)| offset + bytes);
        assert!(used_end.max(free_end) <= Some(start), "the extent {start}..{end} overlaps another one");
        self.used.insert(start, Extent { bytes: end - start, live: 0, flush, first_state });
        self.changed.insert(start);
    }

    /// The offset of the extent in use that has this byte.
    pub fn containing(&self, byte: u64) -> Option<u64> {
        let (offset, extent) = self.used.range(..byte).next_back()?;
        (byte <= offset + extent.bytes).then_some(*offset)
    }

    /// The bytes and the live bytes of each extent in use, by its offset.
    pub fn sizes(&self) -> BTreeMap<u64, (u64, u64)> {
        self.used.iter().map(|(offset, extent)| (*offset, (extent.bytes, extent.live))).collect()
    }

    /// redb has got (`sign` 1) or lost (-1) this row.
    pub fn count(&mut self, key: &[u8], row: &[u8], sign: i64) -> Result<(), EngineError> {
        let Stored::Pointer(pointer) = Stored::parse(row)? else { return Ok(()) };
        let unknown = || EngineError::Disk(format!("the long value at byte {} is not counted", pointer.offset));
        let (offset, extent) = self.used.range_mut(..pointer.offset).next_back().ok_or_else(unknown)?;
        let live = extent.live.checked_add_signed(sign * pointer.record_bytes(key) as i64);
        extent.live = live.filter(|_| pointer.offset <= offset + extent.bytes).ok_or_else(unknown)?;
        self.changed.insert(*offset);
        Ok(())
    }

    /// Offset and bytes of extents before the flush `before` whose live share is at most `share`, the emptiest first.
    /// They are about `bytes_max` together.
    pub fn sparse(&self, before: FlushNumber, share: f64, bytes_max: u64) -> Vec<(u64, u64)> {
        let share_of = |extent: &Extent| extent.live as f64 / extent.bytes as f64;
        let is_sparse = |extent: &Extent| extent.live > 0 && share_of(extent) <= share;
        let old = self.used.iter().filter(|(_, extent)| extent.flush < before);
        let mut sparse: Vec<_> = old.filter(|(_, extent)| is_sparse(extent)).collect();
        sparse.sort_by(|(_, a), (_, b)| share_of(a).total_cmp(&share_of(b)));
        let mut sum = 0;
        let fits = |(_, bytes): &(u64, u64)| {
            sum += bytes;
            sum - bytes < bytes_max
        };
        sparse.into_iter().map(|(offset, extent)| (*offset, extent.bytes)).take_while(fits).collect()
    }

    /// `flush` has written the live values of this extent again. They count here while their new rows are deferred, so
    /// no flush collects it again meanwhile, not even after a start.
    pub fn set_collected(&mut self, offset: u64, flush: FlushNumber) {
        if let Some(extent) = self.used.get_mut(&offset) {
            extent.flush = flush;
            self.changed.insert(offset);
        }
    }

    /// Frees the empty extents of flushes before `before`, and gives their offsets and first states.
    pub fn free_empty(&mut self, before: FlushNumber) -> Vec<(u64, StateNumber)> {
        let empty: Vec<_> = self.used.extract_if(.., |_, extent| extent.live == 0 && extent.flush < before).collect();
        self.free.extend(empty.iter().map(|(offset, extent)| (*offset, extent.bytes)));
        self.changed.extend(empty.iter().map(|(offset, _)| offset));
        empty.into_iter().map(|(offset, extent)| (offset, extent.first_state)).collect()
    }

    /// Writes the changes since the last call.
    pub fn save(&mut self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        let mut table = transaction.open_table(EXTENTS)?;
        for offset in std::mem::take(&mut self.changed) {
            match self.used.get(&offset) {
                Some(extent) => table.insert(offset, (extent.bytes, extent.live, extent.flush.0))?,
                None => table.remove(offset)?,
            };
        }
        Ok(())
    }

    /// Gives the space of a free extent back to the disk.
    pub fn release(&mut self, offset: u64, values: &ValueLog) -> std::io::Result<()> {
        probe!(DiskSpace, "the space of long values returns to the disk");
        let bytes = self.free.remove(&offset).expect("it is free");
        let last_free = self.free.last_key_value().map_or(0, |(offset, bytes)| offset + bytes);
        values.release(offset..offset + blocks(bytes), self.end().max(last_free))
    }
}
