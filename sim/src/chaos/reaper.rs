//! Ends what a run has started, also if this program is killed.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{process::Stdio, time::Duration};

use matrixkv::env::{real::RealEnv, within};
use tokio::process::{Child, Command};

/// Waits for the end of its input, which comes when the run ends in whatever way. Then it kills every process that has
/// `$0` in its environment, again and again, since they may have made new ones.
const SCRIPT: &str = r#"
trap '' HUP INT TERM
read -r _
while files=$(grep -lsxzF "$0" /proc/[0-9]*/environ); [ -n "$files" ]; do
    for file in $files; do
        file=${file%/environ}
        kill -KILL "${file#/proc/}"
    done
    sleep 0.05
done
"#;

/// How long killed processes may take to go.
const PATIENCE: Duration = Duration::from_secs(15);

/// A process that outlives this one for a moment.
pub struct Reaper(Child);

impl Reaper {
    /// Keeps watch over the processes that have `mark` in their environment.
    pub fn start(mark: &str) -> Result<Self, String> {
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, mark]).process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(Reaper).map_err(|error| format!("cannot start sh: {error}"))
    }

    /// Kills all that is left, and waits until it is gone.
    pub async fn finish(mut self) {
        // Closes its input first.
        let _ = within(&RealEnv::new(), PATIENCE, self.0.wait()).await;
    }
}
