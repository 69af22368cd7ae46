//! A retry gets the results of its first attempt, also after its shard was split, merged or moved.

use std::time::Duration;

use serde_json::{Value, json};

use super::has_lost_writes;
use crate::{
    check::Invariant,
    client::{Client, fast_clocks, once},
    cluster::Cluster,
    fault::{merge, split},
    knobs::{READERS, seeded_rng},
    plan::Plan,
    world::World,
};

/// The first key has the results. Both boundaries come and go, so the keys are in one shard or in two.
const KEYS: [&str; 2] = ["sum/a", "sum/z"];
const BOUNDARIES: [&str; 2] = ["sum/", "sum/m"];

const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Counts until the end of `plan`. A transaction is sent until it has two answers.
pub async fn count(world: World, plan: Plan) {
    let (knobs, clocks) = (world.knobs(), fast_clocks(&plan));
    let (mut client, mut rng) = (Client::new(world.clone(), knobs.clients + READERS), seeded_rng(knobs.seed, "sums"));
    let add = |key| json!({ "op": "add", "key": key, "by": 1 });
    let body = json!({ "then": KEYS.map(add) }).to_string();
    for round in 0.. {
        let id = once::session_number(&client).map_or(format!("sum-{round}"), |number| format!("sum {number}"));
        let (began, mut answers) = (world.now(), Vec::new());
        while answers.len() < 2 {
            world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX / knobs.load_factor)).await;
            if world.now() >= plan.end_at {
                return;
            }
            let (node, header) = (rng.below(knobs.nodes as u64) as usize, Some((once::header_of(&id), &id[..])));
            match client.send(node, "POST", "/txn", header, body.as_bytes()).await {
                Some(Ok(answer)) if answer.status == 200 => {
                    answers.push(serde_json::from_slice::<Value>(&answer.body).unwrap_or_default());
                }
                // The session has expired.
                Some(Ok(answer)) if answer.status == 409 => break,
                _ => {}
            }
            if answers.len() == 1 && plan.allows_more_faults(knobs) && world.now() < plan.heal_at && rng.chance(0.4) {
                let (number, key) = (rng.below(64), BOUNDARIES[rng.below(2) as usize]);
                let _ =
                    if rng.chance(0.5) { split(&world, number, key).await } else { merge(&world, number, key).await };
            }
        }
        let [first, second] = &answers[..] else { continue };
        // A clock that jumps ends the ten minutes for which a shard remembers.
        if has_lost_writes(&world) || !clocks.gain(began, world.now()).is_zero() {
            continue;
        }
        let may_be_dropped = knobs.thresholds.contains_key("replay-bytes") && second["results-missing"].is_string();
        if first["results"].is_array() && first == second {
            world.record().count("results replayed", 1);
        } else if !may_be_dropped {
            let why = format!("the transaction {id:?} gets {first}, and its retry gets {second}");
            world.record().violation(Invariant::Answer, world.now(), why);
        }
    }
}
