//! Supervises a command and all its descendant processes. They stay in this program's process group, so that they can
//! use its terminal.

use std::{collections::BTreeSet, ffi::OsString, fs, io, process::Command, time::Duration};

use futures_util::{
    Stream, StreamExt,
    stream::{self, select_all},
};
use matrixkv_env::{
    Platform,
    real::{os::tie_child_to_parent, stop_signal},
};
use rustix::process::{Pid, Signal, WaitOptions, getpgrp, getpid, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};

/// The interval at which child processes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The index of the parent PID in `/proc/PID/stat`. This index and the next two count from the field after the program
/// name.
const STAT_PARENT_PID_INDEX: usize = 1;
const STAT_PROCESS_GROUP_INDEX: usize = 2;
const STAT_FOREGROUND_GROUP_INDEX: usize = 5;

/// A running command and its descendants.
pub(super) struct ProcessTree {
    root: Pid,
    /// The PIDs of the descendants that this process already had before it started the command. A shell that starts
    /// this program with `exec` leaves its own children behind, for example.
    preexisting_descendant_pids: BTreeSet<i32>,
}

/// Catches the common terminating signals and returns them as a stream. A signal that is ignored stays ignored, so that
/// the command inherits that.
pub(super) fn catch_signals() -> impl Stream<Item = Signal> + Unpin {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    if getpid().is_init() {
        // As PID 1, this process has handlers that exit on SIGINT and SIGTERM. Disable them, so that it can forward
        // these signals to the command.
        drop(stop_signal());
    }
    let all = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];
    select_all(all.into_iter().filter(|one| ignored.unwrap_or(0) >> (one.as_raw() - 1) & 1 == 0).map(|one| {
        let mut caught = signal(SignalKind::from_raw(one.as_raw())).expect("failed to install a signal handler");
        stream::poll_fn(move |context| caught.poll_recv(context)).map(move |()| one)
    }))
}

impl ProcessTree {
    pub fn start(command: &[OsString], variables: [(&str, &str); 2]) -> io::Result<ProcessTree> {
        let preexisting_descendant_pids = descendants(&BTreeSet::new()).into_iter().map(Pid::as_raw_pid).collect();
        let mut root = Command::new(&command[0]);
        tie_child_to_parent(root.args(&command[1..]).envs(variables))?;
        Ok(ProcessTree { root: Pid::from_child(&root.spawn()?), preexisting_descendant_pids })
    }

    /// Forwards a signal to the command. Must not be called after [`Self::exit_code`] has returned.
    pub fn forward_signal(&self, signal: Signal) {
        // The terminal already sent SIGINT or SIGQUIT to the whole foreground group. Do not duplicate it, since many
        // programs treat a second Ctrl-C as a forced exit.
        let own = Some(getpgrp().as_raw_pid());
        let both_in_foreground = stat_field(getpid(), STAT_FOREGROUND_GROUP_INDEX) == own
            && stat_field(self.root, STAT_PROCESS_GROUP_INDEX) == own;
        if !(both_in_foreground && matches!(signal, Signal::INT | Signal::QUIT)) {
            let _ = kill_process(self.root, signal);
        }
    }

    /// Waits for the command's own process, and returns its exit code as a shell would report it.
    pub async fn exit_code(&self, env: &Platform) -> u8 {
        loop {
            while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
                if pid == self.root {
                    return status.exit_status().unwrap_or_else(|| 128 + status.terminating_signal().unwrap_or(0))
                        as u8;
                }
            }
            env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends `signal` once to each process in the tree, and waits until all have exited. A process of another user
    /// cannot be signalled.
    pub async fn terminate(&self, env: &Platform, signal: Signal) {
        let mut signalled = BTreeSet::new();
        loop {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            let running = descendants(&self.preexisting_descendant_pids);
            if running.is_empty() {
                return;
            }
            // Spare processes that start after SIGTERM was sent, since they are part of the command's cleanup.
            if signalled.is_empty() || signal == Signal::KILL {
                for pid in running.into_iter().filter(|pid| signalled.insert(pid.as_raw_pid())) {
                    let _ = kill_process(pid, signal);
                }
            }
            env.sleep(POLL_INTERVAL).await;
        }
    }
}

fn stat_field(pid: Pid, index: usize) -> Option<i32> {
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(index)?.parse().ok()
}

/// Returns the descendants of this process, excluding the processes in `excluded` and their descendants. Parents come
/// first, so that a shell is signalled before it can start its next command.
fn descendants(excluded: &BTreeSet<i32>) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let pids = pids.filter(|pid| !excluded.contains(&pid.as_raw_pid()));
    let parents: Vec<_> = pids.filter_map(|pid| Some((pid, stat_field(pid, STAT_PARENT_PID_INDEX)?))).collect();
    let mut found = Vec::new();
    let mut open = vec![getpid()];
    while let Some(parent) = open.pop() {
        for (child, _) in parents.iter().filter(|(_, of)| *of == parent.as_raw_pid()) {
            found.push(*child);
            open.push(*child);
        }
    }
    found
}
