//! The directories of a series, as their listings and their [sidecar files](super::sidecars) describe them.

use std::{path::Path, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    origin::Origin,
    sidecars::{BEGUN_FILE, HEADER_FILE, READING_PREFIX, RUNNING_FILE, VERIFIED_FILE, parse_sequence, read_sidecar},
};
use crate::{
    DirEntry, Error, ErrorKind, Formats, Repository, Result,
    files::{header::Header, parts::is_file_of_backup},
    points::{POINTS, Root},
};

/// The maximum size of a sidecar file in a backup's directory.
const SIDECAR_BYTES_MAX: usize = 4096;
/// The longest `age` header that a release before 0.2.0 writes.
const OLD_HEADER_BYTES_MAX: u64 = 4096;

/// The content of [`BEGUN_FILE`].
#[derive(Serialize, Deserialize)]
pub(super) struct Begun {
    pub name: String,
    /// The Unix time in seconds at which the run started.
    pub time: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<Followed>,
    /// A hash of the public keys for which the backup is encrypted. Releases before 0.2.0 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipient: Option<u64>,
}

/// Describes the points of a continuous backup in one directory. They stay there even if its full backup fails.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Followed {
    pub cluster: u64,
    /// A hash of the public keys for which the points are encrypted.
    pub recipient: Option<u64>,
}

/// The content of [`VERIFIED_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Verified {
    pub cluster: u64,
    /// The hash by which an increment names this backup.
    pub digest: u64,
    pub files: usize,
    /// The stored bytes of the files.
    pub bytes: u64,
    /// See [`payload_bytes`]. Releases before 0.2.0 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_bytes: Option<u64>,
    /// The keys outside of etcd's keyspaces.
    pub keys: usize,
    /// The keys of etcd's keyspaces. Releases before 0.2.0 do not count them.
    #[serde(default)]
    pub etcd_keys: usize,
    pub consistent: bool,
    /// Whether a later run has found the backup or its chain corrupt or incomplete.
    #[serde(default)]
    pub is_damaged: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The backup's consistent snapshot, if points build on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<String>,
}

impl Verified {
    /// Returns the number of keys of all protocols.
    pub fn all_keys(&self) -> usize {
        self.keys + self.etcd_keys
    }
}

/// Returns the bytes of encrypted `files` without their headers, or `None` if a file is not encrypted. This size stays
/// the same when the files are encrypted again for other keys.
pub(super) fn payload_bytes(repository: &Repository, dir: &Path, files: &[&DirEntry]) -> Result<Option<u64>> {
    let mut sum = 0;
    for file in files {
        let header = Formats::encryption_header_bytes(&**repository.storage(dir), &dir.join(&file.name))?;
        let Some(header) = header else { return Ok(None) };
        sum += file.bytes.saturating_sub(header);
    }
    Ok(Some(sum))
}

/// A directory with a backup, or with the beginning of one.
#[derive(Clone, Debug, Default)]
pub(super) struct BackupDir {
    pub name: String,
    /// The position in the series, or `None` if no run has made the directory under this name.
    pub sequence: Option<u64>,
    /// The Unix time at which the run started, or else that of the last change to the files.
    pub time: Duration,
    /// The number and the stored bytes of the backup's files that are there now.
    pub files: usize,
    pub bytes: u64,
    /// Whether the files differ in size from the verified ones only because they were encrypted again.
    pub is_reencrypted: bool,
    /// `None` if there is no file, or if the first one is corrupt or cannot be read.
    pub header: Option<Header>,
    /// Also true if the directory cannot be listed, and may have an increment.
    pub is_increment: bool,
    pub verified: Option<Verified>,
    pub is_encrypted: bool,
    /// See [`Begun::recipient`].
    pub recipient: Option<u64>,
    /// Whether the command has an `--identity` that does not open the backup.
    pub is_for_other_key: bool,
    pub has_points: bool,
    /// `None` unless a continuous backup has made the directory.
    pub follows: Option<Followed>,
    /// The last change of [`RUNNING_FILE`], if that file exists.
    pub heartbeat: Option<Duration>,
    /// The files by which readers hold back pruning, each with its last change.
    pub read_marks: Vec<(String, Duration)>,
    /// The first error that reading the directory has met.
    pub error: Option<Error>,
    /// Whether one of `read_marks` is held. Only a run finds that out.
    pub is_in_use: bool,
    /// Whether a [copy](super::origin) of the run's cluster has made the backup. Only a run finds that out.
    pub is_of_copy: bool,
}

/// Reads a sidecar file, or returns `None` if `entries` do not list it.
fn read_if_listed<T: DeserializeOwned>(
    repository: &Repository,
    path: &Path,
    entries: &[DirEntry],
) -> Result<Option<T>> {
    let is_listed = entries.iter().any(|entry| path.ends_with(&entry.name));
    is_listed.then(|| read_sidecar(repository, path, SIDECAR_BYTES_MAX)).transpose()
}

