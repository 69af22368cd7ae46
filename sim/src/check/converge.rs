//! After healing, every shard has min(`max-replicas`, live stores) voters on different live stores, in as many zones
//! as there are for them, and one leader. Each node must show that over HTTP.
//!
//! If a plan loses a folder and the down-times are longer than the run, replicas on that store are never replaced. Then
//! its voter counts as if it were alive. A leader on that store, or a second missing voter, is still a violation.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{ReplicaId, ShardId, StoreId};
use serde::Deserialize;

use crate::{knobs::zone, show};

/// The state that every node must show.
#[derive(Clone, Debug)]
pub struct Demand {
    /// `max-replicas`.
    pub replicas: usize,
    /// Whether the folder of one store was lost for good.
    pub lost_store: bool,
    /// The number of nodes that showed all shards; the others showed those of their own store.
    pub views: usize,
    /// How many zones the nodes stand in, by turns; 0 is none.
    pub zones: usize,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Answer {
    store_id: u64,
    shards: Option<Vec<ShardView>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ShardView {
    shard_id: u64,
    replicas: Vec<ReplicaView>,
    range: RangeView,
}

#[derive(Deserialize)]
struct RangeView {
    start: String,
    end: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ReplicaView {
    replica_id: u64,
    store_id: u64,
    role: String,
    #[serde(default)]
    learner: bool,
    #[serde(default)]
    quarantined: bool,
}

/// Judges the bodies of `GET /shards` of all live nodes; only the first [`Demand::views`] are of all shards. Gives the
/// first fault in words.
pub fn judge(demand: &Demand, bodies: &BTreeMap<usize, String>) -> Result<(), String> {
    let mut answers = BTreeMap::new();
    for (node, body) in bodies {
        let answer: Answer =
            serde_json::from_str(body).map_err(|error| format!("node{node} returned {body}: {error}"))?;
        answers.insert(*node, answer);
    }
    let live: Live = answers.iter().map(|(node, answer)| (answer.store_id, *node)).collect();
    if live.len() < answers.len() || live.contains_key(&0) {
        return Err(format!("{} nodes have only {}", answers.len(), stores(&live, live.keys())));
    }
    answers.iter().take(demand.views).try_for_each(|(node, answer)| {
        judge_answer(demand, &live, answer).map_err(|why| format!("according to node{node}: {why}"))
    })
}

/// The stores of nodes that run.
type Live = BTreeMap<u64, usize>;

/// Stores by name; those of nodes that are away have none here.
fn stores<'a>(live: &Live, stores: impl IntoIterator<Item = &'a u64>) -> String {
    show::list(stores.into_iter().map(|store| match live.get(store) {
        Some(node) => format!("store {store} (node{node})"),
        None => StoreId(*store).to_string(),
    }))
}

fn judge_answer(demand: &Demand, live: &Live, answer: &Answer) -> Result<(), String> {
    let shards = answer.shards.as_deref().unwrap_or_default();
    judge_cover(shards)?;
    shards.iter().try_for_each(|shard| {
        judge_shard(demand, live, shard).map_err(|why| format!("{}: {why}", ShardId(shard.shard_id)))
    })
}

/// The ranges cover all keys once: one is the first, and each boundary ends as many as it begins. An answer shows keys
/// as text, so the boundaries in the reserved range of etcd's API have lost their order.
fn judge_cover(shards: &[ShardView]) -> Result<(), String> {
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

fn judge_shard(demand: &Demand, live: &Live, shard: &ShardView) -> Result<(), String> {
    let on = |replicas: &[&ReplicaView]| stores(live, replicas.iter().map(|replica| &replica.store_id));
    let (learners, voters): (Vec<_>, Vec<_>) = shard.replicas.iter().partition(|replica| replica.learner);
    let leaders: Vec<_> = shard.replicas.iter().filter(|replica| replica.role == "L").collect();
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
    if gone.len() > usize::from(demand.lost_store) {
        return Err(format!("it has voters on {}, of which {} does not run", on(&voters), on(&gone)));
    }
    let expected = demand.replicas.min(live.len() + gone.len());
    if voters.len() != expected || !learners.is_empty() {
        let learners = if learners.is_empty() { String::new() } else { format!(", and learners on {}", on(&learners)) };
        return Err(format!("it should have {expected} voters, and has voters on {}{learners}", on(&voters)));
    }
    // No shard is moved for balance or location while one of its replicas is silent.
    if !gone.is_empty() {
        return Ok(());
    }
    let zones = |nodes: Vec<&usize>| nodes.into_iter().map(|node| zone(*node, demand.zones)).collect::<BTreeSet<_>>();
    let used = zones(homes.iter().filter_map(|store| live.get(store)).collect()).len();
    let possible = zones(live.values().collect()).len().min(expected);
    if used < possible {
        return Err(format!("its voters on {} are in {used} zones, and could be in {possible}", on(&voters)));
    }
    Ok(())
}

/// The voters of Prophet's group, by the body of `GET /prophet`.
pub fn prophet_voters(body: &str) -> Result<Vec<u64>, String> {
    #[derive(Deserialize)]
    struct Answer {
        members: Vec<Member>,
    }
    #[derive(Deserialize)]
    struct Member {
        #[serde(default)]
        id: u64,
        #[serde(default = "yes")]
        voter: bool,
    }
    let answer: Answer =
        serde_json::from_str(body).map_err(|error| format!("cannot parse Prophet's members {body}: {error}"))?;
    Ok(answer.members.iter().filter(|member| member.voter).map(|member| member.id).collect())
}

/// Judges the body of `GET /prophet`: its group has all its voters.
pub fn judge_prophet(members: usize, body: &str) -> Result<(), String> {
    let voters = prophet_voters(body)?.len();
    if voters == members { Ok(()) } else { Err(format!("Prophet's group has {voters} voters instead of {members}")) }
}

/// Judges the body of `GET /operators`: nothing is under way any more.
pub fn judge_operators(body: &str) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Answer {
        running: Vec<serde_json::Value>,
    }
    let answer: Answer =
        serde_json::from_str(body).map_err(|error| format!("cannot parse the operators {body}: {error}"))?;
    match answer.running.first() {
        None => Ok(()),
        Some(first) => Err(format!("{} operators are under way, such as {first}", answer.running.len())),
    }
}

/// Judges the body of `GET /status`: a converged cluster reports that it is healthy.
pub fn judge_health(body: &str) -> Result<(), String> {
    let answer: serde_json::Value =
        serde_json::from_str(body).map_err(|error| format!("cannot parse the status {body}: {error}"))?;
    if answer["healthy"] == true { Ok(()) } else { Err(format!("the cluster is not healthy: {}", answer["problems"])) }
}

fn yes() -> bool {
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(store: u64, replicas: &str) -> String {
        format!(
            r#"{{"store-id":{store},"shards":[{{"shard-id":3,"replicas":[{replicas}],"range":{{"start":"","end":""}}}}]}}"#
        )
    }

    fn bodies(replicas: &str, nodes: u64) -> BTreeMap<usize, String> {
        (0..nodes).map(|node| (node as usize, body(node + 1, replicas))).collect()
    }

    fn replica(id: u64, store: u64, role: &str) -> String {
        format!(r#"{{"replica-id":{id},"store-id":{store},"role":"{role}"}}"#)
    }

    fn judge_replicas(replicas: &[String], nodes: u64, lost_store: bool) -> Result<(), String> {
        judge(&Demand { replicas: 3, lost_store, views: usize::MAX, zones: 0 }, &bodies(&replicas.join(","), nodes))
    }

    #[test]
    fn three_voters_on_live_stores_and_a_leader_are_fine() {
        let full = [replica(10, 1, "F"), replica(11, 2, "L"), replica(12, 4, "F")];
        assert_eq!(judge_replicas(&full, 4, false), Ok(()));
        assert!(judge_replicas(&full, 3, false).unwrap_err().contains("store-4 does not run"));
        assert_eq!(judge_replicas(&full, 3, true), Ok(()));
        let described = judge_replicas(&full[..2], 4, false).unwrap_err();
        assert!(
            described.contains("should have 3 voters, and has voters on store 1 (node0) and store 2 (node1)"),
            "{described}"
        );
    }

    #[test]
    fn no_leader_or_two_voters_on_a_store_are_reported() {
        let leaderless = [replica(10, 1, "F"), replica(11, 2, "F"), replica(12, 3, "F")];
        assert!(judge_replicas(&leaderless, 4, false).unwrap_err().contains("0 leaders"));
        let crowded = [replica(10, 1, "L"), replica(11, 2, "F"), replica(12, 2, "F")];
        assert!(judge_replicas(&crowded, 4, false).unwrap_err().contains("one store"));
    }

    #[test]
    fn voters_that_could_be_further_apart_are_reported() {
        let full = [replica(10, 1, "F"), replica(11, 2, "L"), replica(12, 4, "F")].join(",");
        let judge = |nodes, zones| {
            judge(&Demand { replicas: 3, lost_store: false, views: usize::MAX, zones }, &bodies(&full, nodes))
        };
        assert_eq!(judge(5, 0), Ok(()));
        assert_eq!(judge(5, 2), Ok(()));
        // Stores 1 and 4 are in one zone of three.
        assert!(judge(5, 3).unwrap_err().contains("could be in 3"));
        assert_eq!(judge(4, 4), Ok(()));
    }

    #[test]
    fn a_node_that_knows_no_shard_is_reported() {
        let bodies = BTreeMap::from([(0, r#"{"store-id":1,"shards":null}"#.to_owned())]);
        let demand = Demand { replicas: 3, lost_store: false, views: usize::MAX, zones: 0 };
        assert!(judge(&demand, &bodies).unwrap_err().contains("do not cover"));
    }
}
