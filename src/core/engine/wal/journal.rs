//! The engine's journal. A commit appends a record and needs one sync of a few bytes; redb alone would sync twice and
//! write whole pages. The file has two segments. While commits fill one, a [flush](crate::engine::tree) writes
//! the batches of the other to redb. After a crash the batches that redb lacks are read from here.
//!
//! The file has a fixed length and is written once when it is created. So a sync writes no metadata, and an append
//! needs no free space, unless the file system [copies on write](Disk::disable_copy_on_write).
//!
//! ```text
//! head      number of the last batch that is known to be durable, checksum
//! segment   records one after the other, see `record`; they overwrite those of earlier use
//! segment   the same
//! ```
//!
//! Invariants:
//! - numbers ascend by one; a checkpoint has one too (asserted);
//! - each checksum is seeded with the one before it, over segments, checkpoints and starts, and redb holds that of its
//!   last batch. So a record of an earlier use or incarnation is never valid again
//!   (test `records_of_incarnations_that_begin_alike_do_not_mix`);
//! - a segment is used again after redb holds its batches durably (asserted in `memtable/mod.rs`);
//! - a synced record is there when the file is opened again. If it is not, the disk is damaged, and the open fails
//!   (test `a_journal_that_is_damaged_or_missing_is_refused`).
//!
//! Limits:
//! - the head may not know of the last sync before a power cut. Damage to that record alone looks like an unfinished
//!   write, and so does an older journal beside the newest redb file;
//! - an append rewrites the sector in which the last record ends. Disks write a sector of 512 bytes as a whole.

use std::{io, path::Path, sync::Arc};

use bytes::{Buf, BufMut};

use crate::{
    engine::{
        EngineError,
        memtable::layers::{self, Layer},
        numbers::BatchNumber,
        tree::files::folder_of,
        wal::record::{self, AllChanges, Record, Source, is_first_batch, sum},
    },
    env::{Disk, File},
    planted,
    probe::probe,
};

/// The position of the first segment. The used part of the head lies in one sector, so a power cut leaves the old or
/// the new head.
pub const HEAD_BYTES: usize = 4096;

/// Bytes of memory that a write leaves to a later one at most.
const SPARE_BYTES_MAX: usize = 1 << 20;

/// A position in the journal: after a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The number of the batch.
    pub number: BatchNumber,
    /// Its checksum, the seed of the next one.
    pub sum: u64,
}

impl Mark {
    /// The mark of a new file.
    pub const FIRST: Mark = Mark { number: BatchNumber(0), sum: 0 };
}

/// The batches of one segment that redb lacks, as a start finds them.
pub struct Found {
    /// All their changes.
    pub rows: Layer,
    /// The mark of the last one.
    pub mark: Mark,
    /// The records that no sync is known to cover, and their position in the file.
    unsynced: (usize, Vec<u8>),
}

/// The journal of an engine.
#[derive(Debug)]
pub struct Journal {
    file: Arc<dyn File>,
    /// The segment in use, 0 or 1.
    segment: usize,
    /// The position of the next record in it.
    at: usize,
    /// Bytes of a segment in the file.
    segment_bytes: usize,
    /// Bytes of a segment that may be used.
    limit: usize,
    last: Mark,
    is_synced: bool,
    /// The last records, which the file lacks.
    unwritten: Vec<u8>,
    /// Empty memory for the records after those.
    spare: Vec<u8>,
}

/// Records on their way to the file.
pub struct Unwritten {
    file: Arc<dyn File>,
    position: usize,
    records: Vec<u8>,
    /// The number of the last batch.
    pub last: BatchNumber,
}

impl Unwritten {
    /// Writes them. With `must_sync` they are durable afterwards, and so are all earlier ones.
    pub fn write(&self, must_sync: bool) -> io::Result<()> {
        if !self.records.is_empty() {
            self.file.write_at(self.position as u64, &self.records)?;
        }
        if !must_sync {
            return Ok(());
        }
        planted!(PretendSync, return Ok(()));
        self.file.sync()?;
        // The next sync makes the head durable, which is soon enough.
        self.file.write_at(0, &head(self.last.0))
    }
}

