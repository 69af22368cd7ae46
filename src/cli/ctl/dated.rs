//! The names of the dated folders in a series of backups.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use crate::{
    backup::{Storage, is_file_of_backup},
    text::printable,
};

/// The name of a run's folder. The random `salt` keeps two runs apart that begin in the same second.
pub(super) fn name_for(sequence: u64, time: Duration, salt: u16) -> String {
    format!("{sequence:06}-{}-{salt:04x}", date(time).replace(['-', ':'], ""))
}

/// The sequence number in a name that [`name_for`] may have made.
pub(super) fn sequence_in(name: &str) -> Option<u64> {
    let [sequence, time, _] = name.split('-').collect::<Vec<_>>()[..] else { return None };
    sequence.parse().ok().filter(|_| time.ends_with('Z'))
}

/// A time since 1970, in the form of RFC 3339.
pub(super) fn date(time: Duration) -> String {
    // No later date can be written.
    const LAST: Duration = Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + time.min(LAST)).to_string()
}

/// Refuses a `folder` with a series in the place of a single backup.
pub(super) fn refuse_series(storages: &impl Storage, folder: &Path) -> Result<(), String> {
    let names = match storages.names(folder) {
        // A refusal of S3 is not to be repeated. A folder may be missing, and its user reports its other errors.
        Err(error) if storages.is_remote(folder) => return Err(error.to_string()),
        names => names.unwrap_or_default(),
    };
    if names.iter().any(|name| sequence_in(name).is_some()) && !names.iter().any(|name| is_file_of_backup(name)) {
        let folder = printable(&folder.display().to_string());
        return Err(format!(
            "{folder} has a series of backups: `ctl backups` lists their folders, and --keep adds one"
        ));
    }
    Ok(())
}
