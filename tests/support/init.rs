//! A program with PID 1, as in a container.

use std::{
    fs,
    process::{Child, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

/// The time for a process to exit after a signal.
const EXIT_MAX: Duration = Duration::from_secs(60);

/// `unshare`, whose only child has PID 1 in its namespace. Both are killed when this is dropped.
pub struct Init(pub Child);

impl Init {
    /// Starts `program`, with a pipe as its standard output. `None` if this user cannot make the namespace.
    pub fn start(program: &str, arguments: &[&str]) -> Option<Init> {
        let unshare = |program: &str| {
            let mut command = Command::new("unshare");
            command.args(["--map-root-user", "--pid", "--kill-child", program]).stdout(Stdio::piped());
            command
        };
        if !unshare("true").status().is_ok_and(|status| status.success()) {
            crate::skipped::skipped("this user cannot make a PID namespace");
            return None;
        }
        Some(Init(unshare(program).args(arguments).spawn().unwrap()))
    }

    /// Sends the signal to the program, and returns its exit status.
    pub fn exit_status_after(mut self, signal: Signal) -> Option<i32> {
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.0.id())).unwrap();
        kill_process(Pid::from_raw(child.trim().parse().unwrap()).unwrap(), signal).unwrap();
        let began = Instant::now();
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status.code();
            }
            assert!(began.elapsed() < EXIT_MAX, "it still runs after {signal:?}");
            sleep(Duration::from_millis(30));
        }
    }
}

impl Drop for Init {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
