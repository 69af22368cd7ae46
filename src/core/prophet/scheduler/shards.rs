//! Balances replicas by number and size, from the store with the highest load to the one with the lowest.

use super::{
    Search, TOLERANCE, is_calm,
    takers::{Taker, Takers},
};
use crate::{
    prophet::{checker::OperatorDraft, cluster::Cluster, operator::Kind},
    types::{ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// The next replica to move: from the store with the highest load that can give one, to the one with the lowest load
/// that can take one.
pub fn schedule(cluster: &Cluster, search: &mut Search) -> Option<(ShardId, OperatorDraft)> {
    let (stores, gap) = scores(cluster);
    let (_, highest) = *stores.first()?;
    let light = stores.iter().rev().copied().take_while(|(_, load)| highest - load > gap);
    let takers = Takers::new(cluster, light.filter(|(store, _)| cluster.closed(*store).is_none()));
    let least = takers.least()?;
    let givers = stores.iter().take_while(|(_, load)| load - least > gap);
    let givers = givers.map(|(store, _)| (*store, cluster.view.load(*store).replicas));
    search.find(givers, |giver| give(cluster, giver, &takers, gap))
}

/// The first of the giver's shards that may go to the lowest of the takers.
fn give(cluster: &Cluster, giver: StoreId, takers: &Takers, gap: f64) -> Option<(ShardId, OperatorDraft)> {
    let load = cluster.score(giver);
    let mut best: Option<(Taker, &ShardHeartbeat)> = None;
    for heartbeat in cluster.view.held_by(giver).filter(|heartbeat| is_calm(cluster, heartbeat)) {
        let taker = taker(cluster, heartbeat, (giver, load), takers, gap);
        if let Some(taker) = taker.filter(|taker| best.is_none_or(|(best, _)| taker.rank < best.rank)) {
            best = Some((taker, heartbeat));
        }
        if best.is_some_and(|(best, _)| best.rank == 0) {
            break;
        }
    }
    let (taker, heartbeat) = best?;
    let shard = &heartbeat.route.shard;
    let reason = format!("{giver} carries {load:.1}, {} carries {:.1}", taker.store, taker.load);
    let (add, remove) = (Some(taker.store), shard.peer_on(giver).map(|old| old.replica));
    Some((shard.id, OperatorDraft { add, remove, ..OperatorDraft::new(Kind::BalanceShards, reason) }))
}

/// The first of the takers to which this shard's replica on the giver may move.
fn taker(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    (giver, load): (StoreId, f64),
    takers: &Takers,
    gap: f64,
) -> Option<Taker> {
    let others = heartbeat.route.shard.peers.iter().map(|peer| peer.store).filter(|store| *store != giver);
    let shared = cluster.settings.location_labels.len() - cluster.isolation(giver, others);
    let weight = cluster.weight(heartbeat.size);
    let is_lower = |taker: &&Taker| load - taker.load > gap && 2.0 * weight <= load - taker.load;
    let mut lower = takers.sharing(shared).iter().take_while(is_lower);
    lower.find(|taker| obstacle(cluster, heartbeat, giver, taker.store, load - taker.load).is_none()).copied()
}

/// The loads of the stores in use, the highest first, and the difference that is allowed.
fn scores(cluster: &Cluster) -> (Vec<(StoreId, f64)>, f64) {
    let mut stores: Vec<_> = cluster.usable().map(|store| (store, cluster.score(store))).collect();
    stores.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    let average = stores.iter().map(|(_, score)| score).sum::<f64>() / stores.len().max(1) as f64;
    (stores, (average * TOLERANCE).max(1.0))
}

/// The reason why the replicas of a calm shard stay.
pub fn why_still(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> String {
    let (stores, gap) = scores(cluster);
    let givers = || stores.iter().filter(|(store, _)| heartbeat.route.shard.peer_on(*store).is_some());
    let takers = || stores.iter().rev().filter(|(store, _)| heartbeat.route.shard.peer_on(*store).is_none());
    let uneven = givers().flat_map(|giver| takers().map(move |taker| (giver, taker)));
    let uneven: Vec<_> = uneven.filter(|((_, heavy), (_, light))| heavy - light > gap).collect();
    let (Some((giver, heavy)), Some((taker, light))) = (givers().next(), takers().next()) else {
        return "it has a replica on each store in use".into();
    };
    if uneven.is_empty() {
        return format!("{giver} carries {heavy:.1}, {taker} carries {light:.1}, and they may differ by {gap:.1}");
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
    let shard = &heartbeat.route.shard;
    if let Some(why) = cluster.unfit(shard, taker) {
        return Some(why);
    }
    // A shard with an operator may leave the giver anyway.
    let others = || shard.peers.iter().map(|peer| peer.store).filter(|store| *store != giver);
    if cluster.isolation(taker, others()) < cluster.isolation(giver, others()) {
        return Some(format!("on {taker} its replicas would be less far apart than with {giver}"));
    }
    let weight = cluster.weight(heartbeat.size);
    (2.0 * weight > difference).then(|| {
        format!("it weighs {weight:.1}, which is more than half of the {difference:.1} between {giver} and {taker}")
    })
}
