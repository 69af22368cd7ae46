//! Checks the cluster's health reports in cases where the truth is known exactly: an otherwise healthy cluster with one
//! fault or none.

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

/// Polling interval.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the time within which the status must report a lasting fault. It allows for stores to notice the silence,
/// and for elections to finish.
pub(super) fn bound(knobs: &Knobs) -> Duration {
    knobs.election_timeout() * 6 + Duration::from_secs(5)
}

/// Checks that the status, requested through the node `asked`, comes to name `faulty` and no other node, and reports no
/// outage. `faulty` must be the only node with a fault, and the fault must last. Until then the status must not be
/// healthy, unless the cluster can do without that node.
pub(super) async fn require_named(world: &World, asked: usize, faulty: usize) -> Result<(), String> {
    let (bound, name) = (bound(world.knobs()), Knobs::host(faulty));
    retry(world, world.now() + bound, RETRY_DELAY, || async {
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

/// Checks that the status names `node`, which advertises an address at which nothing listens. This is required only
/// while the node has a voter.
pub(super) async fn require_address_named(world: &World, node: usize) -> Result<(), String> {
    let named = require_named(world, (node + 1) % world.knobs().nodes, node).await;
    if health::share_a_shard(world, &[node]) { named } else { Ok(()) }
}

/// Checks the status after the link between two nodes has been cut for a long time. If they share a shard, the status
/// must name both, and must not say that the shard's third voter can stop.
pub(super) async fn require_cut_named(world: &World, one: usize, other: usize) -> Result<(), String> {
    let asked = (0..world.knobs().nodes).find(|node| ![one, other].contains(node)).expect("there are three members");
    let has_shared = health::share_a_shard(world, &[one, other]);
    let called = health::ask(world, asked, None).await;
    let names_both = |what: &String| [one, other].iter().all(|node| what.contains(&Knobs::host(*node)));
    if has_shared && health::share_a_shard(world, &[one, other]) && !health::troubles(&called).iter().any(names_both) {
        return Err(format!("node{asked} does not name it in {called}"));
    }
    // With three voters, the two would need the cut link to form a quorum if the third stopped.
    let trio = [one, other, asked];
    let needs_link = || health::has_shard_on(world, &trio);
    if needs_link() && health::ask(world, asked, Some(asked)).await.json()["can-stop"]["yes"] == true && needs_link() {
        return Err(format!("node{asked} says that it can stop, and shares a shard with both ends alone"));
    }
    Ok(())
}

/// Checks that a node that is cut off from all others, and so serves no shard, comes to report that it is not ready.
pub(super) async fn require_not_ready(world: &World, node: usize) -> Result<(), String> {
    let bound = bound(world.knobs());
    let refuses = || async { (Call::get("/ready").to(world, node).await.status() == Some(503)).ok_or(()) };
    retry(world, world.now() + bound, RETRY_DELAY, refuses)
        .await
        .map_err(|()| format!("it is ready for {}", show::time(bound)))
}

/// Checks that a node that has long been cut off lists no leader for any shard, because no shard can be served through
/// it.
pub(super) async fn require_no_leader_shown(world: &World, node: usize) -> Result<(), String> {
    let called = Call::get("/shards").to(world, node).await;
    let is_unserved = |shard: &Value| {
        shard["unserved"].is_string() && elements(&shard["replicas"]).iter().all(|replica| replica["role"] != "L")
    };
    let is_right = called.status() == Some(200) && elements(&called.json()["shards"]).iter().all(is_unserved);
    if is_right { Ok(()) } else { Err(format!("it answers /shards with {called}")) }
}

/// Checks that a node that is cut off comes to refuse connections to its Redis port. Otherwise Sentinel clients would
/// stay on it.
pub(super) async fn require_redis_closed(world: &World, node: usize) -> Result<(), String> {
    let knobs = world.knobs();
    let (env, address) = (world.watcher_env(), world.redis_address(node));
    // A node that has just lost its last replica notices the outage only after four unanswered heartbeats.
    let bound = bound(knobs) + RARE_HEARTBEAT * 4;
    let is_closed =
        retry(world, world.now() + bound, RETRY_DELAY, || async { env.connect(&address).await.err().ok_or(()) });
    is_closed.await.map_err(|()| format!("its Redis port is open for {}", show::time(bound)))?;
    Ok(())
}

/// Sets a down time shorter than the heartbeat interval, and checks that no store of the calm cluster is marked Down.
pub(crate) async fn shorten_down_time(world: &World) {
    if world.knobs().store_heartbeat < RARE_HEARTBEAT || world.is_incomplete() {
        return;
    }
    let held_down = || world.model().tally.stores_down;
    let before = held_down();
    Configure::set("max-container-down-time", "2s").send(world, world.knobs().seed).await;
    sleep(world.knobs().store_heartbeat + RETRY_DELAY).await;
    if held_down() > before {
        world.report_wrong_admin_response("a shorter down-time makes a healthy store Down".into());
    }
}
