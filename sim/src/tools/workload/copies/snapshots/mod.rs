//! The volumes of all running nodes are snapshotted one after the other, and the whole cluster comes back from them.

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

/// All nodes start with the key `restored`. The cluster must come to one history, with each write from before the
/// oldest snapshot outside the losses that it names, and no node may exit. Gives the restored cluster.
pub async fn with_key(mut world: World, marks: &Marks, rng: &mut Rng) -> Option<World> {
    // The folders of a second restore have the traces of the first.
    for round in 1..=pick(rng, &[1, 1, 1, 1, 2]) {
        let between = pick(rng, &[Between::Writes, Between::Boundaries, Between::Anything, Between::Anything]);
        let series = Series::take(&world, marks, between, rng.chance(0.3), rng).await?;
        world = restore::run(&world, marks, &series, &format!("restore-{round}"), rng).await?;
    }
    Some(world)
}

/// The nodes start as after a power cut, the one with the newest snapshot last. Any of them may exit, and earlier writes
/// may be lost. But no node may lack a write that is acknowledged from then on.
pub async fn without_key(world: &World, marks: &Marks, rng: &mut Rng) -> Option<()> {
    let between = pick(rng, &[Between::Writes, Between::Writes, Between::Boundaries]);
    let series = Series::take(world, marks, between, false, rng).await?;
    if series.has_new_owners {
        // The old and the new stores of a key may each have a majority, which only the key prevents.
        return restore::run(world, marks, &series, "after-moves", rng).await.map(drop);
    }
    let (world, newest) = (&series.put_back(world, marks, Past::Forked).await, series.newest());
    second::start(world, &others(world, &[newest]));
    sleep(millis(pick(rng, &[0, 4000, 4000, 8000]))).await;
    // With few writes the new log ends before that of the newest snapshot. With many the fork is compacted away.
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
