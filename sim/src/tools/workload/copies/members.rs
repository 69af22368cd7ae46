//! A member of Prophet that has lost its place without an administrator's order becomes a voter again, by itself and
//! with the folder that it has.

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

/// A member starts before its volume is mounted, and is then restarted with it.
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
    world.record().observer.lost_folder(node);
    // Prophet removes the old store once the new one has taken all its replicas.
    world.give_folder(node, &own, true);
    world.restart(node);
    folders::harm(world, 2, rng.fork()).await;
    marks.during(world, &all(world), rng.fork(), world.sleep(MEMORY_SAVED)).await;
    if world.state(node) == State::Up {
        world.expect_refusal(node, false);
        world.record().count("members that returned after a late mount", 1);
    } else {
        folders::start_empty(world, &[node]).await;
    }
    Some(())
}

/// Three of five members are lost. One of the other two goes on alone, and the second must join it.
pub async fn dropped(world: &World, rng: &mut Rng) -> Option<()> {
    let nodes = shuffled(all(world), rng);
    let (survivors, lost) = nodes.split_at(2);
    let stores = folders::stores_of(world, lost).await?;
    second::kill(world, lost, KillKind::Power).await;
    lost.iter().for_each(|node| world.keep_away(*node));
    world.intend(|intents| intents.members = survivors.iter().copied().collect());
    folders::recover(world, lost, stores).await?;
    folders::harm(world, 2, rng.fork()).await;
    eventually(world, async || has_running_members(world).await).await?;
    folders::start_empty(world, lost).await;
    Some(())
}
