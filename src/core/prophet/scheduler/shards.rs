//! Balances replicas by number and size, from the store with the highest load for its capacity to one with a low load.
//! Among the moves that balance needs, it prefers those that keep a store's [partners](crate::prophet::partners) few.
//! It starts none for that alone.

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

/// Once a move is found, so many further shards of its giver are looked at, and so many takers for each.
const COMPARED_SHARDS: Threshold<usize> = threshold!("compared-shards", 256);
const COMPARED_TAKERS: usize = 8;

/// The loads that decide which moves are allowed.
#[derive(Clone, Copy)]
struct Levels {
    average: f64,
    /// The difference between two stores that is allowed.
    gap: f64,
}

/// A move of one replica, with the shards that its peers share with the taker, less those with the giver.
#[derive(Clone, Copy)]
struct Move {
    taker: Taker,
    affinity_gain: i64,
}

impl Move {
    /// The greater one is the better move.
    fn merit(&self) -> (i64, Reverse<usize>) {
        (self.affinity_gain, Reverse(self.taker.rank))
    }
}

/// The next replica to move: from the store with the highest load that can give one, to one with a low load.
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

/// Whether balance would be reached if the other replicas of the shards that are moving followed their first one. No
/// further shard may leave its set of stores then: balance would end with many shards halfway between two sets.
fn must_await_moves(cluster: &Cluster, stores: &[(StoreId, f64)], average: f64) -> bool {
    let replicas = cluster.settings.max_replicas;
    let following = cluster.view.operators.count(Kind::BalanceShards) * (replicas as u64 - 1);
    let surplus: f64 = stores.iter().map(|(store, load)| (load - average).max(0.0) * cluster.view.share(*store)).sum();
    // Fewer stores have no two sets that are disjoint.
    stores.len() >= 2 * replicas && following > 0 && following as f64 >= surplus
}

/// The giver's move that gains most affinity. A shard that has begun to leave a set of stores has little affinity to
/// the rest of it, so its other replicas follow, and they go to the partners of the first one.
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

/// The best move of this shard's replica on the giver. Its peers are on the stores `others`.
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
    // A taker above the average would have to give a replica away again.
    let further = allowed
        .take(COMPARED_TAKERS - 1)
        .take_while(|taker| taker.load + weight / cluster.view.share(taker.store) <= average);
    let affinity = |store| cluster.view.partners.affinity(store, others);
    let lost = affinity(giver);
    let moves = once(lowest).chain(further).map(|taker| Move { taker, affinity_gain: affinity(taker.store) - lost });
    moves.max_by_key(Move::merit)
}

/// The loads of the stores in use, the highest first.
fn scores(cluster: &Cluster) -> (Vec<(StoreId, f64)>, Levels) {
    let mut stores: Vec<_> = cluster.usable().map(|store| (store, cluster.score(store))).collect();
    stores.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    // Each store counts by its capacity, or one replica on a tiny disk would widen the gap between all others.
    let shares: f64 = stores.iter().map(|(store, _)| cluster.view.share(*store)).sum();
    let loads: f64 = stores.iter().map(|(store, score)| score * cluster.view.share(*store)).sum();
    let average = if stores.is_empty() { 0.0 } else { loads / shares };
    (stores, Levels { average, gap: (average * TOLERANCE).max(1.0) })
}

/// The reason why the replicas of a calm shard stay.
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

/// The reason why a calm shard's replica may not move from `giver` to `taker`; `None` if it may.
fn obstacle(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    giver: StoreId,
    taker: StoreId,
    difference: f64,
) -> Option<String> {
    // A store that has shed replicas has a low load, and must not get them back from stores with more space.
    if let Some(why) = misfit(cluster, heartbeat, giver, taker, cluster.space(giver).min(Space::Tight)) {
        return Some(why);
    }
    let weight = cluster.weight(heartbeat.size);
    (least_difference(cluster, weight, giver, taker) > difference).then(|| {
        format!("it weighs {weight:.1}, which is more than half of the {difference:.1} between {giver} and {taker}")
    })
}

/// The difference in load that the move of a replica with this weight needs, so that the giver keeps as much as the
/// taker gets. A smaller giver counts as large as the taker, or a tiny disk could never lose its last replica.
fn least_difference(cluster: &Cluster, weight: f64, giver: StoreId, taker: StoreId) -> f64 {
    let (giver, taker) = (cluster.view.share(giver), cluster.view.share(taker));
    weight / taker + weight / giver.max(taker)
}
