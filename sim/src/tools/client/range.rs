//! Requests that write several keys: the deletion of a range, and a transaction of plain writes. The history has a
//! write of each key from the request to its answer, so the checker of registers judges them.

use serde_json::{Value as Json, json};

use super::{Ask, Client, Observed, scan::end_of};
use crate::{
    cluster::Cluster,
    history::{EventType, Function, Value},
};

/// The digits at the end of a register's key.
const DIGITS: usize = 3;

/// Deletes `count` of the registers from the `first` on. The range ends before the keys of any other workload.
pub async fn delete_registers(client: &mut Client<impl Cluster>, node: usize, first: usize, count: usize) -> Observed {
    let knobs = client.cluster.knobs();
    let start = knobs.key(first);
    let keys = (first..knobs.keys).take(count.max(1)).map(|key| knobs.key(key));
    let keys: Vec<_> = keys.take_while(|key| key.starts_with(&start[..start.len() - DIGITS])).collect();
    let end = end_of(keys.last().expect("the first key is in the range"));
    delete(client, node, json!({ "start": start, "end": end }), keys).await
}

/// Sends `POST /delete-range` with a `body` that covers these `keys`.
pub async fn delete(client: &mut Client<impl Cluster>, node: usize, body: Json, keys: Vec<String>) -> Observed {
    let asks: Vec<_> = keys.iter().map(|key| Ask::new(Function::Delete, key.clone(), None)).collect();
    let asked = client.cluster.now();
    let answered = write_all(client, node, "/delete-range", body, &asks).await;
    client.cluster.record().observer.requests().note_deletion(&keys, asked, client.cluster.now(), answered.outcome());
    client.cluster.record().count("range deletions done", matches!(answered, Observed::Done(_)).into());
    answered
}

/// Posts a `body` that makes all these writes.
pub async fn write_all(
    client: &mut Client<impl Cluster>,
    node: usize,
    path: &str,
    body: Json,
    asks: &[Ask],
) -> Observed {
    let (own, asked_at) = (client.process, client.cluster.now());
    let processes: Vec<_> = asks.iter().map(|_| client.new_process()).collect();
    let write_down = |client: &mut Client<_>, event_type| {
        for (ask, process) in asks.iter().zip(&processes) {
            client.process = *process;
            client.write_down(event_type, node, ask, Value::Text(ask.value.clone()));
        }
        client.process = own;
    };
    write_down(client, EventType::Invoke);
    let answer = client.send(node, "POST", path, None, body.to_string().as_bytes()).await;
    let (answered, why) = Observed::of_http(answer.as_ref());
    client.count_call(path, &answered);
    client.demand_done(asked_at, node, &answered, || format!("POST {path} {:.200}: {why}", body.to_string()));
    write_down(client, answered.event_type());
    answered
}
