//! The write-ahead log (WAL). [`file`](mod@file) manages its file, a [`record`] encodes one batch, and [`references`]
//! avoid storing a long value in it twice.

pub mod file;
pub mod record;
pub mod references;

use self::file::WalFile;
use super::EngineError;

/// The state of an open engine's WAL.
pub enum WalState {
    /// No commit is using the WAL, so write batches can be appended to it.
    Idle(WalFile),
    /// A commit has taken the WAL file while it waits for the disk, so no other batch can be appended to it.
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

    /// Ends a commit, and stores the WAL file that `begin_commit` handed out for it. Pass `None` if the commit failed,
    /// which marks the WAL as failed.
    pub fn end_commit(&mut self, wal: Option<WalFile>) {
        assert!(matches!(self, WalState::Committing), "end_commit called without begin_commit");
        *self = wal.map_or(WalState::Failed, WalState::Idle);
    }
}
