//! The files of a backup. Each file holds the rows of one shard in the [`matrixkv_client::row_format`]. The first line
//! names the key range, and the last line has the row count and a checksum. Comments record the cluster, the consistent
//! snapshot, the TTLs and their stamp. The last file also holds the users and settings, so that a copy of the keys
//! cannot lose them unnoticed.
//!
//! A file gets its final name only when it is complete, and its range begins where that of the previous file ends. The
//! files of a directory are therefore always a prefix of a backup. The backup is complete if the last range extends to
//! the end of all keys.
//!
//! The files of an increment hold the [changes](super::changes) since a base backup, which they identify by a digest of
//! its files. An increment's files have a different extension and an extra first line, so that an older release neither
//! takes them for a backup nor loads one of them.

use std::path::{Path, PathBuf};

use matrixkv_base::wire::ConsistentSnapshotId;
use matrixkv_client::{api::export::Metadata, row_format::FILE_HEADER_LINE};
use matrixkv_env::Lock;
use matrixkv_etcd::rows::RESERVED_RANGE_START;
use serde::{Deserialize, Serialize};

use super::{outline::Outline, pairs::STAMP};
use crate::{BackupSize, Error, ErrorKind, Repository, Result, copy::SHARDS_AT_ONCE, storage::Hold};

/// The prefix of the last line.
pub(crate) const LAST_LINE: &str = "# end";
/// The prefix of the cluster id. Early releases wrote no comments between the first line and the last.
pub(super) const CLUSTER: &str = "# cluster ";
/// The prefix of the id of the consistent snapshot from which the rows were read.
pub(super) const SNAPSHOT_ID: &str = "# cut ";
/// The prefix of the [`Metadata`], as JSON.
pub(crate) const METADATA: &str = "# metadata ";
/// Marks a backup of an early release whose cluster exported no TTLs.
const UNTIMED: &str = "# without lifetimes";
/// Marks a backup of an early release whose cluster had users, but did not export them.
pub(super) const PROTECTED: &str = "# protected";
/// The prefix of the number of etcd rows in the file's range. These rows sort after all others.
pub(super) const ETCD_ROWS: &str = "# etcd rows ";
/// Marks a backup that omits the range which its cluster has reserved for the etcd layer.
pub(super) const WITHOUT_ETCD: &str = "# without etcd";

/// The first line of each file of an increment.
pub const INCREMENT: &str = "# matrixkv increment";
/// The prefix of a [`Link`], as JSON.
pub(crate) const SINCE: &str = "# since ";
/// The prefix of the number of keys in the range of an increment's file, including unchanged keys.
pub(super) const KEYS: &str = "# keys ";

const EXTENSION: &str = ".rows";
pub(super) const EXTENSION_OF_INCREMENT: &str = ".changes";
/// The file that is locked while a backup is written into its directory.
pub const LOCK: &str = "lock";

/// Returns the temporary name of a file that is being written. Slot 0 is for the next file, and the other slots are for
/// shards that are [copied ahead](crate::copy).
pub(super) fn unfinished(slot: usize) -> String {
    if slot == 0 { "unfinished".into() } else { format!("unfinished-{slot}") }
}

pub(super) fn is_unfinished(name: &str) -> bool {
    (0..=SHARDS_AT_ONCE).any(|slot| name == unfinished(slot))
}

/// A reference from an increment to its base backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Link {
    /// See [`Backup::digest()`].
    pub digest: u64,
    /// The directory of the base when the increment was made. The field name is part of the stored format.
    pub folder: String,
}

