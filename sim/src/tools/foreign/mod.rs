//! A store that is not MatrixKV, as `chaos --target` runs it: its target file, and what is wrong with it.
//!
//! Invariants:
//! - an answer that cannot be understood ends the run with an error, and is never a verdict on the store;
//! - every process that is started has [`ForeignStore::mark`] in its environment, by which it is found at the end.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

mod file;
mod program;
mod template;

use std::{
    path::Path,
    process::Stdio,
    sync::{Mutex, MutexGuard},
    time::{SystemTime, UNIX_EPOCH},
};

use tokio::process::Command;

pub use self::{
    file::{Ports, Protocol, Requests, TargetFile},
    program::{Answer, Program},
};

/// The variable that names the run.
const MARK: &str = "MATRIXKV_CHAOS";

/// The store of a run.
pub struct ForeignStore {
    /// Its file.
    pub file: TargetFile,
    /// The name of the run: no other one has it, also if it uses the same folder.
    run: String,
    /// The end of each key of the run.
    key_suffix: u128,
    notes: Mutex<Notes>,
}

/// The notes of the clients.
#[derive(Default)]
struct Notes {
    /// The first answer that cannot be understood.
    nonsense: Option<String>,
    /// The last reason why an operation was not done.
    excuse: Option<String>,
}

impl ForeignStore {
    /// The store of `file` in a run whose files are in `folder`.
    pub fn new(file: TargetFile, folder: &Path) -> Self {
        let run = format!("{} in {}", std::process::id(), folder.display());
        let key_suffix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        ForeignStore { file, run, key_suffix, notes: Mutex::default() }
    }

    /// The name in the store of the history's `key`. The checker assumes that a key is missing at first, and a store that
    /// keeps its data outside of `{folder}` still has those of earlier runs. Only digits are added, for a client's program
    /// that reads the key as a number.
    pub fn stored_key(&self, key: &str) -> String {
        format!("{key}{}", self.key_suffix)
    }

    /// The variable that every process of the run has in its environment, and its value.
    pub fn mark(&self) -> (&'static str, String) {
        (MARK, self.run.clone())
    }

    /// `text` as a command of the shell, which runs in the folder of the target file.
    pub fn shell(&self, text: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", text]).current_dir(&self.file.home).env(MARK, &self.run);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// A node gave an answer that cannot be understood.
    pub fn talks_nonsense(&self, what: String) {
        self.notes().nonsense.get_or_insert(what);
    }

    /// An operation was not done.
    pub fn excuses_itself(&self, why: String) {
        self.notes().excuse = Some(why);
    }

    /// The first answer that cannot be understood.
    pub fn nonsense(&self) -> Option<String> {
        self.notes().nonsense.clone()
    }

    /// The last reason why an operation was not done.
    pub fn excuse(&self) -> Option<String> {
        self.notes().excuse.clone()
    }
}
