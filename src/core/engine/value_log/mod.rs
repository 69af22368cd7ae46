//! The value log: a separate file for long values, in the full layout. A B-tree rewrites a whole page for each changed
//! row, and a page holds few long values. So a flush writes such values sequentially into an
//! [extent](crate::engine::value_log::extents) of this file, and redb stores only pointers to them, as in WiscKey.
//!
//! ```text
//! record    table, length of the key, length of the value, key, value
//! ```
//!
//! Invariants:
//! - a value is synced before its pointer is written to redb (test `a_commit_is_atomic_and_durable`);
//! - a pointer contains the hash of the key and the value, so corruption is detected when the value is read (test
//!   `long_values_that_are_damaged_or_missing_are_noticed`);
//! - a short value is stored inline in redb, as in the plain layout. It is escaped if it starts with
//!   [`POINTER_OR_ESCAPE_PREFIX`], which no store's row in the plain layout does (test
//!   `a_commit_is_atomic_and_durable`).

pub mod extents;
pub mod pointer;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::pointer::ValuePointer;
use crate::{
    engine::{
        CacheMiss, EngineError, ReadBlockingMode, Table, health::DiskHealth,
        value_log::pointer::INLINE_VALUE_PREFIX_BYTES,
    },
    env::{File, ReadFault},
    types::abbreviate_key,
};

/// The prefix that marks a redb row as a pointer into the value log. An inline value that starts with the same bytes is
/// escaped.
const POINTER_OR_ESCAPE_PREFIX: [u8; 2] = [0xff, 0];
/// The byte after [`POINTER_OR_ESCAPE_PREFIX`] that marks the row as an escaped inline value rather than a
/// pointer into the value log. A pointer starts with the value's offset, which is never zero, so it never starts with
/// this byte.
const ESCAPED_VALUE_MARKER: u8 = 0;
/// The size of a record's header: table id, key length and value length.
pub const RECORD_HEADER_BYTES: usize = 1 + 4 + 4;

/// The size of the buffer through which [`ValueLog::prefetch`] reads a value.
const PREFETCH_CHUNK_BYTES: usize = 128 << 10;

/// Returns the hash of a row and its key.
pub fn row_hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, xxh3_64(key))
}

/// What is known about a row without reading the value log: either the whole row, or a summary of it.
pub(crate) enum RowPreview {
    Whole(Bytes),
    Summary(ValueSummary),
}

impl RowPreview {
    /// Returns the length of the whole row in bytes.
    pub fn full_row_bytes(&self) -> usize {
        match self {
            RowPreview::Whole(row) => row.len(),
            RowPreview::Summary(summary) => summary.value_bytes,
        }
    }
}

impl From<Bytes> for RowPreview {
    fn from(row: Bytes) -> RowPreview {
        RowPreview::Whole(row)
    }
}

/// The prefix, length and hash of a long value, which are available from its pointer without reading the value log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValueSummary {
    /// The first bytes of the value. A value that is shorter than this array is padded with zeros.
    pub prefix: [u8; INLINE_VALUE_PREFIX_BYTES],
    /// The length of the value in bytes.
    pub value_bytes: usize,
    /// The hash of the key and the value, see [`row_hash`].
    pub hash: u64,
}

impl ValuePointer {
    /// Returns the size in bytes of the value log record that holds this value, including its header and key.
    pub fn record_bytes(&self, key: &[u8]) -> u64 {
        record_bytes(key, self.value_bytes as usize)
    }

    /// Returns whether `key` and `value` match the hash in this pointer.
    pub fn matches_hash(&self, key: &[u8], value: &[u8]) -> bool {
        row_hash(key, value).to_le_bytes() == self.hash
    }

    /// Returns the file offset at which the value's record starts.
    fn record_offset(&self, key: &[u8]) -> u64 {
        self.offset - record_bytes(key, 0)
    }

    pub fn summary(&self) -> ValueSummary {
        ValueSummary {
            prefix: self.value_prefix,
            value_bytes: self.value_bytes as usize,
            hash: u64::from_le_bytes(self.hash),
        }
    }
}

/// A row as it is stored in redb: an inline value, or a pointer into the value log.
pub enum StoredValue<'a> {
    Inline(&'a [u8]),
    Pointer(ValuePointer),
}

