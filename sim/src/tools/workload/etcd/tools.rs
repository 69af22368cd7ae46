//! What an administrator does with a keyspace while its clients go on: share it, and restore it in place.

use std::{path::Path, time::Duration};

use matrixkv::{
    backup::{Backup, Moments, Pace, Tries, back_up, restore_keyspaces},
    env::Env,
    etcd_layer::proto::RangeRequest,
    front::hash_digits,
};
use serde_json::json;

use super::{
    caller::Caller,
    history::Restore,
    requests::{self, all_keys},
};
use crate::{
    cluster::{Cluster, call::Call, login},
    knobs::millis,
};

/// Name and token of the second user.
const SHARER: &str = "sharer";
const PACE: Pace = Pace { rate: None, page_bytes: 64 << 10 };
/// The tool outlasts the faults of a run.
const TRIES: Tries = Tries { in_flight: 4, give_up: Duration::from_secs(90) };
const FOLDER: &str = "/keyspace";

/// Adds a user who shares the keyspace of all other clients, and asks as that one.
pub async fn share(mut caller: Caller, end_at: Duration) {
    let world = &caller.world.clone();
    let hash = hash_digits(SHARER.as_bytes());
    let user = json!({ "command": "put", "name": SHARER, "token-sha256": hash, "role": "client", "write": ["x"], "keyspace": login::NAME });
    while world.knobs().has_users && world.now() < end_at / 2 {
        caller.think(millis(2000)).await;
        if Call::post("/users", user.clone()).to_any(world, caller.rng.id()).await.status() == Some(200) {
            world.record().count("etcd keyspaces shared", 1);
            caller.login = (SHARER, SHARER);
            return requests::ask_until(caller, end_at).await;
        }
    }
}

/// Backs the cluster up, and a little later replaces the keyspace with that copy.
pub async fn restore(caller: Caller, heal_at: Duration) {
    let mut caller = caller.patient();
    let (world, env) = (&caller.world.clone(), &caller.env.clone());
    let nodes = Vec::from_iter((0..world.knobs().nodes).map(|node| world.client_address(node)));
    world.sleep_until(caller.rng.duration(heal_at / 4, heal_at / 2)).await;
    let first = caller.history.lock().newest;
    if first <= 1 || back_up(env, &nodes, Path::new(FOLDER), PACE, Moments::One, |_| {}).await.is_err() {
        return;
    }
    let backup = Backup::open(env.disk(), Path::new(FOLDER)).expect("the disk of the administrator has no faults");
    // The backup has no revision beyond that of a read after it.
    let Ok(after) = caller.range(RangeRequest { count_only: true, ..all_keys() }).await else { return };
    let backed_up = first..=after.header.unwrap_or_default().revision;
    caller.think(millis(2000)).await;
    if world.now() >= heal_at || !backup.has_keyspaces() {
        return;
    }
    let (began, title) = (world.now(), if world.knobs().has_users { login::NAME } else { "default" });
    caller.history.lock().is_restore_open = true;
    let outcomes = restore_keyspaces(env, &nodes, &backup, &[title.into()], true, TRIES).await;
    // A full disk refuses a restore, and then nothing says which contents the keyspace has.
    let Some(Ok(done)) = outcomes.into_iter().flatten().next() else { return };
    let revision = done.rsplit(' ').next().and_then(|last| last.parse().ok()).expect("the sentence ends with it");
    let ended = world.now();
    let read = caller.range(RangeRequest { revision, ..all_keys() }).await.ok();
    let keys = read.map(|read| read.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect());
    let mut history = caller.history.lock();
    history.compactions.push((revision, began));
    (history.restore, history.is_restore_open) = (Some(Restore { backed_up, ended, revision, keys }), false);
    world.record().count("etcd keyspaces restored", 1);
}
