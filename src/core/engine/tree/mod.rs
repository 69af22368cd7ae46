//! The flushed state of an engine: redb's B-tree, the deferred rows, and the extents of the value log. Only one flush
//! runs at a time. Each change produces a new immutable version, [`Tree::flushed_tables`], which the caller passes to
//! the memtable.

mod audit;
pub mod backend;
mod cold_pages;
pub mod deferred;
mod dense;
pub mod files;
mod flush;
pub mod flushed;
pub mod format;
pub mod index;
pub mod read_ahead;
mod retired;
pub mod rewrite;
pub mod rows;
pub mod runs;
mod table;
pub mod wal_position;
mod wide_reads;

use std::{path::Path, sync::Arc};

use redb::{Database, ReadableDatabase as _, WriteTransaction};

use self::{
    backend::size_with_checksums,
    files::{close, open_database, parent_dir, rename_temp, temp_path},
    flush::Flush,
    flushed::FlushedTables,
    format::put_format,
    index::RowMetadataIndex,
    retired::StoragePendingRelease,
    rewrite::FileRewrite,
    rows::prefetch_and_write_rows,
    runs::{RunMerger, SORTED_RUNS_TABLE},
};
use super::{
    EngineError, EngineOptions, FORMAT_VERSION, Table,
    health::DiskHealth,
    memtable::layers::Layer,
    numbers::{FlushNumber, TreeVersion},
    value_log::{
        self, ValueLog,
        extents::{EXTENTS_TABLE, Extents},
    },
    wal::file::WalPosition,
};
use crate::{
    env::Disk,
    log,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// The assumed ratio between the size of a new file and the size of its rows, given that pages may be half empty.
pub const FILE_BYTES_PER_ROW_BYTE: u64 = 2;

/// When the redb file is rewritten, each step copies as many bytes as the size of a WAL segment divided by this number.
const FILE_REWRITE_STEPS_PER_SEGMENT: usize = 16;
/// Building the index of rows with locks and TTLs is split into steps. Each step reads up to the WAL segment size
/// divided by this number.
const INDEX_BUILD_STEPS_PER_SEGMENT: usize = 4;

// The intermediate format versions, which add the value log, the table of row headers and the index one at a time. A
// file from an older release may have any of them.
const VALUE_LOG_FORMAT_VERSION: u64 = 12;
const ROW_HEADERS_FORMAT_VERSION: u64 = 13;
const ROW_INDEX_FORMAT_VERSION: u64 = 14;
/// At startup, the sorted runs (flushed rows not yet merged into the B-tree) are loaded into memory up to this multiple
/// of [`EngineOptions::sorted_run_bytes_max`], because flushes may overshoot that limit.
const SORTED_RUN_STARTUP_MEMORY_FACTOR: Threshold<usize> = threshold!("runs-at-start", 2);

/// The engine's data files, and any flush or rewrite that is in progress on them.
pub struct Tree {
    database: Database,
    flushed_tables: Arc<FlushedTables>,
    value_log_extents: Extents,
    /// The number of the last flush that was started.
    last_flush: FlushNumber,
    flush: Option<Flush>,
    file_rewrite: Option<FileRewrite>,
    storage_pending_release: StoragePendingRelease,
    /// The lowest observed ratio of redb file bytes to row bytes, that is, the ratio when the file was fullest.
    lowest_space_amplification: f64,
    /// The size of the redb file in bytes when it was last measured.
    file_bytes: u64,
    /// A rough upper bound on the bytes of the pages that the last flush replaced.
    last_flush_replaced_bytes: usize,
    options: EngineOptions,
    health: Arc<DiskHealth>,
}

/// The reason for a checkpoint, which writes all unflushed batches to redb in a single transaction.
pub enum CheckpointReason {
    /// A checkpoint at startup. It writes at most `tree_rows_max` rows to the B-tree in order to limit the disk space
    /// that it needs, since each row may split a full page.
    Startup { tree_rows_max: usize },
    /// A checkpoint for a write batch that does not fit in the WAL, because it exceeds the limits of a segment or
    /// because both segments are full. It also garbage-collects the value log, because many such checkpoints can occur
    /// in a row without a regular flush in between.
    OversizedBatch,
}

/// The result of one step of a flush.
pub struct FlushProgress {
    /// Whether the flush writes the batches of a WAL segment to the data file. False if it only merges sorted runs into
    /// the B-tree, or relocates values in the value log.
    pub includes_wal_segment: bool,
    /// The progress of the flush from 0 to 1, or `None` if this was the last step.
    pub fraction_done: Option<f64>,
}

impl Tree {
    /// Opens only the B-tree, which files of every format have. [`Self::open_value_log`] then adds the value log and
    /// the sorted runs, if the file has them.
    pub fn open_btree_only(
        database: Database,
        options: EngineOptions,
        health: Arc<DiskHealth>,
    ) -> Result<Tree, EngineError> {
        Ok(Tree {
            flushed_tables: FlushedTables::open(&database, Arc::default(), None)?,
            database,
            value_log_extents: Extents::default(),
            last_flush: FlushNumber::default(),
            flush: None,
            file_rewrite: None,
            storage_pending_release: StoragePendingRelease::default(),
            lowest_space_amplification: FILE_BYTES_PER_ROW_BYTE as f64,
            file_bytes: 0,
            last_flush_replaced_bytes: 0,
            options,
            health,
        })
    }

    /// Opens the value log and loads the sorted runs of the redb file at `path`, which must have a value log.
    pub fn open_value_log(&mut self, disk: &dyn Disk, path: &Path) -> Result<(), EngineError> {
        let path = value_log::value_log_path(path);
        let error = |reason: &str| EngineError::Disk(format!("{}: {reason}", path.display()));
        let file = disk.open(&path).map_err(|found| match found.kind() {
            std::io::ErrorKind::NotFound => error("the value log is missing, so the long values are lost"),
            _ => EngineError::from_redb(found),
        })?;
        let length = file.len().map_err(EngineError::from_redb)?;
        let read = self.database.begin_read().map_err(EngineError::from_redb)?;
        let (extents, gaps) = Extents::open(&read, length).map_err(EngineError::from_redb)?;
        if length < extents.used_end_offset() {
            return Err(EngineError::corruption(format!(
                "{}: the value log is truncated: it ends before its last value",
                path.display()
            )));
        }
        let last_run = runs::last_run_flush_number(&read).map_err(EngineError::from_redb)?;
        self.last_flush = self.last_flush.max(last_run).max(extents.last_flush());
        self.value_log_extents = extents;
        self.storage_pending_release.add_unused_extents(gaps);
        // Sorted runs that exceed the memory limit are normally merged into the B-tree instead of being loaded. If the
        // disk is low on space, which `checkpoint_on_open` indicates, load them all anyway: the merge could fail for
        // lack of space at every start, and memory is easier to add than disk space.
        let bytes_max = if self.options.checkpoint_on_open {
            usize::MAX
        } else {
            self.options.sorted_run_bytes_max.saturating_mul(SORTED_RUN_STARTUP_MEMORY_FACTOR.get())
        };
        let deferred = runs::load_deferred_rows(&read, bytes_max).map_err(EngineError::from_redb)?;
        drop(read);
        let must_move = deferred.is_none();
        let values = Arc::new(ValueLog::new(file, path, self.health.clone()));
        let tables = FlushedTables::open(&self.database, Arc::new(deferred.unwrap_or_default()), Some(values))?;
        self.install_flushed_tables(tables, Vec::new());
        if must_move { self.merge_all_runs() } else { Ok(()) }
    }

    /// Merges all sorted runs (flushed rows that are not in the B-tree yet) into the B-tree, because they exceed the
    /// current memory limit. This is crash-safe: the runs are removed only at the end, and until then they shadow the
    /// merged rows with identical values.
    fn merge_all_runs(&mut self) -> Result<(), EngineError> {
        probe!(Engine, "a start moves the deferred rows into the tree, since it has less memory");
        log::info!("limits.memory-max is lower than before: writing the deferred rows from memory to the data file");
        let begin_read = |database: &Database| database.begin_read().map_err(EngineError::from_redb);
        let mut merge = RunMerger::new(&begin_read(&self.database)?).map_err(EngineError::from_redb)?;
        loop {
            let rows = merge
                .take_next_rows(&begin_read(&self.database)?, self.options.rows_per_flush_max)
                .map_err(EngineError::from_redb)?;
            let mut transaction = self.database.begin_write().map_err(EngineError::from_redb)?;
            transaction.set_quick_repair(true);
            prefetch_and_write_rows(
                &transaction,
                (&rows, &[]),
                &self.flushed_tables,
                &mut self.value_log_extents,
                &self.health,
            )?;
            self.value_log_extents.save(&transaction).map_err(EngineError::from_redb)?;
            if rows.is_empty() {
                runs::remove_sorted_runs_before(FlushNumber::MAX, &transaction).map_err(EngineError::from_redb)?;
            }
            transaction.commit().map_err(EngineError::from_redb)?;
            // Reopen the tables to end the read transaction from before this commit. While it is open, redb cannot
            // reuse the pages that the commit replaced.
            self.reopen_tables()?;
            if rows.is_empty() {
                return Ok(());
            }
        }
    }

    /// Returns the current version of the flushed tables.
    pub fn flushed_tables(&self) -> &Arc<FlushedTables> {
        &self.flushed_tables
    }

    /// Makes `tables` the current version of the flushed rows. `extents` identifies the parts of the value log that
    /// this version no longer refers to. They are freed once no older version needs them.
    fn install_flushed_tables(&mut self, tables: Arc<FlushedTables>, extents: Vec<(u64, TreeVersion)>) {
        self.storage_pending_release.retire_tree_version(&std::mem::replace(&mut self.flushed_tables, tables), extents);
    }

    /// Reopens the flushed tables so that they reflect redb's last commit. The sorted runs stay the same.
    fn reopen_tables(&mut self) -> Result<(), EngineError> {
        assert!(!self.is_flushing(), "cannot reopen the tables during a flush");
        let tables = FlushedTables::open(
            &self.database,
            self.flushed_tables.deferred_rows.clone(),
            self.flushed_tables.value_log.clone(),
        )?;
        self.install_flushed_tables(tables, Vec::new());
        Ok(())
    }

    /// Increments the startup counter with [`wal_position::increment_start_count`]. Then reopens the flushed tables,
    /// because the old handles would keep redb from freeing the pages of earlier commits.
    pub fn increment_startup_count(&mut self) -> Result<u64, EngineError> {
        let start_count = wal_position::increment_start_count(&self.database).map_err(EngineError::from_redb)?;
        self.reopen_tables().map(|()| start_count)
    }

    /// Adds a value log to this tree's file, which is located at `path` and does not have one yet.
    pub fn add_value_log(&mut self, disk: &dyn Disk, path: &Path) -> Result<(), EngineError> {
        // Abandon any rewrite or flush in progress. They restart in the new format.
        self.file_rewrite = None;
        self.flush = None;
        let begin = |database: &Database| -> Result<_, redb::Error> {
            disk.create(&value_log::value_log_path(path))?.sync()?;
            disk.sync_dir(parent_dir(path))?;
            let mut transaction = database.begin_write()?;
            transaction.set_quick_repair(true);
            transaction.open_table(EXTENTS_TABLE)?;
            transaction.open_table(SORTED_RUNS_TABLE)?;
            Ok(transaction)
        };
        let transaction = begin(&self.database).map_err(EngineError::from_redb)?;
        put_format(&transaction, VALUE_LOG_FORMAT_VERSION)?;
        transaction.commit().map_err(EngineError::from_redb)?;
        self.open_value_log(disk, path)
    }

    /// Upgrades a file that already has a value log to the next format version.
    pub fn upgrade_format(&mut self) -> Result<(), EngineError> {
        if self.flushed_tables.header_count.is_none() {
            self.upgrade_to(ROW_HEADERS_FORMAT_VERSION, |transaction| {
                Ok(transaction.open_table(Table::Headers.definition()).map(drop)?)
            })
        } else if self.flushed_tables.row_metadata_index.is_none() {
            let has_rows = self.flushed_tables.keys_in_tree()? > 0;
            self.upgrade_to(ROW_INDEX_FORMAT_VERSION, |transaction| RowMetadataIndex::create(transaction, has_rows))
        } else {
            self.upgrade_to(FORMAT_VERSION, |_| Ok(()))
        }
    }

    fn upgrade_to(
        &mut self,
        format: u64,
        add_tables: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), EngineError> {
        // Abandon any rewrite of the file that is in progress, because the copy that it is building may already record
        // the old format version.
        self.file_rewrite = None;
        let mut transaction = self.database.begin_write().map_err(EngineError::from_redb)?;
        transaction.set_quick_repair(true);
        add_tables(&transaction).map_err(EngineError::from_redb)?;
        put_format(&transaction, format)?;
        transaction.commit().map_err(EngineError::from_redb)?;
        self.reopen_tables()
    }

    /// Continues building the [`index`] of rows with locks and TTLs, by one portion of rows. Does nothing if the index
    /// is complete.
    pub fn continue_row_metadata_index_build(&mut self) -> Result<(), EngineError> {
        let Some(index) = self.flushed_tables.row_metadata_index.as_ref().filter(|index| !index.is_fully_built())
        else {
            return Ok(());
        };
        probe!(Engine, "rows from before format 14 are added to the index");
        let mut transaction = self.database.begin_write().map_err(EngineError::from_redb)?;
        transaction.set_quick_repair(true);
        index.continue_index_build(
            self.flushed_tables.btree_table(Table::Data),
            self.options.wal_segment_bytes / INDEX_BUILD_STEPS_PER_SEGMENT + 1,
            &transaction,
        )?;
        transaction.commit().map_err(EngineError::from_redb)?;
        self.reopen_tables()
    }
}

/// Methods for flushing the memtable's layers to the redb file.
impl Tree {
    pub fn last_flush_number(&self) -> FlushNumber {
        self.last_flush
    }

    pub fn is_flushing(&self) -> bool {
        self.flush.is_some()
    }

    /// Returns the progress of the current flush from 0 to 1, or `None` if there is none.
    pub fn flush_progress(&self) -> Option<f64> {
        self.flush.as_ref().map(Flush::fraction_done)
    }

    /// Starts a flush of `layers`, which must be ordered oldest first. `position` is the WAL position of their last
    /// batch. At most `tree_rows_max` rows are written to the B-tree.
    pub fn begin_flush(&mut self, layers: &[Arc<Layer>], position: WalPosition, tree_rows_max: usize) {
        assert!(!self.is_flushing(), "a flush is already in progress");
        let mut flush = Flush::begin(self, layers.iter().map(|layer| &**layer), Some(position));
        flush.btree_row_writes_max = tree_rows_max;
        flush.select_extents_for_gc(self);
        self.flush = Some(flush);
    }

    /// Starts a flush that takes no new rows from a WAL segment, and only merges rows from the sorted runs into the
    /// B-tree.
    pub fn begin_merging_deferred_rows(&mut self) {
        self.flush = Some(self.new_empty_flush());
    }

    /// Starts a flush that garbage-collects the value log extents which predate flush `before` and have a live fraction
    /// of at most `live_ratio_max`. Returns false, and starts nothing, if there are no such extents or `live_ratio_max`
    /// is `None`.
    pub fn begin_garbage_collection(&mut self, live_ratio_max: Option<f64>, before: FlushNumber) -> bool {
        let mut flush = self.new_empty_flush();
        if live_ratio_max.is_some_and(|ratio| flush.select_sparse_extents(self, ratio, before)) {
            self.flush = Some(flush);
        }
        self.is_flushing()
    }

    fn new_empty_flush(&mut self) -> Flush {
        assert!(!self.is_flushing(), "a flush is already in progress");
        let mut flush = Flush::begin(self, [], None);
        flush.rows_to_merge_min = self.options.rows_per_flush_max;
        flush
    }

    /// Performs the next step of the flush in progress. Returns `None` if there is no flush.
    pub fn flush_step(&mut self) -> Result<Option<FlushProgress>, EngineError> {
        let Some(mut flush) = self.flush.take() else { return Ok(None) };
        let includes_wal_segment = flush.includes_wal_segment();
        if !flush.step(self, true)? {
            probe!(Engine, "a flush takes several parts");
            self.flush = Some(flush);
        }
        Ok(Some(FlushProgress { includes_wal_segment, fraction_done: self.flush_progress() }))
    }

    /// Durably writes the rows of the memtable `layers` to redb in a single transaction, and records `position` as the
    /// point in the WAL up to which the file is complete.
    pub fn checkpoint<'a>(
        &mut self,
        layers: impl IntoIterator<Item = &'a Layer>,
        position: WalPosition,
        reason: CheckpointReason,
    ) -> Result<(), EngineError> {
        // Abandon the flush in progress, if any, since it would overwrite the rows of this checkpoint with older ones.
        // In that case also abandon any rewrite of the data file, because the new file would lack the rows that the
        // abandoned flush has already written.
        if self.flush.take().is_some() {
            self.file_rewrite = None;
        }
        let mut flush = Flush::begin(self, layers, Some(position));
        if let CheckpointReason::Startup { tree_rows_max } = reason {
            flush.btree_row_writes_max = tree_rows_max;
        }
        if matches!(reason, CheckpointReason::OversizedBatch) {
            flush.select_extents_for_gc(self);
        }
        flush.run_to_completion(self)
    }
}

