//! The files that record corruption in a data directory. They are separate from the engines, which may fail to open.
//!
//! | file | meaning |
//! |---|---|
//! | `store.peers` | Each shard and Prophet keep a quorum without this node. See [`Contacts`]. |
//! | `store.damaged` | A page is corrupt or unreadable, and the node runs as well as it can. See [`Mark`]. |
//! | `store.given-up` | The files are abandoned, and the next start quarantines them. |
//! | `damaged-N.*` | Quarantined files. `damaged-N.txt` contains the error. |
//! | `displaced-N.*` | Files that were moved away when quarantined ones were taken back. |
//!
//! Invariants:
//! - this module renames or deletes a data file only with a [`Proof`] from [`crate::folder_life`] (by construction);
//! - `store.given-up` is durable before the first file is renamed, and is itself renamed last. So a power failure never
//!   leaves only some of the old files in use (test `a_refill_survives_a_power_cut_at_each_step`).

use std::{collections::BTreeSet, io, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    config::Config,
    env::{Disk, Env, File},
    folder_life::{FileFault, GiveUp, Local, Mark, Proof, Remove, SetAside, TakeBack, Unmark},
    log,
    node::NodeError,
    probe::probe,
    types::{ClusterId, StoreId},
};

const PEERS: &str = "store.peers";
const NEW_PEERS: &str = "store.peers-new";
const DAMAGED: &str = "store.damaged";
const GIVEN_UP: &str = "store.given-up";
const ASIDE: &str = "damaged-";
const DISPLACED: &str = "displaced-";

/// The stems and extensions of the files that are quarantined together.
const STEMS: [&str; 2] = ["store", "prophet"];
const KINDS: [&str; 6] = ["redb", "journal", "values", "new", "peers", "damaged"];

/// The peers to contact if the engines cannot be opened. Stored as JSON in `store.peers`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::node) struct Contacts {
    pub cluster: ClusterId,
    pub store: StoreId,
    /// The `addr-client` of every store that has not been removed or given up.
    pub addresses: Vec<String>,
}

/// Returns whether `name` is one of the files that are quarantined. Other files, such as a user's `prophet.toml`, stay
/// in place.
fn is_of_engine(name: &str) -> bool {
    name.split_once('.').is_some_and(|(stem, kind)| STEMS.contains(&stem) && KINDS.contains(&kind))
}

/// Returns the numbers N of all file sets `{prefix}N.*` among `names`.
fn numbers(names: &[String], prefix: &str) -> BTreeSet<u32> {
    names.iter().filter_map(|name| name.strip_prefix(prefix)?.split_once('.')?.0.parse().ok()).collect()
}

/// Returns the number for the next file set. Reuses the last number if a power failure left that set without its `.txt`
/// file.
fn next_number(names: &[String], prefix: &str) -> u32 {
    let is_complete = |number| names.contains(&format!("{prefix}{number}.txt"));
    numbers(names, prefix).last().map_or(1, |last| last + u32::from(is_complete(last)))
}

/// Reads and writes the corruption markers and quarantined files of one data directory.
#[derive(Clone)]
pub(in crate::node) struct DamagedFiles<D> {
    disk: D,
    folder: PathBuf,
}

impl<D: Disk> DamagedFiles<D> {
    pub fn new<E: Env<Disk = D>>(env: &E, config: &Config) -> Self {
        DamagedFiles { disk: env.disk().clone(), folder: config.dir_data.clone() }
    }

    fn has(&self, is_sought: impl Fn(&str) -> bool) -> Result<bool, NodeError> {
        Ok(self.disk.list(&self.folder).map_err(NodeError::disk)?.iter().any(|name| is_sought(name)))
    }

    /// Returns the data directory's status as far as the file names show it. The remaining fields are `false`.
    pub fn look(&self) -> Result<Local, NodeError> {
        let names = self.disk.list(&self.folder).map_err(NodeError::disk)?;
        Ok(Local {
            is_given_up: names.iter().any(|name| name == GIVEN_UP),
            has_peers: names.iter().any(|name| name == PEERS),
            has_files_aside: names.iter().any(|name| name.starts_with(ASIDE)),
            ..Local::default()
        })
    }

