//! The [`Engine`] handle, which coordinates the engine's components. This is the only module that holds several locks
//! at a time, and [`EngineInner`] defines their order. This file opens an engine, [`commit`] writes batches, and
//! [`maintenance`] contains the background work.
//!
//! On startup, some batches may exist only in the WAL. Their rows are replayed into the memtable and flushed later.
//! Writing them to redb immediately would delay startup: with more data than memory, each row costs redb a disk read.
//!
//! Invariants:
//! - a newly opened engine exposes only data that it has synced itself, or that the WAL header marks as durable (test
//!   `a_record_whose_sync_has_failed_is_written_again`);
//! - each startup continues the checksum chain with a unique record, so that no stale record from before a restart can
//!   validly follow the new records (test `records_of_incarnations_that_resume_alike_do_not_mix`).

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
    EngineError, EngineOptions, FORMAT_VERSION, REDB_ONLY_FORMAT_VERSION, View,
    health::DiskHealth,
    memtable::{Memtable, layers},
    numbers::BatchNumber,
    old_layout,
    repair::scrub::PendingScrubRepair,
    tree::{
        CheckpointReason, Tree, backend,
        files::{create_atomically, open_database, parent_dir, temp_path, wal_path},
        format::read_format,
        wal_position::{initialise_redb_file, read_wal_position},
    },
    wal::{
        WalState,
        file::{RecoveredSegment, WalFile, WalPosition},
        record::{self, startup_marker_batch},
    },
};
use crate::{
    env::{Disk, ReadFault, SharedLock},
    probe::probe,
};

/// Startup resumes an interrupted flush in the background only if the active WAL segment is less full than this
/// fraction. Otherwise the segment would fill up first, and commits would block on that flush while the node's watchdog
/// is timing them.
const BACKGROUND_FLUSH_WAL_FILL_MAX: f64 = 0.75;

/// A handle to an open storage engine: a data file of ordered tables, and its WAL. Cheap to clone.
#[derive(Clone)]
pub struct Engine(Arc<EngineInner>);

/// The state shared by all clones of an [`Engine`]. Locks must be acquired in field order.
struct EngineInner {
    /// Held while the WAL file is being written.
    wal_write_lock: Mutex<()>,
    /// The B-tree and the value log, which hold the flushed rows. This lock is held across disk I/O, during a step of a
    /// flush or other work on the files.
    tree: Mutex<Tree>,
    /// The WAL. This lock and that of `memtable` are held only briefly, so the store's event loop can take them without
    /// stalling.
    wal: Mutex<WalState>,
    memtable: Mutex<Memtable>,
    health: Arc<DiskHealth>,
    scrub_repairs: PendingScrubRepair,
    /// The configured options, with `segment_bytes` capped at the actual segment size of the WAL file.
    options: EngineOptions,
    /// The number of the last batch that existed when the engine was opened.
    last_batch_at_open: BatchNumber,
    /// The number of the last batch that is durable.
    last_durable_batch: Arc<AtomicU64>,
    /// The number of commits that bypassed the WAL and were written as checkpoints.
    wal_bypass_count: AtomicU64,
    /// The lock on the data directory. It must be the last field, because redb still writes when it is dropped.
    data_dir_lock: Option<SharedLock>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Engine {
    /// Opens the data file at `path` with the default options, creating it if necessary.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Engine, EngineError> {
        Self::open_with(disk, path, &EngineOptions::default())
    }

    /// Opens the data file at `path` with the given `options`, creating it if necessary.
    pub fn open_with(disk: &dyn Disk, path: &Path, options: &EngineOptions) -> Result<Engine, EngineError> {
        let health = Arc::<DiskHealth>::default();
        // Prefer the first recorded disk error: redb may swallow it and report only a consequence.
        Self::open_files(disk, path, options, health.clone()).map_err(|error| match (error, health.error()) {
            (EngineError::Disk(_), Some(first @ EngineError::CorruptFile(..)))
            | (_, Some(first @ EngineError::CorruptFile(ReadFault::Unreadable, _))) => {
                first.clone().map_message(|message| format!("{} cannot be opened: {message}", path.display()))
            }
            (error, _) => error,
        })
    }

