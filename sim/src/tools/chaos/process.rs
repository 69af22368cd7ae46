//! One node as a process.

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

/// A node.
pub struct Process {
    child: Option<Child>,
    /// How it is.
    pub state: NodeState,
    /// Whether it is asked to stop.
    pub is_stopping: bool,
    /// Whether it was ever started.
    pub was_started: bool,
}

impl Process {
    /// It was never started.
    pub fn new() -> Self {
        Process { child: None, state: NodeState::Down, is_stopping: false, was_started: false }
    }

    /// Starts it with `command`. Its output is added to the file `log`.
    pub fn start(&mut self, mut command: Command, log: &Path) -> Result<(), String> {
        let with_path = |error: io::Error| format!("{}: {error}", log.display());
        let errors = File::options().create(true).append(true).open(log).map_err(with_path)?;
        let output = errors.try_clone().map_err(with_path)?;
        command
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            // Ctrl-C is for the run alone, which ends its nodes.
            .process_group(0)
            .kill_on_drop(true);
        let program = command.as_std().get_program().display().to_string();
        let child = command.spawn().map_err(|error| format!("cannot start {program}: {error}"))?;
        *self = Process { child: Some(child), state: NodeState::Up, is_stopping: false, was_started: true };
        Ok(())
    }

    /// The number of its process group, if it runs.
    pub fn group(&self) -> Option<i32> {
        self.child.as_ref().and_then(Child::id).and_then(|pid| i32::try_from(pid).ok())
    }

    /// Sends a signal to it and its children.
    pub fn signal(&self, signal: Signal) {
        signal_group(self.group(), signal);
    }

    /// Whether it has just ended, and how. Children that it left are killed, since they may have its ports.
    pub fn has_ended(&mut self) -> Option<ExitStatus> {
        let group = self.group();
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        signal_group(group, Signal::KILL);
        self.child = None;
        Some(status)
    }

    /// Whether there is a process.
    pub fn is_there(&self) -> bool {
        self.child.is_some()
    }
}

fn signal_group(group: Option<i32>, signal: Signal) {
    if let Some(group) = group.and_then(Pid::from_raw) {
        // All of it may have ended meanwhile.
        let _ = kill_process_group(group, signal);
    }
}

/// Makes an empty folder of `folder`. Only what an earlier run of this program left there is removed: a folder that
/// holds anything else is refused.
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
