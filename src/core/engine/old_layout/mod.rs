//! Reads files of data format 6, whose blocks and WAL have an older layout, and copies them to the plain layout. Only
//! [`crate::migrate`] starts such a copy, and it supplies the row conversion.
//!
//! Each file is copied to a new file in the same directory. Once all copies are durable, each is renamed over its
//! original. The old WAL file is reused. It is first extended to the current length, which an older build ignores, and
//! none of its records is valid after the WAL position stored in the new file.
//!
//! Invariants:
//! - a file and its WAL hold all their data in format 6 until the rename, and in the current format afterwards (test
//!   `a_power_cut_at_any_step_of_a_migration_loses_nothing`);
//! - no file is renamed until all are copied, so a full disk leaves a data directory that the older build can open
//!   (test `a_full_disk_refuses_a_migration_and_keeps_the_old_files`);
//! - memory use does not grow with the data, except for redb's map of free pages (by construction).

mod file;

use std::path::{Path, PathBuf};

use indicatif::BinaryBytes;
use redb::Database;

use self::file::Format6File;
pub(super) use self::file::format_of;
use super::{
    EngineError, OLD_LAYOUT_FORMAT, Table, View,
    tree::{
        backend::has_older_layout,
        files::{create_temp_database, rename_temp, temp_path},
        wal_position::initialise_redb_file,
    },
};
use crate::env::Disk;

/// Bytes of rows copied per transaction. This bounds memory, because redb keeps a list of each transaction's pages.
const TRANSACTION_ROW_BYTES_MAX: usize = 64 << 20;

/// Upper bound on the ratio between the size of a file's pages and the size of its rows.
const FILE_TO_ROW_BYTES_RATIO: u64 = 2;

/// The approximate size in bytes of a new, empty file.
const INITIAL_FILE_SIZE_BYTES: u64 = 1 << 20;

/// An iterator over the rows of a table, in ascending key order.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), EngineError>> + 'a>;

/// Converts the rows of a data file in an older storage format to the current format, during a migration.
pub trait RowConverter {
    /// Returns the converted rows to write to `table` in the new file, given a view of the `old` file.
    fn converted_rows<'a>(&'a self, old: &'a View, table: Table) -> Result<Rows<'a>, EngineError>;
}

/// A file in the data directory that may need to be migrated.
pub struct FileToMigrate<'a> {
    /// The file's name within the data directory.
    pub name: &'static str,
    /// The converter for the file's rows.
    pub converter: &'a dyn RowConverter,
    /// The WAL segment size in bytes that the file has after the migration.
    pub wal_segment_bytes: usize,
}

/// Migrates each of `files` that exists in the data directory and has format 6. The caller must hold the directory's
/// lock. This function blocks, so call it through `Platform::offload`.
pub fn copy_files(disk: &dyn Disk, data_dir: &Path, files: &[FileToMigrate]) -> Result<(), EngineError> {
    let names = disk.list(data_dir).map_err(EngineError::from_redb)?;
    let mut old = Vec::new();
    for spec in files.iter().filter(|spec| names.iter().any(|name| name == spec.name)) {
        let path = data_dir.join(spec.name);
        if has_older_layout(&*disk.open(&path).map_err(EngineError::from_redb)?).map_err(EngineError::from_redb)? {
            old.push((Format6File::open(disk, &path)?, spec));
        }
    }
    // Delete the partial copies of the data files that an earlier, interrupted migration may have left, to free their
    // disk space.
    old.iter().for_each(|(file, _)| discard_partial_copy(disk, file));
    let (bytes_min, bytes_max) = space_needed(&old)?;
    let available = disk.space(data_dir).map_err(EngineError::from_redb)?.available_bytes;
    let copied = match available < bytes_min {
        true => Err(EngineError::Disk("there is not enough space on the disk".into())),
        false => old.iter().try_for_each(|(file, spec)| write_converted_copy(disk, file, spec)),
    };
    if let Err(error) = copied {
        old.iter().for_each(|(file, _)| discard_partial_copy(disk, file));
        return Err(EngineError::Disk(format!(
            "{} cannot be migrated from data format {OLD_LAYOUT_FORMAT}: {error}. Its data are unchanged. The migration needs up to \
             {} of free space, and the disk has {}; when that is free and the disk works, start the node again",
            data_dir.display(),
            BinaryBytes(bytes_max),
            BinaryBytes(available)
        )));
    }
    let paths: Vec<PathBuf> = old.into_iter().map(|(file, _)| file.path).collect();
    paths.iter().try_for_each(|path| rename_temp(disk, path))
}

/// Returns lower and upper bounds on the free disk space, in bytes, that is needed to copy the `old` files into the
/// current file layout.
fn space_needed(old: &[(Format6File, &FileToMigrate)]) -> Result<(u64, u64), EngineError> {
    old.iter().try_fold((0, 0), |(bytes_min, bytes_max), (file, spec)| {
        let rows = file.bytes_of_rows()?;
        let wal = file::wal_growth_bytes(spec.wal_segment_bytes);
        Ok((bytes_min + rows + wal, bytes_max + FILE_TO_ROW_BYTES_RATIO * rows + wal + INITIAL_FILE_SIZE_BYTES))
    })
}

/// Frees the space used by an incomplete migration. Errors are ignored, because both the old and the new build can open
/// the file without this cleanup.
fn discard_partial_copy(disk: &dyn Disk, old: &Format6File) {
    let _ = disk.remove(&temp_path(&old.path));
    let _ = old.shrink_wal(disk);
}

/// Grows the WAL of `old` for the new segment size, and writes the converted rows to a temporary file. The caller only
/// has to rename that file over the old one.
fn write_converted_copy(disk: &dyn Disk, old: &Format6File, spec: &FileToMigrate) -> Result<(), EngineError> {
    old.grow_wal(disk, spec.wal_segment_bytes).map_err(EngineError::from_redb)?;
    create_temp_database(disk, &old.path, |database| {
        for &table in Table::ALL {
            copy_table(database, table, spec.converter.converted_rows(&old.view, table)?)?;
        }
        let mut transaction = database.begin_write().map_err(EngineError::from_redb)?;
        transaction.set_quick_repair(true);
        initialise_redb_file(&transaction, old.next_wal_position)?;
        transaction.commit().map_err(EngineError::from_redb)
    })
}

fn copy_table(database: &Database, table: Table, rows: Rows) -> Result<(), EngineError> {
    let mut rows = rows.peekable();
    while rows.peek().is_some() {
        let transaction = database.begin_write().map_err(EngineError::from_redb)?;
        let mut copy = transaction.open_table(table.definition()).map_err(EngineError::from_redb)?;
        let mut bytes = 0;
        while let Some(row) = rows.next_if(|_| bytes < TRANSACTION_ROW_BYTES_MAX) {
            let (key, value) = row?;
            bytes += key.len() + value.len();
            copy.insert(&key[..], &value[..]).map_err(EngineError::from_redb)?;
        }
        drop(copy);
        transaction.commit().map_err(EngineError::from_redb)?;
    }
    Ok(())
}
