//! The files that record corruption in a data directory. They are separate from the engines, which may fail to open.
//!
//! | file | meaning |
//! |---|---|
//! | `store.peers` | Each shard and Prophet keep a quorum without this node. See [`SavedPeerAddresses`]. |
//! | `store.damaged` | A page is corrupt or unreadable, and the node runs as best it can. See [`CorruptionMarker`]. |
//! | `store.given-up` | The files are abandoned, and the next start quarantines them. |
//! | `damaged-N.*` | Quarantined files. `damaged-N.txt` contains the error. |
//! | `displaced-N.*` | Files that were moved away when quarantined ones were taken back. |
//!
//! Invariants:
//! - this module renames or deletes a data file only with a [`FileChangePermit`] from
//!   [`matrixkv_core::data_dir_lifecycle`] (by construction);
//! - `store.given-up` is durable before the first file is renamed, and is itself renamed last. So a power failure never
//!   leaves only some of the old files in use (test `a_refill_survives_a_power_cut_at_each_step`).

use std::{collections::BTreeSet, io, path::PathBuf};

use matrixkv_base::{
    config::Config,
    log,
    probe::probe,
    types::{ClusterId, StoreId},
};
use matrixkv_core::data_dir_lifecycle::{
    AbandonFilesPermit, ClearCorruptionMarkerPermit, CorruptionMarker, DataDirStatus, FileChangePermit, FileFault,
    QuarantineFilesPermit, RemoveQuarantinedFilesPermit, UnquarantineFilesPermit,
};
use matrixkv_env::Platform;
use serde::{Deserialize, Serialize};

use crate::NodeError;

const PEERS_FILE: &str = "store.peers";
const PEERS_TEMP_FILE: &str = "store.peers-new";
const CORRUPTION_MARKER_FILE: &str = "store.damaged";
const ABANDONED_MARKER_FILE: &str = "store.given-up";
const QUARANTINE_PREFIX: &str = "damaged-";
const DISPLACED_FILE_PREFIX: &str = "displaced-";

/// The stems and extensions of the files that are quarantined together.
const ENGINE_FILE_STEMS: [&str; 2] = ["store", "prophet"];
const ENGINE_FILE_EXTENSIONS: [&str; 6] = ["redb", "journal", "values", "new", "peers", "damaged"];

/// The peers to contact if the engines cannot be opened. Stored as JSON in `store.peers`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedPeerAddresses {
    pub cluster: ClusterId,
    pub store: StoreId,
    /// The `addr-client` of every store that is not lost or removed.
    pub addresses: Vec<String>,
}

/// Returns whether `name` is one of the files that are quarantined. Other files, such as a user's `prophet.toml`, stay
/// in place.
fn is_engine_file(name: &str) -> bool {
    name.split_once('.')
        .is_some_and(|(stem, kind)| ENGINE_FILE_STEMS.contains(&stem) && ENGINE_FILE_EXTENSIONS.contains(&kind))
}

/// Returns the numbers N of all file sets `{prefix}N.*` among `names`.
fn file_numbers_with_prefix(names: &[String], prefix: &str) -> BTreeSet<u32> {
    names.iter().filter_map(|name| name.strip_prefix(prefix)?.split_once('.')?.0.parse().ok()).collect()
}

/// Returns the number N for the next set of files named `{prefix}N.*`, given the existing file `names`. A set is
/// complete once it has its `.txt` file. If a power failure left the last set incomplete, its number is reused.
fn next_file_set_number(names: &[String], prefix: &str) -> u32 {
    let is_complete = |number| names.contains(&format!("{prefix}{number}.txt"));
    file_numbers_with_prefix(names, prefix).last().map_or(1, |last| last + u32::from(is_complete(last)))
}

/// Reads and writes the files that record corruption, and the quarantined files, of one data directory.
#[derive(Clone)]
pub(crate) struct MarkerAndQuarantineFiles {
    env: Platform,
    data_dir: PathBuf,
}

impl MarkerAndQuarantineFiles {
    pub fn new(env: &Platform, config: &Config) -> Self {
        MarkerAndQuarantineFiles { env: env.clone(), data_dir: config.dir_data.clone() }
    }

    fn has_file_matching(&self, is_match: impl Fn(&str) -> bool) -> Result<bool, NodeError> {
        Ok(self.env.disk().list(&self.data_dir).map_err(NodeError::from_disk_error)?.iter().any(|name| is_match(name)))
    }

    /// Returns the data directory's status, with only the fields set that depend on which files exist. All other fields
    /// are `false`.
    pub fn status(&self) -> Result<DataDirStatus, NodeError> {
        let names = self.env.disk().list(&self.data_dir).map_err(NodeError::from_disk_error)?;
        Ok(DataDirStatus {
            is_abandoned: names.iter().any(|name| name == ABANDONED_MARKER_FILE),
            has_peers_file: names.iter().any(|name| name == PEERS_FILE),
            has_quarantined_files: names.iter().any(|name| name.starts_with(QUARANTINE_PREFIX)),
            ..DataDirStatus::default()
        })
    }

