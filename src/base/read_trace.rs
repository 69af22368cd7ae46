//! Read traces report which rows a store saw at the moment when it acted on them. The simulator immediately compares
//! each trace with its model, so it detects a wrong read even if no client notices it.
//!
//! Unlike a [trace event](crate::types::TraceEvent), a read trace is reported directly where the read happens, so no
//! code path can omit it. A production server has no listener, and never builds one.

use std::cell::Cell;

use bytes::Bytes;

use crate::types::{Epoch, KeyRange, ShardId};

/// The point in a shard's history at which a read happened, as reported in a read trace.
#[derive(Clone, Copy, Debug)]
pub struct ShardHistoryPosition {
    /// The shard that was read.
    pub shard: ShardId,
    /// The shard's epoch at the time of the read.
    pub epoch: Epoch,
    /// The applied index of the replica.
    pub applied_index: u64,
}

/// The state of a key as a read observed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedKeyState {
    /// The version of the key's value, or `None` if the key has no value.
    pub version: Option<u64>,
    /// Whether a transaction holds a lock on the key.
    pub is_locked: bool,
}

/// A report of the rows that a store saw while it served a read or scanned a shard. The simulator compares the report
/// with its own model of the stored data.
#[derive(Clone, Debug)]
pub enum ReadTraceEvent {
    /// A read of the given key range, at the given position in the shard's log, found exactly these rows.
    Read(ShardHistoryPosition, KeyRange, Vec<(Bytes, ObservedKeyState)>),
    /// While scanning its shard after an election, a leader found a TTL or a lock at this key. A
    /// [`ReadTraceEvent::TtlScanStep`] follows.
    TtlOrLockFound(Bytes),
    /// A shard's leader finished one step of the scan with which it finds the keys that have a TTL or a lock. The step
    /// covered the beginning of the key range `remaining`, or all of it.
    TtlScanStep {
        /// The replica's position in the shard's history at this step.
        as_of: ShardHistoryPosition,
        /// The term of the leader.
        term: u64,
        /// The part of the shard's key range that the scan had not covered before this step.
        remaining: KeyRange,
        /// Whether the leader considers its scan of the shard's rows complete, meaning that it has found all keys with
        /// a TTL or a lock.
        is_done: bool,
    },
    /// The store deletes the rows that it has kept from a former replica in this range, because a shard serves these
    /// keys elsewhere.
    OrphanedRangeDropped(KeyRange),
}

thread_local! {
    static READ_TRACE_LISTENER: Cell<Option<fn(ReadTraceEvent)>> = const { Cell::new(None) };
}

/// Sets the `listener` that receives all subsequent read traces of this thread.
pub fn set_trace_listener(listener: fn(ReadTraceEvent)) {
    READ_TRACE_LISTENER.set(Some(listener));
}

/// Returns whether this thread has a listener for read traces.
#[inline]
pub fn has_trace_listener() -> bool {
    READ_TRACE_LISTENER.get().is_some()
}

/// Reports a read trace. `make` runs only if there is a listener, and must not read from disk.
#[inline]
pub fn report_read_trace(make: impl FnOnce() -> ReadTraceEvent) {
    if let Some(listener) = READ_TRACE_LISTENER.get() {
        listener(make());
    }
}
