//! Checks recovery from corruption: corrupt values are fetched again, and a node with a corrupt page is refilled, with
//! power cuts during both. No administrator helps, except to start a verification, which stands in for the weekly
//! scrub.

use std::{path::Path, time::Duration};

use madsim::{
    task::{JoinHandle, spawn},
    time::sleep,
};
use matrixkv::{
    engine::{Engine, EngineError, LiveDataSize, ShrinkJob, Table},
    env::{Signal, SignalSender},
};
use serde_json::json;

use super::{
    Failure,
    load::{Load, VALUE_BYTES},
    recovery::{GRACE, HEALS_WITHIN, WRITE_INTERVAL_MIN},
};
use crate::{
    check::{
        Invariant,
        sums::{GIVEN_UP, STORE},
    },
    cluster::{
        call::{Call, encoded},
        probe, retry, wait_until,
    },
    env::{Among, KillKind},
    knobs::seeded_rng,
    world::World,
};

/// Number of values written before some of them are corrupted. They fill the WAL several times, so the first ones are
/// flushed.
pub(super) const COLD_VALUES: u64 = 256;
/// Together these keys are larger than the quarter of the reserve that a rewrite may use.
const LONG_KEYS: u64 = 700;
const LONG_KEY_BYTES: usize = 3000;
/// How often to poll a disk for the moment of a power cut.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Approximate number of disk operations in a start that quarantines files and creates new ones.
const QUARANTINE_OPERATIONS: u64 = 30;

/// Flips a bit in three values on each of `count` nodes, starting at `first`, and checks that they are repaired. One
/// value is read, one is needed by a write, and no client requests the third. Each value keeps two intact copies.
pub(super) async fn repair_values(load: &Load, first: usize, count: usize) -> Result<(), Failure> {
    let (world, nodes) = (&load.world, load.world.knobs().nodes);
    let mut rng = seeded_rng(world.knobs().seed, "power cuts in repairs");
    load.write(0..COLD_VALUES, VALUE_BYTES).await?;
    let (mut cold, mut damaged) = (0..COLD_VALUES, Vec::new());
    for node in (first..first + count).map(|node| node % nodes) {
        for _ in 0..3 {
            let found = cold.find_map(|number| Some((number, load.place(node, number)?)));
            let (number, place) = found.ok_or((Invariant::Recovery, format!("node{node} has flushed no value")))?;
            world.rot(node, place);
            damaged.push(number);
        }
        let [read, needed, _] = *damaged.last_chunk().expect("three were added");
        // Cut the power during the repair, which consists of a write and a sync.
        world.disk(node).arm_crash_among(Among::Files(".values"), rng.between(1, 3));
        let supervisor = restart_after_power_cut(world, node);
        load.get(read).to(world, node).await;
        // The first append shares a log entry with the one that hits the corruption, and has to be rolled back with it.
        let steps = [COLD_VALUES, needed].map(|number| json!({ "op": "append", "key": load.key(number), "value": "" }));
        load.insist(Call::post("/txn", json!({ "then": steps }))).await?;
        sleep(GRACE).await;
        end_power_cuts(world, node, supervisor).await;
    }
    // Overwrite the neighbouring values, so that garbage collection encounters the corrupt ones.
    let overwrites = cold.clone().chain(cold).map(|number| load.put(number, VALUE_BYTES));
    load.steady(overwrites, WRITE_INTERVAL_MIN).await;
    load.read_everywhere(damaged.clone()).await?;
    load.verify(HEALS_WITHIN).await?;
    let unread = damaged.chunks(3).zip(first..).map(|(numbers, node)| (node % nodes, numbers[2]));
    match unread.into_iter().find(|(node, number)| load.place(*node, *number).is_none()) {
        Some((node, number)) => Err((Invariant::Recovery, format!("node{node} has no sound {}", Load::marker(number)))),
        None => Ok(()),
    }
}

/// Flips a bit in a page on each of `count` nodes at once, starting at `first`, and checks that the nodes are refilled.
pub(super) async fn refill(load: &Load, first: usize, count: usize) -> Result<(), Failure> {
    let (world, all) = (&load.world, load.world.knobs().nodes);
    let mut rng = seeded_rng(world.knobs().seed, "power cuts in refills");
    load.write(0..COLD_VALUES, VALUE_BYTES).await?;
    let nodes: Vec<_> = (first..first + count).map(|node| node % all).collect();
    let is_over = SignalSender::new();
    for &node in &nodes {
        let number = rng.below(COLD_VALUES / 2);
        corrupt_page(load, node, number).await;
        drop(spawn(use_key(Load::new(world, node), node, number, is_over.signal())));
    }
    let mut supervisors = Vec::new();
    for &node in &nodes {
        world.restart(node);
        let (own, disk, operation) = (world.clone(), world.disk(node), rng.between(1, QUARANTINE_OPERATIONS));
        let arm = spawn(async move {
            wait_until(&own, Duration::MAX, POLL_INTERVAL, || disk.has_file(GIVEN_UP)).await;
            disk.arm_crash(operation);
        });
        supervisors.push((node, arm, restart_after_power_cut(world, node)));
        if node == first && all - count == all / 2 {
            require_stay(world, node).await?;
        }
    }
    let limit = HEALS_WITHIN * 2 * count as u32;
    let is_sound = load.verify(limit).await;
    is_over.raise();
    for (node, arm, supervisor) in supervisors {
        arm.abort();
        end_power_cuts(world, node, supervisor).await;
    }
    is_sound?;
    let until = world.now() + HEALS_WITHIN;
    probe::wait_until_fully_replicated(world, until).await.map_err(|why| (Invariant::Recovery, why))?;
    load.read_everywhere((0..COLD_VALUES).step_by(8)).await?;
    let has_old_files = |node: &&usize| world.disk(**node).content("damaged-1.store.redb").is_some();
    let are_removed = || async { nodes.iter().find(has_old_files).map_or(Ok(()), Err) };
    let removed = retry(world, until + HEALS_WITHIN, GRACE / 10, are_removed).await;
    removed.map_err(|node| (Invariant::Cost, format!("node{node} keeps its damaged files beside a healthy cluster")))
}

