//! Checks that a retried transaction gets the results of its first attempt, even after its shard was split, merged or
//! moved.

use std::time::Duration;

use serde_json::json;

use super::has_lost_writes;
use crate::{
    check::Invariant,
    client::{
        Client, fast_clocks,
        http::{Request, WriteId},
    },
    cluster::Cluster,
    fault::{merge, split},
    knobs::seeded_rng,
    plan::Plan,
    world::World,
};

/// The first key stores the results. Both boundaries are split and merged repeatedly, so the keys are sometimes in one
/// shard and sometimes in two.
const KEYS: [&str; 2] = ["sum/a", "sum/z"];
const BOUNDARIES: [&str; 2] = ["sum/", "sum/m"];

const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Increments both keys until the end of `plan`. Each transaction is sent until it has two successful responses.
pub async fn count(world: World, plan: Plan) {
    let (knobs, clocks) = (world.knobs(), fast_clocks(&plan));
    let (mut client, mut rng) = (Client::of_watcher(&world), seeded_rng(knobs.seed, "sums"));
    let add = |key| json!({ "op": "add", "key": key, "by": 1 });
    for round in 0.. {
        let id = client.maybe_in_session("sum").unwrap_or(WriteId::IdempotencyKey(format!("sum-{round}")));
        let request = Request::post("/txn", json!({ "then": KEYS.map(add) })).with_id(Some(&id));
        let (began, mut bodies) = (world.now(), Vec::new());
        while bodies.len() < 2 {
            world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX / knobs.load_factor)).await;
            if world.now() >= plan.end_at {
                return;
            }
            match client.exchange(client.draw_node(&mut rng), &request).await {
                Ok(response) if response.status == 200 => bodies.push(response.json()),
                // The session has expired.
                Ok(response) if response.status == 409 => break,
                _ => {}
            }
            if bodies.len() == 1 && plan.allows_more_faults(knobs) && world.now() < plan.heal_at && rng.chance(0.4) {
                let (number, key) = (rng.below(64), BOUNDARIES[rng.below(2) as usize]);
                let _ =
                    if rng.chance(0.5) { split(&world, number, key).await } else { merge(&world, number, key).await };
            }
        }
        let [first, second] = &bodies[..] else { continue };
        // A clock jump can cut short the ten minutes for which a shard remembers results.
        if has_lost_writes(&world) || !clocks.gain(began, world.now()).is_zero() {
            continue;
        }
        let may_be_dropped = knobs.thresholds.contains_key("replay-bytes") && second["results-missing"].is_string();
        if first["results"].is_array() && first == second {
            world.record().count("results replayed", 1);
        } else if !may_be_dropped {
            let why = format!("{request} gets {first}, and its retry gets {second}");
            world.record().violation(Invariant::Answer, world.now(), why);
        }
    }
}
