//! Checks an etcd keyspace across a restore. It must not reuse revisions that its clients saw after the snapshots.

use matrixkv::{
    etcd_layer::proto::{PutRequest, PutResponse},
    types::Rng,
};

use crate::{
    check::Invariant,
    cluster::Cluster,
    knobs::pick,
    workload::{
        etcd::caller::Caller,
        second::{eventually, fail},
    },
    world::World,
};

/// Writes a fixed key, and returns the revision.
pub async fn write(world: &World, rng: &mut Rng) -> Option<i64> {
    Some(put(world, rng).await?.header.unwrap_or_default().revision)
}

/// Checks that the key still exists, and that its next revision exceeds `highest`, the highest from before the restore.
pub async fn require_jump(world: &World, highest: i64, rng: &mut Rng) -> Option<()> {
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
    let try_any_node = async || {
        let (node, own) = (pick(rng, &world.nodes_up()), world.clone());
        let call = world.watcher().spawn(async move {
            let mut caller = Caller::new(&own, &Default::default(), "restore".into()).with_long_timeout();
            let request = PutRequest { key: "key".into(), prev_kv: true, ..PutRequest::default() };
            let connection = caller.connect_to(node).await?;
            caller.finish(connection.call("KV/Put", &request)).await
        });
        let outcome = call.await.expect("clients do not die");
        outcome.map_err(|status| format!("node{node} answers a put of etcd's API with {status:?}"))
    };
    eventually(world, try_any_node).await
}
