//! Reads all keys of a workload through a node: `GET /scan`, page by page. The history has it as a get of each key that
//! was ever written, and of each other key in the answer, from the first request to the last answer. So checkers of
//! gets check scans as well.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv::{
    client::Client as Program,
    types::{KeyRange, Order},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::reserved::without_reserved;
use super::{BACK_OFF, Client, Observed, ttl};
use crate::{
    check::{Invariant, reads::Read},
    cluster::Cluster,
    history::{Event, EventType, Function, Value},
    knobs::Clients,
};

/// Rows of a page: few, so that a scan goes on in the middle of a shard.
const ROWS_MAX: usize = 15;

/// Rows of a page that only the model judges.
const MODEL_ROWS: usize = 700;

/// Processes below this are clients that get one key after the other; each key of a scan has one above.
const FIRST_PROCESS: u64 = 1_000_000;

pub type Rows = BTreeMap<String, String>;

/// Reads the keys of a `group` of clients through each node that runs, if the run has that group.
pub async fn read_group(client: &mut Client<impl Cluster>, group: Clients, until: Duration) -> Result<(), String> {
    if !client.cluster.knobs().workloads.contains(&group) {
        return Ok(());
    }
    for node in client.cluster.nodes_up() {
        while let Err(why) = read(client, group.prefix(), node).await {
            if client.cluster.now() >= until {
                return Err(format!("a scan of {:?} through node{node} {why}", group.prefix()));
            }
            client.cluster.sleep(BACK_OFF.1).await;
        }
        client.cluster.record().count(&format!("{group} scans"), 1);
    }
    Ok(())
}

/// Reads the keys that begin with `prefix` through `node`, once.
pub async fn read(client: &mut Client<impl Cluster>, prefix: &str, node: usize) -> Result<(), String> {
    let (asked, asked_at) = (client.cluster.record().keys_asked(prefix), client.cluster.now());
    write_down(client, node, |_| EventType::Invoke, &asked, &Rows::new());
    let rows = scan(client, prefix, node).await.inspect_err(|_| {
        write_down(client, node, |_| EventType::Fail, &asked, &Rows::new());
    })?;
    write_down(client, node, |_| EventType::Ok, &asked, &rows);
    let beyond = rows.keys().filter(|key| !asked.contains(*key)).cloned().collect();
    write_down(client, node, |_| EventType::Invoke, &beyond, &Rows::new());
    write_down(client, node, |_| EventType::Ok, &beyond, &rows);
    rows.iter().for_each(|(key, value)| ttl::judge_found(client, key, value, asked_at));
    Ok(())
}

/// Reads `count` of the registers from the `first` on, while others write them and shards split and move: one page,
/// each of its keys a get from the question to the answer.
pub async fn read_some(client: &mut Client<impl Cluster>, node: usize, first: usize, count: usize) -> Observed {
    let knobs = client.cluster.knobs();
    let asked: BTreeSet<_> = (first..knobs.keys).take(count).map(|key| knobs.key(key)).collect();
    let start = knobs.key(first);
    let end = if first + count < knobs.keys { knobs.key(first + count) } else { String::new() };
    let asked_at = client.cluster.now();
    write_down(client, node, |_| EventType::Invoke, &asked, &Rows::new());
    let order = order_by_turns(first + count);
    let found = page(client, node, &start, &end, None, order).await;
    match &found {
        Ok((rows, next)) => {
            rows.iter().for_each(|(key, value)| ttl::judge_found(client, key, value, asked_at));
            let is_read = |key: &str| next.as_deref().is_none_or(|next| (key < next) == (order == Order::Ascending));
            write_down(client, node, |key| if is_read(key) { EventType::Ok } else { EventType::Fail }, &asked, rows);
        }
        Err(_) => write_down(client, node, |_| EventType::Fail, &asked, &Rows::new()),
    }
    let answered = if found.is_ok() { Observed::Done(None) } else { Observed::Refused };
    client.count_call("scan", &answered);
    client.demand_done(asked_at, node, &answered, || {
        format!(
            "a scan from {}: {}",
            client.cluster.record().observer.reporter().key(&start),
            found.clone().err().unwrap_or_default()
        )
    });
    answered
}

/// Descending for an odd `number`. A plan names no order, so old plans stay valid.
fn order_by_turns(number: usize) -> Order {
    Order::reversed_if(number % 2 == 1)
}

impl<G: Cluster> Client<G> {
    /// Scans the keys that begin with `prefix` through `node` of a healed cluster, for the sequential model alone.
    pub async fn read_prefix(&self, node: usize, prefix: &str) {
        let (cluster, range) = (self.cluster.clone(), KeyRange::of_prefix(prefix.as_bytes()));
        let program = Program::with_env(self.env.clone(), [cluster.client_address(node)]);
        let (mut next, until) = (Some(Bytes::from(range.start.clone())), cluster.now() + G::SETTLES_WITHIN);
        while let Some(start) = next.clone().filter(|start| range.contains(start)) {
            let asked = cluster.now();
            let page = match program.scan(start.clone(), MODEL_ROWS).await {
                Ok(page) => page,
                Err(_) if cluster.now() < until => {
                    cluster.sleep(BACK_OFF.1).await;
                    continue;
                }
                Err(why) => {
                    let message = format!("all faults are healed, and node{node} does not scan {prefix}: {why}");
                    return cluster.record().violation(Invariant::Converged, cluster.now(), message);
                }
            };
            let covered = KeyRange { start: start.into(), end: page.next.clone().unwrap_or_default().into() };
            let mut read =
                Read::new(format!("a scan through node{node}"), asked..=cluster.now(), without_reserved(covered));
            page.rows.iter().for_each(|(key, value)| read.found(key, value));
            cluster.record().observer.requests().note_read(read);
            next = page.next;
        }
    }
}

