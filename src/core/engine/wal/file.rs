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
//!   checksum of its last batch. So a stale record from an earlier use of a segment, or from before a restart,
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
        tree::files::parent_dir,
        wal::record::{self, BatchChanges, EntryPosition, Record, checksum, is_startup_marker},
    },
    env::{Disk, File},
    planted,
    probe::probe,
};

/// The size of the WAL header, which is also the offset of the first segment. The used part of the header fits in one
/// sector, so a power failure leaves either the old or the new header.
pub const HEADER_BYTES: usize = 4096;

/// Maximum capacity in bytes of a write buffer that is kept for reuse.
const SPARE_BUFFER_BYTES_MAX: usize = 1 << 20;

/// A position in the WAL, immediately after a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalPosition {
    /// The sequence number of the last batch before this position.
    pub last_batch_number: BatchNumber,
    /// The checksum of the last batch before this position. It is the seed for the checksum of the next batch.
    pub checksum: u64,
}

impl WalPosition {
    /// The WAL position of a newly created file.
    pub const FIRST: WalPosition = WalPosition { last_batch_number: BatchNumber(0), checksum: 0 };
}

/// The batches that recovery found in one WAL segment and that are missing from redb.
pub struct RecoveredSegment {
    /// The changes of all batches recovered from this WAL segment, merged into one memtable layer.
    pub rows: Layer,
    /// The WAL position of the segment's last batch.
    pub wal_position: WalPosition,
    /// The file offset and the bytes of the records that are not known to have been synced.
    unsynced_records: (usize, Vec<u8>),
}

/// An open WAL file, with its append position and write buffer.
#[derive(Debug)]
pub struct WalFile {
    file: Arc<dyn File>,
    /// The index of the active segment, 0 or 1.
    active_segment_index: usize,
    /// The offset of the next record within the active segment.
    offset: usize,
    /// The size in bytes of a segment in the file.
    segment_bytes: usize,
    /// How many bytes of a segment may be filled: the configured segment size, or `segment_bytes` if that is smaller.
    usable_segment_bytes: usize,
    last_position: WalPosition,
    is_synced: bool,
    /// Encoded records that were appended but not yet written to the file.
    unwritten_records: Vec<u8>,
    /// An empty buffer that is kept for reuse. When the buffered WAL records are taken out to be written to the file,
    /// it becomes the new `unwritten_records`.
    spare_buffer: Vec<u8>,
}

/// Encoded WAL records that are ready to be written to the file.
pub struct PendingRecords {
    file: Arc<dyn File>,
    file_offset: usize,
    encoded_records: Vec<u8>,
    /// The sequence number of the last write batch that had been appended to the WAL when these records were taken from
    /// its buffer for writing.
    pub last_batch: BatchNumber,
}

impl PendingRecords {
    /// Writes the records to the file. With `must_sync`, they and all earlier records are durable when this returns.
    pub fn write(&self, must_sync: bool) -> io::Result<()> {
        if !self.encoded_records.is_empty() {
            self.file.write_at(self.file_offset as u64, &self.encoded_records)?;
        }
        if !must_sync {
            return Ok(());
        }
        planted!(PretendSync, return Ok(()));
        self.file.sync()?;
        // The header needs no sync of its own: the next sync persists it, which is soon enough.
        self.file.write_at(0, &encode_header(self.last_batch.0))
    }
}

impl WalFile {
    /// Durably creates an empty WAL file at `path`, replacing any existing one.
    pub fn create(disk: &dyn Disk, path: &Path, segment_bytes: usize) -> Result<(), EngineError> {
        let make = || {
            let file = disk.create(path)?;
            let mut bytes = encode_header(WalPosition::FIRST.last_batch_number.0);
            bytes.resize(HEADER_BYTES + 2 * segment_bytes, 0);
            file.write_at(0, &bytes)?;
            file.sync()?;
            disk.sync_dir(parent_dir(path))
        };
        make().map_err(EngineError::from_redb)
    }

    /// Returns whether a batch was ever committed to the WAL at `path`.
    pub fn has_ever_committed(disk: &dyn Disk, path: &Path) -> Result<bool, EngineError> {
        let file = disk.open(path).map_err(EngineError::from_redb)?;
        let mut bytes = encode_header(0);
        // A file that is shorter than its header was left incomplete by a power failure.
        if file.len().map_err(EngineError::from_redb)? < bytes.len() as u64 {
            return Ok(false);
        }
        file.read_at(0, &mut bytes).map_err(EngineError::from_redb)?;
        Ok(decode_header(&bytes).is_some_and(|number| number > 0))
    }

