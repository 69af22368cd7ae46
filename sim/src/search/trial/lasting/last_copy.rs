//! Checks for corruption that leaves only one intact copy, or that no request and no verification encounters.

use std::time::Duration;

use madsim::time::sleep;
use matrixkv::engine::Table;
use serde_json::json;

use super::{
    Failure,
    damage::{COLD_VALUES, corrupt_page, refill},
    load::{Load, VALUE_BYTES},
    loss::{delete_lost, destroy},
    recovery::GRACE,
};
use crate::{
    check::Invariant,
    cluster::{
        Cluster,
        call::{Call, elements},
        probe, verification, wait_until,
    },
    env::KillKind,
    fault::{edit_at_rest, remove_replica, store_of},
    knobs::{Keeper, Knobs, seeded_rng},
    world::World,
};

const QUARANTINED_VALUES: &str = "/data/matrixkv/damaged-1.store.values";
/// Polling interval, which is shorter than a verification.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Corrupts a value on all nodes except the one after `first`, and injects the fault `harm` into that node, which holds
/// the last intact copy. Checks that the value is restored.
pub(super) async fn keep(load: &Load, first: usize, harm: Keeper) -> Result<(), Failure> {
    let (world, keeper) = (&load.world, (first + 1) % load.world.knobs().nodes);
    if harm == Keeper::Behind {
        world.disk(keeper).fill_up(world.knobs().disk_reserve() / 4);
        sleep(GRACE).await;
    }
    load.write(0..COLD_VALUES, VALUE_BYTES).await?;
    let number = seeded_rng(world.knobs().seed, "last copy").below(COLD_VALUES / 4);
    let store = store_of(world, keeper).await.ok_or((Invariant::Converged, format!("node{keeper} has no store")))?;
    if harm != Keeper::SetAside {
        destroy(world, number, (0..world.knobs().nodes).filter(|node| *node != keeper))?;
    }
    match harm {
        Keeper::Away => {
            world.kill(keeper, KillKind::Process).await;
            insist_on_deletion(load, number, first).await;
            world.restart(keeper);
        }
        Keeper::Behind => {
            insist_on_deletion(load, number, first).await;
            world.disk(keeper).restore_capacity();
        }
        Keeper::Removed => {
            load.insist(remove_replica(world, load.shard_of(number), store)).await?;
            sleep(GRACE).await;
        }
        Keeper::Refilled => {
            corrupt_page(load, keeper, number).await;
            world.restart(keeper);
        }
        Keeper::SetAside => outlast_corruption(load, keeper, number).await?,
    }
    require_recovery(world).await?;
    load.read_everywhere([number]).await
}

/// Repeatedly tells `node` to delete the keys of lost values, as an administrator might, while a client reads the value
/// `number`.
async fn insist_on_deletion(load: &Load, number: u64, node: usize) {
    for _ in 0..8 {
        load.get(number).to(&load.world, node).await;
        delete_lost().to(&load.world, node).await;
        sleep(GRACE / 4).await;
    }
}

/// Checks that `keeper` retains its quarantined files while the other copies are corrupt: the value `number` on all
/// other nodes, and one more value on each of them.
async fn outlast_corruption(load: &Load, keeper: usize, number: u64) -> Result<(), Failure> {
    let world = &load.world;
    let others: Vec<_> = (0..world.knobs().nodes).filter(|node| *node != keeper).collect();
    let has_files_aside = || world.disk(keeper).has_file(QUARANTINED_VALUES);
    corrupt_page(load, keeper, number).await;
    world.restart(keeper);
    // The verification makes the node read its corrupt page.
    tokio::select! {
        biased;
        _ = wait_until(world, Duration::MAX, POLL_INTERVAL, has_files_aside) => {}
        whole = require_recovery(world) => {
            world.record().skip("set-aside", "the page was rewritten or freed before it was read");
            return whole;
        }
    }
    destroy(world, number, others.iter().copied())?;
    for (node, further) in others.iter().zip(1..) {
        destroy(world, number + further, [*node].into_iter())?;
    }
    let (until, mut is_interrupted) = (world.now() + World::SETTLES_WITHIN, false);
    while has_files_aside() {
        if world.now() > until {
            return Err((Invariant::Cost, format!("node{keeper} keeps the files that it has set aside")));
        }
        // Restart another node during the verification. The node forgets its part, so that verification must not count
        // as proof.
        if !is_interrupted && is_verifying(world, keeper).await {
            is_interrupted = true;
            world.kill(others[0], KillKind::Process).await;
            world.restart(others[0]);
        }
        sleep(POLL_INTERVAL).await;
    }
    match verification::corrupt_value(world) {
        Some((node, key)) => Err((
            Invariant::Durable,
            format!("node{keeper} removes its old files while {key} is damaged on node{node}"),
        )),
        None => Ok(()),
    }
}

