//! Directories: which name refers to which file, now and after a power failure.
//!
//! Creating, renaming and removing a file are atomic. Until `sync_dir`, a power failure may lose any such change even
//! though later changes to other names survive. A change that depends on a lost one is lost too. As a simplification, a
//! new directory is durable immediately.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use matrixkv::types::Rng;

use super::content::Content;

/// A file, independent of its name.
pub(super) type Inode = Arc<Mutex<Content>>;

#[derive(Default)]
pub(super) struct Names {
    now: BTreeMap<PathBuf, Inode>,
    durable: BTreeMap<PathBuf, Inode>,
    unsynced: Vec<Change>,
    dirs: BTreeSet<PathBuf>,
}

enum Change {
    Create(PathBuf, Inode),
    Rename(PathBuf, PathBuf, Inode),
    Remove(PathBuf),
}

impl Names {
    pub(super) fn create_dir(&mut self, dir: &Path) {
        self.dirs.extend(dir.ancestors().map(Path::to_owned));
    }

    pub(super) fn is_dir(&self, dir: &Path) -> bool {
        self.dirs.contains(dir)
    }

    pub(super) fn get(&self, path: &Path) -> Option<&Inode> {
        self.now.get(path)
    }

    pub(super) fn create(&mut self, path: &Path) -> Inode {
        let file = Inode::default();
        self.change(Change::Create(path.to_owned(), file.clone()));
        file
    }

    /// Renames a file, and returns whether it existed.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> bool {
        let Some(file) = self.now.get(from).cloned() else { return false };
        self.change(Change::Rename(from.to_owned(), to.to_owned(), file));
        true
    }

    /// Removes a file, and returns whether it existed.
    pub(super) fn remove(&mut self, path: &Path) -> bool {
        let found = self.now.contains_key(path);
        if found {
            self.change(Change::Remove(path.to_owned()));
        }
        found
    }

    fn change(&mut self, change: Change) {
        change.apply(&mut self.now);
        self.unsynced.push(change);
    }

    /// Returns the sorted file names in `dir`.
    pub(super) fn list(&self, dir: &Path) -> Vec<String> {
        let inside = self.now.keys().filter(|path| path.parent() == Some(dir));
        inside.filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned())).collect()
    }

    pub(super) fn sync_dir(&mut self, dir: &Path) {
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.unsynced).into_iter().partition(|change| change.dir() == Some(dir));
        self.unsynced = elsewhere;
        here.into_iter().for_each(|change| change.apply(&mut self.durable));
    }

    /// Returns all files, sorted by path.
    pub(super) fn files(&self) -> impl Iterator<Item = (&PathBuf, &Inode)> {
        self.now.iter()
    }

    /// Returns the first file whose name ends with `suffix`.
    pub(super) fn ending_with(&self, suffix: &str) -> Option<(&PathBuf, MutexGuard<'_, Content>)> {
        let (path, file) = self.files().find(|(path, _)| path.to_string_lossy().ends_with(suffix))?;
        Some((path, file.lock().expect("no holder panics")))
    }

    /// Returns durable copies of the files whose names begin with `prefix`. `copy` makes the contents of each.
    pub(super) fn copied(&self, prefix: &str, copy: fn(&Content) -> Content) -> Names {
        let is_meant = |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix));
        let copy = |(path, file): (&PathBuf, &Inode)| {
            (path.clone(), Arc::new(Mutex::new(copy(&file.lock().expect("no holder panics")))))
        };
        let now: BTreeMap<_, _> = self.now.iter().filter(|(path, _)| is_meant(path)).map(copy).collect();
        Names { durable: now.clone(), now, unsynced: Vec::new(), dirs: self.dirs.clone() }
    }

    /// Discards a random subset of the unsynced changes, and those that depend on them. Returns how many were lost.
    pub(super) fn power_loss(&mut self, rng: &mut Rng) -> u64 {
        let mode = rng.below(3);
        let (mut torn, mut lost) = (BTreeSet::new(), 0);
        for change in std::mem::take(&mut self.unsynced) {
            let falls = mode == 0 || (mode == 1 && rng.chance(0.5));
            if falls || change.names().iter().any(|name| torn.contains(*name)) {
                lost += 1;
                torn.extend(change.names().into_iter().map(Path::to_owned));
            } else {
                change.apply(&mut self.durable);
            }
        }
        self.now = self.durable.clone();
        lost
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<PathBuf, Inode>) {
        match self {
            Change::Create(path, file) => drop(names.insert(path.clone(), file.clone())),
            Change::Remove(path) => drop(names.remove(path)),
            Change::Rename(from, to, file) => {
                names.remove(from);
                names.insert(to.clone(), file.clone());
            }
        }
    }

    fn names(&self) -> Vec<&Path> {
        match self {
            Change::Create(path, _) | Change::Remove(path) => vec![path],
            Change::Rename(from, to, _) => vec![from, to],
        }
    }

    fn dir(&self) -> Option<&Path> {
        self.names().last().and_then(|name| name.parent())
    }
}
