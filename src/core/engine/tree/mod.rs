//! The files as flushes change them: redb's B-tree, the deferred rows, and the extents of the value log. One flush runs
//! at a time. Each change ends in a new state, [`Tree::tables`], which the caller passes on to the memtable.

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
pub mod mark;
pub mod read_ahead;
mod retired;
pub mod rewrite;
pub mod rows;
pub mod runs;
mod table;
mod wide_reads;

use std::{path::Path, sync::Arc};

use redb::{Database, ReadableDatabase as _, WriteTransaction};

use self::{
    backend::on_disk,
    files::{aside, close, folder_of, reattach, replace},
    flush::Flush,
    flushed::Tables,
    format::put_format,
    index::Index,
    retired::Retired,
    rewrite::Rewrite,
    rows::write_rows_prefetched,
    runs::{Merge, RUNS},
};
use super::{
    EngineError, FORMAT_VERSION, Sizes, Table,
    health::Health,
    memtable::layers::Layer,
    numbers::{FlushNumber, StateNumber},
    value_log::{
        self, ValueLog,
        extents::{EXTENTS, Extents},
    },
    wal::journal::Mark,
};
use crate::{
    env::{Disk, File},
    log, planted,
    probe::probe,
    threshold::{Threshold, threshold},
};

/// The bytes of a new file, as a multiple of those of its rows: pages may be half empty.
pub const PAGES_PER_ROWS: u64 = 2;

/// A part of a rewrite copies this part of a segment.
const REWRITE_PARTS: usize = 16;
/// The same for a part of the first filling of the index.
const INDEX_PARTS: usize = 4;

// The steps from the plain layout to the full one. Files of older releases stand at any of them.
const VALUES_FORMAT: u64 = 12;
const HEADS_FORMAT: u64 = 13;
const INDEX_FORMAT: u64 = 14;
/// A start keeps runs of so many times [`Sizes::deferred_bytes`] in memory, since flushes may overshoot that limit.
const RUNS_AT_START: Threshold<usize> = threshold!("runs-at-start", 2);

/// The files, and the work on them that is under way.
pub struct Tree {
    database: Database,
    tables: Arc<Tables>,
    extents: Extents,
    /// The last flush that has begun.
    last_flush: FlushNumber,
    flush: Option<Flush>,
    rewrite: Option<Rewrite>,
    retired: Retired,
    /// The bytes of redb's file for a byte of rows, when it was fullest.
    density: f64,
    /// The bytes of redb's file when it was last measured.
    file_bytes: u64,
    /// Bytes of the pages that the last flush has replaced, at most about.
    replaced_bytes: usize,
    sizes: Sizes,
    health: Arc<Health>,
}

/// The reason for a checkpoint.
pub enum Occasion {
    /// redb gets at most so many rows, each of which may split a full page.
    Start { tree_rows_max: usize },
    /// A batch does not fit the journal. That may happen again and again, so that no other flush collects garbage.
    Commit,
}

/// The result of a part of a flush.
pub struct FlushPart {
    /// Whether the flush writes a segment of the journal.
    pub has_batches: bool,
    /// The share of the flush that is done; `None` if this was the last part.
    pub share_done: Option<f64>,
}

impl Tree {
    /// The tree in `database`, as far as format 11 has it.
    pub fn plain(database: Database, sizes: Sizes, health: Arc<Health>) -> Result<Tree, EngineError> {
        Ok(Tree {
            tables: Tables::open(&database, Arc::default(), None)?,
            database,
            extents: Extents::default(),
            last_flush: FlushNumber::default(),
            flush: None,
            rewrite: None,
            retired: Retired::default(),
            density: PAGES_PER_ROWS as f64,
            file_bytes: 0,
            replaced_bytes: 0,
            sizes,
            health,
        })
    }

