//! Temporary files for a restore. They have the plain text of a backup that may be encrypted, so they have no names:
//! no other user can open them, and no crash leaves them behind.

#![allow(clippy::disallowed_types, reason = "this is the real file system; the simulator has a storage of its own")]

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use matrixkv_base::mutex::lock;

use super::{ListPage, NewFile, Storage};
use crate::{Error, Result};

/// Files in the directory `TMPDIR`, which exist as long as this value does.
#[derive(Clone, Default)]
pub struct ScratchStorage {
    files: Arc<Mutex<BTreeMap<PathBuf, File>>>,
}

struct UnfinishedFile {
    storage: ScratchStorage,
    file: File,
}

fn in_temporary_dir(error: io::Error) -> Error {
    let error = Error::from(error);
    error.with_message(format_args!("{}: {error}; TMPDIR names another folder", std::env::temp_dir().display()))
}

impl Storage for ScratchStorage {
    fn list_page(&self, _dir: &Path, _cursor: Option<&str>) -> Result<ListPage> {
        Err(Error::refused("temporary files have no names"))
    }

    fn read(&self, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        let files = lock(&self.files);
        let file = files.get(path).ok_or(io::Error::from(io::ErrorKind::NotFound))?;
        let mut piece = vec![0; file.metadata()?.len().saturating_sub(offset).min(bytes as u64) as usize];
        file.read_exact_at(&mut piece, offset)?;
        Ok(piece)
    }

    fn create(&self, _unfinished: &Path, _expected: &Path) -> Result<Box<dyn NewFile>> {
        Ok(Box::new(UnfinishedFile { storage: self.clone(), file: tempfile::tempfile().map_err(in_temporary_dir)? }))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        lock(&self.files).remove(path);
        Ok(())
    }
}

impl NewFile for UnfinishedFile {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).map_err(in_temporary_dir)
    }

    fn finish(self: Box<Self>, path: &Path) -> Result<()> {
        lock(&self.storage.files).insert(path.into(), self.file);
        Ok(())
    }
}
