//! Storage. This is the only module that uses redb. An [`Engine`] is one file of ordered tables. State machines read it
//! through a [`View`] and change it through a [`Batch`]. The driver commits one batch in a turn: a record in the
//! [`journal`], at most one sync, and then its rows are in [`memory`]. When a segment of the journal is full, a
//! [`flush`] writes them to redb and to the file of long [`values`], beside later commits.
//!
//! Invariants:
//! - a power cut leaves a batch complete or absent. A batch that may be lost becomes durable with the next one that
//!   must not;
//! - an open engine shows durable data only, except for its own batches that may be lost or are staged;
//! - a view never changes, and shows the state right after a commit;
//! - a damaged block or value is noticed when it is read, see [`backend`] and [`damage`];
//! - a redb file appears under its name when it is complete, after its journal, see [`files`].
//!
//! A failed sync ends the node, and the next start may read pages from the cache that never reached the disk. That is
//! safe because redb writes and syncs its header whenever it opens a file. Check this again when redb is upgraded.

mod backend;
mod batch;
mod changes;
mod checkpoint;
mod commit;
mod damage;
mod deferred;
mod extents;
mod files;
mod flush;
mod flushed;
#[doc(hidden)]
pub mod format6;
mod heads;
mod journal;
mod key;
mod layers;
mod live;
mod memory;
mod place;
mod progress;
mod quotes;
mod read_ahead;
mod record;
mod renewal;
mod rewrite;
mod rows;
mod runs;
mod salvage;
mod search;
mod shrink;
mod slack;
mod start;
mod tables;
mod tree;
mod values;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use redb::{ReadTransaction, ReadableDatabase, WriteTransaction};

pub use backend::ZEROED;
pub use batch::{Batch, View, rows_scanned};
pub use damage::DamagedValue;
pub use live::Live;
pub use place::DAMAGED_VALUES_MAX;
pub use renewal::Blocks;
pub use salvage::Salvage;
pub use search::{ValueId, ValueSearch};
pub use shrink::Shrinking;
pub use slack::Reclaimer;
pub use tables::{Table, group_key, log_key, shard_of, stage_key};
pub(crate) use tables::{entry_key, shard_key};
pub use values::row_hash;
pub(crate) use values::{Glimpse, Outline};

use self::{
    backend::{Failure, Troubles},
    checkpoint::{mark, put_mark},
    files::{CACHE_BYTES, aside, beside, folder_of, make, reattach},
    flush::Flush,
    journal::{Journal, Mark},
    memory::Memory,
    tree::Tree,
};
use crate::{
    env::{DAMAGED, Disk, ReadFault, SharedLock},
    types::brief,
};

/// The newest version of rows and files. An engine opens it and the two before; a node migrates [`format6`] first.
pub const FORMAT_VERSION: u64 = 13;

/// The format of a file until [`Engine::allow_heads`]: long values have a file of their own.
const VALUES_FORMAT: u64 = 12;

/// The format of a file until [`Engine::raise_format`]: all rows are in redb's tables.
const PLAIN_FORMAT: u64 = 11;

/// Bytes of a segment of the journal, unless another number is asked for.
const SEGMENT_BYTES: usize = 1 << 20;

/// Rows for one flush, unless another number is asked for.
const SEGMENT_ROWS: usize = 2048;

const FORMAT_KEY: &[u8] = b"format";

/// Sizes of an engine.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes of redb's page caches: that of the file, and that of its copy during a [`rewrite`].
    pub cache_bytes: usize,
    /// Bytes of a segment of the journal. The file of a journal keeps its length, so a later increase has no effect.
    pub segment_bytes: usize,
    /// Rows that wait in memory for one flush at most. Each may change another page of redb, so this limits the space
    /// that a flush needs on the disk. In format 12 a user's key counts as half a row.
    pub segment_rows: usize,
    /// Whether a start writes the journal's batches to redb at once, however long that takes. It then changes no more
    /// pages than two segments have rows.
    pub must_checkpoint: bool,
}

impl Sizes {
    /// A rewrite writes rows in the order of their keys, and needs few pages again.
    fn copy_cache_bytes(&self) -> usize {
        self.cache_bytes / 16
    }