impl BackupDir {
    /// Reads the directory `entry` of the series at `root`. Returns `None` if it has nothing of a backup.
    pub fn read(repository: &Repository, root: &Path, entry: &DirEntry) -> Option<BackupDir> {
        let name = &entry.name;
        let path = root.join(name);
        let mut dir = BackupDir { name: name.clone(), ..BackupDir::default() };
        let Some(entries) = dir.record_error(repository.list(&path).map(Some)) else {
            // The directory of another user never becomes readable, so waiting for it would stop all pruning.
            let is_denied = dir.error.as_ref().is_some_and(|error| error.kind() == ErrorKind::AccessDenied);
            dir.is_increment = !(is_denied || entry.is_link) || parse_sequence(name).is_some();
            return Some(dir);
        };
        let files = Vec::from_iter(entries.iter().filter(|entry| is_file_of_backup(&entry.name)));
        let begun = dir.record_error(read_if_listed::<Begun>(repository, &path.join(BEGUN_FILE), &entries));
        // A link leads to a backup that its owner has moved away in order to keep it.
        let begun = begun.filter(|begun| begun.name == *name && !entry.is_link);
        let heartbeat = entries.iter().find(|entry| entry.name == RUNNING_FILE).map(|entry| entry.modified);
        if files.is_empty() && begun.is_none() && heartbeat.is_none() && dir.error.is_none() {
            return None;
        }
        let header = files.first().and_then(|first| dir.read_header(repository, &path.join(&first.name), &entries));
        let verified = dir.record_error(read_if_listed::<Verified>(repository, &path.join(VERIFIED_FILE), &entries));
        let is_encrypted = entries.iter().any(|entry| entry.name == HEADER_FILE);
        let bytes = files.iter().map(|file| file.bytes).sum();
        if let Some(verified) = verified.as_ref().filter(|verified| is_encrypted && verified.bytes != bytes)
            && let Some(payload) = dir.record_error(payload_bytes(repository, &path, &files))
        {
            let headers_max = OLD_HEADER_BYTES_MAX * files.len() as u64;
            let is_plausible = (payload..=payload + headers_max).contains(&verified.bytes);
            dir.is_reencrypted = verified.payload_bytes.map_or(is_plausible, |recorded| recorded == payload);
        }
        let read_marks = entries.iter().filter(|entry| entry.name.starts_with(READING_PREFIX));
        let last_change = files.iter().map(|file| file.modified).chain(heartbeat).max().unwrap_or_default();
        Some(BackupDir {
            sequence: begun.as_ref().and(parse_sequence(name)),
            has_points: entries.iter().any(|entry| entry.name == POINTS),
            follows: begun.as_ref().and_then(|begun| begun.follows),
            is_encrypted,
            recipient: begun.as_ref().and_then(|begun| begun.recipient),
            time: begun.map_or(last_change, |begun| Duration::from_secs(begun.time)),
            files: files.len(),
            bytes,
            header,
            is_increment: files.iter().any(|file| Header::is_of_increment(&file.name)),
            verified,
            heartbeat,
            read_marks: read_marks.map(|entry| (entry.name.clone(), entry.modified)).collect(),
            ..dir
        })
    }

    /// Reads the directory at `path`, outside any survey of its series.
    pub fn read_at(repository: &Repository, path: &Path) -> Option<BackupDir> {
        let entry = DirEntry { name: path.file_name()?.to_str()?.into(), ..DirEntry::default() };
        BackupDir::read(repository, path.parent()?, &entry)
    }

    /// Reads the header of the backup whose first file is at `path`.
    fn read_header(&mut self, repository: &Repository, path: &Path, entries: &[DirEntry]) -> Option<Header> {
        let header = match Header::read(repository, path) {
            Err(error) if error.kind() == ErrorKind::NoKey => {
                self.is_for_other_key = repository.formats().has_identity();
                let plain = read_if_listed(repository, &path.with_file_name(HEADER_FILE), entries);
                plain.and_then(|header| header.ok_or(error).map(Some))
            }
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(None),
            header => header,
        };
        self.record_error(header)
    }

    fn record_error<T>(&mut self, read: Result<Option<T>>) -> Option<T> {
        read.unwrap_or_else(|error| {
            self.error.get_or_insert(error.context(format_args!("{} cannot be read", self.name)));
            None
        })
    }

    /// Returns the id of the backup's cluster, if any file shows it.
    pub fn cluster(&self) -> Option<u64> {
        let in_header = self.header.as_ref().and_then(|header| header.cluster);
        in_header
            .or(self.verified.as_ref().map(|verified| verified.cluster))
            .or(self.follows.map(|followed| followed.cluster))
    }

    /// Returns whether a run for `cluster` has made the directory, and no command is using it.
    pub fn may_be_pruned(&self, cluster: u64) -> bool {
        let is_ours = self.cluster().map_or(self.files == 0, |id| id == cluster) && !self.is_of_copy;
        is_ours && self.sequence.is_some() && !self.is_in_use
    }

