//! The operating system process of one node.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{
    fs::{self, File},
    io,
    path::Path,
    process::{ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use crate::env::NodeState;

/// A node's process and its state.
pub struct Process {
    child: Option<Child>,
    /// Whether the node is up, paused or down.
    pub state: NodeState,
    /// Whether the run has signalled the process to exit.
    pub is_stopping: bool,
    /// Whether the node has ever been started.
    pub was_started: bool,
}

impl Process {
    /// Creates the state of a node that has never been started.
    pub fn new() -> Self {
        Process { child: None, state: NodeState::Down, is_stopping: false, was_started: false }
    }

    /// Starts the process with `command`, and appends its output to the file `log`.
    pub fn start(&mut self, mut command: Command, log: &Path) -> Result<(), String> {
        let with_path = |error: io::Error| format!("{}: {error}", log.display());
        let errors = File::options().create(true).append(true).open(log).map_err(with_path)?;
        let output = errors.try_clone().map_err(with_path)?;
        command
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            // Use a new process group, so that Ctrl-C reaches only the run, which then stops its nodes.
            .process_group(0)
            .kill_on_drop(true);
        let program = command.as_std().get_program().display().to_string();
        let child = command.spawn().map_err(|error| format!("cannot start {program}: {error}"))?;
        *self = Process { child: Some(child), state: NodeState::Up, is_stopping: false, was_started: true };
        Ok(())
    }

    /// Returns the process group id, if the process is running.
    pub fn group(&self) -> Option<i32> {
        self.child.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok())
    }

    /// Sends a signal to the process and its children.
    pub fn signal(&self, signal: Signal) {
        signal_group(self.group(), signal);
    }

    /// Returns the exit status if the process has exited since the last call. Kills any children that it left behind,
    /// because they may hold its ports.
    pub fn has_ended(&mut self) -> Option<ExitStatus> {
        let group = self.group();
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        signal_group(group, Signal::KILL);
        self.child = None;
        Some(status)
    }

    /// Returns whether the process has been started and not yet seen to exit.
    pub fn exists(&self) -> bool {
        self.child.is_some()
    }
}

fn signal_group(group: Option<i32>, signal: Signal) {
    if let Some(group) = group.and_then(Pid::from_raw) {
        // Ignore errors: the whole group may have exited already.
        let _ = kill_process_group(group, signal);
    }
}

/// Creates `folder`, or empties it if an earlier chaos run created it. Returns an error for any other directory that is
/// not empty, so that a user's files are never deleted.
pub fn make_folder(folder: &Path) -> Result<(), String> {
    let with_path = |error: std::io::Error| format!("{}: {error}", folder.display());
    let mark = folder.join(MARK);
    if folder.exists() {
        let is_empty = fs::read_dir(folder).map_err(with_path)?.next().is_none();
        if !is_empty && !mark.exists() {
            return Err(format!(
                "{}: is not empty, and was not created by a chaos run: choose another folder",
                folder.display()
            ));
        }
        fs::remove_dir_all(folder).map_err(with_path)?;
    }
    fs::create_dir_all(folder).map_err(with_path)?;
    fs::write(mark, "Written by `matrixkv-sim chaos`; the next run with this folder removes it.\n").map_err(with_path)
}

/// Marks the folder as created by a chaos run.
const MARK: &str = "chaos-run";
