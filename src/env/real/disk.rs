//! Implements [`Disk`] with `std::fs`. Error messages include the path.

use std::{
    fs::{self, OpenOptions, TryLockError},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Once,
};

use matrixkv_base::log;
use rustix::io::Errno;

use super::{cache_guess::PageCacheEstimator, os};
use crate::{Disk, DiskSpaceStats, File, Lock, ReadFault};

/// The maximum size in bytes of one write system call. Linux sizes each page cache folio by the first write to it, up
/// to 2 MB, and a sync visits all blocks of a dirty folio. Larger writes would therefore slow down later syncs.
const WRITE_SYSCALL_BYTES_MAX: usize = 64 << 10;

/// The permission bits for group and others.
const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// The local file system. Files that are opened for writing are made accessible to their owner only.
#[derive(Clone, Debug)]
pub struct RealDisk;

impl RealDisk {
    /// Opens a file for reading and writing, and restricts it to its owner. A file that an older build created, or that
    /// was copied, may still be accessible to others.
    fn open_private(&self, options: &mut OpenOptions, path: &Path) -> io::Result<RealFile> {
        let file = open(options.read(true).write(true).mode(0o600), path)?;
        self.make_private(path);
        Ok(file)
    }

    /// Copies the file at `path` to `copy` and syncs it. The copy has btrfs's copy-on-write disabled.
    fn copy_without_copy_on_write(&self, path: &Path, copy: &Path) -> io::Result<()> {
        let file = self.open_private(OpenOptions::new().create(true).truncate(true), copy)?;
        os::set_no_copy_on_write(&file.file)?;
        // Copy the bytes explicitly. `fs::copy` would make both files share their blocks, and btrfs would still use
        // copy-on-write for those.
        file.write_at(0, &self.read(path)?)?;
        file.sync()
    }
}

/// An open file.
#[derive(Debug)]
pub struct RealFile {
    file: fs::File,
    path: PathBuf,
    page_cache_estimator: PageCacheEstimator,
}

/// An exclusive file lock. The operating system releases it when the file is closed or the process dies.
struct RealFileLock {
    _file: fs::File,
}

impl Lock for RealFileLock {}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let missing_count = dir.ancestors().take_while(|dir| !dir.exists()).count();
        fs::create_dir_all(dir).map_err(|error| path_error("create", dir, error))?;
        // Sync the parent of each new directory. Otherwise a power failure could lose the directory entry, and with it
        // all data in the directory.
        let parent = dir.ancestors().skip(1).take(missing_count);
        parent.map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent }).try_for_each(
            |parent| {
                match self.sync_dir(parent) {
                    // Syncing a directory requires read permission, which the user may lack for a parent.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
                    synced => synced,
                }
            },
        )
    }

    fn make_private(&self, path: &Path) {
        let result = fs::metadata(path).and_then(|found| match found.mode() & GROUP_AND_OTHER_BITS {
            0 => Ok(()),
            _ => fs::set_permissions(path, fs::Permissions::from_mode(found.mode() & !GROUP_AND_OTHER_BITS)),
        });
        // Only warn: a volume may belong to another user or not support permissions, and is still usable.
        if let Err(error) = result {
            log::warn!("other users may be able to read {}: cannot change its mode: {error}", path.display());
        }
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(self.open_private(&mut OpenOptions::new(), path)?))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path).map_err(|error| path_error("read", path, error))
    }

    fn read_part(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let read = || {
            let mut file = fs::File::open(path)?;
            file.seek(SeekFrom::Start(offset))?;
            let mut part = Vec::with_capacity(bytes);
            file.take(bytes as u64).read_to_end(&mut part)?;
            Ok(part)
        };
        read().map_err(|error| path_error("read", path, error))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(self.open_private(OpenOptions::new().create(true).truncate(true), path)?))
    }

    /// Replaces the file with a copy that has copy-on-write disabled, since btrfs accepts the attribute only on an
    /// empty file. Files created by older builds and files in copied directories lack the attribute.
    fn disable_copy_on_write(&self, path: &Path) -> io::Result<()> {
        // Ignore errors from this check. The caller will hit them again when it opens the file.
        if !fs::File::open(path).is_ok_and(|file| os::is_btrfs_copy_on_write(&file) == Ok(true)) {
            return Ok(());
        }
        let path = fs::canonicalize(path).map_err(|error| path_error("find", path, error))?;
        let copy = path.with_added_extension("new");
        if let Err(error) = self.copy_without_copy_on_write(&path, &copy) {
            log::warn!(
                "cannot turn copy-on-write off for {}, so the node may exit when the disk is full; the next start \
                 tries again: {error}",
                path.display()
            );
            // Failing to remove the partial copy is harmless, since the next attempt overwrites it.
            let _ = self.remove(&copy);
            return Ok(());
        }
        self.rename(&copy, &path)?;
        // Persist the rename. Otherwise a power failure could bring back the old file, which lacks later writes.
        self.sync_dir(path.parent().expect("a file has a parent directory"))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to).map_err(|error| path_error("rename", from, error))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path).map_err(|error| path_error("remove", path, error))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = fs::read_dir(dir)
            .and_then(|entries| entries.map(|entry| entry_name(&entry?)).collect::<io::Result<Vec<_>>>())
            .map_err(|error| path_error("list", dir, error))?;
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| path_error("sync", dir, error))
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpaceStats> {
        let found = rustix::fs::statvfs(dir).map_err(|error| path_error("measure", dir, error.into()))?;
        // Like `df`, exclude reserved free blocks from the capacity. Otherwise a half-empty disk could look too full to
        // accept a replica.
        let usable = found.f_blocks.saturating_sub(found.f_bfree.saturating_sub(found.f_bavail));
        Ok(DiskSpaceStats { capacity_bytes: usable * found.f_frsize, available_bytes: found.f_bavail * found.f_frsize })
    }

    fn directory_fingerprint(&self, dir: &Path) -> Option<u64> {
        let metadata = fs::metadata(dir).ok()?;
        // Include the boot id: a clone of the whole volume has the same inodes, and on another machine it may have the
        // same device number too.
        let location = format!("{} {} {}", os::boot_id()?, metadata.dev(), metadata.ino());
        Some(xxhash_rust::xxh3::xxh3_64(location.as_bytes()))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let RealFile { file, .. } = self.open_private(OpenOptions::new().create(true).truncate(false), path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealFileLock { _file: file })),
            Err(TryLockError::WouldBlock) => {
                Err(path_error("lock", path, io::Error::new(io::ErrorKind::WouldBlock, "another process holds it")))
            }
            Err(TryLockError::Error(error)) => Err(path_error("lock", path, error)),
        }
    }
}

