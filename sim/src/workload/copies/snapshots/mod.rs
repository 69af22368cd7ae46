//! Snapshots the volumes of all running nodes one after another, and restores the whole cluster from those snapshots.

mod keyspace;
mod restore;
mod series;

use madsim::time::{sleep, timeout};
use matrixkv::types::Rng;

use self::series::{Between, Series};
use super::{folders::others, marks::Marks};
use crate::{
    check::Past,
    cluster::Cluster,
    knobs::{millis, pick},
    workload::second::{self, all},
    world::World,
};

/// Starts all nodes with the configuration key `restored`, and returns the restored cluster. The cluster must converge
/// on one history that has every write from before the oldest snapshot, except in the ranges that it reports as lost.
/// No node may exit.
pub async fn with_key(mut world: World, marks: &Marks, rng: &mut Rng) -> Option<World> {
    // Sometimes restore twice, so that the data directories carry the state left by the first restore.
    for round in 1..=pick(rng, &[1, 1, 1, 1, 2]) {
        let between = pick(rng, &[Between::Writes, Between::Boundaries, Between::Anything, Between::Anything]);
        let series = Series::take(&world, marks, between, rng.chance(0.3), rng).await?;
        world = restore::run(&world, marks, &series, &format!("restore-{round}"), rng).await?;
    }
    Some(world)
}

/// Starts the nodes as after a power cut, the one with the newest snapshot last. Any node may exit, and earlier writes
/// may be lost, but no node may lack a write that is acknowledged from then on.
pub async fn without_key(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let between = pick(rng, &[Between::Writes, Between::Writes, Between::Boundaries]);
    let series = Series::take(world, marks, between, false, rng).await?;
    if series.has_new_owners {
        // After a move, the old and the new stores of a key may each form a majority. Only `restored` prevents that.
        return restore::run(world, marks, &series, "after-moves", rng).await.map(drop);
    }
    let (world, newest) = (&series.put_back(world, marks, Past::Forked).await, series.newest());
    second::start(world, &others(world, &[newest]));
    sleep(millis(pick(rng, &[0, 4000, 4000, 8000]))).await;
    // With few writes, the new log is shorter than that of the newest snapshot. With many, the point where they fork is
    // compacted away.
    let writes = async {
        for _ in 0..pick(rng, &[0, 0, 3, 20, 80]) {
            let _ = marks.try_write(world, &world.nodes_up(), rng).await;
        }
    };
    let _ = timeout(millis(10_000), writes).await;
    world.start(newest);
    let (nodes, clients) = (all(world), rng.fork());
    let late_appends = async {
        for _ in 0..12 {
            let any = pick(rng, &nodes);
            let node = pick(rng, &[newest, any]);
            world.net().hold(node, pick(rng, &[0.0, 0.2, 0.6]));
            sleep(rng.duration(millis(200), millis(1800))).await;
            world.net().deliver_old(node, 0.7);
            world.net().mend_all();
        }
    };
    marks.during(world, &nodes, clients, late_appends).await;
    Some(())
}
