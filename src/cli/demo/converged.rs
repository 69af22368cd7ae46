//! The readiness checks that must pass before the demo invites the user to kill a node.

use matrixkv_client::{
    api::cluster::{Prophet, Shards},
    http::{Connection, RequestError},
};
use matrixkv_env::Platform;
use serde::de::{DeserializeOwned, IgnoredAny};

/// Succeeds if the node at `address` is ready, and otherwise returns the reason.
pub(super) async fn check_ready(env: &Platform, address: &str) -> Result<(), String> {
    get_json::<IgnoredAny>(env, address, "/ready").await.map(drop)
}

/// Succeeds if the node at `address` sees `replicas` voters in every shard and `members` voters in Prophet. `/ready` is
/// not enough, because the first node is ready while it holds the only replica.
pub(super) async fn check_fault_tolerant(
    env: &Platform,
    address: &str,
    replicas: usize,
    members: usize,
) -> Result<(), String> {
    let shards: Shards = get_json(env, address, "/shards").await?;
    let shards = shards.all();
    if shards.is_empty() {
        return Err("no shard is known yet".into());
    }
    for shard in shards {
        let voters = shard.replicas.iter().filter(|replica| !replica.learner).count();
        if voters != replicas {
            return Err(format!("shard {} has {voters} voters of {replicas}", shard.shard_id));
        }
    }
    let prophet: Prophet = get_json(env, address, "/prophet").await?;
    let voters = prophet.members.iter().filter(|member| member.voter).count();
    if voters != members {
        return Err(format!("Prophet has {voters} voters of {members}"));
    }
    Ok(())
}

async fn get_json<T: DeserializeOwned>(env: &Platform, address: &str, path: &str) -> Result<T, String> {
    let describe = |error: RequestError| format!("{address}: {error}");
    let mut connection = Connection::open(env, address).await.map_err(describe)?;
    let response = connection.request("GET", path, &[]).await.map_err(describe)?;
    match response.status {
        200 => serde_json::from_slice(&response.body).map_err(|error| format!("{address}{path}: {error}")),
        _ => Err(format!("{address}: {}", String::from_utf8_lossy(&response.body))),
    }
}