/// A backup, as described by the complete files in its directory.
pub struct Backup {
    pub(crate) repository: Repository,
    pub(crate) dir: PathBuf,
    pub(crate) files: Vec<PathBuf>,
    /// The escaped first key of each file.
    pub(crate) starts: Vec<String>,
    /// The size of each file.
    pub(crate) sizes: Vec<u64>,
    /// A hash of the files that were read. An increment's files contain the digest of its base, so the hash covers the
    /// whole chain.
    pub(crate) digest: u64,
    /// The link to the base, if this backup is an increment.
    pub(crate) since: Option<Link>,
    /// The backups on which an increment builds, starting with the full backup. The list is empty until the chain is
    /// opened.
    pub(crate) earlier: Vec<Backup>,
    /// The escaped end of the last file's range, where the next file begins. An empty end means the end of all keys.
    pub(crate) end: String,
    /// The number of keys. An increment also counts unchanged keys.
    pub rows: usize,
    /// The number of `rows` that belong to the etcd layer, including the row that reserves its range.
    pub(crate) etcd_rows: usize,
    pub(crate) lacks_etcd_rows: bool,
    /// The total size of this backup's own files, without its bases.
    pub bytes: u64,
    pub(crate) cluster: Option<u64>,
    /// The id of the consistent snapshot, if all files were read from the same one.
    pub(crate) snapshot_id: Option<String>,
    /// The highest [stamp](crate::Entry::stamp) among the files.
    pub(crate) stamp: Option<u64>,
    pub(crate) metadata: Option<Metadata>,
    /// Whether the cluster has users that the backup lacks.
    pub(crate) lacks_users: bool,
    lacks_ttls: bool,
    /// The marks that prevent pruning of this backup while it is read.
    pub(crate) read_marks: Vec<Hold>,
}

/// Creates `dir` if it is missing, and locks it. Two concurrent backups would otherwise write to the same file.
pub(crate) fn lock(repository: &Repository, dir: &Path) -> Result<Box<dyn Lock>> {
    repository.lock(&dir.join(LOCK), &is_made_by_backup).map_err(|error| match error.kind() {
        ErrorKind::Locked => error.with_message(format_args!("another backup into {} is under way", dir.display())),
        _ => error,
    })
}

/// Returns whether `name` is the name of a complete backup file.
pub fn is_file_of_backup(name: &str) -> bool {
    extension_of(name).is_some()
}

/// Returns whether a backup may create a file with this name in its directory.
pub fn is_made_by_backup(name: &str) -> bool {
    is_file_of_backup(name) || name == LOCK || is_unfinished(name)
}

/// Returns the extension of a backup file, or `None` for any other file.
fn extension_of(name: &str) -> Option<&'static str> {
    let fits = |extension: &&str| name.strip_suffix(extension).is_some_and(|stem| stem.parse::<u64>().is_ok());
    [EXTENSION, EXTENSION_OF_INCREMENT].into_iter().find(fits)
}

pub(super) fn corrupt_file(path: &Path) -> Error {
    Error::corrupt(format_args!("{} is damaged, or does not follow the file before it", path.display()))
}

/// The advice for a backup that was once complete. Copying the lost files again would capture a later state, which no
/// existing increment would match.
const PUT_BACK: &str = "put it back from a copy";

impl Backup {
    pub(super) fn empty(repository: &Repository, dir: &Path) -> Backup {
        Backup {
            repository: repository.clone(),
            dir: dir.into(),
            files: Vec::new(),
            starts: Vec::new(),
            sizes: Vec::new(),
            digest: 0,
            since: None,
            earlier: Vec::new(),
            end: String::new(),
            rows: 0,
            etcd_rows: 0,
            lacks_etcd_rows: false,
            bytes: 0,
            cluster: None,
            snapshot_id: None,
            stamp: None,
            metadata: None,
            lacks_users: false,
            lacks_ttls: false,
            read_marks: Vec::new(),
        }
    }

    /// Opens the complete backup in `dir` without its bases. An error names the corrupt or missing file.
    pub(super) fn open_alone(repository: &Repository, dir: &Path) -> Result<Backup> {
        Backup::open_whole(repository, dir, |backup| {
            let since = backup.since.as_ref().map_or_else(String::new, |link| format!(" --since {}", link.folder));
            format!("; or if the backup was interrupted, `ctl backup {}{since}` completes it", backup.dir.display())
        })
    }

