//! The file of long values, in format 12. A B-tree writes a whole page for each row that changes, and a page holds few
//! long values. So a flush writes them one behind the other into an [extent](crate::engine::value_log::extents) of this
//! file, and redb keeps their pointers (as in WiscKey).
//!
//! ```text
//! record    table, length of the key, length of the value, key, value
//! ```
//!
//! Invariants:
//! - a value is synced before redb has its pointer (test `a_commit_is_atomic_and_durable`);
//! - a pointer has the hash of key and value, so damage is noticed when the value is read
//!   (test `long_values_that_are_damaged_or_missing_are_noticed`);
//! - a short value stands in redb as it is, as in format 11. It is escaped if it begins with [`TAG`], which no row of
//!   a store in format 11 does (test `a_commit_is_atomic_and_durable`).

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
    engine::{EngineError, Miss, Patience, Table, health::Health, value_log::pointer::START_BYTES},
    env::{File, ReadFault},
    types::brief,
};

/// The beginning of a pointer, and of an escaped value.
const TAG: [u8; 2] = [0xff, 0];
/// Follows the tag of an escaped value. No value lies at offset zero, so no pointer goes on like this.
const ESCAPED: u8 = 0;
/// Bytes of a record before its key.
pub const HEAD_BYTES: usize = 1 + 4 + 4;

/// Bytes of a value that [`ValueLog::prefetch`] holds in memory at once.
const PREFETCH_PIECE_BYTES: usize = 128 << 10;

/// The hash of a row.
pub fn row_hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, xxh3_64(key))
}

/// A row as far as it is known without a read from this file.
pub(crate) enum Glimpse {
    Whole(Bytes),
    Long(Outline),
}

impl Glimpse {
    /// The length of the whole row.
    pub fn bytes(&self) -> usize {
        match self {
            Glimpse::Whole(row) => row.len(),
            Glimpse::Long(outline) => outline.bytes,
        }
    }
}

impl From<Bytes> for Glimpse {
    fn from(row: Bytes) -> Glimpse {
        Glimpse::Whole(row)
    }
}

/// The facts about a long value that its pointer has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outline {
    /// Its first bytes, and zeros behind its end.
    pub start: [u8; START_BYTES],
    /// Its length.
    pub bytes: usize,
    /// See [`row_hash`].
    pub hash: u64,
}

impl ValuePointer {
    /// Bytes of its record.
    pub fn record_bytes(&self, key: &[u8]) -> u64 {
        record_bytes(key, self.bytes as usize)
    }

    /// Whether `value` is the one that was written here.
    pub fn is_of(&self, key: &[u8], value: &[u8]) -> bool {
        row_hash(key, value).to_le_bytes() == self.hash
    }

    /// The offset of its record.
    fn record_offset(&self, key: &[u8]) -> u64 {
        self.offset - record_bytes(key, 0)
    }

    pub fn outline(&self) -> Outline {
        Outline { start: self.start, bytes: self.bytes as usize, hash: u64::from_le_bytes(self.hash) }
    }
}

/// A row as redb has it.
pub enum Stored<'a> {
    Value(&'a [u8]),
    Pointer(ValuePointer),
}

impl Stored<'_> {
    pub fn parse(row: &[u8]) -> Result<Stored<'_>, EngineError> {
        match row.strip_prefix(&TAG) {
            None => Ok(Stored::Value(row)),
            Some([ESCAPED, value @ ..]) => Ok(Stored::Value(value)),
            Some(pointer) => postcard::from_bytes(pointer)
                .map(Stored::Pointer)
                .map_err(|error| EngineError::Damaged(format!("the place of a value: {error}"))),
        }
    }
}

/// The row for a value that stays in redb.
pub fn escape(value: Bytes) -> Bytes {
    if value.starts_with(&TAG) { [&TAG[..], &[ESCAPED], &value].concat().into() } else { value }
}

pub fn record_bytes(key: &[u8], value_bytes: usize) -> u64 {
    (HEAD_BYTES + key.len() + value_bytes) as u64
}

/// Appends a record to `records`, which will be written at `offset`. Gives the row with its pointer.
pub fn put_record(records: &mut Vec<u8>, offset: u64, table: Table, key: &[u8], value: &[u8]) -> Bytes {
    records.put_u8(table as u8);
    records.put_u32_le(key.len() as u32);
    records.put_u32_le(value.len() as u32);
    records.put_slice(key);
    let (offset, hash) = (offset + records.len() as u64, row_hash(key, value).to_le_bytes());
    records.put_slice(value);
    let start = std::array::from_fn(|at| value.get(at).copied().unwrap_or(0));
    let row = (TAG, ValuePointer { offset, bytes: value.len() as u32, hash, start });
    Bytes::copy_from_slice(postcard::to_slice(&row, &mut [0; 2 * size_of::<ValuePointer>()]).expect("any pointer fits"))
}

