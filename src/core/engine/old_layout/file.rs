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

use crate::{
    engine::{
        EngineError, OLD_LAYOUT_FORMAT, Table, View,
        memtable::layers::{self, Layer},
        numbers::BatchNumber,
        tree::{
            backend::{BLOCK_BYTES, CHECKSUM_BYTES, UnwrittenBlockPolicy, verify_checksums},
            files::{DEFAULT_PAGE_CACHE_BYTES, wal_path},
            flushed::FlushedTables,
            format::read_format,
            wal_position::read_wal_position,
        },
        wal::{
            file::{HEADER_BYTES, WalPosition, decode_header},
            record,
        },
    },
    env::{CORRUPTION_MESSAGE_SUFFIX, Disk, File, ReadFault},
};

/// The magic number at the start of a plain redb file, which has no block checksums.
const REDB_MAGIC: [u8; 4] = *b"redb";

/// The size in bytes of the single WAL segment in format 6.
const SEGMENT_BYTES: usize = 1 << 20;
const WAL_BYTES: u64 = (HEADER_BYTES + SEGMENT_BYTES) as u64;

/// An open file of format 6, with the batches from its WAL applied on top.
pub(super) struct Format6File {
    pub path: PathBuf,
    pub view: View,
    /// The position at which the WAL continues after the file is migrated to the current format. It follows all batches
    /// written in format 6, and no record of the old WAL is valid after it.
    pub next_wal_position: WalPosition,
    database: Database,
}

/// Returns the format version of a file that has an older block layout.
pub(in crate::engine) fn format_of(file: Box<dyn File>, path: &Path) -> Result<u64, EngineError> {
    open_database(file, path).map(|(_, format)| format)
}

/// Returns the number of bytes by which a WAL of format 6 must grow to hold two segments of `segment_bytes`.
pub(super) fn wal_growth_bytes(segment_bytes: usize) -> u64 {
    (2 * segment_bytes).saturating_sub(SEGMENT_BYTES) as u64
}

impl Format6File {
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Format6File, EngineError> {
        let (database, found) = open_database(disk.open(path).map_err(EngineError::from_redb)?, path)?;
        if found != OLD_LAYOUT_FORMAT {
            return Err(EngineError::UnsupportedFormat { path: path.to_owned(), found });
        }
        let flushed = read_wal_position(&database.begin_read().map_err(EngineError::from_redb)?)?;
        let (batches, last) = read_wal(disk, &wal_path(path), flushed)?;
        let definition = |table: Table| match table {
            Table::Tombstone => TableDefinition::new("tomb"),
            other => other.definition(),
        };
        let view = View::new(
            FlushedTables::open_old_format(&database, definition)?,
            vec![Arc::new(batches)],
            Default::default(),
        );
        let next_wal_position = WalPosition {
            last_batch_number: last.last_batch_number.next(),
            checksum: record::checksum(last.checksum, b"migrated"),
        };
        Ok(Format6File { path: path.to_owned(), view, next_wal_position, database })
    }

    /// Returns the total size in bytes of all keys and values, plus redb's metadata for them. Reads all pages.
    pub fn bytes_of_rows(&self) -> Result<u64, EngineError> {
        let transaction = self.database.begin_write().map_err(EngineError::from_redb)?;
        let stats = transaction.stats().map_err(EngineError::from_redb)?;
        transaction.abort().map_err(EngineError::from_redb)?;
        Ok(stats.stored_bytes() + stats.metadata_bytes())
    }

    /// Extends the WAL file to two segments by appending zeros. The zeros are written out, instead of leaving a sparse
    /// file, because a commit must never need to allocate disk space.
    pub fn grow_wal(&self, disk: &dyn Disk, segment_bytes: usize) -> io::Result<()> {
        let wal = disk.open(&wal_path(&self.path))?;
        let end = WAL_BYTES + wal_growth_bytes(segment_bytes);
        let zeros = vec![0; SEGMENT_BYTES];
        for at in (WAL_BYTES..end).step_by(zeros.len()) {
            wal.write_at(at, &zeros[..zeros.len().min((end - at) as usize)])?;
        }
        wal.sync()
    }

    /// Truncates the WAL back to its length in format 6.
    pub fn shrink_wal(&self, disk: &dyn Disk) -> io::Result<()> {
        disk.open(&wal_path(&self.path))?.set_len(WAL_BYTES)
    }
}

/// Reads a WAL in storage format 6. `flushed` is the position of the last write batch that the redb file contains.
/// Returns the changes of all later batches, and the position of the last batch in the WAL.
///
/// The checksums form a chain: each record's checksum is seeded with that of the previous record. In format 6, the
/// chain starts from `flushed.checksum` at the segment's first record, even if the segment also holds batches that the
/// redb file already contains. Those batches are skipped.
fn read_wal(disk: &dyn Disk, path: &Path, flushed: WalPosition) -> Result<(Layer, WalPosition), EngineError> {
    let error = |reason: &str| EngineError::Disk(format!("{}: {reason}", path.display()));
    let mut bytes = vec![0; WAL_BYTES as usize];
    let read = disk.open(path).and_then(|file| file.read_at(0, &mut bytes));
    read.map_err(|reason| error(&format!("cannot read the write-ahead log, which has the latest commits: {reason}")))?;
    let mut changes = Layer::new();
    let mut last = flushed;
    for record in record::valid_records(&bytes[HEADER_BYTES..], flushed.checksum)
        .iter()
        .filter(|record| record.batch_number > flushed.last_batch_number.0)
    {
        let batch =
            record.decode(&changes).ok_or_else(|| error("this build cannot decode a write-ahead log record"))?;
        layers::merge_into_layer(&mut changes, batch);
        last = WalPosition { last_batch_number: BatchNumber(record.batch_number), checksum: record.checksum };
    }
    if decode_header(&bytes).is_none_or(|durable| last.last_batch_number.0 < durable) {
        return Err(EngineError::corruption(format!(
            "{}: the write-ahead log lacks batches that were synced",
            path.display()
        )));
    }
    Ok((changes, last))
}

