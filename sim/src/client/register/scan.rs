//! Scans of registers. The history records a scan as one get for each key that was ever written and each other key that
//! the scan returns. These gets last from the first request to the last response, so the checkers for gets cover scans
//! as well.

use std::{collections::BTreeSet, time::Duration};

use matrixkv::types::{KeyRange, Order};

use super::{Operation, ttl};
use crate::{
    client::{
        Client, Outcome,
        scan::{Page, Scan},
    },
    cluster::Cluster,
    history::{EventType, Value},
    knobs::Clients,
};

/// Rows per page. The limit is small, so that scans resume in the middle of a shard.
const ROWS_MAX: usize = 15;

/// Base of the process numbers for a scan's gets. Each key is read by its own process.
const FIRST_PROCESS: u64 = 1_000_000;

/// Reads the keys of a `group` of clients through each running node, if the run has that group.
pub async fn read_group(client: &mut Client<impl Cluster>, group: Clients, until: Duration) -> Result<(), String> {
    if !client.cluster.knobs().workloads.contains(&group) {
        return Ok(());
    }
    for node in client.cluster.nodes_up() {
        while let Err(error) = read(client, group.prefix(), node).await {
            let failure = |error| format!("a scan of {:?} through node{node} fails: {error}", group.prefix());
            client.back_off(error, until).await.map_err(failure)?;
        }
        client.cluster.record().count(&format!("{group} scans"), 1);
    }
    Ok(())
}

/// Reads the keys with `prefix` through `node`, once.
pub async fn read(client: &mut Client<impl Cluster>, prefix: &str, node: usize) -> Outcome<()> {
    let (known, sent) = (client.cluster.record().keys_asked(prefix), client.now());
    let mut scan = Scan::of_prefix(prefix, alternating_order(node), ROWS_MAX);
    // Earlier releases do not support the prefix parameter.
    scan.prefix.take_if(|_| client.cluster.knobs().old_builds);
    record_gets(client, node, &known, None);
    let outcome = client.pages(node, scan).await;
    let pages = outcome.as_deref().unwrap_or_default();
    record_gets(client, node, &known, Some(pages));
    let found = pages.iter().flat_map(|page| &page.rows).map(|(key, _)| String::from_utf8_lossy(key).into_owned());
    let unknown = found.filter(|key| !known.contains(key)).collect();
    record_gets(client, node, &unknown, None);
    record_gets(client, node, &unknown, Some(pages));
    check_ttls(client, pages, sent);
    client.require_valid(node, &outcome, || "a scan".into());
    outcome.map(drop)
}

/// Scans one page over `count` registers, starting at number `first`, while other clients write them.
pub async fn read_some(client: &mut Client<impl Cluster>, node: usize, first: usize, count: usize) -> Outcome<()> {
    let (knobs, sent) = (client.cluster.knobs(), client.now());
    let keys: BTreeSet<_> = (first..knobs.keys).take(count).map(|key| knobs.key(key)).collect();
    let start = knobs.key(first);
    let end = if first + count < knobs.keys { knobs.key(first + count) } else { String::new() };
    let range = KeyRange { start: start.clone().into(), end: end.into() };
    record_gets(client, node, &keys, None);
    let outcome = client.page(node, &Scan::new(range, alternating_order(first + count), ROWS_MAX)).await;
    let pages = outcome.as_ref().map_or(&[][..], std::slice::from_ref);
    record_gets(client, node, &keys, Some(pages));
    check_ttls(client, pages, sent);
    client.conclude("scan", node, sent, &outcome, || {
        format!("a scan from {}", client.cluster.record().observer.reporter().key(&start))
    });
    outcome.map(drop)
}

/// Returns descending order for an odd `number`. The order is derived, because the client scripts in plans do not
/// specify one.
fn alternating_order(number: usize) -> Order {
    Order::reversed_if(number % 2 == 1)
}

fn check_ttls(client: &Client<impl Cluster>, pages: &[Page], sent: Duration) {
    for (key, value) in pages.iter().flat_map(|page| &page.rows) {
        ttl::check_unexpired(client, &String::from_utf8_lossy(key), &String::from_utf8_lossy(value), sent);
    }
}

/// Records the invocation of a get of each key or, if `pages` is given, its completion. A get fails if no page covers
/// its key.
fn record_gets(client: &Client<impl Cluster>, node: usize, keys: &BTreeSet<String>, pages: Option<&[Page]>) {
    for (index, key) in (FIRST_PROCESS..).zip(keys) {
        let page = pages.map(|pages| pages.iter().find(|page| page.covered.contains(key.as_bytes())));
        let (event_type, value) = match page {
            None => (EventType::Invoke, None),
            Some(None) => (EventType::Fail, None),
            Some(Some(page)) => (EventType::Ok, page.text(key)),
        };
        let process = client.number as u64 + client.cluster.knobs().lanes() as u64 * index;
        client.record_event(process, event_type, node, &Operation::get(key.clone()), Value::Text(value));
    }
}