    /// Opens the base of an increment, like [`Self::open_alone`]. A base was complete once, so the error does not
    /// suggest resuming it.
    pub(super) fn open_link(repository: &Repository, dir: &Path) -> Result<Backup> {
        Backup::open_whole(repository, dir, |_| String::new())
    }

    fn open_whole(repository: &Repository, dir: &Path, other_remedy: impl Fn(&Backup) -> String) -> Result<Backup> {
        let backup = Backup::read_files(repository, dir, PUT_BACK)?;
        let shown = backup.dir.display().to_string();
        let next = backup.next_path(backup.extension());
        match backup.files.len() {
            _ if backup.is_complete() => Ok(backup),
            0 => Err(Error::new(ErrorKind::NotFound, format_args!("{shown} has no backup"))),
            _ => Err(Error::new(
                ErrorKind::NotFound,
                format_args!(
                    "the backup in {shown} is not complete: {} is missing; {PUT_BACK}{}",
                    next.display(),
                    other_remedy(&backup)
                ),
            )),
        }
    }

    /// Reads the files that `dir` has so far, in order to resume the backup.
    pub(crate) fn begun(repository: &Repository, dir: &Path) -> Result<Backup> {
        Backup::read_files(repository, dir, "put it back, or remove it and all after it")
    }

    /// Reads and validates the files in `dir`. `remedy` is appended to the error for a missing or corrupt file.
    fn read_files(repository: &Repository, dir: &Path, remedy: &str) -> Result<Backup> {
        let mut backup = Backup::empty(repository, dir);
        let names = repository.names(dir)?;
        let parts: Vec<_> = names.iter().filter_map(|name| Some((name, extension_of(name)?))).collect();
        if parts.iter().any(|(_, extension)| *extension != parts[0].1) {
            let message = format!("{} has files of a full backup and of an increment; keep them apart", dir.display());
            return Err(Error::refused(message));
        }
        for (name, extension) in parts {
            let path = dir.join(name);
            let expected = backup.next_path(extension);
            if path > expected && !backup.is_complete() {
                let message = format!("{} is missing before {}; {remedy}", expected.display(), path.display());
                return Err(Error::new(ErrorKind::NotFound, message));
            }
            let is_next = path == expected && !backup.is_complete();
            let outline = Outline::read(repository, &path, backup.digest)?;
            if !is_next || outline.and_then(|outline| backup.add(outline)).is_none() || backup.extension() != extension
            {
                return Err(Error::corrupt(format_args!("{}; {remedy}", corrupt_file(&path))));
            }
            backup.files.push(path);
        }
        Ok(backup)
    }

    /// Returns the directories of the chain that ends in this backup, starting with the full backup.
    pub fn dirs(&self) -> Vec<&Path> {
        self.earlier.iter().chain([self]).map(|backup| backup.dir.as_path()).collect()
    }

    /// Returns the cluster id. Early releases do not record it.
    pub fn cluster(&self) -> Option<u64> {
        self.cluster
    }

    /// Returns the hash by which an increment identifies this backup. The hash is valid only for a backup that was
    /// opened from storage.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the number of files, one for each shard.
    pub fn shards(&self) -> usize {
        self.files.len()
    }

    /// Returns the id of the consistent snapshot, if all files were read from the same one.
    pub fn snapshot_id(&self) -> Option<ConsistentSnapshotId> {
        self.snapshot_id.as_ref()?.parse().ok()
    }

    /// Makes a restore give each key the TTL that it had left in the backup, regardless of the backup's age.
    pub fn keep_ttls(&mut self) {
        self.stamp = None;
    }

    /// Returns whether all files were read from the same consistent snapshot.
    pub fn is_consistent(&self) -> bool {
        self.snapshot_id.is_some()
    }

    /// Returns the number of keys, excluding the rows of the etcd layer.
    pub fn keys(&self) -> usize {
        self.rows - self.etcd_rows
    }

    /// Returns what the backup contains.
    pub fn size(&self) -> BackupSize {
        BackupSize { keys: self.keys(), shards: self.shards(), bytes: self.bytes, is_consistent: self.is_consistent() }
    }

