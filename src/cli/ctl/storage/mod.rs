//! The places of backups: folders of this machine, and paths in buckets of S3. A path that begins with `s3://` names the
//! second kind, so the backups of one chain may lie in both.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "only `ctl` has these places, and no simulation"
)]

mod place;
mod s3;

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

pub(super) use self::place::place;
use self::{place::is_in_s3, s3::S3};
use crate::{
    backup::{NewFile, Storage},
    env::{Disk, Lock},
};

/// A name in a folder.
pub(super) struct Entry {
    pub name: String,
    pub is_folder: bool,
    pub bytes: u64,
    /// The time of its last change since 1970, by the clock of its storage.
    pub modified: Duration,
}

/// All places.
#[derive(Clone)]
pub(super) struct Storages {
    disk: Arc<dyn Storage>,
    s3: Arc<S3>,
}

impl Storages {
    pub fn new(disk: &impl Disk) -> Storages {
        Storages { disk: Arc::new(disk.clone()), s3: Arc::default() }
    }

    fn of(&self, path: &Path) -> &dyn Storage {
        if is_in_s3(path) { &*self.s3 } else { &*self.disk }
    }

    /// The files and folders in `folder`, ascending.
    pub fn entries(&self, folder: &Path) -> io::Result<Vec<Entry>> {
        if is_in_s3(folder) {
            return self.s3.entries(folder);
        }
        let mut entries = Vec::new();
        for name in self.disk.names(folder)? {
            let path = folder.join(&name);
            let found = match fs::metadata(&path) {
                Ok(found) => found,
                // It was removed meanwhile, or is a link to nothing.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
            };
            let modified = found.modified()?.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            entries.push(Entry { name, is_folder: found.is_dir(), bytes: found.len(), modified });
        }
        Ok(entries)
    }

    /// Whether `path` is a symbolic link.
    pub fn is_link(&self, path: &Path) -> bool {
        !is_in_s3(path) && path.is_symlink()
    }

    /// Removes `folder` if it is empty. In S3 it is then gone by itself.
    pub fn remove_empty_folder(&self, folder: &Path) {
        if !is_in_s3(folder) {
            let _ = fs::remove_dir(folder);
        }
    }

    /// Creates the file at `path` and its folder, and shows other processes that this one lives until the result is
    /// dropped. A disk has a lock for that. In S3 the file is written again and again.
    pub fn hold(&self, path: &Path) -> io::Result<Box<dyn Send>> {
        if is_in_s3(path) {
            return Ok(Box::new(self.s3.keep_fresh(path)?));
        }
        Ok(Box::new(self.disk.lock_folder(path, &|_| true)?))
    }

    /// Whether a process may [hold](Self::hold) the file at `path`, whose last change was `age` ago by the clock of its
    /// storage.
    pub fn is_held(&self, path: &Path, age: Duration) -> bool {
        if is_in_s3(path) {
            return age < s3::STALE_AFTER;
        }
        !fs::File::open(path).is_ok_and(|file| file.try_lock_shared().is_ok())
    }
}

impl Storage for Storages {
    fn is_remote(&self, folder: &Path) -> bool {
        self.of(folder).is_remote(folder)
    }

    fn names(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.of(folder).names(folder)
    }

    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.of(path).read_piece(path, offset, bytes)
    }

    fn lock_folder(&self, lock: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>> {
        self.of(lock).lock_folder(lock, is_own)
    }

    fn begin_file(&self, unfinished: &Path, expected: &Path) -> io::Result<Box<dyn NewFile>> {
        self.of(expected).begin_file(unfinished, expected)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.of(path).remove_file(path)
    }
}
