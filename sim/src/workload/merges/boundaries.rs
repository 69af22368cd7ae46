//! Checks that shard boundaries settle once the clients have stopped. Empty shards must be merged, no shard may
//! alternate between splitting and merging, none may stay frozen or be left over from a merge, and Prophet must count
//! only live shards.

use std::time::Duration;

use matrixkv::{
    api::{cluster::Shards, status::Status},
    config::parse_duration,
    etcd_layer::rows::is_reserved_key,
    types::Shard,
};

use crate::{
    cluster::{Cluster, probe},
    show,
    world::World,
};

/// No run waits for a longer `merge-after`.
const MERGE_AFTER_MAX: Duration = Duration::from_secs(10);

/// With a `split-load` up to this value, a single read between two heartbeats may make a shard count as busy.
const TINY_SPLIT_LOAD: u64 = 100;

/// Waits until the boundaries have settled, in a run that has had merges or is expected to have them.
pub(super) async fn require_settled_boundaries(world: &World) {
    let (knobs, observer) = (world.knobs(), &world.record().observer);
    let merge_after = merge_after(world);
    if merge_after.is_none() && observer.model().tally.merge_steps == 0 {
        return;
    }
    // Allow time for a shard to be reported as idle, and for Prophet to act on that.
    let round = merge_after.unwrap_or_default() + (knobs.shard_heartbeat + knobs.store_heartbeat) * 2;
    let changes = || observer.model().tally.splits + observer.model().tally.merge_steps;
    let (mut since, mut before) = (world.now(), changes());
    let at_rest = probe::eventually(world, async || {
        if std::mem::replace(&mut before, changes()) != before {
            since = world.now();
        }
        let is_still = world.now() >= since + round;
        let checked =
            if is_still { check(world, merge_after.is_some()).await } else { Err("they still change".into()) };
        checked.map_err(|why| format!("the shards are not at rest: {why}"))
    });
    world.record().count("runs whose borders came to rest", at_rest.await.into());
}

/// Returns the longest `merge-after` that the cluster may have, or `None` unless it is certain to merge within a run.
fn merge_after(world: &World) -> Option<Duration> {
    let model = world.model();
    let possible = model.intents.settings.values("merge-after", world.now()).map(|value| parse_duration(value));
    let soon = possible.map(|time| time.filter(|time| !time.is_zero() && *time <= MERGE_AFTER_MAX));
    soon.collect::<Option<Vec<_>>>()?.into_iter().max()
}

/// Returns whether etcd keyspaces may count as busy without any client. A sequencer reads the end of its log every
/// second.
fn may_keyspaces_stay_busy(world: &World) -> bool {
    let is_tiny = |load: &String| load.parse().is_ok_and(|load| (1..=TINY_SPLIT_LOAD).contains(&load));
    world.model().intents.settings.values("split-load", world.now()).any(is_tiny)
}

async fn check(world: &World, merges: bool) -> Result<(), String> {
    let observer = &world.record().observer;
    if let Some(shard) = observer.model().shards.merging().first().filter(|_| !world.has_stuck_merge()) {
        return Err(format!("this one is frozen, or left over from a merge: {}", show::shard(shard)));
    }
    // Prophet merges only shards that are fully replicated and not busy.
    let may_stay_busy = may_keyspaces_stay_busy(world);
    let is_idle = |shard: &Shard| !(may_stay_busy && is_reserved_key(&shard.range.start));
    let needless = observer.model().needless_shard(is_idle);
    if let Some(shard) = needless.filter(|_| merges && !world.is_incomplete()) {
        return Err(format!("this one has no rows, and is not merged: {}", show::shard(&shard)));
    }
    let node = *world.nodes_up().last().ok_or("no node is up")?;
    let Status { shards: counted, .. } = probe::get_json(world, node, "/status").await?;
    let listed: Shards = probe::get_json(world, node, "/shards").await?;
    let mut shown: Vec<_> = listed.all().iter().map(|shard| shard.shard_id).collect();
    shown.sort_unstable();
    let living: Vec<_> = observer.model().shards.iter().map(|shard| shard.id.0).collect();
    if counted != living.len() || shown != living {
        return Err(format!("node{node} counts {counted} shards and shows {shown:?}, and there are {living:?}"));
    }
    Ok(())
}
