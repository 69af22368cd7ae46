//! Balance. Each scheduler gives one operator at a time, as long as it finds one and its limit allows it.
//!
//! Invariant: after a move the giver still has at least as much as the taker, so no move is undone.

pub mod leaders;
mod search;
pub mod shards;
mod takers;

pub use search::Search;

use super::{checker::OperatorDraft, cluster::Cluster};
use crate::{types::ShardId, wire::ShardHeartbeat};

/// A scheduler gives the next operator. It may take several rounds to look at all stores.
pub type Scheduler = fn(&Cluster, &mut Search) -> Option<(ShardId, OperatorDraft)>;

/// Differences below this part of the average are ignored.
const TOLERANCE: f64 = 0.03;

/// The reason why a shard may not be moved for balance: it must be fully replicated, calm and without an operator.
pub fn unrest(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<String> {
    let shard = &heartbeat.route.shard;
    let (voters, wanted) = (shard.voters().count(), cluster.settings.max_replicas);
    if shard.peers.len() != wanted || voters != wanted {
        let learners = shard.peers.len() - voters;
        return Some(format!("it has {voters} voters and {learners} learners, and {wanted} voters are wanted"));
    }
    if let Some(bad) = shard.peers.iter().find(|peer| cluster.view.is_quarantined(shard.id, peer)) {
        return Some(format!("{} is quarantined", bad.replica));
    }
    if let Some((silent, _)) = heartbeat.down.first() {
        return Some(format!("{silent} is silent"));
    }
    cluster.view.operators.get(shard.id).map(|operator| format!("a {} operator is under way", operator.kind))
}

fn is_calm(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> bool {
    unrest(cluster, heartbeat).is_none()
}
