//! Requests that write several keys: a range deletion, and a transaction of plain writes. The history records a write
//! of each key for the duration of the request, so the register checker covers them.

use serde_json::{Value, json};

use super::{Operation, event_type};
use crate::{
    client::{Client, Outcome, effect, http::Request},
    cluster::Cluster,
    history::{EventType, Function},
};

/// Number of digits at the end of a register's key.
const DIGITS: usize = 3;

/// Deletes up to `count` registers, starting at number `first`. The range ends before the keys of any other workload.
pub async fn delete_registers(
    client: &mut Client<impl Cluster>,
    node: usize,
    first: usize,
    count: usize,
) -> Outcome<()> {
    let knobs = client.cluster.knobs();
    let start = knobs.key(first);
    let keys = (first..knobs.keys).take(count.max(1)).map(|key| knobs.key(key));
    let keys: Vec<_> = keys.take_while(|key| key.starts_with(&start[..start.len() - DIGITS])).collect();
    let mut end = keys.last().expect("the first key is in the range").clone();
    let last_digit = end.pop().expect("a key ends with digits");
    end.push(char::from(last_digit as u8 + 1));
    delete(client, node, json!({ "start": start, "end": end }), keys).await
}

/// Sends `POST /delete-range` with a `body` that covers these `keys`.
pub async fn delete(client: &mut Client<impl Cluster>, node: usize, body: Value, keys: Vec<String>) -> Outcome<()> {
    let deletes: Vec<_> = keys.iter().map(|key| Operation::new(Function::Delete, key.clone(), None)).collect();
    let sent = client.now();
    let outcome = write_all(client, node, Request::post("/delete-range", body), &deletes).await;
    client.cluster.record().observer.requests().note_deletion(&keys, sent, client.now(), effect(&outcome));
    client.cluster.record().count("range deletions done", outcome.is_ok().into());
    outcome
}

/// Sends `request`, which performs all of `writes`, and records each write in the history under its own process number.
pub async fn write_all(
    client: &mut Client<impl Cluster>,
    node: usize,
    request: Request,
    writes: &[Operation],
) -> Outcome<()> {
    let sent = client.now();
    let processes: Vec<_> = writes.iter().map(|_| client.new_process()).collect();
    let record = |client: &Client<_>, event_type| {
        for (write, process) in writes.iter().zip(&processes) {
            client.record_event(*process, event_type, node, write, write.recorded());
        }
    };
    record(client, EventType::Invoke);
    let outcome = client.execute(node, &request).await.map(drop);
    client.conclude(&request.path, node, sent, &outcome, || request.to_string());
    record(client, event_type(&outcome));
    outcome
}
