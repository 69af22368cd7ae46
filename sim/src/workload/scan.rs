//! Reads all keys of a workload through a node: `GET /scan`, page by page. The history has it as a get of each key that
//! was ever written, and of each other key in the answer, from the first request to the last answer. So checkers of
//! gets check scans as well.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::client::{BACK_OFF, Client, Observed};
use crate::{
    cluster::Cluster,
    history::{Event, EventType, Function, Value},
    knobs::Workload,
};

/// Rows of a page: few, so that a scan goes on in the middle of a shard.
const ROWS_MAX: usize = 15;

/// Processes below this are clients that get one key after the other; each key of a scan has one above.
const FIRST_PROCESS: u64 = 1_000_000;

pub(super) type Rows = BTreeMap<String, String>;

/// Reads the keys of all workloads through each node that runs, trying again until `until`.
pub(super) async fn read_all(client: &mut Client<impl Cluster>, until: Duration) -> Result<(), String> {
    for workload in client.cluster.knobs().workloads.clone() {
        for node in client.cluster.nodes_up() {
            while let Err(why) = read(client, workload, node).await {
                if client.cluster.now() >= until {
                    return Err(format!("a scan of {:?} through node{node} {why}", workload.prefix()));
                }
                client.cluster.sleep(BACK_OFF.1).await;
            }
            client.cluster.record().count(&format!("{workload} scans"), 1);
        }
    }
    Ok(())
}

async fn read(client: &mut Client<impl Cluster>, workload: Workload, node: usize) -> Result<(), String> {
    let prefix = workload.prefix();
    let asked = client.cluster.record().keys_asked(prefix);
    write_down(client, node, |_| EventType::Invoke, &asked, &Rows::new());
    let rows = scan(client, prefix, node).await.inspect_err(|_| {
        write_down(client, node, |_| EventType::Fail, &asked, &Rows::new());
    })?;
    write_down(client, node, |_| EventType::Ok, &asked, &rows);
    let beyond = rows.keys().filter(|key| !asked.contains(*key)).cloned().collect();
    write_down(client, node, |_| EventType::Invoke, &beyond, &Rows::new());
    write_down(client, node, |_| EventType::Ok, &beyond, &rows);
    Ok(())
}

/// Reads `count` of the registers from the `first` on, while others write them and shards split and move: one page,
/// each of its keys a get from the question to the answer.
pub(super) async fn read_some(client: &mut Client<impl Cluster>, node: usize, first: usize, count: usize) -> Observed {
    let knobs = client.cluster.knobs();
    let asked: BTreeSet<_> = (first..knobs.keys).take(count).map(|key| knobs.key(key)).collect();
    let start = knobs.key(first);
    let end = if first + count < knobs.keys { knobs.key(first + count) } else { String::new() };
    let reading = Reading::begin(client, node, asked);
    let found = page(client, node, &start, &end).await;
    reading.end(client, "a scan", found)
}

/// A read of several keys that is under way. The history has it as a get of each key, from the question to the answer.
pub(super) struct Reading {
    node: usize,
    asked: BTreeSet<String>,
    asked_at: Duration,
}

impl Reading {
    /// The client asks `node` for these keys.
    pub fn begin(client: &Client<impl Cluster>, node: usize, asked: BTreeSet<String>) -> Reading {
        write_down(client, node, |_| EventType::Invoke, &asked, &Rows::new());
        Reading { node, asked, asked_at: client.cluster.now() }
    }

    /// `found` has the rows, and the first key that was not read if there is one; or the reason why there are none.
    /// `what` names the read.
    pub fn end(
        self,
        client: &Client<impl Cluster>,
        what: &str,
        found: Result<(Rows, Option<String>), String>,
    ) -> Observed {
        let Reading { node, asked, asked_at } = self;
        let (answered, why) = match found {
            Ok((rows, next)) => {
                let is_read = |key: &str| next.as_deref().is_none_or(|next| key < next);
                let event_type = |key: &str| if is_read(key) { EventType::Ok } else { EventType::Fail };
                write_down(client, node, event_type, &asked, &rows);
                (Observed::Done(None), String::new())
            }
            Err(why) => {
                write_down(client, node, |_| EventType::Fail, &asked, &Rows::new());
                (Observed::Refused, why)
            }
        };
        client.count(&answered);
        client.demand_done(asked_at, node, &answered, || {
            let first = asked.first().map(|key| client.cluster.record().observer.key(key));
            format!("{what} from {}: {why}", first.unwrap_or_default())
        });
        answered
    }
}

/// All rows from `prefix` to its end.
async fn scan(client: &mut Client<impl Cluster>, prefix: &str, node: usize) -> Result<Rows, String> {
    let (mut rows, mut start) = (Rows::new(), prefix.to_owned());
    let end = end_of(prefix);
    loop {
        let (more, next) = page(client, node, &start, &end).await?;
        rows.extend(more);
        match next {
            Some(next) => start = next,
            None => return Ok(rows),
        }
    }
}

/// The first rows from `start` to `end` (none if it is empty), and where to go on.
async fn page(
    client: &mut Client<impl Cluster>,
    node: usize,
    start: &str,
    end: &str,
) -> Result<(Rows, Option<String>), String> {
    #[derive(Deserialize)]
    struct Page {
        rows: Vec<Row>,
        next: Option<String>,
    }
    #[derive(Deserialize)]
    struct Row {
        key: String,
        value: String,
    }
    let encoded = |key| utf8_percent_encode(key, NON_ALPHANUMERIC);
    let path = format!("/scan?start={}&end={}&limit={ROWS_MAX}", encoded(start), encoded(end));
    let answer = match client.send(node, "GET", &path, None, &[]).await {
        Some(Ok(answer)) if answer.status == 200 => answer,
        Some(Ok(answer)) => return Err(format!("is answered with {}", answer.status)),
        Some(Err(error)) => return Err(format!("is not answered: {error}")),
        None => return Err("is not answered in time".into()),
    };
    let page: Page = serde_json::from_slice(&answer.body).map_err(|error| format!("cannot be read: {error}"))?;
    let is_before_end = |key: &str| end.is_empty() || key < end;
    let mut rows = Rows::new();
    for Row { key, value } in page.rows {
        if *key < *start || !is_before_end(&key) || rows.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(format!("returns {key:?} out of order or out of range"));
        }
        rows.insert(key, value);
    }
    match page.next.filter(|next| is_before_end(next)) {
        Some(next) if *next <= *start => {
            Err(format!("does not advance: the page from {start:?} continues at {next:?}"))
        }
        next => Ok((rows, next)),
    }
}

/// The first key behind all that begin with `prefix`.
fn end_of(prefix: &str) -> String {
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
        for workload in Workload::ALL {
            let (prefix, end) = (workload.prefix(), end_of(workload.prefix()));
            assert!(format!("{prefix}\u{10ffff}") < end && !end.starts_with(prefix), "{prefix}");
        }
    }
}
