//! Checks the guarantees that take minutes to observe. After all faults, one client continues alone for twelve minutes,
//! which are cheap to simulate in a quiesced cluster:
//! - a TTL of minutes expires on time, even though its quiesced shard is split;
//! - a key remembers a write's id for ten minutes, even if the id is stored in an overflow bucket;
//! - a key keeps its value when it forgets that id.

use std::time::Duration;

use crate::{
    client::{
        Client,
        http::{Request, Response},
    },
    cluster::Cluster,
    show,
};

/// The key whose expiry is checked.
const LEASE: &str = "ageing/ttl";
const ONCE: &str = "/kv/ageing/once";
/// The key that is written once, with an id.
const KEPT: &str = "/kv/ageing/kept";
/// A split between the two keys, which gives the first one a new leader. No row has this key, so no shard splits here
/// on its own.
const BETWEEN: &str = "ageing/split";

/// The number of writes with an id that a key accepts in ten minutes before it needs overflow buckets.
const ROW_IDS_MAX: usize = 256;

/// Must run in a fault-free cluster. Fails with the response that violates a guarantee.
pub async fn age<G: Cluster>(client: Client<G>) -> Result<(), String> {
    let ids = ROW_IDS_MAX + 10;
    let mut client = Timeline { began: client.now(), client, requests: 0 };
    let lease = format!("/kv/{LEASE}");
    client.expect_status(200, Request::new("PUT", format!("{lease}?ttl=240s"), "lease")).await?;
    client.expect_status(200, write("PUT", KEPT, ids + 1, "kept")).await?;
    let first = client.expect_status(200, write("PUT", ONCE, 0, "first")).await?.version();
    for id in 1..ids - 2 {
        client.expect_status(200, write("DELETE", ONCE, id, "")).await?;
    }
    client.expect_status(200, write("PUT", ONCE, ids - 2, "late")).await?;
    client.expect_status(200, write("DELETE", ONCE, ids - 1, "")).await?;

    client.wait_until(170).await;
    client.expect_status(200, Request::post("/split", serde_json::json!({ "key": BETWEEN }))).await?;
    client.wait_until(238).await;
    client.expect_status(200, Request::get(&lease)).await?;
    client.wait_until(240 + 2).await;
    client.expect_status(404, Request::get(&lease)).await?;

    client.wait_until(595).await;
    let copy = client.expect_status(200, write("PUT", ONCE, 0, "first")).await?.version();
    if copy != first {
        return Err(format!("a write got the ETag {first:?}, and its copy after ten minutes {copy:?}"));
    }
    client.expect_status(200, write("PUT", ONCE, ids - 2, "late")).await?;
    client.expect_status(404, Request::get(ONCE)).await?;
    client.wait_until(720).await;
    let kept = client.expect_status(200, Request::get(KEPT)).await?;
    if kept.body != "kept" {
        return Err(format!("{KEPT} has the value {} after it has forgotten its write id", show::bytes(&kept.body)));
    }
    client.expect_status(200, write("PUT", ONCE, ids, "after ten minutes")).await.map(drop)
}

fn write(method: &str, path: &str, id: usize, body: &'static str) -> Request {
    Request::new(method, path, body).with("idempotency-key", format!("id-{id}"))
}

struct Timeline<G: Cluster> {
    client: Client<G>,
    began: Duration,
    requests: usize,
}

impl<G: Cluster> Timeline<G> {
    async fn wait_until(&self, seconds: u64) {
        let cluster = &self.client.cluster;
        cluster.sleep((self.began + Duration::from_secs(seconds)).saturating_sub(cluster.now())).await;
    }

    /// Sends a request to the next node in turn. Returns the response if it has `status`, and fails otherwise.
    async fn expect_status(&mut self, status: u16, request: Request) -> Result<Response, String> {
        self.requests += 1;
        let nodes = self.client.cluster.nodes_up();
        let node = nodes[self.requests % nodes.len()];
        let got = match self.client.exchange(node, &request).await {
            Ok(response) if response.status == status => return Ok(response),
            Ok(response) => response.to_string(),
            Err(error) => error.to_string(),
        };
        let age = show::time(self.client.now() - self.began);
        Err(format!("{age} after the first write, node{node} must respond with {status} to {request}: {got}"))
    }
}
