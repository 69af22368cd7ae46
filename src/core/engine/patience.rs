//! Controls whether a read may block on the disk. A single task drives all shards of a store, so its reads of user rows
//! fail with [`EngineError::Cold`] instead of blocking, and another thread [prefetches](super::Prefetcher) the rows.

use std::cell::Cell;

use super::{EngineError, Table, error::Miss};
use crate::invariant::invariant;

thread_local!(static PATIENCE: Cell<Patience> = const { Cell::new(Patience::Waits) });

/// What a read does when a user row is not cached. Reads of the raft log can be non-blocking too. The other tables are
/// small, so their reads always block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// The read blocks on the disk. This is the default.
    Waits,
    /// The read fails with [`EngineError::Cold`] and has no other effect.
    Fails,
    /// The read blocks, but fails the run in the simulator: the caller should have chosen one of the other modes.
    Undecided,
}

/// A guard that restores the previous blocking mode when dropped, even after a panic.
struct Restore(Patience);

impl Drop for Restore {
    #[inline]
    fn drop(&mut self) {
        PATIENCE.set(self.0);
    }
}

impl Patience {
    /// Runs `work` with this blocking mode for all reads on the current thread.
    #[inline]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let _restore = Restore(PATIENCE.replace(self));
        work()
    }

    /// Returns the blocking mode that applies to a read of `table` on the current thread.
    #[inline]
    pub(super) fn of(table: Table) -> Patience {
        match (table, PATIENCE.get()) {
            (Table::Data | Table::Stage | Table::Heads, patience) | (Table::Log, patience @ Patience::Fails) => {
                patience
            }
            _ => Patience::Waits,
        }
    }

    /// Handles a cache miss. Returns `Ok` if the read may block on the disk, and [`EngineError::Cold`] otherwise.
    #[cold]
    pub(super) fn admit_wait(miss: Miss) -> Result<(), EngineError> {
        let patience = Patience::of(miss.table);
        invariant!(patience != Patience::Undecided, "a turn waits for the disk at {miss:?}");
        if patience == Patience::Fails { Err(EngineError::Cold(Box::new(miss))) } else { Ok(()) }
    }
}
