//! Kills the processes that a run has started, even if this program is itself killed.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{
    io::{self, PipeWriter, Write},
    process::Stdio,
    time::Duration,
};

use matrixkv::env::{real::RealEnv, within};
use tokio::process::{Child, Command};

/// The reaper's shell script. It waits for EOF on its input, which arrives however the run ends, and kills the process
/// groups listed on the last line. It then kills every process that has `$0=$1` in its environment, in a loop because
/// they may have forked. macOS has no /proc, so there it reads environments with `ps -E`.
const SCRIPT: &str = r#"
trap '' HUP INT TERM
groups=
while read -r line; do groups=$line; done
for group in $groups; do kill -s KILL -- "-$group"; done
mark="$0=$1"
marked() {
    if [ -e /proc/self/environ ]; then
        grep -lsxzF "$mark" /proc/[0-9]*/environ | cut -d/ -f3
    else
        ps -AEww -o pid= -o command= | while read -r pid words; do
            case "$words " in *" $mark "*) echo "$pid" ;; esac
        done
    fi
}
while pids=$(marked); [ -n "$pids" ]; do
    kill -s KILL $pids
    sleep 0.05
done
"#;

/// How long to wait for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// A shell process that briefly outlives this program to kill its leftover processes.
pub struct Reaper {
    child: Child,
    input: PipeWriter,
}

impl Reaper {
    /// Starts a reaper for the processes that have this variable and value in their environment.
    pub fn start((variable, value): (&str, String)) -> io::Result<Self> {
        let (output, input) = io::pipe()?;
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, variable, &value]).process_group(0);
        let child = command.stdin(output).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Reaper { child, input })
    }

    /// Replaces the list of process groups to kill. The list must stay current, because the id of a group that has
    /// exited may be reused by an unrelated process.
    pub fn set_groups(&mut self, groups: impl Iterator<Item = i32>) {
        let line = groups.map(|group| group.to_string()).collect::<Vec<_>>().join(" ") + "\n";
        // Ignore errors: even without the reaper, a run kills its nodes when it ends.
        let _ = self.input.write_all(line.as_bytes());
    }

    /// Kills all remaining processes, and waits until they exit.
    pub async fn finish(mut self) {
        drop(self.input);
        let _ = within(&RealEnv::new().into_platform(), EXIT_TIMEOUT, self.child.wait()).await;
    }
}