impl StoredValue<'_> {
    pub fn parse(row: &[u8]) -> Result<StoredValue<'_>, EngineError> {
        match row.strip_prefix(&POINTER_OR_ESCAPE_PREFIX) {
            None => Ok(StoredValue::Inline(row)),
            Some([ESCAPED_VALUE_MARKER, value @ ..]) => Ok(StoredValue::Inline(value)),
            Some(pointer) => postcard::from_bytes(pointer)
                .map(StoredValue::Pointer)
                .map_err(|error| EngineError::CorruptRow(format!("invalid value log pointer: {error}"))),
        }
    }
}

/// Encodes a value for inline storage in redb, escaping it if it could be mistaken for a pointer.
pub fn escape_inline_value(value: Bytes) -> Bytes {
    if value.starts_with(&POINTER_OR_ESCAPE_PREFIX) {
        [&POINTER_OR_ESCAPE_PREFIX[..], &[ESCAPED_VALUE_MARKER], &value].concat().into()
    } else {
        value
    }
}

pub fn record_bytes(key: &[u8], value_bytes: usize) -> u64 {
    (RECORD_HEADER_BYTES + key.len() + value_bytes) as u64
}

/// Appends a record to the buffer `records`, which will be written at file offset `offset`. Returns the encoded pointer
/// to store in redb.
pub fn put_record(records: &mut Vec<u8>, offset: u64, table: Table, key: &[u8], value: &[u8]) -> Bytes {
    records.put_u8(table as u8);
    records.put_u32_le(key.len() as u32);
    records.put_u32_le(value.len() as u32);
    records.put_slice(key);
    let offset = offset + records.len() as u64;
    let hash = row_hash(key, value).to_le_bytes();
    records.put_slice(value);
    let value_prefix = std::array::from_fn(|at| value.get(at).copied().unwrap_or(0));
    let row = (POINTER_OR_ESCAPE_PREFIX, ValuePointer { offset, value_bytes: value.len() as u32, hash, value_prefix });
    Bytes::copy_from_slice(postcard::to_slice(&row, &mut [0; 2 * size_of::<ValuePointer>()]).expect("any pointer fits"))
}

/// A record read from the value log. It has no checksum of its own, so only the hash in a pointer can verify it.
pub struct Record<'a> {
    pub table: Table,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The offset of the value in the file.
    pub offset: u64,
}

impl Record<'_> {
    /// Parses the record at the start of `bytes`, which were read from `offset`. If the record is incomplete, the error
    /// is the number of bytes needed, as far as that is known.
    fn parse(bytes: &[u8], offset: u64) -> Result<Record<'_>, usize> {
        let (mut header, rest) = bytes.split_at_checked(RECORD_HEADER_BYTES).ok_or(RECORD_HEADER_BYTES)?;
        let table = *Table::ALL.get(header.get_u8() as usize).ok_or(usize::MAX)?;
        let key_bytes = header.get_u32_le() as usize;
        let value_bytes = header.get_u32_le() as usize;
        let both = rest.get(..key_bytes + value_bytes).ok_or(RECORD_HEADER_BYTES + key_bytes + value_bytes)?;
        let (key, value) = both.split_at(key_bytes);
        Ok(Record { table, key, value, offset: offset + (RECORD_HEADER_BYTES + key_bytes) as u64 })
    }
}

/// Returns the path of the value log that belongs to the redb file at `path`.
pub fn value_log_path(path: &Path) -> PathBuf {
    path.with_extension("values")
}

/// An open value log file.
pub struct ValueLog {
    file: Box<dyn File>,
    path: PathBuf,
    health: Arc<DiskHealth>,
}

impl ValueLog {
    pub fn new(file: Box<dyn File>, path: PathBuf, health: Arc<DiskHealth>) -> ValueLog {
        ValueLog { file, path, health }
    }

