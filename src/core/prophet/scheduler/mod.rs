//! Balance. Each scheduler gives one operator at a time, as long as it finds one and its limit allows it.
//!
//! Invariants, so that no move is undone:
//! - after a move for balance the taker has less than the giver had;
//! - no move brings a replica nearer to its peers, or fills a disk so far that it would shed one.

pub mod leaders;
mod search;
pub mod shards;
pub mod space;
mod takers;

pub use search::Search;

use super::{
    checker::OperatorDraft,
    cluster::{Cluster, Space},
    operator::Kind,
};
use crate::{
    types::{ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// A scheduler gives the next operator. It may take several rounds to look at all stores.
pub type Scheduler = fn(&Cluster, &mut Search) -> Option<(ShardId, OperatorDraft)>;

/// All schedulers with the kind of their operators. Full stores shed before balance makes their takers busy.
pub const ALL: [(Kind, Scheduler); 3] = [
    (Kind::BalanceLeaders, leaders::schedule),
    (Kind::BalanceShards, space::schedule),
    (Kind::BalanceShards, shards::schedule),
];

/// Differences below this part of the average are ignored.
const TOLERANCE: f64 = 0.03;

/// The reason why a shard may not be moved for balance: it must be fully replicated, calm and without an operator.
pub fn unrest(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let silent = || heartbeat.down.first().map(|(silent, _)| format!("{silent} is silent"));
    change_under_way(cluster, heartbeat).or_else(silent)
}

/// The reason why the shard's members are changing, or are about to.
fn change_under_way(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let shard = &heartbeat.route.shard;
    let (voters, wanted) = (shard.voters().count(), cluster.settings.max_replicas);
    if shard.peers.len() != wanted || voters != wanted {
        let learners = shard.peers.len() - voters;
        return Some(format!("it has {voters} voters and {learners} learners, and {wanted} voters are wanted"));
    }
    if let Some(bad) = shard.peers.iter().find(|peer| cluster.view.is_quarantined(shard.id, peer)) {
        return Some(format!("{} is quarantined", bad.replica));
    }
    cluster.view.operators.get(shard.id).map(|operator| format!("a {} operator is under way", operator.kind))
}

fn is_calm(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> bool {
    unrest(cluster, heartbeat).is_none()
}

/// The stores of the shard's replicas, except `giver`.
fn others(heartbeat: &ShardHeartbeat, giver: StoreId) -> impl Iterator<Item = StoreId> {
    heartbeat.route.shard.peers.iter().map(|peer| peer.store).filter(move |store| *store != giver)
}

/// The reason why the shard's replica may not move from `giver` to `taker`, whose disk may get as full as `limit`.
fn misfit(
    cluster: &Cluster,
    heartbeat: &ShardHeartbeat,
    giver: StoreId,
    taker: StoreId,
    limit: Space,
) -> Option<String> {
    if let Some(why) = cluster.unfit(&heartbeat.route.shard, taker) {
        return Some(why);
    }
    if cluster.isolation(taker, others(heartbeat, giver)) < cluster.isolation(giver, others(heartbeat, giver)) {
        return Some(format!("on {taker} its replicas would be less far apart than with {giver}"));
    }
    (cluster.space_with(taker, heartbeat.size) > limit).then(|| format!("{taker} would have too little free space"))
}
