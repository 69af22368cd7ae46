//! Checks the liveness of locks: a waiter gets a released lock, and a holder keeps its lock through an outage shorter
//! than its TTL.

use std::time::Duration;

use matrixkv::env::within;

use super::has_lost_writes;
use crate::{
    check::Invariant,
    client::{BACK_OFF, Client},
    cluster::{
        Cluster,
        call::{Call, encoded},
        probe::eventually,
        retry,
    },
    world::World,
};

const AWAITED: &str = "mutex/awaited";
/// Longer than any run, so only a release can end the wait.
const ENDLESS_TTL: Duration = Duration::from_secs(3600);
const WAITER_TTL: Duration = Duration::from_secs(10);

const RENEWED: &str = "mutex/renewed";
const RENEWED_TTL: Duration = Duration::from_secs(15);
/// The outage covers the first renewal, which is due after a third of the TTL, and outlasts its retries.
const OUTAGE_AFTER: Duration = Duration::from_secs(4);
const OUTAGE: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Takes a lock that never expires within a run, and waits for it as a second program, through all faults. Returns once
/// that program has acquired the lock.
pub async fn wait(world: World) {
    let client = Client::of_watcher(&world).rust_client(0).with_retries(TIMEOUT);
    // A request without a response may still have taken the lock. The next attempt then finds it held.
    let held = retry(&world, Duration::MAX, BACK_OFF.1, || client.try_lock(AWAITED, ENDLESS_TTL)).await;
    let lock = retry(&world, Duration::MAX, BACK_OFF.1, || client.lock(AWAITED, WAITER_TTL)).await;
    world.record().count("waiters that got a released lock", 1);
    drop(held);
    // Any result is valid, because `release` keeps deleting the key until this task has finished.
    let _ = lock.expect("the retries have no deadline").unlock().await;
}

/// Releases the lock of [`wait`] in the healed cluster, and checks that the waiter finishes.
pub async fn release(world: &World, has_ended: impl Fn() -> bool) {
    let (delete, mut turns) = (Call::new("DELETE", format!("/kv/{}", encoded(AWAITED)), ""), 0..);
    eventually(world, async || {
        if has_ended() || has_lost_writes(world) || world.has_stuck_merge() {
            return Ok(());
        }
        // Only the first deletion that finds the key produces an event, so these retries cannot hide a missed wakeup.
        let called = delete.to_any(world, turns.next().expect("it has no end")).await;
        Err(format!("a waiter does not get the lock {AWAITED}, whose deletion gets {called}"))
    })
    .await;
}

/// Partitions a lock holder from all nodes of a fault-free cluster, and checks that it keeps its lock.
pub async fn outlast_outage(world: World) {
    let client = Client::of_watcher(&world).rust_client(0).with_retries(TIMEOUT).with_timeout(TIMEOUT);
    let fail = |why: String| world.record().violation(Invariant::Converged, world.now(), format!("{RENEWED}: {why}"));
    let lock = match client.lock(RENEWED, RENEWED_TTL).await {
        Ok(lock) => lock,
        Err(failure) => return fail(format!("a calm cluster does not grant it: {failure}")),
    };
    let (own, nodes) = (world.watcher_number(), 0..world.knobs().nodes);
    world.sleep(OUTAGE_AFTER).await;
    nodes.clone().for_each(|node| world.net().cut(own, node));
    world.sleep(OUTAGE).await;
    nodes.for_each(|node| world.net().mend(own, node));
    // Wait until the original TTL has passed, so that only a renewal after the outage can have kept the lock.
    let is_lost = within(&world.watcher_env(), RENEWED_TTL - OUTAGE_AFTER - OUTAGE / 2, lock.lost()).await.is_some();
    if is_lost || lock.unlock().await != Ok(true) {
        return fail(format!("its holder loses it in an outage of {OUTAGE:?}, with a TTL of {RENEWED_TTL:?}"));
    }
    world.record().count("holders that outlasted an outage", 1);
}
