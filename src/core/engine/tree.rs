//! The files as flushes change them: redb's B-tree and the extents of long values. One flush runs at a time.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    sync::{Arc, Weak},
};

use redb::{Database, ReadableDatabase as _};

use super::{
    Engine, EngineError, FORMAT_VERSION, Table, VALUES_FORMAT,
    backend::Failure,
    extents::{EXTENTS, Extents},
    files::folder_of,
    flushed::Tables,
    live::PAGES_PER_ROWS,
    put_format,
    rewrite::Rewrite,
    runs::{self, RUNS},
    values::{self, Values},
};
use crate::{
    env::{Disk, File},
    planted,
};

/// The files, and the work on them that is under way.
pub(super) struct Tree {
    pub database: Database,
    pub extents: Extents,
    /// The number of the last flush that has begun.
    pub last_flush: u64,
    pub rewrite: Option<Rewrite>,
    values: Option<Arc<Values>>,
    /// The bytes of redb's file for a byte of rows, when it was fullest. See [`super::slack`].
    pub density: f64,
    /// The number of the present state. Each flush makes a new one.
    state: u64,
    /// Earlier states that views may still have, by number.
    old_states: BTreeMap<u64, Weak<Tables>>,
    /// The offsets of free extents, each with the states that can see it.
    old_extents: BTreeMap<u64, Range<u64>>,
    old_files: Vec<OldFile>,
    /// The first state of `database`.
    file_since: u64,
}

/// A file that a rewrite has replaced. It keeps its space until it is closed.
struct OldFile {
    _database: Database,
    bytes: u64,
    states: Range<u64>,
}

impl Tree {
    /// A tree in format 11, and its state.
    pub fn plain(database: Database) -> Result<(Tree, Arc<Tables>), EngineError> {
        let tables = Tables::open(&database, Arc::default(), None)?;
        let tree = Tree {
            database,
            extents: Extents::default(),
            last_flush: 0,
            rewrite: None,
            values: None,
            density: PAGES_PER_ROWS as f64,
            state: 0,
            old_states: BTreeMap::new(),
            old_extents: BTreeMap::new(),
            old_files: Vec::new(),
            file_since: 0,
        };
        Ok((tree, tables))
    }

    /// Opens the long values and the deferred rows of format 12, for the redb file at `path`. Gives the state.
    pub fn open_values<D: Disk>(
        &mut self,
        disk: &D,
        path: &Path,
        failure: &Failure,
    ) -> Result<Arc<Tables>, EngineError> {
        let path = values::path_beside(path);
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
        let (deferred, last_run) = runs::open(&read).map_err(EngineError::disk)?;
        self.last_flush = self.last_flush.max(last_run).max(extents.last_flush());
        self.extents = extents;
        self.old_extents.extend(gaps.into_iter().map(|offset| (offset, 0..0)));
        self.values = Some(Arc::new(Values::new(file, path, failure.clone())));
        Tables::open(&self.database, Arc::new(deferred), self.values.clone())
    }

    /// The number of the state that the flush under way will leave.
    pub fn next_state(&self) -> u64 {
        self.state + 1
    }

    /// `tables`, the present state, are replaced. The next state does not need these `extents`, which come with their
    /// first states.
    pub fn retire(&mut self, tables: &Arc<Tables>, extents: Vec<(u64, u64)>) {
        let tables = Arc::downgrade(tables);
        planted!(ReleaseUnderView, let tables = Weak::new());
        self.old_states.insert(self.state, tables);
        self.state += 1;
        self.old_extents.extend(extents.into_iter().map(|(offset, first)| (offset, first..self.state)));
    }

    /// As [`Self::retire`], where `database` takes the place of a file of so many `bytes`.
    pub fn replace_file(&mut self, tables: &Arc<Tables>, database: Database, bytes: u64) {
        self.retire(tables, Vec::new());
        let states = std::mem::replace(&mut self.file_since, self.state)..self.state;
        self.old_files.push(OldFile { _database: std::mem::replace(&mut self.database, database), bytes, states });
        self.density = PAGES_PER_ROWS as f64;
    }

    /// Bytes of the replaced files that views keep open.
    pub fn bytes_of_old_files(&self) -> u64 {
        self.old_files.iter().map(|file| file.bytes).sum()
    }

