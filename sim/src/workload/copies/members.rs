//! Checks that a Prophet member that lost its membership without an administrator's command becomes a voter again,
//! automatically and with the data directory that it has.

use std::time::Duration;

use matrixkv::types::Rng;

use super::{
    folders::{self, MEMORY_SAVED, shuffled},
    marks::Marks,
};
use crate::{
    cluster::Cluster,
    env::KillKind,
    knobs::millis,
    workload::second::{self, all, eventually, has_running_members},
    world::{State, World},
};

/// Starts a member before its volume is mounted, and then restarts it with the volume.
pub async fn late_mount(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let node = rng.below(world.knobs().prophet_nodes as u64) as usize;
    second::stop(world, &[node]).await?;
    let own = world.disk(node).image();
    folders::start_empty(world, &[node]).await;
    if rng.chance(0.6) {
        eventually(world, async || has_running_members(world).await).await?;
    } else {
        world.sleep(rng.duration(Duration::ZERO, millis(5000))).await;
    }
    second::stop(world, &[node]).await?;
    world.record().observer.lost_data_dir(node);
    // Prophet removes the old store once the new one has taken all its replicas.
    world.give_data_dir(node, &own, true);
    world.restart(node);
    second::inject_faults(world, 2, rng.fork()).await;
    marks.during(world, &all(world), rng.fork(), world.sleep(MEMORY_SAVED)).await;
    if world.state(node) == State::Up {
        world.expect_refusal(node, false);
    } else {
        folders::start_empty(world, &[node]).await;
    }
    Some(())
}

/// Loses three of five members. One of the two survivors continues alone, and the other must rejoin it.
pub async fn dropped(world: &World, rng: &mut Rng) -> Option<()> {
    let nodes = shuffled(all(world), rng);
    let (survivors, lost) = nodes.split_at(2);
    let stores = folders::stores_of(world, lost).await?;
    second::kill(world, lost, KillKind::Power).await;
    lost.iter().for_each(|node| world.keep_away(*node));
    world.intend(|intents| intents.members = survivors.iter().copied().collect());
    folders::recover(world, lost, stores).await?;
    second::inject_faults(world, 2, rng.fork()).await;
    eventually(world, async || has_running_members(world).await).await?;
    folders::start_empty(world, lost).await;
    Some(())
}