    /// Opens the value log and the deferred rows of format 12, for the redb file at `path`.
    pub fn open_values<D: Disk>(&mut self, disk: &D, path: &Path) -> Result<(), EngineError> {
        let path = value_log::path_beside(path);
        let error = |why: &str| EngineError::Disk(format!("{}: {why}", path.display()));
        let file = disk.open(&path).map_err(|found| match found.kind() {
            std::io::ErrorKind::NotFound => error("it is missing, and the long values with it"),
            _ => EngineError::disk(found),
        })?;
        let length = file.len().map_err(EngineError::disk)?;
        let read = self.database.begin_read().map_err(EngineError::disk)?;
        let (extents, gaps) = Extents::open(&read, length).map_err(EngineError::disk)?;
        if length < extents.end() {
            return Err(EngineError::wrong_bytes(format!("{}: it ends before its last value", path.display())));
        }
        let last_run = runs::last(&read).map_err(EngineError::disk)?;
        self.last_flush = self.last_flush.max(last_run).max(extents.last_flush());
        self.extents = extents;
        self.retired.add_gaps(gaps);
        // On a disk that is short, moving the rows could fail for good, and more memory is easier to come by.
        let bytes_max = if self.sizes.must_checkpoint {
            usize::MAX
        } else {
            self.sizes.deferred_bytes.saturating_mul(RUNS_AT_START.get())
        };
        let deferred = runs::open(&read, bytes_max).map_err(EngineError::disk)?;
        drop(read);
        let must_move = deferred.is_none();
        let values = Arc::new(ValueLog::new(file, path, self.health.clone()));
        let tables = Tables::open(&self.database, Arc::new(deferred.unwrap_or_default()), Some(values))?;
        self.advance(tables, Vec::new());
        if must_move { self.move_all_runs() } else { Ok(()) }
    }

    /// Writes the rows of all runs into the B-tree, since they do not fit the memory of this start. The runs stay until
    /// the end, and hide only rows that equal theirs, so a crash changes nothing.
    fn move_all_runs(&mut self) -> Result<(), EngineError> {
        probe!(Engine, "a start moves the deferred rows into the tree, since it has less memory");
        log::info!(
            "limits.memory-max is lower than before: the rows that waited in memory are written to the data file"
        );
        let begin_read = |database: &Database| database.begin_read().map_err(EngineError::disk);
        let mut merge = Merge::new(&begin_read(&self.database)?).map_err(EngineError::disk)?;
        loop {
            let rows = merge.take(&begin_read(&self.database)?, self.sizes.segment_rows).map_err(EngineError::disk)?;
            let mut transaction = self.database.begin_write().map_err(EngineError::disk)?;
            transaction.set_quick_repair(true);
            write_rows_prefetched(&transaction, (&rows, &[]), &self.tables, &mut self.extents, &self.health)?;
            self.extents.save(&transaction).map_err(EngineError::disk)?;
            if rows.is_empty() {
                runs::remove_before(FlushNumber::MAX, &transaction).map_err(EngineError::disk)?;
            }
            transaction.commit().map_err(EngineError::disk)?;
            // The old state would keep redb from reusing the pages that were replaced.
            self.reopen_tables()?;
            if rows.is_empty() {
                return Ok(());
            }
        }
    }

    /// The present state.
    pub fn tables(&self) -> &Arc<Tables> {
        &self.tables
    }

    /// `tables` are the next state, which does not need these `extents`.
    fn advance(&mut self, tables: Arc<Tables>, extents: Vec<(u64, StateNumber)>) {
        self.retired.add_state(&std::mem::replace(&mut self.tables, tables), extents);
    }

    /// The next state has redb's last commit, and the same deferred rows.
    fn reopen_tables(&mut self) -> Result<(), EngineError> {
        assert!(!self.is_flushing(), "a state would show half of a flush");
        let tables = Tables::open(&self.database, self.tables.deferred.clone(), self.tables.values.clone())?;
        self.advance(tables, Vec::new());
        Ok(())
    }

    /// See [`mark::count_start`]. The next state holds no pages from before it.
    pub fn count_start(&mut self) -> Result<u64, EngineError> {
        let start = mark::count_start(&self.database).map_err(EngineError::disk)?;
        self.reopen_tables().map(|()| start)
    }

    /// Adds a value log to the file at `path`, which is this one and has the plain layout.
    pub fn add_value_log<D: Disk>(&mut self, disk: &D, path: &Path) -> Result<(), EngineError> {
        // They begin anew, in the new format.
        self.rewrite = None;
        self.flush = None;
        let begin = |database: &Database| -> Result<_, redb::Error> {
            disk.create(&value_log::path_beside(path))?.sync()?;
            disk.sync_dir(folder_of(path))?;
            let mut transaction = database.begin_write()?;
            transaction.set_quick_repair(true);
            transaction.open_table(EXTENTS)?;
            transaction.open_table(RUNS)?;
            Ok(transaction)
        };
        let transaction = begin(&self.database).map_err(EngineError::disk)?;
        put_format(&transaction, VALUES_FORMAT)?;
        transaction.commit().map_err(EngineError::disk)?;
        self.open_values(disk, path)
    }