    /// Whether [`Self::release`] would give space back.
    pub fn can_release(&self) -> bool {
        let mut states = self.old_extents.values().chain(self.old_files.iter().map(|file| &file.states));
        states.any(|states| !is_viewed(&self.old_states, states))
    }

    /// Gives the space back that no view can see. No flush may be under way: its extent is not listed yet.
    pub fn release(&mut self) -> Result<(), EngineError> {
        self.old_states.retain(|_, tables| tables.strong_count() > 0);
        self.old_files.retain(|file| is_viewed(&self.old_states, &file.states));
        let unseen = self.old_extents.extract_if(.., |_, states| !is_viewed(&self.old_states, states));
        // The last one goes first, so that each can shorten the file.
        for (offset, _) in unseen.collect::<Vec<_>>().into_iter().rev() {
            let values = self.values.as_ref().expect("only format 12 has extents");
            self.extents.release(offset, values).map_err(EngineError::disk)?;
        }
        Ok(())
    }
}

/// Whether a view has one of these states.
fn is_viewed(old_states: &BTreeMap<u64, Weak<Tables>>, states: &Range<u64>) -> bool {
    old_states.range(states.clone()).any(|(_, tables)| tables.strong_count() > 0)
}

impl Engine {
    /// Raises the file at `path`, which is this one, to format 12, in which large data cost fewer writes. No build of
    /// format 11 opens it afterwards. It blocks like [`Self::commit`], and after an error all commits fail.
    pub fn raise_format<D: Disk>(&self, disk: &D, path: &Path) -> Result<(), EngineError> {
        let mut tree = self.tree();
        self.check()?;
        if tree.values.is_some() {
            return Ok(());
        }
        let begin = |database: &Database| -> Result<_, redb::Error> {
            disk.create(&values::path_beside(path))?.sync()?;
            disk.sync_dir(folder_of(path))?;
            let mut transaction = database.begin_write()?;
            transaction.set_quick_repair(true);
            transaction.open_table(EXTENTS)?;
            transaction.open_table(RUNS)?;
            Ok(transaction)
        };
        // They begin anew, in the new format.
        tree.rewrite = None;
        *self.under_way() = None;
        let raised = begin(&tree.database).map_err(EngineError::disk).and_then(|transaction| {
            put_format(&transaction, VALUES_FORMAT)?;
            transaction.commit().map_err(EngineError::disk)
        });
        let tables = raised.and_then(|()| tree.open_values(disk, path, &self.0.failure));
        let tables = tables.inspect_err(|error| self.fail(error))?;
        tree.retire(&self.memory().tables(), Vec::new());
        self.memory().flushed(tables, false);
        Ok(())
    }

    /// As [`Self::raise_format`], and on to format 13, in which [`super::Batch::put_head`] writes no value.
    pub fn allow_heads<D: Disk>(&self, disk: &D, path: &Path) -> Result<(), EngineError> {
        self.raise_format(disk, path)?;
        let mut tree = self.tree();
        self.check()?;
        if self.allows_heads() {
            return Ok(());
        }
        self.add_table_of_heads(&mut tree).inspect_err(|error| self.fail(error))
    }

    fn add_table_of_heads(&self, tree: &mut Tree) -> Result<(), EngineError> {
        // The tables that are opened below must not show half of a flush.
        while self.flush_part(tree)? {}
        // A copy under way may have the old number of the format already.
        tree.rewrite = None;
        let mut transaction = tree.database.begin_write().map_err(EngineError::disk)?;
        transaction.set_quick_repair(true);
        transaction.open_table(Table::Heads.definition()).map_err(EngineError::disk)?;
        put_format(&transaction, FORMAT_VERSION)?;
        transaction.commit().map_err(EngineError::disk)?;
        let before = self.memory().tables();
        let tables = Tables::open(&tree.database, before.deferred.clone(), before.values.clone())?;
        tree.retire(&before, Vec::new());
        self.memory().flushed(tables, false);
        Ok(())
    }

    /// Whether the file has format 13.
    pub fn allows_heads(&self) -> bool {
        self.memory().tables().heads.is_some()
    }

    /// Whether the file has format 12 or a later one.
    pub fn is_format_raised(&self) -> bool {
        self.memory().tables().values.is_some()
    }
}
