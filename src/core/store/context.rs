//! The store-wide state that most operations on a replica need: identity, configuration, time and output.

use std::collections::BTreeSet;

use super::{
    StoreConfig, StoreReady, keyspace::KeySpace, requests::waiting::PendingDataRequests, tokens::RequestTokenAllocator,
};
use crate::types::{ClusterVersion, Incarnation, Instant, Rng, ShardId, StoreId};

/// The state that a store shares with its replicas and jobs. The replicas are kept outside this struct, so that a
/// function can borrow the context and a replica mutably at the same time.
pub struct Context {
    pub store_id: StoreId,
    pub incarnation: Incarnation,
    pub config: StoreConfig,
    pub rng: Rng,
    /// The time of the store's latest input.
    pub now: Instant,
    /// The highest cluster version that this store has seen. See [`super::Store::record_cluster_version`].
    pub cluster_version: ClusterVersion,
    /// The highest cluster version that any request to this store has needed for its operation. Each increase emits a
    /// trace event.
    pub required_cluster_version_max: ClusterVersion,
    /// Whether to emit a trace event for each request, which only the simulator needs. See
    /// [`super::Store::disable_request_tracing`].
    pub traces_requests: bool,
    /// Which replica, incoming snapshot, garbage range or orphaned range owns each key on the store.
    pub key_space: KeySpace,
    pub pending_requests: PendingDataRequests,
    pub proposal_tokens: RequestTokenAllocator,
    /// Messages and trace events produced since the last ready cycle, in order.
    pub pending_output: StoreReady,
    /// Shards whose raft group may have work in the next ready cycle.
    pub dirty_shards: BTreeSet<ShardId>,
}

impl Context {
    pub fn new(
        store_id: StoreId,
        incarnation: Incarnation,
        config: StoreConfig,
        rng: Rng,
        key_space: KeySpace,
    ) -> Context {
        Context {
            store_id,
            incarnation,
            config,
            rng,
            now: Instant::default(),
            cluster_version: ClusterVersion::OLDEST_SUPPORTED,
            required_cluster_version_max: ClusterVersion::OLDEST_SUPPORTED,
            traces_requests: true,
            key_space,
            pending_requests: PendingDataRequests::default(),
            proposal_tokens: RequestTokenAllocator::default(),
            pending_output: StoreReady::default(),
            dirty_shards: BTreeSet::new(),
        }
    }
}
