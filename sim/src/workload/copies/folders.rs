//! Steps shared by the cases in which old data directories are put back.

use std::time::Duration;

use matrixkv::types::Rng;

use super::marks::{Marks, draw_boundary};
use crate::{
    cluster::{Cluster, probe},
    env::KillKind,
    fault::{begin_recovery, split, store_of},
    workload::{
        second::{self, all, eventually},
        users,
    },
    world::World,
};

/// Each node persists what it has learned about its peers within this time.
pub const MEMORY_SAVED: Duration = Duration::from_secs(7);

/// Bootstraps a cluster from empty data directories, makes a few splits, and writes some marks.
pub async fn bootstrap(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    second::start(world, &all(world));
    if world.knobs().has_users {
        users::add(world.clone()).await;
    }
    second::require_recovery(world).await?;
    for number in 0..rng.between(0, 3) {
        split(world, number, &draw_boundary(rng)).await;
    }
    marks.write(world, 12, rng).await?;
    world.sleep(MEMORY_SAVED).await;
    Some(())
}

/// Restarts `nodes` with empty data directories, and with a configuration that cannot bootstrap a new cluster.
pub async fn start_empty(world: &World, nodes: &[usize]) {
    second::kill(world, nodes, KillKind::Process).await;
    for &node in nodes {
        world.replace_data_dir(node);
        world.forbid_founding(node);
    }
    second::start(world, nodes);
}

/// Returns the store ids of `nodes`, which must be running.
pub async fn stores_of(world: &World, nodes: &[usize]) -> Option<Vec<u64>> {
    let mut stores = Vec::new();
    for &node in nodes {
        stores.push(
            eventually(world, async || store_of(world, node).await.ok_or(format!("node{node} has no store"))).await?,
        );
    }
    Some(stores)
}

/// Does what `ctl recover --yes` does for the `lost` nodes, which must be down, and their `stores`.
pub async fn recover(world: &World, lost: &[usize], stores: Vec<u64>) -> Option<()> {
    let (observer, left) = (&world.record().observer, others(world, lost));
    lost.iter().for_each(|node| observer.lost_data_dir(*node));
    let mut shards = world.model().shards.descriptors();
    shards.retain(|shard| !left.iter().any(|node| world.model().progress.has_data(*node, shard.id)));
    shards.iter().for_each(|shard| observer.lost_shard(shard.id));
    begin_recovery(world, lost.to_vec(), stores);
    eventually(world, async || {
        world.procedure().map_or(Ok(()), |step| Err(format!("an administrator {step}")))?;
        probe::get(world, left[0], "/scan?count-only=true").await.map(drop)
    })
    .await
}

/// Returns all nodes except `those`.
pub fn others(world: &World, those: &[usize]) -> Vec<usize> {
    all(world).into_iter().filter(|node| !those.contains(node)).collect()
}

/// Returns `nodes` in random order.
pub fn shuffled(mut nodes: Vec<usize>, rng: &mut Rng) -> Vec<usize> {
    nodes.sort_by_cached_key(|_| rng.nonzero_id());
    nodes
}
