//! Balances replicas by count and size, moving them from the store with the highest load relative to its capacity to a
//! store with a low load. Among the moves that balancing needs, prefers those that keep the number of
//! [copysets](crate::prophet::copysets) small, but never moves a replica only for that purpose.

use std::{cmp::Reverse, collections::BTreeSet, iter::once};

use super::{
    BALANCE_TOLERANCE, StoreScanProgress,
    candidates::{ReplicaTargetCandidates, ReplicaTargetStore},
    is_movable, other_replica_stores, replica_move_blocker,
};
use crate::{
    prophet::{
        checker::OperatorDraft,
        cluster::{Cluster, SpaceLevel},
        operator::OperatorKind,
    },
    threshold::{Threshold, threshold},
    types::{ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// Number of further shards on the source store to compare after the first possible move is found.
const MOVE_CANDIDATE_SHARDS_MAX: Threshold<usize> = threshold!("compared-shards", 256);
/// Maximum number of target stores to compare for each shard.
const COMPARED_TARGET_STORES_MAX: usize = 8;

/// The load thresholds that determine which moves are allowed.
#[derive(Clone, Copy)]
struct LoadThresholds {
    average_load: f64,
    /// The largest difference in `load_score` between two stores for which no replica is moved.
    tolerated_load_difference: f64,
}

/// A candidate move of one replica.
#[derive(Clone, Copy)]
struct ReplicaMove {
    target: ReplicaTargetStore,
    /// How much the move helps to keep shards on few distinct sets of stores: the number of shards that the stores of
    /// the shard's other replicas share with the target, minus the number that they share with the source.
    copyset_affinity_gain: i64,
}

impl ReplicaMove {
    /// Returns a sort key that is greater for better moves.
    fn sort_key(&self) -> (i64, Reverse<usize>) {
        (self.copyset_affinity_gain, Reverse(self.target.load_rank))
    }
}

/// Returns the next replica move: from the most loaded store that has a movable replica, to a store with a low load.
pub fn schedule_replica_move(cluster: &Cluster, scan: &mut StoreScanProgress) -> Option<(ShardId, OperatorDraft)> {
    let (stores, thresholds) = store_loads(cluster);
    let (_, highest) = *stores.first()?;
    let light =
        stores.iter().rev().copied().take_while(|(_, load)| highest - load > thresholds.tolerated_load_difference);
    let candidates =
        ReplicaTargetCandidates::new(cluster, light.filter(|(store, _)| cluster.move_target_blocker(*store).is_none()));
    let least = candidates.lowest_load()?;
    let sources = stores.iter().take_while(|(_, load)| load - least > thresholds.tolerated_load_difference);
    let sources = sources.map(|(store, _)| (*store, cluster.view.store_load(*store).replicas));
    let gain_min = if must_finish_started_moves(cluster, &stores, thresholds) { 0 } else { i64::MIN };
    scan.find_first_move(sources, |source| pick_replica_move_from(cluster, source, &candidates, thresholds, gain_min))
}

/// Whether balancing should finish the shards that it has begun to move before it starts on others. Balancing moves a
/// shard from one copyset (set of stores) to another, one replica at a time. If the remaining replicas of the moving
/// shards suffice to balance the cluster, starting on more shards would leave many of them halfway between two
/// copysets.
fn must_finish_started_moves(cluster: &Cluster, stores: &[(StoreId, f64)], thresholds: LoadThresholds) -> bool {
    let replicas = cluster.settings.max_replicas;
    // Each running move is followed by moves of that shard's other replicas. Count one more, for the shards that are
    // between two of their moves and have no operator.
    let remaining_moves = cluster.view.operators.count(OperatorKind::BalanceShards) * replicas as u64;
    // Balancing stops at the tolerated difference, so a store keeps about half of that above the average.
    let final_load = thresholds.average_load + thresholds.tolerated_load_difference / 2.0;
    let surplus: f64 =
        stores.iter().map(|(store, load)| (load - final_load).max(0.0) * cluster.view.capacity_share(*store)).sum();
    // With fewer than `2 * replicas` stores, a shard can never move all of its replicas to other stores.
    stores.len() >= 2 * replicas && remaining_moves > 0 && remaining_moves as f64 >= surplus
}

/// Returns the replica move from `source` with the highest [`ReplicaMove::copyset_affinity_gain`], which keeps shards
/// on few distinct sets of stores (copysets). Once one replica of a shard has moved to another copyset, moving the
/// others after it has a high gain, so they follow next.
fn pick_replica_move_from(
    cluster: &Cluster,
    source: StoreId,
    candidates: &ReplicaTargetCandidates,
    thresholds: LoadThresholds,
    gain_min: i64,
) -> Option<(ShardId, OperatorDraft)> {
    let load = cluster.load_score(source);
    let mut shards = cluster.view.shards_on(source).filter(|heartbeat| is_movable(cluster, heartbeat));
    // Examine only one movable shard for each set of stores that host its other replicas. Shards whose replicas are on
    // the same stores can move to the same target stores, unless a shard is too large for a target.
    let mut movable_sets = BTreeSet::new();
    let mut find_move = |heartbeat: &ShardHeartbeat| {
        let mut others: Vec<_> = other_replica_stores(heartbeat, source).collect();
        others.sort_unstable();
        if movable_sets.contains(&others) {
            return None;
        }
        let found = best_replica_move(cluster, heartbeat, (source, load), &others, candidates, thresholds)?;
        movable_sets.insert(others);
        Some(found)
    };
    let (mut best, mut heartbeat) = shards.find_map(|heartbeat| Some((find_move(heartbeat)?, heartbeat)))?;
    for other in shards.take(MOVE_CANDIDATE_SHARDS_MAX.get()) {
        if let Some(better) = find_move(other).filter(|found| found.sort_key() > best.sort_key()) {
            (best, heartbeat) = (better, other);
        }
    }
    if best.copyset_affinity_gain < gain_min {
        return None;
    }
    let shard = &heartbeat.route.shard;
    let target = best.target;
    let reason = format!("{source} has a load of {load:.1} average replicas, {} of {:.1}", target.store, target.load);
    let add_replica_on = Some(target.store);
    let replica_to_remove = shard.peer_on(source).map(|old| old.replica);
    Some((
        shard.id,
        OperatorDraft { add_replica_on, replica_to_remove, ..OperatorDraft::new(OperatorKind::BalanceShards, reason) },
    ))
}

/// Chooses the best store to which to move the shard's replica from the store `source`. `others` are the stores of the
/// shard's other replicas.
fn best_replica_move(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    (source, load): (StoreId, f64),
    others: &[StoreId],
    candidates: &ReplicaTargetCandidates,
    LoadThresholds { average_load, tolerated_load_difference: gap }: LoadThresholds,
) -> Option<ReplicaMove> {
    let weight = cluster.replica_weight(heartbeat.size_bytes);
    let lower =
        candidates.for_shard(cluster, heartbeat, source).iter().copied().take_while(|target| load - target.load > gap);
    let lower =
        lower.filter(|target| load_gap_required_to_move(cluster, weight, source, target.store) <= load - target.load);
    let mut allowed = lower
        .filter(|target| balance_move_blocker(cluster, heartbeat, source, target.store, load - target.load).is_none());
    let lowest = allowed.next()?;
    // Skip targets that would end up above the average load, since they would have to give a replica away again.
    let further = allowed
        .take(COMPARED_TARGET_STORES_MAX - 1)
        .take_while(|target| target.load + weight / cluster.view.capacity_share(target.store) <= average_load);
    let affinity = |store| cluster.view.shard_counts_by_store_pair.total_shards_shared_with(store, others);
    let source_affinity = affinity(source);
    let moves = once(lowest)
        .chain(further)
        .map(|target| ReplicaMove { target, copyset_affinity_gain: affinity(target.store) - source_affinity });
    moves.max_by_key(ReplicaMove::sort_key)
}

/// Returns the usable stores with their loads, highest first, and the thresholds derived from those loads.
fn store_loads(cluster: &Cluster) -> (Vec<(StoreId, f64)>, LoadThresholds) {
    let mut stores: Vec<_> = cluster.usable_stores().map(|store| (store, cluster.load_score(store))).collect();
    stores.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    // Weight the average load by each store's capacity. Otherwise one replica on a tiny disk would inflate the average,
    // and with it the load difference that is tolerated between all other stores.
    let shares: f64 = stores.iter().map(|(store, _)| cluster.view.capacity_share(*store)).sum();
    let loads: f64 = stores.iter().map(|(store, score)| score * cluster.view.capacity_share(*store)).sum();
    let average_load = if stores.is_empty() { 0.0 } else { loads / shares };
    (stores, LoadThresholds { average_load, tolerated_load_difference: (average_load * BALANCE_TOLERANCE).max(1.0) })
}

/// Explains why balancing does not move any replica of a healthy shard.
pub fn explain_no_replica_move(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> String {
    let (stores, LoadThresholds { tolerated_load_difference: gap, .. }) = store_loads(cluster);
    let sources = || stores.iter().filter(|(store, _)| heartbeat.route.shard.peer_on(*store).is_some());
    let candidates = || stores.iter().rev().filter(|(store, _)| heartbeat.route.shard.peer_on(*store).is_none());
    let uneven = sources().flat_map(|source| candidates().map(move |target| (source, target)));
    let uneven: Vec<_> = uneven.filter(|((_, heavy), (_, light))| heavy - light > gap).collect();
    let (Some((source, heavy)), Some((target, light))) = (sources().next(), candidates().next()) else {
        return "it has a replica on each store in use".into();
    };
    if uneven.is_empty() {
        return format!(
            "{source} has a load of {heavy:.1} average replicas, {target} of {light:.1}, and they may differ by {gap:.1}"
        );
    }
    let reasons = uneven.iter().map(|((source, heavy), (target, light))| {
        let reason = balance_move_blocker(cluster, heartbeat, *source, *target, heavy - light);
        reason.unwrap_or_else(|| format!("it is next to go from {source} to {target} unless another comes first"))
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Returns the reason why a healthy shard's replica may not move from `source` to `target`, if any. `difference` is the
/// difference between the loads of the two stores.
fn balance_move_blocker(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    source: StoreId,
    target: StoreId,
    difference: f64,
) -> Option<String> {
    // The move must not leave the target store shorter of disk space than the source, as measured by their space
    // levels. Otherwise a store that has shed replicas for lack of space would get them back because of its low load.
    if let Some(reason) =
        replica_move_blocker(cluster, heartbeat, source, target, cluster.space_level(source).min(SpaceLevel::Tight))
    {
        return Some(reason);
    }
    let weight = cluster.replica_weight(heartbeat.size_bytes);
    (load_gap_required_to_move(cluster, weight, source, target) > difference).then(|| {
        format!("it weighs {weight:.1}, which is more than half of the {difference:.1} between {source} and {target}")
    })
}

/// Returns the minimum load difference needed to move a replica of this weight, so that the source still has at least
/// as much load as the target afterwards. A source with less capacity than the target is treated as having the target's
/// capacity. Otherwise the last replica on a tiny disk would weigh too much ever to move.
fn load_gap_required_to_move(cluster: &Cluster, weight: f64, source: StoreId, target: StoreId) -> f64 {
    let source = cluster.view.capacity_share(source);
    let target = cluster.view.capacity_share(target);
    weight / target + weight / source.max(target)
}
