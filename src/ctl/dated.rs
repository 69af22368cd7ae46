//! Names for the dated directories in a backup series, and the points in time to which a series can be restored.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use matrixkv_backup::{Storage, is_file_of_backup};
use matrixkv_base::text::printable;

/// The point in time of a continuous backup that the user wants to restore or verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestoreTime {
    Latest,
    /// A Unix time, in whole seconds.
    At(Duration),
}

/// Parses `latest`, or an RFC 3339 timestamp.
pub(super) fn parse_restore_time(text: &str) -> Result<RestoreTime, &'static str> {
    if text == "latest" {
        return Ok(RestoreTime::Latest);
    }
    match text.trim().parse::<jiff::Timestamp>() {
        Ok(time) => Ok(RestoreTime::At(Duration::from_secs(time.as_second().try_into().unwrap_or_default()))),
        // Do not guess the time zone: the restore could land hours after the mistake that it is meant to undo.
        Err(_) if text.trim().parse::<jiff::civil::DateTime>().is_ok() => Err(
            "the time has no zone; write it as 2027-01-04T12:50:00Z for UTC, or as 2027-01-04T13:50:00+01:00. `ctl backups` shows the periods that can be restored",
        ),
        Err(_) => Err("expected `latest`, or a date and a time with its zone, such as 2027-01-04T12:50:00Z"),
    }
}

/// Returns the directory name for a backup run. The random `salt` distinguishes runs that start in the same second.
pub(super) fn run_dir_name(sequence: u64, time: Duration, salt: u16) -> String {
    format!("{sequence:06}-{}-{salt:04x}", format_timestamp(time).replace(['-', ':'], ""))
}

/// Extracts the sequence number from a directory name, or returns `None` if the name does not look like one from
/// [`run_dir_name`].
pub(super) fn parse_sequence(name: &str) -> Option<u64> {
    let [sequence, time, _] = name.split('-').collect::<Vec<_>>()[..] else { return None };
    sequence.parse().ok().filter(|_| time.ends_with('Z'))
}

/// Formats a Unix time as an RFC 3339 timestamp.
pub(super) fn format_timestamp(time: Duration) -> String {
    // The end of the year 9999, the latest time that RFC 3339 can represent.
    const LAST: Duration = Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + time.min(LAST)).to_string()
}

/// Fails if `dir` holds a series of backups, where the caller expects a single backup.
pub(super) fn ensure_not_series(storages: &impl Storage, dir: &Path) -> Result<(), String> {
    let names = match storages.names(dir) {
        // Return an S3 error now, so that the rejected request is not repeated. Ignore local errors: the directory may
        // not exist yet, and the code that uses it reports any other failure.
        Err(error) if storages.is_remote(dir) => return Err(error.to_string()),
        names => names.unwrap_or_default(),
    };
    if names.iter().any(|name| parse_sequence(name).is_some()) && !names.iter().any(|name| is_file_of_backup(name)) {
        let dir = printable(&dir.display().to_string());
        return Err(format!(
            "{dir} has a series of backups: `ctl backups` lists their folders, and --keep adds one. If `backup --follow` has \
             made it, add `--at latest` or `--at TIME` to restore or verify it"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_time_requires_a_time_zone() {
        for text in ["1970-01-02T00:00:07Z", "1970-01-02 01:00:07+01:00", "1970-01-02T00:00:07.9Z"] {
            assert_eq!(parse_restore_time(text), Ok(RestoreTime::At(Duration::from_secs(86_407))), "{text}");
        }
        for text in ["2027-01-04T12:50:00", "2027-01-04 12:50", "2027-01-04"] {
            assert!(parse_restore_time(text).is_err_and(|why| why.contains("no zone")), "{text}");
        }
        assert!(
            ["", "12:50", "1799067000", "2027-02-30T00:00:00Z"].iter().all(|text| parse_restore_time(text).is_err())
        );
    }
}
