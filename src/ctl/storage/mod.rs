//! The places of backups: folders of this machine, and paths in buckets of S3. A path that begins with `s3://` names
//! the second kind, so the backups of one chain may lie in both.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "only `ctl` has these places, and no simulation"
)]

mod format;
mod obstacle;
mod place;
mod s3;
mod scratch;

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use matrixkv_backup::{NewFile, Storage, is_file_of_backup, points::is_point};
use matrixkv_env::{Disk, Lock};

pub(super) use self::{
    format::{Formats, NO_KEY},
    place::place,
    s3::MUST_WRITE_AGAIN,
    scratch::Scratch,
};
use self::{obstacle::Obstacle, place::is_in_s3, s3::S3};
use super::interrupt;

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
    formats: Arc<Formats>,
    obstacle: Obstacle,
}

impl Storages {
    pub fn new(disk: Arc<dyn Disk>, formats: Formats) -> Storages {
        Storages { disk: Arc::new(disk), s3: Arc::default(), formats: Arc::new(formats), obstacle: Obstacle::default() }
    }

    fn of(&self, path: &Path) -> Arc<dyn Storage> {
        if is_in_s3(path) { self.s3.clone() } else { self.disk.clone() }
    }

    /// The kind of the last error since the last call, other than a missing file or wrong bytes.
    pub fn take_obstacle(&self) -> Option<ErrorKind> {
        self.obstacle.take()
    }

    /// The outcome of `work`, and the [obstacle](Self::take_obstacle) that it has met.
    pub fn observe<T>(&self, work: impl FnOnce() -> T) -> (T, Option<ErrorKind>) {
        self.take_obstacle();
        (work(), self.take_obstacle())
    }

    /// Whether the user has given a private key.
    pub fn has_identity(&self) -> bool {
        self.formats.has_identity()
    }

    /// Whether the file of a backup at `path` is encrypted.
    pub fn is_encrypted(&self, path: &Path) -> io::Result<bool> {
        Formats::is_encrypted(&*self.of(path), path)
    }

    /// The files and folders in `folder`, ascending.
    pub fn entries(&self, folder: &Path) -> io::Result<Vec<Entry>> {
        self.obstacle.note(if is_in_s3(folder) { self.s3.entries(folder) } else { local_entries(folder) })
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
        self.hold_with_heartbeat(path, s3::HEARTBEAT_INTERVAL)
    }

    /// As [`Self::hold`], where S3 gets the file at this `interval`.
    pub fn hold_with_heartbeat(&self, path: &Path, interval: Duration) -> io::Result<Box<dyn Send>> {
        if is_in_s3(path) {
            return Ok(Box::new(self.s3.keep_fresh(path, interval)?));
        }
        Ok(Box::new(self.disk.lock_folder(path, &|_| true)?))
    }

    /// As [`Self::hold`], in a folder that exists and may belong to another user.
    pub fn hold_as_guest(&self, path: &Path) -> io::Result<Box<dyn Send>> {
        if is_in_s3(path) {
            return self.hold(path);
        }
        let file = fs::File::create_new(path)?;
        // The owner of the folder must open the file to see that its lock has ended. Some file systems have no modes.
        let _ = file.set_permissions(fs::Permissions::from_mode(0o644));
        file.lock().inspect_err(|_| _ = fs::remove_file(path))?;
        Ok(Box::new(file))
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

/// No backup makes a name that is not UTF-8, so such names are left out.
fn local_names(folder: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries =
        entries.map_err(|error| io::Error::new(error.kind(), format!("cannot list {}: {error}", folder.display())))?;
    let mut names = Vec::from_iter(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()));
    names.sort();
    Ok(names)
}

fn local_entries(folder: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for name in local_names(folder)? {
        match fs::metadata(folder.join(&name)) {
            Ok(found) => {
                let modified = found.modified()?.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                entries.push(Entry { name, is_folder: found.is_dir(), bytes: found.len(), modified });
            }
            // It was removed meanwhile, or is a link to nothing.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            // Whoever reads this entry gets the error, and it hides no other.
            Err(_) => entries.push(Entry { name, is_folder: true, bytes: 0, modified: Duration::ZERO }),
        }
    }
    Ok(entries)
}

/// Whether `path` names a file with rows, which has a [format](Formats).
fn has_rows(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(|name| is_file_of_backup(name) || is_point(name))
}

impl Storage for Storages {
    fn is_remote(&self, folder: &Path) -> bool {
        self.of(folder).is_remote(folder)
    }

    fn names(&self, folder: &Path) -> io::Result<Vec<String>> {
        self.obstacle.note(if is_in_s3(folder) { self.s3.names(folder) } else { local_names(folder) })
    }

    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let read = interrupt::fail_if_interrupted().and_then(|()| match has_rows(path) {
            true => self.formats.read(self.of(path), path, offset, bytes),
            false => self.of(path).read_piece(path, offset, bytes),
        });
        self.obstacle.note(read)
    }

    fn lock_folder(&self, lock: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>> {
        self.of(lock).lock_folder(lock, is_own)
    }

    fn begin_file(&self, unfinished: &Path, expected: &Path) -> io::Result<Box<dyn NewFile>> {
        let file = self.obstacle.watch(self.obstacle.note(self.of(expected).begin_file(unfinished, expected))?);
        if has_rows(expected) { self.formats.wrap(file) } else { Ok(file) }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.formats.forget(path);
        self.of(path).remove_file(path)
    }
}
