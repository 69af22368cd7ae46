//! The write-ahead log. The [`journal`] is its file, a [`record`] is one batch in it, and [`references`] keep a long
//! value from standing there twice.

pub mod journal;
pub mod record;
pub mod references;

use self::journal::Journal;
use super::EngineError;

/// The log of an open engine.
pub enum Wal {
    /// It takes batches.
    Idle(Journal),
    /// A commit has the journal while it waits for the disk, so nothing is staged meanwhile.
    Committing,
    /// A commit has failed. The file may or may not have its record, so no other may follow.
    Failed,
}

impl Wal {
    pub fn idle(&mut self) -> Option<&mut Journal> {
        match self {
            Wal::Idle(journal) => Some(journal),
            Wal::Committing | Wal::Failed => None,
        }
    }

    /// Lends the journal until [`Self::end_commit`].
    pub fn begin_commit(&mut self) -> Result<Journal, EngineError> {
        match std::mem::replace(self, Wal::Committing) {
            Wal::Idle(journal) => Ok(journal),
            // Commits run one at a time, so one that has not ended has panicked.
            Wal::Committing | Wal::Failed => {
                *self = Wal::Failed;
                Err(EngineError::Disk("an earlier commit failed".into()))
            }
        }
    }

    /// Takes the journal back; `None` if the commit has failed.
    pub fn end_commit(&mut self, journal: Option<Journal>) {
        assert!(matches!(self, Wal::Committing), "a commit ends that has not begun");
        *self = journal.map_or(Wal::Failed, Wal::Idle);
    }
}
