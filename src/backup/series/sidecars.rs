//! The names in a series, and the small files beside a backup's data. A run writes these into its directory:
//!
//! | file | written | meaning |
//! |---|---|---|
//! | `running` | first, and removed last | The run is in progress, as long as the file is [held](crate::storage::Hold). |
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
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use serde::{Serialize, de::DeserializeOwned};

use crate::{Error, Repository, Result, storage::Heartbeat};

pub(crate) const RUNNING_FILE: &str = "running";
pub(crate) const BEGUN_FILE: &str = "begun.json";
pub(crate) const VERIFIED_FILE: &str = "verified.json";
pub(crate) const HEADER_FILE: &str = "header.json";
pub(crate) const READING_PREFIX: &str = "reading-";

/// The timing of the files that hold back pruning. They go stale only after the retries of any request have ended.
pub(crate) const PRUNING_HEARTBEAT: Heartbeat =
    Heartbeat { interval: Duration::from_secs(60), stale_after: Duration::from_secs(180) };

/// Writes a small file atomically, as JSON.
pub(crate) fn write_sidecar(repository: &Repository, path: &Path, content: &impl Serialize) -> Result<()> {
    let mut file = repository.storage(path).create(&temp_path(path), path)?;
    file.append(&serde_json::to_vec(content).expect("a sidecar is JSON"))?;
    file.finish(path)
}

/// Reads a file of at most `bytes_max` bytes that [`write_sidecar`] has written.
pub(crate) fn read_sidecar<T: DeserializeOwned>(repository: &Repository, path: &Path, bytes_max: usize) -> Result<T> {
    // A read allocates its full length, so a high limit is approached in pieces.
    let piece_bytes = bytes_max.min(1 << 20);
    let mut bytes = Vec::new();
    loop {
        let piece = repository.storage(path).read(path, bytes.len() as u64, piece_bytes)?;
        bytes.extend_from_slice(&piece);
        if piece.len() < piece_bytes || bytes.len() >= bytes_max {
            break;
        }
    }
    serde_json::from_slice(&bytes).map_err(|_| Error::corrupt(format_args!("{} is damaged", path.display())))
}

/// Returns the temporary path under which a file is written before it is renamed to `path`.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// Returns the directory name for a run. The random `salt` distinguishes runs that start in the same second.
pub(crate) fn run_dir_name(sequence: u64, time: Duration, salt: u16) -> String {
    format!("{sequence:06}-{}-{salt:04x}", format_timestamp(time).replace(['-', ':'], ""))
}

/// Extracts the sequence number from a directory name, or returns `None` if the name does not look like one from
/// [`run_dir_name`].
pub(crate) fn parse_sequence(name: &str) -> Option<u64> {
    let [sequence, time, _] = name.split('-').collect::<Vec<_>>()[..] else { return None };
    sequence.parse().ok().filter(|_| time.ends_with('Z'))
}

/// Formats a Unix time as an RFC 3339 timestamp.
pub fn format_timestamp(time: Duration) -> String {
    // The end of the year 9999, the latest time that RFC 3339 can represent.
    const LAST: Duration = Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + time.min(LAST)).to_string()
}