    pub fn has_peers(&self) -> Result<bool, NodeError> {
        self.has(|name| name == PEERS)
    }

    pub fn has_files_aside(&self) -> Result<bool, NodeError> {
        self.has(|name| name.starts_with(ASIDE))
    }

    /// Returns the paths of the quarantined value logs.
    pub fn values_aside(&self) -> io::Result<Vec<PathBuf>> {
        let names = self.disk.list(&self.folder)?.into_iter();
        let values = names.filter(|name| name.starts_with(ASIDE) && name.ends_with(".store.values"));
        Ok(values.map(|name| self.folder.join(name)).collect())
    }

    /// Returns the numbers of the quarantined file sets. Later sets have higher numbers.
    pub fn numbers_aside(&self) -> Result<BTreeSet<u32>, NodeError> {
        Ok(numbers(&self.disk.list(&self.folder).map_err(NodeError::disk)?, ASIDE))
    }

    /// Returns the path of the file `name` in the quarantined set `number`.
    pub fn path_aside(&self, number: u32, name: &str) -> PathBuf {
        self.folder.join(format!("{ASIDE}{number}.{name}"))
    }

    /// Reads the contacts from `store.peers`. Returns `None` if the file is missing, empty or unreadable.
    pub fn contacts(&self) -> Option<Contacts> {
        serde_json::from_slice(&self.disk.read(&self.folder.join(PEERS)).ok()?).ok()
    }

    /// Reads the contacts of the quarantined set `number`. Returns `None` if the file is missing, empty or unreadable.
    pub fn contacts_aside(&self, number: u32) -> Option<Contacts> {
        serde_json::from_slice(&self.disk.read(&self.path_aside(number, PEERS)).ok()?).ok()
    }

    /// Reads the corruption marker, which lists the errors of earlier runs that hit a bad page.
    pub fn mark(&self) -> Result<Option<Mark>, NodeError> {
        let read = || self.disk.read(&self.folder.join(DAMAGED)).map_err(NodeError::disk);
        let text = self.has(|name| name == DAMAGED)?.then(read).transpose()?;
        Ok(text.map(|text| String::from_utf8_lossy(&text).lines().map(FileFault::parse).collect()))
    }