/// A record that was read. Only a pointer proves that it is sound.
pub struct Record<'a> {
    pub table: Table,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The offset of the value in the file.
    pub offset: u64,
}

impl Record<'_> {
    /// The record at the beginning of `bytes`, which were read at `offset`. If it is not all there, the error has its
    /// length as far as that is known.
    fn first(bytes: &[u8], offset: u64) -> Result<Record<'_>, usize> {
        let (mut head, rest) = bytes.split_at_checked(HEAD_BYTES).ok_or(HEAD_BYTES)?;
        let table = *Table::ALL.get(head.get_u8() as usize).ok_or(usize::MAX)?;
        let (key_bytes, value_bytes) = (head.get_u32_le() as usize, head.get_u32_le() as usize);
        let both = rest.get(..key_bytes + value_bytes).ok_or(HEAD_BYTES + key_bytes + value_bytes)?;
        let (key, value) = both.split_at(key_bytes);
        Ok(Record { table, key, value, offset: offset + (HEAD_BYTES + key_bytes) as u64 })
    }
}

/// The file of long values beside the redb file at `path`.
pub fn path_beside(path: &Path) -> PathBuf {
    path.with_extension("values")
}

/// The open file.
pub struct ValueLog {
    file: Box<dyn File>,
    path: PathBuf,
    health: Arc<Health>,
}

impl ValueLog {
    pub fn new(file: impl File, path: PathBuf, health: Arc<Health>) -> ValueLog {
        ValueLog { file: Box::new(file), path, health }
    }

    /// Writes records of [`put_record`].
    pub fn write(&self, offset: u64, records: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, records)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// The value of `key` at `pointer`.
    pub fn read(&self, table: Table, key: &[u8], pointer: &ValuePointer) -> Result<Bytes, EngineError> {
        let mut value = vec![0; pointer.bytes as usize];
        let read = match self.file.read_cached_at(pointer.offset, &mut value) {
            Ok(false) => {
                Patience::admit_wait(Miss { table, key: key.to_vec(), is_value: true, scan_end: None })?;
                self.file.read_at(pointer.offset, &mut value)
            }
            read => read.map(drop),
        };
        let is_readable = match read {
            // A staged value has no repair: its replica is given up, and that needs more than an error that may pass.
            Err(error) if table != Table::Data && ReadFault::of(&error) != Some(ReadFault::WrongBytes) => {
                return Err(self.fail(error));
            }
            read => self.is_readable(read)?,
        };
        if !is_readable || !pointer.is_of(key, &value) {
            return Err(self.damaged(table, key, pointer));
        }
        Ok(value.into())
    }

    /// Begins to read so many bytes, without waiting for them.
    pub fn read_ahead(&self, offset: u64, bytes: u64) {
        self.file.read_ahead(offset, bytes);
    }

    /// Brings the values at these pointers into the system's cache, side by side. Many threads do this at once, and no
    /// limit counts their memory, so the values pass through a short buffer. Their reader will meet any damage.
    pub fn prefetch(&self, pointers: &[ValuePointer]) -> Result<(), EngineError> {
        if pointers.len() > 1 {
            pointers.iter().for_each(|pointer| self.read_ahead(pointer.offset, pointer.bytes.into()));
        }
        let mut piece = Vec::new();
        for pointer in pointers {
            let bytes = pointer.bytes as usize;
            for start in (0..bytes).step_by(PREFETCH_PIECE_BYTES) {
                piece.resize(PREFETCH_PIECE_BYTES.min(bytes - start), 0);
                self.is_readable(self.file.read_at(pointer.offset + start as u64, &mut piece))?;
            }
        }
        Ok(())
    }

    /// As [`Self::read`], and lists the value as damaged if the bytes before it are. No client needs these, but a
    /// collection cannot get past them.
    pub fn read_record(&self, table: Table, key: &[u8], pointer: &ValuePointer) -> Result<Bytes, EngineError> {
        let (offset, mut bytes) = (pointer.record_offset(key), vec![0; pointer.record_bytes(key) as usize]);
        let is_readable = self.is_readable(self.file.read_at(offset, &mut bytes))?;
        let is_own =
            |record: Record| (record.table, record.key, record.value.len()) == (table, key, pointer.bytes as usize);
        let has_head = Record::first(&bytes, offset).is_ok_and(is_own);
        let value = Bytes::from(bytes).slice((pointer.offset - offset) as usize..);
        if !is_readable || !pointer.is_of(key, &value) {
            return Err(self.damaged(table, key, pointer));
        }
        if !has_head {
            self.damaged(table, key, pointer);
        }
        Ok(value)
    }

