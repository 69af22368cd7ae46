//! Checks the exact moment of an expiry, right after which other clients seldom read. In the fault-free cluster, one
//! client takes locks with a TTL, and reads each as soon as it must be gone. It does so through every node, with every
//! kind of request, and after a leader change, a split and a merge. A key that no client reads must be removed too.

use std::time::Duration;

use matrixkv::types::{KeyRange, Rng};
use serde_json::json;

use crate::{
    client::{
        Client,
        http::{Request, Response},
    },
    cluster::Cluster,
    fault::{merge, post, split},
    knobs::{pick, seeded_rng},
    show,
};

const KEY: &str = "lock";
const PATH: &str = "/kv/lock";
/// A key of the same shard that no client reads.
const UNREAD: &str = "lock1";
const OWNER: &str = "the-owner";

/// The reads of the lock: one that a follower can serve, one that goes to the leader, and a scan.
const READS: [&str; 3] = ["/get?key=lock", PATH, "/scan?start=lock&end=lock0"];

/// The TTL of a lock whose leader changes, and its age at the change. The age exceeds the delay that a change may add.
const LONG: Duration = Duration::from_secs(3);
const AGE: Duration = Duration::from_millis(2500);

/// A leader removes a key within this time after its expiry, even if no client reads it.
const REMOVED_WITHIN: Duration = Duration::from_secs(1);

/// The polling interval.
const STEP: Duration = Duration::from_millis(2);

/// Must run in a fault-free cluster. Fails with the request that still finds an expired lock.
pub async fn watch_locks<G: Cluster>(client: Client<G>) -> Result<(), String> {
    let (rng, nodes) = (seeded_rng(client.cluster.knobs().seed, "locks"), client.cluster.nodes_up());
    let mut locker = Locker { client, rng, granted: Duration::ZERO, ttl: Duration::ZERO };
    for (turn, node) in nodes.iter().copied().enumerate() {
        let ttl = Duration::from_millis(locker.rng.between(1, 200));
        // The previous lock has expired, so this one must be granted.
        locker.take(node, ttl).await?;
        locker.wait_for_end().await;
        locker.check_expired(node, READS[0]).await?;
        locker.take(node, ttl).await?;
        locker.wait_for_end().await;
        if let Some(path) = READS.get(1 + turn % READS.len()) {
            locker.check_expired(node, path).await?;
        }
    }
    let ttl = Duration::from_millis(locker.rng.between(1, 200));
    locker.take(nodes[0], ttl).await?;
    locker.wait_for_end().await;
    locker.check_expired_in_snapshot(nodes[0]).await?;
    for change in [Change::Transfer, Change::Split, Change::Merge] {
        locker.put_unread(nodes[0]).await?;
        locker.take(nodes[0], LONG).await?;
        locker.client.cluster.sleep(AGE).await;
        let is_changed = locker.change_shard(nodes[0], change).await;
        locker.wait_for_end().await;
        locker.check_expired(nodes[0], PATH).await?;
        locker.check_unread_removed(change).await?;
        let counter = format!("TTLs that ended on time after a {change}");
        locker.client.cluster.record().count(&counter, is_changed.into());
    }
    Ok(())
}

/// A change to the lock's shard. After the split the lock is in the right-hand shard, which the merge then absorbs.
#[derive(Clone, Copy, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Change {
    Transfer,
    Split,
    Merge,
}

struct Locker<G: Cluster> {
    client: Client<G>,
    rng: Rng,
    /// When the last lock was granted, and its TTL.
    granted: Duration,
    ttl: Duration,
}

impl<G: Cluster> Locker<G> {
    /// Takes the lock. The previous lock may still exist only if a leader has changed meanwhile.
    async fn take(&mut self, node: usize, ttl: Duration) -> Result<(), String> {
        let sent = self.client.now();
        let path = format!("{PATH}?ttl={}ms", ttl.as_millis());
        let mut response = self.send(node, put(&path).with("if-none-match", "*")).await?;
        if response.status == 412 && !self.is_over(sent) {
            response = self.send(node, put(&path)).await?;
        }
        (self.granted, self.ttl) = (self.client.now(), ttl);
        match response.status {
            200 => Ok(()),
            status => Err(format!("node{node} answers {status} to PUT {path}, although the lock before is over")),
        }
    }

