//! The Redis commands on all keys. They show no single moment, so they are judged when the clients have stopped:
//! `KEYS`, `SCAN`, `DBSIZE` and scans without values agree with a full scan, and `FLUSHDB` leaves none of these keys.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv::{
    api::keys::Scanned,
    client::{Client as Program, http::format_error_response, parse_page},
    env::within,
    types::Rng,
};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::{
    check::Invariant,
    client::{
        BACK_OFF, Client,
        redis::{all_keys, connect},
        resp::Reply,
    },
    cluster::Cluster,
    knobs::{Clients, pick, seeded_rng},
    show,
    workload::bulk::Bulk,
};

/// The share of runs that end with `FLUSHDB`. In the others the rows stay for the last comparison of the replicas.
const FLUSHING: f64 = 0.3;

/// Judges these commands as client `number`, trying again until `until`. Fails with the one that is not served.
pub async fn judge_all_keys<G: Cluster>(cluster: G, number: usize, until: Duration) -> Result<(), String> {
    let mut rng = seeded_rng(cluster.knobs().seed, "all keys");
    let client = Client::new(cluster.clone(), number);
    let flush =
        rng.chance(FLUSHING).then(|| pick(&mut rng, &["FLUSHDB", "FLUSHALL", "FLUSHDB ASYNC", "FLUSHALL SYNC"]));
    loop {
        let node = pick(&mut rng, &cluster.nodes_up());
        let judged =
            within(&client.env, until.saturating_sub(cluster.now()), judge(&client, node, flush, &mut rng)).await;
        match judged.unwrap_or_else(|| Err("no answer in time".into())) {
            Ok(Some(wrong)) => {
                cluster.record().violation(Invariant::Answer, cluster.now(), format!("node{node}: {wrong}"))
            }
            Ok(None) => {}
            Err(why) if cluster.now() >= until => return Err(format!("node{node} does not list all keys: {why}")),
            Err(_) => {
                cluster.sleep(BACK_OFF.1).await;
                continue;
            }
        }
        return Ok(());
    }
}

