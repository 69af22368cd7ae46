//! The location checker, as in PD: spreads a shard's replicas over failure domains. If a healthy shard without an
//! operator can be improved, one voter moves to a store that shares fewer location labels with the other replicas.
//!
//! Invariant: the moved replica ends up strictly further from its nearest peer, and no other replica gets a peer nearer
//! than that. The sorted distances therefore only grow, and this checker never undoes a move. The schedulers never move
//! a replica nearer to its peers.

use super::{CheckResult, OperatorDraft};
use crate::{
    prophet::{
        cluster::{Cluster, SpaceLevel},
        operator::OperatorKind,
        scheduler::balance_blocker,
    },
    types::{Peer, StoreId},
    wire::ShardHeartbeat,
};

/// Returns the replica move that improves the shard's isolation most, if there is one.
pub fn check_replica_isolation(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> CheckResult {
    if cluster.location_labels().is_empty() || balance_blocker(cluster, heartbeat).is_some() {
        return CheckResult::Healthy;
    }
    let moves = heartbeat
        .route
        .shard
        .voters()
        .filter_map(|peer| find_more_isolated_store(cluster, heartbeat, peer).map(|found| (peer, found)));
    let best = moves.max_by_key(|(peer, (_, gain))| (*gain, std::cmp::Reverse(peer.replica)));
    best.map_or(CheckResult::Healthy, |(peer, (store, gain))| {
        let reason = format!("{store} is {gain} labels further apart from the others than {}", peer.store);
        CheckResult::NeedsOperator(OperatorDraft {
            add_replica_on: Some(store),
            replica_to_remove: Some(peer.replica),
            ..OperatorDraft::new(OperatorKind::SpreadLocations, reason)
        })
    })
}

/// Returns the store to which the replica `peer` should move so that it shares fewer failure domains with the shard's
/// other replicas, and by how much that raises its isolation level. Returns `None` if the move would not raise it,
/// or would fill the store's disk.
fn find_more_isolated_store(cluster: &Cluster, heartbeat: &ShardHeartbeat, peer: &Peer) -> Option<(StoreId, usize)> {
    let shard = &heartbeat.route.shard;
    let others = || shard.peers.iter().filter(|other| other.replica != peer.replica).map(|other| other.store);
    let current = cluster.isolation_level(peer.store, others());
    if !cluster.may_improve_isolation(current, others()) {
        return None;
    }
    let store = cluster.select_store(shard, Some(peer.replica)).ok()?;
    let gain = cluster.isolation_level(store, others()).checked_sub(current)?;
    // A shard that has left a zone for lack of space must not fill a disk there again, or it would move back and forth.
    let has_space = cluster.space_level_after_add(store, heartbeat.size_bytes) < SpaceLevel::Full;
    (gain > 0 && has_space).then_some((store, gain))
}
