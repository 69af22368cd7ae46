//! Read-only access to data files with an older block layout, and to the WAL of format 6.
//!
//! ```text
//! formats 1 to 4     redb's blocks, without checksums
//! formats 5 to 9     checksum, block, checksum, block, ...
//! WAL of format 6    the current header, and a single segment of records in the current encoding
//! ```

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use redb::{BackendError, Database, ReadableDatabase as _, StorageBackend, TableDefinition};

use super::FORMAT;
use crate::{
    engine::{
        EngineError, Table, View,
        memtable::layers::{self, Layer},
        numbers::BatchNumber,
        tree::{
            backend::{BLOCK_BYTES, SUM_BYTES, Unwritten, check},
            files::{CACHE_BYTES, beside},
            flushed::Tables,
            format::format_in,
            mark::mark,
        },
        wal::{
            journal::{HEAD_BYTES, Mark, durable},
            record,
        },
    },
    env::{DAMAGED, Disk, File, ReadFault},
};

/// The magic number at the start of a plain redb file, which has no block checksums.
const REDB_MAGIC: [u8; 4] = *b"redb";

/// The size in bytes of the single WAL segment in format 6.
const SEGMENT_BYTES: usize = 1 << 20;
const JOURNAL_BYTES: u64 = (HEAD_BYTES + SEGMENT_BYTES) as u64;

/// An open file of format 6, with the batches from its WAL applied on top.
pub(super) struct OldFile {
    pub path: PathBuf,
    pub view: View,
    /// The WAL position for the migrated file. It comes after all old batches, and no old WAL record is valid after it.
    pub next_mark: Mark,
    database: Database,
}

/// Returns the format version of a file that has an older block layout.
pub(in crate::engine) fn format_of<F: File>(file: F, path: &Path) -> Result<u64, EngineError> {
    attach(file, path).map(|(_, format)| format)
}

/// Returns the number of bytes by which a WAL of format 6 must grow to hold two segments of `segment_bytes`.
pub(super) fn journal_growth(segment_bytes: usize) -> u64 {
    (2 * segment_bytes).saturating_sub(SEGMENT_BYTES) as u64
}

impl OldFile {
    pub fn open<D: Disk>(disk: &D, path: &Path) -> Result<OldFile, EngineError> {
        let (database, found) = attach(disk.open(path).map_err(EngineError::disk)?, path)?;
        if found != FORMAT {
            return Err(EngineError::Format { path: path.to_owned(), found });
        }
        let held = mark(&database.begin_read().map_err(EngineError::disk)?)?;
        let (batches, last) = read_journal(disk, &beside(path), held)?;
        let definition = |table: Table| match table {
            Table::Tombstone => TableDefinition::new("tomb"),
            other => other.definition(),
        };
        let view = View::new(Tables::open_as(&database, definition)?, vec![Arc::new(batches)], Default::default());
        let next_mark = Mark { number: last.number.next(), sum: record::sum(last.sum, b"migrated") };
        Ok(OldFile { path: path.to_owned(), view, next_mark, database })
    }

    /// Returns the total size in bytes of all keys and values, plus redb's metadata for them. Reads all pages.
    pub fn bytes_of_rows(&self) -> Result<u64, EngineError> {
        let transaction = self.database.begin_write().map_err(EngineError::disk)?;
        let stats = transaction.stats().map_err(EngineError::disk)?;
        transaction.abort().map_err(EngineError::disk)?;
        Ok(stats.stored_bytes() + stats.metadata_bytes())
    }

    /// Extends the WAL to two segments. The zeros are actually written, because a commit must never need to allocate
    /// disk space.
    pub fn grow_journal<D: Disk>(&self, disk: &D, segment_bytes: usize) -> io::Result<()> {
        let (journal, end) = (disk.open(&beside(&self.path))?, JOURNAL_BYTES + journal_growth(segment_bytes));
        let zeros = vec![0; SEGMENT_BYTES];
        for at in (JOURNAL_BYTES..end).step_by(zeros.len()) {
            journal.write_at(at, &zeros[..zeros.len().min((end - at) as usize)])?;
        }
        journal.sync()
    }

    /// Truncates the WAL back to its length in format 6.
    pub fn shrink_journal<D: Disk>(&self, disk: &D) -> io::Result<()> {
        disk.open(&beside(&self.path))?.set_len(JOURNAL_BYTES)
    }
}

