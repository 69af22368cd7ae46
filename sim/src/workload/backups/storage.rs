//! The storage of simulated backups. It keeps its files in memory, and acts as an object store for `s3://` paths and as
//! a file system with locks for all others.
//!
//! `age` pads its headers at random, so no latency and no fault depends on the size of a file.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv::{
    env::{Lock, Platform, Signal},
    types::Rng,
};
use matrixkv_backup::{Context, DirEntry, Error, ErrorKind, ListPage, NewFile, Repository, Result, Storage, is_remote};

use crate::env::{self, block_thread};

/// How the storage behaves.
#[derive(Clone, Default)]
pub struct Conditions {
    /// The longest time for which a request blocks.
    pub latency_max: Duration,
    /// The time for which the first rows of each plain point block, as when a part of it is uploaded.
    pub upload_time: Duration,
    /// The time for which a page of a listing blocks, if another page follows it.
    pub full_page_time: Duration,
    /// The probability that a request fails after all of its retries. A failed write may have taken effect.
    pub failure_chance: f64,
    /// The time for which a request blocks before it fails, as the retries of the S3 client do.
    pub retry_time: Duration,
    /// The number of files with content that fit.
    pub files_max: Option<usize>,
    /// Requests with older credentials are refused.
    pub credentials: u32,
}

struct File {
    bytes: Arc<[u8]>,
    modified: Duration,
}

/// The files and the state of a storage.
pub struct Volume {
    files: BTreeMap<PathBuf, File>,
    /// All files that were ever completed, including those that have been removed.
    pub archive: BTreeMap<PathBuf, Arc<[u8]>>,
    locked: BTreeSet<PathBuf>,
    pub conditions: Conditions,
    /// The number of entries in a page of an object store's listing.
    pub page_entries: usize,
    /// The number of requests to the object store so far.
    pub requests: u64,
    /// Returns for how long the completion of a point blocks. That decides when the next point is taken.
    pub pace_points: Option<Box<dyn FnMut() -> Duration + Send>>,
    rng: Rng,
}

impl Volume {
    /// Returns all files with their stored bytes, in ascending order.
    pub fn files(&self) -> impl Iterator<Item = (&PathBuf, &[u8])> {
        self.files.iter().map(|(path, file)| (path, &*file.bytes))
    }

    pub fn exists(&self, path: &Path) -> bool {
        self.files.contains_key(path)
    }

    /// Returns the number of files that take room.
    pub fn used(&self) -> usize {
        self.files.values().filter(|file| !file.bytes.is_empty()).count()
    }

    /// Removes a file behind the back of all commands.
    pub fn remove(&mut self, path: &Path) {
        self.files.remove(path);
    }

    fn insert(&mut self, path: &Path, bytes: &[u8]) {
        // The storage's clock has nothing to do with those of the commands, and S3 shows only whole seconds.
        let modified = Duration::from_secs(1000 + env::now().unwrap_or(0) / 1_000_000_000);
        self.files.insert(path.into(), File { bytes: bytes.into(), modified });
    }

    fn require_room(&self) -> Result<()> {
        if self.conditions.files_max.is_some_and(|most| self.used() >= most) {
            return Err(Error::new(ErrorKind::StorageFull, "the simulated storage is full"));
        }
        Ok(())
    }
}

/// The handle through which a process uses a [`Volume`].
#[derive(Clone)]
pub struct SimStorage {
    volume: Arc<Mutex<Volume>>,
    /// The credentials that the process got at its start, and its end. The checks have neither, and meet no fault.
    process: Option<(u32, Signal)>,
    /// The probability that a request of this process fails, even while those of others succeed.
    failure_chance: f64,
}

impl Default for SimStorage {
    fn default() -> SimStorage {
        SimStorage::new(Rng::new(0))
    }
}

