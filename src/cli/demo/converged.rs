//! The readiness checks that must pass before the demo invites the user to kill a node.

use anyhow::{Context as _, Result, bail, ensure};
use matrixkv_client::{
    api::cluster::{Prophet, Shards},
    http::Connection,
};
use matrixkv_env::Platform;
use serde::de::{DeserializeOwned, IgnoredAny};

/// Succeeds if the node at `address` is ready, and otherwise returns the reason.
pub(super) async fn check_ready(env: &Platform, address: &str) -> Result<()> {
    get_json::<IgnoredAny>(env, address, "/ready").await.map(drop)
}

/// Succeeds if the node at `address` sees `replicas` voters in every shard and `members` voters in Prophet. `/ready` is
/// not enough, because the first node is ready while it holds the only replica.
pub(super) async fn check_fault_tolerant(env: &Platform, address: &str, replicas: usize, members: usize) -> Result<()> {
    let shards: Shards = get_json(env, address, "/shards").await?;
    let shards = shards.all();
    ensure!(!shards.is_empty(), "no shard is known yet");
    for shard in shards {
        let voters = shard.replicas.iter().filter(|replica| !replica.learner).count();
        ensure!(voters == replicas, "shard {} has {voters} voters of {replicas}", shard.shard_id);
    }
    let prophet: Prophet = get_json(env, address, "/prophet").await?;
    let voters = prophet.members.iter().filter(|member| member.voter).count();
    ensure!(voters == members, "Prophet has {voters} voters of {members}");
    Ok(())
}

async fn get_json<T: DeserializeOwned>(env: &Platform, address: &str, path: &str) -> Result<T> {
    let mut connection = Connection::open(env, address).await.with_context(|| address.to_owned())?;
    let response = connection.request("GET", path, &[]).await.with_context(|| address.to_owned())?;
    match response.status {
        200 => serde_json::from_slice(&response.body).with_context(|| format!("{address}{path}")),
        _ => bail!("{address}: {}", String::from_utf8_lossy(&response.body)),
    }
}
