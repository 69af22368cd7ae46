//! An administrator who keeps splitting, merging and moving the shard of the latest write. This forces the locks,
//! sessions, TTLs and watches of every workload to survive each of these changes while they are in use.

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

/// The timeout of a change, whose command may be sent to a paused node.
const CHANGE_MAX: Duration = Duration::from_millis(1500);

/// With more than this many additional shards, the administrator stops splitting. Each shard's heartbeats cost as much
/// to simulate as a client.
const NEW_SHARDS_MAX: u64 = 3;

/// A substring of every primary lock's key.
const PRIMARY_LOCK: &str = "!txn.";

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps changing shards until `heal_at`.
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

/// Makes one random change. Returns whether it succeeded, or `None` if there was none to request.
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
            // The right shard of a merge hands over its state, so usually pick the boundary that puts the busy shard on
            // the right.
            let is_right = shard.range.end.is_empty() || !shard.range.start.is_empty() && rng.chance(0.7);
            let boundary = if is_right { &shard.range.start } else { &shard.range.end };
            Some(merge(world, number, as_text(boundary)?).await)
        }
    }
}

/// Adds a replica and makes it the leader. State missing from its Raft snapshot only becomes visible when it leads.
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
            world.sleep(POLL_INTERVAL).await;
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

/// Returns `key` as text, if an administrator may use it as a shard boundary.
fn as_text(key: &[u8]) -> Option<&str> {
    let is_private =
        |text: &str| text.contains(PRIMARY_LOCK) || WriteId::is_overflow_bucket_key(key) || is_reserved_key(key);
    str::from_utf8(key).ok().filter(|text| !text.is_empty() && !is_private(text))
}
