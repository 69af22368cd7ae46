//! The checks that seeded runs and stories share. The [`Observer`] passes each trace event of a node (a "fact" in the
//! code) to four components:
//!
//! - [`cluster`] builds a model of the cluster, which the others only query. Faults add their [`Intents`] to it;
//! - [`online`] has the checks that examine each trace event as it happens;
//! - [`Triggers`] wakes the faults that wait for a particular event;
//! - the [`Reporter`] collects violations, and the events that explain them.
//!
//! After the run, the clients' requests are compared with the committed changes ([`reads`]) and with each other
//! ([`linear`]).
//!
//! Invariants of the checks themselves:
//! - a violation names its invariant in words, and by the letter in sim/src/run/README.md;
//! - the same trace events produce the same violations, in the same order.

mod cluster;
pub(crate) mod coverage;
#[cfg(test)]
mod fixtures;
pub mod leftovers;
pub mod linear;
pub mod matching;
pub mod model;
mod moment;
mod observer;
pub(crate) mod online;
pub mod reads;
pub mod register;
mod report;
pub mod serving;
pub mod settings;
pub mod watch;

use std::sync::{Mutex, MutexGuard, PoisonError};

use matrixkv::types::{ReplicaId, ShardId};

pub use self::{
    cluster::{ClusterModel, Intents, Leadership, Past, Tally},
    coverage::{Feature, Reached},
    moment::{Moment, Triggers},
    observer::Observer,
    report::{Finding, Line, Reporter, Story, Violation},
};
pub use crate::invariant::Invariant;

/// A replica and its node.
type ReplicaKey = (usize, ShardId, ReplicaId);

/// Locks `mutex` and ignores poisoning, since a node's panic must not hide what was observed before it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