/// Reads the WAL, and returns the changes of the batches after `held` and the position of the last batch. In format 6,
/// `held` has the checksum that seeds the start of the segment, so the segment may also contain batches up to `held`.
fn read_journal<D: Disk>(disk: &D, path: &Path, held: Mark) -> Result<(Layer, Mark), EngineError> {
    let error = |why: &str| EngineError::Disk(format!("{}: {why}", path.display()));
    let mut bytes = vec![0; JOURNAL_BYTES as usize];
    let read = disk.open(path).and_then(|file| file.read_at(0, &mut bytes));
    read.map_err(|why| error(&format!("it has the latest commits, and cannot be read: {why}")))?;
    let (mut changes, mut last) = (Layer::new(), held);
    for record in record::found(&bytes[HEAD_BYTES..], held.sum).iter().filter(|record| record.number > held.number.0) {
        let batch = record.decode(&changes).ok_or_else(|| error("this build cannot decode a record"))?;
        layers::add(&mut changes, batch);
        last = Mark { number: BatchNumber(record.number), sum: record.sum };
    }
    if durable(&bytes).is_none_or(|durable| last.number.0 < durable) {
        return Err(EngineError::wrong_bytes(format!("{}: it lacks batches that were synced", path.display())));
    }
    Ok((changes, last))
}

/// Opens the file with redb, and returns the database and its format version.
fn attach<F: File>(file: F, path: &Path) -> Result<(Database, u64), EngineError> {
    let open = || {
        let blocks = Blocks::new(file).map_err(EngineError::disk)?;
        let database = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(blocks);
        let database = database.map_err(EngineError::disk)?;
        let format = format_in(&database.begin_read().map_err(EngineError::disk)?)?;
        Ok((database, format))
    };
    open().map_err(|why: EngineError| match why {
        wrong @ EngineError::BadFile(ReadFault::WrongBytes, _) => {
            let causes = format!("it is no data file of this or an older build, or {DAMAGED}");
            wrong.reworded(|why| format!("{} cannot be opened: {causes}: {why}", path.display()))
        }
        other => other.reworded(|why| format!("{} cannot be opened: {why}", path.display())),
    })
}

/// A redb storage backend for the older block layouts that never modifies the file. redb writes a few blocks when it
/// opens and closes a database, and those writes are kept in memory.
#[derive(Debug)]
struct Blocks<F> {
    file: F,
    /// The size in bytes of the checksum before each block; zero if the file has no checksums.
    sum_bytes: usize,
    changes: Mutex<Changes>,
}

#[derive(Debug)]
struct Changes {
    /// The length of the file as redb sees it, in blocks.
    count: usize,
    /// The number of blocks of the real file that redb has not truncated away.
    in_file: usize,
    written: BTreeMap<usize, Vec<u8>>,
}

impl<F: File> Blocks<F> {
    fn new(file: F) -> io::Result<Blocks<F>> {
        let mut start = [0; REDB_MAGIC.len()];
        file.read_at(0, &mut start)?;
        let sum_bytes = if start == REDB_MAGIC { 0 } else { SUM_BYTES };
        let count = file.len()? as usize / (sum_bytes + BLOCK_BYTES);
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Blocks { file, sum_bytes, changes: Mutex::new(Changes { count, in_file: count, written: BTreeMap::new() }) })
    }

    fn changes(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn block(&self, number: usize, unwritten: Unwritten) -> io::Result<Vec<u8>> {
        let changes = self.changes();
        if let Some(block) = changes.written.get(&number) {
            return Ok(block.clone());
        }
        let mut sum = vec![0; self.sum_bytes + BLOCK_BYTES];
        if number >= changes.count {
            return Err(io::ErrorKind::UnexpectedEof.into());
        } else if number < changes.in_file {
            self.file.read_at((number * sum.len()) as u64, &mut sum)?;
        }
        let block = sum.split_off(self.sum_bytes);
        check(number, &block, &sum, unwritten).map(|()| block)
    }
}

impl<F: File> StorageBackend for Blocks<F> {
    fn len(&self) -> Result<u64, BackendError> {
        Ok((self.changes().count * BLOCK_BYTES) as u64)
    }

    fn read(&self, offset: u64, mut out: &mut [u8]) -> Result<(), BackendError> {
        let mut at = offset as usize;
        while !out.is_empty() {
            at += io::Write::write(&mut out, &self.block(at / BLOCK_BYTES, Unwritten::AreDamage)?[at % BLOCK_BYTES..])?;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let (mut changes, count) = (self.changes(), len as usize / BLOCK_BYTES);
        changes.count = count;
        changes.in_file = changes.in_file.min(count);
        changes.written.retain(|number, _| *number < count);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, mut data: &[u8]) -> Result<(), BackendError> {
        let mut at = offset as usize;
        while !data.is_empty() {
            let (number, within) = (at / BLOCK_BYTES, at % BLOCK_BYTES);
            // Skip the read if the whole block is overwritten: a free block may be torn and fail its checksum.
            let is_whole = within == 0 && data.len() >= BLOCK_BYTES;
            let mut block = if is_whole { vec![0; BLOCK_BYTES] } else { self.block(number, Unwritten::AreSound)? };
            at += io::Read::read(&mut data, &mut block[within..])?;
            self.changes().written.insert(number, block);
        }
        Ok(())
    }
}
