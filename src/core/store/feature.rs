//! The contract between the store and its features, such as locks, TTLs and splits.
//!
//! A feature owns its state and never sees the store. It can read the replicas but not call into a raft group, because
//! a call that fails quarantines the replica, which changes every feature. So a feature returns the command to propose
//! or the damage that it found, and the store acts on that.

use super::{
    StoreConfig, StoreReady, keyspace::KeySpace, lifecycle::replica::Replicas, requests::waiting::WaitingRequests,
};
use crate::types::{Incarnation, Instant, StoreId};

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
