//! A disk that never modifies its files: writes go to an in-memory overlay. Tools use it to open the data directory of
//! a stopped node, because redb writes to a file even when it only opens it.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use super::disk::{RealDisk, RealFile, open, path_error};
use crate::{Disk, DiskSpaceStats, File, Lock};

/// The size in bytes of a page in the in-memory overlay.
const PAGE_BYTES: u64 = 4096;

/// A view of the local disk that keeps all modifications in memory.
#[derive(Clone, Debug, Default)]
pub struct ReadOnlyDisk {
    /// The files that were opened or created through this disk. `None` marks a removed file.
    files: Arc<Mutex<BTreeMap<PathBuf, Option<SharedOverlay>>>>,
}

type SharedOverlay = Arc<Mutex<FileOverlay>>;

/// An underlying file with an in-memory overlay of the pages written to it.
#[derive(Debug, Default)]
struct FileOverlay {
    base: Option<RealFile>,
    /// The length of the prefix of the underlying file that is still visible. Truncation reduces it.
    visible_base_file_len: u64,
    len: u64,
    pages: BTreeMap<u64, Vec<u8>>,
}

/// A shared lock that keeps a node from starting on a data directory while it is being read. Holds `None` if there is
/// no lock file, which a copied directory may lack.
struct SharedDataDirLock {
    _file: Option<fs::File>,
}

impl Lock for SharedDataDirLock {}

/// An open file of a [`ReadOnlyDisk`]. Writes are visible to later reads, but never reach the disk.
#[derive(Debug)]
pub struct ReadOnlyFile(SharedOverlay);

impl ReadOnlyDisk {
    /// Returns the overlay of the file at `path`, and creates it if the file has not been opened before.
    fn overlay(&self, path: &Path) -> io::Result<SharedOverlay> {
        let mut files = self.files();
        if let Some(known) = files.get(path) {
            return known.clone().ok_or_else(|| io::ErrorKind::NotFound.into());
        }
        let base_file = open(OpenOptions::new().read(true), path)?;
        let len = base_file.len()?;
        let overlay = Arc::new(Mutex::new(FileOverlay {
            base: Some(base_file),
            visible_base_file_len: len,
            len,
            pages: BTreeMap::new(),
        }));
        files.insert(path.to_owned(), Some(overlay.clone()));
        Ok(overlay)
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<PathBuf, Option<SharedOverlay>>> {
        self.files.lock().expect("lock poisoned")
    }
}

impl Disk for ReadOnlyDisk {
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(ReadOnlyFile(self.overlay(path)?)))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        let overlay = SharedOverlay::default();
        self.files().insert(path.to_owned(), Some(overlay.clone()));
        Ok(Box::new(ReadOnlyFile(overlay)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let overlay = self.overlay(from)?;
        self.files().extend([(from.to_owned(), None), (to.to_owned(), Some(overlay))]);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.files().insert(path.to_owned(), None);
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpaceStats> {
        RealDisk.space(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let file = match fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Box::new(SharedDataDirLock { _file: None }));
            }
            Err(error) => return Err(path_error("lock", path, error)),
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(Box::new(SharedDataDirLock { _file: Some(file) })),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(path_error("lock", path, error)),
        }
    }
}

impl FileOverlay {
    /// Fills `out` from the underlying file at `offset`. Bytes at or beyond `visible_base_file_len` read as zeros.
    fn read_base(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let visible_len = self.visible_base_file_len.saturating_sub(offset).min(out.len() as u64) as usize;
        let (read, zeros) = out.split_at_mut(visible_len);
        zeros.fill(0);
        match &self.base {
            Some(base_file) if visible_len > 0 => base_file.read_at(offset, read),
            _ => Ok(()),
        }
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset + out.len() as u64 > self.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (page_number, from, part) in split_at_page_boundaries(offset, out.len()) {
            let out = &mut out[part];
            match self.pages.get(&page_number) {
                Some(page) => out.copy_from_slice(&page[from..from + out.len()]),
                None => self.read_base(page_number * PAGE_BYTES + from as u64, out)?,
            }
        }
        Ok(())
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        for (page_number, from, part) in split_at_page_boundaries(offset, bytes.len()) {
            if !self.pages.contains_key(&page_number) {
                let mut page = vec![0; PAGE_BYTES as usize];
                self.read_base(page_number * PAGE_BYTES, &mut page)?;
                self.pages.insert(page_number, page);
            }
            let page = self.pages.get_mut(&page_number).expect("it was just inserted");
            page[from..from + part.len()].copy_from_slice(&bytes[part]);
        }
        self.len = self.len.max(offset + bytes.len() as u64);
        Ok(())
    }

    fn set_len(&mut self, len: u64) {
        (self.len, self.visible_base_file_len) = (len, self.visible_base_file_len.min(len));
        self.pages.retain(|number, _| number * PAGE_BYTES < len);
        if let Some(page) = self.pages.get_mut(&(len / PAGE_BYTES)) {
            page[(len % PAGE_BYTES) as usize..].fill(0);
        }
    }
}

/// Splits the `len` bytes at `offset` along page boundaries. Yields the page number, the offset within the page, and
/// the corresponding range of the caller's buffer.
fn split_at_page_boundaries(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let page_number = at / PAGE_BYTES;
        let from = (at % PAGE_BYTES) as usize;
        let count = (PAGE_BYTES as usize - from).min(len - done);
        done += count;
        (count > 0).then_some((page_number, from, done - count..done))
    })
}

impl ReadOnlyFile {
    fn lock_overlay(&self) -> MutexGuard<'_, FileOverlay> {
        self.0.lock().expect("lock poisoned")
    }
}

impl File for ReadOnlyFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.lock_overlay().len)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.lock_overlay().read_at(offset, out)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.lock_overlay().write_at(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.lock_overlay().set_len(len);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Write(u64, Vec<u8>),
        SetLen(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        let write = (0..20_000u64, proptest::collection::vec(any::<u8>(), 1..6000));
        prop_oneof![3 => write.prop_map(|(at, bytes)| Step::Write(at, bytes)), 1 => (0..24_000u64).prop_map(Step::SetLen)]
    }

    proptest! {
        /// A modified file reads the same as an in-memory copy, and the underlying file is unchanged.
        #[test]
        fn writes_are_visible_but_never_reach_the_disk(before in proptest::collection::vec(any::<u8>(), 0..15_000),
                                              steps in proptest::collection::vec(step(), 0..12)) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _inside = runtime.enter();
            let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
            fs::write(&path, &before).unwrap();
            let file = ReadOnlyDisk::default().open(&path).unwrap();
            let mut copy = before.clone();
            for step in steps {
                match step {
                    Step::Write(at, bytes) => {
                        file.write_at(at, &bytes).unwrap();
                        let end = at as usize + bytes.len();
                        copy.resize(copy.len().max(end), 0);
                        copy[at as usize..end].copy_from_slice(&bytes);
                    }
                    Step::SetLen(len) => {
                        file.set_len(len).unwrap();
                        copy.resize(len as usize, 0);
                    }
                }
                let mut read = vec![0; file.len().unwrap() as usize];
                file.read_at(0, &mut read).unwrap();
                prop_assert!(read == copy);
            }
            prop_assert!(fs::read(&path).unwrap() == before);
        }
    }
}
