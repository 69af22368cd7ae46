//! The engine, which joins its parts. This is the only module that holds several locks, and [`Inner`] has their order.
//! This file opens an engine, [`commit`] writes batches, and [`maintenance`] has the work beside the commits.
//!
//! A start may find batches that are in the journal only. Their rows return to the memtable, and a flush writes them
//! later: with more data than memory, each row costs redb a read from the disk, and a node would wait for them.
//!
//! Invariants:
//! - a start shows only what it has synced itself, or what the journal's head calls durable
//!   (test `a_record_whose_sync_has_failed_is_written_again`);
//! - each start continues the chain of checksums in a way of its own, so that no record of an earlier one follows its
//!   records (test `records_of_incarnations_that_resume_alike_do_not_mix`).

mod commit;
mod maintenance;

use std::{
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use redb::ReadableDatabase as _;

use super::{
    EngineError, FORMAT_VERSION, PLAIN_FORMAT, Sizes, View,
    health::Health,
    memtable::{Memtable, layers},
    numbers::BatchNumber,
    old_layout,
    repair::scrub::Remedies,
    tree::{
        Occasion, Tree, backend,
        files::{aside, beside, folder_of, make, reattach},
        format::format_in,
        mark::{initialise, mark},
    },
    wal::{
        Wal,
        journal::{Found, Journal, Mark},
        record::{self, first_batch},
    },
};
use crate::{
    env::{Disk, ReadFault, SharedLock},
    planted,
    probe::probe,
};

/// If the second segment is fuller than this, commits would soon wait for the flush of the first, under the watchdog.
const SHARE_MAX: f64 = 0.75;

/// A file of tables with its journal. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<Inner>);

/// A thread takes the locks in the order of their fields.
struct Inner {
    /// Held while the journal's file is written.
    writing: Mutex<()>,
    /// Held while a part of a flush, or other work on the files, waits for the disk.
    tree: Mutex<Tree>,
    /// This and the next one are held for moments only, so that a turn can take them.
    wal: Mutex<Wal>,
    memtable: Mutex<Memtable>,
    health: Arc<Health>,
    remedies: Remedies,
    /// With the bytes of a segment that the journal really has.
    sizes: Sizes,
    /// The last batch when the file was opened.
    found: BatchNumber,
    /// The number of the last batch that is durable.
    durable: Arc<AtomicU64>,
    /// The number of commits that were checkpoints.
    writes_through: AtomicU64,
    /// The lock of the folder. It is the last field, since redb writes when it is dropped.
    lock: Option<SharedLock>,
}

fn lock<T>(part: &Mutex<T>) -> MutexGuard<'_, T> {
    part.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Engine {
    /// Opens the file at `path`, or creates it.
    pub fn open<D: Disk>(disk: &D, path: &Path) -> Result<Engine, EngineError> {
        Self::open_with(disk, path, &Sizes::default())
    }

    /// As [`Self::open`], with other sizes.
    pub fn open_with<D: Disk>(disk: &D, path: &Path, sizes: &Sizes) -> Result<Engine, EngineError> {
        let health = Arc::<Health>::default();
        // redb may swallow the disk's first error, and report only a consequence of it.
        Self::open_files(disk, path, sizes, health.clone()).map_err(|error| match (error, health.error()) {
            (EngineError::Disk(_), Some(first @ EngineError::BadFile(..)))
            | (_, Some(first @ EngineError::BadFile(ReadFault::Unreadable, _))) => {
                first.clone().reworded(|why| format!("{} cannot be opened: {why}", path.display()))
            }
            (error, _) => error,
        })
    }

    fn open_files<D: Disk>(disk: &D, path: &Path, sizes: &Sizes, health: Arc<Health>) -> Result<Engine, EngineError> {
        prepare_files(disk, path, sizes.segment_bytes)?;
        let file = disk.open(path).map_err(EngineError::disk)?;
        if backend::has_older_layout(&file).map_err(EngineError::disk)? {
            return Err(EngineError::Format { path: path.to_owned(), found: old_layout::format_of(file, path)? });
        }
        // The disk names the file in its errors; redb does not.
        let database = reattach(file, sizes.file_cache_bytes(), health.clone())
            .map_err(|error| error.reworded(|why| format!("{} cannot be opened: {why}", path.display())))?;
        let read = database.begin_read().map_err(EngineError::disk)?;
        let format = format_in(&read)?;
        if !(PLAIN_FORMAT..=FORMAT_VERSION).contains(&format) {
            return Err(EngineError::Format { path: path.to_owned(), found: format });
        }
        let (mut journal, batches) = Journal::open(disk, &beside(path), mark(&read)?)?;
        drop(read);
        journal.limit_segments(sizes.segment_bytes);
        let sizes = Sizes { segment_bytes: journal.limit(), ..*sizes };
        let mut tree = Tree::plain(database, sizes, health.clone())?;
        if format > PLAIN_FORMAT {
            tree.open_values(disk, path)?;
        }
        let engine = Engine(Arc::new(Inner {
            writing: Mutex::default(),
            memtable: Mutex::new(Memtable::new(tree.tables().clone())),
            tree: Mutex::new(tree),
            wal: Mutex::new(Wal::Committing),
            health,
            remedies: Remedies::default(),
            sizes,
            found: journal.mark().number,
            durable: Arc::default(),
            writes_through: AtomicU64::new(0),
            lock: None,
        }));
        engine.recover(&mut journal, batches)?;
        engine.set_durable(journal.mark().number);
        engine.wal().end_commit(Some(journal));
        Ok(engine)
    }

    /// Adds the batches that were `found`, and makes them durable.
    fn recover(&self, journal: &mut Journal, found: Vec<Found>) -> Result<(), EngineError> {
        let sizes = &self.0.sizes;
        if !may_resume(journal, &found, sizes, self.has_value_log()) {
            let tree_rows_max = if sizes.must_checkpoint { sizes.segment_rows } else { usize::MAX };
            self.checkpoint(journal, found.iter().map(|found| &found.rows), Occasion::Start { tree_rows_max })?;
            // The view before the checkpoint has kept its pages in use. The next commit frees them.
            return if sizes.must_checkpoint { self.count_start().map(drop) } else { Ok(()) };
        }
        journal.resume(&found, &first_batch(self.count_start()?)).map_err(EngineError::disk)?;
        let mut memtable = self.memtable();
        let mut segments = found.into_iter().peekable();
        while let Some(Found { rows, mark, .. }) = segments.next() {
            memtable.add(rows);
            if segments.peek().is_some() {
                probe!(Engine, "a start goes on with an interrupted flush");
                planted!(ResumeWithLastMark, let mark = journal.mark());
                memtable.freeze(mark);
            }
        }
        Ok(())
    }

    fn count_start(&self) -> Result<u64, EngineError> {
        let mut tree = self.tree();
        let start = tree.count_start()?;
        self.publish(&tree);
        Ok(start)
    }

    /// Makes an engine that was just opened hold `lock` until its files are closed. A commit or a flush on another
    /// thread may outlast the node that began it.
    pub fn with_lock(mut self, lock: SharedLock) -> Engine {
        Arc::get_mut(&mut self.0).expect("it was opened just now").lock = Some(lock);
        self
    }

    /// The number of the last batch when the file was opened. Numbers ascend by one.
    pub fn found(&self) -> u64 {
        self.0.found.0
    }

    /// The number of the last durable batch. It rises with each sync.
    pub fn durable(&self) -> Arc<AtomicU64> {
        self.0.durable.clone()
    }

    /// The number of the last durable batch now.
    pub fn last_durable(&self) -> u64 {
        self.0.durable.load(Ordering::Acquire)
    }

    fn set_durable(&self, batch: BatchNumber) {
        let before = self.0.durable.swap(batch.0, Ordering::Release);
        assert!(before <= batch.0, "batch {before} was durable, and now {batch:?} is the last");
    }

    /// Bytes of a segment of the journal.
    pub fn segment_bytes(&self) -> usize {
        self.0.sizes.segment_bytes
    }

    /// How many commits have written all rows in memory to redb at once, since the file was opened.
    pub fn writes_through(&self) -> u64 {
        self.0.writes_through.load(Ordering::Relaxed)
    }

    /// The committed state.
    pub fn view(&self) -> View {
        self.memtable().view()
    }

    /// Whether the file keeps its long values in a value log, unlike a file with the plain layout.
    pub fn has_value_log(&self) -> bool {
        self.memtable().tables().values.is_some()
    }

    /// The disk's first error, if there was one. All commits fail after it.
    pub fn check(&self) -> Result<(), EngineError> {
        self.0.health.check()
    }

    /// Nothing is committed or flushed after this error.
    fn fail(&self, error: &EngineError) {
        self.0.health.keep(error.clone());
    }

    fn tree(&self) -> MutexGuard<'_, Tree> {
        lock(&self.0.tree)
    }

    fn wal(&self) -> MutexGuard<'_, Wal> {
        lock(&self.0.wal)
    }

    fn memtable(&self) -> MutexGuard<'_, Memtable> {
        lock(&self.0.memtable)
    }

    /// New views get the present state of `tree`, which has the same rows as the one before.
    fn publish(&self, tree: &Tree) {
        self.memtable().flushed(tree.tables().clone(), false);
    }
}

