//! Runs `ctl verify` as an administrator would. After corruption, verification must eventually report all data as
//! intact, and it must never find diverged replicas. The simulator does not trust that result, and also reads the
//! values from the disks.

use std::time::Duration;

use madsim::time::sleep;
use serde_json::{Value, json};

use super::{
    Cluster,
    call::{Call, elements},
};
use crate::{
    check::{Invariant, sums},
    env::{SimDisk, Trace},
    show,
    world::{State, World},
};

const POLL_EVERY: Duration = Duration::from_millis(400);

/// Why a verification has not passed yet.
struct Pending {
    why: String,
    /// Whether a node did not take part or has restarted since, so that the verification must start over.
    must_restart: bool,
}

/// Verifies the cluster, and returns whether all data was found intact in time. Reports a violation if not.
pub async fn require_no_corruption(world: &World) -> bool {
    let Err(why) = wait_until_verified(world, World::SETTLES_WITHIN).await else { return true };
    world.record().violation(Invariant::Recovery, world.now(), why);
    false
}

/// Repeats verification until all nodes have read their data and no corruption remains, or until `limit` has passed.
pub async fn wait_until_verified(world: &World, limit: Duration) -> Result<(), String> {
    let (until, mut must_begin) = (world.now() + limit, true);
    for turn in 0.. {
        let call = if must_begin { Call::post("/verify", json!({})) } else { Call::get("/verify") };
        let called = call.to_any(world, turn).await;
        let answer = called.json();
        if !elements(&answer["replicas"]["different"]).is_empty() {
            return Err(format!("a verification finds replicas that differ: {called}"));
        }
        let pending = match called.status() {
            Some(200) => pending(world, &answer, must_begin),
            _ => Some(Pending { why: format!("{call} gets {called}"), must_restart: must_begin }),
        };
        let Some(Pending { why, must_restart }) = pending else { break };
        must_begin = must_restart;
        if world.now() > until {
            return Err(format!("{} after a verification began, {why}", show::time(limit)));
        }
        sleep(POLL_EVERY).await;
    }
    if let Some((node, key)) = corrupt_value(world) {
        return Err(format!("a verification passes, and {key} is damaged on node{node}"));
    }
    world.record().count("verifications that found all data sound", 1);
    Ok(())
}

/// Returns the node and key of a corrupt value, if any. Reads copies of the disks without waiting, because the next
/// write to the key would hide the corruption.
pub fn corrupt_value(world: &World) -> Option<(usize, String)> {
    if !world.model().intents.damage.has_rot {
        return None;
    }
    world.nodes_in(State::Up).into_iter().filter(|node| world.is_store(*node)).find_map(|node| {
        let copy = SimDisk::new(0, 0, Trace::new());
        copy.put_back(&world.disk(node).image());
        Some((node, matrixkv::probe::without_counting_probes(|| sums::corrupt_value(&copy))?))
    })
}

/// Returns `None` if every store has read all its data and found it intact.
fn pending(world: &World, answer: &Value, has_just_begun: bool) -> Option<Pending> {
    let mut waits_for = None;
    for node in (0..world.knobs().nodes).filter(|node| world.state(*node) != State::Gone && world.is_store(*node)) {
        let own = elements(&answer["stores"]).iter().rfind(|store| store["name"] == world.name(node));
        let why = format!("node{node} is {}", own.unwrap_or(&Value::Null));
        match own.and_then(|own| Some((own["state"].as_str()?, own["damaged"].as_u64()?))) {
            Some(("done", 0)) => {}
            // Starting another verification would delay those that the node needs to refill its replicas.
            Some(("idle", _)) if own.is_some_and(|own| !own["damaged-file"].is_null()) => waits_for = Some(why),
            Some(("silent", _)) if !has_just_begun => waits_for = Some(why),
            Some(("done" | "reading", _)) => waits_for = Some(why),
            _ => return Some(Pending { why, must_restart: true }),
        }
    }
    waits_for.map(|why| Pending { why, must_restart: false })
}
