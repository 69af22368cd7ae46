//! Storage. This is the only module that uses redb. An [`Engine`] is one file of ordered tables. State machines read it
//! through a [`View`] and change it through a [`Batch`]. The driver commits one batch in a turn: a record in the
//! [`journal`], at most one sync, and then its rows are in [`memory`]. When a segment of the journal is full, a
//! [`flush`] writes them to redb, beside later commits.
//!
//! Invariants:
//! - a power cut leaves a batch complete or absent. A batch that may be lost becomes durable with the next one that
//!   must not;
//! - an open engine shows durable data only, except for its own batches that may be lost;
//! - a view never changes, and shows the state right after a commit;
//! - a damaged block is noticed when it is read, see [`backend`];
//! - a redb file appears under its name when it is complete, after its journal, see [`files`].
//!
//! A failed sync ends the node, and the next start may read pages from the cache that never reached the disk. That is
//! safe because redb writes and syncs its header whenever it opens a file. Check this again when redb is upgraded.

mod backend;
mod batch;
mod checkpoint;
mod compact;
mod files;
mod flush;
#[doc(hidden)]
pub mod format6;
mod journal;
mod key;
mod layers;
mod memory;
mod record;
mod start;
mod tables;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use redb::{Database, ReadTransaction, ReadableDatabase, WriteTransaction};

pub use batch::{Batch, View};
pub use compact::Compaction;
pub use tables::{Table, group_key, log_key, shard_of, stage_key};

use self::{
    backend::Failure,
    batch::Tables,
    checkpoint::{checkpoint, mark, put_mark},
    files::{CACHE_BYTES, aside, attach, beside, folder_of, make},
    flush::Flush,
    journal::{Journal, Mark},
    memory::Memory,
    record::AllChanges,
};
use crate::{
    env::{Disk, SharedLock},
    planted::{Bug, planted},
    probe::probe,
};

/// The version of all rows and files. An engine refuses another one; a node migrates [`format6`] first.
pub const FORMAT_VERSION: u64 = 11;

/// Bytes of a segment of the journal, unless another number is asked for.
const SEGMENT_BYTES: usize = 1 << 20;

/// Rows for one flush, unless another number is asked for.
const SEGMENT_ROWS: usize = 2048;

/// A flush writes a segment in about so many parts.
const FLUSH_PARTS: usize = 8;

/// Bytes of such a part at most. A commit's sync waits while the disk writes it.
const FLUSH_BYTES_MAX: usize = 256 << 10;

/// Bytes of a batch that is written in a fraction of a millisecond.
const BRIEF_BYTES_MAX: u64 = 256 << 10;

const FORMAT_KEY: &[u8] = b"format";

/// Sizes of an engine.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes of redb's page cache.
    pub cache_bytes: usize,
    /// Bytes of a segment of the journal. The file of a journal keeps its length, so a later increase has no effect.
    pub segment_bytes: usize,
    /// Rows that wait in memory for one flush at most. Each may change another page of redb, so this limits the space
    /// that a flush needs on the disk.
    pub segment_rows: usize,
    /// Whether a start writes the journal's batches to redb at once, however long that takes.
    pub must_checkpoint: bool,
}

impl Default for Sizes {
    fn default() -> Sizes {
        Sizes {
            cache_bytes: CACHE_BYTES,
            segment_bytes: SEGMENT_BYTES,
            segment_rows: SEGMENT_ROWS,
            must_checkpoint: false,
        }
    }
}

/// The disk failed. The node ends, because a disk that fails once is not trusted again.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// An error of redb or of the disk.
    #[error("{0}")]
    Disk(String),
    /// Another version of MatrixKV wrote the file.
    #[error("{path}: data format {found}; this build reads format {FORMAT_VERSION}. {}", remedy(*found))]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's version.
        found: u64,
    },
    /// A row cannot be decoded.
    #[error("a row is damaged: {0}")]
    Damaged(String),
}