    /// Raises a file that has a value log by one format.
    pub fn raise_format(&mut self) -> Result<(), EngineError> {
        if self.tables.heads.is_none() {
            self.raise_to(HEADS_FORMAT, |transaction| {
                Ok(transaction.open_table(Table::Heads.definition()).map(drop)?)
            })
        } else if self.tables.index.is_none() {
            let has_rows = self.tables.keys_in_tree()? > 0;
            self.raise_to(INDEX_FORMAT, |transaction| Index::create(transaction, has_rows))
        } else {
            self.raise_to(FORMAT_VERSION, |_| Ok(()))
        }
    }

    fn raise_to(
        &mut self,
        format: u64,
        add_tables: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), EngineError> {
        // A copy under way may have the old number of the format already.
        self.rewrite = None;
        let mut transaction = self.database.begin_write().map_err(EngineError::disk)?;
        transaction.set_quick_repair(true);
        add_tables(&transaction).map_err(EngineError::disk)?;
        put_format(&transaction, format)?;
        transaction.commit().map_err(EngineError::disk)?;
        self.reopen_tables()
    }

    /// Adds the next rows to an index that is incomplete.
    pub fn index_part(&mut self) -> Result<(), EngineError> {
        let Some(index) = self.tables.index.as_ref().filter(|index| !index.is_complete()) else { return Ok(()) };
        probe!(Engine, "rows from before format 14 are added to the index");
        let mut transaction = self.database.begin_write().map_err(EngineError::disk)?;
        transaction.set_quick_repair(true);
        index.add_part(self.tables.in_tree(Table::Data), self.sizes.segment_bytes / INDEX_PARTS + 1, &transaction)?;
        transaction.commit().map_err(EngineError::disk)?;
        self.reopen_tables()
    }
}

/// Flushes.
impl Tree {
    pub fn last_flush(&self) -> FlushNumber {
        self.last_flush
    }

    pub fn is_flushing(&self) -> bool {
        self.flush.is_some()
    }

    /// The share of the flush under way that is done.
    pub fn share_flushed(&self) -> Option<f64> {
        self.flush.as_ref().map(Flush::share_done)
    }

    /// Begins the flush of these layers, the oldest of which comes first. `mark` is that of their last batch. redb
    /// gets at most `tree_rows_max` rows.
    pub fn begin_flush(&mut self, layers: &[Arc<Layer>], mark: Mark, tree_rows_max: usize) {
        assert!(!self.is_flushing(), "two flushes are under way");
        let mut flush = Flush::begin(self, layers.iter().map(|layer| &**layer), Some(mark));
        flush.tree_rows_max = tree_rows_max;
        flush.collect_garbage(self);
        self.flush = Some(flush);
    }

    /// Begins a flush that only moves deferred rows into the tree.
    pub fn begin_moving_deferred(&mut self) {
        self.flush = Some(self.flush_without_batches());
    }

    /// Begins a flush that collects extents from before the flush `before`, if some have at most `live_share` of live
    /// bytes. Whether there are any.
    pub fn begin_collection(&mut self, live_share: Option<f64>, before: FlushNumber) -> bool {
        let mut flush = self.flush_without_batches();
        if live_share.is_some_and(|share| flush.collect_sparse(self, share, before)) {
            self.flush = Some(flush);
        }
        self.is_flushing()
    }

    fn flush_without_batches(&mut self) -> Flush {
        assert!(!self.is_flushing(), "two flushes are under way");
        let mut flush = Flush::begin(self, [], None);
        flush.slice_min = self.sizes.segment_rows;
        flush
    }

    /// Does the next part of the flush under way, if there is one.
    pub fn flush_part(&mut self) -> Result<Option<FlushPart>, EngineError> {
        let Some(mut flush) = self.flush.take() else { return Ok(None) };
        let has_batches = flush.has_batches();
        if !flush.part(self, true)? {
            probe!(Engine, "a flush takes several parts");
            self.flush = Some(flush);
        }
        Ok(Some(FlushPart { has_batches, share_done: self.share_flushed() }))
    }