    fn is_over(&self, at: Duration) -> bool {
        self.client.timing_of(&[KEY.as_bytes()]).is_over(self.granted, self.ttl, at)
    }

    async fn wait_for_end(&self) {
        let cluster = &self.client.cluster;
        cluster.sleep((self.granted + self.ttl).saturating_sub(cluster.now())).await;
        while !self.is_over(cluster.now()) {
            cluster.sleep(STEP).await;
        }
    }

    async fn check_expired(&mut self, node: usize, path: &str) -> Result<(), String> {
        self.check_expired_since(self.client.now(), node, path).await
    }

    async fn check_expired_in_snapshot(&mut self, node: usize) -> Result<(), String> {
        let sent = self.client.now();
        let response = self.send(node, Request::new("POST", "/cuts", "")).await?;
        let body = response.json();
        // Older builds have no consistent snapshots. The transaction clients check other rejections.
        let Some(cut) = body["cut"].as_str() else { return Ok(()) };
        self.check_expired_since(sent, node, &format!("/scan?start=lock&end=lock0&cut={cut}")).await?;
        self.send(node, Request::new("DELETE", format!("/cuts?cut={cut}"), "")).await.map(drop)
    }

    /// Reads `path`, which shows a state from after `sent`. Fails if it finds a lock that had expired by then.
    async fn check_expired_since(&mut self, sent: Duration, node: usize, path: &str) -> Result<(), String> {
        let response = self.send(node, Request::get(path)).await?;
        if response.text().contains(OWNER) && self.is_over(sent) {
            let (ttl, age) = (show::time(self.ttl), show::time(sent - self.granted));
            return Err(format!("GET {path} through node{node} finds a lock with a TTL of {ttl} after {age}"));
        }
        Ok(())
    }

    async fn put_unread(&mut self, node: usize) -> Result<(), String> {
        let path = format!("/kv/{UNREAD}?ttl={}ms", LONG.as_millis());
        match self.send(node, put(&path)).await?.status {
            200 => Ok(()),
            status => Err(format!("node{node} answers {status} to PUT {path}")),
        }
    }

    /// Waits until the unread key is removed. It was written before the lock, so it has expired too.
    async fn check_unread_removed(&self, change: Change) -> Result<(), String> {
        let (cluster, range) = (&self.client.cluster, KeyRange::of_key(UNREAD.as_bytes()));
        while !cluster.record().observer.model().rows.is_empty(&range) {
            if self.is_over(cluster.now().saturating_sub(REMOVED_WITHIN)) {
                let (ttl, age) = (show::time(LONG), show::time(cluster.now() - self.granted));
                return Err(format!("a key with a TTL of {ttl} is still there after {age} and a {change}"));
            }
            cluster.sleep(STEP).await;
        }
        Ok(())
    }

    /// Requests `change`, and returns whether it was accepted. A shard that is already changing may reject it.
    async fn change_shard(&mut self, node: usize, change: Change) -> bool {
        let (cluster, number) = (&self.client.cluster, node as u64);
        match change {
            Change::Transfer => {
                let shards = cluster.record().observer.model().shards.descriptors();
                let Some(shard) = shards.iter().find(|shard| shard.range.contains(KEY.as_bytes())) else {
                    return false;
                };
                let store = pick(&mut self.rng, &shard.peers).store;
                let body = json!({ "command": "transfer-leader", "shard": shard.id.0, "store": store.0 });
                post(cluster, number, "/operators", body.to_string()).await
            }
            Change::Split => split(cluster, number, KEY).await,
            Change::Merge => merge(cluster, number, KEY).await,
        }
    }

    async fn send(&mut self, node: usize, request: Request) -> Result<Response, String> {
        let outcome = self.client.exchange(node, &request).await;
        outcome.map_err(|error| format!("node{node} does not respond to {request}: {error}"))
    }
}

fn put(path: &str) -> Request {
    Request::new("PUT", path, OWNER)
}