impl SimStorage {
    pub fn new(rng: Rng) -> SimStorage {
        let volume = Volume {
            files: BTreeMap::new(),
            archive: BTreeMap::new(),
            locked: BTreeSet::new(),
            conditions: Conditions::default(),
            page_entries: 1000,
            requests: 0,
            pace_points: None,
            rng,
        };
        SimStorage { volume: Arc::new(Mutex::new(volume)), process: None, failure_chance: 0.0 }
    }

    pub fn with_files<'a>(files: impl Iterator<Item = (&'a PathBuf, &'a [u8])>) -> SimStorage {
        let storage = SimStorage::default();
        files.for_each(|(path, bytes)| storage.volume().insert(path, bytes));
        storage
    }

    /// Returns the access of a process that has the current credentials, and can do nothing once it is `killed`.
    pub fn for_process(&self, killed: Signal) -> SimStorage {
        let credentials = self.volume().conditions.credentials;
        SimStorage { process: Some((credentials, killed)), ..self.clone() }
    }

    pub fn failing(self, failure_chance: f64) -> SimStorage {
        SimStorage { failure_chance, ..self }
    }

    pub fn volume(&self) -> MutexGuard<'_, Volume> {
        self.volume.lock().expect("no holder panics")
    }

    /// Returns a repository that writes plain text here.
    pub fn repository(&self) -> Repository {
        Repository::plain(Arc::new(self.clone()))
    }

    /// Returns the context of a command that writes plain text here, and whose output is ignored.
    pub fn context(&self, env: &Platform, nodes: &[String]) -> Context {
        Context::new(env, nodes, self.repository(), |_| {})
    }

    /// Blocks for `duration`, and fails if the process has been killed.
    fn wait(&self, duration: impl FnOnce(&mut Volume) -> Duration) -> Result<()> {
        let Some((_, killed)) = &self.process else { return Ok(()) };
        if !killed.is_raised() {
            let duration = duration(&mut self.volume());
            block_thread(duration);
        }
        if killed.is_raised() { Err(Error::new(ErrorKind::Storage, "the process is killed")) } else { Ok(()) }
    }

    /// Runs `effect` as one request, with its latency and its faults.
    fn request<T>(&self, path: &Path, effect: impl FnOnce(&mut Volume) -> Result<T>) -> Result<T> {
        self.wait(|volume| volume.rng.duration(Duration::ZERO, volume.conditions.latency_max))?;
        let mut volume = self.volume();
        let Some((credentials, _)) = self.process else { return effect(&mut volume) };
        volume.requests += u64::from(is_remote(path));
        if is_remote(path) && credentials < volume.conditions.credentials {
            return Err(Error::new(ErrorKind::CredentialsRefused, "the simulated credentials have expired"));
        }
        let failure_chance = volume.conditions.failure_chance.max(self.failure_chance);
        if !volume.rng.chance(failure_chance) {
            return effect(&mut volume);
        }
        if volume.rng.chance(0.3) {
            let _lost_response = effect(&mut volume);
        }
        drop(volume);
        self.wait(|volume| volume.conditions.retry_time)?;
        Err(Error::new(ErrorKind::Storage, format_args!("the simulated storage throttles {}", path.display())))
    }
}

fn not_found(path: &Path) -> Error {
    Error::new(ErrorKind::NotFound, format_args!("{} does not exist", path.display()))
}

impl Storage for SimStorage {
    fn list_page(&self, dir: &Path, cursor: Option<&str>) -> Result<ListPage> {
        let page = self.request(dir, |volume| {
            let mut entries: BTreeMap<String, DirEntry> = BTreeMap::new();
            for (path, file) in volume.files.range(dir.to_owned()..).take_while(|(path, _)| path.starts_with(dir)) {
                let mut parts = path.strip_prefix(dir).expect("the path starts with it").iter();
                let name = parts.next().expect("a directory is not a file").to_string_lossy().into_owned();
                let entry = match parts.next() {
                    Some(_) => DirEntry { name, is_dir: true, ..DirEntry::default() },
                    None => DirEntry {
                        name,
                        bytes: file.bytes.len() as u64,
                        modified: file.modified,
                        ..DirEntry::default()
                    },
                };
                entries.insert(entry.name.clone(), entry);
            }
            if entries.is_empty() && !is_remote(dir) {
                return Err(not_found(dir));
            }
            let mut rest = entries.into_values().filter(|entry| Some(entry.name.as_str()) > cursor);
            let entries =
                Vec::from_iter(rest.by_ref().take(if is_remote(dir) { volume.page_entries } else { usize::MAX }));
            let next = rest.next().and(entries.last()).map(|last| last.name.clone());
            Ok(ListPage { entries, next })
        })?;
        if page.next.is_some() {
            self.wait(|volume| volume.conditions.full_page_time)?;
        }
        Ok(page)
    }

