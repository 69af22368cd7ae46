//! Faults aimed at the keyspace, in addition to those of the plan. A sequencer that wakes from a pause runs alongside
//! its successor, a sequencer whose shard has a new leader commits over the network, and splits spread the rows of one
//! commit over several shards.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use madsim::time::timeout;
use matrixkv::{
    etcd_layer::{
        proto::{Empty, StatusResponse},
        rows::RowKeyBuilder,
    },
    types::{Rng, Shard},
};
use serde_json::{Value, json};

use super::{
    Etcd,
    caller::Caller,
    holder,
    requests::{KEYS, key},
};
use crate::{
    cluster::{
        call::{Call, elements},
        login,
    },
    fault::{STILL, post},
    knobs::{millis, pick},
    plan::Plan,
    world::World,
};

/// The longest time between two faults.
const INTERVAL_MAX: Duration = Duration::from_secs(4);

/// The timeout of an admin command, which may be sent to a paused node.
const COMMAND_MAX: Duration = Duration::from_secs(2);

/// Injects faults until the healing, if the plan allows additional faults.
pub async fn inject(mut caller: Caller, plan: &Plan) {
    let world = &caller.world.clone();
    // Split the keys from the log. A lagging node can then know the newest revision while its replica of the keys is
    // still catching up.
    let knobs = world.knobs().get::<Etcd>();
    if knobs.is_dense && !knobs.stays_in_one_shard && plan.allows_more_faults(world.knobs()) {
        world.sleep_until(world.now() + millis(500)).await;
        split_at(world, &rows_of(world).log_row_key(0), &mut caller.rng).await;
    }
    while plan.allows_more_faults(world.knobs()) {
        let at = world.now() + caller.rng.duration(millis(500), INTERVAL_MAX);
        if at + COMMAND_MAX >= plan.heal_at {
            return;
        }
        world.sleep_until(at).await;
        match caller.rng.below(5) {
            0 => move_leader(world, &mut caller.rng).await,
            1 | 2 if world.knobs().get::<Etcd>().stays_in_one_shard => {}
            1 | 2 => split(world, &rows_of(world), &mut caller.rng).await,
            _ => pause_sequencer(&mut caller, plan.heal_at).await,
        }
    }
}

fn rows_of(world: &World) -> RowKeyBuilder {
    RowKeyBuilder::for_keyspace(if world.knobs().has_users { login::NAME } else { "" })
}

fn shard_of_head(world: &World) -> Option<Shard> {
    let (observer, head) = (&world.record().observer, rows_of(world).head_row_key());
    observer
        .model()
        .shards
        .descriptors()
        .into_iter()
        .find(|shard| shard.range.contains(&head) && !observer.model().shards.is_absorbed(shard.id))
}

/// Returns the store that leads the shard with the keyspace's head row, according to `/shards`.
pub async fn leader_of_head(world: &World) -> Option<u64> {
    let (shard, view) = (shard_of_head(world)?, Call::get("/shards").to_any(world, 0).await.json());
    let shown = elements(&view["shards"]).iter().find(|shown| shown["shard-id"] == shard.id.0)?;
    elements(&shown["replicas"]).iter().find(|replica| replica["role"] == "L")?["store-id"].as_u64()
}

pub async fn move_leader(world: &World, rng: &mut Rng) {
    let Some(shard) = shard_of_head(world) else { return };
    let body = json!({ "command": "transfer-leader", "shard": shard.id.0, "store": pick(rng, &shard.peers).store.0 });
    world.record().count("etcd leaders moved", command(world, rng, "/operators", body).await.into());
}

async fn split(world: &World, rows: &RowKeyBuilder, rng: &mut Rng) {
    let (current, logged) = (rows.current_value_key(&key(rng.below(KEYS))), rows.log_row_key(rng.below(100) as i64));
    let boundaries =
        [current, rows.log_row_key(0), logged, rows.head_row_key(), rows.lease_key(0), rows.applier_id_key()];
    split_at(world, pick(rng, &boundaries.each_ref()), rng).await;
}

/// Splits at `key` through `/presplit`, the only endpoint that accepts a binary key. Prophet may merge the shards
/// again.
async fn split_at(world: &World, key: &Bytes, rng: &mut Rng) {
    let body = json!({ "key-base64": BASE64_STANDARD.encode(key) });
    world.record().count("etcd keyspaces split", command(world, rng, "/presplit", body).await.into());
}

/// Sends an admin command, and returns whether it succeeded.
async fn command(world: &World, rng: &mut Rng, path: &'static str, body: Value) -> bool {
    timeout(COMMAND_MAX, post(world, rng.below(64), path, body.to_string())).await.unwrap_or(false)
}

async fn pause_sequencer(caller: &mut Caller, heal_at: Duration) {
    let Ok(StatusResponse { leader: store, .. }) = caller.call("Maintenance/Status", &Empty {}).await else { return };
    let world = &caller.world.clone();
    let observer = &world.record().observer;
    let node = observer.model().shards.iter().find_map(|shard| {
        let peer = shard.peers.iter().find(|peer| peer.store.0 == store)?;
        observer.model().shards.node_of(shard.id, peer.replica)
    });
    let held = match node.filter(|_| world.knobs().get::<Etcd>().races_leases) {
        Some(node) => holder::hold_through(caller, node).await,
        None => None,
    };
    let election = world.knobs().election_timeout();
    let until = world.now() + caller.rng.duration(election, election * 2 + world.knobs().request_deadline);
    let Some(node) = node.filter(|_| until < heal_at) else { return };
    let Some(incarnation) = world.pause_under(node, "a sequencer") else { return };
    // Sometimes freeze the clock, as on a suspended machine. It wakes with no timer due, so its sequencer serves
    // requests before it checks the head row.
    let suspended = world.clock(node).filter(|_| world.knobs().get::<Etcd>().is_dense && caller.rng.chance(0.6));
    suspended.iter().for_each(|clock| world.set_drift(clock, STILL));
    let resume = async {
        world.sleep_until(until).await;
        suspended.iter().for_each(|clock| world.set_drift(clock, 0));
        world.resume(node, incarnation);
    };
    // Send a keep-alive that waits at the paused node. If the old sequencer confirmed it, its successor would not know
    // of the renewal.
    let renew = held.map(async |(lease, stream)| {
        world.sleep_until(until - world.knobs().latency_max() * 2).await;
        holder::keep_alive(caller, lease, &mut Some(stream)).await;
    });
    join(resume, OptionFuture::from(renew)).await;
}
