//! Whether a read may wait for the disk. One task drives all shards of a store, so its reads of users' rows fail with
//! [`EngineError::Cold`] instead, and another thread [prefetches](super::Prefetcher) the rows.

use std::cell::Cell;

use super::{EngineError, Table, error::Miss};
use crate::invariant::invariant;

thread_local!(static PATIENCE: Cell<Patience> = const { Cell::new(Patience::Waits) });

/// What a read of a user's row does if the row is in no cache. A read of the raft log can fail too. The other tables
/// are small, and their reads always wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// It waits for the disk. That is the default.
    Waits,
    /// It fails with [`EngineError::Cold`], and changes nothing.
    Fails,
    /// It waits, and that fails a simulated run: its caller should have chosen one of the others.
    Undecided,
}

/// Restores the earlier patience, also after a panic.
struct Restore(Patience);

impl Drop for Restore {
    #[inline]
    fn drop(&mut self) {
        PATIENCE.set(self.0);
    }
}

impl Patience {
    /// Runs `work`, whose reads on this thread have this patience.
    #[inline]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let _restore = Restore(PATIENCE.replace(self));
        work()
    }

    /// That of a read of `table` on this thread.
    #[inline]
    pub(super) fn of(table: Table) -> Patience {
        match (table, PATIENCE.get()) {
            (Table::Data | Table::Stage | Table::Heads, patience) | (Table::Log, patience @ Patience::Fails) => {
                patience
            }
            _ => Patience::Waits,
        }
    }

    /// A read has met this cold row. Fails unless the read is to wait for it.
    #[cold]
    pub(super) fn admit_wait(miss: Miss) -> Result<(), EngineError> {
        let patience = Patience::of(miss.table);
        invariant!(patience != Patience::Undecided, "a turn waits for the disk at {miss:?}");
        if patience == Patience::Fails { Err(EngineError::Cold(Box::new(miss))) } else { Ok(()) }
    }
}