/// Space reclamation.
impl Tree {
    pub fn engine_options(&self) -> &EngineOptions {
        &self.options
    }

    pub fn value_log_extents(&self) -> &Extents {
        &self.value_log_extents
    }

    /// Returns the total size in bytes of the value log extents that cannot be freed yet, because rows in the sorted
    /// runs may point into them.
    pub fn bytes_pinned_by_deferred_rows(&self) -> u64 {
        self.flushed_tables
            .deferred_rows
            .oldest_flush
            .map_or(0, |oldest| self.value_log_extents.bytes_since_flush(oldest))
    }

    /// Returns the total size in bytes of the files that rewrites have replaced, but that views still keep open.
    pub fn replaced_file_bytes(&self) -> u64 {
        self.storage_pending_release.replaced_file_bytes()
    }

    /// Returns the disk space in bytes of the pages that redb has allocated. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        let transaction = self.database.begin_write().map_err(EngineError::from_redb)?;
        let stats = transaction.stats().map_err(EngineError::from_redb)?;
        transaction.abort().map_err(EngineError::from_redb)?;
        Ok(size_with_checksums(stats.allocated_pages() * stats.page_size() as u64))
    }

    pub fn lowest_file_to_row_ratio(&self) -> f64 {
        self.lowest_space_amplification
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Records the measured size of the redb file. Returns the previous measurement, or zero if there was none.
    pub fn replace_file_bytes(&mut self, bytes: u64) -> u64 {
        std::mem::replace(&mut self.file_bytes, bytes)
    }

    /// Records a measured ratio of the data file's size to the size of the rows in it. Only the lowest ratio seen so
    /// far is kept.
    pub fn record_file_to_row_ratio(&mut self, ratio: f64) {
        self.lowest_space_amplification = self.lowest_space_amplification.min(ratio);
    }

    /// Returns whether [`Self::free_unreferenced_space`] would free any space.
    pub fn has_unreferenced_space(&self) -> bool {
        !self.is_flushing() && self.storage_pending_release.has_unreferenced_storage()
    }

    /// Frees the disk space of value log extents and replaced data files that no view can read any more. Does nothing
    /// during a flush, because the extent that the flush is writing is not registered yet.
    pub fn free_unreferenced_space(&mut self) -> Result<(), EngineError> {
        if self.is_flushing() {
            return Ok(());
        }
        // Release the unused extents of the value log in descending order of offset, so that each one at the end of the
        // file can be freed by truncating the file.
        for offset in self.storage_pending_release.take_unreferenced_extents().into_iter().rev() {
            self.value_log_extents
                .release(offset, self.flushed_tables.expect_value_log())
                .map_err(EngineError::from_redb)?;
        }
        Ok(())
    }

    pub fn is_rewriting_file(&self) -> bool {
        self.file_rewrite.is_some()
    }

    /// Starts a rewrite of this tree's file, which is located at `path`.
    pub fn begin_rewrite(&mut self, disk: &dyn Disk, path: &Path) -> Result<(), EngineError> {
        self.file_rewrite =
            Some(FileRewrite::begin(disk, path, self.options.file_rewrite_cache_bytes(), &self.health)?);
        Ok(())
    }

    /// Abandons the rewrite in progress. The partial copy is closed, but not deleted.
    pub fn abandon_rewrite(&mut self) {
        self.file_rewrite = None;
    }

    /// Performs the next step of rewriting the redb file at `path`, by copying some of its rows to a new file. The old
    /// file occupies `file_bytes` on disk. Returns true if the new file is complete and has replaced the old one.
    pub fn rewrite_step(&mut self, disk: &dyn Disk, path: &Path, file_bytes: u64) -> Result<bool, EngineError> {
        assert!(!self.is_flushing(), "cannot copy rows for a rewrite during a flush");
        let mut rewrite = self.file_rewrite.take().expect("a rewrite is in progress");
        if rewrite
            .copy_step(&self.flushed_tables, (self.options.wal_segment_bytes / FILE_REWRITE_STEPS_PER_SEGMENT).max(1))?
        {
            self.file_rewrite = Some(rewrite);
            return Ok(false);
        }
        probe!(DiskSpace, "a running node rewrites a file that is mostly free");
        close(disk, &temp_path(path), rewrite.finish(&self.database)?, &self.health)?;
        rename_temp(disk, path)?;
        // Reopen the rewritten file with the full cache size, because redb cannot resize the cache of an open file.
        let file = disk.open(path).map_err(EngineError::from_redb)?;
        let database = open_database(file, self.options.file_cache_bytes(), self.health.clone())?;
        let old = std::mem::replace(&mut self.database, database);
        self.reopen_tables()?;
        self.storage_pending_release.retire_file(old, file_bytes);
        self.lowest_space_amplification = FILE_BYTES_PER_ROW_BYTE as f64;
        Ok(true)
    }
}
