//! Reads files of data format 6, whose blocks and journal have another layout, and copies them to the plain layout.
//! Only [`crate::migrate`] starts such a copy, and it supplies the conversion of the rows.
//!
//! Each file is copied into a new one beside it. When all copies are durable, each takes the name of its original. The
//! old journal stays: it grows to today's length first, which an older build ignores, and none of its records follows
//! the mark of the new file.
//!
//! Invariants:
//! - until its rename a file and its journal have all their data in format 6, and after it in today's format
//!   (test `a_power_cut_at_any_step_of_a_migration_loses_nothing`);
//! - no file is renamed before all are copied, so a full disk leaves a folder that the older build opens
//!   (test `a_full_disk_refuses_a_migration_and_keeps_the_old_files`);
//! - memory does not grow with the data, but for redb's map of free pages (by construction).

mod file;

use std::path::{Path, PathBuf};

use indicatif::BinaryBytes;
use redb::Database;

use self::file::OldFile;
pub(super) use self::file::format_of;
use super::{
    EngineError, Table, View,
    tree::{
        backend::has_older_layout,
        files::{aside, make_aside, replace},
        mark::initialise,
    },
};
use crate::env::Disk;

/// The only format with an older layout that a release has written.
pub const FORMAT: u64 = 6;

/// Bytes of rows in one transaction of the copy. redb keeps a list of each transaction's pages in memory.
const TRANSACTION_BYTES: usize = 64 << 20;

/// The pages of a file take up to this multiple of the bytes of its rows.
const PAGE_FACTOR: u64 = 2;

/// Bytes of a new file without rows, about.
const EMPTY_BYTES: u64 = 1 << 20;

/// The rows of a table, in ascending order.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), EngineError>> + 'a>;

/// Converts the rows of an old file.
pub trait Convert {
    /// The rows that `table` has in the copy of the file `old`.
    fn rows<'a>(&'a self, old: &'a View, table: Table) -> Result<Rows<'a>, EngineError>;
}

/// A file of a data folder.
pub struct Part<'a> {
    /// Its name in the folder.
    pub name: &'static str,
    /// The conversion of its rows.
    pub converter: &'a dyn Convert,
    /// Bytes of a segment of its journal in today's format.
    pub segment_bytes: usize,
}

/// Copies those `parts` of `folder` that exist and have format 6. The caller holds the folder's lock. It blocks: call
/// it through [`Disk::offload`].
pub fn copy_files<D: Disk>(disk: &D, folder: &Path, parts: &[Part]) -> Result<(), EngineError> {
    let names = disk.list(folder).map_err(EngineError::disk)?;
    let mut old = Vec::new();
    for part in parts.iter().filter(|part| names.iter().any(|name| name == part.name)) {
        let path = folder.join(part.name);
        if has_older_layout(&disk.open(&path).map_err(EngineError::disk)?).map_err(EngineError::disk)? {
            old.push((OldFile::open(disk, &path)?, part));
        }
    }
    // An interrupted migration may still hold space.
    old.iter().for_each(|(file, _)| undo(disk, file));
    let (least, most) = space_needed(&old)?;
    let available = disk.space(folder).map_err(EngineError::disk)?.available;
    let copied = match available < least {
        true => Err(EngineError::Disk("there is not enough space on the disk".into())),
        false => old.iter().try_for_each(|(file, part)| copy(disk, file, part)),
    };
    if let Err(why) = copied {
        old.iter().for_each(|(file, _)| undo(disk, file));
        return Err(EngineError::Disk(format!(
            "{} cannot be migrated from data format {FORMAT}: {why}. Its data are unchanged. The migration needs up to \
             {} of free space, and the disk has {}; when that is free and the disk works, start the node again",
            folder.display(),
            BinaryBytes(most),
            BinaryBytes(available)
        )));
    }
    let paths: Vec<PathBuf> = old.into_iter().map(|(file, _)| file.path).collect();
    paths.iter().try_for_each(|path| replace(disk, path))
}

/// The free bytes that the copies take: at least, and at most.
fn space_needed(old: &[(OldFile, &Part)]) -> Result<(u64, u64), EngineError> {
    old.iter().try_fold((0, 0), |(least, most), (file, part)| {
        let (rows, journal) = (file.bytes_of_rows()?, file::journal_growth(part.segment_bytes));
        Ok((least + rows + journal, most + PAGE_FACTOR * rows + journal + EMPTY_BYTES))
    })
}

/// Frees the space of an incomplete migration. An error is ignored: both builds open the file without this step.
fn undo<D: Disk>(disk: &D, old: &OldFile) {
    let _ = disk.remove(&aside(&old.path));
    let _ = old.shrink_journal(disk);
}

/// Prepares all that the file needs in today's format, but for its name.
fn copy<D: Disk>(disk: &D, old: &OldFile, part: &Part) -> Result<(), EngineError> {
    old.grow_journal(disk, part.segment_bytes).map_err(EngineError::disk)?;
    make_aside(disk, &old.path, |database| {
        for &table in Table::ALL {
            fill(database, table, part.converter.rows(&old.view, table)?)?;
        }
        let mut transaction = database.begin_write().map_err(EngineError::disk)?;
        transaction.set_quick_repair(true);
        initialise(&transaction, old.next_mark)?;
        transaction.commit().map_err(EngineError::disk)
    })
}

fn fill(database: &Database, table: Table, rows: Rows) -> Result<(), EngineError> {
    let mut rows = rows.peekable();
    while rows.peek().is_some() {
        let transaction = database.begin_write().map_err(EngineError::disk)?;
        let mut copy = transaction.open_table(table.definition()).map_err(EngineError::disk)?;
        let mut bytes = 0;
        while let Some(row) = rows.next_if(|_| bytes < TRANSACTION_BYTES) {
            let (key, value) = row?;
            bytes += key.len() + value.len();
            copy.insert(&key[..], &value[..]).map_err(EngineError::disk)?;
        }
        drop(copy);
        transaction.commit().map_err(EngineError::disk)?;
    }
    Ok(())
}
