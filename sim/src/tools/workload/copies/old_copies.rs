//! Some nodes return with folders that the others know to be stale. No sound node may exit, and no copy may serve old
//! data beside a node that knows better.
//!
//! Admission promises that only where each sound node has heard the original since the copy was made, and has saved it.
//! So each case waits for that.

use matrixkv::types::Rng;

use super::{
    drill::FIRST_COPY,
    folders::{self, MEMORY_SAVED, others, shuffled},
    marks::Marks,
};
use crate::{
    cluster::Cluster,
    env::{Image, KillKind},
    knobs::{millis, pick},
    workload::second::{self, all, demand_exit, start, stop},
    world::World,
};

const KNOWN_AS_OLD: &str = "a node beside it knows that its folder is an old copy";

/// Copies of all folders run in a drill, and one of them then replaces its node.
pub async fn drilled(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let nodes = all(world);
    let drill = copy_for_drill(world, &nodes).await?;
    // After a second start the copies have higher incarnations than their originals.
    if rng.chance(0.5) {
        start(&drill, &nodes);
        world.sleep(MEMORY_SAVED).await;
        stop(&drill, &nodes).await?;
    }
    start(&drill, &nodes);
    // A fault of links would cut the originals.
    second::exercise(&drill, &["kill-leader", "pause", "power-loss"], rng).await?;
    replace_from_drill(world, &drill, pick(rng, &nodes), &nodes, marks, rng).await
}

/// The copy of one folder gives all other nodes up in a drill, and then replaces its node.
pub async fn recovered(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let node = rng.below(world.knobs().prophet_nodes as u64) as usize;
    let others = others(world, &[node]);
    let stores = folders::stores_of(world, &others).await?;
    let drill = copy_for_drill(world, &[node]).await?;
    drill.start(node);
    folders::recover(&drill, &others, stores).await?;
    world.sleep(MEMORY_SAVED).await;
    stop(&drill, &[node]).await?;
    // The copy has a majority of its own, which no rule can keep from serving. So no client asks it.
    replace_from_drill(world, &drill, node, &others, marks, rng).await
}

async fn copy_for_drill(world: &World, nodes: &[usize]) -> Option<World> {
    stop(world, &all(world)).await?;
    let drill = world.fork(FIRST_COPY);
    nodes.iter().for_each(|node| drill.give_folder(*node, &world.disk(*node).image(), false));
    start(world, &all(world));
    second::demand_whole(world).await?;
    Some(drill)
}

async fn replace_from_drill(
    world: &World,
    drill: &World,
    node: usize,
    asked: &[usize],
    marks: &Marks,
    rng: &mut Rng,
) -> Option<()> {
    marks.write(world, 5, rng).await?;
    second::kill(world, &[node], KillKind::Power).await;
    world.keep_away(node);
    let copy = drill.moved(0);
    copy.give_folder(node, &drill.disk(node).image(), true);
    copy.start(node);
    let clients = rng.fork();
    let beside_copy = async {
        // A sound node that starts beside the copy has only its saved memory against it.
        folders::harm(world, 3, rng.fork()).await;
        second::kill(&copy, &[node], KillKind::Power).await;
        copy.restart(node);
        world.sleep(MEMORY_SAVED).await;
        marks.write(world, 3, rng).await
    };
    marks.during(world, asked, clients, beside_copy).await?;
    copy.abandon().await;
    folders::start_empty(world, &[node]).await;
    Some(())
}

/// Gives `node` another folder than its last one.
fn put_back(world: &World, node: usize, image: &Image, is_stale: bool) {
    world.record().observer.lost_folder(node);
    world.give_folder(node, image, is_stale);
    world.disk(node).power_loss();
}

/// Up to all nodes but one return with copies from before their last restarts. They must exit, and their true folders
/// must be admitted afterwards.
pub async fn from_before_restarts(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let mut nodes = shuffled(all(world), rng);
    nodes.truncate(rng.between(1, nodes.len() as u64 - 1) as usize);
    let images = || Vec::from_iter(nodes.iter().map(|node| world.disk(*node).image()));
    let copies = images();
    for _ in 0..pick(rng, &[1, 2, 2, 3]) {
        stop(world, &nodes).await?;
        start(world, &nodes);
        second::demand_whole(world).await?;
    }
    marks.write(world, 5, rng).await?;
    world.sleep(MEMORY_SAVED).await;
    stop(world, &nodes).await?;
    let originals = images();
    nodes.iter().zip(&copies).for_each(|(node, copy)| put_back(world, *node, copy, true));
    for _ in 0..2 {
        start(world, &nodes);
        marks.during(world, &all(world), rng.fork(), demand_exit(world, &nodes, KNOWN_AS_OLD)).await?;
    }
    nodes.iter().zip(&originals).for_each(|(node, original)| put_back(world, *node, original, false));
    start(world, &nodes);
    Some(())
}

/// After a few writes all three nodes stop gracefully. A copy then starts beside the node that has missed the last
/// writes, so the two would form a majority without these.
pub async fn in_quiet_cluster(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let [node, witness, last] = shuffled(all(world), rng)[..] else { unreachable!("the case has three nodes") };
    let copy = world.disk(node).image();
    marks.write(world, rng.between(3, 20), rng).await?;
    world.sleep(rng.duration(MEMORY_SAVED, MEMORY_SAVED * 2)).await;
    stop(world, &[witness]).await?;
    marks.write(world, 3, rng).await?;
    stop(world, &[node, last]).await?;
    put_back(world, node, &copy, true);
    for next in shuffled(vec![node, witness], rng) {
        world.sleep(millis(pick(rng, &[0, 3000]))).await;
        world.restart(next);
    }
    marks.during(world, &all(world), rng.fork(), demand_exit(world, &[node], KNOWN_AS_OLD)).await?;
    world.restart(last);
    folders::start_empty(world, &[node]).await;
    Some(())
}

/// Two nodes are given up although they have writes that the third lacks, and are refused when they return. The
/// administrator stops the third and overrules the refusal, which must bring these writes back.
pub async fn given_up(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let survivor = pick(rng, &all(world));
    let lost = others(world, &[survivor]);
    let stores = folders::stores_of(world, &lost).await?;
    stop(world, &[survivor]).await?;
    marks.write(world, 3, rng).await?;
    second::kill(world, &lost, KillKind::Process).await;
    let hasty = world.fork(0);
    hasty.give_folder(survivor, &world.disk(survivor).image(), false);
    hasty.start(survivor);
    folders::recover(&hasty, &lost, stores).await?;
    world.sleep(MEMORY_SAVED).await;
    lost.iter().for_each(|node| world.expect_refusal(*node, true));
    start(world, &lost);
    demand_exit(world, &lost, "a node beside it has given it up").await?;
    stop(&hasty, &[survivor]).await?;
    for &node in &lost {
        // No node has started more often.
        world.configure(node, |options| options.config.disown_incarnation = 9);
        world.expect_refusal(node, false);
    }
    start(world, &lost);
    marks.read_all(world).await?;
    folders::start_empty(world, &[survivor]).await;
    Some(())
}
