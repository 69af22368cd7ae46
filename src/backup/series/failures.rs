//! Decides when a continuous backup has failed for so long that it must exit.

use std::time::Duration;

use matrixkv_base::{probe::probe, types::Instant};

use crate::{Error, ErrorKind, Result};

/// The pause after a failure.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// The command exits when its attempts have failed for this long. A failover or a restart of the cluster takes less.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

/// An unbroken series of failures.
#[derive(Default)]
pub(super) struct FailureStreak {
    /// The start of the first step that has failed.
    pub since: Option<Instant>,
}

impl FailureStreak {
    /// Records the failure of a step that `began` earlier, and returns it as the command's error if the command must
    /// exit. The time of the step counts, because the S3 client has spent it on retries of its own.
    pub fn add(&mut self, error: &Error, began: Instant, now: Instant) -> Result<()> {
        if error.kind() == ErrorKind::CredentialsRefused {
            return Err(error.clone());
        }
        let lasted = now.since(*self.since.get_or_insert(began));
        if lasted >= FAILURE_TIMEOUT {
            probe!(Backups, "a continuous backup gives up");
            let seconds = lasted.as_secs();
            return Err(error
                .clone()
                .context(format_args!("the backup ends after {seconds} s without a usable point")));
        }
        Ok(())
    }
}
