//! Recovery and cost: a node catches up behind a narrow link, and deleting frees a small disk.
//! Where that does not happen by itself, the status must name the node and a remedy that works.

use std::{num::NonZeroU64, time::Duration};

use super::{
    Broken,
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

/// The time for a start, an election or a flush, beyond what the bytes take.
pub(super) const GRACE: Duration = Duration::from_secs(10);

/// The writes beside a node that catches up take a fifth of its link, and at most 50 values a second.
const LINK_SHARE: u32 = 5;
pub(super) const WRITE_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// It may take this multiple of the time that its link needs.
const CATCH_UP_FACTOR: u32 = 3;

/// It is sent at most one and a half times the values that it needs, and so much for heartbeats and headers.
const OVERHEAD_BYTES: u64 = 512 << 10;

/// Free bytes of a small disk beyond the reserve.
const SPARE_BYTES: u64 = 4 << 20;

/// The time in which a deletion frees a disk, or damage is repaired.
pub(super) const HEALS_WITHIN: Duration = Duration::from_secs(60);

/// `node` misses values, and returns behind a narrow link while clients write.
pub(super) async fn catch_up(load: &Load, node: usize, rate: NonZeroU64, missed_bytes: u64) -> Result<(), Broken> {
    let (world, missed) = (&load.world, missed_bytes.div_ceil(VALUE_BYTES));
    world.kill(node, KillKind::Process).await;
    write(load, 0..missed).await?;
    world.net().set_bandwidth(node, Some(rate));
    let sent_before = world.net().bytes_sent_to(node);
    world.restart(node);
    let per_value = Duration::from_secs_f64(VALUE_BYTES as f64 / rate.get() as f64);
    let limit = GRACE + per_value * missed as u32 * CATCH_UP_FACTOR;
    let interval = (per_value * LINK_SHARE).max(WRITE_INTERVAL_MIN);
    let meanwhile = limit.div_duration_f64(interval) as u64;
    let until = world.now() + limit;
    load.steady((missed..missed + meanwhile).map(|number| load.put(number, VALUE_BYTES)), interval).await;
    // Over a very narrow link the last write is long before the limit.
    world.sleep_until(until).await;
    let (sent, needed) = (world.net().bytes_sent_to(node) - sent_before, (missed + meanwhile) * VALUE_BYTES);
    let bytes = format!("was sent {sent} bytes for {needed} bytes of values");
    // Only the last writes may still be on their way.
    if let Some(lag) = lag_despite_remedy(load, node, world.knobs().election_timeout()).await {
        return Err((Invariant::Recovery, format!("after {} it {bytes}: {lag}", show::time(limit))));
    }
    if sent > needed * 3 / 2 + OVERHEAD_BYTES {
        return Err((Invariant::Cost, format!("it {bytes}")));
    }
    Ok(())
}

/// Clients write more than the disk of `node` holds, and delete it all. The next nodes may have such disks too.
pub(super) async fn free_space(load: &Load, node: usize, has_holes: bool, is_majority: bool) -> Result<(), Broken> {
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
    // Where most disks have space, each shard takes writes again by itself.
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
    // The administrator has done what the status advises, so no other remedy is tried.
    if let Some(lag) = wait_for(world, HEALS_WITHIN, || world.record().observer.laggard()).await {
        return Err((Invariant::Recovery, format!("{later} {lag}")));
    }
    // Below its reserve a store refuses writes.
    let kept = || disk.used().checked_sub(used_before).filter(|kept| *kept > SPARE_BYTES);
    match wait_for(world, HEALS_WITHIN, kept).await {
        Some(kept) => Err((Invariant::Cost, format!("{later} it keeps {kept} bytes, and has space for {SPARE_BYTES}"))),
        None => Ok(()),
    }
}

/// The replica that lags after `limit`, unless the remedy of the status for `node` ends that.
async fn lag_despite_remedy(load: &Load, node: usize, limit: Duration) -> Option<String> {
    let laggard = || load.world.record().observer.laggard();
    let lag = wait_for(&load.world, limit, laggard).await?;
    let advice = match follow_status(load, node).await {
        Ok(advice) => wait_for(&load.world, HEALS_WITHIN, laggard).await.map(|_| advice)?,
        Err(why) => why,
    };
    Some(format!("{lag}; {advice}"))
}

pub(super) async fn write(load: &Load, numbers: std::ops::Range<u64>) -> Result<(), Broken> {
    for number in numbers {
        load.insist(load.put(number, VALUE_BYTES)).await?;
    }
    Ok(())
}

/// Waits until `obstacle` is gone. Gives it if it is still there after `limit`.
async fn wait_for<T>(world: &World, limit: Duration, obstacle: impl Fn() -> Option<T>) -> Option<T> {
    retry(world, world.now() + limit, world.knobs().tick, || async { obstacle().map_or(Ok(()), Err) }).await.err()
}