impl Journal {
    /// Creates an empty journal at `path`, in place of any other. It is durable when this returns.
    pub fn create<D: Disk>(disk: &D, path: &Path, segment_bytes: usize) -> Result<(), EngineError> {
        let make = || {
            let file = disk.create(path)?;
            let mut bytes = head(Mark::FIRST.number.0);
            bytes.resize(HEAD_BYTES + 2 * segment_bytes, 0);
            file.write_at(0, &bytes)?;
            file.sync()?;
            disk.sync_dir(folder_of(path))
        };
        make().map_err(EngineError::disk)
    }

    /// Whether a batch was ever committed to the journal at `path`.
    pub fn was_used<D: Disk>(disk: &D, path: &Path) -> Result<bool, EngineError> {
        let file = disk.open(path).map_err(EngineError::disk)?;
        let mut bytes = head(0);
        // A power cut left a shorter file incomplete.
        if file.len().map_err(EngineError::disk)? < bytes.len() as u64 {
            return Ok(false);
        }
        file.read_at(0, &mut bytes).map_err(EngineError::disk)?;
        Ok(durable(&bytes).is_some_and(|number| number > 0))
    }

    /// Opens the journal at `path` of a redb file with the batches up to `held`. Gives the later ones. A checkpoint
    /// with them, or [`Self::resume`], must come before anything is appended.
    pub fn open<D: Disk>(disk: &D, path: &Path, held: Mark) -> Result<(Journal, Vec<Found>), EngineError> {
        disk.disable_copy_on_write(path).map_err(EngineError::disk)?;
        match Self::read(disk, path, held)? {
            (journal, found, true) => Ok((journal, found)),
            (.., false) => Err(lacks_batches(path)),
        }
    }

    /// As [`Self::open`], up to the first damage. Also says whether it has found all batches that were synced.
    pub fn read<D: Disk>(disk: &D, path: &Path, held: Mark) -> Result<(Journal, Vec<Found>, bool), EngineError> {
        let error = |what: &str| EngineError::Disk(format!("{}: {what}", path.display()));
        let file = disk.open(path).map_err(|found| match found.kind() {
            io::ErrorKind::NotFound => error("it is missing, and the latest commits with it"),
            _ => EngineError::disk(found),
        })?;
        file.expect_scattered_use();
        let mut bytes = vec![0; file.len().map_err(EngineError::disk)? as usize];
        file.read_at(0, &mut bytes).map_err(EngineError::disk)?;
        let lacks = || lacks_batches(path);
        let (head, segments) =
            bytes.split_at_checked(HEAD_BYTES).filter(|(_, segments)| !segments.is_empty()).ok_or_else(lacks)?;
        let segment_bytes = segments.len() / 2;
        let durable = durable(head).unwrap_or(u64::MAX);
        let segments: [&[u8]; 2] = segments.split_at(segment_bytes).into();
        let (file, at, limit) = (Arc::new(file), segment_bytes, segment_bytes);
        let (unwritten, spare) = Default::default();
        let mut journal =
            Journal { file, segment: 0, at, segment_bytes, limit, last: held, is_synced: false, unwritten, spare };
        let mut found = Vec::new();
        while let Some((segment, records)) = next_records(segments, journal.last) {
            let (mut rows, mut synced) = (Layer::new(), 0);
            (journal.segment, journal.at) = (segment, 0);
            for record in records {
                let batch = record.decode(&rows).ok_or_else(|| error("this build cannot decode a record"))?;
                if is_first_batch(&batch) {
                    rows = layers::aged(rows);
                }
                layers::join(&mut rows, batch);
                journal.last = Mark { number: BatchNumber(record.number), sum: record.sum };
                journal.at += record.bytes();
                if record.number <= durable {
                    synced = journal.at;
                }
            }
            let unsynced = (journal.position(synced), segments[segment][synced..journal.at].to_vec());
            found.push(Found { rows: layers::aged(rows), mark: journal.last, unsynced });
        }
        let is_whole = journal.last.number.0 >= durable;
        Ok((journal, found, is_whole))
    }

    /// Goes on behind the records that were `found`, with `first`, which no earlier start has written. All records are
    /// durable afterwards.
    pub fn resume(&mut self, found: &[Found], first: &AllChanges) -> io::Result<()> {
        // After a failed sync Linux shows bytes that it will never write, unless they are written again.
        planted!(TrustPageCache, let found = &[]);
        for (position, records) in found.iter().map(|found| &found.unsynced).filter(|(_, records)| !records.is_empty())
        {
            probe!(Engine, "a start writes unsynced records of the journal again");
            self.file.write_at(*position as u64, records)?;
        }
        self.append(first, &[]);
        self.write(true)
    }

