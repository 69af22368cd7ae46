//! Temporary files for a restore. They have the plain text of a backup that may be encrypted, so only this user can
//! read them, and they lose their names at once: no end of the process leaves them behind.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use matrixkv_backup::{NewFile, Storage};
use matrixkv_env::{Lock, Platform};

/// Files in the folder of `TMPDIR`, by the paths that their writers gave them.
#[derive(Clone)]
pub(crate) struct Scratch {
    files: Arc<Mutex<BTreeMap<PathBuf, File>>>,
    /// Tells them from those of another process.
    salt: u64,
}

struct Unfinished {
    scratch: Scratch,
    file: File,
}

fn in_temporary_folder(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}; TMPDIR names another folder", std::env::temp_dir().display()))
}

impl Scratch {
    pub fn new(env: &Platform) -> Scratch {
        Scratch { files: Arc::default(), salt: env.rng().nonzero_id() }
    }
}

impl Storage for Scratch {
    fn is_remote(&self, _folder: &Path) -> bool {
        false
    }

    fn names(&self, _folder: &Path) -> io::Result<Vec<String>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let files = self.files.lock().expect("no holder panics");
        let file = files.get(path).ok_or(ErrorKind::NotFound)?;
        let mut piece = vec![0; file.metadata()?.len().saturating_sub(offset).min(bytes as u64) as usize];
        file.read_exact_at(&mut piece, offset).map(|()| piece)
    }

    fn lock_folder(&self, _lock: &Path, _is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn begin_file(&self, _unfinished: &Path, _expected: &Path) -> io::Result<Box<dyn NewFile>> {
        let path = std::env::temp_dir().join(format!("matrixkv-restore-{:016x}", self.salt));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(in_temporary_folder)?;
        fs::remove_file(&path).map_err(in_temporary_folder)?;
        Ok(Box::new(Unfinished { scratch: self.clone(), file }))
    }

    fn remove_file(&self, _path: &Path) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}

impl NewFile for Unfinished {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes).map_err(in_temporary_folder)
    }

    fn finish(self: Box<Self>, path: &Path) -> io::Result<()> {
        self.scratch.files.lock().expect("no holder panics").insert(path.into(), self.file);
        Ok(())
    }
}
