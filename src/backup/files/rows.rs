//! Iterates over the keys of a backup in ascending order. The keys of an increment are merged from all backups in its
//! chain, with one record of each backup in memory.

use matrixkv_base::types::KeyRange;
use matrixkv_client::row_format::unescape;
use matrixkv_etcd::rows::{RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START};

use super::{
    pairs::{Entry, Pairs},
    parts::{self, Backup},
    records::{Put, Record, Records},
};
use crate::{Error, Result};

/// The total size of the read buffers. The backups of a chain share this budget, so a longer chain needs no more
/// memory.
const READ_AHEAD_BYTES: usize = 2 << 20;
/// The approximate size of a batch.
const BATCH_BYTES: usize = 32 << 20;
/// The overhead charged for each row of a batch, in addition to its key and value.
const ROW_BYTES: usize = 100;

/// A cursor over one backup of a chain.
struct Level<'a> {
    backup: &'a Backup,
    next_file: usize,
    /// This level's share of [`READ_AHEAD_BYTES`].
    piece_bytes: usize,
    /// The file that is being read.
    records: Option<Records<'a>>,
    /// The next record with its key, if it has been read.
    head: Option<(Vec<u8>, Record<'a>)>,
    /// The value of the last [`AGED`](super::pairs::AGED) line.
    aged: i64,
    /// The range of the last [`CLEARED`](super::pairs::CLEARED) line.
    cleared: Option<KeyRange>,
}

/// A cursor over the merged keys of a backup and its bases.
pub(crate) struct Rows<'a> {
    /// The chain has a level for each of its backups, starting with the full backup.
    levels: Vec<Level<'a>>,
    /// The stamp of the last backup. The TTLs of all levels are aged to the time of that backup.
    stamp: Option<u64>,
    /// The keys before this one are skipped.
    from: Vec<u8>,
    /// A row that has been merged, but not returned yet.
    ahead: Option<(Vec<u8>, Entry)>,
}

impl<'a> Rows<'a> {
    /// Returns a cursor over the keys of `backup`, starting at `from`.
    pub fn new(backup: &'a Backup, from: &[u8]) -> Self {
        let share = READ_AHEAD_BYTES.div_ceil(backup.earlier.len() + 1);
        let level = |backup: &'a Backup| {
            // Give the full backup a larger buffer: it has most of the data, and each piece costs a request on remote
            // storage.
            let piece_bytes = if backup.since.is_none() { share.max(READ_AHEAD_BYTES / 2) } else { share };
            let begun = backup.starts.partition_point(|start| unescape(start).is_some_and(|start| *start <= *from));
            Level {
                backup,
                next_file: begun.saturating_sub(1),
                piece_bytes,
                records: None,
                head: None,
                aged: 0,
                cleared: None,
            }
        };
        let levels = backup.earlier.iter().chain([backup]).map(level).collect();
        Rows { levels, stamp: backup.stamp, from: from.into(), ahead: None }
    }

    /// Returns the next row if `is_wanted` accepts its key. Otherwise the cursor stays at that row.
    pub fn next_if(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Option<(Vec<u8>, Entry)>> {
        if self.ahead.is_none() {
            self.ahead = self.merge()?;
        }
        Ok(self.ahead.take_if(|(key, _)| is_wanted(key)))
    }

    /// Returns the next batch of rows before `end`, where an empty `end` means the end of all keys. An empty batch
    /// means that no rows are left.
    pub fn batch(&mut self, end: &[u8]) -> Result<Pairs> {
        self.share_of_batch(end, 1)
    }

    /// Returns a smaller [batch](Self::batch), for one of `readers` cursors that fill a batch together.
    pub fn share_of_batch(&mut self, end: &[u8], readers: usize) -> Result<Pairs> {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES / readers
            && let Some((key, entry)) = self.next_if(|key| end.is_empty() || key < end)?
        {
            bytes += key.len() + entry.value.len() + ROW_BYTES;
            pairs.push((key, entry));
        }
        Ok(pairs.into_iter().collect())
    }

    fn merge(&mut self) -> Result<Option<(Vec<u8>, Entry)>> {
        loop {
            self.levels.iter_mut().try_for_each(Level::fill)?;
            let heads = self.levels.iter().filter_map(|level| level.head.as_ref().map(|(key, _)| key));
            let Some(key) = heads.min().cloned() else { return Ok(None) };
            let mut put = None;
            for level in &mut self.levels {
                put = level.apply(&key, put)?;
            }
            if let Some(put) = put.filter(|_| key >= self.from) {
                return Ok(Some((key, put.into_entry(self.stamp)?)));
            }
        }
    }
}