    fn file_cache_bytes(&self) -> usize {
        self.cache_bytes - self.copy_cache_bytes()
    }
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

/// A failure of the disk or of the stored data. The node exits, unless it can repair what is damaged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// An error of redb or of the disk.
    #[error("{0}")]
    Disk(String),
    /// A page or the journal cannot be read as it was written. The node may replace its files.
    #[error("{1}")]
    BadFile(ReadFault, String),
    /// Another version of MatrixKV wrote the file.
    #[error("{path}: data format {found}; this build reads format {PLAIN_FORMAT} to {FORMAT_VERSION}. {}", remedy(*found))]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's version.
        found: u64,
    },
    /// A row cannot be decoded.
    #[error("a row is damaged: {0}")]
    Damaged(String),
    /// The long value of this key is damaged. The engine goes on, and [can repair it](Engine::repair).
    #[error("store.values: the value of \"{}\" is not what was written there: {DAMAGED}", brief(.0))]
    DamagedValue(Bytes),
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
    fn disk(error: impl Into<redb::Error>) -> Self {
        match error.into() {
            redb::Error::Io(error) => Self::io(&error),
            error @ redb::Error::Corrupted(_) => Self::wrong_bytes(error),
            error => Self::Disk(error.to_string()),
        }
    }

    /// An error of the disk, with its [`ReadFault`] if it has one.
    pub fn io(error: &std::io::Error) -> Self {
        match ReadFault::of(error) {
            Some(fault) => Self::BadFile(fault, error.to_string()),
            None => Self::Disk(error.to_string()),
        }
    }

    fn wrong_bytes(why: impl std::fmt::Display) -> Self {
        Self::io(&ReadFault::WrongBytes.error(why.to_string()))
    }

    /// This error of the disk with another text. Its kind stays.
    fn reworded(self, text: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Disk(why) => Self::Disk(text(why)),
            Self::BadFile(fault, why) => Self::BadFile(fault, text(why)),
            other => other,
        }
    }
}

