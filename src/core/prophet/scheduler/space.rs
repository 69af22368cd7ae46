//! Moves replicas off stores whose disk usage exceeds `low-space-ratio`, regardless of what filled the disk. A replica
//! moves only to a store that stays below `high-space-ratio` afterwards, so nothing moves if all stores are short of
//! space.

use std::cmp::Reverse;

use super::{Search, change_under_way, misfit, takers::Takers};
use crate::{
    prophet::{
        checker::OperatorDraft,
        cluster::{Cluster, Space},
        operator::Kind,
    },
    types::{ShardId, StoreId},
};

/// Returns the next replica move off a full store. Stores that already reject writes come first.
pub fn schedule(cluster: &Cluster, search: &mut Search) -> Option<(ShardId, OperatorDraft)> {
    let mut givers: Vec<_> = cluster.usable().filter(|store| cluster.must_shed(*store)).collect();
    if givers.is_empty() {
        return None;
    }
    givers.sort_by_key(|store| cluster.takes_writes(*store));
    let open =
        cluster.usable().filter(|store| cluster.space(*store) == Space::Ample && cluster.closed(*store).is_none());
    let mut open: Vec<_> = open.map(|store| (store, cluster.score_with(store, 1.0))).collect();
    open.sort_by(|a, b| a.1.total_cmp(&b.1));
    let takers = Takers::new(cluster, open.into_iter());
    takers.least()?;
    let givers = givers.into_iter().map(|store| (store, cluster.view.load(store).replicas));
    search.find(givers, |giver| shed(cluster, giver, &takers))
}

/// Returns a move for the largest replica on `giver` that has a target, so that few moves are needed. Shards with an
/// unresponsive voter move too, because with another voter on a full store they have no quorum that accepts writes.
fn shed(cluster: &Cluster, giver: StoreId, takers: &Takers) -> Option<(ShardId, OperatorDraft)> {
    let mut shards: Vec<_> = cluster.view.held_by(giver).collect();
    shards.sort_by_key(|heartbeat| Reverse(heartbeat.size));
    shards.into_iter().filter(|heartbeat| change_under_way(cluster, heartbeat).is_none()).find_map(|heartbeat| {
        let mut stores = takers.of(cluster, heartbeat, giver).iter().map(|taker| taker.store);
        let taker = stores.find(|taker| misfit(cluster, heartbeat, giver, *taker, Space::Ample).is_none())?;
        let shard = &heartbeat.route.shard;
        let reason = format!("the disk of {giver} is above low-space-ratio, and {taker} has space");
        let (add, remove) = (Some(taker), shard.peer_on(giver).map(|old| old.replica));
        Some((shard.id, OperatorDraft { add, remove, ..OperatorDraft::new(Kind::BalanceShards, reason) }))
    })
}
