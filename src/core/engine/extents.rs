//! The parts of the [file of long values](super::values) that are in use. Each flush writes one extent. It is free when
//! redb has no place in it any more, and then its space returns to the disk.
//!
//! Invariants:
//! - `live` counts the records that redb has places of, and changes in the same transaction as they do;
//! - [deferred](super::deferred) rows are not counted. So an extent stays while rows of its flush, or of an earlier
//!   one, are deferred;
//! - a free extent is used again when that is durable, and no view that can see it is left.

use std::collections::{BTreeMap, BTreeSet};

use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};

use super::{
    EngineError,
    backend::BLOCK_BYTES,
    values::{Stored, Values},
};
use crate::probe::probe;

/// Bytes, live bytes and flush of each extent, by its offset.
pub(super) const EXTENTS: TableDefinition<u64, (u64, u64, u64)> = TableDefinition::new("extents");

struct Extent {
    bytes: u64,
    /// Bytes of the records that redb has places of.
    live: u64,
    /// The number of the flush that wrote it, or that has written its live values again.
    flush: u64,
    /// The number of the first [state](super::tree::Tree::next_state) that can have places in it.
    first_state: u64,
}

/// All extents.
#[derive(Default)]
pub(super) struct Extents {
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
            extents.used.insert(offset, Extent { bytes, live, flush, first_state: 0 });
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
    pub fn last_flush(&self) -> u64 {
        self.used.values().map(|extent| extent.flush).max().unwrap_or(0)
    }

    /// Bytes of all extents, and of their live records.
    pub fn bytes(&self) -> (u64, u64) {
        self.used.values().fold((0, 0), |(all, live), extent| (all + extent.bytes, live + extent.live))
    }

    /// Bytes of the extents of this flush and of later ones.
    pub fn bytes_since(&self, flush: u64) -> u64 {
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

    /// A flush has written an extent.
    pub fn add(&mut self, offset: u64, bytes: u64, flush: u64, first_state: u64) {
        self.used.insert(offset, Extent { bytes, live: 0, flush, first_state });
        self.changed.insert(offset);
    }

    /// redb has got (`sign` 1) or lost (-1) this row.
    pub fn count(&mut self, key: &[u8], row: &[u8], sign: i64) -> Result<(), EngineError> {
        let Stored::Place(place) = Stored::parse(row)? else { return Ok(()) };
        let unknown = || EngineError::Disk(format!("the long value at byte {} is not counted", place.offset));
        let (offset, extent) = self.used.range_mut(..place.offset).next_back().ok_or_else(unknown)?;
        let live = extent.live.checked_add_signed(sign * place.record_bytes(key) as i64);
        extent.live = live.filter(|_| place.offset <= offset + extent.bytes).ok_or_else(unknown)?;
        self.changed.insert(*offset);
        Ok(())
    }

    /// Offset and bytes of extents before the flush `before` whose live share is at most `share`, the emptiest first.
    /// They are about `bytes_max` together.
    pub fn sparse(&self, before: u64, share: f64, bytes_max: u64) -> Vec<(u64, u64)> {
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
    pub fn set_collected(&mut self, offset: u64, flush: u64) {
        if let Some(extent) = self.used.get_mut(&offset) {
            extent.flush = flush;
            self.changed.insert(offset);
        }
    }

    /// Frees the empty extents of flushes before `before`, and gives their offsets and first states.
    pub fn free_empty(&mut self, before: u64) -> Vec<(u64, u64)> {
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
                Some(extent) => table.insert(offset, (extent.bytes, extent.live, extent.flush))?,
                None => table.remove(offset)?,
            };
        }
        Ok(())
    }

    /// Gives the space of a free extent back to the disk.
    pub fn release(&mut self, offset: u64, values: &Values) -> std::io::Result<()> {
        probe!(DiskSpace, "the space of long values returns to the disk");
        let bytes = self.free.remove(&offset).expect("it is free");
        let last_free = self.free.last_key_value().map_or(0, |(offset, bytes)| offset + bytes);
        values.release(offset..offset + blocks(bytes), self.end().max(last_free))
    }
}