    /// The position in the file of byte `at` of the segment in use.
    fn position(&self, at: usize) -> usize {
        HEAD_BYTES + self.segment * self.segment_bytes + at
    }

    /// Limits the bytes of records in a segment.
    pub fn limit_segments(&mut self, bytes: usize) {
        self.limit = bytes.min(self.segment_bytes);
    }

    /// Bytes of records in a segment.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// How full the segment in use is, from 0 to 1.
    pub fn share_used(&self) -> f64 {
        self.at as f64 / self.limit as f64
    }

    /// Whether the segment in use has space for `bytes` more.
    pub fn has_space(&self, bytes: usize) -> bool {
        self.at + bytes <= self.limit
    }

    /// Adds the changes under the next number, in memory.
    pub fn append(&mut self, changes: &AllChanges, references: &[(usize, Source)]) {
        let (number, before) = (self.last.number.next(), self.unwritten.len());
        let sum = record::encode(self.last.sum, number.0, changes, references, &mut self.unwritten);
        self.at += self.unwritten.len() - before;
        assert!(self.has_space(0), "a record beyond the end of its segment");
        self.last = Mark { number, sum };
        self.is_synced = false;
    }

    pub fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// The records that the file lacks. The caller writes them before any others.
    pub fn take_unwritten(&mut self) -> Unwritten {
        let records = std::mem::replace(&mut self.unwritten, std::mem::take(&mut self.spare));
        let position = self.position(self.at - records.len());
        Unwritten { file: self.file.clone(), position, records, last: self.last.number }
    }

    /// Keeps the memory of records that are written, since a new vector would be copied each time that it grows.
    pub fn reuse(&mut self, Unwritten { mut records, .. }: Unwritten) {
        if records.capacity() <= SPARE_BYTES_MAX {
            records.clear();
            self.spare = records;
        }
    }

    /// Writes all appended records. With `must_sync` they are durable afterwards.
    pub fn write(&mut self, must_sync: bool) -> io::Result<()> {
        self.take_unwritten().write(must_sync)?;
        self.is_synced |= must_sync;
        Ok(())
    }

    /// The mark of the last batch.
    pub fn mark(&self) -> Mark {
        self.last
    }

    /// Goes on in the other segment, whose batches redb holds. All records of this one are durable afterwards.
    pub fn switch_segment(&mut self) -> io::Result<()> {
        probe!(Engine, !self.is_synced, "a segment ends with batches that are not synced");
        let must_sync = !self.is_synced;
        planted!(FlushTooSoon, let must_sync = false);
        self.write(must_sync)?;
        (self.segment, self.at) = (1 - self.segment, 0);
        Ok(())
    }

    /// The mark of the checkpoint that is being made.
    pub fn next_mark(&self) -> Mark {
        let number = self.last.number.next();
        Mark { number, sum: sum(self.last.sum, &number.0.to_le_bytes()) }
    }

    /// Begins anew. All batches up to `checkpoint` are durable in redb, and so is the mark.
    pub fn begin(&mut self, checkpoint: Mark) -> io::Result<()> {
        assert_eq!(checkpoint, self.next_mark(), "nothing came between");
        (self.segment, self.at, self.last) = (0, 0, checkpoint);
        self.unwritten.clear();
        self.file.write_at(0, &head(checkpoint.number.0))
    }
}

fn lacks_batches(path: &Path) -> EngineError {
    EngineError::wrong_bytes(format!("{}: it lacks batches that were synced", path.display()))
}

/// The segment that begins with the batch after `last`, and its valid records.
fn next_records(segments: [&[u8]; 2], last: Mark) -> Option<(usize, Vec<Record<'_>>)> {
    segments
        .into_iter()
        .map(|segment| record::found(segment, last.sum))
        .enumerate()
        .find(|(_, records)| !records.is_empty())
}

fn head(number: u64) -> Vec<u8> {
    let mut head = Vec::new();
    head.put_u64_le(number);
    head.put_u64_le(sum(0, &number.to_le_bytes()));
    head
}

/// The last durable number in the head; `None` if the head is damaged.
pub fn durable(mut head: &[u8]) -> Option<u64> {
    let (number, found) = (head.get_u64_le(), head.get_u64_le());
    (found == sum(0, &number.to_le_bytes())).then_some(number)
}