    fn read(&self, path: &Path, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        assert!(bytes <= 4 << 30, "a real disk allocates the length of a read");
        let read = |volume: &mut Volume| {
            let rest =
                volume.files.get(path).ok_or_else(|| not_found(path))?.bytes.get(offset as usize..).unwrap_or_default();
            Ok(rest[..rest.len().min(bytes)].to_vec())
        };
        // The number of further reads depends on the size of the file.
        if offset == 0 { self.request(path, read) } else { read(&mut self.volume()) }
    }

    fn create(&self, _unfinished: &Path, expected: &Path) -> Result<Box<dyn NewFile>> {
        let is_point = expected.extension().is_some_and(|extension| extension == "point");
        Ok(Box::new(Upload { storage: self.clone(), bytes: Vec::new(), is_point, has_rows: false }))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.request(path, |volume| {
            volume.locked.remove(path);
            if volume.files.remove(path).is_some() || is_remote(path) { Ok(()) } else { Err(not_found(path)) }
        })
    }

    fn touch(&self, path: &Path) -> Result<()> {
        self.request(path, |volume| {
            volume.insert(path, &[]);
            Ok(())
        })
    }

    fn lock(&self, path: &Path, _is_own: &dyn Fn(&str) -> bool) -> Result<Box<dyn Lock>> {
        if is_remote(path) {
            return Ok(Box::new(FileLock(None)));
        }
        self.request(path, |volume| {
            if volume.locked.contains(path) {
                return Err(Error::new(ErrorKind::Locked, format_args!("{} is locked", path.display())));
            }
            volume.insert(path, &[]);
            Ok(())
        })?;
        self.volume().locked.insert(path.into());
        Ok(Box::new(FileLock(Some((self.clone(), path.into())))))
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.volume().locked.contains(path)
    }
}

struct FileLock(Option<(SimStorage, PathBuf)>);

impl Lock for FileLock {}

impl Drop for FileLock {
    fn drop(&mut self) {
        if let Some((storage, path)) = &self.0 {
            storage.volume().locked.remove(path);
        }
    }
}

struct Upload {
    storage: SimStorage,
    bytes: Vec<u8>,
    is_point: bool,
    has_rows: bool,
}

impl NewFile for Upload {
    fn append(&mut self, bytes: &[u8]) -> Result<()> {
        let is_plain_row = self.bytes.starts_with(b"#") && bytes.first().is_some_and(|first| *first != b'#');
        if self.is_point && is_plain_row && !std::mem::replace(&mut self.has_rows, true) {
            self.storage.wait(|volume| volume.conditions.upload_time)?;
        }
        self.storage.volume().require_room()?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>, path: &Path) -> Result<()> {
        self.storage.request(path, |volume| {
            volume.require_room()?;
            if is_remote(path) && volume.files.contains_key(path) {
                return Err(Error::new(ErrorKind::Refused, format_args!("{} exists", path.display())));
            }
            volume.insert(path, &self.bytes);
            volume.archive.insert(path.into(), self.bytes.as_slice().into());
            Ok(())
        })?;
        if self.is_point {
            self.storage.wait(|volume| volume.pace_points.as_mut().map_or(Duration::ZERO, |pace| pace()))?;
        }
        Ok(())
    }
}