    /// Writes records encoded by [`put_record`] at `offset`, without a sync.
    pub fn write(&self, offset: u64, records: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, records)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Reads the value of `key` at `pointer`, and verifies its hash.
    pub fn read(&self, table: Table, key: &[u8], pointer: &ValuePointer) -> Result<Bytes, EngineError> {
        let mut value = vec![0; pointer.value_bytes as usize];
        let read = match self.file.read_cached_at(pointer.offset, &mut value) {
            Ok(false) => {
                ReadBlockingMode::ensure_may_block(CacheMiss {
                    table,
                    key: key.to_vec(),
                    is_in_value_log: true,
                    scan_end: None,
                })?;
                self.file.read_at(pointer.offset, &mut value)
            }
            read => read.map(drop),
        };
        let is_readable = match read {
            // If the value belongs to an incoming raft snapshot (`Table::Stage`), treat a read error that may be
            // transient as a fatal disk error, not as corruption. Such a value cannot be repaired, so reporting it as
            // corrupt would discard its whole replica.
            Err(error) if table != Table::Data && ReadFault::from_error(&error) != Some(ReadFault::WrongBytes) => {
                return Err(self.record_fatal_error(error));
            }
            read => self.is_read_successful(read)?,
        };
        if !is_readable || !pointer.matches_hash(key, &value) {
            return Err(self.report_corruption(table, key, pointer));
        }
        Ok(value.into())
    }

    /// Starts reading `bytes` bytes at `offset` into the page cache, without waiting for them.
    pub fn read_ahead(&self, offset: u64, bytes: u64) {
        self.file.read_ahead(offset, bytes);
    }

    /// Loads the values at `pointers` into the page cache concurrently. Many threads may do this at the same time, and
    /// no memory budget covers them, so the values pass through a small buffer. Corruption is left for the real read to
    /// detect.
    pub fn prefetch(&self, pointers: &[ValuePointer]) -> Result<(), EngineError> {
        if pointers.len() > 1 {
            pointers.iter().for_each(|pointer| self.read_ahead(pointer.offset, pointer.value_bytes.into()));
        }
        let mut chunk = Vec::new();
        for pointer in pointers {
            let bytes = pointer.value_bytes as usize;
            for start in (0..bytes).step_by(PREFETCH_CHUNK_BYTES) {
                chunk.resize(PREFETCH_CHUNK_BYTES.min(bytes - start), 0);
                self.is_read_successful(self.file.read_at(pointer.offset + start as u64, &mut chunk))?;
            }
        }
        Ok(())
    }

    /// Reads a value like [`Self::read`], but also verifies the header and key of its value log record, and reports the
    /// value as corrupt if either is wrong. Clients never need those bytes, but garbage collection cannot parse the log
    /// past a corrupt record.
    pub fn read_record(&self, table: Table, key: &[u8], pointer: &ValuePointer) -> Result<Bytes, EngineError> {
        let offset = pointer.record_offset(key);
        let mut bytes = vec![0; pointer.record_bytes(key) as usize];
        let is_readable = self.is_read_successful(self.file.read_at(offset, &mut bytes))?;
        let is_expected = |record: Record| {
            (record.table, record.key, record.value.len()) == (table, key, pointer.value_bytes as usize)
        };
        let has_valid_header = Record::parse(&bytes, offset).is_ok_and(is_expected);
        let value = Bytes::from(bytes).slice((pointer.offset - offset) as usize..);
        if !is_readable || !pointer.matches_hash(key, &value) {
            return Err(self.report_corruption(table, key, pointer));
        }
        if !has_valid_header {
            self.report_corruption(table, key, pointer);
        }
        Ok(value)
    }

    /// Reads raw bytes at `offset`. Returns false if the disk reports them as corrupt or unreadable.
    pub fn read_at(&self, offset: u64, out: &mut [u8]) -> Result<bool, EngineError> {
        self.is_read_successful(self.file.read_at(offset, out))
    }

    /// Reads raw bytes like [`Self::read_at`], but returns `None` instead of blocking if they are not cached.
    /// `Some(false)` means that they are corrupt or unreadable.
    pub fn read_cached_at(&self, offset: u64, out: &mut [u8]) -> Result<Option<bool>, EngineError> {
        match self.file.read_cached_at(offset, out) {
            Ok(false) => Ok(None),
            read => self.is_read_successful(read).map(Some),
        }
    }

    /// Maps the result of a read to true on success, and to false on a [`ReadFault`]. Any other error is fatal.
    fn is_read_successful<T>(&self, read: io::Result<T>) -> Result<bool, EngineError> {
        match read {
            Ok(_) => Ok(true),
            Err(error) if ReadFault::from_error(&error).is_some() => Ok(false),
            Err(error) => Err(self.record_fatal_error(error)),
        }
    }