/// Reports an answer to `what` that no state of the keys can explain, and gives `why` back.
pub fn wrong(client: &Client<impl Cluster>, node: usize, what: &str, why: String) -> String {
    client.cluster.record().violation(
        Invariant::Answer,
        client.cluster.now(),
        format!("{what} through node{node} {why}"),
    );
    why
}

/// All rows from `prefix` to its end.
async fn scan(client: &mut Client<impl Cluster>, prefix: &str, node: usize) -> Result<Rows, String> {
    let (mut rows, mut start) = (Rows::new(), prefix.to_owned());
    let mut end = end_of(prefix);
    let order = order_by_turns(node);
    // Earlier releases take no prefix.
    let prefix = (!client.cluster.knobs().old_builds).then_some(prefix);
    loop {
        let (more, next) = page(client, node, &start, &end, prefix, order).await?;
        rows.extend(more);
        match (next, order) {
            (Some(next), Order::Ascending) => start = next,
            (Some(next), Order::Descending) => end = next,
            (None, _) => return Ok(rows),
        }
    }
}

/// The first rows between `start` and `end` (none if it is empty) in `order`, and where to go on. With a `prefix`, the
/// node has to find the far side of the range by itself.
async fn page(
    client: &mut Client<impl Cluster>,
    node: usize,
    start: &str,
    end: &str,
    prefix: Option<&str>,
    order: Order,
) -> Result<(Rows, Option<String>), String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Page {
        rows: Vec<Row>,
        next: Option<String>,
        next_base64: Option<String>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "kebab-case")]
    struct Row {
        key: String,
        key_base64: Option<String>,
        #[serde(default)]
        value: String,
    }
    let encoded = |key| utf8_percent_encode(key, NON_ALPHANUMERIC);
    let (near, far) = match order {
        Order::Ascending => (format!("start={}", encoded(start)), ("end", end)),
        Order::Descending => (format!("reverse=true&end={}", encoded(end)), ("start", start)),
    };
    let (name, bound) = prefix.map_or(far, |prefix| ("prefix", prefix));
    let path = format!("/scan?{near}&{name}={}&limit={ROWS_MAX}", encoded(bound));
    let answer = match client.send(node, "GET", &path, None, &[]).await {
        Some(Ok(answer)) if answer.status == 200 => answer,
        Some(Ok(answer)) => return Err(format!("is answered with {}", answer.status)),
        Some(Err(error)) => return Err(format!("is not answered: {error}")),
        None => return Err("is not answered in time".into()),
    };
    let wrong = |why| wrong(client, node, "a scan", why);
    let page: Page = serde_json::from_slice(&answer.body).map_err(|error| wrong(format!("cannot be read: {error}")))?;
    // Other workloads have keys that are no UTF-8, and the text of such a key sorts elsewhere than its bytes.
    let exact = |text: &str, base64: Option<String>| match base64 {
        Some(base64) => BASE64_STANDARD.decode(base64).map_err(|error| wrong(format!("has bad base64: {error}"))),
        None => Ok(text.as_bytes().to_vec()),
    };
    let is_before_end = |key: &[u8]| end.is_empty() || key < end.as_bytes();
    let (mut rows, mut last) = (Rows::new(), None::<Vec<u8>>);
    for (count, Row { key, key_base64, value }) in page.rows.into_iter().enumerate() {
        let bytes = exact(&key, key_base64)?;
        let is_in_order = last.as_ref().is_none_or(|last| order.compare(last, &bytes).is_lt());
        if &bytes[..] < start.as_bytes() || !is_before_end(&bytes) || !is_in_order || count == ROWS_MAX {
            return Err(wrong(format!("returns {key:?} out of order, out of range or over the limit")));
        }
        last = Some(bytes);
        rows.insert(key, value);
    }
    if page.next.is_none() && page.next_base64.is_none() {
        return Ok((rows, None));
    }
    let bytes = exact(&page.next.unwrap_or_default(), page.next_base64)?;
    let next = String::from_utf8_lossy(&bytes).into_owned();
    // At the near side the scan would not advance, and at the far one nothing would be left.
    if &bytes[..] <= start.as_bytes() || !is_before_end(&bytes) {
        return Err(wrong(format!("from {start:?} to {end:?} continues at {next:?}, which is not between them")));
    }
    Ok((rows, Some(next)))
}

/// The first key behind all that begin with `prefix`.
pub fn end_of(prefix: &str) -> String {
    let (last, before) = prefix.as_bytes().split_last().expect("a prefix is not empty");
    let mut end = before.to_vec();
    end.push(last + 1);
    String::from_utf8(end).expect("a prefix ends with a plain letter")
}

/// An event for each of `keys`, whose place among them says which process reads it.
fn write_down(
    client: &Client<impl Cluster>,
    node: usize,
    event_type: impl Fn(&str) -> EventType,
    keys: &BTreeSet<String>,
    rows: &Rows,
) {
    let lanes = client.cluster.knobs().lanes() as u64;
    for (place, key) in (FIRST_PROCESS..).zip(keys) {
        client.cluster.record().event(Event {
            process: client.number as u64 + lanes * place,
            event_type: event_type(key),
            f: Function::Get,
            key: key.clone(),
            value: Value::Text(rows.get(key).cloned()),
            time: client.cluster.now().as_nanos() as u64,
            node: Some(node as u64),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_what_does_not_begin_with_it() {
        for workload in Clients::ALL {
            let (prefix, end) = (workload.prefix(), end_of(workload.prefix()));
            assert!(format!("{prefix}\u{10ffff}") < end && !end.starts_with(prefix), "{prefix}");
        }
    }
}
