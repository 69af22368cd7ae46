//! Corruption in the rows of an incoming snapshot. No replica owns these rows yet, and the new replica will serve them
//! without having read them first.

use std::{num::NonZeroU64, time::Duration};

use madsim::time::sleep;

use super::{
    Failure,
    damage::COLD_VALUES,
    last_copy::require_recovery,
    load::{Load, VALUE_BYTES},
    recovery::GRACE,
};
use crate::{
    check::Invariant,
    cluster::{Cluster, verification, wait_until},
    env::KillKind,
    fault::{remove_replica, store_of},
    world::World,
};

/// Bytes per second. At this rate the snapshot takes longer than several verifications.
const BANDWIDTH: Option<NonZeroU64> = NonZeroU64::new(200_000);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time allowed for a flush. Until the flush ends, a value is read from memory and counts as still being written.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// Sends a snapshot to a new replica on `node` over a slow link, and flips a bit in the first value that is flushed.
/// Checks that no verification passes before that value is repaired.
pub(super) async fn verify(load: &Load, node: usize) -> Result<(), Failure> {
    let (world, knobs) = (&load.world, load.world.knobs());
    // The other nodes must be able to continue without this one.
    if knobs.nodes < 3 || knobs.prophet_nodes < 3 {
        return Ok(());
    }
    let store = store_of(world, node).await.ok_or((Invariant::Converged, format!("node{node} has no store")))?;
    // These keys are adjacent, and the node has never stored their values.
    let numbers = (1..=COLD_VALUES).map(|number| (COLD_VALUES + number) * knobs.keys as u64);
    let first = numbers.clone().min_by_key(|number| load.key(*number)).expect("there are values");
    world.kill(node, KillKind::Process).await;
    load.write(numbers, VALUE_BYTES).await?;
    let shard = load.shard_of(first);
    load.insist(remove_replica(world, shard, store)).await?;
    sleep(GRACE).await;
    world.net().set_bandwidth(node, BANDWIDTH);
    world.restart(node);

    let place = || load.place(node, first);
    wait_until(world, world.now() + World::SETTLES_WITHIN, POLL_INTERVAL, || place().is_some()).await;
    sleep(FLUSH_TIME).await;
    world.intend(|intents| intents.damage.arriving = Some(node));
    world.rot(node, place().ok_or((Invariant::Recovery, format!("node{node} gets no new replica of {shard}")))?);
    // This lookup reads only rows that replicas own, so it finds nothing while the snapshot is still arriving.
    let is_arriving = verification::corrupt_value(world).is_none();
    world.record().count("values damaged in an arriving snapshot", is_arriving.into());
    require_recovery(world).await?;
    world.net().set_bandwidth(node, None);
    match verification::corrupt_value(world) {
        Some((node, key)) => {
            Err((Invariant::Recovery, format!("a verification passes while {key} arrives damaged on node{node}")))
        }
        None => Ok(()),
    }
}
