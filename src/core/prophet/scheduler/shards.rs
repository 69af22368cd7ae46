//! Balances replicas by count and size, moving them from the store with the highest load relative to its capacity to a
//! store with a low load. Among the moves that balancing needs, prefers those that keep the number of
//! [copysets](crate::prophet::partners) small, but never moves a replica only for that purpose.

use std::{cmp::Reverse, collections::BTreeSet, iter::once};

use super::{
    Search, TOLERANCE, is_calm, misfit, others,
    takers::{Taker, Takers},
};
use crate::{
    prophet::{
        checker::OperatorDraft,
        cluster::{Cluster, Space},
        operator::Kind,
    },
    threshold::{Threshold, threshold},
    types::{ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// Number of further shards on the source store to compare after the first possible move is found.
const COMPARED_SHARDS: Threshold<usize> = threshold!("compared-shards", 256);
/// Maximum number of target stores to compare for each shard.
const COMPARED_TAKERS: usize = 8;

/// The load thresholds that determine which moves are allowed.
#[derive(Clone, Copy)]
struct Levels {
    average: f64,
    /// The tolerated difference in load between two stores.
    gap: f64,
}

/// A candidate move of one replica.
#[derive(Clone, Copy)]
struct Move {
    taker: Taker,
    /// The number of shards that the other replicas' stores have in common with the target, minus the number that they
    /// have in common with the source.
    affinity_gain: i64,
}

impl Move {
    /// Returns a sort key that is greater for better moves.
    fn merit(&self) -> (i64, Reverse<usize>) {
        (self.affinity_gain, Reverse(self.taker.rank))
    }
}

/// Returns the next replica move: from the most loaded store that has a movable replica, to a store with a low load.
pub fn schedule(cluster: &Cluster, search: &mut Search) -> Option<(ShardId, OperatorDraft)> {
    let (stores, levels) = scores(cluster);
    let (_, highest) = *stores.first()?;
    let light = stores.iter().rev().copied().take_while(|(_, load)| highest - load > levels.gap);
    let takers = Takers::new(cluster, light.filter(|(store, _)| cluster.closed(*store).is_none()));
    let least = takers.least()?;
    let givers = stores.iter().take_while(|(_, load)| load - least > levels.gap);
    let givers = givers.map(|(store, _)| (*store, cluster.view.load(*store).replicas));
    let gain_min = if must_await_moves(cluster, &stores, levels.average) { 0 } else { i64::MIN };
    search.find(givers, |giver| give(cluster, giver, &takers, levels, gain_min))
}

/// Whether the cluster would be balanced once the shards that are already moving had moved their other replicas too. No
/// further shard may then leave its copyset, or balancing would end with many shards halfway between two copysets.
fn must_await_moves(cluster: &Cluster, stores: &[(StoreId, f64)], average: f64) -> bool {
    let replicas = cluster.settings.max_replicas;
    let following = cluster.view.operators.count(Kind::BalanceShards) * (replicas as u64 - 1);
    let surplus: f64 = stores.iter().map(|(store, load)| (load - average).max(0.0) * cluster.view.share(*store)).sum();
    // With fewer than `2 * replicas` stores, no two copysets are disjoint.
    stores.len() >= 2 * replicas && following > 0 && following as f64 >= surplus
}

/// Returns the move from `giver` that gains the most affinity. A shard that has begun to leave a copyset has little
/// affinity with the rest of it, so its other replicas move next, to the copyset of the first moved replica.
fn give(
    cluster: &Cluster,
    giver: StoreId,
    takers: &Takers,
    levels: Levels,
    gain_min: i64,
) -> Option<(ShardId, OperatorDraft)> {
    let load = cluster.score(giver);
    let mut shards = cluster.view.held_by(giver).filter(|heartbeat| is_calm(cluster, heartbeat));
    // Shards on the same stores have the same moves, unless their sizes forbid one.
    let mut movable_sets = BTreeSet::new();
    let mut find_move = |heartbeat: &ShardHeartbeat| {
        let mut others: Vec<_> = others(heartbeat, giver).collect();
        others.sort_unstable();
        if movable_sets.contains(&others) {
            return None;
        }
        let found = best_move(cluster, heartbeat, (giver, load), &others, takers, levels)?;
        movable_sets.insert(others);
        Some(found)
    };
    let (mut best, mut heartbeat) = shards.find_map(|heartbeat| Some((find_move(heartbeat)?, heartbeat)))?;
    for other in shards.take(COMPARED_SHARDS.get()) {
        if let Some(better) = find_move(other).filter(|found| found.merit() > best.merit()) {
            (best, heartbeat) = (better, other);
        }
    }
    if best.affinity_gain < gain_min {
        return None;
    }
    let (shard, taker) = (&heartbeat.route.shard, best.taker);
    let reason = format!("{giver} has a load of {load:.1} average replicas, {} of {:.1}", taker.store, taker.load);
    let (add, remove) = (Some(taker.store), shard.peer_on(giver).map(|old| old.replica));
    Some((shard.id, OperatorDraft { add, remove, ..OperatorDraft::new(Kind::BalanceShards, reason) }))
}

/// Returns the best move for the shard's replica on `giver`. `others` are the stores of the shard's other replicas.
fn best_move(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    (giver, load): (StoreId, f64),
    others: &[StoreId],
    takers: &Takers,
    Levels { average, gap }: Levels,
) -> Option<Move> {
    let weight = cluster.weight(heartbeat.size);
    let lower = takers.of(cluster, heartbeat, giver).iter().copied().take_while(|taker| load - taker.load > gap);
    let lower = lower.filter(|taker| least_difference(cluster, weight, giver, taker.store) <= load - taker.load);
    let mut allowed =
        lower.filter(|taker| obstacle(cluster, heartbeat, giver, taker.store, load - taker.load).is_none());
    let lowest = allowed.next()?;
    // Skip targets that would end up above the average load, since they would have to give a replica away again.
    let further = allowed
        .take(COMPARED_TAKERS - 1)
        .take_while(|taker| taker.load + weight / cluster.view.share(taker.store) <= average);
    let affinity = |store| cluster.view.partners.affinity(store, others);
    let lost = affinity(giver);
    let moves = once(lowest).chain(further).map(|taker| Move { taker, affinity_gain: affinity(taker.store) - lost });
    moves.max_by_key(Move::merit)
}

/// Returns the usable stores with their loads, highest first, and the thresholds derived from those loads.
fn scores(cluster: &Cluster) -> (Vec<(StoreId, f64)>, Levels) {
    let mut stores: Vec<_> = cluster.usable().map(|store| (store, cluster.score(store))).collect();
    stores.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    // Weight the average by capacity. Otherwise one replica on a tiny disk would widen the tolerated gap between all
    // other stores.
    let shares: f64 = stores.iter().map(|(store, _)| cluster.view.share(*store)).sum();
    let loads: f64 = stores.iter().map(|(store, score)| score * cluster.view.share(*store)).sum();
    let average = if stores.is_empty() { 0.0 } else { loads / shares };
    (stores, Levels { average, gap: (average * TOLERANCE).max(1.0) })
}

/// Explains why balancing does not move any replica of a healthy shard.
pub fn why_still(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> String {
    let (stores, Levels { gap, .. }) = scores(cluster);
    let givers = || stores.iter().filter(|(store, _)| heartbeat.route.shard.peer_on(*store).is_some());
    let takers = || stores.iter().rev().filter(|(store, _)| heartbeat.route.shard.peer_on(*store).is_none());
    let uneven = givers().flat_map(|giver| takers().map(move |taker| (giver, taker)));
    let uneven: Vec<_> = uneven.filter(|((_, heavy), (_, light))| heavy - light > gap).collect();
    let (Some((giver, heavy)), Some((taker, light))) = (givers().next(), takers().next()) else {
        return "it has a replica on each store in use".into();
    };
    if uneven.is_empty() {
        return format!(
            "{giver} has a load of {heavy:.1} average replicas, {taker} of {light:.1}, and they may differ by {gap:.1}"
        );
    }
    let reasons = uneven.iter().map(|((giver, heavy), (taker, light))| {
        let why = obstacle(cluster, heartbeat, *giver, *taker, heavy - light);
        why.unwrap_or_else(|| format!("it is next to go from {giver} to {taker} unless another comes first"))
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Returns the reason why a healthy shard's replica may not move from `giver` to `taker`, if any. `difference` is the
/// difference between their loads.
fn obstacle(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    giver: StoreId,
    taker: StoreId,
    difference: f64,
) -> Option<String> {
    // A store that has shed replicas for lack of space has a low load, but must not get them back from stores with more
    // space.
    if let Some(why) = misfit(cluster, heartbeat, giver, taker, cluster.space(giver).min(Space::Tight)) {
        return Some(why);
    }
    let weight = cluster.weight(heartbeat.size);
    (least_difference(cluster, weight, giver, taker) > difference).then(|| {
        format!("it weighs {weight:.1}, which is more than half of the {difference:.1} between {giver} and {taker}")
    })
}

/// Returns the minimum load difference needed to move a replica of this weight, so that the source still has at least
/// as much load as the target afterwards. A smaller source is treated as being as large as the target, or a tiny disk
/// could never lose its last replica.
fn least_difference(cluster: &Cluster, weight: f64, giver: StoreId, taker: StoreId) -> f64 {
    let (giver, taker) = (cluster.view.share(giver), cluster.view.share(taker));
    weight / taker + weight / giver.max(taker)
}
