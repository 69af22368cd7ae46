//! What a backup needs of the place of its files. Each [`Disk`] is such a place, and `ctl` adds S3. The calls block.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use matrixkv_env::{Disk, File, Lock};

/// Folders with files that are written once, from their first byte to their last.
pub trait Storage: Send + Sync + 'static {
    /// Whether `folder` is in an object store. A call can then take many seconds, and a new file needs its name from
    /// the start.
    fn is_remote(&self, folder: &Path) -> bool;

    /// The names in `folder`, ascending.
    fn names(&self, folder: &Path) -> io::Result<Vec<String>>;

    /// So many `bytes` of a file from `offset` on; fewer only if the file ends before.
    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>>;

    /// Locks the file `lock`, where the storage has locks; `WouldBlock` if another process has it. The folder of that
    /// file is created as by [`Disk::create_private_dir`].
    fn lock_folder(&self, lock: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>>;

    /// Begins a file. A disk keeps it at `unfinished` meanwhile. A remote storage can finish it only at `expected`.
    fn begin_file(&self, unfinished: &Path, expected: &Path) -> io::Result<Box<dyn NewFile>>;

    /// Removes a file durably.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
}

/// A file that does not have its name yet.
pub trait NewFile: Send {
    /// Adds `bytes` at its end.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes it durable at `path`, where it appears whole or not at all.
    fn finish(self: Box<Self>, path: &Path) -> io::Result<()>;
}

/// A folder in a storage.
#[derive(Clone)]
pub struct Place {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) folder: PathBuf,
}

impl Place {
    /// The `folder` in `storage`.
    pub fn new(storage: &(impl Storage + Clone), folder: &Path) -> Place {
        Place { storage: Arc::new(storage.clone()), folder: folder.into() }
    }
}

fn folder_of(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl Storage for Arc<dyn Disk> {
    fn is_remote(&self, _folder: &Path) -> bool {
        false
    }

    fn names(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.list(folder)
    }

    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.read_part(path, offset, bytes)
    }

    fn lock_folder(&self, lock: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>> {
        self.create_private_dir(folder_of(lock), is_own)?;
        self.lock(lock)
    }

    fn begin_file(&self, unfinished: &Path, _expected: &Path) -> io::Result<Box<dyn NewFile>> {
        let file = self.create(unfinished)?;
        Ok(Box::new(DiskFile { disk: self.clone(), file, path: unfinished.into(), length: 0 }))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.remove(path)?;
        self.sync_dir(folder_of(path))
    }
}

struct DiskFile {
    disk: Arc<dyn Disk>,
    file: Box<dyn File>,
    path: PathBuf,
    length: u64,
}

impl NewFile for DiskFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(self.length, bytes)?;
        self.length += bytes.len() as u64;
        Ok(())
    }

    fn finish(self: Box<Self>, path: &Path) -> io::Result<()> {
        self.file.sync()?;
        self.disk.rename(&self.path, path)?;
        self.disk.sync_dir(folder_of(path))
    }
}