impl<'a> Level<'a> {
    /// Reads the next record if the previous one has been consumed.
    fn fill(&mut self) -> Result<()> {
        if self.head.is_some() {
            return Ok(());
        }
        if let Some(records) = &mut self.records {
            self.head = records.next()?;
        }
        if self.head.is_some() {
            return Ok(());
        }
        self.records = None;
        let Some(path) = self.backup.files.get(self.next_file) else { return Ok(()) };
        // The last `AGED` line of the previous file does not apply to this file.
        let start = unescape(&self.backup.starts[self.next_file]).ok_or_else(|| parts::corrupt_file(path))?;
        self.head = Some((start, Record::Aged(0)));
        self.records = Some(Records::new(&self.backup.repository, path, self.piece_bytes));
        self.next_file += 1;
        Ok(())
    }

    /// Returns the state of `key` in this backup, given its state `earlier` in the base.
    fn apply(&mut self, key: &[u8], earlier: Option<Put<'a>>) -> Result<Option<Put<'a>>> {
        while let Some((_, record)) = self.head.take_if(|(next, _)| next == key) {
            match record {
                Record::Aged(millis) => self.aged = millis,
                Record::Cleared(range) => self.cleared = Some(range),
                Record::Put(put) => return Ok(Some(put)),
                Record::Deleted => return Ok(None),
            }
            self.fill()?;
        }
        if self.cleared.as_ref().is_some_and(|range| range.contains(key)) {
            return Ok(None);
        }
        // Keep at least 1 ms: the key still existed at the time of this level, even if its expiry was overdue.
        let aged = |millis: u64| millis.saturating_sub_signed(self.aged).max(1);
        Ok(earlier.map(|put| Put { millis: put.millis.map(aged), ..put }))
    }
}

impl Backup {
    /// Counts the keys of a backup whose files do not record their number.
    pub(crate) fn count_rows(&mut self) -> Result<()> {
        let mut count = 0;
        let mut etcd_rows = 0;
        self.for_each_row(|key, entry| {
            count += 1;
            if etcd_rows > 0 || key == RESERVED_RANGE_START && entry.value == RESERVED_RANGE_MARKER_VALUE {
                etcd_rows += 1;
            }
        })?;
        self.rows = count;
        self.etcd_rows = etcd_rows;
        Ok(())
    }

    /// Calls `take` with each key and its entry, in ascending order.
    pub fn for_each_row(&self, mut take: impl FnMut(Vec<u8>, Entry)) -> Result<()> {
        let mut rows = Rows::new(self, &[]);
        while let Some((key, entry)) = rows.next_if(|_| true)? {
            take(key, entry);
        }
        Ok(())
    }

    /// Reads all keys as a restore would, but without a cluster. [`Self::open`] has already validated the checksums and
    /// links.
    pub fn verify(&self) -> Result<()> {
        let mut count = 0;
        self.for_each_row(|_, _| count += 1)?;
        if count != self.rows {
            let dir = self.dir.display();
            return Err(Error::corrupt(format_args!("{dir} should have {} keys, and gives {count}", self.rows)));
        }
        Ok(())
    }
}