/// Checks that the corrupt `node` does not crash-loop while the majority needs it, because the other corrupt nodes are
/// still down. Once it has hit the corrupt page, no request may make it read that page again.
async fn require_stay(world: &World, node: usize) -> Result<(), Failure> {
    sleep(GRACE).await;
    let before = world.incarnation(node);
    sleep(GRACE * 2).await;
    match world.incarnation(node) - before {
        // Allow a few exits, because a witness that is elected leader has to try.
        ..=2 => Ok(()),
        exits => Err((Invariant::Recovery, format!("node{node} exits {exits} times more while the cluster needs it"))),
    }
}

/// Kills `node`, and flips a bit in the page that holds the key with this `number`.
pub(super) async fn corrupt_page(load: &Load, node: usize, number: u64) {
    load.world.kill(node, KillKind::Process).await;
    let place = page_of(&load.world, node, load.key(number).as_bytes()).expect("the disk was sound");
    assert!(load.world.spoil(node, STORE, Some(place.expect("the key is in the tree"))));
}

/// Repeatedly writes a key whose page is corrupt on `node`, and reads it through that node. A node that the cluster
/// needs must avoid that page. Even-numbered seeds skip the writes, which would hit the page before any read does.
async fn use_key(load: Load, node: usize, number: u64, is_over: Signal) {
    let writes = !load.world.knobs().seed.is_multiple_of(2);
    for turn in 0.. {
        sleep(GRACE / 20).await;
        if is_over.is_raised() {
            return;
        }
        if writes {
            load.send(load.put(number, VALUE_BYTES), turn).await;
        }
        load.get(number).to(&load.world, node).await;
    }
}

/// Flips a bit in a page of `node` while it runs, and checks that no verification passes while the disk still has the
/// corrupt page.
pub(super) async fn rewrite(load: &Load, node: usize) -> Result<(), Failure> {
    let (world, disk) = (&load.world, load.world.disk(node));
    let key = |number| format!("{}-{}", load.key(number), "k".repeat(LONG_KEY_BYTES));
    for number in 0..LONG_KEYS {
        load.insist(Call::new("PUT", format!("/kv/{}", encoded(&key(number))), "")).await?;
    }
    // A scrub forces the WAL to be flushed.
    load.verify(HEALS_WITHIN).await?;
    let place = disk.find(STORE, key(0).as_bytes()).ok_or((Invariant::Recovery, "it has flushed no key".into()))?;
    let bytes = || disk.content(STORE)?.get(place.start as usize..place.end as usize).map(<[u8]>::to_vec);
    disk.fill_up(world.knobs().disk_reserve() / 4 * 3);
    world.corrupt_running(node, STORE, place.clone());
    let wrong = bytes();
    if load.verify(GRACE).await.is_ok() && bytes() == wrong {
        return Err((Invariant::Recovery, "a verification passes while the disk still has that page".into()));
    }
    disk.restore_capacity();
    load.verify(HEALS_WITHIN * 2).await?;
    if bytes() == wrong { Err((Invariant::Recovery, "the disk keeps that page".into())) } else { Ok(()) }
}

/// Moves all rows of a stopped node into its tree, and returns the byte range of `key` in that file. Startup reads no
/// such page.
fn page_of(world: &World, node: usize, key: &[u8]) -> Result<Option<std::ops::Range<u64>>, EngineError> {
    let (disk, path) = (world.disk(node), Path::new(STORE));
    disk.revive();
    let engine = Engine::open(&disk.mount(), path)?;
    let mut shrinking = ShrinkJob::new(LiveDataSize::default(), u64::MAX, 0, 0.0);
    while !shrinking.is_done() {
        while engine.flush()? {}
        shrinking = engine.shrink(&disk.mount(), path, shrinking)?;
    }
    drop(engine);
    let engine = Engine::open(&disk.mount(), path)?;
    let place = disk.find_read(STORE, key, || engine.view().get(Table::Data, key));
    drop(engine);
    disk.fence();
    Ok(place)
}

fn restart_after_power_cut(world: &World, node: usize) -> JoinHandle<()> {
    let world = world.clone();
    spawn(async move {
        wait_until(&world, Duration::MAX, POLL_INTERVAL, || world.disk(node).crashed()).await;
        world.kill(node, KillKind::Power).await;
        world.record().count("power cuts in repairs", 1);
        sleep(POLL_INTERVAL * 10).await;
        world.restart(node);
    })
}

async fn end_power_cuts(world: &World, node: usize, supervisor: JoinHandle<()>) {
    world.disk(node).disarm();
    sleep(POLL_INTERVAL * 20).await;
    supervisor.abort();
}
