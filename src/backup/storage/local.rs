//! Backups in the directories of this machine.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the real file system; the simulator has a storage of its own"
)]

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{self, Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use matrixkv_env::{Disk, File, Lock};

use super::{DirEntry, ListPage, NewFile, Storage};
use crate::{Error, Result};

/// The file system of this machine.
pub struct LocalStorage {
    disk: Arc<dyn Disk>,
}

impl LocalStorage {
    /// Creates a storage that writes through `disk`, which must be the real one.
    pub fn new(disk: Arc<dyn Disk>) -> LocalStorage {
        LocalStorage { disk }
    }
}

fn dir_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns `None` for an entry that was just removed, for a link to nothing, and for a name that no backup makes.
fn describe(found: &fs::DirEntry) -> Option<DirEntry> {
    let name = found.file_name().into_string().ok()?;
    let is_link = found.file_type().is_ok_and(|kind| kind.is_symlink());
    match fs::metadata(found.path()) {
        Ok(metadata) => {
            let modified = metadata.modified().ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
            let modified = modified.unwrap_or_default();
            Some(DirEntry { name, is_dir: metadata.is_dir(), is_link, bytes: metadata.len(), modified })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        // Whoever opens this entry gets the error, and the other entries stay visible.
        Err(_) => Some(DirEntry { name, is_dir: true, is_link, ..DirEntry::default() }),
    }
}

impl Storage for LocalStorage {
    fn list_page(&self, dir: &Path, _cursor: Option<&str>) -> Result<ListPage> {
        let found = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let found = found.map_err(|error| Error::from(error).context(format_args!("cannot list {}", dir.display())))?;
        Ok(ListPage { entries: found.iter().filter_map(describe).collect(), next: None })
    }

    fn read(&self, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        Ok(self.disk.read_part(path, offset, bytes)?)
    }

    fn create(&self, unfinished: &Path, _expected: &Path) -> Result<Box<dyn NewFile>> {
        let file = self.disk.create(unfinished)?;
        Ok(Box::new(UnfinishedFile { disk: self.disk.clone(), file, path: unfinished.into(), length: 0 }))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(path)?;
        Ok(self.disk.sync_dir(dir_of(path))?)
    }

    fn lock(&self, path: &Path, is_own: &dyn Fn(&str) -> bool) -> Result<Box<dyn Lock>> {
        self.disk.create_private_dir(dir_of(path), is_own)?;
        Ok(self.disk.lock(path)?)
    }

    fn lock_as_guest(&self, path: &Path) -> Result<Box<dyn Lock>> {
        let file = fs::File::create_new(path)?;
        // The owner of the directory must open the file to see that its lock has ended. Some file systems have no modes.
        let _ = file.set_permissions(fs::Permissions::from_mode(0o644));
        file.lock().inspect_err(|_| _ = fs::remove_file(path))?;
        Ok(Box::new(GuestLock { _file: file }))
    }

    fn is_locked(&self, path: &Path) -> bool {
        !fs::File::open(path).is_ok_and(|file| file.try_lock_shared().is_ok())
    }

    fn remove_empty_dir(&self, dir: &Path) {
        let _ = fs::remove_dir(dir);
    }

    fn resolve(&self, dir: &Path) -> PathBuf {
        dir.canonicalize().or_else(|_| path::absolute(dir)).unwrap_or_else(|_| dir.into())
    }
}

struct GuestLock {
    _file: fs::File,
}

impl Lock for GuestLock {}

struct UnfinishedFile {
    disk: Arc<dyn Disk>,
    file: Box<dyn File>,
    path: PathBuf,
    length: u64,
}

impl NewFile for UnfinishedFile {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_at(self.length, bytes)?;
        self.length += bytes.len() as u64;
        Ok(())
    }

    fn finish(self: Box<Self>, path: &Path) -> Result<()> {
        self.file.sync()?;
        self.disk.rename(&self.path, path)?;
        Ok(self.disk.sync_dir(dir_of(path))?)
    }
}
