//! The files as flushes change them: redb's B-tree and the extents of long values. One flush runs at a time.

use std::{
    collections::VecDeque,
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
    put_format,
    rewrite::Rewrite,
    runs::{self, RUNS},
    values::{self, Values},
};
use crate::{
    env::{Disk, File},
    planted::{Bug, planted},
};

/// The files, and the work on them that is under way.
pub(super) struct Tree {
    pub database: Database,
    pub extents: Extents,
    /// The number of the last flush that has begun.
    pub last_flush: u64,
    pub rewrite: Option<Rewrite>,
    values: Option<Arc<Values>>,
    /// The oldest first.
    retired: VecDeque<Retired>,
}

/// A state that a flush has replaced, with the extents and the file that no later state needs.
struct Retired {
    tables: Weak<Tables>,
    extents: Vec<u64>,
    database: Option<Database>,
}

impl Tree {
    /// A tree in format 11, and its state.
    pub fn plain(database: Database) -> Result<(Tree, Arc<Tables>), EngineError> {
        let tables = Tables::open(&database, Arc::default(), None)?;
        let (extents, retired) = (Extents::default(), VecDeque::new());
        Ok((Tree { database, extents, last_flush: 0, rewrite: None, values: None, retired }, tables))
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
            return Err(error("it ends before its last value: the disk is damaged"));
        }
        let (deferred, last_run) = runs::open(&read).map_err(EngineError::disk)?;
        self.last_flush = self.last_flush.max(last_run).max(extents.last_flush());
        self.extents = extents;
        self.retired.push_back(Retired { tables: Weak::new(), extents: gaps, database: None });
        self.values = Some(Arc::new(Values::new(file, path, failure.clone())));
        Tables::open(&self.database, Arc::new(deferred), self.values.clone())
    }

    /// `tables` are replaced. The extents and the file stay until no view has these tables or older ones.
    pub fn retire(&mut self, tables: &Arc<Tables>, extents: Vec<u64>, database: Option<Database>) {
        let tables = Arc::downgrade(tables);
        let tables = if planted(Bug::ReleaseUnderView) { Weak::new() } else { tables };
        self.retired.push_back(Retired { tables, extents, database });
    }

    /// Whether [`Self::release`] would give space back.
    pub fn can_release(&self) -> bool {
        let mut unused = self.retired.iter().take_while(|retired| retired.tables.strong_count() == 0);
        unused.any(|retired| !retired.extents.is_empty() || retired.database.is_some())
    }

    /// Gives the space back that no view needs. No flush may be under way: its extent is not listed yet.
    pub fn release(&mut self) -> Result<(), EngineError> {
        while let Some(retired) = self.retired.pop_front_if(|retired| retired.tables.strong_count() == 0) {
            for offset in retired.extents.into_iter().rev() {
                let values = self.values.as_ref().expect("only format 12 has extents");
                self.extents.release(offset, values).map_err(EngineError::disk)?;
            }
        }
        Ok(())
    }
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
        let raise = |database: &Database| -> Result<(), Box<dyn std::error::Error>> {
            disk.create(&values::path_beside(path))?.sync()?;
            disk.sync_dir(folder_of(path))?;
            let mut transaction = database.begin_write()?;
            transaction.set_quick_repair(true);
            transaction.open_table(EXTENTS)?;
            transaction.open_table(RUNS)?;
            put_format(&transaction, VALUES_FORMAT)?;
            Ok(transaction.commit()?)
        };
        // It begins anew, in the new format.
        *self.under_way() = None;
        let raised = raise(&tree.database).map_err(EngineError::disk);
        let tables = raised.and_then(|()| tree.open_values(disk, path, &self.0.failure));
        let tables = tables.inspect_err(|error| self.fail(error))?;
        tree.retire(&self.memory().tables(), Vec::new(), None);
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
        tree.retire(&before, Vec::new(), None);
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