    fn open_files(
        disk: &dyn Disk,
        path: &Path,
        options: &EngineOptions,
        health: Arc<DiskHealth>,
    ) -> Result<Engine, EngineError> {
        prepare_files(disk, path, options.wal_segment_bytes)?;
        let file = disk.open(path).map_err(EngineError::from_redb)?;
        if backend::has_older_layout(&*file).map_err(EngineError::from_redb)? {
            return Err(EngineError::UnsupportedFormat {
                path: path.to_owned(),
                found: old_layout::format_of(file, path)?,
            });
        }
        // Add the path to the message: disk errors include it, but redb's errors do not.
        let database = open_database(file, options.file_cache_bytes(), health.clone())
            .map_err(|error| error.map_message(|message| format!("{} cannot be opened: {message}", path.display())))?;
        let read = database.begin_read().map_err(EngineError::from_redb)?;
        let format = read_format(&read)?;
        if !(REDB_ONLY_FORMAT_VERSION..=FORMAT_VERSION).contains(&format) {
            return Err(EngineError::UnsupportedFormat { path: path.to_owned(), found: format });
        }
        let (mut wal, batches) = WalFile::open(disk, &wal_path(path), read_wal_position(&read)?)?;
        drop(read);
        wal.limit_segment_size(options.wal_segment_bytes);
        let options = EngineOptions { wal_segment_bytes: wal.usable_segment_bytes(), ..*options };
        let mut tree = Tree::open_btree_only(database, options, health.clone())?;
        if format > REDB_ONLY_FORMAT_VERSION {
            tree.open_value_log(disk, path)?;
        }
        let engine = Engine(Arc::new(EngineInner {
            wal_write_lock: Mutex::default(),
            memtable: Mutex::new(Memtable::new(tree.flushed_tables().clone())),
            tree: Mutex::new(tree),
            wal: Mutex::new(WalState::Committing),
            health,
            scrub_repairs: PendingScrubRepair::default(),
            options,
            last_batch_at_open: wal.last_position().last_batch_number,
            last_durable_batch: Arc::default(),
            wal_bypass_count: AtomicU64::new(0),
            data_dir_lock: None,
        }));
        engine.recover(&mut wal, batches)?;
        engine.set_last_durable_batch(wal.last_position().last_batch_number);
        engine.wal().end_commit(Some(wal));
        Ok(engine)
    }

    /// Replays the batches `recovered` from the WAL, and makes them durable.
    fn recover(&self, wal: &mut WalFile, recovered: Vec<RecoveredSegment>) -> Result<(), EngineError> {
        let options = &self.0.options;
        if !can_keep_recovered_batches(wal, &recovered, options, self.has_value_log()) {
            let tree_rows_max = if options.checkpoint_on_open { options.rows_per_flush_max } else { usize::MAX };
            self.checkpoint(
                wal,
                recovered.iter().map(|recovered| &recovered.rows),
                CheckpointReason::Startup { tree_rows_max },
            )?;
            // redb could not free the pages that the checkpoint replaced, because a read transaction was still open.
            // Any further redb commit frees them, so make one by incrementing the stored count of startups.
            return if options.checkpoint_on_open { self.increment_start_count().map(drop) } else { Ok(()) };
        }
        wal.resume_appending(&recovered, &startup_marker_batch(self.increment_start_count()?))
            .map_err(EngineError::from_redb)?;
        let mut memtable = self.memtable();
        let mut segments = recovered.into_iter().peekable();
        while let Some(RecoveredSegment { rows, wal_position, .. }) = segments.next() {
            memtable.add(rows);
            if segments.peek().is_some() {
                probe!(Engine, "a start goes on with an interrupted flush");
                memtable.freeze(wal_position);
            }
        }
        Ok(())
    }

    fn increment_start_count(&self) -> Result<u64, EngineError> {
        let mut tree = self.lock_tree();
        let start_count = tree.increment_startup_count()?;
        self.publish_tree_to_views(&tree);
        Ok(start_count)
    }

    /// Makes a newly opened engine hold `lock` until its files are closed. This is needed because a commit or flush on
    /// another thread may outlive the node that started it.
    pub fn with_data_dir_lock(mut self, lock: SharedLock) -> Engine {
        Arc::get_mut(&mut self.0).expect("a newly opened engine has no clones").data_dir_lock = Some(lock);
        self
    }

    /// Returns the number of the last batch that existed when the engine was opened. Batch numbers are consecutive.
    pub fn batch_number_at_open(&self) -> u64 {
        self.0.last_batch_at_open.0
    }

    /// Returns a shared counter that holds the number of the last durable batch. It advances with each sync.
    pub fn durable_batch_counter(&self) -> Arc<AtomicU64> {
        self.0.last_durable_batch.clone()
    }

    /// Returns the number of the last durable batch.
    pub fn last_durable_batch(&self) -> u64 {
        self.0.last_durable_batch.load(Ordering::Acquire)
    }