    /// Runs `work` on a disk thread, and then syncs the directory.
    async fn change(&self, work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) -> Result<(), NodeError> {
        let files = self.clone();
        let change = move || work(&files).and_then(|()| files.disk.sync_dir(&files.folder));
        self.disk.offload(change).await.map_err(NodeError::disk)
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let file = self.disk.create(&self.folder.join(name))?;
        // Tolerate a full disk: the file's existence is enough, even without its content.
        match file.write_at(0, text.as_bytes()) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => file.sync(),
        }
    }

    /// Writes `contacts` to `store.peers`. Returns `false` if the disk is full, in which case the file keeps its old
    /// content or is left empty.
    pub async fn save_contacts(&self, contacts: &Contacts) -> Result<bool, NodeError> {
        let (text, has_file) = (serde_json::to_string(contacts).expect("it is JSON"), self.has_peers()?);
        self.change(move |files| {
            let path = files.folder.join(NEW_PEERS);
            let file = files.disk.create(&path);
            match file.and_then(|file| file.write_at(0, text.as_bytes()).and_then(|()| file.sync())) {
                Ok(()) => files.disk.rename(&path, &files.folder.join(PEERS)),
                Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
                Err(_) if has_file => Ok(()),
                Err(_) => files.write(PEERS, ""),
            }
        })
        .await?;
        Ok(self.contacts().as_ref() == Some(contacts))
    }

    pub async fn remove_contacts(&self) -> Result<(), NodeError> {
        self.change(|files| files.disk.remove(&files.folder.join(PEERS))).await
    }

    pub async fn save_mark(&self, mark: &Mark) -> Result<(), NodeError> {
        let mark = mark.clone();
        self.change(move |files| files.write(DAMAGED, &mark.text())).await
    }

    pub async fn remove_mark(&self, _: Proof<Unmark>) -> Result<(), NodeError> {
        self.change(|files| files.disk.remove(&files.folder.join(DAMAGED))).await
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(&self.folder.join(from), &self.folder.join(to))
    }

    /// Abandons the data files by writing `store.given-up`, so that the next start quarantines them.
    pub async fn give_up(&self, proof: Proof<GiveUp>) -> Result<(), NodeError> {
        self.change(move |files| files.write(GIVEN_UP, &proof.why)).await
    }

    /// Quarantines the abandoned files of both engines by renaming them to `damaged-N.*`.
    pub async fn set_aside(&self, _: Proof<SetAside>) -> Result<(), NodeError> {
        self.change(|files| {
            let names = files.disk.list(&files.folder)?;
            let number = next_number(&names, ASIDE);
            for name in names.iter().filter(|name| is_of_engine(name)) {
                files.rename(name, &format!("{ASIDE}{number}.{name}"))?;
            }
            files.disk.sync_dir(&files.folder)?;
            probe!(Refills, "a node sets its damaged files aside");
            log::warn!("the damaged files are renamed to {ASIDE}{number}.*: this node returns as a new store");
            files.rename(GIVEN_UP, &format!("{ASIDE}{number}.txt"))
        })
        .await
    }

    /// Moves the latest quarantined set back in place of the current files. Returns the pattern of the displaced files'
    /// new names. After a power failure the call must be repeated: a start in between either fails or quarantines the
    /// files again.
    pub async fn take_back(&self, proof: Proof<TakeBack>) -> Result<String, NodeError> {
        let number = proof.number;
        let mut names = self.disk.list(&self.folder).map_err(NodeError::disk)?;
        let (aside, displaced) =
            (format!("{ASIDE}{number}."), format!("{DISPLACED}{}.", next_number(&names, DISPLACED)));
        let pattern = format!("{displaced}*");
        // Move `store.redb` first. A retry could not open it without its companion files, and so could not tell which
        // store it belongs to.
        names.sort_by_key(|name| name != "store.redb");
        self.change(move |files| {
            let rename =
                |from: &str, to: &str| files.rename(from, to).and_then(|()| files.disk.sync_dir(&files.folder));
            for name in names.iter().filter(|name| is_of_engine(name)) {
                rename(name, &format!("{displaced}{name}"))?;
            }
            rename(&format!("{aside}txt"), GIVEN_UP)?;
            for name in names.iter().filter_map(|name| name.strip_prefix(&aside)).filter(|name| is_of_engine(name)) {
                rename(&format!("{aside}{name}"), name)?;
            }
            rename(GIVEN_UP, &format!("{displaced}txt"))
        })
        .await?;
        Ok(pattern)
    }

    /// Deletes every quarantined file set that belongs to the cluster in `proof`.
    pub async fn remove_aside(&self, proof: Proof<Remove>) -> Result<(), NodeError> {
        for number in self.numbers_aside()? {
            if self.contacts_aside(number).is_some_and(|contacts| contacts.cluster == proof.cluster) {
                probe!(Refills, "a node removes its damaged files after it is refilled");
                log::info!("all data are verified: the damaged files that were set aside are removed");
                self.remove_set(number).await?;
            }
        }
        Ok(())
    }

    async fn remove_set(&self, number: u32) -> Result<(), NodeError> {
        self.change(move |files| {
            let (prefix, peers) = (format!("{ASIDE}{number}."), files.path_aside(number, PEERS));
            let names = files.disk.list(&files.folder)?;
            let paths = names.iter().filter(|name| name.starts_with(&prefix)).map(|name| files.folder.join(name));
            paths.filter(|path| *path != peers).try_for_each(|path| files.disk.remove(&path))?;
            // Delete the contacts file last, because it identifies the cluster. Without it, the next start would keep
            // any files left by a power failure.
            files.disk.sync_dir(&files.folder)?;
            files.disk.remove(&peers)
        })
        .await
    }
}