    /// Adds the value at `pointer` to the engine's list of corrupt values that await repair, and returns the error to
    /// report to the reader. A value of an incoming raft snapshot cannot be repaired, and is not added.
    pub fn report_corruption(&self, table: Table, key: &[u8], pointer: &ValuePointer) -> EngineError {
        if table != Table::Data {
            // The row is staged, meaning that it belongs to an incoming raft snapshot. It cannot be repaired, because
            // no other replica stores it under the same staging key.
            return EngineError::CorruptRow(format!(
                "{}: the staged value of {}",
                self.path.display(),
                abbreviate_key(key)
            ));
        }
        self.health.corrupt_values.add(key, pointer);
        EngineError::CorruptValue(Bytes::copy_from_slice(key))
    }

    /// Durably rewrites the record at `pointer` in place. Neighbouring records in the same sector keep their bytes, so
    /// a power failure cannot corrupt them.
    pub fn rewrite_record(&self, key: &[u8], value: &[u8], pointer: &ValuePointer) -> Result<(), EngineError> {
        let offset = pointer.record_offset(key);
        let mut record = Vec::new();
        put_record(&mut record, offset, Table::Data, key, value);
        let written = self.file.write_at(offset, &record).and_then(|()| self.file.sync());
        // Read the record back, whether or not the write succeeded. A disk may accept a write and still be unable to
        // read it. A bad sector may also fail the write, because the kernel reads a page before it changes part of it.
        // Only this read distinguishes that case from a full or failing disk.
        match self.file.read_at(offset, &mut record) {
            Err(error) if ReadFault::from_error(&error) == Some(ReadFault::Unreadable) => Err(self.record_fatal_error(
                ReadFault::Unreadable.into_io_error(format!("a value cannot be repaired: {error}")),
            )),
            read => written.and(read).map_err(|error| self.record_fatal_error(error)),
        }
    }

    /// Returns whether the bytes at `pointer` provably differ from the value of `key`. A read error proves nothing, and
    /// yields false.
    pub fn is_corruption_confirmed(&self, key: &[u8], pointer: &ValuePointer) -> bool {
        let mut value = vec![0; pointer.value_bytes as usize];
        match self.file.read_at(pointer.offset, &mut value) {
            Ok(()) => !pointer.matches_hash(key, &value),
            Err(error) => ReadFault::from_error(&error) == Some(ReadFault::WrongBytes),
        }
    }

    /// Returns the range `bytes` to the file system, by truncating the file or punching a hole. `end` is the end of the
    /// last extent that is still needed.
    pub fn release_disk_space(&self, bytes: Range<u64>, end: u64) -> io::Result<()> {
        self.health.corrupt_values.remove_in_offset_range(bytes.clone());
        if end <= bytes.start {
            self.file.set_len(end)
        } else {
            self.file.discard(bytes.start, bytes.end - bytes.start)
        }
    }

    /// Passes the records of an extent to `take`, stopping at a corrupt record header or a bad sector. Reads in chunks
    /// of `chunk_bytes`, or of one record if that is larger, and calls `take` once per chunk.
    pub fn read_records(
        &self,
        mut extent: Range<u64>,
        chunk_bytes: usize,
        mut take: impl FnMut(Vec<Record<'_>>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let mut chunk = Vec::new();
        let mut needed = RECORD_HEADER_BYTES;
        while needed as u64 <= extent.end - extent.start {
            let offset = extent.start;
            chunk.resize(needed.max(chunk_bytes).min((extent.end - offset) as usize), 0);
            if !self.is_read_successful(self.file.read_at(offset, &mut chunk))? {
                break;
            }
            let mut records = Vec::new();
            needed = loop {
                match Record::parse(&chunk[(extent.start - offset) as usize..], extent.start) {
                    Ok(record) => {
                        extent.start = record.offset + record.value.len() as u64;
                        records.push(record);
                    }
                    Err(needed) => break needed,
                }
            };
            take(records)?;
        }
        Ok(())
    }

    /// Increments the engine's count of deleted rows that scans have skipped.
    pub fn record_deleted_row_skipped(&self) {
        self.health.deleted_rows_skipped_by_scans.fetch_add(1, Ordering::Relaxed);
    }

    fn record_fatal_error(&self, error: io::Error) -> EngineError {
        self.health.record_error(EngineError::io(&error));
        EngineError::from_redb(error)
    }
}
