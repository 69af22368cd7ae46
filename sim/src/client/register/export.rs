//! Exports the registers of a shard through a node, page by page, while other clients write them and the shard splits
//! and moves. All pages come from a snapshot taken for the first one, so the history records a get of each key during
//! that first request.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{
    client::{
        api::export::{Next, Page, page_request_path},
        row_format::{escape, unescape},
    },
    types::KeyRange,
};

use super::{Operation, ttl};
use crate::{
    check::reads::Read,
    client::{Client, Error, Outcome, http::Request, reserved::without_reserved},
    cluster::Cluster,
    history::{EventType, Value},
};

type Rows = BTreeMap<String, String>;

/// Page size. It is small, so that a shard takes several pages.
const PAGE_BYTES: u32 = 30;

/// Number of pages after which a slow export pauses.
const PAUSES: usize = 5;

/// Maximum pause between pages. A store releases an export's view after 100 ticks without a request.
const PAUSE_TICKS_MAX: u32 = 40;

/// The error text with which a store rejects an export when it holds the maximum number of views.
const TOO_MANY: &str = "too many exports";

/// Exports the registers from number `first` to the end of its shard, and sleeps for `pause` between the first few
/// pages.
pub async fn export_some(client: &mut Client<impl Cluster>, node: usize, first: usize, pause: Duration) -> Outcome<()> {
    let (from, sent) = (client.cluster.knobs().key(first), client.now());
    let outcome = export(client, node, first, pause).await;
    client.count(&outcome);
    if !matches!(&outcome, Err(Error::Refused(why)) if why.contains(TOO_MANY)) {
        let observer = &client.cluster.record().observer;
        client.require_served(node, sent, &outcome, || format!("an export from {}", observer.reporter().key(&from)));
    }
    outcome
}

async fn export(client: &mut Client<impl Cluster>, node: usize, first: usize, pause: Duration) -> Outcome<()> {
    let (cluster, mut rows) = (client.cluster.clone(), Rows::new());
    let (record, from, sent) = (cluster.record(), cluster.knobs().key(first), cluster.now());
    let opening = page(client, node, &escape(from.as_bytes()), None).await?;
    let received = cluster.now();
    let mut read = Read::new(format!("an export through node{node}"), sent..=received, KeyRange::all());
    read.is_one_moment = true;
    note_rows(&mut read, &opening);
    add(&mut rows, from.as_bytes(), &opening, &opening.end)?;
    let (mut next, mut pauses) = (opening.next, 0..PAUSES);
    let mut failure = None;
    while let Some(Next { from, view }) = &next {
        if !pause.is_zero() && pauses.next().is_some() {
            cluster.sleep(pause.min(cluster.knobs().tick * PAUSE_TICKS_MAX)).await;
        }
        let later = page(client, node, from, Some(view)).await;
        let Ok(later) = later.map_err(|why| failure = Some(why)) else { break };
        add(&mut rows, &exact(from), &later, &opening.end)?;
        note_rows(&mut read, &later);
        record.count("later pages of exports", 1);
        next = later.next;
    }
    rows.iter().for_each(|(key, value)| ttl::check_unexpired(client, key, value, sent));
    // Check the pages received so far even if the export failed partway.
    let end = next.map_or(opening.end, |next| next.from);
    read.range = without_reserved(KeyRange { start: from.into(), end: exact(&end) });
    record.observer.requests().note_read(read);
    let end = exact(&end);
    let keys = (first..cluster.knobs().keys).map(|key| cluster.knobs().key(key));
    for key in keys.take_while(|key| end.is_empty() || key.as_bytes() < &end[..]) {
        let (process, get) = (client.new_process(), Operation::get(key));
        let invocation = get.event(process, EventType::Invoke, Some(node), Value::Text(None), sent);
        let completion = get.event(process, EventType::Ok, Some(node), Value::Text(rows.remove(&get.key)), received);
        record.operation_earlier(invocation, completion);
    }
    record.count("exports done", failure.is_none().into());
    failure.map_or(Ok(()), Err)
}

/// Adds all rows of `page` to `read`, not only the registers, because the model knows the keys of all workloads.
fn note_rows(read: &mut Read, page: &Page) {
    for (key, value) in page.rows.lines().filter_map(|line| line.split_once('\t')) {
        read.found(&exact(key), &exact(value));
    }
}

fn exact(escaped: &str) -> Vec<u8> {
    unescape(escaped).expect("an answer has no other escapes")
}

/// Unescapes a key or value. The conversion may be lossy, because only other workloads' keys and values are not UTF-8.
fn plain(escaped: &str) -> String {
    String::from_utf8_lossy(&exact(escaped)).into_owned()
}

/// Checks the order and range of a page that begins at `from`, and adds its rows to `rows`. The export ends at the
/// escaped key `end`.
fn add(rows: &mut Rows, from: &[u8], page: &Page, end: &str) -> Outcome<()> {
    // The key range of etcd's API may become reserved between two pages. An end key inside that range then changes to
    // the end of the keyspace.
    let clients_end = |end| without_reserved(KeyRange { start: Vec::new(), end: exact(end) });
    if clients_end(&page.end) != clients_end(end) {
        return Err(Error::Invalid(format!("an export that ends at {end:?}, and in a later page at {:?}", page.end)));
    }
    // Compare raw bytes. A bound need not be UTF-8, and the replacement character sorts before four-byte characters.
    let end = exact(page.next.as_ref().map_or(end, |next| &next.from));
    // Earlier pages have ended before `from`.
    let mut least = from.to_vec();
    for line in page.rows.lines() {
        let (key, value) =
            line.split_once('\t').ok_or_else(|| Error::Invalid(format!("{line:?}, which has no TAB")))?;
        let (bytes, key) = (exact(key), plain(key));
        let is_in_range = least <= bytes && (end.is_empty() || bytes < end);
        if !is_in_range {
            return Err(Error::Invalid(format!("a page that returns {key:?} out of order or out of range")));
        }
        rows.insert(key, plain(value));
        least = [&bytes[..], &[0]].concat();
    }
    Ok(())
}

async fn page(client: &mut Client<impl Cluster>, node: usize, from: &str, view: Option<&str>) -> Outcome<Page> {
    let request = Request::get(page_request_path(from, view, PAGE_BYTES));
    let response = client.execute(node, &request).await.map_err(Error::without_effect)?;
    serde_json::from_slice(&response.body).map_err(|error| Error::Invalid(format!("{response}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_compared_with_the_bytes_of_a_bound() {
        let added = |end: &[u8]| {
            let page = serde_json::json!({ "ttls": [], "cluster-id": 1, "rows": "🦀\tvalue\n", "end": escape(end), "error": "" });
            let page: Page = serde_json::from_value(page).unwrap();
            add(&mut Rows::new(), b"", &page, &page.end).is_ok()
        };
        assert_eq!([added(b"\xff"), added(b"\xf0")], [true, false]);
    }
}
