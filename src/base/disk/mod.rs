//! Folders and files. These calls block. A real node makes them on a thread for that (see [`Disk::offload`]); in the
//! simulator they take no real time.

mod memory;

use std::{fmt::Debug, future::Future, io, path::Path, sync::Arc};

pub use memory::MemoryDisk;

/// Ends the text of each error that says that stored bytes are wrong. Code decides by [`ReadFault`].
#[doc(hidden)]
pub const DAMAGED: &str = "the disk is damaged";

/// The reason why a file has not given the bytes that were written to it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReadFault {
    /// It has other bytes, or ends before them. Only this proves damage.
    WrongBytes,
    /// The disk reports an error (`EIO`). That may be a bad sector, or a network volume that reconnects.
    Unreadable,
}

/// Marks an error as [`ReadFault::Unreadable`], for which there is no [`io::ErrorKind`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unreadable(String);

/// The error for a block that is needed, and has only zeros, as its checksum has. No check of all blocks can find it.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
#[error("{0}: {DAMAGED}")]
pub struct Zeroed(pub String);

impl From<Zeroed> for io::Error {
    fn from(zeroed: Zeroed) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, zeroed)
    }
}

impl ReadFault {
    /// The fault behind `error`; `None` for other errors, such as a full disk.
    pub fn of(error: &io::Error) -> Option<ReadFault> {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => Some(ReadFault::WrongBytes),
            _ => error.get_ref()?.is::<Unreadable>().then_some(ReadFault::Unreadable),
        }
    }

    /// An error with this fault.
    pub fn error(self, why: String) -> io::Error {
        match self {
            ReadFault::WrongBytes => io::Error::new(io::ErrorKind::InvalidData, format!("{why}: {DAMAGED}")),
            ReadFault::Unreadable => io::Error::other(Unreadable(why)),
        }
    }
}

/// Holds a lock until it is dropped.
pub trait Lock: Send + Sync + 'static {}

/// Holds a lock until its last clone is dropped.
#[derive(Clone)]
pub struct SharedLock {
    _lock: Arc<dyn Lock>,
}

impl SharedLock {
    /// Shares `lock`.
    pub fn new(lock: Box<dyn Lock>) -> Self {
        SharedLock { _lock: lock.into() }
    }
}

/// The size of a disk in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// All bytes.
    pub capacity: u64,
    /// Free bytes.
    pub available: u64,
}

/// A disk.
pub trait Disk: Clone + Send + Sync + 'static {
    /// An open file.
    type File: File;

    /// Creates the folder and those above it.
    fn create_dir(&self, folder: &Path) -> io::Result<()>;

    /// As [`Self::create_dir`], and takes all rights to the folder from other users. A folder with a name in it that is
    /// not `is_own` keeps its rights, since others may need it.
    fn create_private_dir(&self, folder: &Path, is_own: impl Fn(&str) -> bool) -> io::Result<()> {
        self.create_dir(folder)?;
        if self.list(folder)?.iter().all(|name| is_own(name) || name == "lost+found") {
            self.make_private(folder);
        }
        Ok(())
    }

    /// Takes all rights to a file or folder from other users, where the disk has such rights.
    fn make_private(&self, _path: &Path) {}

    /// A number that tells this very folder from each copy of it, on any machine. It may change when the machine boots.
    /// `None` where the disk cannot tell.
    #[doc(hidden)]
    fn fingerprint(&self, _folder: &Path) -> Option<u64> {
        None
    }

    /// Opens a file that exists, to read and write.
    fn open(&self, path: &Path) -> io::Result<Self::File>;

    /// All bytes of a file, which may be one that cannot be written.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes).map(|()| bytes)
    }

    /// As [`Self::read`], for so many `bytes` from `offset` on; fewer if the file ends before.
    fn read_part(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let mut part = vec![0; file.len()?.saturating_sub(offset).min(bytes as u64) as usize];
        file.read_at(offset, &mut part).map(|()| part)
    }

    /// Creates an empty file, in place of an older one with that name.
    fn create(&self, path: &Path) -> io::Result<Self::File>;

    /// Lets overwrites of this file take no new space, where a copy-on-write file system offers that. The file must not
    /// be open, since it may be replaced with a durable copy.
    fn disable_copy_on_write(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Renames a file, in place of an older one with the new name. Durable after [`Self::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Durable after [`Self::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// The names in a folder, ascending.
    fn list(&self, folder: &Path) -> io::Result<Vec<String>>;

    /// Makes the names in a folder durable.
    fn sync_dir(&self, folder: &Path) -> io::Result<()>;

    /// The size of the disk with `folder`.
    fn space(&self, folder: &Path) -> io::Result<Space>;

    /// Locks `path` for this process; `WouldBlock` if another one has it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>>;

    /// Runs blocking work without holding up other tasks. In the simulator it takes virtual time.
    fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send + 'static;

    /// As [`Self::offload`], for one of many short reads. It may have to wait for others.
    fn offload_read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send + 'static {
        self.offload(work)
    }

    /// As [`Self::offload`], for work without a sync. A real node runs it on the caller's thread, since waking another
    /// one takes longer.
    fn run_briefly<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send {
        self.offload(work)
    }
}

/// A file, read and written at offsets.
pub trait File: Debug + Send + Sync + 'static {
    /// Its length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Bytes that it takes on the disk. Parts that were never written take none.
    fn occupied(&self) -> io::Result<u64>;

    /// Whether it is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `out` from `offset`; a [`ReadFault`] if the file ends before, or at a bad sector.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// As [`Self::read_at`], unless it would wait for the disk. Says whether it has read.
    fn read_cached_at(&self, offset: u64, out: &mut [u8]) -> io::Result<bool> {
        self.read_at(offset, out).map(|()| true)
    }

    /// Lets the system begin to read these bytes into its cache, and does not wait for them. It is only advice.
    fn read_ahead(&self, _offset: u64, _bytes: u64) {}

    /// It will be read and written in small pieces at any places, so the system should not read ahead.
    fn expect_scattered_use(&self) {}

    /// Gives the space of these bytes back to the disk, where it can take it. They may read as zeros afterwards.
    fn discard(&self, _offset: u64, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes the content durable.
    fn sync(&self) -> io::Result<()>;
}
