//! The contract between the store and its features, such as locks, TTLs and splits.
//!
//! A feature owns its state and has no access to the store. It can read the replicas, but cannot call into a raft
//! group, because a failed call quarantines the replica, which changes the state of every feature. Instead, a feature
//! returns the command to propose or the corruption that it found, and the store acts on that.

use super::{
    StoreConfig, StoreReady, keyspace::KeySpace, lifecycle::replica::Replicas, requests::waiting::PendingDataRequests,
};
use crate::types::{Incarnation, Instant, StoreId};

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
