//! The promises that take minutes. After all faults one client goes on alone for twelve minutes, which cost little in
//! a cluster that is quiet:
//! - a TTL of minutes ends on time, although its quiet shard is split;
//! - a key remembers a write with an id for ten minutes, also in a bucket;
//! - a key that forgets such a write keeps its value.

use std::time::Duration;

use matrixkv::client::http::Answer;

use crate::{client::Client, cluster::Cluster, show};

/// The key whose TTL is watched.
const LEASE: &str = "ageing/ttl";
const ONCE: &str = "/kv/ageing/once";
/// The key that is written once, with an id.
const KEPT: &str = "/kv/ageing/kept";
/// A split between the two keys gives the first one a new leader. No row is here, so no shard splits here by itself.
const BETWEEN: &str = "ageing/split";

/// The writes with an id that a key takes in ten minutes without buckets.
const ROW_IDS_MAX: usize = 256;

/// Runs as client `number` in a calm cluster. Fails with the answer that breaks a promise.
pub async fn age<G: Cluster>(cluster: G, number: usize) -> Result<(), String> {
    let ids = ROW_IDS_MAX + 10;
    let mut client = Timeline { began: cluster.now(), client: Client::new(cluster, number), requests: 0 };
    let lease = format!("/kv/{LEASE}");
    client.demand(200, "PUT", &format!("{lease}?ttl=240s"), None, "lease").await?;
    client.demand(200, "PUT", KEPT, Some(ids + 1), "kept").await?;
    let first = client.demand(200, "PUT", ONCE, Some(0), "first").await?;
    for id in 1..ids - 2 {
        client.demand(200, "DELETE", ONCE, Some(id), "").await?;
    }
    client.demand(200, "PUT", ONCE, Some(ids - 2), "late").await?;
    client.demand(200, "DELETE", ONCE, Some(ids - 1), "").await?;

    client.wait_until(170).await;
    client.demand(200, "POST", "/split", None, &format!(r#"{{"key":"{BETWEEN}"}}"#)).await?;
    client.wait_until(238).await;
    client.demand(200, "GET", &lease, None, "").await?;
    client.wait_until(240 + 2).await;
    client.demand(404, "GET", &lease, None, "").await?;

    client.wait_until(595).await;
    let copy = client.demand(200, "PUT", ONCE, Some(0), "first").await?;
    if copy.tag != first.tag {
        return Err(format!("a write got the ETag {:?}, and its copy after ten minutes {:?}", first.tag, copy.tag));
    }
    client.demand(200, "PUT", ONCE, Some(ids - 2), "late").await?;
    client.demand(404, "GET", ONCE, None, "").await?;
    client.wait_until(720).await;
    let kept = client.demand(200, "GET", KEPT, None, "").await?;
    if kept.body != "kept" {
        return Err(format!("{KEPT} has the value {} after it has forgotten its write id", show::bytes(&kept.body)));
    }
    client.demand(200, "PUT", ONCE, Some(ids), "after ten minutes").await.map(drop)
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

    /// Asks the nodes in turn. The answer, if it has this status.
    async fn demand(
        &mut self,
        status: u16,
        method: &str,
        path: &str,
        id: Option<usize>,
        body: &str,
    ) -> Result<Answer, String> {
        self.requests += 1;
        let nodes = self.client.cluster.nodes_up();
        let (node, id) = (nodes[self.requests % nodes.len()], id.map(|id| format!("id-{id}")));
        let header = id.as_deref().map(|id| ("idempotency-key", id));
        let answer = match self.client.send(node, method, path, header, body.as_bytes()).await {
            Some(Ok(answer)) if answer.status == status => return Ok(answer),
            Some(Ok(answer)) => format!("{} {}", answer.status, String::from_utf8_lossy(&answer.body).trim_end()),
            Some(Err(error)) => error.to_string(),
            None => "no answer in time".into(),
        };
        let (age, id) = (show::time(self.client.cluster.now() - self.began), id.unwrap_or_default());
        Err(format!("{age} after the first write, node{node} must answer {status} to {method} {path} {id}: {answer}"))
    }
}
