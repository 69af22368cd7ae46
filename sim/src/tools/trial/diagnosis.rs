//! The cluster's diagnosis where the truth is known exactly: a whole and calm cluster has one fault, or none.

use std::time::Duration;

use madsim::time::sleep;
use serde_json::Value;

use crate::{
    cluster::{
        Cluster,
        call::{Call, elements},
        health, retry,
    },
    fault::Configure,
    knobs::{Knobs, RARE_HEARTBEAT},
    show,
    world::World,
};

/// The pause between two questions.
const AGAIN: Duration = Duration::from_millis(200);

/// The time within which a lasting fault is named: the stores miss each other, and elections end.
pub(super) fn bound(knobs: &Knobs) -> Duration {
    knobs.election_timeout() * 6 + Duration::from_secs(5)
}

/// Only `faulty` has a fault, which lasts. The status through `asked` must come to name it, and no other node, and no
/// outage. Until then it must not be healthy, unless the cluster can do without that node.
pub(super) async fn demand_named(world: &World, asked: usize, faulty: usize) -> Result<(), String> {
    let (bound, name) = (bound(world.knobs()), Knobs::host(faulty));
    retry(world, world.now() + bound, AGAIN, || async {
        let called = health::ask(world, asked, None).await;
        let view = called.json();
        let problems = elements(&view["problems"]);
        let is_named = problems.iter().any(|problem| problem["what"].as_str().is_some_and(|what| what.contains(&name)));
        let is_real = |what: &String| what.contains(&name) || !what.contains("node");
        let has_outage = problems.iter().any(|problem| problem["severity"] == "outage");
        let troubles = health::troubles(&called);
        if !is_named || has_outage || !troubles.iter().all(is_real) {
            return Err(format!("for {} node{asked} reports {troubles:?} in {called}", show::time(bound)));
        }
        world.record().count("faults that the status named", 1);
        Ok(())
    })
    .await
}

/// `node` advertises an address at which nothing listens. That matters as long as it has a voter.
pub(super) async fn demand_address_named(world: &World, node: usize) -> Result<(), String> {
    let named = demand_named(world, (node + 1) % world.knobs().nodes, node).await;
    if health::share_a_shard(world, &[node]) { named } else { Ok(()) }
}

/// The link between two nodes has been cut for long. If they share a shard, no third node may go.
pub(super) async fn demand_cut_named(world: &World, one: usize, other: usize) -> Result<(), String> {
    let asked = (0..world.knobs().nodes).find(|node| ![one, other].contains(node)).expect("there are three members");
    let has_shared = health::share_a_shard(world, &[one, other]);
    let called = health::ask(world, asked, None).await;
    let names_both = |what: &String| [one, other].iter().all(|node| what.contains(&Knobs::host(*node)));
    if has_shared && health::share_a_shard(world, &[one, other]) && !health::troubles(&called).iter().any(names_both) {
        return Err(format!("node{asked} does not name it in {called}"));
    }
    // With three voters the two need each other without the third.
    let trio = [one, other, asked];
    let needs_link = || health::has_shard_on(world, &trio);
    if needs_link() && health::ask(world, asked, Some(asked)).await.json()["can-stop"]["yes"] == true && needs_link() {
        return Err(format!("node{asked} says that it can stop, and shares a shard with both ends alone"));
    }
    Ok(())
}

/// A node that is cut off from all others serves no shard, and must come to say so.
pub(super) async fn demand_not_ready(world: &World, node: usize) -> Result<(), String> {
    let bound = bound(world.knobs());
    let refuses = || async { (Call::get("/ready").to(world, node).await.status() == Some(503)).ok_or(()) };
    retry(world, world.now() + bound, AGAIN, refuses)
        .await
        .map_err(|()| format!("it is ready for {}", show::time(bound)))
}

/// No shard serves through a node that has been cut off for long, so its list of shards must show no leader.
pub(super) async fn demand_no_leader_shown(world: &World, node: usize) -> Result<(), String> {
    let called = Call::get("/shards").to(world, node).await;
    let is_unserved = |shard: &Value| {
        shard["unserved"].is_string() && elements(&shard["replicas"]).iter().all(|replica| replica["role"] != "L")
    };
    let is_right = called.status() == Some(200) && elements(&called.json()["shards"]).iter().all(is_unserved);
    if is_right { Ok(()) } else { Err(format!("it answers /shards with {called}")) }
}

/// A node that is cut off must come to refuse connections to its Redis port, or clients of Sentinel stay on it.
pub(super) async fn demand_redis_closed(world: &World, node: usize) -> Result<(), String> {
    let knobs = world.knobs();
    let (env, address) = (world.watcher_env(), world.redis_address(node));
    // A node that has just lost its last replica notices the outage by four unanswered heartbeats.
    let bound = bound(knobs) + RARE_HEARTBEAT * 4;
    let is_closed = retry(world, world.now() + bound, AGAIN, || async { env.connect(&address).await.err().ok_or(()) });
    is_closed.await.map_err(|()| format!("its Redis port is open for {}", show::time(bound)))?;
    world.record().count("Redis ports closed", 1);
    Ok(())
}

/// A down-time that is shorter than the interval between heartbeats makes no store of a calm cluster Down.
pub(crate) async fn shorten_down_time(world: &World) {
    if world.knobs().store_heartbeat < RARE_HEARTBEAT || world.is_incomplete() {
        return;
    }
    let held_down = || world.model().tally.stores_down;
    let before = held_down();
    let change = Configure { key: "max-container-down-time".into(), value: "2s".into(), is_invalid: false };
    change.send(world, world.knobs().seed).await;
    sleep(world.knobs().store_heartbeat + AGAIN).await;
    if held_down() > before {
        world.misleads("a shorter down-time makes a healthy store Down".into());
    }
}
