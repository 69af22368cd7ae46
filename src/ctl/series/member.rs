//! The folders of a series, as their listings and their [small files](crate::sidecars) show them.

use std::{
    io::{self, ErrorKind},
    path::Path,
    time::Duration,
};

use matrixkv_backup::{Header, Storage, is_file_of_backup, points::POINTS};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::origin::Origin;
use crate::{
    dated::parse_sequence,
    sidecars::{BEGUN_FILE, HEADER_FILE, READING_PREFIX, RUNNING_FILE, VERIFIED_FILE},
    storage::{Entry, NO_KEY, Storages},
};

/// Bytes that are read of these files.
const NOTE_BYTES_MAX: usize = 4096;

/// The contents of [`BEGUN_FILE`].
#[derive(Serialize, Deserialize)]
pub(super) struct Begun {
    pub name: String,
    /// Seconds since 1970. They are only shown.
    pub time: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<Followed>,
    /// A hash of the public key for which the backup is encrypted. Releases before 0.2.0 do not note it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipient: Option<u64>,
}

/// The points of a continuous backup in one folder. They stay there even if its full backup fails.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Followed {
    pub cluster: u64,
    /// A hash of the public key for which they are encrypted.
    pub recipient: Option<u64>,
}

/// The contents of [`VERIFIED_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Verified {
    pub cluster: u64,
    /// The hash by which an increment names this backup.
    pub digest: u64,
    pub files: usize,
    pub bytes: u64,
    pub keys: usize,
    pub consistent: bool,
    /// Whether a later run has found wrong bytes in it or its chain, or missed a file.
    #[serde(default)]
    pub is_damaged: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The cut, if points build on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<String>,
}

/// A folder with a backup, or with the beginning of one.
#[derive(Clone, Debug, Default)]
pub(super) struct Member {
    pub name: String,
    /// Its place in the series; `None` unless a run has made it.
    pub sequence: Option<u64>,
    /// The start of its run, or else the last change of its files, as time since 1970.
    pub time: Duration,
    /// The number and the bytes of the backup's files that are there now.
    pub files: usize,
    pub bytes: u64,
    /// `None` if it has no file, or the first one is damaged or cannot be read.
    pub header: Option<Header>,
    /// Also true if its folder cannot be listed, and may have an increment.
    pub is_increment: bool,
    pub verified: Option<Verified>,
    /// Whether its files are encrypted.
    pub is_encrypted: bool,
    /// See [`Begun::recipient`].
    pub recipient: Option<u64>,
    /// Whether the command has an `--identity` that does not open it.
    pub is_for_other_key: bool,
    /// Whether it has a folder with points.
    pub has_points: bool,
    /// `None` unless a continuous backup has made it.
    pub follows: Option<Followed>,
    /// The last change of its file [`RUNNING_FILE`], if it has that.
    pub heartbeat: Option<Duration>,
    /// The files by which other commands may hold it, each with its last change.
    pub marks: Vec<(String, Duration)>,
    /// The first error that its folder or its files have given.
    pub error: Option<(ErrorKind, String)>,
    /// Whether one of its marks is held. Only a run finds that out.
    pub is_in_use: bool,
    /// Whether a [copy](super::origin) of the run's cluster has made it. Only a run finds that out.
    pub is_of_copy: bool,
}

/// `None` if `entries` lack the file.
fn read_note<T: DeserializeOwned>(storages: &Storages, path: &Path, entries: &[Entry]) -> io::Result<Option<T>> {
    if !entries.iter().any(|entry| path.ends_with(&entry.name)) {
        return Ok(None);
    }
    let note = serde_json::from_slice(&storages.read_piece(path, 0, NOTE_BYTES_MAX)?);
    note.map(Some).map_err(|_| io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display())))
}

impl Member {
    /// `None` if the folder has nothing of a backup.
    pub fn read(storages: &Storages, root: &Path, name: &str) -> Option<Member> {
        let folder = root.join(name);
        let mut member = Member { name: name.into(), ..Member::default() };
        let Some(entries) = member.or_note(storages.entries(&folder).map(Some)) else {
            // These errors last, as for the folder of another user, so waiting for their end would stop all pruning.
            let is_foreign =
                matches!(member.error, Some((ErrorKind::PermissionDenied | ErrorKind::InvalidFilename, _)))
                    || storages.is_link(&folder);
            member.is_increment = !is_foreign || parse_sequence(name).is_some();
            return Some(member);
        };
        let files = Vec::from_iter(entries.iter().filter(|entry| is_file_of_backup(&entry.name)));
        let begun = member.or_note(read_note::<Begun>(storages, &folder.join(BEGUN_FILE), &entries));
        // A link leads to a backup that its owner has moved away to keep it.
        let begun = begun.filter(|begun| begun.name == name && !storages.is_link(&folder));
        let heartbeat = entries.iter().find(|entry| entry.name == RUNNING_FILE).map(|entry| entry.modified);
        if files.is_empty() && begun.is_none() && heartbeat.is_none() {
            return None;
        }
        let header = files.first().and_then(|first| member.read_header(storages, &folder.join(&first.name), &entries));
        let verified = member.or_note(read_note(storages, &folder.join(VERIFIED_FILE), &entries));
        let marks = entries.iter().filter(|entry| entry.name.starts_with(READING_PREFIX));
        let marks = marks.map(|entry| (entry.name.clone(), entry.modified)).collect();
        let last_change = files.iter().map(|file| file.modified).chain(heartbeat).max().unwrap_or_default();
        Some(Member {
            sequence: begun.as_ref().and(parse_sequence(name)),
            has_points: entries.iter().any(|entry| entry.name == POINTS),
            follows: begun.as_ref().and_then(|begun| begun.follows),
            is_encrypted: entries.iter().any(|entry| entry.name == HEADER_FILE),
            recipient: begun.as_ref().and_then(|begun| begun.recipient),
            time: begun.map_or(last_change, |begun| Duration::from_secs(begun.time)),
            files: files.len(),
            bytes: files.iter().map(|file| file.bytes).sum(),
            header,
            is_increment: files.iter().any(|file| Header::is_of_increment(&file.name)),
            verified,
            heartbeat,
            marks,
            ..member
        })
    }

