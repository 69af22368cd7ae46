//! The write-ahead log (WAL). [`journal`] manages its file, a [`record`] encodes one batch, and [`references`] avoid
//! storing a long value in it twice.

pub mod journal;
pub mod record;
pub mod references;

use self::journal::Journal;
use super::EngineError;

/// The state of an open engine's WAL.
pub enum Wal {
    /// The WAL accepts batches.
    Idle(Journal),
    /// A commit owns the WAL while it waits for the disk, so no batch can be staged.
    Committing,
    /// A commit has failed. Its record may or may not be in the file, so no further record may be appended.
    Failed,
}

impl Wal {
    pub fn idle(&mut self) -> Option<&mut Journal> {
        match self {
            Wal::Idle(journal) => Some(journal),
            Wal::Committing | Wal::Failed => None,
        }
    }

    /// Hands the WAL file to the caller, who must return it with [`Self::end_commit`].
    pub fn begin_commit(&mut self) -> Result<Journal, EngineError> {
        match std::mem::replace(self, Wal::Committing) {
            Wal::Idle(journal) => Ok(journal),
            // Commits run one at a time, so an unfinished commit must have panicked.
            Wal::Committing | Wal::Failed => {
                *self = Wal::Failed;
                Err(EngineError::Disk("an earlier commit failed".into()))
            }
        }
    }

    /// Takes the WAL file back after a commit. Pass `None` if the commit failed.
    pub fn end_commit(&mut self, journal: Option<Journal>) {
        assert!(matches!(self, Wal::Committing), "a commit ends that has not begun");
        *self = journal.map_or(Wal::Failed, Wal::Idle);
    }
}