    /// Opens the WAL at `path`, and returns it with the batches after `flushed`, the position up to which redb has
    /// them. The caller must checkpoint those batches or call [`Self::resume_appending`] before it appends anything.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        flushed: WalPosition,
    ) -> Result<(WalFile, Vec<RecoveredSegment>), EngineError> {
        disk.disable_copy_on_write(path).map_err(EngineError::from_redb)?;
        match Self::read(disk, path, flushed)? {
            (wal, found, true) => Ok((wal, found)),
            (.., false) => Err(missing_batches_error(path)),
        }
    }

    /// Reads the WAL like [`Self::open`], but stops at the first corrupt record instead of failing. The returned flag
    /// says whether all synced batches were found.
    pub fn read(
        disk: &dyn Disk,
        path: &Path,
        flushed: WalPosition,
    ) -> Result<(WalFile, Vec<RecoveredSegment>, bool), EngineError> {
        let error = |what: &str| EngineError::Disk(format!("{}: {what}", path.display()));
        let file = disk.open(path).map_err(|found| match found.kind() {
            io::ErrorKind::NotFound => error("the write-ahead log is missing, so the latest commits are lost"),
            _ => EngineError::from_redb(found),
        })?;
        file.advise_random_access();
        let mut bytes = vec![0; file.len().map_err(EngineError::from_redb)? as usize];
        file.read_at(0, &mut bytes).map_err(EngineError::from_redb)?;
        let truncated_error = || missing_batches_error(path);
        let (header, segments) = bytes
            .split_at_checked(HEADER_BYTES)
            .filter(|(_, segments)| !segments.is_empty())
            .ok_or_else(truncated_error)?;
        let segment_bytes = segments.len() / 2;
        let durable = decode_header(header).unwrap_or(u64::MAX);
        let segments: [&[u8]; 2] = segments.split_at(segment_bytes).into();
        let file = Arc::from(file);
        let offset = segment_bytes;
        let usable_segment_bytes = segment_bytes;
        let (unwritten_records, spare_buffer) = Default::default();
        let mut wal = WalFile {
            file,
            active_segment_index: 0,
            offset,
            segment_bytes,
            usable_segment_bytes,
            last_position: flushed,
            is_synced: false,
            unwritten_records,
            spare_buffer,
        };
        let mut found = Vec::new();
        while let Some((segment, records)) = find_next_segment(segments, wal.last_position) {
            let mut rows = Layer::new();
            let mut synced = 0;
            (wal.active_segment_index, wal.offset) = (segment, 0);
            for record in records {
                let batch =
                    record.decode(&rows).ok_or_else(|| error("this build cannot decode a write-ahead log record"))?;
                if is_startup_marker(&batch) {
                    rows = layers::clear_new_row_flags(rows);
                }
                layers::merge(&mut rows, batch);
                wal.last_position =
                    WalPosition { last_batch_number: BatchNumber(record.batch_number), checksum: record.checksum };
                wal.offset += record.encoded_len();
                if record.batch_number <= durable {
                    synced = wal.offset;
                }
            }
            let unsynced_records = (wal.file_offset(synced), segments[segment][synced..wal.offset].to_vec());
            found.push(RecoveredSegment {
                rows: layers::clear_new_row_flags(rows),
                wal_position: wal.last_position,
                unsynced_records,
            });
        }
        let is_complete = wal.last_position.last_batch_number.0 >= durable;
        Ok((wal, found, is_complete))
    }

    /// Resumes appending to the WAL at startup, after the records in `recovered`. The changes in `first` become the
    /// first new record. They must differ at every startup, so that the chained checksums cannot make stale records of
    /// an earlier run valid again. The recovered records and the new one are durable when this returns.
    pub fn resume_appending(&mut self, recovered: &[RecoveredSegment], first: &BatchChanges) -> io::Result<()> {
        // Write the recovered records again if they are not known to have been synced. After a failed sync, Linux still
        // serves such records from the page cache, but never persists them unless they are written again.
        for (position, records) in
            recovered.iter().map(|segment| &segment.unsynced_records).filter(|(_, records)| !records.is_empty())
        {
            probe!(Engine, "a start writes unsynced records of the journal again");
            self.file.write_at(*position as u64, records)?;
        }
        self.append(first, &[]);
        self.write(true)
    }

    /// Converts the offset `at` in the active segment to a file offset.
    fn file_offset(&self, at: usize) -> usize {
        HEADER_BYTES + self.active_segment_index * self.segment_bytes + at
    }

    /// Limits the usable size of a segment to `bytes`, or to its size in the file if that is smaller.
    pub fn limit_segment_size(&mut self, bytes: usize) {
        self.usable_segment_bytes = bytes.min(self.segment_bytes);
    }

    /// Returns the usable size of a segment in bytes.
    pub fn usable_segment_bytes(&self) -> usize {
        self.usable_segment_bytes
    }

    /// Returns how full the active segment is, from 0 to 1.
    pub fn segment_fill_ratio(&self) -> f64 {
        self.offset as f64 / self.usable_segment_bytes as f64
    }

    /// Returns whether the active segment has room for `bytes` more bytes.
    pub fn has_space(&self, bytes: usize) -> bool {
        self.offset + bytes <= self.usable_segment_bytes
    }

    /// Encodes `changes` as the next record in the write buffer. Nothing is written to the file yet.
    pub fn append(&mut self, changes: &BatchChanges, references: &[(usize, EntryPosition)]) {
        let last_batch_number = self.last_position.last_batch_number.next();
        let before = self.unwritten_records.len();
        let checksum = record::encode(
            self.last_position.checksum,
            last_batch_number.0,
            changes,
            references,
            &mut self.unwritten_records,
        );
        self.offset += self.unwritten_records.len() - before;
        assert!(self.has_space(0), "WAL record extends past the end of its segment");
        self.last_position = WalPosition { last_batch_number, checksum };
        self.is_synced = false;
    }

    pub fn has_unwritten(&self) -> bool {
        !self.unwritten_records.is_empty()
    }

    /// Takes the buffered records. The caller must write them before any later records.
    pub fn take_unwritten(&mut self) -> PendingRecords {
        let records = std::mem::replace(&mut self.unwritten_records, std::mem::take(&mut self.spare_buffer));
        let file_offset = self.file_offset(self.offset - records.len());
        PendingRecords {
            file: self.file.clone(),
            file_offset,
            encoded_records: records,
            last_batch: self.last_position.last_batch_number,
        }
    }

    /// Keeps the buffer of WAL records that have just been written, to reuse it for later records. A new buffer would
    /// be reallocated and copied each time it grows.
    pub fn recycle_buffer(&mut self, PendingRecords { encoded_records: mut records, .. }: PendingRecords) {
        if records.capacity() <= SPARE_BUFFER_BYTES_MAX {
            records.clear();
            self.spare_buffer = records;
        }
    }

    /// Writes all buffered records to the file. With `must_sync`, they are durable when this returns.
    pub fn write(&mut self, must_sync: bool) -> io::Result<()> {
        self.take_unwritten().write(must_sync)?;
        self.is_synced |= must_sync;
        Ok(())
    }

    /// Returns the WAL position of the last appended batch.
    pub fn last_position(&self) -> WalPosition {
        self.last_position
    }

    /// Syncs the active segment, and switches to the other one, whose batches must already be in redb.
    pub fn switch_segment(&mut self) -> io::Result<()> {
        probe!(Engine, !self.is_synced, "a segment ends with batches that are not synced");
        self.write(!self.is_synced)?;
        (self.active_segment_index, self.offset) = (1 - self.active_segment_index, 0);
        Ok(())
    }

    /// Returns the WAL position to record with the next checkpoint, which writes all batches of the WAL to the data
    /// file. The position has the next batch number, which the checkpoint consumes as if it were a batch itself.
    pub fn checkpoint_position(&self) -> WalPosition {
        let last_batch_number = self.last_position.last_batch_number.next();
        WalPosition {
            last_batch_number,
            checksum: checksum(self.last_position.checksum, &last_batch_number.0.to_le_bytes()),
        }
    }

    /// Empties the WAL after a checkpoint has written its batches to redb. All batches up to the WAL position
    /// `checkpoint` must be durable in redb, and so must the record of that position.
    pub fn reset(&mut self, checkpoint: WalPosition) -> io::Result<()> {
        assert_eq!(checkpoint, self.checkpoint_position(), "a batch was appended during the checkpoint");
        (self.active_segment_index, self.offset, self.last_position) = (0, 0, checkpoint);
        self.unwritten_records.clear();
        self.file.write_at(0, &encode_header(checkpoint.last_batch_number.0))
    }
}

fn missing_batches_error(path: &Path) -> EngineError {
    EngineError::corruption(format!("{}: the write-ahead log lacks batches that were synced", path.display()))
}

/// Finds the segment that starts with the batch after `last`, and returns its index and its valid records.
fn find_next_segment(segments: [&[u8]; 2], last: WalPosition) -> Option<(usize, Vec<Record<'_>>)> {
    segments
        .into_iter()
        .map(|segment| record::valid_records(segment, last.checksum))
        .enumerate()
        .find(|(_, records)| !records.is_empty())
}

/// Encodes the WAL header, which marks all batches up to `last_durable_batch` as durable.
fn encode_header(last_durable_batch: u64) -> Vec<u8> {
    let mut header = Vec::new();
    header.put_u64_le(last_durable_batch);
    header.put_u64_le(checksum(0, &last_durable_batch.to_le_bytes()));
    header
}

/// Decodes the number of the last durable batch from the WAL header. Returns `None` if the header is corrupt.
pub fn decode_header(mut header: &[u8]) -> Option<u64> {
    let last_durable_batch = header.get_u64_le();
    let found = header.get_u64_le();
    (found == checksum(0, &last_durable_batch.to_le_bytes())).then_some(last_durable_batch)
}