    /// False if the disk reports these bytes as damaged.
    pub fn read_at(&self, offset: u64, out: &mut [u8]) -> Result<bool, EngineError> {
        self.is_readable(self.file.read_at(offset, out))
    }

    /// As [`Self::read_at`]; `None` if it would wait for the disk.
    pub fn read_cached_at(&self, offset: u64, out: &mut [u8]) -> Result<Option<bool>, EngineError> {
        match self.file.read_cached_at(offset, out) {
            Ok(false) => Ok(None),
            read => self.is_readable(read).map(Some),
        }
    }

    fn is_readable<T>(&self, read: io::Result<T>) -> Result<bool, EngineError> {
        match read {
            Ok(_) => Ok(true),
            Err(error) if ReadFault::of(&error).is_some() => Ok(false),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Lists the value at `pointer` as damaged, and gives the error for its reader.
    pub fn damaged(&self, table: Table, key: &[u8], pointer: &ValuePointer) -> EngineError {
        if table != Table::Data {
            // No other replica has a staged row under this key.
            return EngineError::Damaged(format!("{}: the staged value of {}", self.path.display(), brief(key)));
        }
        self.health.damage.add(key, pointer);
        EngineError::DamagedValue(Bytes::copy_from_slice(key))
    }

    /// Writes the record at `pointer` again, durably. Its neighbours in a sector are the same before and after, so a
    /// power cut cannot harm them.
    pub fn write_again(&self, key: &[u8], value: &[u8], pointer: &ValuePointer) -> Result<(), EngineError> {
        let (offset, mut record) = (pointer.record_offset(key), Vec::new());
        put_record(&mut record, offset, Table::Data, key, value);
        let written = self.file.write_at(offset, &record).and_then(|()| self.file.sync());
        // A disk that takes the write may still be unable to read it. A bad sector may also fail the write, since the
        // system reads a page before it changes a part of it. Only this read tells that from a full or failing disk.
        match self.file.read_at(offset, &mut record) {
            Err(error) if ReadFault::of(&error) == Some(ReadFault::Unreadable) => {
                Err(self.fail(ReadFault::Unreadable.error(format!("a value cannot be repaired: {error}"))))
            }
            read => written.and(read).map_err(|error| self.fail(error)),
        }
    }

    /// Whether the file has other bytes at `pointer` than the value of `key`. A read error leaves that open.
    pub fn has_wrong_bytes(&self, key: &[u8], pointer: &ValuePointer) -> bool {
        let mut value = vec![0; pointer.bytes as usize];
        match self.file.read_at(pointer.offset, &mut value) {
            Ok(()) => !pointer.is_of(key, &value),
            Err(error) => ReadFault::of(&error) == Some(ReadFault::WrongBytes),
        }
    }

    /// Gives the space of these bytes back to the disk. `end` is that of the last extent that is still needed.
    pub fn release(&self, bytes: Range<u64>, end: u64) -> io::Result<()> {
        self.health.damage.forget(bytes.clone());
        if end <= bytes.start {
            self.file.set_len(end)
        } else {
            self.file.discard(bytes.start, bytes.end - bytes.start)
        }
    }

    /// Gives `take` the records of an extent, up to one with a damaged head or sector. It reads and gives them in
    /// pieces of `piece_bytes`, or of one record.
    pub fn read_records(
        &self,
        mut extent: Range<u64>,
        piece_bytes: usize,
        mut take: impl FnMut(Vec<Record<'_>>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let (mut piece, mut needed) = (Vec::new(), HEAD_BYTES);
        while needed as u64 <= extent.end - extent.start {
            let offset = extent.start;
            piece.resize(needed.max(piece_bytes).min((extent.end - offset) as usize), 0);
            if !self.is_readable(self.file.read_at(offset, &mut piece))? {
                break;
            }
            let mut records = Vec::new();
            needed = loop {
                match Record::first(&piece[(extent.start - offset) as usize..], extent.start) {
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

    /// A scan has passed over a removed row.
    pub fn count_passed_removal(&self) {
        self.health.passed_removals.fetch_add(1, Ordering::Relaxed);
    }

    fn fail(&self, error: io::Error) -> EngineError {
        self.health.keep(EngineError::io(&error));
        EngineError::disk(error)
    }
}
