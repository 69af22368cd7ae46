//! The files by which a data folder remembers that it is damaged. They stand beside the engines, since those may not
//! open.
//!
//! | file | meaning |
//! |---|---|
//! | `store.peers` | Other nodes keep a majority of each shard and of Prophet without this one. |
//! | `store.damaged` | A page is damaged, and the node goes on as well as it can. It has the errors, a line each. |
//! | `store.given-up` | The next start sets the files aside. |
//! | `damaged-N.*` | These files were set aside. `damaged-N.txt` has the error. |
//!
//! Invariant: `store.given-up` is durable before the first file is renamed, and is renamed after the last. So a power
//! cut never leaves a part of the old files in use.

use std::{io, path::PathBuf};

use super::NodeError;
use crate::{
    config::Config,
    env::{Disk, Env, File},
    log,
    probe::probe,
};

const PEERS: &str = "store.peers";
const DAMAGED: &str = "store.damaged";
const GIVEN_UP: &str = "store.given-up";
const ASIDE: &str = "damaged-";
/// Earlier errors that `store.damaged` keeps.
const ERRORS_MAX: usize = 256;

/// The parts of the names of the files that are set aside.
const STEMS: [&str; 2] = ["store", "prophet"];
const KINDS: [&str; 6] = ["redb", "journal", "values", "new", "peers", "damaged"];

/// These files of one folder.
#[derive(Clone)]
pub(super) struct DamagedFiles<D> {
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

    pub fn has_peers(&self) -> Result<bool, NodeError> {
        self.has(|name| name == PEERS)
    }

    pub fn has_files_aside(&self) -> Result<bool, NodeError> {
        self.has(|name| name.starts_with(ASIDE))
    }

    /// The files of long values among those that were set aside.
    pub fn values_aside(&self) -> io::Result<Vec<PathBuf>> {
        let names = self.disk.list(&self.folder)?.into_iter();
        let values = names.filter(|name| name.starts_with(ASIDE) && name.ends_with(".store.values"));
        Ok(values.map(|name| self.folder.join(name)).collect())
    }

    /// The errors of earlier runs that have met a damaged page, a line each.
    pub fn known_damage(&self) -> Result<Option<String>, NodeError> {
        let read = || self.disk.read(&self.folder.join(DAMAGED)).map_err(NodeError::disk);
        let text = self.has(|name| name == DAMAGED)?.then(read).transpose()?;
        Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned()))
    }

    async fn change(&self, work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) -> Result<(), NodeError> {
        let files = self.clone();
        let change = move || work(&files).and_then(|()| files.disk.sync_dir(&files.folder));
        self.disk.offload(change).await.map_err(NodeError::disk)
    }

    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let file = self.disk.create(&self.folder.join(name))?;
        // On a full disk the name has to do.
        match file.write_at(0, text.as_bytes()) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => file.sync(),
        }
    }

    pub async fn set_has_peers(&self, has_peers: bool) -> Result<(), NodeError> {
        let change = move |files: &Self| match has_peers {
            true => files.write(PEERS, ""),
            false => files.disk.remove(&files.folder.join(PEERS)),
        };
        self.change(change).await
    }

    pub async fn note_damage(&self, why: String) -> Result<(), NodeError> {
        let known = self.known_damage()?.unwrap_or_default();
        let others = known.lines().filter(|line| *line != why).take(ERRORS_MAX);
        let text = std::iter::once(why.as_str()).chain(others).collect::<Vec<_>>().join("\n");
        self.change(move |files| files.write(DAMAGED, &text)).await
    }

    /// Lets the next start set the files aside. Gives the error with which the node ends.
    pub async fn give_up(&self, why: String) -> NodeError {
        let text = why.clone();
        let written = self.change(move |files| files.write(GIVEN_UP, &text)).await;
        written.err().unwrap_or(NodeError::Damaged { why, is_given_up: true })
    }

    /// Renames the files of both engines, if they were given up.
    pub async fn set_aside(&self) -> Result<(), NodeError> {
        if !self.has(|name| name == GIVEN_UP)? {
            return Ok(());
        }
        self.change(|files| {
            let names = files.disk.list(&files.folder)?;
            let is_complete = |number: &u32| names.contains(&format!("{ASIDE}{number}.txt"));
            let number = (1..).find(|number| !is_complete(number)).expect("a folder has fewer names");
            let rename = |from: &str, to: &str| {
                files.disk.rename(&files.folder.join(from), &files.folder.join(format!("{ASIDE}{number}.{to}")))
            };
            // A user may keep other files here, such as prophet.toml.
            let is_of_engine = |name: &&String| {
                name.split_once('.').is_some_and(|(stem, kind)| STEMS.contains(&stem) && KINDS.contains(&kind))
            };
            for name in names.iter().filter(is_of_engine) {
                rename(name, name)?;
            }
            files.disk.sync_dir(&files.folder)?;
            probe!("a node sets its damaged files aside");
            log::warn!("the damaged files are renamed to {ASIDE}{number}.*: this node returns as a new store");
            rename(GIVEN_UP, "txt")
        })
        .await
    }

    /// Removes all files that were set aside.
    pub async fn remove_files_aside(&self) -> Result<(), NodeError> {
        self.change(|files| {
            let names = files.disk.list(&files.folder)?;
            let mut aside = names.iter().filter(|name| name.starts_with(ASIDE));
            aside.try_for_each(|name| files.disk.remove(&files.folder.join(name)))
        })
        .await
    }
}
