//! Controls whether a read may block on the disk. A single task drives all shards of a store, so its reads of user rows
//! fail with [`EngineError::NotCached`] instead of blocking, and another thread [prefetches](super::Prefetcher) the
//! rows.

use std::{cell::Cell, mem::DropGuard};

use super::{EngineError, Table, error::CacheMiss};
use crate::invariant::invariant;

thread_local!(static BLOCKING_MODE: Cell<ReadBlockingMode> = const { Cell::new(ReadBlockingMode::Blocking) });

/// What a read does when a user row is not cached. Reads of the raft log can be non-blocking too. The other tables are
/// small, so their reads always block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadBlockingMode {
    /// The read blocks on the disk. This is the default.
    Blocking,
    /// The read fails with [`EngineError::NotCached`] and has no other effect.
    NonBlocking,
    /// The caller has not chosen a mode for this read. The read blocks, but the simulator reports it as a violation,
    /// because it could stall the store's event loop.
    Unspecified,
}

impl ReadBlockingMode {
    /// Runs `work` with this blocking mode for all reads on the current thread.
    #[inline]
    pub fn run_in_this_mode<T>(self, work: impl FnOnce() -> T) -> T {
        // Use a guard, so that the previous mode is restored even if `work` panics.
        let _restore = DropGuard::new(BLOCKING_MODE.replace(self), |previous| BLOCKING_MODE.set(previous));
        work()
    }

    /// Returns the blocking mode that applies to a read of `table` on the current thread.
    #[inline]
    pub(super) fn for_table(table: Table) -> ReadBlockingMode {
        match (table, BLOCKING_MODE.get()) {
            (Table::Data | Table::Stage | Table::Headers, mode)
            | (Table::Log, mode @ ReadBlockingMode::NonBlocking) => mode,
            _ => ReadBlockingMode::Blocking,
        }
    }

    /// Handles a cache miss. Returns `Ok` if the read may block on the disk, and [`EngineError::NotCached`] otherwise.
    #[cold]
    pub(super) fn ensure_may_block(miss: CacheMiss) -> Result<(), EngineError> {
        let mode = ReadBlockingMode::for_table(miss.table);
        invariant!(mode != ReadBlockingMode::Unspecified, "a ready cycle waits for the disk at {miss:?}");
        if mode == ReadBlockingMode::NonBlocking { Err(EngineError::NotCached(Box::new(miss))) } else { Ok(()) }
    }
}
