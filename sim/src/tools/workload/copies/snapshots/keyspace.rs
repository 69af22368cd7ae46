//! Checks an etcd keyspace across a restore. It must not reuse revisions that its clients saw after the snapshots.

use std::sync::Arc;

use matrixkv::{
    env::{Platform, within},
    etcd_layer::{
        Spawner, Status,
        client::Connection,
        proto::{AuthenticateRequest, AuthenticateResponse, PutRequest, PutResponse},
    },
    types::Rng,
};

use crate::{
    check::Invariant,
    cluster::{Cluster, PATIENCE, login},
    knobs::{etcd_address, pick},
    workload::second::{eventually, fail},
    world::World,
};

/// Writes a fixed key, and returns the revision.
pub async fn write(world: &World, rng: &mut Rng) -> Option<i64> {
    Some(put(world, rng).await?.header.unwrap_or_default().revision)
}

/// Checks that the key still exists, and that its next revision exceeds `highest`, the highest from before the restore.
pub async fn demand_jump(world: &World, highest: i64, rng: &mut Rng) -> Option<()> {
    let response = put(world, rng).await?;
    let revision = response.header.unwrap_or_default().revision;
    if response.prev_kv.is_none() {
        return fail(world, Invariant::Durable, "a key of etcd's API from before the snapshots is lost".into());
    }
    if revision <= highest {
        let why = format!("etcd's API gives revision {revision} after the restore, and gave {highest} before");
        return fail(world, Invariant::Keys, why);
    }
    Some(())
}

async fn put(world: &World, rng: &mut Rng) -> Option<PutResponse> {
    let has_users = world.knobs().has_users;
    let try_any_node = async || {
        let node = pick(rng, &world.nodes_up());
        let (env, address) = (world.watcher_env(), etcd_address(&world.http_address(node)));
        let call = async move { within(&env, PATIENCE * 2, put_at(&env, address, has_users)).await };
        let outcome = world.watcher().spawn(call).await.ok().flatten().unwrap_or(Err(Status::TIMED_OUT));
        outcome.map_err(|status| format!("node{node} answers a put of etcd's API with {status:?}"))
    };
    eventually(world, try_any_node).await
}

async fn put_at(env: &Platform, address: String, has_users: bool) -> Result<PutResponse, Status> {
    let socket = env.connect(&address).await.map_err(Status::unavailable)?;
    let spawning = env.clone();
    let spawner = Spawner(Arc::new(move |task| spawning.spawn("etcd client", task)));
    let mut connection = Connection::open_with_flow_window(Box::new(socket), &address, spawner, None).await?;
    if has_users {
        let login = AuthenticateRequest { name: login::NAME.into(), password: login::TOKEN.into() };
        let response: AuthenticateResponse = connection.call("Auth/Authenticate", &login).await?;
        connection.token = Some(response.token.try_into().map_err(Status::invalid)?);
    }
    connection.call("KV/Put", &PutRequest { key: "key".into(), prev_kv: true, ..PutRequest::default() }).await
}
