//! The write-ahead log (WAL). [`file`](mod@file) manages its file, a [`record`] encodes one batch, and [`references`]
//! avoid storing a long value in it twice.

pub mod file;
pub mod record;
pub mod references;

use self::file::WalFile;
use super::EngineError;

/// The state of an open engine's WAL.
pub enum WalState {
    /// The WAL accepts batches.
    Idle(WalFile),
    /// A commit owns the WAL while it waits for the disk, so no batch can be staged.
    Committing,
    /// A commit has failed. Its record may or may not be in the file, so no further record may be appended.
    Failed,
}

impl WalState {
    pub fn idle_file(&mut self) -> Option<&mut WalFile> {
        match self {
            WalState::Idle(wal) => Some(wal),
            WalState::Committing | WalState::Failed => None,
        }
    }

    /// Hands the WAL file to the caller, who must return it with [`Self::end_commit`].
    pub fn begin_commit(&mut self) -> Result<WalFile, EngineError> {
        match std::mem::replace(self, WalState::Committing) {
            WalState::Idle(wal) => Ok(wal),
            // Commits run one at a time. If the state is still `Committing`, the previous commit must therefore have
            // panicked.
            WalState::Committing | WalState::Failed => {
                *self = WalState::Failed;
                Err(EngineError::Disk("an earlier commit failed".into()))
            }
        }
    }

    /// Takes the WAL file back after a commit. Pass `None` if the commit failed.
    pub fn end_commit(&mut self, wal: Option<WalFile>) {
        assert!(matches!(self, WalState::Committing), "end_commit called without begin_commit");
        *self = wal.map_or(WalState::Failed, WalState::Idle);
    }
}