/// The advice for an administrator whose folder has the format `found`.
fn remedy(found: u64) -> &'static str {
    match found {
        format6::FORMAT => "A node of this build migrates the folder when it starts; stop all older nodes first",
        FORMAT_VERSION.. => "A newer build wrote the folder; use that build or a later one",
        _ => {
            "No release wrote this format, and it cannot be migrated. Start the build that wrote it, read the keys with \
             its `matrixkv ctl scan`, and write them to a new cluster with `matrixkv ctl load`"
        }
    }
}

impl EngineError {
    fn disk(error: impl std::fmt::Display) -> Self {
        Self::Disk(error.to_string())
    }
}

impl From<crate::wire::CodecError> for EngineError {
    fn from(error: crate::wire::CodecError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// A file of tables with its journal. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

struct Inner {
    database: Database,
    failure: Failure,
    /// `None` after a failed commit, so that nothing is written on top of it.
    journal: Mutex<Option<Journal>>,
    /// The flush under way. It is locked after `journal`, and before `memory`.
    flush: Mutex<Option<Flush>>,
    /// Bytes that a call of [`Engine::flush`] writes, about.
    flush_bytes: usize,
    segment_rows: usize,
    memory: Mutex<Memory>,
    /// The number of the last batch when the file was opened.
    found: u64,
    /// Free bytes in the file when it was opened, if they were counted.
    free_pages: u64,
    /// The number of the last batch that is durable.
    durable: Arc<AtomicU64>,
    /// The number of calls of [`Engine::write_through`].
    writes_through: AtomicU64,
    /// The lock of the folder. It is the last field, since `database` writes when it is dropped.
    lock: Option<SharedLock>,
}

impl Engine {
    /// Opens the file at `path`, or creates it.
    pub fn open<D: Disk>(disk: &D, path: &Path) -> Result<Engine, EngineError> {
        Self::open_with(disk, path, &Sizes::default())
    }

    /// As [`Self::open`], with other sizes.
    pub fn open_with<D: Disk>(disk: &D, path: &Path, sizes: &Sizes) -> Result<Engine, EngineError> {
        let names = disk.list(folder_of(path)).map_err(EngineError::disk)?;
        let is_there = |path: &Path| path.file_name().is_some_and(|name| names.iter().any(|other| *name == **other));
        if !is_there(path) {
            if is_there(&beside(path)) && Journal::was_used(disk, &beside(path))? {
                let why = "it is missing; the journal beside it has the latest commits";
                return Err(EngineError::Disk(format!("{}: {why}", path.display())));
            }
            Self::create(disk, path, sizes.segment_bytes)?;
        } else {
            if is_there(&aside(path)) {
                // A power cut or a kill left it incomplete.
                disk.remove(&aside(path)).map_err(EngineError::disk)?;
            }
            // A compaction may have ended between its rename and the sync of the folder. Without this sync a power cut
            // could bring the old file back beside the new journal.
            disk.sync_dir(folder_of(path)).map_err(EngineError::disk)?;
        }
        let file = disk.open(path).map_err(EngineError::disk)?;
        if backend::has_older_layout(&file).map_err(EngineError::disk)? {
            return Err(EngineError::Format { path: path.to_owned(), found: format6::format_of(file, path)? });
        }
        // The disk names the file in its errors; redb does not.
        let (database, failure) = attach(file, sizes.cache_bytes).map_err(|error| match error {
            EngineError::Disk(why) => EngineError::Disk(format!("{} cannot be opened: {why}", path.display())),
            other => other,
        })?;
        let read = database.begin_read().map_err(EngineError::disk)?;
        match format_in(&read)? {
            FORMAT_VERSION => {}
            found => return Err(EngineError::Format { path: path.to_owned(), found }),
        }
        let (mut journal, batches) = Journal::open(disk, &beside(path), mark(&read)?)?;
        drop(read);
        journal.limit_segments(sizes.segment_bytes);
        let found = journal.mark().number;
        let memory = Mutex::new(start::recover(&database, &mut journal, batches, sizes)?);
        let durable = Arc::new(AtomicU64::new(journal.mark().number));
        let flush_bytes = (journal.limit() / FLUSH_PARTS).min(FLUSH_BYTES_MAX);
        let (journal, flush) = (Mutex::new(Some(journal)), Mutex::new(None));
        let free_pages = 0;
        Ok(Engine(Arc::new(Inner {
            database,
            failure,
            journal,
            flush,
            flush_bytes,
            segment_rows: sizes.segment_rows,
            memory,
            found,
            free_pages,
            durable,
            writes_through: AtomicU64::new(0),
            lock: None,
        })))
    }

    /// Makes an engine that was just opened hold `lock` until its files are closed. A commit or a flush on another
    /// thread may outlast the node that began it.
    pub fn with_lock(mut self, lock: SharedLock) -> Engine {
        self.opened().lock = Some(lock);
        self
    }

    /// Creates the journal first, so that a redb file always has one.
    fn create<D: Disk>(disk: &D, path: &Path, segment_bytes: usize) -> Result<(), EngineError> {
        Journal::create(disk, &beside(path), segment_bytes)?;
        make(disk, path, |transaction| initialise(transaction, Mark::FIRST))
    }

    /// Closes the file if no other handle uses it. Gives the disk's error, if there was one.
    fn close(self) -> Result<(), EngineError> {
        let failure = self.0.failure.clone();
        drop(self);
        failure.get().map_or(Ok(()), |why| Err(EngineError::Disk(why.clone())))
    }

    /// The number of the last batch when the file was opened. Numbers ascend by one.
    pub fn found(&self) -> u64 {
        self.0.found
    }

    /// Free bytes in the file when it was opened. Zero if they were not counted, see [`Self::open_compact`].
    pub fn free_pages(&self) -> u64 {
        self.0.free_pages
    }

    /// The number of the last durable batch. It rises with each sync.
    pub fn durable(&self) -> Arc<AtomicU64> {
        self.0.durable.clone()
    }

    /// The number of the last durable batch now.
    pub fn last_durable(&self) -> u64 {
        self.0.durable.load(Ordering::Acquire)
    }

    /// How many commits have written all rows in memory to redb at once, since the file was opened.
    pub fn writes_through(&self) -> u64 {
        self.0.writes_through.load(Ordering::Relaxed)
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.0.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The committed state.
    pub fn view(&self) -> View {
        self.memory().view()
    }

    /// The disk's first error, if there was one. All commits fail after it.
    pub fn check(&self) -> Result<(), EngineError> {
        self.0.failure.get().map_or(Ok(()), |why| Err(EngineError::Disk(why.clone())))
    }

    /// Commits `batch`. It is durable afterwards, unless it may be lost. After a failed commit all others fail. It
    /// blocks: call it through [`Disk::offload`].
    pub fn commit(&self, batch: Batch) -> Result<(), EngineError> {
        let Inner { journal, failure, durable, .. } = &*self.0;
        let mut slot = journal.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(mut journal) = slot.take().filter(|_| failure.get().is_none()) else {
            let why = failure.get().map_or("an earlier commit failed", |why| why);
            return Err(EngineError::Disk(why.to_owned()));
        };
        if self.write(&mut journal, batch)? {
            durable.store(journal.mark().number, Ordering::Release);
        }
        *slot = Some(journal);
        Ok(())
    }

    /// Whether a commit of `batch` would only append a short record to the journal, without a sync.
    pub fn is_brief(&self, batch: &Batch) -> bool {
        let fits =
            |journal: &Journal| self.fits(journal, record::length(batch.changes()), layers::rows(batch.changes()));
        !batch.must_sync()
            && batch.bytes() <= BRIEF_BYTES_MAX
            && self.0.journal.try_lock().is_ok_and(|journal| journal.as_ref().is_some_and(fits))
    }

    /// Whether the segment in use takes so much more.
    fn fits(&self, journal: &Journal, bytes: usize, rows: usize) -> bool {
        journal.has_space(bytes) && self.memory().rows() + rows <= self.0.segment_rows
    }

    /// Lets the next flush write all rows that wait in memory, though their segment is not full. It blocks like
    /// [`Self::commit`], and after an error all commits fail.
    pub fn end_segment(&self) -> Result<(), EngineError> {
        let mut slot = self.0.journal.lock().unwrap_or_else(PoisonError::into_inner);
        let has_rows = !self.must_flush() && self.memory().rows() > 0;
        let Some(mut journal) = slot.take_if(|_| has_rows) else { return Ok(()) };
        journal.switch_segment().map_err(EngineError::disk)?;
        self.memory().freeze(journal.mark());
        *slot = Some(journal);
        Ok(())
    }

    /// Whether this batch is durable now, and with it all earlier ones.
    fn write(&self, journal: &mut Journal, batch: Batch) -> Result<bool, EngineError> {
        let must_sync = batch.must_sync();
        let must_sync = must_sync && !planted(Bug::SkipSync);
        // The view of the batch is dropped here, so that the newest layer can change in place.
        let changes = batch.into_changes();
        let (bytes, rows) = (record::length(&changes), layers::rows(&changes));
        if !self.fits(journal, bytes, rows) {
            let is_other_free = !self.must_flush();
            let may_switch = is_other_free || planted(Bug::ReuseSegment);
            if !may_switch || bytes > journal.limit() || rows > self.0.segment_rows {
                probe!(!is_other_free, "a commit overtakes a flush, since both segments are full");
                probe!(bytes > journal.limit(), "a batch is longer than a segment of the journal");
                return self.write_through(journal, changes).map(|()| true);
            }
            journal.switch_segment().map_err(EngineError::disk)?;
            if is_other_free {
                self.memory().freeze(journal.mark());
            }
        }
        journal.append(&changes).map_err(EngineError::disk)?;
        if must_sync {
            journal.sync().map_err(EngineError::disk)?;
        }
        probe!(self.must_flush(), "a batch is committed beside a flush");
        self.memory().add(changes);
        Ok(must_sync)
    }

    /// Writes all rows in memory and these changes to redb at once. A batch longer than a segment needs that, and so
    /// does one that comes when both segments are full, because the flush is too slow.
    fn write_through(&self, journal: &mut Journal, changes: AllChanges) -> Result<(), EngineError> {
        let mut flush = self.0.flush.lock().unwrap_or_else(PoisonError::into_inner);
        let layers = self.memory().layers();
        let transaction = self.0.database.begin_write().map_err(EngineError::disk);
        let rows = layers.iter().map(|layer| &**layer).chain([&changes]);
        let written = transaction.and_then(|transaction| checkpoint(transaction, journal, rows));
        let tables = written.and_then(|()| Tables::open(&self.0.database));
        // The flush under way must not write its older rows over these.
        let tables = tables.inspect_err(|error| self.fail(error))?;
        *flush = None;
        *self.memory() = Memory::new(tables);
        self.0.writes_through.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Nothing is committed or flushed after this error.
    fn fail(&self, error: &EngineError) {
        self.0.failure.get_or_init(|| error.to_string());
    }
}

/// Gives a new file its tables, its mark and its format.
fn initialise(transaction: &WriteTransaction, mark: Mark) -> Result<(), EngineError> {
    for table in Table::ALL {
        transaction.open_table(table.definition()).map_err(EngineError::disk)?;
    }
    put_mark(transaction, mark)?;
    let mut meta = transaction.open_table(Table::Meta.definition()).map_err(EngineError::disk)?;
    meta.insert(FORMAT_KEY, &FORMAT_VERSION.to_be_bytes()[..]).map(drop).map_err(EngineError::disk)
}

/// The format of a file; zero if it names none.
fn format_in(transaction: &ReadTransaction) -> Result<u64, EngineError> {
    let meta = transaction.open_table(Table::Meta.definition()).map_err(EngineError::disk)?;
    let row = meta.get(FORMAT_KEY).map_err(EngineError::disk)?;
    Ok(row.and_then(|row| row.value().try_into().ok()).map_or(0, u64::from_be_bytes))
}
