//! The WAL file. A commit appends a record and needs a single sync of a few bytes, whereas redb alone would sync twice
//! and write whole pages. The file has two segments. While commits fill one, a [flush](crate::engine::tree) writes the
//! batches of the other to redb. After a crash, the batches that are missing from redb are replayed from this file.
//!
//! The file has a fixed length, and is fully written when it is created. A sync therefore writes no metadata, and an
//! append needs no free space, unless the file system [copies on write](Disk::disable_copy_on_write).
//!
//! ```text
//! header    number of the last batch that is known to be durable, checksum
//! segment   consecutive records, see `record`; they overwrite those of the segment's previous use
//! segment   the same
//! ```
//!
//! Invariants:
//! - batch numbers are consecutive, and a checkpoint also takes one (asserted);
//! - each checksum is seeded with the previous one, across segments, checkpoints and restarts, and redb stores the
//!   checksum of its last batch. So a stale record from an earlier use of a segment, or from an earlier incarnation,
//!   never becomes valid again (test `records_of_incarnations_that_begin_alike_do_not_mix`);
//! - a segment is reused only after its batches are durable in redb (asserted in `memtable/mod.rs`);
//! - a synced record is present when the file is reopened. If it is missing, the file is corrupt and the open fails
//!   (test `a_journal_that_is_damaged_or_missing_is_refused`).
//!
//! Limits:
//! - the header may not reflect the last sync before a power failure. Corruption of only that record looks like a torn
//!   write, and so does an older WAL file next to the newest redb file;
//! - an append rewrites the sector in which the previous record ends. This relies on disks writing a 512-byte sector
//!   atomically.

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

/// The size of the WAL header, which is also the offset of the first segment. The used part of the header fits in one
/// sector, so a power failure leaves either the old or the new header.
pub const HEAD_BYTES: usize = 4096;

/// Maximum capacity in bytes of a write buffer that is kept for reuse.
const SPARE_BYTES_MAX: usize = 1 << 20;

/// A position in the WAL, immediately after a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The sequence number of the batch before this position.
    pub number: BatchNumber,
    /// The checksum of that batch, which seeds the checksum of the next one.
    pub sum: u64,
}

impl Mark {
    /// The WAL position of a newly created file.
    pub const FIRST: Mark = Mark { number: BatchNumber(0), sum: 0 };
}

/// The batches that recovery found in one WAL segment and that are missing from redb.
pub struct Found {
    /// The merged changes of these batches.
    pub rows: Layer,
    /// The WAL position of the segment's last batch.
    pub mark: Mark,
    /// The file offset and the bytes of the records that are not known to have been synced.
    unsynced: (usize, Vec<u8>),
}

/// An open WAL file, with its append position and write buffer.
#[derive(Debug)]
pub struct Journal {
    file: Arc<dyn File>,
    /// The index of the active segment, 0 or 1.
    segment: usize,
    /// The offset of the next record within the active segment.
    at: usize,
    /// The size in bytes of a segment in the file.
    segment_bytes: usize,
    /// The usable size in bytes of a segment, at most `segment_bytes`.
    limit: usize,
    last: Mark,
    is_synced: bool,
    /// Encoded records that were appended but not yet written to the file.
    unwritten: Vec<u8>,
    /// An empty buffer that replaces `unwritten` when its records are taken for writing.
    spare: Vec<u8>,
}

/// Encoded WAL records that are ready to be written to the file.
pub struct Unwritten {
    file: Arc<dyn File>,
    position: usize,
    records: Vec<u8>,
    /// The sequence number of the last batch in the WAL when the records were taken.
    pub last: BatchNumber,
}

impl Unwritten {
    /// Writes the records to the file. With `must_sync`, they and all earlier records are durable when this returns.
    pub fn write(&self, must_sync: bool) -> io::Result<()> {
        if !self.records.is_empty() {
            self.file.write_at(self.position as u64, &self.records)?;
        }
        if !must_sync {
            return Ok(());
        }
        planted!(PretendSync, return Ok(()));
        self.file.sync()?;
        // The header needs no sync of its own: the next sync persists it, which is soon enough.
        self.file.write_at(0, &head(self.last.0))
    }
}

impl Journal {
    /// Durably creates an empty WAL file at `path`, replacing any existing one.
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

    /// Returns whether a batch was ever committed to the WAL at `path`.
    pub fn was_used<D: Disk>(disk: &D, path: &Path) -> Result<bool, EngineError> {
        let file = disk.open(path).map_err(EngineError::disk)?;
        let mut bytes = head(0);
        // A file that is shorter than its header was left incomplete by a power failure.
        if file.len().map_err(EngineError::disk)? < bytes.len() as u64 {
            return Ok(false);
        }
        file.read_at(0, &mut bytes).map_err(EngineError::disk)?;
        Ok(durable(&bytes).is_some_and(|number| number > 0))
    }

