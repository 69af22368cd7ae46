//! The folders of a series, as their listings and their small files show them. Beside the files of its backup, a run
//! writes these into its folder:
//!
//! | file | written | meaning |
//! |---|---|---|
//! | `running` | first, and removed last | The run has not ended, if it is [held](Storages::is_held). |
//! | `begun.json` | before the backup | A run has made the folder. It has the folder's name, so a copy is not a run's. |
//! | `verified.json` | after the verification | The backup was sound, with these files. |

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    backup::{Header, Storage, is_file_of_backup},
    cli::ctl::{
        dated::sequence_in,
        storage::{Entry, Storages},
    },
};

pub(super) const RUNNING: &str = "running";
pub(super) const BEGUN: &str = "begun.json";
pub(super) const VERIFIED: &str = "verified.json";
/// Bytes that are read of these files.
const NOTE_BYTES_MAX: usize = 4096;

/// The contents of [`BEGUN`].
#[derive(Serialize, Deserialize)]
pub(super) struct Begun {
    pub name: String,
    /// Seconds since 1970. They are only shown.
    pub time: u64,
}

/// The contents of [`VERIFIED`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Verified {
    pub cluster: u64,
    /// The hash by which an increment names this backup.
    pub digest: u64,
    pub files: usize,
    pub bytes: u64,
    pub keys: usize,
    pub consistent: bool,
    /// Whether a later run could not read it or its chain.
    #[serde(default)]
    pub is_damaged: bool,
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
    /// `None` if it has no file, or the first one is damaged.
    pub header: Option<Header>,
    pub is_increment: bool,
    pub verified: Option<Verified>,
    /// The last change of its file [`RUNNING`], if it has that.
    pub heartbeat: Option<Duration>,
}

/// Writes one of the small files, which appears whole or not at all.
pub(super) fn write_note(storages: &Storages, path: &Path, note: &impl Serialize) -> io::Result<()> {
    let mut file = storages.begin_file(&unfinished(path), path)?;
    file.append(&serde_json::to_vec(note)?)?;
    file.finish(path)
}

/// The name of a small file until it is complete.
pub(super) fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// `None` if `entries` lack the file, or it is damaged.
fn read_note<T: DeserializeOwned>(storages: &Storages, path: &Path, entries: &[Entry]) -> io::Result<Option<T>> {
    if !entries.iter().any(|entry| path.ends_with(&entry.name)) {
        return Ok(None);
    }
    Ok(serde_json::from_slice(&storages.read_piece(path, 0, NOTE_BYTES_MAX)?).ok())
}

impl Member {
    /// `None` if the folder has nothing of a backup.
    fn read(storages: &Storages, root: &Path, name: &str) -> io::Result<Option<Member>> {
        let folder = root.join(name);
        let entries = storages.entries(&folder)?;
        let files = Vec::from_iter(entries.iter().filter(|entry| is_file_of_backup(&entry.name)));
        let begun = read_note::<Begun>(storages, &folder.join(BEGUN), &entries)?;
        // A link leads to a backup that its owner has moved away to keep it.
        let begun = begun.filter(|begun| begun.name == name && !storages.is_link(&folder));
        let heartbeat = entries.iter().find(|entry| entry.name == RUNNING).map(|entry| entry.modified);
        if files.is_empty() && begun.is_none() && heartbeat.is_none() {
            return Ok(None);
        }
        let header = files.first().map(|first| Header::read(storages, &folder.join(&first.name))).transpose()?;
        let last_change = files.iter().map(|file| file.modified).chain(heartbeat).max().unwrap_or_default();
        Ok(Some(Member {
            name: name.into(),
            sequence: begun.as_ref().and(sequence_in(name)),
            time: begun.map_or(last_change, |begun| Duration::from_secs(begun.time)),
            files: files.len(),
            bytes: files.iter().map(|file| file.bytes).sum(),
            header: header.flatten(),
            is_increment: files.iter().any(|file| Header::is_of_increment(&file.name)),
            verified: read_note(storages, &folder.join(VERIFIED), &entries)?,
            heartbeat,
        }))
    }

    /// `None` if nothing shows it.
    pub fn cluster(&self) -> Option<u64> {
        match &self.header {
            Some(header) => header.cluster,
            None => self.verified.as_ref().map(|verified| verified.cluster),
        }
    }

    /// Whether this backup is an increment on `base`. A run that ended early has noted no digest, so the name counts too.
    pub fn needs(&self, base: &Member) -> bool {
        let link = self.header.as_ref().and_then(|header| header.since.as_ref());
        link.is_some_and(|link| self.builds_on(base) || Path::new(&link.folder).ends_with(&base.name))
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

    /// The number of increments in its chain, if all backups of that are among `members` and have their files.
    pub fn whole_chain(&self, members: &[Member]) -> Option<usize> {
        let mut last = self;
        let mut increments = 0;
        while last.has_its_files() {
            if !last.is_increment {
                return Some(increments);
            }
            last = members
                .iter()
                .find(|base| base.sequence < last.sequence && last.builds_on(base) && base.sequence.is_some())?;
            increments += 1;
        }
        None
    }

    /// Whether it is one of the N backups that a run of this `cluster` may keep.
    pub fn counts(&self, members: &[Member], cluster: u64) -> bool {
        let is_consistent = self.verified.as_ref().is_some_and(|verified| verified.consistent);
        is_consistent && self.cluster() == Some(cluster) && self.whole_chain(members).is_some()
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
                Ok(member) => survey.members.extend(member),
                Err(error) if error.kind() == ErrorKind::NotFound => survey.has_met_removal = true,
                Err(error) => return Err(error),
            }
        }
        survey.members.sort_by_key(|member| member.sequence);
        Ok(survey)
    }
}