    /// Returns the exclusive end of the keys outside the etcd layer. An empty end means the end of all keys.
    pub(crate) fn end_of_keys(&self) -> &'static [u8] {
        if self.etcd_rows > 0 { RESERVED_RANGE_START } else { &[] }
    }

    /// Returns whether the backup has etcd keyspaces that can be restored.
    pub fn has_keyspaces(&self) -> bool {
        self.etcd_rows > 1 && self.is_consistent()
    }

    /// Returns a warning for each part of the cluster that the backup lacks, or has in an outdated state.
    pub fn gaps(&self) -> Vec<&'static str> {
        let gaps = [
            (
                !self.is_consistent(),
                "the backup is per shard: each file shows a moment of its own, and may have a part of a transaction",
            ),
            (
                self.lacks_etcd_rows || self.etcd_rows > 0 && !self.is_consistent(),
                "the backup leaves out the keyspaces of etcd's API, since only a backup of one moment keeps them whole",
            ),
            (self.lacks_ttls, "the backup lacks lifetimes, since an older build took part: those keys will stay"),
            (
                self.metadata.is_none(),
                "the backup has no settings and no users, since an older build took part: a cluster without users of its own is \
                 open to every client",
            ),
            (
                self.metadata.as_ref().is_some_and(|metadata| !metadata.fresh),
                "Prophet did not answer during the backup: users and settings are those that a node heard last",
            ),
        ];
        gaps.into_iter().filter_map(|(is_there, gap)| is_there.then_some(gap)).collect()
    }

    /// Returns a placeholder for this backup as it will be once its files reach the escaped key `end`. The placeholder
    /// serves only to start a writer at that key.
    pub(crate) fn continued_to(&self, end: String) -> Backup {
        Backup { since: self.since.clone(), end, ..Backup::empty(&self.repository, &self.dir) }
    }

    /// Returns an increment on this backup whose only file is a sorted run of [folded points](crate::points).
    pub(crate) fn run_on(&self, scratch: &Repository, path: PathBuf) -> Backup {
        Backup {
            files: vec![path],
            starts: vec![String::new()],
            since: Some(Link { digest: self.digest, folder: self.dir.to_string_lossy().into_owned() }),
            cluster: self.cluster,
            snapshot_id: self.snapshot_id.clone(),
            ..Backup::empty(scratch, &self.dir)
        }
    }

    /// Attaches the chain of `base` to this new increment, so that its rows can be read without validating the chain's
    /// files again.
    pub(crate) fn attach_to(&mut self, base: &Backup) {
        let link = |backup: &Backup| Backup {
            files: backup.files.clone(),
            starts: backup.starts.clone(),
            sizes: backup.sizes.clone(),
            since: backup.since.clone(),
            ..Backup::empty(&backup.repository, &backup.dir)
        };
        self.earlier = base.earlier.iter().chain([base]).map(link).collect();
    }

    pub(crate) fn is_complete(&self) -> bool {
        !self.files.is_empty() && self.end.is_empty()
    }

    /// Removes the files in reverse order, so that a crash leaves a valid prefix of the backup.
    pub(crate) fn discard(&mut self) -> Result<()> {
        // On storage without locks, another backup may have continued these files and reported them as complete.
        if self.repository.names(&self.dir)?.iter().filter(|name| is_file_of_backup(name)).count() > self.files.len() {
            return Err(Error::refused(format_args!("another backup into {} has added files", self.dir.display())));
        }
        for path in self.files.iter().rev() {
            self.repository.remove(path)?;
        }
        *self =
            Backup { cluster: self.cluster, since: self.since.clone(), ..Backup::empty(&self.repository, &self.dir) };
        Ok(())
    }

    /// Records the snapshot of the next file. The backup stays consistent only if all files have the same snapshot.
    pub(super) fn add_snapshot_id(&mut self, snapshot_id: Option<&str>) {
        self.snapshot_id = snapshot_id
            .filter(|_| self.files.is_empty() || self.snapshot_id.as_deref() == snapshot_id)
            .map(String::from);
    }

    pub(super) fn extension(&self) -> &'static str {
        if self.since.is_some() { EXTENSION_OF_INCREMENT } else { EXTENSION }
    }

    pub(super) fn next_path(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{:06}{extension}", self.files.len() + 1))
    }

    /// Adds the next file. Returns `None` if the file is corrupt or does not follow the previous one.
    fn add(&mut self, file: Outline) -> Option<()> {
        let (rows, sum) = file.last.trim_end().strip_prefix(LAST_LINE)?.trim_start().split_once(' ')?;
        let of_increment = file.comments.strip_prefix(INCREMENT).and_then(|rest| rest.strip_prefix('\n'));
        let range = format!("{FILE_HEADER_LINE}\t{}\t", self.end);
        let (end, comments) = of_increment.unwrap_or(&file.comments).strip_prefix(&range)?.split_once('\n')?;
        let after = |start: &str| comments.lines().find_map(|line| line.strip_prefix(start));
        let cluster = after(CLUSTER).and_then(|id| id.parse().ok());
        let is_valid = sum == format!("{:08x}", file.sum.finalize()) && rows == file.rows.to_string();
        self.metadata = after(METADATA).map(serde_json::from_str).transpose().ok()?;
        self.lacks_users = after(PROTECTED).is_some();
        self.lacks_ttls |= cluster.is_none() || after(UNTIMED).is_some();
        self.lacks_etcd_rows = after(WITHOUT_ETCD).is_some();
        self.etcd_rows += after(ETCD_ROWS).map_or(Ok(0), str::parse).ok()?;
        self.add_snapshot_id(after(SNAPSHOT_ID));
        self.stamp = self.stamp.max(after(STAMP).map(str::parse).transpose().ok()?);
        self.rows += after(KEYS).map_or(Ok(file.rows), str::parse).ok()?;
        self.starts.push(std::mem::replace(&mut self.end, end.to_owned()));
        self.sizes.push(file.bytes);
        self.bytes += file.bytes;
        // The digest excludes the last line, because a copy of the file that has lost its final newline is still valid.
        self.digest = file.digest.digest();
        let since: Option<Link> = after(SINCE).map(serde_json::from_str).transpose().ok()?;
        let digest = |link: &Option<Link>| link.as_ref().map(|link| link.digest);
        let is_same_link = digest(&self.since) == digest(&since) || self.files.is_empty();
        self.since = since;
        let is_same_cluster = std::mem::replace(&mut self.cluster, cluster) == cluster || self.files.is_empty();
        let is_valid = is_valid && self.etcd_rows <= self.rows;
        (is_valid && is_same_cluster && is_same_link && of_increment.is_some() == self.since.is_some()).then_some(())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test writes a real file")]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Formats, storage::temporary_repository};

    #[test]
    fn files_show_one_moment_only_if_all_name_one_cut() {
        let (dir, repository) = temporary_repository(Formats::default());
        let is_one = |snapshot_ids: &[Option<&str>]| {
            let mut backup = Backup::empty(&repository, dir.path());
            for snapshot_id in snapshot_ids {
                backup.add_snapshot_id(*snapshot_id);
                backup.files.push(PathBuf::new());
            }
            backup.is_consistent()
        };
        let a = Some("a");
        let b = Some("b");
        assert!(is_one(&[a, a, a]));
        assert!(
            ![[a, b, b], [a, b, a], [None, a, a], [a, None, a], [a, a, None]]
                .iter()
                .any(|snapshot_ids| is_one(snapshot_ids))
        );
    }

    #[test]
    fn a_file_of_an_older_build_is_read() {
        let rows = "# matrixkv rows\t\t\na\t1\n";
        let text = format!("{rows}# end 1 {:08x}\n", crc32fast::hash(rows.as_bytes()));
        let (dir, repository) = temporary_repository(Formats::default());
        fs::write(dir.path().join("000001.rows"), text).unwrap();
        let backup = Backup::open(&repository, dir.path()).unwrap();
        assert_eq!((backup.rows, backup.cluster, backup.gaps().len()), (1, None, 3));
    }
}
