//! Transactions that do not conflict: each client writes the same value to two keys of its own, in two shards. Several
//! go through one node at once, so that they share its commands. Sometimes that node is paused between a transaction's
//! locks and its commit decision, until others have aborted the transaction and its first key has moved to another
//! shard.

use std::time::Duration;

use futures_util::future::{join, join_all};
use madsim::time::timeout;

use super::stripes::Together;
use crate::{
    client::Client,
    cluster::Cluster,
    fault::{merge, split},
    knobs::seeded_rng,
    plan::Plan,
    world::World,
};

/// The prefixes of a pair's two keys. The first shard boundary of the transactions lies between them.
const PREFIXES: [&str; 2] = ["txm/", "txo/"];

const CLIENTS: usize = 4;
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// A transaction whose coordinator is unresponsive is aborted within this time.
const ABORTED_WITHIN: Duration = Duration::from_millis(1800);

/// Writes pairs until the end of `plan`. Must run on the watcher's machine.
pub async fn write_all(world: World, plan: Plan) {
    let (knobs, client) = (world.knobs(), Client::of_watcher(&world));
    let (mut clients, mut rng) =
        (Vec::from_iter((0..CLIENTS).map(|nth| client.twin(nth))), seeded_rng(knobs.seed, "pairs"));
    loop {
        world.think(rng.duration(Duration::ZERO, PAUSE_MAX / world.knobs().load_factor)).await;
        if world.now() >= plan.end_at {
            return;
        }
        let (node, number, reads) = (rng.below(knobs.nodes as u64) as usize, rng.below(64), rng.chance(0.5));
        let delay = rng.duration(Duration::ZERO, knobs.latency_max() * 4 + knobs.sync_max() * 2);
        let stalls =
            plan.allows_more_faults(knobs) && world.now() + ABORTED_WITHIN * 2 < plan.heal_at && rng.chance(0.4);
        let stall = async {
            world.sleep(delay).await;
            let Some(incarnation) = stalls.then(|| world.pause_under(node, "a transaction")).flatten() else { return };
            world.sleep(ABORTED_WITHIN).await;
            let change = async {
                match number % 3 {
                    0 => split(&world, number, PREFIXES[0]).await,
                    1 => merge(&world, number, PREFIXES[0]).await,
                    _ => false,
                }
            };
            // Use a timeout, because the command may be sent to the paused node.
            let _ = timeout(ABORTED_WITHIN / 2, change).await;
            world.resume(node, incarnation);
        };
        let writes = clients.iter_mut().enumerate().map(|(pair, client)| write(client, node, pair, reads));
        join(join_all(writes), stall).await;
    }
}

async fn write(client: &mut Client<World>, node: usize, pair: usize, reads: bool) {
    let [first, second] = PREFIXES.map(|prefix| format!("{prefix}{pair}"));
    let (write, session) = (Some(Some(client.new_value(0))), &format!("pair{pair}"));
    Together { keys: &[&first, &second], reads, write, session }.send(client, node).await;
}
