//! Replaces the value of a register, if no other client has written to it since the client read it.

use matrixkv::client::key_path as path;

use super::{Ask, Client, Found, Observed, foreign};
use crate::{
    cluster::Cluster,
    history::{EventType, Function, Value},
};

/// Whether the key is missing.
fn reports_missing(body: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(body).is_ok_and(|answer| answer["found"] == false)
}

/// Reads `key`, and writes `new` if the key has the same version then.
pub async fn swap(client: &mut Client<impl Cluster>, node: usize, key: String, new: String) -> Observed {
    if client.cluster.foreign().is_some() {
        return foreign::swap(client, node, key, new).await;
    }
    let ask = Ask::new(Function::Get, key, None);
    client.write_down(EventType::Invoke, node, &ask, Value::Text(None));
    let asked_at = client.cluster.now();
    let found = match client.send(node, "GET", &path(ask.key.as_bytes()), None, &[]).await {
        Some(Ok(answer)) if answer.status == 200 => {
            let value = String::from_utf8(answer.body.to_vec()).expect("clients write only text");
            Ok(Found { value: Some(value), tag: answer.tag })
        }
        Some(Ok(answer)) if answer.status == 404 && reports_missing(&answer.body) => {
            Ok(Found { value: None, tag: None })
        }
        Some(Ok(answer)) => Err(format!("{} {}", answer.status, String::from_utf8_lossy(&answer.body))),
        Some(Err(error)) => Err(error.to_string()),
        None => Err("no answer in time".into()),
    };
    match found {
        Ok(found) => {
            client.write_down(EventType::Ok, node, &ask, Value::Text(found.value.clone()));
            let observer = &client.cluster.record().observer;
            found.tag.iter().for_each(|tag| observer.reporter().tag(client.process, asked_at, format!("ETag: {tag}")));
            let condition = found.tag.as_ref().map_or("If-None-Match: *".into(), |tag| format!("If-Match: {tag}"));
            observer.reporter().tag(client.process, client.cluster.now(), condition);
            let swap = Ask { found: Some(found), ..Ask::new(Function::Cas, ask.key, Some(new)) };
            client.operate(node, &swap).await
        }
        Err(why) => {
            client.write_down(EventType::Fail, node, &ask, Value::Text(None));
            client.demand_done(asked_at, node, &Observed::Refused, || {
                format!("a versioned read of {}: {why}", client.cluster.record().observer.reporter().key(&ask.key))
            });
            Observed::Refused
        }
    }
}
