//! The interface to directories and files. All calls block, so a real node makes them on a separate thread (see
//! `Platform::offload`). In the simulator they take no real time.

mod memory;

use std::{fmt::Debug, io, path::Path, sync::Arc};

pub use memory::MemoryDisk;

/// The suffix of every error message that reports corrupt data. Code must branch on [`ReadFault`], not on this text.
#[doc(hidden)]
pub const CORRUPTION_MESSAGE_SUFFIX: &str = "the disk is damaged";

/// The reason why a read did not return the bytes that were written to the file.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadFault {
    /// The file contains different bytes, or is truncated. Only this fault proves corruption.
    WrongBytes,
    /// The disk reported an I/O error (`EIO`). The cause may be a bad sector, or a network volume that is reconnecting.
    Unreadable,
}

/// Marks an error as [`ReadFault::Unreadable`], for which there is no [`io::ErrorKind`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UnreadableError(String);

/// The error for a block that should hold data but contains only zeros, including its checksum. A scrub that verifies
/// all block checksums cannot detect this corruption, because the block looks as if it was never written.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
#[error("{0}: {CORRUPTION_MESSAGE_SUFFIX}")]
pub struct ZeroedBlockError(pub String);

impl From<ZeroedBlockError> for io::Error {
    fn from(zeroed: ZeroedBlockError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, zeroed)
    }
}

impl ReadFault {
    /// Returns the fault if `error` means that a read returned wrong bytes or hit unreadable data. Returns `None` for
    /// other errors, such as a full disk.
    pub fn from_error(error: &io::Error) -> Option<ReadFault> {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Some(ReadFault::WrongBytes),
            _ => error.get_ref()?.is::<UnreadableError>().then_some(ReadFault::Unreadable),
        }
    }

    /// Creates an I/O error that carries this fault and the given message.
    pub fn into_io_error(self, message: String) -> io::Error {
        match self {
            ReadFault::WrongBytes => {
                io::Error::new(io::ErrorKind::InvalidData, format!("{message}: {CORRUPTION_MESSAGE_SUFFIX}"))
            }
            ReadFault::Unreadable => io::Error::other(UnreadableError(message)),
        }
    }
}

/// A guard that holds a file lock until it is dropped.
pub trait Lock: Send + Sync + 'static {}

/// A guard that holds a file lock until its last clone is dropped.
#[derive(Clone)]
pub struct SharedLock {
    _lock: Arc<dyn Lock>,
}

impl SharedLock {
    /// Wraps `lock` so that it can be cloned.
    pub fn new(lock: Box<dyn Lock>) -> Self {
        SharedLock { _lock: lock.into() }
    }
}

/// The capacity and free space of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpaceStats {
    /// The total size in bytes.
    pub capacity_bytes: u64,
    /// The free space in bytes.
    pub available_bytes: u64,
}

/// The file system operations that a node needs, backed by a real or a simulated disk.
pub trait Disk: Send + Sync {
    /// Creates a directory and any missing parents.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Creates a directory like [`Self::create_dir`], and revokes other users' permissions on it. `is_own` tells
    /// whether a file name belongs to MatrixKV. A directory that contains other files keeps its permissions, since
    /// other programs may need it.
    fn create_private_dir(&self, dir: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<()> {
        self.create_dir(dir)?;
        if self.list(dir)?.iter().all(|name| is_own(name) || name == "lost+found") {
            self.make_private(dir);
        }
        Ok(())
    }

    /// Revokes other users' permissions on a file or directory, if the disk supports permissions.
    fn make_private(&self, _path: &Path) {}

    /// Returns a number that distinguishes this directory from any copy of it, on any machine. The number may change
    /// when the machine reboots. Returns `None` if the disk cannot provide one.
    #[doc(hidden)]
    fn directory_fingerprint(&self, _dir: &Path) -> Option<u64> {
        None
    }

    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Reads a whole file, which may be read-only.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes).map(|()| bytes)
    }

    /// Reads up to `bytes` bytes at `offset` from a file, which may be read-only. Returns fewer at the end of the file.
    fn read_part(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut part = vec![0; file.len()?.saturating_sub(offset).min(bytes as u64) as usize];
        file.read_at(offset, &mut part).map(|()| part)
    }

    /// Creates an empty file, replacing any existing file with that name.
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>>;

    /// Disables copy-on-write for a file if the file system supports that, so that overwrites need no new space. The
    /// file must not be open, since it may be replaced with a durable copy.
    fn disable_copy_on_write(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Renames a file, replacing any existing file at `to`. The rename is durable after [`Self::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. The removal is durable after [`Self::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Returns the names of a directory's entries, in ascending order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the capacity and free space of the disk that holds the directory.
    fn space(&self, dir: &Path) -> io::Result<DiskSpaceStats>;

    /// Locks `path` for this process. Fails with `WouldBlock` if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>>;
}

/// A file with positional reads and writes.
pub trait File: Debug + Send + Sync + 'static {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Returns the bytes that the file occupies on disk. Holes that were never written do not count.
    fn allocated_bytes(&self) -> io::Result<u64>;

    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `out` with the bytes at `offset`. Fails with a [`ReadFault`] if the file is too short or has a bad sector.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Reads like [`Self::read_at`], unless that would wait for the disk. Returns whether the read was done.
    fn read_cached_at(&self, offset: u64, out: &mut [u8]) -> io::Result<bool> {
        self.read_at(offset, out).map(|()| true)
    }

    /// Advises the operating system to prefetch this range into its cache. Does not wait for the read.
    fn read_ahead(&self, _offset: u64, _bytes: u64) {}

    /// Advises the operating system that the file gets small random reads and writes, so it should not read ahead.
    fn advise_random_access(&self) {}

    /// Returns the space of this range to the file system, if that is supported. The range may read as zeros
    /// afterwards.
    fn discard(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes the file's contents durable.
    fn sync(&self) -> io::Result<()>;
}
