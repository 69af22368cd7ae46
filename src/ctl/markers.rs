//! Marker files that protect a backup from pruning. A command that reads a backup in a series
//! [holds](Storages::is_held) a marker in that backup's directory.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use matrixkv_backup::{NewFile, Storage};
use matrixkv_base::text::printable;
use matrixkv_env::Lock;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    dated::parse_sequence,
    sidecars::{BEGUN_FILE, READING_PREFIX},
    storage::Storages,
    user::new_token,
};

/// A storage wrapper that places a marker in a backup run's directory when the directory is first listed, which
/// precedes any read. The markers are removed when the last clone is dropped.
#[derive(Clone)]
pub(super) struct MarkingStorage {
    storages: Storages,
    /// The marker of each series, or `None` if it could not be written. One per series is enough: a chain of backups is
    /// opened starting from the latest, and pruning spares the bases of a marked backup.
    markers: Arc<Mutex<BTreeMap<PathBuf, Option<ReadMarker>>>>,
}

/// A marker file that is held until this value is dropped.
struct ReadMarker {
    storages: Storages,
    path: PathBuf,
    hold: Option<Box<dyn Send>>,
}

impl MarkingStorage {
    pub fn new(storages: &Storages) -> MarkingStorage {
        MarkingStorage { storages: storages.clone(), markers: Arc::default() }
    }

    fn create_marker(&self, dir: &Path) -> Option<ReadMarker> {
        let path = dir.join(format!("{READING_PREFIX}{:016x}", xxh3_64(new_token().unwrap_or_default().as_bytes())));
        match self.storages.hold_as_guest(&path) {
            Ok(hold) => Some(ReadMarker { storages: self.storages.clone(), path, hold: Some(hold) }),
            Err(error) => {
                let dir = printable(&dir.display().to_string());
                let why = printable(&error.to_string());
                eprintln!(
                    "matrixkv: warning: a run of `backup --keep` may prune {dir} while it is read, since it cannot be marked: {why}"
                );
                None
            }
        }
    }
}

impl Drop for ReadMarker {
    fn drop(&mut self) {
        // Stop the periodic refresh of the marker file first, or it would recreate the file. If the removal fails, the
        // file soon counts as stale.
        self.hold = None;
        let _ = self.storages.remove_file(&self.path);
    }
}

impl Storage for MarkingStorage {
    fn is_remote(&self, dir: &Path) -> bool {
        self.storages.is_remote(dir)
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = self.storages.names(dir)?;
        let is_dated = dir.file_name().is_some_and(|name| parse_sequence(&name.to_string_lossy()).is_some());
        if let Some(series) = dir.parent().filter(|_| is_dated && names.iter().any(|name| name == BEGUN_FILE)) {
            self.markers
                .lock()
                .expect("no holder panics")
                .entry(series.into())
                .or_insert_with(|| self.create_marker(dir));
        }
        Ok(names)
    }

    fn read_piece(&self, path: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.storages.read_piece(path, offset, bytes)
    }

    fn lock_folder(&self, lock: &Path, is_own: &dyn Fn(&str) -> bool) -> io::Result<Box<dyn Lock>> {
        self.storages.lock_folder(lock, is_own)
    }

    fn begin_file(&self, unfinished: &Path, expected: &Path) -> io::Result<Box<dyn NewFile>> {
        self.storages.begin_file(unfinished, expected)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.storages.remove_file(path)
    }
}
