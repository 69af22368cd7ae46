//! The commands that an administrator gives to the side cluster.

use matrixkv::{front::hash_digits, types::Rng};
use serde_json::json;

use super::{Failure, Judged, SideCluster};
use crate::{
    cluster::{
        call::{Call, elements},
        login,
    },
    knobs::{Knobs, pick},
};

/// Adds the user whose token all requests have.
pub(super) async fn add_user(cluster: &SideCluster) -> Judged {
    let hash = hash_digits(login::TOKEN.as_bytes());
    let user = json!({ "command": "put", "name": login::NAME, "role": "admin", "token-sha256": hash });
    insist(cluster, cluster.nodes()[0], &Call::post("/users", user)).await
}

async fn insist(cluster: &SideCluster, node: usize, call: &Call) -> Judged {
    cluster.eventually(async || cluster.ask_ok(node, call).await.map(drop)).await
}

/// The stores of these nodes, which run.
pub async fn stores_of(cluster: &SideCluster, nodes: &[usize]) -> Result<Vec<u64>, Failure> {
    let mut stores = Vec::new();
    for &node in nodes {
        let ask = async || {
            let store = cluster.ask_ok(node, &Call::get("/shards?local=true")).await?.json()["store-id"].as_u64();
            store.filter(|store| *store != 0).ok_or_else(|| format!("node{node} has no store"))
        };
        stores.push(cluster.eventually(ask).await?);
    }
    Ok(stores)
}

/// Does what `ctl recover --yes` does at the node `asked`, for the `lost` nodes and their `stores`.
pub async fn recover(cluster: &SideCluster, asked: usize, lost: &[usize], stores: &[u64]) -> Judged {
    let names = Vec::from_iter(lost.iter().copied().map(Knobs::host));
    cluster.note(format!("node{asked} is told to give up {}", names.join(", ")));
    let recovery = Call::post("/prophet", json!({ "lost": names, "stores": stores }));
    for store in stores {
        let give_up = Call::post("/operators", json!({ "command": "give-up", "store": store }));
        // A leader of Prophet may not have noticed its loss yet, so only a decision shows that Prophet works.
        let decide = async || {
            let recovered = cluster.ask(asked, &recovery).await;
            cluster.ask_ok(asked, &give_up).await.map_err(|why| format!("{why}, and {recovery} with {recovered}"))
        };
        cluster.eventually(decide).await?;
    }
    insist(cluster, asked, &Call::get("/scan?count-only=true")).await
}

/// Orders a split at some key, or a merge if a shard begins there. The order may fail.
pub async fn split_or_merge(cluster: &SideCluster, rng: &mut Rng) {
    let asked = pick(rng, &cluster.serving());
    let key = cluster.knobs.key(rng.between(1, cluster.knobs.keys as u64 - 1) as usize);
    let shards = cluster.ask(asked, &Call::get("/shards")).await.json();
    let is_boundary = elements(&shards["shards"]).iter().any(|shard| shard["range"]["start"] == key);
    let order = if is_boundary { "merge" } else { "split" };
    cluster.note(format!("node{asked} is told to {order} at {key}"));
    if cluster.ask_ok(asked, &Call::post(&format!("/{order}"), json!({ "key": key }))).await.is_ok() {
        cluster.count(&format!("{order}s between snapshots of volumes"));
    }
}

/// Orders that some replica leaves `node`, which Prophet then replaces. The order may fail.
pub async fn move_from(cluster: &SideCluster, node: usize, rng: &mut Rng) {
    let own = cluster.ask(node, &Call::get("/shards?local=true")).await.json();
    let shards = Vec::from_iter(elements(&own["shards"]));
    if !shards.is_empty() {
        let shard = &pick(rng, &shards)["shard-id"];
        cluster.note(format!("shard {shard} is to leave node{node}"));
        let order = json!({ "command": "remove-replica", "shard": shard, "store": own["store-id"] });
        cluster.ask(node, &Call::post("/operators", order)).await;
    }
}

/// Drains `store`, or uses it again.
pub async fn set_drained(cluster: &SideCluster, store: u64, is_drained: bool) {
    let command = if is_drained { "drain" } else { "undrain" };
    let call = Call::post("/operators", json!({ "command": command, "store": store }));
    let asked = cluster.serving()[0];
    cluster.note(format!("node{asked} is told to {command} store {store}"));
    // Prophet refuses both for a store that was given up, so any clear answer ends the tries.
    while cluster.ask(asked, &call).await.is_undecided() {
        madsim::time::sleep(super::RETRY).await;
    }
}
