//! Checks that `GET /status` tells the truth. "Healthy" promises that the cluster survives the loss of any one node,
//! and "can stop" that it survives the loss of the named node. Both are checked against the replicas that were out of
//! service for the whole request.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{ReplicaId, ShardId};

use super::call::{Call, Called, elements};
use crate::world::{State, World};

/// The voters of a group at one moment.
#[derive(PartialEq)]
struct Voters {
    /// The nodes of the voters that are running and have data.
    serving: Vec<usize>,
    /// All other voters, each with the incarnation of its node if the node is known.
    missing: BTreeSet<(ReplicaId, Option<u64>)>,
}

impl Voters {
    /// Returns whether a quorum remains in service without `node`, or without any one node if `node` is `None`.
    fn can_spare(&self, node: Option<usize>) -> bool {
        let lost = usize::from(node.is_none_or(|node| self.serving.contains(&node)));
        2 * self.serving.len().saturating_sub(lost) > self.serving.len() + self.missing.len()
    }
}

fn all_voters(world: &World) -> BTreeMap<ShardId, Voters> {
    let observer = &world.record().observer;
    let groups = observer.model().shards.unabsorbed().into_iter().map(|shard| {
        let mut voters = Voters { serving: Vec::new(), missing: BTreeSet::new() };
        for peer in shard.voters() {
            let home = observer.model().shards.node_of(shard.id, peer.replica);
            let runs = |node: &usize| matches!(world.state(*node), State::Up | State::Stopping);
            match home.filter(runs).filter(|node| world.model().progress.has_data(*node, shard.id)) {
                Some(node) => voters.serving.push(node),
                None => _ = voters.missing.insert((peer.replica, home.map(|node| world.incarnation(node)))),
            }
        }
        (shard.id, voters)
    });
    groups.collect()
}

/// Returns whether some shard has a running voter with data on each of `nodes`.
pub fn share_a_shard(world: &World, nodes: &[usize]) -> bool {
    all_voters(world).values().any(|voters| nodes.iter().all(|node| voters.serving.contains(node)))
}

/// Returns whether the running voters with data of some shard are on exactly `nodes`.
pub fn has_shard_on(world: &World, nodes: &[usize]) -> bool {
    let is_on = |voters: &Voters| nodes.iter().all(|node| voters.serving.contains(node));
    all_voters(world).values().any(|voters| voters.serving.len() == nodes.len() && is_on(voters))
}

/// Requests the status from `node`, optionally asking whether `to_stop` can stop, and checks the response.
pub async fn ask(world: &World, node: usize, to_stop: Option<usize>) -> Called {
    let question = to_stop.map_or_else(String::new, |node| format!("?can-stop={}", world.name(node)));
    let (call, before, began) = (Call::get(format!("/status{question}")), all_voters(world), world.now());
    let called = call.to(world, node).await;
    let (view, after) = (called.json(), all_voters(world));
    if called.status() != Some(200) {
        return called;
    }
    let unchanged = || before.iter().filter(|(shard, voters)| after.get(shard) == Some(voters));
    let weakest = |node| unchanged().find(|(_, voters)| !voters.can_spare(node));
    let is_redundant = view["healthy"] == true && view["replicas"].as_u64() >= Some(3);
    let lie = (is_redundant.then(|| weakest(None)).flatten())
        .or_else(|| (view["can-stop"]["yes"] == true).then(|| weakest(to_stop)).flatten());
    if let Some((shard, Voters { serving, missing })) = lie {
        let missing = missing.len();
        world.report_wrong_admin_response(format!(
            "{shard} has voters in service on the nodes {serving:?} and misses {missing}, and node{node} answers {call} \
             with {called}"
        ));
    }
    let is_whole = world.model().is_calm_since(began) && !world.lost_a_data_dir();
    if let Some(problem) = troubles(&called).into_iter().find(|what| is_whole && !what.contains(" shards ")) {
        world.report_wrong_admin_response(format!("node{node} reports of a calm cluster that {problem}"));
    }
    called
}

/// Returns the problems in a status response that are more severe than notices.
pub fn troubles(called: &Called) -> Vec<String> {
    let view = called.json();
    let troubles = elements(&view["problems"]).iter().filter(|problem| problem["severity"] != "notice");
    troubles.filter_map(|problem| problem["what"].as_str()).map(str::to_owned).collect()
}