impl From<crate::wire::CodecError> for EngineError {
    fn from(error: crate::wire::CodecError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// Numbers of reads that had to wait for the disk.
#[derive(Clone, Copy)]
pub struct ColdReads {
    /// Of redb's pages.
    pub pages: u64,
    /// Of long values.
    pub values: u64,
}

/// A file of tables with its journal. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

struct Inner {
    /// It is locked after `writing`, and before `memory`.
    tree: Mutex<Tree>,
    /// The flush under way. It is locked only while `tree` is.
    flush: Mutex<Option<Flush>>,
    failure: Failure,
    /// Held while the journal's file is written. It is locked first.
    writing: Mutex<()>,
    /// `None` during a commit, and after a failed one. It is locked for moments only, before `memory`.
    journal: Mutex<Option<Journal>>,
    /// With the bytes of a segment that the journal really has.
    sizes: Sizes,
    memory: Mutex<Memory>,
    /// The number of the last batch when the file was opened.
    found: u64,
    /// The number of the last batch that is durable.
    durable: Arc<AtomicU64>,
    /// The number of commits that were checkpoints.
    writes_through: AtomicU64,
    /// A [`renewal::Renewal`].
    renewal: AtomicU8,
    /// The free bytes that the renewal waits for; zero unless it has found fewer.
    space_awaited: AtomicU64,
    /// The lock of the folder. It is the last field, since redb writes when it is dropped.
    lock: Option<SharedLock>,
}

impl Engine {
    /// Opens the file at `path`, or creates it.
    pub fn open<D: Disk>(disk: &D, path: &Path) -> Result<Engine, EngineError> {
        Self::open_with(disk, path, &Sizes::default())
    }

    /// As [`Self::open`], with other sizes.
    pub fn open_with<D: Disk>(disk: &D, path: &Path, sizes: &Sizes) -> Result<Engine, EngineError> {
        let failure = Failure::default();
        // redb may swallow the disk's first error, and report only a consequence of it.
        Self::open_files(disk, path, sizes, failure.clone()).map_err(|error| match (error, failure.get()) {
            (EngineError::Disk(_), Some(first @ EngineError::BadFile(..)))
            | (_, Some(first @ EngineError::BadFile(ReadFault::Unreadable, _))) => {
                first.clone().reworded(|why| format!("{} cannot be opened: {why}", path.display()))
            }
            (error, _) => error,
        })
    }

    fn open_files<D: Disk>(disk: &D, path: &Path, sizes: &Sizes, failure: Failure) -> Result<Engine, EngineError> {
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
            // A rewrite may have ended between its rename and the sync of the folder. Without this sync a power cut
            // could bring the old file back beside the new journal.
            disk.sync_dir(folder_of(path)).map_err(EngineError::disk)?;
        }
        let file = disk.open(path).map_err(EngineError::disk)?;
        if backend::has_older_layout(&file).map_err(EngineError::disk)? {
            return Err(EngineError::Format { path: path.to_owned(), found: format6::format_of(file, path)? });
        }
        // The disk names the file in its errors; redb does not.
        let database = reattach(file, sizes.file_cache_bytes(), failure.clone())
            .map_err(|error| error.reworded(|why| format!("{} cannot be opened: {why}", path.display())))?;
        let read = database.begin_read().map_err(EngineError::disk)?;
        let format = format_in(&read)?;
        if !(PLAIN_FORMAT..=FORMAT_VERSION).contains(&format) {
            return Err(EngineError::Format { path: path.to_owned(), found: format });
        }
        let (mut journal, batches) = Journal::open(disk, &beside(path), mark(&read)?)?;
        drop(read);
        journal.limit_segments(sizes.segment_bytes);
        let (mut tree, mut tables) = Tree::plain(database)?;
        if format >= VALUES_FORMAT {
            tables = tree.open_values(disk, path, &failure)?;
        }
        let engine = Engine(Arc::new(Inner {
            tree: Mutex::new(tree),
            flush: Mutex::default(),
            failure,
            writing: Mutex::default(),
            journal: Mutex::default(),
            sizes: Sizes { segment_bytes: journal.limit(), ..*sizes },
            memory: Mutex::new(Memory::new(tables)),
            found: journal.mark().number,
            durable: Arc::default(),
            writes_through: AtomicU64::new(0),
            renewal: AtomicU8::default(),
            space_awaited: AtomicU64::default(),
            lock: None,
        }));
        engine.recover(&mut journal, batches)?;
        engine.0.durable.store(journal.mark().number, Ordering::Release);
        *engine.journal() = Some(journal);
        Ok(engine)
    }

    /// Makes an engine that was just opened hold `lock` until its files are closed. A commit or a flush on another
    /// thread may outlast the node that began it.
    pub fn with_lock(mut self, lock: SharedLock) -> Engine {
        Arc::get_mut(&mut self.0).expect("it was opened just now").lock = Some(lock);
        self
    }

    /// Creates the journal first, so that a redb file always has one.
    fn create<D: Disk>(disk: &D, path: &Path, segment_bytes: usize) -> Result<(), EngineError> {
        Journal::create(disk, &beside(path), segment_bytes)?;
        make(disk, path, |transaction| initialise(transaction, Mark::FIRST))
    }

    /// The number of the last batch when the file was opened. Numbers ascend by one.
    pub fn found(&self) -> u64 {
        self.0.found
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

    /// The reads that had to wait for the disk, since the file was opened.
    pub fn cold_reads(&self) -> ColdReads {
        let Troubles { cold_pages, cold_values, .. } = &*self.0.failure;
        ColdReads { pages: cold_pages.load(Ordering::Relaxed), values: cold_values.load(Ordering::Relaxed) }
    }

    fn tree(&self) -> MutexGuard<'_, Tree> {
        self.0.tree.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn under_way(&self) -> MutexGuard<'_, Option<Flush>> {
        self.0.flush.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn journal(&self) -> MutexGuard<'_, Option<Journal>> {
        self.0.journal.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.0.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Nothing is committed or flushed after this error.
    fn fail(&self, error: &EngineError) {
        self.0.failure.keep(error.clone());
    }
}

/// Gives a new file its tables, its mark and its format.
fn initialise(transaction: &WriteTransaction, mark: Mark) -> Result<(), EngineError> {
    for table in Table::ALL {
        transaction.open_table(table.definition()).map_err(EngineError::disk)?;
    }
    put_mark(transaction, mark)?;
    put_format(transaction, PLAIN_FORMAT)
}

fn put_format(transaction: &WriteTransaction, format: u64) -> Result<(), EngineError> {
    let mut meta = transaction.open_table(Table::Meta.definition()).map_err(EngineError::disk)?;
    meta.insert(FORMAT_KEY, &format.to_be_bytes()[..]).map(drop).map_err(EngineError::disk)
}

/// The format of a file; zero if it names none.
fn format_in(transaction: &ReadTransaction) -> Result<u64, EngineError> {
    let meta = transaction.open_table(Table::Meta.definition()).map_err(EngineError::disk)?;
    let row = meta.get(FORMAT_KEY).map_err(EngineError::disk)?;
    Ok(row.and_then(|row| row.value().try_into().ok()).map_or(0, u64::from_be_bytes))
}
