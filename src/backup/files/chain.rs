//! Chains of backups: a full backup, followed by increments that each build on the previous backup. The whole chain is
//! located and checked before any of its rows is used.

use std::path::{Path, PathBuf};

use super::parts::{Backup, Link};
use crate::{Error, ErrorKind, Repository, Result};

/// The maximum number of backups in a chain. Each key is looked up in all of them.
const CHAIN_MAX: usize = 500;

impl Backup {
    /// Opens the complete backup in `dir` and the backups on which it builds. An error names the corrupt file or the
    /// missing base.
    pub fn open(repository: &Repository, dir: &Path) -> Result<Backup> {
        Backup::open_chain(repository, &[dir.into()], &mut |_| {})
    }

    /// Opens the backup in the last of `dirs`. The other directories precede it in its chain, oldest first. Any earlier
    /// base is looked for next to its increment, and then at its original path. `before_reading` is called for each
    /// directory.
    pub(crate) fn open_chain(
        repository: &Repository,
        dirs: &[PathBuf],
        before_reading: &mut dyn FnMut(&Path),
    ) -> Result<Backup> {
        // Resolve the paths, because an increment records the full path of its base. That path must end in the real
        // name of the directory, even if the user gave `.` or a symlink such as `latest`.
        let mut named = dirs.iter().rev().map(|dir| repository.storage(dir).resolve(dir));
        let last_dir = named.next().ok_or_else(|| Error::refused("no backup is named"))?;
        before_reading(&last_dir);
        let mut last = Backup::open_alone(repository, &last_dir)?;
        let mut earlier: Vec<Backup> = Vec::new();
        loop {
            let later = earlier.last().unwrap_or(&last);
            let base = match (&later.since, named.next()) {
                (None, None) => break,
                (Some(link), None) => find_base(later, link, before_reading)?,
                (Some(link), Some(dir)) => open_base(&dir, later, link, before_reading)?,
                (None, Some(dir)) => {
                    let full = later.dir.display();
                    let other = dir.display();
                    return Err(Error::refused(format_args!(
                        "{full} is a full backup, and does not build on {other}; name the oldest first"
                    )));
                }
            };
            earlier.push(base);
        }
        earlier.reverse();
        last.earlier = earlier;
        Ok(last)
    }

    /// Returns the link that a new increment on this backup records. Fails if the chain is at its maximum length.
    pub(crate) fn link(&self) -> Result<Link> {
        if self.earlier.len() + 1 >= CHAIN_MAX {
            let dir = self.dir.display();
            return Err(Error::refused(format_args!("{dir} ends a chain of {CHAIN_MAX} backups; make a full one")));
        }
        Ok(Link { digest: self.digest, folder: self.dir.to_string_lossy().into_owned() })
    }
}

/// Finds the backup on which `increment` builds.
fn find_base(increment: &Backup, link: &Link, before_reading: &mut dyn FnMut(&Path)) -> Result<Backup> {
    let made_in = Path::new(&link.folder);
    // Backups are usually moved together.
    let beside = increment.dir.parent().zip(made_in.file_name()).map(|(parent, name)| parent.join(name));
    // A failed listing is reported below, since it may be the reason why the backup is not found.
    let may_exist = |dir: &&Path| !increment.repository.names_if_exists(dir).is_ok_and(|names| names.is_empty());
    let mut errors = Vec::new();
    for dir in beside.as_deref().into_iter().chain([made_in]).filter(may_exist) {
        match open_base(dir, increment, link, before_reading) {
            Ok(base) => return Ok(base),
            Err(error) => errors.push(error),
        }
    }
    // Prefer an error that does not prove loss: the base may still exist in a location that could not be read.
    let cause = errors.into_iter().min_by_key(Error::proves_loss).unwrap_or_else(|| {
        let message = "it is neither there nor beside the increment. Name the folders of the chain, the oldest first; \
                       `ctl backup` takes each earlier one with --since";
        Error::new(ErrorKind::NotFound, message)
    });
    let increment = increment.dir.display();
    Err(cause.context(format_args!("{increment} is an increment, and needs the backup that was in {:?}", link.folder)))
}

/// Opens the backup in `dir`, and checks that `increment` builds on it.
fn open_base(dir: &Path, increment: &Backup, link: &Link, before_reading: &mut dyn FnMut(&Path)) -> Result<Backup> {
    before_reading(dir);
    let base = Backup::open_link(&increment.repository, dir)?;
    if base.digest == link.digest {
        return Ok(base);
    }
    let base = dir.display();
    let increment = increment.dir.display();
    let message =
        format!("{increment} does not build on {base}, but on another backup, which was in {:?}", link.folder);
    Err(Error::new(ErrorKind::NotFound, message))
}