    /// The header of the backup whose first file is at `path`; `None` if that is damaged or cannot be read.
    fn read_header(&mut self, storages: &Storages, path: &Path, entries: &[Entry]) -> Option<Header> {
        let read = match Header::read(storages, path) {
            Err(error) if error.kind() == NO_KEY => {
                self.is_for_other_key = storages.has_identity();
                read_note(storages, &path.with_file_name(HEADER_FILE), entries)
                    .and_then(|note| note.ok_or(error).map(Some))
            }
            Err(error) if error.kind() == ErrorKind::InvalidData => Ok(None),
            read => read,
        };
        self.or_note(read)
    }

    fn or_note<T>(&mut self, read: io::Result<Option<T>>) -> Option<T> {
        read.map_err(|error| _ = self.error.get_or_insert((error.kind(), error.to_string()))).ok().flatten()
    }

    /// A sentence about its [`Self::error`].
    pub fn why_unreadable(&self) -> Option<String> {
        self.error.as_ref().map(|(_, why)| format!("{} cannot be read: {why}", self.name))
    }

    /// `None` if nothing shows it.
    pub fn cluster(&self) -> Option<u64> {
        let named = self.header.as_ref().and_then(|header| header.cluster);
        named
            .or(self.verified.as_ref().map(|verified| verified.cluster))
            .or(self.follows.map(|followed| followed.cluster))
    }

    /// Whether a run of this `cluster` has made it, and no command is using it.
    pub fn may_be_pruned(&self, cluster: u64) -> bool {
        let is_ours = self.cluster().map_or(self.files == 0, |of| of == cluster) && !self.is_of_copy;
        is_ours && self.sequence.is_some() && !self.is_in_use
    }

    /// Whether it is an increment whose base cannot be read now, and `base` is old enough to be that.
    fn may_need(&self, base: &Member) -> bool {
        let is_older = match parse_sequence(&self.name) {
            Some(sequence) => base.sequence < Some(sequence),
            None => self.files == 0 || base.time <= self.time,
        };
        self.is_increment && self.header.is_none() && self.error.is_some() && is_older
    }

    /// Whether this backup may be an increment on `base`. A run that ended early has noted no digest, so the name
    /// counts too.
    pub fn needs(&self, base: &Member) -> bool {
        let link = self.header.as_ref().and_then(|header| header.since.as_ref());
        link.is_some_and(|link| self.builds_on(base) || Path::new(&link.folder).ends_with(&base.name))
            || self.may_need(base)
    }

    fn builds_on(&self, base: &Member) -> bool {
        let link = self.header.as_ref().and_then(|header| header.since.as_ref());
        link.zip(base.verified.as_ref()).is_some_and(|(link, base)| link.digest == base.digest)
    }

    /// Whether a run has verified it, none has found it damaged, and its files still have their number and size.
    fn has_its_files(&self) -> bool {
        let is_same =
            |verified: &Verified| (verified.files, verified.bytes) == (self.files, self.bytes) && !verified.is_damaged;
        self.sequence.is_some() && self.header.is_some() && self.verified.as_ref().is_some_and(is_same)
    }

    /// This backup and those on which it builds, if all of them are among `members` and have their files.
    pub fn whole_chain<'a>(&'a self, members: &'a [Member]) -> Option<Vec<&'a Member>> {
        let mut last = self;
        let mut chain = Vec::new();
        while last.has_its_files() {
            chain.push(last);
            if !last.is_increment {
                return Some(chain);
            }
            last = members
                .iter()
                .find(|base| base.sequence < last.sequence && last.builds_on(base) && base.sequence.is_some())?;
        }
        None
    }

    /// Whether it is one of the N backups that a run of this `cluster` may keep.
    pub fn counts(&self, members: &[Member], cluster: u64) -> bool {
        let is_consistent = self.verified.as_ref().is_some_and(|verified| verified.consistent);
        let can_open = |chain: Vec<&Member>| chain.iter().all(|member| !member.is_for_other_key);
        is_consistent
            && self.cluster() == Some(cluster)
            && !self.is_of_copy
            && self.whole_chain(members).is_some_and(can_open)
    }

    /// Whether it is known to be encrypted for `recipient`, or to be plain if that is `None`.
    pub fn is_for(&self, recipient: Option<u64>) -> bool {
        self.recipient == recipient && self.is_encrypted == recipient.is_some()
    }
}

/// The folders of a series at one time.
pub(super) struct Survey {
    /// Those that no run has made come first, and then the others in their sequence.
    pub members: Vec<Member>,
    /// Whether files were removed while they were read.
    pub has_met_removal: bool,
}

impl Survey {
    pub fn of(storages: &Storages, root: &Path) -> io::Result<Survey> {
        let mut survey = Survey { members: Vec::new(), has_met_removal: false };
        // Only root may read that folder of a volume.
        for entry in storages.entries(root)?.iter().filter(|entry| entry.is_folder && entry.name != "lost+found") {
            match Member::read(storages, root, &entry.name) {
                Some(Member { error: Some((ErrorKind::NotFound, _)), .. }) => survey.has_met_removal = true,
                member => survey.members.extend(member),
            }
        }
        survey.members.sort_by_key(|member| member.sequence);
        Ok(survey)
    }
}
