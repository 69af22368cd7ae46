//! Some nodes return with data directories that the others know to be stale. No healthy node may exit, and no copy may
//! serve stale data alongside a node that knows it is stale.
//!
//! Fencing guarantees this only if each healthy node has heard from the original since the copy was made, and has
//! persisted that. So each case waits until that holds.

use matrixkv::{client::key_path, types::Rng};

use super::{
    drill::FIRST_COPY,
    folders::{self, MEMORY_SAVED, others, shuffled},
    marks::Marks,
};
use crate::{
    cluster::{Cluster, call::Call},
    env::{Image, KillKind},
    knobs::{millis, pick},
    workload::second::{self, all, require_exit, start, stop},
    world::World,
};

const KNOWN_AS_OLD: &str = "a node beside it knows that its folder is an old copy";

/// Runs copies of all data directories in a drill, and then replaces one node with its copy.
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
    // Inject no link faults, which would partition the originals too.
    second::exercise(&drill, &["kill-leader", "pause", "power-loss"], rng).await?;
    replace_from_drill(world, &drill, pick(rng, &nodes), &nodes, marks, rng).await
}

/// Runs the copy of one data directory in a drill in which it gives up all other nodes, and then replaces its node with
/// it.
pub async fn recovered(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let node = rng.below(world.knobs().prophet_nodes as u64) as usize;
    let others = others(world, &[node]);
    let stores = folders::stores_of(world, &others).await?;
    let drill = copy_for_drill(world, &[node]).await?;
    let mut kept = marks.acknowledged();
    kept.retain(|key| must_keep(&drill, node, key.as_bytes()));
    drill.start(node);
    folders::recover(&drill, &others, stores).await?;
    for key in kept {
        let has_mark = async || {
            let called = Call::get(key_path(key.as_bytes())).to(&drill, node).await;
            if called.text() == "v" { Ok(()) } else { Err(format!("a recovered copy that had {key} answers {called}")) }
        };
        second::eventually(&drill, has_mark).await?;
    }
    world.sleep(MEMORY_SAVED).await;
    stop(&drill, &[node]).await?;
    // The copy is a majority on its own, so nothing can stop it from serving. Clients therefore use only the other
    // nodes.
    replace_from_drill(world, &drill, node, &others, marks, rng).await
}

/// Returns whether a recovery from `node` alone must keep `key`, because its voter there has every write. A shard in the
/// middle of a move or a merge is exempt, because the recovery may complete that and drop the replica.
fn must_keep(world: &World, node: usize, key: &[u8]) -> bool {
    let model = world.model();
    model.shards.unabsorbed().iter().filter(|shard| shard.range.contains(key)).any(|shard| {
        let is_steady = shard.peers.len() == world.knobs().replicas && !model.shards.is_frozen(shard.id);
        let is_voter = shard.voters().any(|peer| model.shards.node_of(shard.id, peer.replica) == Some(node));
        is_steady && is_voter && model.progress.has_all(node, shard.id)
    })
}

async fn copy_for_drill(world: &World, nodes: &[usize]) -> Option<World> {
    stop(world, &all(world)).await?;
    let drill = world.fork(FIRST_COPY);
    nodes.iter().for_each(|node| drill.give_data_dir(*node, &world.disk(*node).image(), false));
    start(world, &all(world));
    second::require_recovery(world).await?;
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
    copy.give_data_dir(node, &drill.disk(node).image(), true);
    copy.start(node);
    let clients = rng.fork();
    let beside_copy = async {
        // A healthy node that restarts alongside the copy can reject it only from what it has persisted.
        second::inject_faults(world, 3, rng.fork()).await;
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

/// Replaces the data directory of `node` with `image`.
fn put_back(world: &World, node: usize, image: &Image, is_stale: bool) {
    world.record().observer.lost_data_dir(node);
    world.give_data_dir(node, image, is_stale);
    world.disk(node).power_loss();
}

/// Restarts up to all but one of the nodes with copies that predate their last restarts. These nodes must exit, and
/// must be accepted again once their real data directories are back.
pub async fn from_before_restarts(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let mut nodes = shuffled(all(world), rng);
    nodes.truncate(rng.between(1, nodes.len() as u64 - 1) as usize);
    let images = || Vec::from_iter(nodes.iter().map(|node| world.disk(*node).image()));
    let copies = images();
    for _ in 0..pick(rng, &[1, 2, 2, 3]) {
        stop(world, &nodes).await?;
        start(world, &nodes);
        second::require_recovery(world).await?;
    }
    marks.write(world, 5, rng).await?;
    world.sleep(MEMORY_SAVED).await;
    stop(world, &nodes).await?;
    let originals = images();
    nodes.iter().zip(&copies).for_each(|(node, copy)| put_back(world, *node, copy, true));
    for _ in 0..2 {
        start(world, &nodes);
        marks.during(world, &all(world), rng.fork(), require_exit(world, &nodes, KNOWN_AS_OLD)).await?;
    }
    nodes.iter().zip(&originals).for_each(|(node, original)| put_back(world, *node, original, false));
    start(world, &nodes);
    Some(())
}

/// Stops all three nodes gracefully after a few writes, and then starts an old copy alongside the node that missed the
/// last writes. Without fencing, the two would form a majority that lacks those writes.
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
    marks.during(world, &all(world), rng.fork(), require_exit(world, &[node], KNOWN_AS_OLD)).await?;
    world.restart(last);
    folders::start_empty(world, &[node]).await;
    Some(())
}

/// Gives up two nodes that have writes which the third lacks. They are rejected when they return. The administrator
/// then stops the third node and overrides the rejection, which must bring those writes back.
pub async fn given_up(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let survivor = pick(rng, &all(world));
    let lost = others(world, &[survivor]);
    let stores = folders::stores_of(world, &lost).await?;
    stop(world, &[survivor]).await?;
    marks.write(world, 3, rng).await?;
    second::kill(world, &lost, KillKind::Process).await;
    let hasty = world.fork(0);
    hasty.give_data_dir(survivor, &world.disk(survivor).image(), false);
    hasty.start(survivor);
    folders::recover(&hasty, &lost, stores).await?;
    world.sleep(MEMORY_SAVED).await;
    lost.iter().for_each(|node| world.expect_refusal(*node, true));
    start(world, &lost);
    require_exit(world, &lost, "a node beside it has given it up").await?;
    stop(&hasty, &[survivor]).await?;
    for &node in &lost {
        // No node has started more often than this.
        world.configure(node, |options| options.config.disown_incarnation = 9);
        world.expect_refusal(node, false);
    }
    start(world, &lost);
    marks.read_all(world).await?;
    folders::start_empty(world, &[survivor]).await;
    Some(())
}
