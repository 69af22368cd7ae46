//! Requests to a store that is not MatrixKV.

use serde_json::json;

use super::{Operation, etcd};
use crate::{
    client::{
        Client, Error, Outcome,
        http::{Request, Response},
        in_time,
        resp::Reply,
    },
    cluster::Cluster,
    foreign::{self, ForeignStore, Program, Protocol, Requests},
    history::Function,
    script::Act,
};

/// The outcome of an operation, with the value that a get has read.
type Found = Outcome<Option<String>>;

/// Sends `operation` to `node`. An error has an unknown outcome, unless the target file lists it as having no effect.
pub async fn perform<G: Cluster>(
    client: &mut Client<G>,
    store: &ForeignStore,
    node: usize,
    operation: &Operation,
) -> Found {
    let stored = Operation { key: store.stored_key(&operation.key), ..operation.clone() };
    let what = |why: &str| format!("node{node} answered a {:?} of {:?} with {why}", operation.f, operation.key);
    match send(client, store, node, &stored).await.and_then(check_value_format) {
        Err(Error::Refused(why)) => {
            store.excuses_itself(what(&why));
            Err(Error::Refused(why))
        }
        Err(Error::Unknown(why)) => {
            store.excuses_itself(what(&why));
            let did_not_happen = store.file.did_not_happen.iter().any(|prefix| why.starts_with(prefix));
            Err(if did_not_happen { Error::Refused(why) } else { Error::Unknown(why) })
        }
        Err(Error::Invalid(why)) => {
            store.talks_nonsense(what(&why));
            Err(Error::Unknown(why))
        }
        outcome => outcome,
    }
}

async fn send<G: Cluster>(client: &mut Client<G>, store: &ForeignStore, node: usize, operation: &Operation) -> Found {
    match &store.file.client {
        Protocol::Redis {} => redis_outcome(operation.f, client.perform_over_redis(node, operation).await?),
        Protocol::Program { command, .. } => send_to_program(client, store, command, node, operation).await,
        Protocol::Http(requests) => {
            let response = exchange(client, node, http_request(requests, operation)?).await?;
            http_outcome(operation.f, requests.value.as_deref(), &response)
        }
        Protocol::Etcd { serializable } => {
            etcd::outcome(operation.f, &exchange(client, node, etcd::request(operation, *serializable)).await?)
        }
    }
}

/// Returns an error unless the value that was read has the format of [`Client::new_value`].
fn check_value_format(found: Option<String>) -> Found {
    let Some(value) = found else { return Ok(None) };
    let numbers = value.strip_prefix('c').and_then(|rest| rest.trim_end_matches('.').split_once('-'));
    if numbers.is_some_and(|(client, count)| [client, count].iter().all(|number| number.parse::<u64>().is_ok())) {
        return Ok(Some(value));
    }
    Err(Error::Invalid(format!("{value:?}, which no client writes")))
}

fn redis_outcome(f: Function, reply: Reply) -> Found {
    match reply {
        Reply::Text(None) if f == Function::Cas => Err(Error::Unmet),
        Reply::Text(_) | Reply::Status(_) | Reply::Number(_) => reply.into_value(),
        Reply::Error(why) => Err(Error::Unknown(why)),
        Reply::Nonsense(line) => Err(Error::Invalid(format!("{line:?}, which is not the Redis protocol"))),
        other => Err(Error::Invalid(format!("{other}, which is no reply to this command"))),
    }
}

fn http_request(requests: &Requests, operation: &Operation) -> Outcome<Request> {
    let old = operation.expected.as_ref().and_then(|expected| expected.value.as_deref());
    if operation.f == Function::Cas && old.is_none() {
        return Err(Error::Refused("a cas replaces a value, and there is none".into()));
    }
    let value = operation.value.as_deref().unwrap_or_default();
    let request = requests.request(operation.f, &operation.key, value, old.unwrap_or_default());
    let [method, path, body] = request.expect("the store has it").expect("the file was checked");
    Ok(Request::new(&method, path, body))
}

async fn exchange<G: Cluster>(client: &mut Client<G>, node: usize, request: Request) -> Outcome<Response> {
    let is_json = request.body.starts_with(b"{");
    client.exchange(node, &if is_json { request.with("content-type", "application/json") } else { request }).await
}

fn http_outcome(f: Function, pointer: Option<&str>, response: &Response) -> Found {
    let text = response.text();
    match (response.status, f, pointer) {
        (200..300, Function::Get, None) => Ok(Some(text)),
        (200..300, Function::Get, Some(pointer)) => match serde_json::from_str::<serde_json::Value>(&text) {
            Ok(json) => Ok(json.pointer(pointer).and_then(|value| value.as_str()).map(str::to_owned)),
            Err(_) => Err(Error::Invalid(format!("{text:?}, which is not JSON"))),
        },
        (200..300, ..) | (404, Function::Get | Function::Delete, _) => Ok(None),
        (409 | 412, Function::Cas, _) => Err(Error::Unmet),
        (status, ..) => Err(Error::Unknown(format!("{status} {text}"))),
    }
}

async fn send_to_program<G: Cluster>(
    client: &mut Client<G>,
    store: &ForeignStore,
    command: &str,
    node: usize,
    operation: &Operation,
) -> Found {
    let mut program =
        client.program.take().map_or_else(|| Program::start(store, command), Ok).map_err(Error::Refused)?;
    let address = client.cluster.http_address(node);
    let mut request = json!({ "op": operation.f, "key": operation.key, "node": node, "address": address });
    if operation.f != Function::Get {
        request["value"] = json!(operation.value);
    }
    if let Some(expected) = &operation.expected {
        request["old"] = json!(expected.value);
    }
    let exchange = async {
        program.ask(&request).await.map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => Error::invalid(error),
            _ => Error::Unknown(error.to_string()),
        })
    };
    // After a failure the program is dropped, since its next response might belong to this request.
    let line = in_time(&client.env, client.timeout(), exchange).await?;
    client.program = Some(program);
    let response: foreign::Answer =
        serde_json::from_str(&line).map_err(|error| Error::Invalid(format!("{:?}: {error}", line.trim_end())))?;
    match (response.error, response.done) {
        (Some(error), _) => Err(Error::Unknown(error)),
        (None, true) => Ok(response.value),
        (None, false) => Err(Error::Refused("\"done\": false".into())),
    }
}

/// Returns `act`, or a simpler substitute if `store` does not support it.
pub fn plain(store: &ForeignStore, act: Act) -> Act {
    match act {
        Act::Scan(_) | Act::Export | Act::ExportSlowly(_) => Act::Get,
        Act::SetFor(bytes, _) | Act::SetOnce(bytes) | Act::Append(bytes) => Act::Set(bytes),
        Act::Swap(bytes) if !store.file.has(Function::Cas) => Act::Set(bytes),
        Act::Delete if !store.file.has(Function::Delete) => Act::Set(1),
        Act::DeleteRange(_) => plain(store, Act::Delete),
        Act::Set(0) => Act::Set(1),
        act => act,
    }
}

/// Checks that `node` responds to a read, and returns the error if not. The read is not recorded in the history.
pub async fn answers<G: Cluster>(cluster: G, number: usize, node: usize) -> Result<(), String> {
    let get = Operation::get(cluster.knobs().key(0));
    Client::new(cluster, number).perform(node, &get).await.map(drop).map_err(|error| error.to_string())
}
