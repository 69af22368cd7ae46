//! A command with all processes that descend from it. They stay in this program's process group, so that they can
//! use its terminal.

use std::{ffi::OsString, fs, io, process::Command, time::Duration};

use rustix::process::{Pid, Signal, WaitOptions, getpgrp, getpid, kill_process, wait};

use crate::env::{Env, real::os::tie_to_this_process};

/// The only children of this program.
pub(super) struct ProcessTree {
    root: u32,
    /// The exit code of the command, as a shell reports it.
    code: Option<u8>,
}

impl ProcessTree {
    pub fn start(command: &[OsString], variables: [(&str, &str); 2]) -> io::Result<ProcessTree> {
        let mut root = Command::new(&command[0]);
        tie_to_this_process(root.args(&command[1..]).envs(variables))?;
        Ok(ProcessTree { root: root.spawn()?.id(), code: None })
    }

    /// Gives all of them a signal that this program has got.
    pub fn pass_on(signal: Signal) {
        // A terminal has sent Ctrl-C to the whole group, and many programs take a second one for an emergency.
        let is_in_foreground = stat_field(getpid(), FOREGROUND_GROUP) == Some(getpgrp().as_raw_pid());
        if signal != Signal::INT || !is_in_foreground {
            signal_all(signal);
        }
    }

    /// Waits for the command itself.
    pub async fn exit_code<E: Env>(&mut self, env: &E, poll: Duration) -> u8 {
        loop {
            self.reap();
            if let Some(code) = self.code {
                return code;
            }
            env.sleep(poll).await;
        }
    }

    /// Sends SIGTERM to those that are left, and SIGKILL after `grace`.
    pub async fn end<E: Env>(mut self, env: &E, grace: Duration, poll: Duration) {
        let deadline = env.now() + grace;
        if self.reap() {
            signal_all(Signal::TERM);
        }
        while self.reap() {
            // A process of another user takes no signal, and one in a hanging system call does not exit.
            if env.now() >= deadline + grace {
                return eprintln!("matrixkv: warning: a process of the command cannot be killed");
            }
            if env.now() >= deadline {
                signal_all(Signal::KILL);
            }
            env.sleep(poll).await;
        }
    }

    /// Whether a child is left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid.as_raw_pid() as u32 == self.root => {
                    let code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
                    self.code = code.map(|code| code as u8);
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }
}

/// The places of two fields of `/proc/PID/stat`, after the name of the program.
const PARENT: usize = 1;
const FOREGROUND_GROUP: usize = 5;

fn stat_field(pid: Pid, place: usize) -> Option<i32> {
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(place)?.parse().ok()
}

/// Signals each descendant of this program, parents first: a shell must not begin its next command.
fn signal_all(signal: Signal) {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let parents: Vec<_> = pids.filter_map(|pid| Some((pid, stat_field(pid, PARENT)?))).collect();
    let mut found = vec![getpid()];
    while let Some(parent) = found.pop() {
        for (child, _) in parents.iter().filter(|(_, of)| *of == parent.as_raw_pid()) {
            // It may have exited meanwhile.
            let _ = kill_process(*child, signal);
            found.push(*child);
        }
    }
}