    pub fn has_peers_file(&self) -> Result<bool, NodeError> {
        self.has_file_matching(|name| name == PEERS_FILE)
    }

    pub fn has_quarantined_files(&self) -> Result<bool, NodeError> {
        self.has_file_matching(|name| name.starts_with(QUARANTINE_PREFIX))
    }

    /// Returns the paths of the quarantined value logs.
    pub fn quarantined_value_logs(&self) -> io::Result<Vec<PathBuf>> {
        let names = self.env.disk().list(&self.data_dir)?.into_iter();
        let values = names.filter(|name| name.starts_with(QUARANTINE_PREFIX) && name.ends_with(".store.values"));
        Ok(values.map(|name| self.data_dir.join(name)).collect())
    }

    /// Returns the numbers of the quarantined file sets. Later sets have higher numbers.
    pub fn quarantined_file_set_numbers(&self) -> Result<BTreeSet<u32>, NodeError> {
        Ok(file_numbers_with_prefix(
            &self.env.disk().list(&self.data_dir).map_err(NodeError::from_disk_error)?,
            QUARANTINE_PREFIX,
        ))
    }

    /// Returns the path that the data file `name` has after it was quarantined. `number` identifies the set of files
    /// that were quarantined together.
    pub fn quarantined_path(&self, number: u32, name: &str) -> PathBuf {
        self.data_dir.join(format!("{QUARANTINE_PREFIX}{number}.{name}"))
    }

    /// Reads the addresses of the other nodes from the file `store.peers`. Returns `None` if the file is missing, empty
    /// or unreadable.
    pub fn read_peer_addresses(&self) -> Option<SavedPeerAddresses> {
        serde_json::from_slice(&self.env.disk().read(&self.data_dir.join(PEERS_FILE)).ok()?).ok()
    }

    /// Reads the peer addresses from the `store.peers` file of the quarantined file set `number`. Returns `None` if the
    /// file is missing, empty or unreadable.
    pub fn read_quarantined_peer_addresses(&self, number: u32) -> Option<SavedPeerAddresses> {
        serde_json::from_slice(&self.env.disk().read(&self.quarantined_path(number, PEERS_FILE)).ok()?).ok()
    }

    /// Reads the corruption marker file, which lists the read errors that made this node exit before.
    pub fn read_marker(&self) -> Result<Option<CorruptionMarker>, NodeError> {
        let read =
            || self.env.disk().read(&self.data_dir.join(CORRUPTION_MARKER_FILE)).map_err(NodeError::from_disk_error);
        let text = self.has_file_matching(|name| name == CORRUPTION_MARKER_FILE)?.then(read).transpose()?;
        Ok(text.map(|text| String::from_utf8_lossy(&text).lines().map(FileFault::parse).collect()))
    }

    /// Runs `work` on a disk thread, and then syncs the directory.
    async fn modify_and_sync_dir(
        &self,
        work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> Result<(), NodeError> {
        let files = self.clone();
        let change = move || work(&files).and_then(|()| files.env.disk().sync_dir(&files.data_dir));
        self.env.offload(change).await.map_err(NodeError::from_disk_error)
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let file = self.env.disk().create(&self.data_dir.join(name))?;
        // Tolerate a full disk: the file's existence is enough, even without its content.
        match file.write_at(0, text.as_bytes()) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => file.sync(),
        }
    }

    /// Writes `peer_addresses` to `store.peers`. Returns `false` if the disk is full, in which case the file keeps its
    /// old content or is left empty.
    pub async fn save_peer_addresses(&self, peer_addresses: &SavedPeerAddresses) -> Result<bool, NodeError> {
        let text = serde_json::to_string(peer_addresses).expect("contacts serialize to JSON");
        let has_file = self.has_peers_file()?;
        self.modify_and_sync_dir(move |files| {
            let path = files.data_dir.join(PEERS_TEMP_FILE);
            let file = files.env.disk().create(&path);
            match file.and_then(|file| file.write_at(0, text.as_bytes()).and_then(|()| file.sync())) {
                Ok(()) => files.env.disk().rename(&path, &files.data_dir.join(PEERS_FILE)),
                Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
                Err(_) if has_file => Ok(()),
                Err(_) => files.write(PEERS_FILE, ""),
            }
        })
        .await?;
        Ok(self.read_peer_addresses().as_ref() == Some(peer_addresses))
    }

    pub async fn remove_peer_addresses(&self) -> Result<(), NodeError> {
        self.modify_and_sync_dir(|files| files.env.disk().remove(&files.data_dir.join(PEERS_FILE))).await
    }

    pub async fn save_marker(&self, marker: &CorruptionMarker) -> Result<(), NodeError> {
        let marker = marker.clone();
        self.modify_and_sync_dir(move |files| files.write(CORRUPTION_MARKER_FILE, &marker.to_file_contents())).await
    }

