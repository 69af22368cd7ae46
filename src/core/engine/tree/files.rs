//! Creates, opens and replaces an engine's files. redb does not create a file crash-safely, so a new file is written
//! under a temporary name, and renamed once it is complete and durable.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use redb::{Database, WriteTransaction};

use crate::{
    engine::{EngineError, health::DiskHealth, tree::backend::ChecksummedFileBackend},
    env::{Disk, File},
};

/// The default size of redb's page cache in bytes.
pub const DEFAULT_PAGE_CACHE_BYTES: usize = 16 << 20;

/// Returns the disk space in bytes that the file at `path` occupies.
pub fn occupied_bytes(disk: &dyn Disk, path: &Path) -> Result<u64, EngineError> {
    disk.open(path).and_then(|file| file.allocated_bytes()).map_err(EngineError::from_redb)
}

/// Creates a redb database in the empty `file`. The first disk error is recorded in `health`.
pub fn create_database(
    file: Box<dyn File>,
    cache_bytes: usize,
    health: Arc<DiskHealth>,
) -> Result<Database, EngineError> {
    open_redb(ChecksummedFileBackend::new(file, health), cache_bytes)
}

/// Opens the redb database in an existing `file`, after checking that it is not truncated. redb would initialise an
/// empty file as a new database, and panics on most other truncated files.
pub fn open_database(
    file: Box<dyn File>,
    cache_bytes: usize,
    health: Arc<DiskHealth>,
) -> Result<Database, EngineError> {
    let backend = ChecksummedFileBackend::new(file, health);
    backend.check_length().map_err(EngineError::from_redb)?;
    open_redb(backend, cache_bytes)
}

fn open_redb(backend: ChecksummedFileBackend, cache_bytes: usize) -> Result<Database, EngineError> {
    Database::builder().set_cache_size(cache_bytes).create_with_backend(backend).map_err(EngineError::from_redb)
}

/// Atomically creates a redb file at `path` with the content that `fill` writes. Any existing file stays in place until
/// the new one is complete and durable.
pub fn create_atomically(
    disk: &dyn Disk,
    path: &Path,
    fill: impl FnOnce(&WriteTransaction) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    create_temp_database(disk, path, |database| {
        let mut transaction = database.begin_write().map_err(EngineError::from_redb)?;
        transaction.set_quick_repair(true);
        fill(&transaction)?;
        transaction.commit().map_err(EngineError::from_redb)
    })?;
    rename_temp(disk, path)
}

/// Durably creates a temporary redb file with the content that `fill` commits. [`rename_temp`] then renames it to
/// `path`.
pub fn create_temp_database(
    disk: &dyn Disk,
    path: &Path,
    fill: impl FnOnce(&Database) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    let temp = temp_path(path);
    let health = Arc::<DiskHealth>::default();
    let database =
        create_database(disk.create(&temp).map_err(EngineError::from_redb)?, DEFAULT_PAGE_CACHE_BYTES, health.clone())?;
    fill(&database)?;
    close(disk, &temp, database, &health)
}

/// Closes `database` and syncs its file at `path`. redb writes when it is dropped and swallows any errors, so this also
/// checks `health`.
pub fn close(disk: &dyn Disk, path: &Path, database: Database, health: &Arc<DiskHealth>) -> Result<(), EngineError> {
    drop(database);
    health.ensure_no_disk_error()?;
    disk.open(path).and_then(|file| file.sync()).map_err(EngineError::from_redb)
}

/// Durably renames the temporary file created by [`create_temp_database`] to `path`.
pub fn rename_temp(disk: &dyn Disk, path: &Path) -> Result<(), EngineError> {
    disk.rename(&temp_path(path), path).map_err(EngineError::from_redb)?;
    disk.sync_dir(parent_dir(path)).map_err(EngineError::from_redb)
}

pub fn parent_dir(path: &Path) -> &Path {
    path.parent().expect("a data file has a parent directory")
}

/// Returns the temporary path at which a replacement for the file at `path` is written.
pub fn temp_path(path: &Path) -> PathBuf {
    path.with_extension("new")
}

/// Returns the path of the WAL that belongs to the redb file at `path`.
pub fn wal_path(path: &Path) -> PathBuf {
    path.with_extension("journal")
}
