//! The small metadata files that are stored next to a backup's data. A run of `ctl backup --keep` writes these into its
//! directory:
//!
//! | file | written | meaning |
//! |---|---|---|
//! | `running` | first, and removed last | The run is in progress, as long as the file is [held](Storages::is_held). |
//! | `begun.json` | before the backup | A run created the directory. Records its name, so that a copy does not count. |
//! | `verified.json` | after the verification | The backup passed verification with the listed files. |
//!
//! Other commands may add these:
//!
//! | file | meaning |
//! |---|---|
//! | `header.json` | The cluster and base backup of an encrypted backup, for a run that lacks the key. |
//! | `reading-*` | A command is reading the backup, as long as the file is held. |

use std::{
    io,
    path::{Path, PathBuf},
};

use matrixkv_backup::{Header, LOCK, Storage, is_made_by_backup};
use serde::Serialize;

use super::storage::Storages;

pub(super) const RUNNING_FILE: &str = "running";
pub(super) const BEGUN_FILE: &str = "begun.json";
pub(super) const VERIFIED_FILE: &str = "verified.json";
pub(super) const HEADER_FILE: &str = "header.json";
/// The directory, next to the backups of a series, in which each running `ctl backup --follow` holds a file.
pub(super) const FOLLOWING_DIR: &str = "following";
/// The file name prefix of the [marker file](super::markers) that protects a backup from pruning while a command reads
/// it.
pub(super) const READING_PREFIX: &str = "reading-";

/// Writes a metadata file atomically, as JSON.
pub(super) fn write_sidecar(storages: &Storages, path: &Path, note: &impl Serialize) -> io::Result<()> {
    let mut file = storages.begin_file(&temp_path(path), path)?;
    file.append(&serde_json::to_vec(note)?)?;
    file.finish(path)
}

/// Writes [`HEADER_FILE`] into the directory of an encrypted backup that has no data file yet.
pub(super) fn write_header(storages: &Storages, dir: &Path, header: &Header) -> io::Result<()> {
    let _lock = storages.lock_folder(&dir.join(LOCK), &is_made_by_backup)?;
    let path = dir.join(HEADER_FILE);
    if storages.names(dir)?.iter().any(|name| name == HEADER_FILE) {
        storages.remove_file(&path)?;
    }
    write_sidecar(storages, &path, header)
}

/// Returns the temporary path under which a metadata file is written before it is renamed to `path`.
pub(super) fn temp_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}
