//! Lets only one `ctl backup --follow` write to a series. Each holds a numbered file, and the one with the first number
//! leads. Two may both believe so for a minute, as after a pause of the first. Their chains then fork, and both are
//! sound.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_backup::Storage;
use matrixkv_env::Platform;

use crate::{sidecars::FOLLOWING_DIR, storage::Storages};

/// In S3 the file is written at this interval, and is that of a dead process at the second age. No points are made
/// until then, so this is far shorter than for the files that hold back the pruning.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);
const STALE_AFTER: Duration = Duration::from_secs(10);

/// The place of this process in the line of those that follow into a series.
pub(super) struct Candidate {
    storages: Storages,
    folder: PathBuf,
    name: String,
    hold: Option<Box<dyn Send>>,
}

fn number_in(name: &str) -> Option<u64> {
    name.split_once('-')?.0.parse().ok()
}

impl Candidate {
    pub fn new(env: &Platform, storages: &Storages, root: &Path) -> io::Result<Candidate> {
        let folder = root.join(FOLLOWING_DIR);
        let names = match storages.names(&folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        let last = names.iter().filter_map(|name| number_in(name)).max().unwrap_or_default();
        let name = format!("{:09}-{:016x}", last.saturating_add(1), env.rng().nonzero_id());
        let hold = storages.hold_with_heartbeat(&folder.join(&name), HEARTBEAT_INTERVAL)?;
        Ok(Candidate { storages: storages.clone(), folder, name, hold: Some(hold) })
    }

    /// Whether no earlier candidate lives. It removes the files of dead ones.
    pub fn leads(&self) -> io::Result<bool> {
        let entries = self.storages.entries(&self.folder)?;
        let now = entries.iter().map(|entry| entry.modified).max().unwrap_or_default();
        for earlier in entries.iter().filter(|entry| entry.name < self.name && number_in(&entry.name).is_some()) {
            let path = self.folder.join(&earlier.name);
            let age = now.saturating_sub(earlier.modified);
            let lives =
                if self.storages.is_remote(&path) { age < STALE_AFTER } else { self.storages.is_held(&path, age) };
            if lives {
                return Ok(false);
            }
            let _ = self.storages.remove_file(&path);
        }
        Ok(true)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        // The hold ends first, or its heartbeat would write the file again.
        self.hold = None;
        let _ = self.storages.remove_file(&self.folder.join(&self.name));
    }
}
