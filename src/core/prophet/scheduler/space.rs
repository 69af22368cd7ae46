//! Moves replicas off stores whose disk usage exceeds `low-space-ratio`, regardless of what filled the disk. A replica
//! moves only to a store that stays below `high-space-ratio` afterwards, so nothing moves if all stores are short of
//! space. A replica on a store that already rejects writes is more urgent, and may fill its target up to
//! `low-space-ratio`. The target then does not have to shed it again.

use std::cmp::Reverse;

use super::{StoreScanProgress, candidates::ReplicaTargetCandidates, pending_conf_change_reason, replica_move_blocker};
use crate::{
    planted,
    prophet::{
        checker::OperatorDraft,
        cluster::{Cluster, SpaceLevel},
        operator::OperatorKind,
    },
    types::{ShardId, StoreId},
};

/// Returns the next replica move off a full store. Stores that already reject writes come first.
pub fn schedule(cluster: &Cluster, scan: &mut StoreScanProgress) -> Option<(ShardId, OperatorDraft)> {
    let mut sources: Vec<_> = cluster.usable_stores().filter(|store| cluster.must_shed_replicas(*store)).collect();
    if sources.is_empty() {
        return None;
    }
    sources.sort_by_key(|store| cluster.accepts_writes(*store));
    let limit = worst_target_level(cluster, sources[0]);
    let targets = cluster
        .usable_stores()
        .filter(|store| cluster.space_level(*store) <= limit && cluster.move_target_blocker(*store).is_none());
    let mut targets: Vec<_> = targets.map(|store| (store, cluster.load_score_after_add(store, 1.0))).collect();
    targets.sort_by(|a, b| cluster.space_level(a.0).cmp(&cluster.space_level(b.0)).then(a.1.total_cmp(&b.1)));
    let candidates = ReplicaTargetCandidates::new(cluster, targets.into_iter());
    candidates.lowest_load()?;
    let sources = sources.into_iter().map(|store| (store, cluster.view.store_load(store).replicas));
    scan.find_first_move(sources, |source| pick_largest_move(cluster, source, &candidates))
}

/// Returns the worst space level that a store may reach by taking a replica from `source`.
fn worst_target_level(cluster: &Cluster, source: StoreId) -> SpaceLevel {
    planted!(StayOnStoreWithoutSpace, return SpaceLevel::Ample);
    if cluster.accepts_writes(source) { SpaceLevel::Ample } else { SpaceLevel::Tight }
}

/// Returns a move for the largest replica on `source` for which a target store exists. Choosing the largest one frees
/// the space with few moves. Unlike the balancing scheduler, this also moves shards that have an unresponsive voter: if
/// another voter of such a shard is on a full store, the shard has no quorum that accepts writes.
fn pick_largest_move(
    cluster: &Cluster,
    source: StoreId,
    candidates: &ReplicaTargetCandidates,
) -> Option<(ShardId, OperatorDraft)> {
    let limit = worst_target_level(cluster, source);
    let mut shards: Vec<_> = cluster.view.shards_on(source).collect();
    shards.sort_by_key(|heartbeat| Reverse(heartbeat.size_bytes));
    shards.into_iter().filter(|heartbeat| pending_conf_change_reason(cluster, heartbeat).is_none()).find_map(
        |heartbeat| {
            let mut stores = candidates.for_shard(cluster, heartbeat, source).iter().map(|target| target.store);
            let target =
                stores.find(|target| replica_move_blocker(cluster, heartbeat, source, *target, limit).is_none())?;
            let shard = &heartbeat.route.shard;
            let reason = format!("the disk of {source} is above low-space-ratio, and {target} has space");
            let add_replica_on = Some(target);
            let replica_to_remove = shard.peer_on(source).map(|old| old.replica);
            Some((
                shard.id,
                OperatorDraft {
                    add_replica_on,
                    replica_to_remove,
                    ..OperatorDraft::new(OperatorKind::BalanceShards, reason)
                },
            ))
        },
    )
}
