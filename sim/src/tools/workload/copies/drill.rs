//! A copy of a cluster is a cluster of its own. For a restore drill, an administrator copies all disks at one moment,
//! and starts the copies at new addresses on the same network, while faults harm the originals. No message of a copy
//! may go to an original, and the copy must come to serve the rows of its own history.

use std::time::Duration;

use crate::{
    client::Client,
    cluster::{Cluster, probe},
    knobs::seeded_rng,
    plan::Plan,
    workload::{Phase, Phases, second},
    world::World,
};

/// The copy of node `n` is node `FIRST_COPY + n` of the network.
pub(super) const FIRST_COPY: usize = 20;

/// A node writes the addresses of the others to its disk within this time.
const ADDRESSES_SAVED: Duration = Duration::from_secs(5);

const GLANCE: Duration = Duration::from_millis(500);

/// Runs the drill, until the originals are healed.
pub(super) async fn run(world: &World, plan: &Plan, phases: &Phases) {
    world.sleep_until(seeded_rng(world.knobs().seed, "drill").duration(Duration::ZERO, plan.heal_at / 4)).await;
    while probe::is_replicated(world).await.is_err() {
        world.sleep(GLANCE).await;
    }
    world.sleep(ADDRESSES_SAVED).await;
    if plan.faults.iter().any(|timed| timed.fault.takes_a_voter() && timed.at <= world.now()) {
        return;
    }
    let copy = world.fork(FIRST_COPY);
    for node in second::all(world) {
        copy.give_folder(node, &world.disk(node).image(), false);
        copy.start(node);
    }
    phases.wait_for(Phase::Healed).await;
    for node in second::all(world) {
        let reader = copy.clone();
        let reading = copy.spawn(0, async move { Client::new(reader, 0).read_prefix(node, "").await });
        reading.await.expect("clients do not die");
    }
    second::judge_clients(&copy);
    copy.abandon().await;
    world.record().count("drills", 1);
}
