//! The files of an engine. redb does not create a file crash-safely, so it is created under another name and renamed
//! when it is complete and durable.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use redb::{Database, WriteTransaction};

use crate::{
    engine::{EngineError, health::Health, tree::backend::Backend},
    env::{Disk, File},
};

/// Bytes of redb's page cache by default.
pub const CACHE_BYTES: usize = 16 << 20;

/// The bytes of the disk that the file at `path` takes.
pub fn occupied<D: Disk>(disk: &D, path: &Path) -> Result<u64, EngineError> {
    disk.open(path).and_then(|file| file.occupied()).map_err(EngineError::disk)
}

/// Opens redb on a new `file`. The disk's first error goes to `health`.
pub fn attach<F: File>(file: F, cache_bytes: usize, health: Arc<Health>) -> Result<Database, EngineError> {
    open_redb(Backend::new(file, health), cache_bytes)
}

/// As [`attach`], for a file that was complete. redb would make a new database of an empty one, and panics at most
/// other truncated ones.
pub fn reattach<F: File>(file: F, cache_bytes: usize, health: Arc<Health>) -> Result<Database, EngineError> {
    let backend = Backend::new(file, health);
    backend.check_length().map_err(EngineError::disk)?;
    open_redb(backend, cache_bytes)
}

fn open_redb<F: File>(backend: Backend<F>, cache_bytes: usize) -> Result<Database, EngineError> {
    Database::builder().set_cache_size(cache_bytes).create_with_backend(backend).map_err(EngineError::disk)
}

/// Creates a file at `path` with the content that `fill` writes. Until it is complete and durable the old file, or
/// none, is at `path`.
pub fn make<D: Disk>(
    disk: &D,
    path: &Path,
    fill: impl FnOnce(&WriteTransaction) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    make_aside(disk, path, |database| {
        let mut transaction = database.begin_write().map_err(EngineError::disk)?;
        transaction.set_quick_repair(true);
        fill(&transaction)?;
        transaction.commit().map_err(EngineError::disk)
    })?;
    replace(disk, path)
}

/// Creates the file that will [`replace`] the one at `path`, with the content that `fill` commits. It is durable when
/// this returns.
pub fn make_aside<D: Disk>(
    disk: &D,
    path: &Path,
    fill: impl FnOnce(&Database) -> Result<(), EngineError>,
) -> Result<(), EngineError> {
    let aside = aside(path);
    let health = Arc::<Health>::default();
    let database = attach(disk.create(&aside).map_err(EngineError::disk)?, CACHE_BYTES, health.clone())?;
    fill(&database)?;
    close(disk, &aside, database, &health)
}

/// Closes `database`, whose file is at `path`, durably. redb writes when it is dropped, and swallows errors.
pub fn close<D: Disk>(disk: &D, path: &Path, database: Database, health: &Arc<Health>) -> Result<(), EngineError> {
    drop(database);
    health.check()?;
    disk.open(path).and_then(|file| file.sync()).map_err(EngineError::disk)
}

/// Gives the file of [`make_aside`] the name `path`, durably.
pub fn replace<D: Disk>(disk: &D, path: &Path) -> Result<(), EngineError> {
    disk.rename(&aside(path), path).map_err(EngineError::disk)?;
    disk.sync_dir(folder_of(path)).map_err(EngineError::disk)
}

pub fn folder_of(path: &Path) -> &Path {
    path.parent().expect("an engine lives in a folder")
}

/// The name of an incomplete file that will replace the one at `path`.
pub fn aside(path: &Path) -> PathBuf {
    path.with_extension("new")
}

/// The journal of the file at `path`.
pub fn beside(path: &Path) -> PathBuf {
    path.with_extension("journal")
}
