//! The contract between the store and its features, such as locks, TTLs and splits.
//!
//! A feature owns its state and has no access to the store. It can read the replicas, but cannot call into a raft
//! group, because a failed call quarantines the replica, which changes the state of every feature. Instead, a feature
//! returns the command to propose or the corruption that it found, and the store acts on that.

use super::{
    StoreConfig, StoreReady, change::recover::Recoveries, keyspace::KeySpace, lifecycle::replica::Replicas,
    readers::Readers, requests::waiting::PendingDataRequests,
};
use crate::types::{Incarnation, Instant, ShardId, StoreId};

/// The parts of a store that a feature borrows for the duration of one call.
pub struct Context<'a> {
    pub id: StoreId,
    pub incarnation: Incarnation,
    pub now: Instant,
    pub config: &'a StoreConfig,
    pub replicas: &'a Replicas,
    /// The owner of each key range on the store.
    pub keys: &'a mut KeySpace,
    pub waiting: &'a mut PendingDataRequests,
    /// The messages and trace events that the store will hand to the driver.
    pub out: &'a mut StoreReady,
}

/// Borrows a [`Context`] from a store. This is a macro because a method would borrow the whole store, features
/// included.
macro_rules! context {
    ($store:ident) => {
        $crate::store::feature::Context {
            id: $store.id,
            incarnation: $store.incarnation,
            now: $store.now,
            config: &$store.config,
            replicas: &$store.replicas,
            keys: &mut $store.keys,
            waiting: &mut $store.waiting,
            out: &mut $store.out,
        }
    };
}
pub(super) use context;

/// The store state that a feature reads to decide whether it has work. See [`Feature::has_work`].
pub struct WorkConditions<'a> {
    pub config: &'a StoreConfig,
    pub replicas: &'a Replicas,
    pub keys: &'a KeySpace,
    pub recoveries: &'a Recoveries,
    pub readers: &'a Readers,
    /// Whether a consistent snapshot has paused writes.
    pub are_writes_paused: bool,
}

/// The hooks that the store calls on each feature in [`super::features::Features`].
pub trait Feature {
    /// Returns whether the feature needs a turn, that is, a call of `Store::ready`. That turn must make progress, or
    /// the store will busy-loop.
    fn has_work(&self, _when: &WorkConditions) -> bool {
        false
    }

    /// Called when the replica of `shard` was destroyed or quarantined.
    fn on_replica_gone(&mut self, _shard: ShardId, _cx: &mut Context) {}

    /// Called after [`Self::on_replica_gone`] if the replica was quarantined. The shard's rows in pinned views may be
    /// corrupt too, and must not be served.
    fn on_quarantine(&mut self, _shard: ShardId, _cx: &mut Context) {}

    /// Checks the consistency of the feature's state with `invariant!`. Only simulations call this, between turns.
    fn check_invariants(&self, _cx: &Context) {}
}
