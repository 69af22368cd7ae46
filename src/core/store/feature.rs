//! The contract between the store and its features, such as locks, TTLs and splits.
//!
//! A feature owns its state and never sees the store. It can read the replicas but not call into a raft group, because
//! a call that fails quarantines the replica, which changes every feature. So a feature returns the command to propose
//! or the damage that it found, and the store acts on that.

use super::{
    StoreConfig, StoreReady, change::recover::Recoveries, keyspace::KeySpace, lifecycle::replica::Replicas,
    readers::Readers, requests::waiting::WaitingRequests,
};
use crate::types::{Incarnation, Instant, ShardId, StoreId};

/// The parts of a store that a feature borrows for one call.
pub struct Context<'a> {
    pub id: StoreId,
    pub incarnation: Incarnation,
    pub now: Instant,
    pub config: &'a StoreConfig,
    pub replicas: &'a Replicas,
    pub keys: &'a mut KeySpace,
    pub waiting: &'a mut WaitingRequests,
    pub out: &'a mut StoreReady,
}

/// Borrows the [`Context`] of a store. A method would borrow the features as well.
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

/// The state outside a feature that decides whether it can work.
pub struct Conditions<'a> {
    pub config: &'a StoreConfig,
    pub replicas: &'a Replicas,
    pub keys: &'a KeySpace,
    pub recoveries: &'a Recoveries,
    pub readers: &'a Readers,
    /// Whether a cut has paused writes.
    pub are_writes_paused: bool,
}

/// The hooks that the store calls on each feature in [`super::features::Features`].
pub trait Feature {
    /// Whether the feature needs a turn. That turn must make progress, or the store spins.
    fn has_work(&self, _when: &Conditions) -> bool {
        false
    }

    /// The replica of `shard` was destroyed or quarantined.
    fn replica_gone(&mut self, _shard: ShardId, _cx: &mut Context) {}

    /// Follows [`Self::replica_gone`] after a quarantine: the rows of `shard` in pinned views may be damaged too.
    fn distrust(&mut self, _shard: ShardId, _cx: &mut Context) {}

    /// Recounts the feature's state with `invariant!`. Only simulations call it, between two turns.
    fn check(&self, _cx: &Context) {}
}
