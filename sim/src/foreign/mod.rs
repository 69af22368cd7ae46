//! A store other than MatrixKV, as `chaos --target` runs it: its target file, and the errors that its clients have
//! seen.
//!
//! Invariants:
//! - an invalid response ends the run with an error, and is never a verdict on the store;
//! - every started process has [`ForeignStore::mark`] in its environment, so that it can be found and killed at the
//!   end.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

mod file;
mod program;
mod template;

use std::{
    path::Path,
    process::Stdio,
    sync::{Mutex, OnceLock},
    time::{SystemTime, UNIX_EPOCH},
};

use tokio::process::Command;

pub use self::{
    file::{Ports, Protocol, Requests, TargetFile},
    program::{Answer, Program},
};

/// The environment variable that identifies the run.
const MARK: &str = "MATRIXKV_CHAOS";

/// The store under test.
pub struct ForeignStore {
    /// The store's target file.
    pub file: TargetFile,
    /// A unique name for the run, which differs even between runs that use the same directory.
    run: String,
    /// A number appended to every key of the run.
    key_suffix: u128,
    /// The first invalid response that a client has reported.
    invalid_response: OnceLock<String>,
    /// The reason for the most recent failed operation.
    last_failure: Mutex<Option<String>>,
}

impl ForeignStore {
    /// Creates the store that `file` describes, for a run whose files are in `folder`.
    pub fn new(file: TargetFile, folder: &Path) -> Self {
        let run = format!("{} in {}", std::process::id(), folder.display());
        let key_suffix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        ForeignStore { file, run, key_suffix, invalid_response: OnceLock::new(), last_failure: Mutex::default() }
    }

    /// Returns the name under which the history's `key` is stored, which is unique to this run. The checker assumes
    /// that every key is initially missing, but a store that keeps its data outside `{folder}` still has the keys of
    /// earlier runs. Only digits are appended, in case a client program parses the key as a number.
    pub fn stored_key(&self, key: &str) -> String {
        format!("{key}{}", self.key_suffix)
    }

    /// Returns the environment variable and value that mark every process of the run.
    pub fn mark(&self) -> (&'static str, String) {
        (MARK, self.run.clone())
    }

    /// Returns a shell command that runs `text` in the directory of the target file.
    pub fn shell(&self, text: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", text]).current_dir(&self.file.home).env(MARK, &self.run);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Records that a node sent an invalid response. Only the first one is kept.
    pub fn talks_nonsense(&self, what: String) {
        self.invalid_response.get_or_init(|| what);
    }

    /// Records why an operation failed.
    pub fn excuses_itself(&self, why: String) {
        *self.last_failure.lock().expect("no holder panics") = Some(why);
    }

    /// Returns the first invalid response, if there was one.
    pub fn invalid_response(&self) -> Option<String> {
        self.invalid_response.get().cloned()
    }

    /// Returns the reason for the most recent failed operation.
    pub fn last_failure(&self) -> Option<String> {
        self.last_failure.lock().expect("no holder panics").clone()
    }
}
