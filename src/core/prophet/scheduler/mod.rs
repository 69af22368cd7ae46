//! Balancing schedulers. Each call to a scheduler returns one operator, and Prophet keeps calling until the scheduler
//! finds none or its limit is reached.
//!
//! Invariants, so that no move is undone:
//! - after a balancing move, the target has less load than the source had before;
//! - no move brings a replica nearer to its peers in terms of shared location labels, or fills a disk so much that it
//!   would have to shed a replica.

mod candidates;
pub mod leaders;
mod scan;
pub mod shards;
pub mod space;

pub use scan::StoreScanProgress;

use super::{
    checker::OperatorDraft,
    cluster::{Cluster, SpaceLevel},
    operator::OperatorKind,
};
use crate::{
    types::{ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// A scheduler: returns the next operator to start, if any. Visiting all stores may take several scheduling rounds, and
/// the [`StoreScanProgress`] keeps the progress between them.
pub type Scheduler = fn(&Cluster, &mut StoreScanProgress) -> Option<(ShardId, OperatorDraft)>;

/// All schedulers, with the kind of operator that each creates. The space scheduler runs before the shard balancer, so
/// that full stores can shed replicas before balancing moves use up the operator and snapshot limits.
pub const SCHEDULERS: [(OperatorKind, Scheduler); 3] = [
    (OperatorKind::BalanceLeaders, leaders::schedule_leader_transfer),
    (OperatorKind::BalanceShards, space::schedule),
    (OperatorKind::BalanceShards, shards::schedule_replica_move),
];

/// Load differences below this fraction of the average are ignored.
const BALANCE_TOLERANCE: f64 = 0.03;

/// Returns the reason why balancing may not move the shard, if any. A movable shard is fully replicated, and has no
/// unresponsive or quarantined replica and no operator.
pub fn balance_blocker(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let silent = || heartbeat.down_replicas.first().map(|(silent, _)| format!("{silent} is silent"));
    pending_conf_change_reason(cluster, heartbeat).or_else(silent)
}

/// Returns the reason why the shard's membership is changing or about to change, if any.
fn pending_conf_change_reason(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let shard = &heartbeat.route.shard;
    let voters = shard.voters().count();
    let wanted = cluster.settings.max_replicas;
    if shard.peers.len() != wanted || voters != wanted {
        let learners = shard.peers.len() - voters;
        return Some(format!("it has {voters} voters and {learners} learners, and {wanted} voters are wanted"));
    }
    if let Some(bad) = shard.peers.iter().find(|peer| cluster.view.is_quarantined(shard.id, peer)) {
        return Some(format!("{} is quarantined", bad.replica));
    }
    cluster.view.operators.get(shard.id).map(|operator| format!("a {} operator is under way", operator.kind))
}

fn is_movable(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> bool {
    balance_blocker(cluster, heartbeat).is_none()
}

/// Returns the stores of the shard's replicas, except `source`.
fn other_replica_stores(heartbeat: &ShardHeartbeat, source: StoreId) -> impl Iterator<Item = StoreId> {
    heartbeat.route.shard.peers.iter().map(|peer| peer.store).filter(move |store| *store != source)
}

/// Returns the reason why the shard's replica may not move from `source` to `target`, if any. `limit` is the worst
/// space level that the target may reach.
fn replica_move_blocker(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    source: StoreId,
    target: StoreId,
    limit: SpaceLevel,
) -> Option<String> {
    if let Some(reason) = cluster.placement_blocker(&heartbeat.route.shard, target) {
        return Some(reason);
    }
    if cluster.isolation_level(target, other_replica_stores(heartbeat, source))
        < cluster.isolation_level(source, other_replica_stores(heartbeat, source))
    {
        return Some(format!("on {target} its replicas would be less far apart than with {source}"));
    }
    (cluster.space_level_after_add(target, heartbeat.size_bytes) > limit)
        .then(|| format!("{target} would have too little free space"))
}