    /// Makes the rows of these layers durable at once, under `mark`.
    pub fn checkpoint<'a>(
        &mut self,
        layers: impl IntoIterator<Item = &'a Layer>,
        mark: Mark,
        occasion: Occasion,
    ) -> Result<(), EngineError> {
        // The flush under way must not write its older rows over these. A copy would lack its parts.
        if self.flush.take().is_some() {
            self.rewrite = None;
        }
        let mut flush = Flush::begin(self, layers, Some(mark));
        if let Occasion::Start { tree_rows_max } = occasion {
            flush.tree_rows_max = tree_rows_max;
        }
        let must_collect = matches!(occasion, Occasion::Commit);
        planted!(CheckpointKeepsGarbage, let must_collect = false);
        if must_collect {
            flush.collect_garbage(self);
        }
        flush.at_once(self)
    }
}

/// Space.
impl Tree {
    pub fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    pub fn extents(&self) -> &Extents {
        &self.extents
    }

    /// Bytes of the extents that cannot be freed, since deferred rows may point into them.
    pub fn bytes_kept_for_deferred(&self) -> u64 {
        self.tables.deferred.oldest.map_or(0, |oldest| self.extents.bytes_since(oldest))
    }

    /// Bytes of the replaced files that views keep open.
    pub fn bytes_of_old_files(&self) -> u64 {
        self.retired.bytes_of_files()
    }

    /// Bytes of the disk that redb uses. Reads all pages.
    pub fn bytes_used(&self) -> Result<u64, EngineError> {
        let transaction = self.database.begin_write().map_err(EngineError::disk)?;
        let stats = transaction.stats().map_err(EngineError::disk)?;
        transaction.abort().map_err(EngineError::disk)?;
        Ok(on_disk(stats.allocated_pages() * stats.page_size() as u64))
    }

    pub fn density(&self) -> f64 {
        self.density
    }

    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The file occupies so many bytes. Gives the last such figure, or zero.
    pub fn note_file_bytes(&mut self, bytes: u64) -> u64 {
        std::mem::replace(&mut self.file_bytes, bytes)
    }

    /// The file has been seen with this density.
    pub fn note_density(&mut self, density: f64) {
        self.density = self.density.min(density);
    }

    /// Whether [`Self::release`] would give space back.
    pub fn can_release(&self) -> bool {
        !self.is_flushing() && self.retired.has_unseen()
    }

    /// Gives the space back that no view can see. It waits for the end of a flush, whose extent is not listed yet.
    pub fn release(&mut self) -> Result<(), EngineError> {
        if self.is_flushing() {
            return Ok(());
        }
        // The last one goes first, so that each can shorten the file.
        for offset in self.retired.take_unseen().into_iter().rev() {
            self.extents.release(offset, self.tables.long_values()).map_err(EngineError::disk)?;
        }
        Ok(())
    }

    pub fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Begins a copy of the file at `path`, which is this one.
    pub fn begin_rewrite<D: Disk>(&mut self, disk: &D, path: &Path) -> Result<(), EngineError> {
        self.rewrite = Some(Rewrite::begin(disk, path, self.sizes.copy_cache_bytes(), &self.health)?);
        Ok(())
    }

    /// Closes the copy. Its file stays.
    pub fn abandon_rewrite(&mut self) {
        self.rewrite = None;
    }

    /// Copies a part of the file, which occupies `bytes`. Whether that was the last one, and the copy has replaced it.
    pub fn rewrite_part<D: Disk>(&mut self, disk: &D, path: &Path, bytes: u64) -> Result<bool, EngineError> {
        assert!(!self.is_flushing(), "a copy would get half of a flush");
        let mut rewrite = self.rewrite.take().expect("a rewrite has begun");
        if rewrite.copy_part(&self.tables, (self.sizes.segment_bytes / REWRITE_PARTS).max(1))? {
            self.rewrite = Some(rewrite);
            return Ok(false);
        }
        probe!(DiskSpace, "a running node rewrites a file that is mostly free");
        close(disk, &aside(path), rewrite.finish(&self.database)?, &self.health)?;
        replace(disk, path)?;
        // redb cannot enlarge the cache of an open file.
        let file = disk.open(path).map_err(EngineError::disk)?;
        let database = reattach(file, self.sizes.file_cache_bytes(), self.health.clone())?;
        let old = std::mem::replace(&mut self.database, database);
        self.reopen_tables()?;
        self.retired.add_file(old, bytes);
        self.density = PAGES_PER_ROWS as f64;
        Ok(true)
    }
}
