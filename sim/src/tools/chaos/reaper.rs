//! Ends what a run has started, also if this program is killed.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{
    io::{self, PipeWriter, Write},
    process::Stdio,
    time::Duration,
};

use matrixkv::env::{real::RealEnv, within};
use tokio::process::{Child, Command};

/// Waits for the end of its input, which comes when the run ends in whatever way. Then it kills the process groups of
/// the last line, and every process that has `$0=$1` in its environment, again and again, since they may have made new
/// ones. macOS has no /proc, and shows environments with `ps -E`.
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

/// How long killed processes may take to go.
const PATIENCE: Duration = Duration::from_secs(15);

/// A process that outlives this one for a moment.
pub struct Reaper {
    child: Child,
    input: PipeWriter,
}

impl Reaper {
    /// Keeps watch over the processes that have this variable and value in their environment.
    pub fn start((variable, value): (&str, String)) -> io::Result<Self> {
        let (output, input) = io::pipe()?;
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, variable, &value]).process_group(0);
        let child = command.stdin(output).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Reaper { child, input })
    }

    /// Names all process groups that run now. The number of one that has ended may soon be a stranger's.
    pub fn set_groups(&mut self, groups: impl Iterator<Item = i32>) {
        let line = groups.map(|group| group.to_string()).collect::<Vec<_>>().join(" ") + "\n";
        // Without its reaper a run still kills its nodes when it ends.
        let _ = self.input.write_all(line.as_bytes());
    }

    /// Kills all that is left, and waits until it is gone.
    pub async fn finish(mut self) {
        drop(self.input);
        let _ = within(&RealEnv::new().into_platform(), PATIENCE, self.child.wait()).await;
    }
}