impl File for RealFile {
    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|found| found.len()).map_err(|error| path_error("measure", &self.path, error))
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file.metadata().map(|found| found.blocks() * 512).map_err(|error| path_error("measure", &self.path, error))
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.page_cache_estimator.run_timed_read(out.len(), || self.file.read_exact_at(out, offset)).map_err(|error| {
            let fault = match Errno::from_io_error(&error) {
                // These errors indicate a bad sector, or a checksum mismatch in a checksumming file system.
                Some(Errno::IO | Errno::BADMSG) => ReadFault::Unreadable,
                // Callers read only bytes that were written, so an early EOF means that the file was truncated.
                None if error.kind() == io::ErrorKind::UnexpectedEof => ReadFault::WrongBytes,
                _ => return path_error("read", &self.path, error),
            };
            fault.into_io_error(format!("cannot read {}: {error}", self.path.display()))
        })
    }

    fn read_cached_at(&self, offset: u64, out: &mut [u8]) -> io::Result<bool> {
        if !self.page_cache_estimator.is_enabled() {
            match os::read_cached(&self.file, offset, out) {
                Ok(read) => return Ok(read == out.len()),
                // The file system does not support `RWF_NOWAIT`, or a sandbox forbids the system call.
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM | Errno::ACCESS) => {
                    self.page_cache_estimator.enable()
                }
                // Treat any other error as a cache miss. The caller then does a blocking read, which reports the error.
                Err(_) => return Ok(false),
            }
        }
        if self.page_cache_estimator.is_file_likely_uncached() {
            Ok(false)
        } else {
            self.read_at(offset, out).map(|()| true)
        }
    }

    fn read_ahead(&self, offset: u64, bytes: u64) {
        // Ignore errors, since the actual read will report them.
        let _ = os::advise_will_need(&self.file, offset, bytes);
    }

    /// Disables the kernel's read-ahead. Linux caches read-ahead data in large folios, which slows down syncs as
    /// described at [`WRITE_SYSCALL_BYTES_MAX`].
    fn advise_random_access(&self) {
        // Ignore errors, since this is only a hint.
        let _ = os::advise_random_reads(&self.file);
    }

    fn discard(&self, offset: u64, bytes: u64) -> io::Result<()> {
        static WARNED: Once = Once::new();
        match os::punch_hole(&self.file, offset, bytes) {
            // These errors are expected: punching a hole needs space for metadata, and not all file systems support it.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOSPC | Errno::INTR) => {}
            // Only warn about other errors, because a sandbox that forbids `fallocate` may return any error code. That
            // is safe: the bytes in the hole are no longer needed, and if the disk is really failing, the next sync
            // fails too.
            Err(error) => WARNED.call_once(|| {
                log::warn!(
                    "cannot punch a hole into {}, so the space of deleted values is reused but not returned; a sandbox \
                     must allow `fallocate` for that: {error}",
                    self.path.display()
                );
            }),
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut pieces = bytes.chunks(WRITE_SYSCALL_BYTES_MAX).zip((offset..).step_by(WRITE_SYSCALL_BYTES_MAX));
        pieces
            .try_for_each(|(piece, at)| self.file.write_all_at(piece, at))
            .map_err(|error| path_error("write", &self.path, error))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len).map_err(|error| path_error("resize", &self.path, error))
    }

    fn sync(&self) -> io::Result<()> {
        // `sync_data` persists the contents and the length, but not the modification time.
        self.file.sync_data().map_err(|error| path_error("sync", &self.path, error))
    }
}

