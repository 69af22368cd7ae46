//! Checks the Redis commands that cover all keys. They are not atomic, so they are checked after the clients have
//! stopped. `KEYS`, `SCAN`, `DBSIZE` and scans without values must agree with a full scan, and `FLUSHDB` must leave
//! none of the clients' keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use matrixkv::{
    env::within,
    types::{KeyRange, Order, Rng},
};

use crate::{
    client::{Client, Error, Outcome, redis::list_keys, resp::Reply, scan::Scan},
    cluster::Cluster,
    knobs::{Clients, pick, seeded_rng},
    show,
    workload::bulk::Bulk,
};

/// The share of runs that end with `FLUSHDB`. In the others the rows stay for the last comparison of the replicas.
const FLUSHING: f64 = 0.3;

/// Checks these commands in a healed cluster. Fails with the last error if they are not served in time.
pub async fn check_all_keys<G: Cluster>(mut client: Client<G>) -> Result<(), String> {
    let (cluster, until) = (client.cluster.clone(), client.now() + G::SETTLES_WITHIN);
    let mut rng = seeded_rng(cluster.knobs().seed, "all keys");
    let flush =
        rng.chance(FLUSHING).then(|| pick(&mut rng, &["FLUSHDB", "FLUSHALL", "FLUSHDB ASYNC", "FLUSHALL SYNC"]));
    loop {
        let (node, env) = (pick(&mut rng, &cluster.nodes_up()), client.env.clone());
        let checking = within(&env, until.saturating_sub(cluster.now()), check(&mut client, node, flush, &mut rng));
        let outcome = checking.await.unwrap_or(Err(Error::Abandoned));
        client.require_valid(node, &outcome, || "the commands on all keys".into());
        match outcome {
            Ok(()) | Err(Error::Invalid(_)) => return Ok(()),
            Err(error) => {
                let failure = |error| format!("node{node} does not list all keys: {error}");
                client.back_off(error, until).await.map_err(failure)?;
            }
        }
    }
}

/// Turns a failure into a retryable error. A command on all keys may fail in many ways, for example after its scan has
/// restarted too often.
fn retry(failure: impl ToString) -> Error {
    Error::Refused(failure.to_string())
}

async fn check<G: Cluster>(client: &mut Client<G>, node: usize, flush: Option<&str>, rng: &mut Rng) -> Outcome<()> {
    let (other_node, bulk_keys) =
        (pick(rng, &client.cluster.nodes_up()), client.cluster.knobs().get::<Bulk>().bulk_keys);
    let (mut connection, mut other) = (client.connect_redis(node).await?, client.connect_redis(other_node).await?);
    (connection.timeout, other.timeout) = (G::SETTLES_WITHIN, G::SETTLES_WITHIN);
    let rows = 30 + bulk_keys / 8;
    let (before, _) = scan(client, node, rows, "").await?;
    let (all, third) = (before.len(), before.len() / 3 + 1);
    let count = rng.chance(0.5).then(|| rng.between(3, 50) + bulk_keys as u64 / 8);
    let listed = list_keys(&mut [&mut connection], "*", count).await.map_err(retry)?;
    let alternating = list_keys(&mut [&mut connection, &mut other], "*", Some(third as u64)).await.map_err(retry)?;
    let size = connection.exchange(&["DBSIZE"]).await?;
    if matches!(size, Reply::Error(_)) {
        return Err(retry(size));
    }
    let keys_only = scan(client, node, third, "&keys-only=true").await?;
    let counted = scan(client, node, third, "&count-only=true").await?;
    // Compare only if the set of keys is unchanged: keys expire, and the clients of other checks still write.
    if scan(client, node, rows, "").await?.0 == before {
        client.cluster.record().count("lists of all keys", 1);
        // Compare as a set: a late response from the cursor's node restarts the scan, which then repeats keys.
        if !BTreeSet::from_iter(alternating).iter().eq(&before) {
            return Err(Error::Invalid(format!(
                "other keys in a SCAN that alternates with node{other_node} than in /scan"
            )));
        }
        if keys_only != (before.clone(), 0) || counted != (Vec::new(), all as u64) {
            let (listed, counted) = (keys_only.0.len(), counted.1);
            return Err(Error::Invalid(format!(
                "{all} keys in /scan, {listed} with keys-only, {counted} with count-only"
            )));
        }
        if listed != before || size != Reply::Number(all.to_string()) {
            let odd = before.iter().chain(&listed).find(|key| !before.contains(key) || !listed.contains(key));
            let odd = odd.map_or(String::new(), |key| format!("; they differ in {}", show::bytes(key)));
            let (name, listed) = (if count.is_some() { "SCAN" } else { "KEYS" }, listed.len());
            return Err(Error::Invalid(format!("{all} keys in /scan, {listed} in {name}, and DBSIZE {size}{odd}")));
        }
    }
    let Some(flush) = flush else { return Ok(()) };
    other.exchange(&["SELECT", "1"]).await?;
    for command in [&["SET", "other-database", "1"][..], &["FLUSHDB"]] {
        if let Reply::Status(status) = other.exchange(command).await? {
            return Err(Error::Invalid(format!("{status} to {command:?} at node{other_node}, after a refused SELECT")));
        }
    }
    // `FLUSHALL` means all databases, so the refused `SELECT` must not stop it.
    let flushing = if flush.starts_with("FLUSHALL") { &mut other } else { &mut connection };
    let words: Vec<_> = flush.split(' ').collect();
    let reply = flushing.exchange(&words).await?;
    if reply != Reply::Status("OK".into()) {
        return Err(retry(format!("{flush} -> {reply}")));
    }
    let (left, _) = scan(client, node, rows, "").await?;
    let knobs = client.cluster.knobs();
    let is_of_clients = |key: &&Bytes| {
        (0..knobs.keys).any(|index| knobs.key(index) == **key)
            || Clients::ALL.iter().any(|workload| key.starts_with(workload.prefix().as_bytes()))
    };
    match left.iter().find(is_of_clients) {
        Some(key) => Err(Error::Invalid(format!("OK to {flush}, although {} is still there", show::bytes(key)))),
        None => Ok(()),
    }
}

/// Scans all keys with `options`, and returns the keys and the sum of the pages' counts.
async fn scan<G: Cluster>(
    client: &mut Client<G>,
    node: usize,
    rows: usize,
    options: &str,
) -> Outcome<(Vec<Bytes>, u64)> {
    let pages = client.pages(node, Scan::new(KeyRange::all(), Order::Ascending, rows).with(options)).await?;
    let keys = pages.iter().flat_map(|page| &page.rows).map(|(key, _)| key.clone()).collect();
    Ok((keys, pages.iter().map(|page| page.count).sum()))
}
