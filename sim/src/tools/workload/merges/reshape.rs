//! An administrator who keeps splitting, merging and moving the shard of the latest write. So the locks, sessions, TTLs
//! and watches of any workload have to survive each of these changes, while they are in use.

use std::time::Duration;

use madsim::time::timeout;
use matrixkv::{
    etcd_layer::rows::is_reserved_key,
    types::{Rng, Shard},
    wire::WriteId,
};
use serde_json::json;

use crate::{
    cluster::Cluster,
    fault::{merge, post, split, store_of},
    knobs::{pick, seeded_rng},
    world::World,
};

const PAUSE_MAX: Duration = Duration::from_millis(700);

/// A command may go through a node that stands still.
const CHANGE_MAX: Duration = Duration::from_millis(1500);

/// With so many more shards than at the start it only merges, since each shard's heartbeats cost as much as a client.
const NEW_SHARDS_MAX: u64 = 3;

/// A part of the key of each primary lock.
const PRIMARY_LOCK: &str = "!txn.";

const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Goes on until `heal_at`.
pub(super) async fn reshape(world: &World, heal_at: Duration) {
    let mut rng = seeded_rng(world.knobs().seed, "reshaping");
    loop {
        world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX)).await;
        if world.now() + CHANGE_MAX >= heal_at {
            return;
        }
        if let Ok(Some(true)) = timeout(CHANGE_MAX, change(world, &mut rng)).await {
            world.record().count("shards reshaped", 1);
        }
    }
}

/// Whether the change was done, if there was one to ask for.
async fn change(world: &World, rng: &mut Rng) -> Option<bool> {
    let key = world.model().rows.last_written.clone()?;
    let shard = shard_of(world, &key)?;
    let number = rng.below(64);
    let shards = world.model().shards.descriptors().len();
    match rng.below(8) {
        0 => Some(command(world, number, "transfer-leader", &shard, pick(rng, &shard.peers).store.0).await),
        1 | 2 => move_leader_to_new_replica(world, number, &shard).await,
        _ if rng.below(NEW_SHARDS_MAX + 1) + world.knobs().shards as u64 >= shards as u64 => {
            // The key becomes the first of the right shard, or the last of the left one.
            let boundary = format!("{}{}", as_text(&key)?, pick(rng, &["", "", "~"]));
            Some(split(world, number, &boundary).await)
        }
        _ => {
            // The right shard of a merge hands its state over, so it mostly is the busy one.
            let is_right = shard.range.end.is_empty() || !shard.range.start.is_empty() && rng.chance(0.7);
            let boundary = if is_right { &shard.range.start } else { &shard.range.end };
            Some(merge(world, number, as_text(boundary)?).await)
        }
    }
}

/// A replica that began with a raft snapshot shows only as a leader what that snapshot lacked.
async fn move_leader_to_new_replica(world: &World, number: u64, shard: &Shard) -> Option<bool> {
    for node in world.nodes_up() {
        let store = store_of(world, node).await?;
        if shard.peers.iter().any(|peer| peer.store.0 == store) {
            continue;
        }
        if !command(world, number, "add-replica", shard, store).await {
            return Some(false);
        }
        while !shard_of(world, &shard.range.start)?.voters().any(|peer| peer.store.0 == store) {
            world.sleep(POLL_PERIOD).await;
        }
        return Some(command(world, number, "transfer-leader", shard, store).await);
    }
    None
}

async fn command(world: &World, number: u64, command: &str, shard: &Shard, store: u64) -> bool {
    let body = json!({ "command": command, "shard": shard.id.0, "store": store });
    post(world, number, "/operators", body.to_string()).await
}

fn shard_of(world: &World, key: &[u8]) -> Option<Shard> {
    world.model().shards.descriptors().into_iter().find(|shard| shard.range.contains(key))
}

/// The key, if an administrator may name it as a boundary.
fn as_text(key: &[u8]) -> Option<&str> {
    let is_private =
        |text: &str| text.contains(PRIMARY_LOCK) || WriteId::is_overflow_bucket_key(key) || is_reserved_key(key);
    str::from_utf8(key).ok().filter(|text| !text.is_empty() && !is_private(text))
}
