//! Chains of backups: a full one, and increments of which each builds on the one before it. A chain is found and
//! checked as a whole before any of its rows is used.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use super::{
    parts::{Backup, Link},
    storage::{Place, Storage},
};

/// Backups in a chain. Each key is looked for in all of them.
const CHAIN_MAX: usize = 500;

impl Backup {
    /// The complete backup in `folder`, with those on which it builds. An error names a damaged file or a missing link.
    pub fn open(storage: &(impl Storage + Clone), folder: &Path) -> Result<Backup, String> {
        Backup::open_chain(storage, &[folder.into()])
    }

    /// As [`Self::open`] for the last of `folders`. The others are those before it in its chain, the oldest first. The
    /// links before these are looked for beside their increments, and where they were made.
    pub fn open_chain(storage: &(impl Storage + Clone), folders: &[PathBuf]) -> Result<Backup, String> {
        let mut named = folders.iter().rev();
        let mut last = Backup::open_alone(Place::new(storage, named.next().ok_or("no backup is named")?))?;
        let mut earlier: Vec<Backup> = Vec::new();
        loop {
            let later = earlier.last().unwrap_or(&last);
            let base = match (&later.since, named.next()) {
                (None, None) => break,
                (Some(link), None) => find(later, link)?,
                (Some(link), Some(folder)) => fitting(Backup::open_link(Place::new(storage, folder))?, later, link)?,
                (None, Some(folder)) => {
                    let full = later.folder.display();
                    let other = folder.display();
                    return Err(format!(
                        "{full} is a full backup, and does not build on {other}; name the oldest first"
                    ));
                }
            };
            earlier.push(base);
        }
        earlier.reverse();
        last.earlier = earlier;
        Ok(last)
    }

    /// The link to this backup, for one more increment.
    pub fn link(&self) -> Result<Link, String> {
        if self.earlier.len() + 1 >= CHAIN_MAX {
            return Err(format!("{} ends a chain of {CHAIN_MAX} backups; make a full one", self.folder.display()));
        }
        Ok(Link { digest: self.digest, folder: self.folder.to_string_lossy().into_owned() })
    }
}

/// The backup on which `increment` builds.
fn find(increment: &Backup, link: &Link) -> Result<Backup, String> {
    let made_in = Path::new(&link.folder);
    // Backups are mostly moved together.
    let beside = increment.folder.parent().zip(made_in.file_name()).map(|(parent, name)| parent.join(name));
    let mut first_error = None;
    // Any other error is reported, since it may be the reason why the backup is not found.
    let may_exist = |folder: &&Path| match increment.storage.names(folder) {
        Ok(names) => !names.is_empty(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    for folder in beside.as_deref().into_iter().chain([made_in]).filter(may_exist) {
        let place = Place { storage: increment.storage.clone(), folder: folder.into() };
        match Backup::open_link(place).and_then(|base| fitting(base, increment, link)) {
            Ok(base) => return Ok(base),
            Err(error) => _ = first_error.get_or_insert(error),
        }
    }
    let cause = first_error.unwrap_or_else(|| {
        "it is neither there nor beside the increment. Name the folders of the chain, the oldest first; `ctl backup` \
         takes each earlier one with --since"
            .into()
    });
    let increment = increment.folder.display();
    let link = &link.folder;
    Err(format!("{increment} is an increment, and needs the backup that was in {link:?}: {cause}"))
}

/// `base`, if `increment` builds on it.
fn fitting(base: Backup, increment: &Backup, link: &Link) -> Result<Backup, String> {
    if base.digest == link.digest {
        return Ok(base);
    }
    let base = base.folder.display();
    let increment = increment.folder.display();
    Err(format!("{increment} does not build on {base}, but on another backup, which was in {:?}", link.folder))
}