/// Opens the file with redb, and returns the database and its format version.
fn open_database(file: Box<dyn File>, path: &Path) -> Result<(Database, u64), EngineError> {
    let open = || {
        let blocks = ReadOnlyBackend::new(file).map_err(EngineError::from_redb)?;
        let database = Database::builder().set_cache_size(DEFAULT_PAGE_CACHE_BYTES).create_with_backend(blocks);
        let database = database.map_err(EngineError::from_redb)?;
        let format = read_format(&database.begin_read().map_err(EngineError::from_redb)?)?;
        Ok((database, format))
    };
    open().map_err(|cause: EngineError| match cause {
        corrupt @ EngineError::CorruptFile(ReadFault::WrongBytes, _) => {
            let causes = format!("it is not a data file of this or an older build, or {CORRUPTION_MESSAGE_SUFFIX}");
            corrupt.map_message(|cause| format!("{} cannot be opened: {causes}: {cause}", path.display()))
        }
        other => other.map_message(|cause| format!("{} cannot be opened: {cause}", path.display())),
    })
}

/// A redb storage backend for the older block layouts that never modifies the file. redb writes a few blocks when it
/// opens and closes a database, and those writes are kept in memory.
#[derive(Debug)]
struct ReadOnlyBackend {
    file: Box<dyn File>,
    /// The size in bytes of the checksum before each block; zero if the file has no checksums.
    block_checksum_bytes: usize,
    write_overlay: Mutex<WriteOverlay>,
}

#[derive(Debug)]
struct WriteOverlay {
    /// The length of the file as redb sees it, in blocks.
    block_count: usize,
    /// The number of blocks at the start of the file whose contents on disk are still valid. When redb truncates the
    /// file, only this number is lowered: the file on disk stays unchanged.
    visible_disk_block_count: usize,
    written_blocks: BTreeMap<usize, Vec<u8>>,
}

impl ReadOnlyBackend {
    fn new(file: Box<dyn File>) -> io::Result<ReadOnlyBackend> {
        let mut start = [0; REDB_MAGIC.len()];
        file.read_at(0, &mut start)?;
        let block_checksum_bytes = if start == REDB_MAGIC { 0 } else { CHECKSUM_BYTES };
        let block_count = file.len()? as usize / (block_checksum_bytes + BLOCK_BYTES);
        if block_count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(ReadOnlyBackend {
            file,
            block_checksum_bytes,
            write_overlay: Mutex::new(WriteOverlay {
                block_count,
                visible_disk_block_count: block_count,
                written_blocks: BTreeMap::new(),
            }),
        })
    }

    fn lock_write_overlay(&self) -> MutexGuard<'_, WriteOverlay> {
        self.write_overlay.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn block(&self, block_number: usize, unwritten: UnwrittenBlockPolicy) -> io::Result<Vec<u8>> {
        let overlay = self.lock_write_overlay();
        if let Some(block) = overlay.written_blocks.get(&block_number) {
            return Ok(block.clone());
        }
        let mut sum = vec![0; self.block_checksum_bytes + BLOCK_BYTES];
        if block_number >= overlay.block_count {
            return Err(io::ErrorKind::UnexpectedEof.into());
        } else if block_number < overlay.visible_disk_block_count {
            self.file.read_at((block_number * sum.len()) as u64, &mut sum)?;
        }
        let block = sum.split_off(self.block_checksum_bytes);
        verify_checksums(block_number, &block, &sum, unwritten).map(|()| block)
    }
}

impl StorageBackend for ReadOnlyBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok((self.lock_write_overlay().block_count * BLOCK_BYTES) as u64)
    }

    fn read(&self, offset: u64, mut out: &mut [u8]) -> Result<(), BackendError> {
        let mut at = offset as usize;
        while !out.is_empty() {
            at += io::Write::write(
                &mut out,
                &self.block(at / BLOCK_BYTES, UnwrittenBlockPolicy::Reject)?[at % BLOCK_BYTES..],
            )?;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut overlay = self.lock_write_overlay();
        let count = len as usize / BLOCK_BYTES;
        overlay.block_count = count;
        overlay.visible_disk_block_count = overlay.visible_disk_block_count.min(count);
        overlay.written_blocks.retain(|number, _| *number < count);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, mut data: &[u8]) -> Result<(), BackendError> {
        let mut at = offset as usize;
        while !data.is_empty() {
            let block_number = at / BLOCK_BYTES;
            let within = at % BLOCK_BYTES;
            // Skip the read if the whole block is overwritten: a free block may be torn and fail its checksum.
            let is_whole = within == 0 && data.len() >= BLOCK_BYTES;
            let mut block =
                if is_whole { vec![0; BLOCK_BYTES] } else { self.block(block_number, UnwrittenBlockPolicy::Accept)? };
            at += io::Read::read(&mut data, &mut block[within..])?;
            self.lock_write_overlay().written_blocks.insert(block_number, block);
        }
        Ok(())
    }
}