/// Creates the files of an engine at `path`, or tidies up after its last run.
fn prepare_files<D: Disk>(disk: &D, path: &Path, segment_bytes: usize) -> Result<(), EngineError> {
    let names = disk.list(folder_of(path)).map_err(EngineError::disk)?;
    let is_there = |path: &Path| path.file_name().is_some_and(|name| names.iter().any(|other| *name == **other));
    if !is_there(path) {
        if is_there(&beside(path)) && Journal::was_used(disk, &beside(path))? {
            let why = "it is missing; the journal beside it has the latest commits";
            return Err(EngineError::Disk(format!("{}: {why}", path.display())));
        }
        // The journal comes first, so that a redb file always has one.
        Journal::create(disk, &beside(path), segment_bytes)?;
        return make(disk, path, |transaction| initialise(transaction, Mark::FIRST));
    }
    if is_there(&aside(path)) {
        // A power cut or a kill left it incomplete.
        disk.remove(&aside(path)).map_err(EngineError::disk)?;
    }
    // A rewrite may have ended between its rename and the sync of the folder. Without this sync a power cut could bring
    // the old file back beside the new journal.
    disk.sync_dir(folder_of(path)).map_err(EngineError::disk)
}

/// Whether the batches may stay in the journal. Otherwise a checkpoint writes them to redb at once.
fn may_resume(journal: &Journal, found: &[Found], sizes: &Sizes, has_value_log: bool) -> bool {
    let keys_per_row = layers::keys_per_row(has_value_log);
    let share = |found: &Found| layers::rows(&found.rows, keys_per_row) as f64 / sizes.segment_rows as f64;
    // The limits may have been lowered since.
    let fits = |found: &Found| share(found) <= 1.0 && record::length(&found.rows) <= journal.limit();
    let has_time = match found {
        [] => return false,
        [_] => true,
        [.., last] => share(last).max(journal.share_used()) < SHARE_MAX,
    };
    has_time && !sizes.must_checkpoint && found.iter().all(fits) && journal.has_space(record::length(&first_batch(0)))
}
