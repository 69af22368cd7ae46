//! Where backups are kept. A [`Storage`] holds bytes: a file system, an object store, or the simulator's stand-in for
//! both. A [`Repository`] picks the storage for a path, and compresses and encrypts the files that have rows.
//!
//! All calls block. Work that must go on meanwhile, such as a heartbeat, runs on a thread of its own.

mod format;
mod hold;
mod local;
mod scratch;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use matrixkv_env::{Lock, Signal};

pub(crate) use self::hold::{Heartbeat, Hold};
pub use self::{
    format::{Formats, Identities, Recipients},
    local::LocalStorage,
    scratch::ScratchStorage,
};
use crate::{Error, ErrorKind, Result};

/// A path that starts with this is in the object store. The backups of one chain may be in both storages.
pub const REMOTE_SCHEME: &str = "s3://";

/// Returns whether `path` is in the object store.
pub fn is_remote(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(REMOTE_SCHEME.as_bytes())
}

/// A file or a directory in a listing.
#[derive(Clone, Debug, Default)]
pub struct DirEntry {
    /// The last component of its path.
    pub name: String,
    /// Whether the entry is a directory, or a link to one.
    pub is_dir: bool,
    /// Whether the entry is a symbolic link.
    pub is_link: bool,
    /// The stored size of a file.
    pub bytes: u64,
    /// The Unix time of the last change, by the clock of the storage.
    pub modified: Duration,
}

/// One page of a listing.
pub struct ListPage {
    /// The entries. A page may be empty and still have a successor.
    pub entries: Vec<DirEntry>,
    /// The cursor of the next page, if there is one.
    pub next: Option<String>,
}

/// Directories with files that are written once, from their first byte to their last.
///
/// The provided methods fit an object store, which has no locks and no directories of its own.
pub trait Storage: Send + Sync {
    /// Lists the first page of `dir`, or the one at `cursor`.
    fn list_page(&self, dir: &Path, cursor: Option<&str>) -> Result<ListPage>;

    /// Reads `bytes` bytes at `offset`. Returns fewer only at the end of the file.
    fn read(&self, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>>;

    /// Starts a file. A file system keeps it at `unfinished` until it is complete. An object store needs the name from
    /// the start, and can finish the file only at `expected`.
    fn create(&self, unfinished: &Path, expected: &Path) -> Result<Box<dyn NewFile>>;

    /// Removes a file durably.
    fn remove(&self, path: &Path) -> Result<()>;

    /// Writes an empty object, replacing any that exists. Only an object store is asked to.
    fn touch(&self, path: &Path) -> Result<()> {
        Err(Error::new(ErrorKind::Storage, format_args!("{} is not in an object store", path.display())))
    }

    /// Creates and locks the file at `path`. Its directory is created as by [`matrixkv_env::Disk::create_private_dir`].
    fn lock(&self, _path: &Path, _is_own: &dyn Fn(&str) -> bool) -> Result<Box<dyn Lock>> {
        Ok(Box::new(NoLock))
    }

    /// Creates and locks a file in an existing directory, which may belong to another user.
    fn lock_as_guest(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.lock(path, &|_| false)
    }

    /// Returns whether a process may hold the lock of `path`.
    fn is_locked(&self, _path: &Path) -> bool {
        false
    }

    /// Removes `dir` if it is empty.
    fn remove_empty_dir(&self, _dir: &Path) {}

    /// Returns `dir` as an absolute path without links.
    fn resolve(&self, dir: &Path) -> PathBuf {
        dir.into()
    }
}

struct NoLock;

impl Lock for NoLock {}

/// A file that does not have its name yet.
pub trait NewFile: Send {
    /// Adds `bytes` at the end of the file.
    fn append(&mut self, bytes: &[u8]) -> Result<()>;

    /// Makes the file durable at `path`, where it appears whole or not at all.
    fn finish(self: Box<Self>, path: &Path) -> Result<()>;
}

/// The storages of one command, with its formats and keys.
#[derive(Clone)]
pub struct Repository {
    local: Arc<dyn Storage>,
    remote: Arc<dyn Storage>,
    formats: Arc<Formats>,
    interrupt: Option<Signal>,
}

impl Repository {
    /// Creates a repository that keeps the paths with [`REMOTE_SCHEME`] in `remote`, and all others in `local`.
    pub fn new(local: Arc<dyn Storage>, remote: Arc<dyn Storage>, formats: Formats) -> Repository {
        Repository { local, remote, formats: Arc::new(formats), interrupt: None }
    }

    /// Creates a repository that keeps all paths in `storage`, and writes plain text.
    pub fn plain(storage: Arc<dyn Storage>) -> Repository {
        Repository::new(storage.clone(), storage, Formats::default())
    }

    /// Makes all reads of rows fail once `interrupt` is raised. A verification can take hours, and has no `await` at
    /// which it could be cancelled.
    pub fn interrupted_by(self, interrupt: Signal) -> Repository {
        Repository { interrupt: Some(interrupt), ..self }
    }

    pub(crate) fn formats(&self) -> &Formats {
        &self.formats
    }

    /// Returns the storage that has `path`. Its reads and writes bypass the formats.
    pub(crate) fn storage(&self, path: &Path) -> &Arc<dyn Storage> {
        if is_remote(path) { &self.remote } else { &self.local }
    }

    /// Lists all of `dir`, sorted by name.
    pub(crate) fn list(&self, dir: &Path) -> Result<Vec<DirEntry>> {
        let mut page = self.storage(dir).list_page(dir, None)?;
        let mut entries = page.entries;
        while let Some(cursor) = page.next {
            page = self.storage(dir).list_page(dir, Some(&cursor))?;
            entries.append(&mut page.entries);
        }
        entries.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(entries)
    }

    /// Returns the sorted names in `dir`.
    pub(crate) fn names(&self, dir: &Path) -> Result<Vec<String>> {
        Ok(self.list(dir)?.into_iter().map(|entry| entry.name).collect())
    }

    /// Returns the sorted names in `dir`, or none if it does not exist yet.
    pub(crate) fn names_if_exists(&self, dir: &Path) -> Result<Vec<String>> {
        match self.names(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            names => names,
        }
    }

    /// Reads from a file with rows. `offset` and `bytes` count its plain text.
    pub(crate) fn read_text(&self, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        if self.interrupt.as_ref().is_some_and(Signal::is_raised) {
            return Err(Error::refused("the command is interrupted"));
        }
        self.formats.read(self.storage(path), path, offset, bytes)
    }

    /// Starts a file with rows, as [`Storage::create`] does. The result takes plain text.
    pub(crate) fn create_text(&self, unfinished: &Path, expected: &Path) -> Result<Box<dyn NewFile>> {
        Ok(self.formats.wrap(self.storage(expected).create(unfinished, expected)?))
    }

    /// See [`Storage::lock`].
    pub(crate) fn lock(&self, path: &Path, is_own: &dyn Fn(&str) -> bool) -> Result<Box<dyn Lock>> {
        self.storage(path).lock(path, is_own)
    }

    pub(crate) fn remove(&self, path: &Path) -> Result<()> {
        self.formats.forget(path);
        self.storage(path).remove(path)
    }
}

/// Returns a new temporary directory, and a repository on the real disk.
#[cfg(test)]
pub(crate) fn temporary_repository(formats: Formats) -> (tempfile::TempDir, Repository) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let disk = runtime.block_on(async { matrixkv_env::real::RealEnv::new().into_platform().shared_disk() });
    let storage = Arc::new(LocalStorage::new(disk));
    (tempfile::tempdir().unwrap(), Repository::new(storage.clone(), storage, formats))
}
