//! The small files beside those of a backup. A run of `ctl backup --keep` writes these into its folder:
//!
//! | file | written | meaning |
//! |---|---|---|
//! | `running` | first, and removed last | The run has not ended, if it is [held](Storages::is_held). |
//! | `begun.json` | before the backup | A run has made the folder. It has the folder's name, so a copy is not a run's. |
//! | `verified.json` | after the verification | The backup was sound, with these files. |
//!
//! Other commands may add these:
//!
//! | file | meaning |
//! |---|---|
//! | `header.json` | The cluster and the base of an encrypted backup, for a run that lacks the key. |
//! | `reading-*` | A command is reading the backup, if the file is held. |

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::storage::Storages;
use crate::backup::{Header, LOCK, Storage, is_made_by_backup};

pub(super) const RUNNING: &str = "running";
pub(super) const BEGUN: &str = "begun.json";
pub(super) const VERIFIED: &str = "verified.json";
pub(super) const HEADER: &str = "header.json";
/// The folder beside those of a series in which each `ctl backup --follow` holds a file.
pub(super) const FOLLOWING: &str = "following";
/// The start of the name of a [mark](super::marks).
pub(super) const READING: &str = "reading-";

/// Writes one of the small files, which appears whole or not at all.
pub(super) fn write_note(storages: &Storages, path: &Path, note: &impl Serialize) -> io::Result<()> {
    let mut file = storages.begin_file(&unfinished(path), path)?;
    file.append(&serde_json::to_vec(note)?)?;
    file.finish(path)
}

/// Writes [`HEADER`] into the `folder` of an encrypted backup that has no file yet.
pub(super) fn note_header(storages: &Storages, folder: &Path, header: &Header) -> io::Result<()> {
    let _lock = storages.lock_folder(&folder.join(LOCK), &is_made_by_backup)?;
    let path = folder.join(HEADER);
    if storages.names(folder)?.iter().any(|name| name == HEADER) {
        storages.remove_file(&path)?;
    }
    write_note(storages, &path, header)
}

/// The name of a small file until it is complete.
pub(super) fn unfinished(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}
