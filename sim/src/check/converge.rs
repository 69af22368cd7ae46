//! Checks that a healed cluster has converged. Every shard must have one leader and min(`max-replicas`, live stores)
//! voters, on different live stores and spread over as many zones as possible. Each node must report this over HTTP.
//!
//! If a plan destroys a data directory and the configured down-times are longer than the run, the replicas on that
//! store are never replaced. Its voter then counts as alive. A leader on that store, or a second missing voter, is
//! still a violation.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::{
    api::cluster::{Replica, ReplicaRole, Shard, Shards},
    types::{ReplicaId, ShardId, StoreId},
};

use crate::{knobs::zone, show};

/// The converged state that every node must report.
#[derive(Clone, Debug)]
pub struct Requirement {
    /// `max-replicas`.
    pub replicas: usize,
    /// Whether one store has permanently lost its data directory, and its replicas are not replaced.
    pub lost_store: bool,
    /// The number of nodes that were queried for all shards. The others listed only the shards of their own store.
    pub views: usize,
    /// The number of zones, to which nodes are assigned round-robin. 0 means no zones.
    pub zones: usize,
}

/// Checks the `GET /shards` responses of all live nodes, and describes the first problem. Only the first
/// [`Requirement::views`] responses list all shards.
pub fn check(require: &Requirement, answers: &BTreeMap<usize, Shards>) -> Result<(), String> {
    let live: Live = answers.iter().map(|(node, answer)| (answer.store_id, *node)).collect();
    if live.len() < answers.len() || live.contains_key(&0) {
        return Err(format!("{} nodes have only {}", answers.len(), stores(&live, live.keys())));
    }
    answers.iter().take(require.views).try_for_each(|(node, answer)| {
        check_response(require, &live, answer).map_err(|why| format!("according to node{node}: {why}"))
    })
}

/// Maps the store id of each running node to that node.
type Live = BTreeMap<u64, usize>;

/// Formats a list of stores, naming the node of each live one.
fn stores<'a>(live: &Live, stores: impl IntoIterator<Item = &'a u64>) -> String {
    show::list(stores.into_iter().map(|store| match live.get(store) {
        Some(node) => format!("store {store} (node{node})"),
        None => StoreId(*store).to_string(),
    }))
}

fn check_response(require: &Requirement, live: &Live, answer: &Shards) -> Result<(), String> {
    let shards = answer.all();
    check_cover(shards)?;
    shards.iter().try_for_each(|shard| {
        check_shard(require, live, shard).map_err(|why| format!("{}: {why}", ShardId(shard.shard_id)))
    })
}

/// Checks that the ranges cover each key exactly once: one range is the first, and each boundary ends as many ranges as
/// it begins. Comparing neighbours would not work, because responses render keys as text, which does not preserve the
/// order of boundaries in the range reserved for the etcd API.
fn check_cover(shards: &[Shard]) -> Result<(), String> {
    let mut ranges: Vec<_> = shards.iter().map(|shard| (&shard.range.start, &shard.range.end)).collect();
    ranges.sort();
    let (starts, mut ends): (Vec<_>, Vec<_>) = ranges.iter().copied().unzip();
    ends.sort();
    if starts == ends && starts.iter().filter(|start| start.is_empty()).count() == 1 {
        return Ok(());
    }
    let described = ranges.iter().map(|(start, end)| format!("{} to {}", show::text(start), show::text(end)));
    Err(format!("the shards do not cover all keys once, their ranges are {}", show::list(described)))
}

