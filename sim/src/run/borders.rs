//! V: once the clients have stopped, the borders of the shards come to rest. Emptied shards are merged, no shard is
//! split and merged in turn, none is frozen or left over, and Prophet counts only those that live.

use std::time::Duration;

use madsim::time::sleep;
use matrixkv::config::parse_duration;
use serde_json::Value;

use crate::{
    check::{Invariant, converge::RECONNECT},
    cluster::{Cluster, probe, views::elements},
    show,
    workload::Watchers,
    world::World,
};

/// The interval at which the shards are looked at.
const GLANCE: Duration = Duration::from_millis(200);

/// No run waits for a longer `merge-after`.
const MERGE_AFTER_MAX: Duration = Duration::from_secs(10);

/// Up to this `split-load`, a few watchers that resume their watches keep a shard busy, and a busy shard is not merged.
const LOAD_OF_WATCHERS: u64 = 100;

/// Waits for that rest, in a run that has had merges or is to have them.
pub(super) async fn demand_settled_borders(world: &World, watchers: &Watchers) {
    let (knobs, observer) = (world.knobs(), &world.record().observer);
    let merge_after = merge_after(world);
    if merge_after.is_none() && observer.tally().merge_steps == 0 {
        return;
    }
    if may_watchers_be_load(world) {
        watchers.stay();
    }
    // A shard is reported as idle, and Prophet decides.
    let round = merge_after.unwrap_or_default() + (knobs.shard_heartbeat + knobs.store_heartbeat) * 2;
    let bound = round * (observer.shards() as u32 + 3) + knobs.membership_check * 2 + RECONNECT * 2;
    let changes = || observer.tally().splits + observer.tally().merge_steps;
    let (until, mut since, mut before) = (world.now() + bound, world.now(), changes());
    loop {
        sleep(GLANCE).await;
        if std::mem::replace(&mut before, changes()) != before {
            since = world.now();
        }
        let is_still = world.now() >= since + round;
        let judged = if is_still { judge(world, merge_after.is_some()).await } else { Err("they still change".into()) };
        match judged {
            Ok(()) => return world.record().count("runs whose borders came to rest", 1),
            Err(_) if world.now() < until => {}
            Err(why) => {
                let message = format!("{} after the last request the shards are not at rest: {why}", show::time(bound));
                return world.record().violation(Invariant::Converged, world.now(), message);
            }
        }
    }
}

/// The longest `merge-after` that the cluster may have, if it surely merges within a run.
fn merge_after(world: &World) -> Option<Duration> {
    let mut truth = world.truth();
    let possible = truth.settings.register("merge-after")?.since(world.now()).map(|value| parse_duration(value));
    let soon = possible.map(|time| time.filter(|time| !time.is_zero() && *time <= MERGE_AFTER_MAX));
    soon.collect::<Option<Vec<_>>>()?.into_iter().max()
}

fn may_watchers_be_load(world: &World) -> bool {
    world.truth().settings.numbers("split-load", world.now()).any(|load| (1..=LOAD_OF_WATCHERS).contains(&load))
}

async fn judge(world: &World, merges: bool) -> Result<(), String> {
    let observer = &world.record().observer;
    if let Some(shard) = observer.merging().first().filter(|_| !world.has_stuck_merge()) {
        return Err(format!("this one is frozen, or left over from a merge: {}", show::shard(shard)));
    }
    // Only shards that have all their replicas are merged.
    if let Some(shard) = observer.needless_shard().filter(|_| merges && !world.is_incomplete()) {
        return Err(format!("this one has no rows, and is not merged: {}", show::shard(&shard)));
    }
    let node = *world.nodes_up().last().ok_or("no node is up")?;
    let view = async |path| {
        serde_json::from_str::<Value>(&probe::get(world, node, path).await?).map_err(|why| why.to_string())
    };
    let (counted, shown) = (view("/status").await?["shards"].as_u64(), view("/shards").await?);
    let mut shown: Vec<_> = elements(&shown["shards"]).iter().filter_map(|shard| shard["shard-id"].as_u64()).collect();
    shown.sort_unstable();
    let living: Vec<_> = observer.descriptors().iter().map(|shard| shard.id.0).collect();
    if counted != Some(living.len() as u64) || shown != living {
        return Err(format!("node{node} counts {counted:?} shards and shows {shown:?}, and there are {living:?}"));
    }
    Ok(())
}
