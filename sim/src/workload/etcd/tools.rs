//! Administrative operations on a keyspace while its clients keep running: sharing it, and restoring it in place.

use std::{path::Path, time::Duration};

use matrixkv::{
    client::token_hash_hex,
    env::within,
    etcd_layer::{
        Status,
        proto::{RangeRequest, RangeResponse},
    },
};
use matrixkv_backup::{Backup, Consistency, Pace, RetryOptions, back_up, restore_keyspaces};
use serde_json::{Value, json};

use super::{
    caller::Caller,
    history::Restore,
    requests::{self, all_keys},
};
use crate::{
    check::Invariant,
    client::BACK_OFF,
    cluster::{Cluster, TIMEOUT, call::Call, login},
    knobs::millis,
    plan::Plan,
    workload::backups::SimStorage,
    world::World,
};

/// Name and token of the second user.
const SHARER: &str = "sharer";
/// Name and token of a user whose prefix restrictions apply in the shared keyspace.
const LIMITED: &str = "limited";
pub const PACE: Pace = Pace { rate: None, page_bytes: 64 << 10 };
/// The restore keeps retrying for longer than the faults of a run last.
pub const RETRY: RetryOptions = RetryOptions { in_flight: 4, give_up: Duration::from_secs(90) };
const BACKUP_DIR: &str = "/keyspace";
/// How long after the end of the plan a restore may still begin, if faults have delayed its backup.
const LATE_BY_MAX: Duration = Duration::from_secs(5);

/// Returns the name by which commands know the keyspace of the clients.
pub fn keyspace_title(world: &World) -> &'static str {
    if world.knobs().has_users { login::NAME } else { "default" }
}

/// Adds a user who shares the other clients' keyspace, and sends requests as that user.
pub async fn share(mut caller: Caller, end_at: Duration) {
    let world = &caller.world.clone();
    let hash = token_hash_hex(SHARER.as_bytes());
    let mut user = json!({ "command": "put", "name": SHARER, "token-sha256": hash, "role": "client", "write": ["x"] });
    user["keyspace"] = login::NAME.into();
    user["prefixes-apply"] = false.into();
    while world.knobs().has_users && world.now() < end_at / 2 {
        caller.think(millis(2000)).await;
        if Call::post("/users", user.clone()).to_any(world, caller.rng.nonzero_id()).await.status() == Some(200) {
            caller.login = (SHARER, SHARER);
            let limited = Caller::new(world, &caller.history, "limited sharer".into());
            requests::send_until(caller, end_at).await;
            return stay_within_prefixes(limited, user).await;
        }
    }
}

/// Adds `user` again under another name, with its prefix restrictions applied. Checks that no node lets it list all
/// keys.
async fn stay_within_prefixes(mut caller: Caller, mut user: Value) {
    let world = &caller.world.clone();
    user["name"] = LIMITED.into();
    user["token-sha256"] = token_hash_hex(LIMITED.as_bytes()).into();
    user["prefixes-apply"] = Value::Null;
    if Call::post("/users", user).to_any(world, caller.rng.nonzero_id()).await.status() != Some(200) {
        return;
    }
    caller.login = (LIMITED, LIMITED);
    for node in world.nodes_up() {
        let Ok(connection) = caller.connect_to(node).await else { continue };
        match within(&caller.env, TIMEOUT, connection.call::<RangeResponse>("KV/Range", &all_keys())).await {
            Some(Ok(_)) => {
                let message = format!("node{node} lists the whole keyspace for a user with a prefix");
                return world.record().violation(Invariant::Rights, world.now(), message);
            }
            Some(Err(error)) if error == Status::PERMISSION_DENIED => world.record().count("etcd lists denied", 1),
            _ => {}
        }
    }
}

/// Backs up the cluster, and a little later replaces the keyspace with that backup.
pub async fn restore(caller: Caller, plan: &Plan) {
    let mut caller = caller.with_long_timeout();
    let (world, env) = (&caller.world.clone(), &caller.env.clone());
    let nodes = Vec::from_iter((0..world.knobs().nodes).map(|node| world.client_address(node)));
    // A restore refuses requests for a while, which the calm at the end of a trial does not allow.
    let latest = if plan.is_trial(world.knobs()) { plan.heal_at } else { plan.end_at + LATE_BY_MAX };
    world.sleep_until(caller.rng.duration(plan.heal_at / 5, plan.heal_at / 2)).await;
    let context = SimStorage::default().context(env, &nodes);
    let (backup, backed_up) = loop {
        let (first, dir) = (caller.history.lock().newest, format!("{BACKUP_DIR}-{}", world.now().as_millis()));
        if first > 1
            && back_up(&context, Path::new(&dir), None, PACE, Consistency::Snapshot).await.is_ok()
            // A read after the backup gives an upper bound on the backup's revision.
            && let Ok(after) = caller.range(RangeRequest { count_only: true, ..all_keys() }).await
        {
            let backup = Backup::open(&context.repository, Path::new(&dir));
            let backup = backup.expect("the storage of the administrator has no faults");
            break (backup, first..=after.header.unwrap_or_default().revision);
        }
        if world.now() >= latest {
            return;
        }
        world.sleep(BACK_OFF.1).await;
    };
    caller.think(millis(1000)).await;
    if world.now() >= latest || !backup.has_keyspaces() {
        return;
    }
    let (began, title) = (world.now(), keyspace_title(world));
    caller.history.lock().is_restore_open = true;
    let outcomes = restore_keyspaces(env, &nodes, &backup, &[title.into()], true, RETRY).await;
    // A restore fails on a full disk, which leaves the keyspace's contents unknown.
    let Some(Ok(done)) = outcomes.into_iter().flatten().next() else { return };
    let revision = done.rsplit(' ').next().and_then(|last| last.parse().ok()).expect("the sentence ends with it");
    let ended = world.now();
    world.record().count("etcd keyspaces restored in place", 1);
    let read = caller.range(RangeRequest { revision, ..all_keys() }).await.ok();
    let keys = read.map(|read| read.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect());
    let mut history = caller.history.lock();
    history.compactions.push((revision, began));
    (history.restore, history.is_restore_open) = (Some(Restore { backed_up, ended, revision, keys }), false);
}
