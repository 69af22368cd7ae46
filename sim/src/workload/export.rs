//! Exports the registers of a shard through a node, page by page, while others write them and the shard splits and
//! moves. All rows are of the moment of the first page, so none may have been written after it.

use matrixkv::http::{
    export::{Next, Page, path},
    rows::{escape, unescape},
};

use super::{
    client::{Client, Observed},
    scan::{Reading, Rows},
};
use crate::{check::Invariant, cluster::Cluster};

/// Bytes of a page: few, so that a shard takes several.
const PAGE_BYTES: u32 = 300;

/// Exports the registers from the `first` on, as far as their shard goes.
pub(super) async fn export_some(client: &mut Client<impl Cluster>, node: usize, first: usize) -> Observed {
    let knobs = client.cluster.knobs();
    let asked = (first..knobs.keys).map(|key| knobs.key(key)).collect();
    let from = knobs.key(first);
    let reading = Reading::begin(client, node, asked);
    let found = export(client, node, &from).await;
    reading.end(client, "an export", found)
}

/// The rows, and the end of the shard's keys if it has one.
async fn export(client: &mut Client<impl Cluster>, node: usize, from: &str) -> Result<(Rows, Option<String>), String> {
    let mut rows = Rows::new();
    let first = page(client, node, &escape(from.as_bytes()), None).await?;
    let events = client.cluster.record().events();
    add(&mut rows, from, &first.rows)?;
    let mut next = first.next;
    while let Some(Next { from, view }) = next {
        let page = page(client, node, &from, Some(&view)).await?;
        add(&mut rows, &plain(&from), &page.rows)?;
        client.cluster.record().count("later pages of exports", 1);
        next = page.next;
    }
    let record = client.cluster.record();
    record.count("exports done", 1);
    if let Some(key) = record.written_after(events, &rows) {
        let key = record.observer.key(&key);
        let message = format!("an export through node{node} has a value of {key} that was written after it began");
        record.violation(Invariant::Linearizable, client.cluster.now(), message);
    }
    Ok((rows, Some(plain(&first.end)).filter(|end| !end.is_empty())))
}

fn plain(escaped: &str) -> String {
    let bytes = unescape(escaped).expect("an answer has no other escapes");
    String::from_utf8(bytes).expect("clients write no other keys")
}

/// Adds the lines of a page that begins at `from`.
fn add(rows: &mut Rows, from: &str, lines: &str) -> Result<(), String> {
    for line in lines.lines() {
        let (key, value) = line.split_once('\t').ok_or_else(|| format!("has a line without a TAB: {line:?}"))?;
        let key = plain(key);
        if *key < *from || rows.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(format!("returns {key:?} out of order or out of range"));
        }
        rows.insert(key, plain(value));
    }
    Ok(())
}

async fn page(client: &mut Client<impl Cluster>, node: usize, from: &str, view: Option<&str>) -> Result<Page, String> {
    match client.send(node, "GET", &path(from, view, PAGE_BYTES), None, &[]).await {
        Some(Ok(answer)) if answer.status == 200 => {
            serde_json::from_slice(&answer.body).map_err(|error| format!("cannot be read: {error}"))
        }
        Some(Ok(answer)) => Err(format!("{} {}", answer.status, String::from_utf8_lossy(&answer.body))),
        Some(Err(error)) => Err(error.to_string()),
        None => Err("no answer in time".into()),
    }
}
