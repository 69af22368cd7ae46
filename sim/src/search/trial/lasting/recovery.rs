//! Checks recovery and its cost: a node must catch up over a slow link, and deletions must free a small disk. If that
//! does not happen by itself, the status must name the node and a remedy that works.

use std::{num::NonZeroU64, time::Duration};

use super::{
    Failure,
    administrator::follow_status,
    load::{Load, VALUE_BYTES},
};
use crate::{
    check::Invariant,
    cluster::{Cluster, retry},
    env::KillKind,
    show,
    world::World,
};

/// Time allowed for a start, an election or a flush, on top of the time to transfer the data.
pub(super) const GRACE: Duration = Duration::from_secs(10);

/// While a node catches up, new writes use a fifth of its link, and at most 50 values per second.
const LINK_SHARE: u32 = 5;
pub(super) const WRITE_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// Catching up may take this multiple of the time that the link needs for the missed data.
const CATCH_UP_FACTOR: u32 = 3;

/// Allowance for heartbeats and headers. Beyond it, a node may be sent at most 1.5 times the bytes of the values that
/// it needs.
const OVERHEAD_BYTES: u64 = 512 << 10;

/// Free bytes of a small disk beyond the reserve.
const SPARE_BYTES: u64 = 4 << 20;

/// The time in which a deletion frees a disk, or damage is repaired.
pub(super) const HEALS_WITHIN: Duration = Duration::from_secs(60);

/// Makes `node` miss writes, restarts it behind a slow link while clients keep writing, and checks the time and bytes
/// that it takes to catch up.
pub(super) async fn catch_up(load: &Load, node: usize, rate: NonZeroU64, missed_bytes: u64) -> Result<(), Failure> {
    let (world, missed) = (&load.world, missed_bytes.div_ceil(VALUE_BYTES));
    world.kill(node, KillKind::Process).await;
    load.write(0..missed, VALUE_BYTES).await?;
    world.net().set_bandwidth(node, Some(rate));
    let sent_before = world.net().bytes_sent_to(node);
    world.restart(node);
    let per_value = Duration::from_secs_f64(VALUE_BYTES as f64 / rate.get() as f64);
    let limit = GRACE + per_value * missed as u32 * CATCH_UP_FACTOR;
    let interval = (per_value * LINK_SHARE).max(WRITE_INTERVAL_MIN);
    let meanwhile = limit.div_duration_f64(interval) as u64;
    let until = world.now() + limit;
    load.steady((missed..missed + meanwhile).map(|number| load.put(number, VALUE_BYTES)), interval).await;
    // With a very slow link, the last write is sent long before the limit.
    world.sleep_until(until).await;
    let (sent, needed) = (world.net().bytes_sent_to(node) - sent_before, (missed + meanwhile) * VALUE_BYTES);
    let bytes = format!("was sent {sent} bytes for {needed} bytes of values");
    // Only the last writes may still be in flight.
    if let Some(lag) = lag_despite_remedy(load, node, world.knobs().election_timeout()).await {
        return Err((Invariant::Recovery, format!("after {} it {bytes}: {lag}", show::time(limit))));
    }
    if sent > needed * 3 / 2 + OVERHEAD_BYTES {
        return Err((Invariant::Cost, format!("it {bytes}")));
    }
    Ok(())
}

/// Writes more than the disk of `node` holds, deletes it all, and checks that the space is freed. With `is_majority`,
/// the following nodes get small disks too.
pub(super) async fn free_space(load: &Load, node: usize, has_holes: bool, is_majority: bool) -> Result<(), Failure> {
    let world = &load.world;
    let (disk, free) = (world.disk(node), world.knobs().disk_reserve() + SPARE_BYTES);
    let (used_before, values) = (disk.used(), free / VALUE_BYTES);
    let nodes = world.knobs().nodes;
    for small in node..=node + if is_majority { nodes / 2 } else { 0 } {
        world.disk(small % nodes).set_holes(has_holes);
        world.disk(small % nodes).fill_up(free);
    }
    // A leader with a full disk may refuse these.
    load.steady((0..values).map(|number| load.put(number, VALUE_BYTES)), WRITE_INTERVAL_MIN).await;
    // If a majority of the disks has space, each shard must accept writes again without help.
    let until = world.now() + World::SETTLES_WITHIN;
    for number in (0..world.knobs().keys as u64).filter(|_| !is_majority) {
        while let Err(refusal) = load.insist(load.put(number, 100)).await {
            if world.now() > until {
                return Err(refusal);
            }
        }
    }
    for number in 0..values {
        load.insist(load.delete(number)).await?;
    }
    let later = format!("{} after all its values were deleted", show::time(HEALS_WITHIN));
    // The deletions are already the remedy that the status advises, so no other remedy is tried.
    if let Some(lag) = wait_for(world, HEALS_WITHIN, || world.record().observer.laggard()).await {
        return Err((Invariant::Recovery, format!("{later} {lag}")));
    }
    // The space must come back, because a store rejects writes while its free space is below the reserve.
    let kept = || disk.used().checked_sub(used_before).filter(|kept| *kept > SPARE_BYTES);
    match wait_for(world, HEALS_WITHIN, kept).await {
        Some(kept) => Err((Invariant::Cost, format!("{later} it keeps {kept} bytes, and has space for {SPARE_BYTES}"))),
        None => Ok(()),
    }
}

/// Returns a description of a replica that still lags after `limit`, unless following the status's remedy for `node`
/// lets it catch up.
async fn lag_despite_remedy(load: &Load, node: usize, limit: Duration) -> Option<String> {
    let laggard = || load.world.record().observer.laggard();
    let lag = wait_for(&load.world, limit, laggard).await?;
    let advice = match follow_status(load, node).await {
        Ok(advice) => wait_for(&load.world, HEALS_WITHIN, laggard).await.map(|_| advice)?,
        Err(why) => why,
    };
    Some(format!("{lag}; {advice}"))
}

/// Waits until `obstacle` returns `None`. Returns its last result if `limit` elapses first.
async fn wait_for<T>(world: &World, limit: Duration, obstacle: impl Fn() -> Option<T>) -> Option<T> {
    retry(world, world.now() + limit, world.knobs().tick, || async { obstacle().map_or(Ok(()), Err) }).await.err()
}
