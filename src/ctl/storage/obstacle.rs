//! Remembers an error of a storage that says nothing about the files themselves. The code of backups passes only
//! sentences on, and a caller must not take a read error for damage.

use std::{
    io::{self, ErrorKind},
    path::Path,
    sync::{Arc, Mutex},
};

use matrixkv_backup::NewFile;

#[derive(Clone, Default)]
pub(super) struct Obstacle(Arc<Mutex<Option<ErrorKind>>>);

impl Obstacle {
    /// Passes `outcome` on. A missing file and wrong bytes are no obstacles.
    pub fn note<T>(&self, outcome: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &outcome
            && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData)
        {
            *self.0.lock().expect("no holder panics") = Some(error.kind());
        }
        outcome
    }

    pub fn take(&self) -> Option<ErrorKind> {
        self.0.lock().expect("no holder panics").take()
    }

    /// `file`, whose errors are noted.
    pub fn watch(&self, file: Box<dyn NewFile>) -> Box<dyn NewFile> {
        Box::new(Watched { file, obstacle: self.clone() })
    }
}

struct Watched {
    file: Box<dyn NewFile>,
    obstacle: Obstacle,
}

impl NewFile for Watched {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.obstacle.note(self.file.append(bytes))
    }

    fn finish(self: Box<Self>, path: &Path) -> io::Result<()> {
        self.obstacle.note(self.file.finish(path))
    }
}