/// Returns whether the newest store of `node` has been asked to verify its data.
async fn is_verifying(world: &World, node: usize) -> bool {
    let answer = Call::get("/verify").to(world, node).await.json();
    let own = elements(&answer["stores"]).iter().rfind(|store| store["name"] == Knobs::host(node));
    own.is_some_and(|own| own["state"] == "reading" || own["state"] == "done")
}

/// Corrupts values in each shard on `node`, twice, and then removes a row. Checks that the slow background scrub
/// repairs them, because nothing else can notice.
pub(super) async fn scrub(load: &Load, node: usize) -> Result<(), Failure> {
    let world = &load.world;
    load.write(0..COLD_VALUES, VALUE_BYTES).await?;
    // The second round can only be found by a later pass of the scrub.
    for _ in 0..2 {
        let place = |number| load.place(node, number);
        (0..world.knobs().keys as u64).filter_map(place).for_each(|place| world.rot(node, place));
        let unrepaired = |(node, key)| Err(format!("no scrub repairs {key} on node{node}"));
        if !probe::eventually(world, async || verification::corrupt_value(world).map_or(Ok(()), unrepaired)).await {
            return Ok(());
        }
    }
    lose_row(load, node, None).await
}

/// Has nodes [refilled](refill). Then checks that a replica is rebuilt while one store is gone and there is no spare
/// one.
pub(super) async fn refill_and_rebuild(load: &Load, first: usize, count: usize) -> Result<(), Failure> {
    refill(load, first, count).await?;
    lose_row(load, first, Some(Call::post("/verify", json!({})))).await
}

/// Deletes a row on `node` in a way that leaves the disk's checksums valid. Checks that its replica is rebuilt, at the
/// latest after the request `trigger`.
async fn lose_row(load: &Load, node: usize, trigger: Option<Call>) -> Result<(), Failure> {
    let world = &load.world;
    let number = seeded_rng(world.knobs().seed, "lost row").below(COLD_VALUES);
    world.kill(node, KillKind::Process).await;
    let shard = load.shard_of(number);
    assert!(world.intend(|intents| intents.damage.add_replica(node, shard)), "no other replica is damaged");
    edit_at_rest(world, node, |batch| {
        batch.delete(Table::Data, load.key(number).into_bytes());
        Ok(())
    });
    world.restart(node);
    let is_rebuilt = probe::eventually(world, async || {
        if world.model().intents.damage.replicas.is_empty() {
            return probe::is_fully_replicated(world).await;
        }
        if let Some(trigger) = &trigger {
            trigger.to(world, node).await;
            sleep(GRACE / 2).await;
        }
        Err(format!("a replica on node{node} lacks a row, and is not rebuilt"))
    });
    if is_rebuilt.await { load.read_everywhere([number]).await } else { Ok(()) }
}

pub(super) async fn require_recovery(world: &World) -> Result<(), Failure> {
    let broken = |why| (Invariant::Recovery, why);
    verification::wait_until_verified(world, World::SETTLES_WITHIN).await.map_err(broken)?;
    probe::wait_until_fully_replicated(world, world.now() + World::SETTLES_WITHIN).await.map(drop).map_err(broken)
}
