//! The options of `ctl restore`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use matrixkv_backup::{Mode, Selection, series::RestoreTime};
use matrixkv_base::types::KeyRange;

use crate::{restore_time::parse_restore_time, values};

/// The note that precedes a restore of selected keys.
pub(super) const OLD_VALUES: &str = "the keys come back with their old values, also those that were deleted on purpose";

/// The options of `restore`.
#[derive(Debug, Default, Args)]
#[command(group = ArgGroup::new("selection").multiple(true))]
pub struct RestoreArgs {
    /// The folder, or s3://BUCKET/PATH. An increment finds the backups on which it builds; if they were renamed,
    /// name all, the oldest first
    #[arg(required = true, value_name = "DIR")]
    pub(super) dirs: Vec<PathBuf>,
    /// The moment of a continuous backup to restore: `latest`, a time ago such as -5m, or a time with its zone such as
    /// '2027-01-04 12:50 UTC'. It gives the last point up to that time. `ctl backups` shows the periods that can be
    /// restored
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_restore_time)]
    pub(super) at: Option<RestoreTime>,
    /// Accept a cluster that has keys. The backup's values replace those of the same keys; other keys stay
    #[arg(long)]
    pub(super) overwrite: bool,
    /// Only the keys that begin with PREFIX. Without --overwrite, only those of them that the cluster lacks
    #[arg(long, group = "selection", conflicts_with_all = ["start", "end"])]
    pub(super) prefix: Option<String>,
    /// Like --prefix, for the keys from START on
    #[arg(long, group = "selection")]
    pub(super) start: Option<String>,
    /// Like --prefix, for the keys before END
    #[arg(long, group = "selection")]
    pub(super) end: Option<String>,
    /// Write the keys with NEW in place of PREFIX, or with NEW in front of the keys of a range
    #[arg(long, value_name = "NEW", requires = "selection")]
    pub(super) to_prefix: Option<String>,
    /// Make the selected keys exactly as in the backup: like --overwrite, and also delete those that the backup lacks
    #[arg(long, requires = "selection", conflicts_with = "to_prefix")]
    pub(super) rewind: bool,
    /// Restore only this keyspace of etcd's API, as `etcd list` names it; can be repeated. With --overwrite the
    /// keyspace may be in use, and loses its present keys. With --prefix, --start or --end, only those of its keys are
    /// restored, and its clients may keep running
    #[arg(long, value_name = "NAME")]
    pub(super) keyspace: Vec<String>,
    /// Give each key the TTL that it had left in the backup. Without it, the time since then is subtracted, and keys
    /// whose TTL has ended are skipped
    #[arg(long)]
    pub(super) keep_ttls: bool,
    /// Count the keys that are missing in the cluster or have another value there, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// The file with the private key of `age`, for an encrypted backup
    #[arg(long, value_name = "FILE")]
    pub(super) identity: Option<PathBuf>,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub(super) in_flight: u64,
    /// Seconds for which the write of a key is retried
    #[arg(long, default_value_t = 60, value_parser = values::parse_seconds)]
    pub(super) give_up: u64,
}

impl RestoreArgs {
    pub(super) fn mode(&self) -> Mode {
        match (self.rewind, self.overwrite) {
            (true, _) => Mode::Rewind,
            (false, true) => Mode::Overwrite,
            (false, false) => Mode::AddMissing,
        }
    }

    /// Returns the selected keys, or `None` for a whole restore.
    pub(super) fn selection(&self) -> Result<Option<Selection>, &'static str> {
        // An unset shell variable must not widen the selection, or restore the keys under the wrong prefix.
        if [&self.prefix, &self.start, &self.end, &self.to_prefix].iter().any(|given| given.as_deref() == Some("")) {
            return Err("--prefix, --start, --end and --to-prefix must not be empty");
        }
        let bytes = |key: &Option<String>| key.clone().unwrap_or_default().into_bytes();
        let selection = match (&self.prefix, &self.start, &self.end) {
            (Some(prefix), ..) => Selection::prefix(prefix.as_bytes()),
            (None, None, None) => return Ok(None),
            (None, Some(start), Some(end)) if end <= start => return Err("--start must come before --end"),
            (None, start, end) => Selection::range(KeyRange { start: bytes(start), end: bytes(end) }),
        };
        Ok(Some(match &self.to_prefix {
            Some(prefix) => selection.moved_to(prefix.as_bytes()),
            None => selection,
        }))
    }
}