    fn set_last_durable_batch(&self, batch: BatchNumber) {
        let before = self.0.last_durable_batch.swap(batch.0, Ordering::Release);
        assert!(before <= batch.0, "last durable batch regressed from {before} to {batch:?}");
    }

    /// Returns the size of a WAL segment in bytes.
    pub fn wal_segment_bytes(&self) -> usize {
        self.0.options.wal_segment_bytes
    }

    /// Returns how many commits since the engine was opened did not fit in the WAL, and so wrote the whole memtable to
    /// redb synchronously.
    pub fn commits_bypassing_wal(&self) -> u64 {
        self.0.wal_bypass_count.load(Ordering::Relaxed)
    }

    /// Returns a view of the latest committed state.
    pub fn view(&self) -> View {
        self.memtable().view()
    }

    /// Returns whether the file keeps its long values in a value log. Prophet's file does not, nor does a new file
    /// before [`Self::upgrade_format`].
    pub fn has_value_log(&self) -> bool {
        self.memtable().flushed_tables().value_log.is_some()
    }

    /// Fails with the first disk error, if there was one. After such an error, all commits fail.
    pub fn check_disk_health(&self) -> Result<(), EngineError> {
        self.0.health.ensure_no_disk_error()
    }

    /// Records a fatal error. All later commits and flushes fail.
    fn record_fatal_error(&self, error: &EngineError) {
        self.0.health.record_error(error.clone());
    }

    fn lock_tree(&self) -> MutexGuard<'_, Tree> {
        lock(&self.0.tree)
    }

    fn wal(&self) -> MutexGuard<'_, WalState> {
        lock(&self.0.wal)
    }

    fn memtable(&self) -> MutexGuard<'_, Memtable> {
        lock(&self.0.memtable)
    }

    /// Makes new views use the current state of `tree`, which must contain the same rows as the previous state.
    fn publish_tree_to_views(&self, tree: &Tree) {
        self.memtable().install_flushed_tables(tree.flushed_tables().clone(), false);
    }
}

/// Creates the files of an engine at `path`, or cleans up after its previous run.
fn prepare_files(disk: &dyn Disk, path: &Path, segment_bytes: usize) -> Result<(), EngineError> {
    let names = disk.list(parent_dir(path)).map_err(EngineError::from_redb)?;
    let exists = |path: &Path| path.file_name().is_some_and(|name| names.iter().any(|other| *name == **other));
    if !exists(path) {
        if exists(&wal_path(path)) && WalFile::has_ever_committed(disk, &wal_path(path))? {
            let reason = "it is missing; the journal beside it has the latest commits";
            return Err(EngineError::Disk(format!("{}: {reason}", path.display())));
        }
        // Create the WAL first, so that a redb file never exists without one.
        WalFile::create(disk, &wal_path(path), segment_bytes)?;
        return create_atomically(disk, path, |transaction| initialise_redb_file(transaction, WalPosition::FIRST));
    }
    if exists(&temp_path(path)) {
        // Remove the temporary copy of the data file, which a power failure or a killed process has left incomplete.
        disk.remove(&temp_path(path)).map_err(EngineError::from_redb)?;
    }
    // A rewrite may have been interrupted between its rename and the directory sync. Without this sync, a power failure
    // could bring back the old data file next to the newer WAL.
    disk.sync_dir(parent_dir(path)).map_err(EngineError::from_redb)
}

/// Returns whether the write batches that were recovered from the WAL at startup may stay there and be flushed later.
/// If not, they are written to redb immediately, in a checkpoint.
fn can_keep_recovered_batches(
    wal: &WalFile,
    recovered: &[RecoveredSegment],
    options: &EngineOptions,
    has_value_log: bool,
) -> bool {
    let keys_per_page = layers::estimated_keys_per_page(has_value_log);
    let row_fill = |recovered: &RecoveredSegment| {
        layers::estimated_flush_pages(&recovered.rows, keys_per_page) as f64 / options.rows_per_flush_max as f64
    };
    // Check that the recovered batches still fit into a WAL segment, whose limits may have been lowered since they were
    // written.
    let fits = |recovered: &RecoveredSegment| {
        row_fill(recovered) <= 1.0 && record::encoded_len(&recovered.rows) <= wal.usable_segment_bytes()
    };
    let has_time = match recovered {
        [] => return false,
        [_] => true,
        [.., last] => row_fill(last).max(wal.segment_fill_ratio()) < BACKGROUND_FLUSH_WAL_FILL_MAX,
    };
    has_time
        && !options.checkpoint_on_open
        && recovered.iter().all(fits)
        && wal.has_space(record::encoded_len(&startup_marker_batch(0)))
}
