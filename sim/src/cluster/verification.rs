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

/// The state of a verification.
enum Seen {
    Sound,
    /// The verification must continue, for the given reason.
    Waits(String),
    /// A node did not take part or has restarted since, so the verification must start over.
    Incomplete(String),
}

/// Verifies the cluster, and returns whether all data was found intact in time. Reports a violation if not.
pub async fn demand_sound(world: &World) -> bool {
    let Err(why) = wait_until_sound(world, World::SETTLES_WITHIN).await else { return true };
    world.record().violation(Invariant::Recovery, world.now(), why);
    false
}

/// Repeats verification until all nodes have read their data and no corruption remains, or until `limit` has passed.
pub async fn wait_until_sound(world: &World, limit: Duration) -> Result<(), String> {
    let (until, mut must_begin) = (world.now() + limit, true);
    for turn in 0.. {
        let call = if must_begin { Call::post("/verify", json!({})) } else { Call::get("/verify") };
        let called = call.to_any(world, turn).await;
        let answer = called.json();
        if !elements(&answer["replicas"]["different"]).is_empty() {
            return Err(format!("a verification finds replicas that differ: {called}"));
        }
        let why = match called.status() {
            Some(200) => match see(world, &answer, must_begin) {
                Seen::Sound => match damaged_value(world) {
                    Some((node, key)) => {
                        return Err(format!("a verification passes, and {key} is damaged on node{node}"));
                    }
                    None => break,
                },
                Seen::Waits(why) => {
                    must_begin = false;
                    why
                }
                Seen::Incomplete(why) => {
                    must_begin = true;
                    why
                }
            },
            _ => format!("{call} gets {called}"),
        };
        if world.now() > until {
            return Err(format!("{} after a verification began, {why}", show::time(limit)));
        }
        sleep(POLL_EVERY).await;
    }
    world.record().count("verifications that found all data sound", 1);
    Ok(())
}

/// Returns the node and key of a corrupt value, if any. Reads copies of the disks without waiting, because the next
/// write to the key would hide the corruption.
pub fn damaged_value(world: &World) -> Option<(usize, String)> {
    if !world.model().intents.damage.has_rot {
        return None;
    }
    world.nodes_in(State::Up).into_iter().filter(|node| world.is_store(*node)).find_map(|node| {
        let copy = SimDisk::new(0, 0, Trace::new());
        copy.put_back(&world.disk(node).image());
        Some((node, matrixkv::probe::without_counting_probes(|| sums::damaged_value(&copy))?))
    })
}

fn see(world: &World, answer: &Value, has_just_begun: bool) -> Seen {
    let mut seen = Seen::Sound;
    for node in (0..world.knobs().nodes).filter(|node| world.state(*node) != State::Gone && world.is_store(*node)) {
        let own = elements(&answer["stores"]).iter().rfind(|store| store["name"] == world.name(node));
        let why = format!("node{node} is {}", own.unwrap_or(&Value::Null));
        match own.and_then(|own| Some((own["state"].as_str()?, own["damaged"].as_u64()?))) {
            Some(("done", 0)) => {}
            // Starting another verification would delay those that the node needs to refill its replicas.
            Some(("idle", _)) if own.is_some_and(|own| !own["damaged-file"].is_null()) => seen = Seen::Waits(why),
            Some(("silent", _)) if !has_just_begun => seen = Seen::Waits(why),
            Some(("done" | "reading", _)) => seen = Seen::Waits(why),
            _ => return Seen::Incomplete(why),
        }
    }
    seen
}