pub(super) fn open(options: &OpenOptions, path: &Path) -> io::Result<RealFile> {
    let file = options.open(path).map_err(|error| path_error("open", path, error))?;
    Ok(RealFile { file, path: path.to_owned(), page_cache_estimator: PageCacheEstimator::default() })
}

fn entry_name(entry: &fs::DirEntry) -> io::Result<String> {
    let name = entry.file_name().into_string();
    name.map_err(|name| {
        io::Error::new(io::ErrorKind::InvalidFilename, format!("file name {name:?} is not valid UTF-8"))
    })
}

/// Adds the failed operation and its path to the message of `error`.
pub(super) fn path_error(verb: &str, path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {verb} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::RealEnv;

    #[tokio::test]
    async fn file_operations_round_trip() {
        let env = RealEnv::new().into_platform();
        let dir = tempfile::tempdir().unwrap();
        let disk = env.disk();
        let deep = dir.path().join("a/b");
        disk.create_dir(&deep).unwrap();
        let file = disk.create(&deep.join("new")).unwrap();
        file.write_at(3, b"abc").unwrap();
        file.set_len(8).unwrap();
        file.sync().unwrap();
        disk.rename(&deep.join("new"), &deep.join("name")).unwrap();
        disk.sync_dir(&deep).unwrap();
        disk.create(&deep.join("an older name")).unwrap();
        assert_eq!(disk.list(&deep).unwrap(), ["an older name", "name"]);

        let file = disk.open(&deep.join("name")).unwrap();
        let mut all = [9; 8];
        file.read_at(0, &mut all).unwrap();
        assert_eq!((&all, file.len().unwrap()), (b"\0\0\0abc\0\0", 8));
        let part = |offset, bytes| disk.read_part(&deep.join("name"), offset, bytes).unwrap();
        assert_eq!([part(3, 2), part(5, 9), part(9, 1)], [&b"ab"[..], b"c\0\0", b""]);
        assert_eq!(file.read_at(5, &mut all).unwrap_err().kind(), io::ErrorKind::InvalidData);
        disk.remove(&deep.join("name")).unwrap();
        assert_eq!(disk.open(&deep.join("name")).unwrap_err().kind(), io::ErrorKind::NotFound);
        let DiskSpaceStats { capacity_bytes: capacity, available_bytes: available } = disk.space(&deep).unwrap();
        assert!(capacity >= available && available > 0);
    }

    #[test]
    fn failed_hole_punch_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("values");
        fs::write(&path, [7; 8192]).unwrap();
        // Punching a hole fails on a read-only file descriptor.
        open(OpenOptions::new().read(true), &path).unwrap().discard(0, 4096).unwrap();
        assert_eq!(fs::read(&path).unwrap(), [7; 8192]);
    }

    #[tokio::test]
    async fn only_a_dir_without_foreign_files_becomes_private() {
        let env = RealEnv::new().into_platform();
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        let old = dir.path().join("old");
        fs::write(&old, "").unwrap();
        fs::set_permissions(&old, fs::Permissions::from_mode(0o644)).unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        env.disk().create_private_dir(dir.path(), &|_| false).unwrap();
        assert_eq!(mode(dir.path()), 0o755);
        env.disk().create_private_dir(dir.path(), &|name| name == "old").unwrap();
        env.disk().open(&old).unwrap();
        assert_eq!((mode(dir.path()), mode(&old)), (0o700, 0o600));
    }

    #[tokio::test]
    async fn dir_lock_is_exclusive() {
        let env = RealEnv::new().into_platform();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let held = env.disk().lock(&path).unwrap();
        let error = env.disk().lock(&path).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        assert!(error.to_string().contains("another process holds it"), "{error}");
        drop(held);
        env.disk().lock(&path).unwrap();
    }
}