    /// Returns whether this is an increment whose link cannot be read now, and `base` is old enough to be its base.
    fn may_need(&self, base: &BackupDir) -> bool {
        let is_older = match parse_sequence(&self.name) {
            Some(sequence) => base.sequence < Some(sequence),
            None => self.files == 0 || base.time <= self.time,
        };
        self.is_increment && self.header.is_none() && self.error.is_some() && is_older
    }

    /// Returns whether this backup may be an increment on `base`. A run that ended early has recorded no digest, so
    /// the name counts too.
    pub fn needs(&self, base: &BackupDir) -> bool {
        let link = self.header.as_ref().and_then(|header| header.since.as_ref());
        link.is_some_and(|link| self.builds_on(base) || Path::new(&link.folder).ends_with(&base.name))
            || self.may_need(base)
    }

    fn builds_on(&self, base: &BackupDir) -> bool {
        let link = self.header.as_ref().and_then(|header| header.since.as_ref());
        link.zip(base.verified.as_ref()).is_some_and(|(link, base)| link.digest == base.digest)
    }

    /// Returns whether a run has verified the backup, none has found it corrupt, and its files still have their number
    /// and size.
    fn is_intact(&self) -> bool {
        let is_unchanged = |verified: &Verified| {
            verified.files == self.files
                && (verified.bytes == self.bytes || self.is_reencrypted)
                && !verified.is_damaged
        };
        self.sequence.is_some() && self.header.is_some() && self.verified.as_ref().is_some_and(is_unchanged)
    }

    /// Returns this backup and those on which it builds, if all of them are among `dirs` and intact.
    pub fn intact_chain<'a>(&'a self, dirs: &'a [BackupDir]) -> Option<Vec<&'a BackupDir>> {
        let mut last = self;
        let mut chain = Vec::new();
        while last.is_intact() {
            chain.push(last);
            if !last.is_increment {
                return Some(chain);
            }
            let is_base = |base: &&BackupDir| base.sequence.is_some() && base.sequence < last.sequence;
            last = dirs.iter().filter(is_base).find(|base| last.builds_on(base))?;
        }
        None
    }

    /// Returns the full backup as the start of a chain of points, if points can build on it.
    pub fn as_root(&self) -> Option<Root> {
        let verified = self.verified.as_ref().filter(|_| self.is_intact())?;
        Some(Root { snapshot_id: verified.cut.as_ref()?.parse().ok()?, cluster: verified.cluster })
    }

    /// Returns whether the backup counts among the N that a run for `cluster` keeps.
    pub fn counts(&self, dirs: &[BackupDir], cluster: u64) -> bool {
        let is_consistent = self.verified.as_ref().is_some_and(|verified| verified.consistent);
        let can_open = |chain: Vec<&BackupDir>| chain.iter().all(|dir| !dir.is_for_other_key);
        is_consistent
            && self.cluster() == Some(cluster)
            && !self.is_of_copy
            && self.intact_chain(dirs).is_some_and(can_open)
    }

    /// Returns whether the backup is known to be encrypted for the keys with this hash, or to be plain for `None`.
    pub fn is_encrypted_for(&self, recipient: Option<u64>) -> bool {
        self.recipient == recipient && self.is_encrypted == recipient.is_some() && !self.is_reencrypted
    }
}

/// The directories of a series at one time.
#[derive(Default)]
pub(super) struct Survey {
    /// The directories that no run has made come first, and then the others in their sequence.
    pub dirs: Vec<BackupDir>,
    /// The names of the directories from which files were removed while they were read.
    pub vanishing: Vec<String>,
}

impl Survey {
    /// Reads all directories under `root`.
    pub fn all(repository: &Repository, root: &Path) -> Result<Survey> {
        let mut survey = Survey::default();
        // Only the superuser may read `lost+found` of a volume.
        for entry in repository.list(root)?.iter().filter(|entry| entry.is_dir && entry.name != "lost+found") {
            survey.add(BackupDir::read(repository, root, entry));
        }
        survey.dirs.sort_by_key(|dir| dir.sequence);
        Ok(survey)
    }

    /// Reads only the directories from the last full backup on which points can build. The cost does not depend on the
    /// age of the series.
    pub fn latest(repository: &Repository, root: &Path) -> Result<Survey> {
        let mut entries = repository.list(root)?;
        entries.retain(|entry| entry.is_dir && parse_sequence(&entry.name).is_some());
        entries.sort_by_key(|entry| parse_sequence(&entry.name));
        let mut survey = Survey::default();
        while survey.dirs.last().is_none_or(|dir| dir.as_root().is_none())
            && let Some(entry) = entries.pop()
        {
            survey.add(BackupDir::read(repository, root, &entry));
        }
        survey.dirs.reverse();
        survey.dirs.sort_by_key(|dir| dir.sequence);
        Ok(survey)
    }

    fn add(&mut self, dir: Option<BackupDir>) {
        match dir {
            Some(BackupDir { name, error: Some(error), .. }) if error.kind() == ErrorKind::NotFound => {
                self.vanishing.push(name);
            }
            dir => self.dirs.extend(dir),
        }
    }
}
