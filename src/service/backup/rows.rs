//! The keys of a backup in ascending order. Those of an increment are merged from all backups of its chain, with one
//! file of each in memory.

use std::{iter::Peekable, vec};

use super::{
    pairs::{Entry, PairReader, Pairs},
    parts::{self, Backup},
};
use crate::{env::Disk, http::rows::unescape};

/// A comment of an increment that begins with this has a key that is gone.
pub(super) const DELETED: &str = "# deleted ";

/// A comment of an increment that begins with this has a number of milliseconds and a key. From that key on, up to the
/// next such comment or the end of the file, the TTLs of unchanged keys are shorter by that time.
pub(super) const AGED: &str = "# aged ";

/// Bytes of a batch, about.
const BATCH_BYTES: usize = 32 << 20;
/// Bytes that count for a row of a batch, beside its key and its value.
const ROW_BYTES: usize = 100;

/// A line of a file.
enum Record {
    Aged(i64),
    Put(Entry),
    Deleted,
}

/// A position in one backup of a chain.
struct Level<'a> {
    backup: &'a Backup,
    next_file: usize,
    records: Peekable<vec::IntoIter<(Vec<u8>, Record)>>,
    /// See [`AGED`].
    aged: i64,
}

/// A position in the keys of a backup.
pub(super) struct Rows<'a, D> {
    disk: &'a D,
    /// The full backup first.
    levels: Vec<Level<'a>>,
    /// The keys before this one are skipped.
    from: Vec<u8>,
    /// A row that was read, and not taken.
    ahead: Option<(Vec<u8>, Entry)>,
}

impl<'a, D: Disk> Rows<'a, D> {
    /// The keys of `backup` from `from` on.
    pub fn new(disk: &'a D, backup: &'a Backup, from: &[u8]) -> Self {
        let level = |backup: &'a Backup| {
            let begun = backup.starts.partition_point(|start| unescape(start).is_some_and(|start| *start <= *from));
            Level { backup, next_file: begun.saturating_sub(1), records: Vec::new().into_iter().peekable(), aged: 0 }
        };
        Rows {
            disk,
            levels: backup.earlier.iter().chain([backup]).map(level).collect(),
            from: from.into(),
            ahead: None,
        }
    }

    /// Takes the next row, if its key `is_wanted`.
    pub fn next_if(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Option<(Vec<u8>, Entry)>, String> {
        if self.ahead.is_none() {
            self.ahead = self.merge()?;
        }
        Ok(self.ahead.take_if(|(key, _)| is_wanted(key)))
    }

    /// The next rows before `end`, which is empty for the end of all keys. None are left if it is empty.
    pub fn batch(&mut self, end: &[u8]) -> Result<Pairs, String> {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some((key, entry)) = self.next_if(|key| end.is_empty() || key < end)?
        {
            bytes += key.len() + entry.value.len() + ROW_BYTES;
            pairs.push((key, entry));
        }
        Ok(pairs.into_iter().collect())
    }

    fn merge(&mut self) -> Result<Option<(Vec<u8>, Entry)>, String> {
        loop {
            self.levels.iter_mut().try_for_each(|level| level.fill(self.disk))?;
            let heads = self.levels.iter_mut().filter_map(|level| level.records.peek().map(|(key, _)| key));
            let Some(key) = heads.min().cloned() else { return Ok(None) };
            let entry = self.levels.iter_mut().fold(None, |earlier, level| level.apply(&key, earlier));
            if let Some(entry) = entry.filter(|_| key >= self.from) {
                return Ok(Some((key, entry)));
            }
        }
    }
}

impl Level<'_> {
    /// Reads the next file if all records were taken.
    fn fill(&mut self, disk: &impl Disk) -> Result<(), String> {
        let Some(path) = self.backup.files.get(self.next_file).filter(|_| self.records.peek().is_none()) else {
            return Ok(());
        };
        let start = unescape(&self.backup.starts[self.next_file]).ok_or_else(|| parts::damaged(path))?;
        let records = parse(&parts::read(disk, path)?, start).ok_or_else(|| parts::damaged(path))?;
        (self.records, self.next_file) = (records.into_iter().peekable(), self.next_file + 1);
        Ok(())
    }

    /// The content of `key` in this backup, where the one before it had `earlier`.
    fn apply(&mut self, key: &[u8], earlier: Option<Entry>) -> Option<Entry> {
        while let Some((_, record)) = self.records.next_if(|(next, _)| next == key) {
            match record {
                Record::Aged(millis) => self.aged = millis,
                Record::Put(entry) => return Some(entry),
                Record::Deleted => return None,
            }
        }
        let Entry { value, millis } = earlier?;
        Some(Entry { value, millis: millis.map(|millis| millis.saturating_sub_signed(self.aged)) })
    }
}

/// The records of a file whose keys begin at `start`, ascending. There is always one, so each file is reached in turn.
fn parse(text: &str, start: Vec<u8>) -> Option<Vec<(Vec<u8>, Record)>> {
    let (mut reader, mut records) = (PairReader::escaped(), vec![(start, Record::Aged(0))]);
    for line in text.lines() {
        if let Some(key) = line.strip_prefix(DELETED) {
            records.push((unescape(key)?, Record::Deleted));
        } else if let Some(rest) = line.strip_prefix(AGED) {
            let (millis, key) = rest.split_once("ms ")?;
            records.push((unescape(key)?, Record::Aged(millis.parse().ok()?)));
        } else if let Some((key, value)) = reader.row(line).ok()? {
            let (key, entry) = reader.entry(key, value).ok()?;
            records.push((key, Record::Put(entry)));
        }
    }
    // They are in order already, unless a build that is not ours has written them.
    records[1..].sort_by(|(one, _), (other, _)| one.cmp(other));
    Some(records)
}

impl Backup {
    /// Reads all keys as a restore would, without a cluster. [`Self::open`] has checked sums and links before.
    pub fn verify(&self, disk: &impl Disk) -> Result<(), String> {
        let (mut rows, mut count) = (Rows::new(disk, self, &[]), 0);
        while rows.next_if(|_| true)?.is_some() {
            count += 1;
        }
        if count != self.rows {
            return Err(format!("{} should have {} keys, and gives {count}", self.folder.display(), self.rows));
        }
        Ok(())
    }
}