    pub async fn remove_marker(&self, _: FileChangePermit<ClearCorruptionMarkerPermit>) -> Result<(), NodeError> {
        self.modify_and_sync_dir(|files| files.env.disk().remove(&files.data_dir.join(CORRUPTION_MARKER_FILE))).await
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.env.disk().rename(&self.data_dir.join(from), &self.data_dir.join(to))
    }

    /// Abandons the data files by writing `store.given-up`, so that the next start quarantines them.
    pub async fn abandon(&self, permit: FileChangePermit<AbandonFilesPermit>) -> Result<(), NodeError> {
        self.modify_and_sync_dir(move |files| files.write(ABANDONED_MARKER_FILE, &permit.error_message)).await
    }

    /// Quarantines the abandoned files of both engines by renaming them to `damaged-N.*`.
    pub async fn quarantine(&self, _: FileChangePermit<QuarantineFilesPermit>) -> Result<(), NodeError> {
        self.modify_and_sync_dir(|files| {
            let names = files.env.disk().list(&files.data_dir)?;
            let number = next_file_set_number(&names, QUARANTINE_PREFIX);
            for name in names.iter().filter(|name| is_engine_file(name)) {
                files.rename(name, &format!("{QUARANTINE_PREFIX}{number}.{name}"))?;
            }
            files.env.disk().sync_dir(&files.data_dir)?;
            probe!(QuarantineRecovery, "a node sets its damaged files aside");
            log::warn!("renamed the damaged files to {QUARANTINE_PREFIX}{number}.*: this node returns as a new store");
            files.rename(ABANDONED_MARKER_FILE, &format!("{QUARANTINE_PREFIX}{number}.txt"))
        })
        .await
    }

    /// Puts the most recently quarantined data files back into use, and renames the current files out of the way.
    /// Returns the glob pattern of the current files' new names.
    ///
    /// If a power failure interrupts the call, it must be repeated. A node that starts in between either fails or
    /// quarantines the files again.
    pub async fn unquarantine(&self, permit: FileChangePermit<UnquarantineFilesPermit>) -> Result<String, NodeError> {
        let number = permit.file_set_number;
        let mut names = self.env.disk().list(&self.data_dir).map_err(NodeError::from_disk_error)?;
        let quarantined = format!("{QUARANTINE_PREFIX}{number}.");
        let displaced = format!("{DISPLACED_FILE_PREFIX}{}.", next_file_set_number(&names, DISPLACED_FILE_PREFIX));
        let pattern = format!("{displaced}*");
        // Move `store.redb` before its WAL and value log. Otherwise a power failure could leave it without them, and a
        // retry could not open it to tell which store it belongs to.
        names.sort_by_key(|name| name != "store.redb");
        self.modify_and_sync_dir(move |files| {
            let rename =
                |from: &str, to: &str| files.rename(from, to).and_then(|()| files.env.disk().sync_dir(&files.data_dir));
            for name in names.iter().filter(|name| is_engine_file(name)) {
                rename(name, &format!("{displaced}{name}"))?;
            }
            rename(&format!("{quarantined}txt"), ABANDONED_MARKER_FILE)?;
            for name in
                names.iter().filter_map(|name| name.strip_prefix(&quarantined)).filter(|name| is_engine_file(name))
            {
                rename(&format!("{quarantined}{name}"), name)?;
            }
            rename(ABANDONED_MARKER_FILE, &format!("{displaced}txt"))
        })
        .await?;
        Ok(pattern)
    }

    /// Deletes all quarantined files that were written as part of the cluster `permit.cluster`.
    pub async fn remove_quarantined_files(
        &self,
        permit: FileChangePermit<RemoveQuarantinedFilesPermit>,
    ) -> Result<(), NodeError> {
        for number in self.quarantined_file_set_numbers()? {
            if self.read_quarantined_peer_addresses(number).is_some_and(|peers| peers.cluster == permit.cluster) {
                probe!(QuarantineRecovery, "a node removes its damaged files after it is refilled");
                log::info!("verified all data: the damaged files that were set aside are removed");
                self.remove_quarantined_file_set(number).await?;
            }
        }
        Ok(())
    }

    async fn remove_quarantined_file_set(&self, number: u32) -> Result<(), NodeError> {
        self.modify_and_sync_dir(move |files| {
            let prefix = format!("{QUARANTINE_PREFIX}{number}.");
            let peers = files.quarantined_path(number, PEERS_FILE);
            let names = files.env.disk().list(&files.data_dir)?;
            let paths = names.iter().filter(|name| name.starts_with(&prefix)).map(|name| files.data_dir.join(name));
            paths.filter(|path| *path != peers).try_for_each(|path| files.env.disk().remove(&path))?;
            // Delete the quarantined `store.peers` file last, because it records the cluster id. Quarantined files of
            // an unknown cluster are never deleted. If it went first, any files that a power failure left behind would
            // stay forever.
            files.env.disk().sync_dir(&files.data_dir)?;
            files.env.disk().remove(&peers)
        })
        .await
    }
}
