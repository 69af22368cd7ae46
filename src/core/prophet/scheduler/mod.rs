//! Balancing schedulers. Each call to a scheduler returns one operator, and Prophet keeps calling until the scheduler
//! finds none or its limit is reached.
//!
//! Invariants, so that no move is undone:
//! - after a balancing move, the target has less load than the source had before;
//! - no move brings a replica nearer to its peers, or fills a disk so much that it would have to shed a replica.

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

/// A scheduler: returns the next operator to start, if any. Visiting all stores may take several rounds.
pub type Scheduler = fn(&Cluster, &mut Search) -> Option<(ShardId, OperatorDraft)>;

/// All schedulers, with the kind of operator that each creates. The space scheduler runs before the shard balancer, so
/// that full stores can shed replicas before balancing occupies the target stores.
pub const ALL: [(Kind, Scheduler); 3] = [
    (Kind::BalanceLeaders, leaders::schedule),
    (Kind::BalanceShards, space::schedule),
    (Kind::BalanceShards, shards::schedule),
];

/// Load differences below this fraction of the average are ignored.
const TOLERANCE: f64 = 0.03;

/// Returns the reason why balancing may not move the shard, if any. A movable shard is fully replicated, and has no
/// unresponsive or quarantined replica and no operator.
pub fn unrest(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let silent = || heartbeat.down.first().map(|(silent, _)| format!("{silent} is silent"));
    change_under_way(cluster, heartbeat).or_else(silent)
}

/// Returns the reason why the shard's membership is changing or about to change, if any.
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

/// Returns the stores of the shard's replicas, except `giver`.
fn others(heartbeat: &ShardHeartbeat, giver: StoreId) -> impl Iterator<Item = StoreId> {
    heartbeat.route.shard.peers.iter().map(|peer| peer.store).filter(move |store| *store != giver)
}

/// Returns the reason why the shard's replica may not move from `giver` to `taker`, if any. `limit` is the worst space
/// level that the target may reach.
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
