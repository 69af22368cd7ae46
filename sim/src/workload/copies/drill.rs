//! Checks that a copy of a cluster is independent of the original. For a restore drill, an administrator copies all
//! disks at the same instant and starts the copies at new addresses on the same network, while the originals suffer
//! faults. No copy may send a message to an original, and the copied cluster must eventually serve the rows of its own
//! history.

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

/// A node persists its peers' addresses within this time.
const ADDRESSES_SAVED: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the drill, which lasts until the original cluster is healed.
pub(super) async fn run(world: &World, plan: &Plan, phases: &Phases) {
    world.sleep_until(seeded_rng(world.knobs().seed, "drill").duration(Duration::ZERO, plan.heal_at / 4)).await;
    while probe::is_replicated(world).await.is_err() {
        world.sleep(POLL_INTERVAL).await;
    }
    world.sleep(ADDRESSES_SAVED).await;
    if plan.faults.iter().any(|timed| timed.fault.takes_a_voter() && timed.at <= world.now()) {
        return;
    }
    let copy = world.fork(FIRST_COPY);
    for node in second::all(world) {
        copy.give_data_dir(node, &world.disk(node).image(), false);
        copy.start(node);
    }
    phases.wait_for(Phase::Healed).await;
    for node in second::all(world) {
        let reader = copy.clone();
        let reading = copy.spawn(0, async move { Client::new(reader, 0).read_prefix(node, "").await });
        reading.await.expect("clients do not die");
    }
    second::check_clients(&copy);
    copy.abandon().await;
    world.record().count("drills", 1);
}
