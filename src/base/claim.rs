//! Claims: what a store takes its rows to be, at the moment when it acts on that. The simulator compares each one with
//! its model at once, so a wrong read is found even if no client notices it.
//!
//! Unlike a [fact](crate::types::Fact) a claim is reported from where it is made, so no path can leave it out. A server
//! has no listener, and builds no claim.

use std::cell::Cell;

use bytes::Bytes;

use crate::types::{Epoch, KeyRange, ShardId};

/// The state of a shard that a claim is about.
#[derive(Clone, Copy, Debug)]
pub struct AsOf {
    /// The shard.
    pub shard: ShardId,
    /// Its epoch.
    pub epoch: Epoch,
    /// The applied index of the replica.
    pub applied: u64,
}

/// A key as a read finds it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    /// The version of its value, if it has one.
    pub version: Option<u64>,
    /// Whether a transaction has locked it.
    pub is_locked: bool,
}

/// A claim of one store.
#[derive(Clone, Debug)]
pub enum Claim {
    /// A read has found these rows in the range, and no others.
    Read(AsOf, KeyRange, Vec<(Bytes, KeyState)>),
    /// A leader's walk has found a TTL or a lock at this key. [`Claim::Walked`] follows.
    Found(Bytes),
    /// A leader has walked over the first keys of `rest`, or over all of them.
    Walked {
        /// The shard.
        as_of: AsOf,
        /// The term of the leader.
        term: u64,
        /// The keys that were left before this step.
        rest: KeyRange,
        /// Whether the leader now takes it that it has found all TTLs and locks.
        is_done: bool,
    },
    /// The store drops its remnant of these keys, since they are served elsewhere.
    Served(KeyRange),
}

thread_local! {
    static LISTENER: Cell<Option<fn(Claim)>> = const { Cell::new(None) };
}

/// Passes each claim that this thread makes from now on to `listener`.
pub fn report_to(listener: fn(Claim)) {
    LISTENER.set(Some(listener));
}

/// Whether this thread has a listener.
#[inline]
pub fn is_heard() -> bool {
    LISTENER.get().is_some()
}

/// Makes a claim. `make` must read no disk, and runs only if there is a listener.
#[inline]
pub fn report(make: impl FnOnce() -> Claim) {
    if let Some(listener) = LISTENER.get() {
        listener(make());
    }
}