fn check_shard(require: &Requirement, live: &Live, shard: &Shard) -> Result<(), String> {
    let on = |replicas: &[&Replica]| stores(live, replicas.iter().map(|replica| &replica.store_id));
    let (learners, voters): (Vec<_>, Vec<_>) = shard.replicas.iter().partition(|replica| replica.learner);
    let leaders: Vec<_> = shard.replicas.iter().filter(|replica| replica.role == ReplicaRole::Leader).collect();
    let [leader] = leaders.as_slice() else {
        return Err(format!("it has {} leaders, and voters on {}", leaders.len(), on(&voters)));
    };
    if !live.contains_key(&leader.store_id) {
        return Err(format!("its leader is on {}, which is gone", on(&leaders)));
    }
    if let Some(bad) = shard.replicas.iter().find(|replica| replica.quarantined) {
        return Err(format!("{} on {} is quarantined", ReplicaId(bad.replica_id), on(&[bad])));
    }
    let homes: BTreeSet<u64> = voters.iter().map(|voter| voter.store_id).collect();
    let gone: Vec<_> = voters.iter().copied().filter(|voter| !live.contains_key(&voter.store_id)).collect();
    if homes.len() != voters.len() {
        return Err(format!("two of its voters are on one store: {}", on(&voters)));
    }
    if gone.len() > usize::from(require.lost_store) {
        return Err(format!("it has voters on {}, of which {} does not run", on(&voters), on(&gone)));
    }
    let expected = require.replicas.min(live.len() + gone.len());
    if voters.len() != expected || !learners.is_empty() {
        let learners = if learners.is_empty() { String::new() } else { format!(", and learners on {}", on(&learners)) };
        return Err(format!("it should have {expected} voters, and has voters on {}{learners}", on(&voters)));
    }
    // Prophet does not move a shard for balance or location while one of its replicas is unresponsive.
    if !gone.is_empty() {
        return Ok(());
    }
    let zones = |nodes: Vec<&usize>| nodes.into_iter().map(|node| zone(*node, require.zones)).collect::<BTreeSet<_>>();
    let used = zones(homes.iter().filter_map(|store| live.get(store)).collect()).len();
    let possible = zones(live.values().collect()).len().min(expected);
    if used < possible {
        return Err(format!("its voters on {} are in {used} zones, and could be in {possible}", on(&voters)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ReplicaRole::*, *};

    /// Builds the responses of `nodes` nodes, which all report one shard with these replicas.
    fn answers(replicas: &[Replica], nodes: u64) -> BTreeMap<usize, Shards> {
        let shard = Shard { shard_id: 3, replicas: replicas.to_vec(), ..Shard::default() };
        (0..nodes)
            .map(|node| (node as usize, Shards { store_id: node + 1, shards: Some(vec![shard.clone()]) }))
            .collect()
    }

    fn replica(replica_id: u64, store_id: u64, role: ReplicaRole) -> Replica {
        Replica { replica_id, store_id, role, ..Replica::default() }
    }

    fn check_replicas(replicas: &[Replica], nodes: u64, lost_store: bool) -> Result<(), String> {
        check(&Requirement { replicas: 3, lost_store, views: usize::MAX, zones: 0 }, &answers(replicas, nodes))
    }

    #[test]
    fn three_voters_on_live_stores_and_a_leader_are_fine() {
        let full = [replica(10, 1, Follower), replica(11, 2, Leader), replica(12, 4, Follower)];
        assert_eq!(check_replicas(&full, 4, false), Ok(()));
        assert!(check_replicas(&full, 3, false).unwrap_err().contains("store-4 does not run"));
        assert_eq!(check_replicas(&full, 3, true), Ok(()));
        let described = check_replicas(&full[..2], 4, false).unwrap_err();
        assert!(
            described.contains("should have 3 voters, and has voters on store 1 (node0) and store 2 (node1)"),
            "{described}"
        );
    }

    #[test]
    fn no_leader_or_two_voters_on_a_store_are_reported() {
        let leaderless = [replica(10, 1, Follower), replica(11, 2, Follower), replica(12, 3, Follower)];
        assert!(check_replicas(&leaderless, 4, false).unwrap_err().contains("0 leaders"));
        let crowded = [replica(10, 1, Leader), replica(11, 2, Follower), replica(12, 2, Follower)];
        assert!(check_replicas(&crowded, 4, false).unwrap_err().contains("one store"));
    }

    #[test]
    fn voters_that_could_be_further_apart_are_reported() {
        let full = [replica(10, 1, Follower), replica(11, 2, Leader), replica(12, 4, Follower)];
        let check = |nodes, zones| {
            check(&Requirement { replicas: 3, lost_store: false, views: usize::MAX, zones }, &answers(&full, nodes))
        };
        assert_eq!(check(5, 0), Ok(()));
        assert_eq!(check(5, 2), Ok(()));
        // With three zones, stores 1 and 4 share a zone.
        assert!(check(5, 3).unwrap_err().contains("could be in 3"));
        assert_eq!(check(4, 4), Ok(()));
    }

    #[test]
    fn a_node_that_knows_no_shard_is_reported() {
        let bodies = BTreeMap::from([(0, Shards { store_id: 1, shards: None })]);
        let require = Requirement { replicas: 3, lost_store: false, views: usize::MAX, zones: 0 };
        assert!(check(&require, &bodies).unwrap_err().contains("do not cover"));
    }
}