/// The wrong answer, if there is one. The error says why nothing was judged.
async fn judge<G: Cluster>(
    client: &Client<G>,
    node: usize,
    flush: Option<&str>,
    rng: &mut Rng,
) -> Result<Option<String>, String> {
    let mut connection = connect(client, node).await.map_err(|error| error.to_string())?;
    let before = scan(client, node).await?;
    let count = rng.chance(0.5).then(|| rng.between(3, 50) + client.cluster.knobs().get::<Bulk>().bulk_keys as u64 / 8);
    let listed = all_keys(&mut [&mut connection], "*", count).await.map_err(|reply| reply.to_string())?;
    let other_node = pick(rng, &client.cluster.nodes_up());
    let mut other = connect(client, other_node).await.map_err(|error| error.to_string())?;
    let alternating = all_keys(&mut [&mut connection, &mut other], "*", Some(before.len() as u64 / 3 + 1)).await;
    // A late answer of the cursor's node restarts the scan, which then repeats keys.
    let alternating = BTreeSet::from_iter(alternating.map_err(|reply| reply.to_string())?);
    let size = connection.ask(&[b"DBSIZE"]).await.map_err(|error| error.to_string())?;
    if matches!(size, Reply::Error(_)) {
        return Err(size.to_string());
    }
    let rows = before.len() / 3 + 1;
    let (keys_only, counted) =
        (pages(client, node, "keys-only", rows).await?, pages(client, node, "count-only", rows).await?);
    // TTLs end, and the clients of other checks write.
    if scan(client, node).await? == before {
        client.cluster.record().count("lists of all keys", 1);
        if !alternating.iter().eq(&before) {
            return Ok(Some(format!("a SCAN that alternates with node{other_node} has other keys than /scan")));
        }
        if keys_only != (before.clone(), 0) || counted != (Vec::new(), before.len() as u64) {
            let (all, listed, counted) = (before.len(), keys_only.0.len(), counted.1);
            return Ok(Some(format!("/scan has {all} keys, with keys-only {listed}, and with count-only {counted}")));
        }
        if listed != before || size != Reply::Number(before.len().to_string()) {
            let odd = before.iter().chain(&listed).find(|key| !before.contains(key) || !listed.contains(key));
            let odd = odd.map_or(String::new(), |key| format!("; they differ in {}", show::bytes(key)));
            let name = if count.is_some() { "SCAN" } else { "KEYS" };
            return Ok(Some(format!(
                "/scan has {} keys, {name} {}, and DBSIZE {size}{odd}",
                before.len(),
                listed.len()
            )));
        }
    }
    let Some(flush) = flush else { return Ok(None) };
    let words: Vec<_> = flush.split(' ').map(str::as_bytes).collect();
    other.ask(&[b"SELECT", b"1"]).await.map_err(|error| error.to_string())?;
    for command in ["SET other-database 1", "FLUSHDB"] {
        let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        if let Reply::Status(status) = other.ask(&words).await.map_err(|error| error.to_string())? {
            return Ok(Some(format!("{command} -> {status} at node{other_node}, after a refused SELECT")));
        }
    }
    // `FLUSHALL` means all databases, so the refused `SELECT` must not stop it.
    let flushing = if flush.starts_with("FLUSHALL") { &mut other } else { &mut connection };
    let reply = flushing.ask(&words).await.map_err(|error| error.to_string())?;
    if reply != Reply::Status("OK".into()) {
        return Err(format!("{flush} -> {reply}"));
    }
    let knobs = client.cluster.knobs();
    let is_of_clients = |key: &&Bytes| {
        (0..knobs.keys).any(|index| knobs.key(index) == **key)
            || Clients::ALL.iter().any(|workload| key.starts_with(workload.prefix().as_bytes()))
    };
    let left = scan(client, node).await?;
    Ok(left.iter().find(is_of_clients).map(|key| format!("{flush} -> OK, and {} is still there", show::bytes(key))))
}

/// All keys, ascending.
async fn scan<G: Cluster>(client: &Client<G>, node: usize) -> Result<Vec<Bytes>, String> {
    let program = Program::with_env(client.env.clone(), [client.cluster.client_address(node)]);
    let rows = 30 + client.cluster.knobs().get::<Bulk>().bulk_keys / 8;
    let (mut keys, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(start) = next {
        let page = program.scan(start, rows).await.map_err(|failure| failure.to_string())?;
        keys.extend(page.rows.into_iter().map(|(key, _)| key));
        next = page.next;
    }
    Ok(keys)
}

/// The keys and the sum of the counts in all pages of a scan with this `flag`. A row with a value is left out.
async fn pages<G: Cluster>(
    client: &Client<G>,
    node: usize,
    flag: &str,
    rows: usize,
) -> Result<(Vec<Bytes>, u64), String> {
    let program = Program::with_env(client.env.clone(), [client.cluster.client_address(node)]);
    let (mut keys, mut count, mut next) = (Vec::new(), 0, Some(Bytes::new()));
    while let Some(start) = next {
        let start = BASE64_STANDARD.encode(start);
        let start = percent_encode(start.as_bytes(), NON_ALPHANUMERIC);
        let path = format!("/scan?start-base64={start}&limit={rows}&{flag}=true");
        let answer = program.request("GET", &path, None, &[]).await.map_err(|error| error.to_string())?;
        let page = parse_page(&answer.body).ok_or_else(|| format_error_response(answer.status, &answer.body))?;
        keys.extend(page.rows.into_iter().filter(|(_, value)| value.is_empty()).map(|(key, _)| key));
        count += serde_json::from_slice::<Scanned>(&answer.body).ok().and_then(|page| page.count).unwrap_or(0);
        next = page.next;
    }
    Ok((keys, count))
}