    /// Opens the WAL at `path`, and returns it with the batches after `held`, the position up to which redb has them.
    /// The caller must checkpoint those batches or call [`Self::resume`] before it appends anything.
    pub fn open<D: Disk>(disk: &D, path: &Path, held: Mark) -> Result<(Journal, Vec<Found>), EngineError> {
        disk.disable_copy_on_write(path).map_err(EngineError::disk)?;
        match Self::read(disk, path, held)? {
            (journal, found, true) => Ok((journal, found)),
            (.., false) => Err(lacks_batches(path)),
        }
    }

    /// Reads the WAL like [`Self::open`], but stops at the first corrupt record instead of failing. The returned flag
    /// says whether all synced batches were found.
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

    /// Resumes appending after the `found` records by writing `first`, which must differ from what any earlier startup
    /// wrote. All records are durable when this returns.
    pub fn resume(&mut self, found: &[Found], first: &AllChanges) -> io::Result<()> {
        // Rewrite the unsynced records. After a failed sync, Linux still serves them from the page cache, but never
        // persists them unless they are written again.
        planted!(TrustPageCache, let found = &[]);
        for (position, records) in found.iter().map(|found| &found.unsynced).filter(|(_, records)| !records.is_empty())
        {
            probe!(Engine, "a start writes unsynced records of the journal again");
            self.file.write_at(*position as u64, records)?;
        }
        self.append(first, &[]);
        self.write(true)
    }

    /// Converts the offset `at` in the active segment to a file offset.
    fn position(&self, at: usize) -> usize {
        HEAD_BYTES + self.segment * self.segment_bytes + at
    }

    /// Limits the usable size of a segment to `bytes`, or to its size in the file if that is smaller.
    pub fn limit_segments(&mut self, bytes: usize) {
        self.limit = bytes.min(self.segment_bytes);
    }

    /// Returns the usable size of a segment in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns how full the active segment is, from 0 to 1.
    pub fn share_used(&self) -> f64 {
        self.at as f64 / self.limit as f64
    }

    /// Returns whether the active segment has room for `bytes` more bytes.
    pub fn has_space(&self, bytes: usize) -> bool {
        self.at + bytes <= self.limit
    }

    /// Encodes `changes` as the next record in the write buffer. Nothing is written to the file yet.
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

    /// Takes the buffered records. The caller must write them before any later records.
    pub fn take_unwritten(&mut self) -> Unwritten {
        let records = std::mem::replace(&mut self.unwritten, std::mem::take(&mut self.spare));
        let position = self.position(self.at - records.len());
        Unwritten { file: self.file.clone(), position, records, last: self.last.number }
    }

    /// Keeps the buffer of written records for reuse, because a new vector would be copied each time it grows.
    pub fn reuse(&mut self, Unwritten { mut records, .. }: Unwritten) {
        if records.capacity() <= SPARE_BYTES_MAX {
            records.clear();
            self.spare = records;
        }
    }

    /// Writes all buffered records to the file. With `must_sync`, they are durable when this returns.
    pub fn write(&mut self, must_sync: bool) -> io::Result<()> {
        self.take_unwritten().write(must_sync)?;
        self.is_synced |= must_sync;
        Ok(())
    }

    /// Returns the WAL position of the last appended batch.
    pub fn mark(&self) -> Mark {
        self.last
    }

    /// Syncs the active segment, and switches to the other one, whose batches must already be in redb.
    pub fn switch_segment(&mut self) -> io::Result<()> {
        probe!(Engine, !self.is_synced, "a segment ends with batches that are not synced");
        let must_sync = !self.is_synced;
        planted!(FlushTooSoon, let must_sync = false);
        self.write(must_sync)?;
        (self.segment, self.at) = (1 - self.segment, 0);
        Ok(())
    }

    /// Returns the WAL position for a checkpoint, which takes the next batch number.
    pub fn next_mark(&self) -> Mark {
        let number = self.last.number.next();
        Mark { number, sum: sum(self.last.sum, &number.0.to_le_bytes()) }
    }

    /// Resets the WAL after a checkpoint. All batches up to `checkpoint`, and that position itself, must be durable in
    /// redb.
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

/// Finds the segment that starts with the batch after `last`, and returns its index and its valid records.
fn next_records(segments: [&[u8]; 2], last: Mark) -> Option<(usize, Vec<Record<'_>>)> {
    segments
        .into_iter()
        .map(|segment| record::found(segment, last.sum))
        .enumerate()
        .find(|(_, records)| !records.is_empty())
}

/// Encodes the WAL header, which marks all batches up to `number` as durable.
fn head(number: u64) -> Vec<u8> {
    let mut head = Vec::new();
    head.put_u64_le(number);
    head.put_u64_le(sum(0, &number.to_le_bytes()));
    head
}

/// Decodes the number of the last durable batch from the WAL header. Returns `None` if the header is corrupt.
pub fn durable(mut head: &[u8]) -> Option<u64> {
    let (number, found) = (head.get_u64_le(), head.get_u64_le());
    (found == sum(0, &number.to_le_bytes())).then_some(number)
}
