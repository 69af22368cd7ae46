//! Requests to a store that is not MatrixKV.

use matrixkv::client::http::{Answer, RequestError};
use serde_json::json;

use super::{Ask, Client, Found, Observed, etcd, foreign_reply::Reply, redis};
use crate::{
    cluster::Cluster,
    foreign::{self, ForeignStore, Program, Protocol, Requests},
    history::Function,
    script::Act,
};

/// Sends `ask` to `node`. Gives the answer, and the reason if it was not done.
pub async fn exchange<G: Cluster>(
    client: &mut Client<G>,
    store: &ForeignStore,
    node: usize,
    ask: &Ask,
) -> (Observed, String) {
    let sent = Ask { key: store.stored_key(&ask.key), ..ask.clone() };
    let reply = match request(client, store, node, &sent).await {
        Reply::Done(Some(value)) if !is_written_by_clients(&value) => {
            Reply::Nonsense(format!("{value:?}, which no client writes"))
        }
        reply => reply,
    };
    let what = |why: &str| format!("node{node} answered a {:?} of {:?} with {why}", ask.f, ask.key);
    match reply {
        Reply::Done(value) => (Observed::Done(value), String::new()),
        Reply::Unmet => (Observed::Unmet, String::new()),
        Reply::Refused(why) => {
            store.excuses_itself(what(&why));
            (Observed::Refused, why)
        }
        Reply::Error(why) => {
            store.excuses_itself(what(&why));
            let did_not_happen = store.file.did_not_happen.iter().any(|begin| why.starts_with(begin));
            (if did_not_happen { Observed::Refused } else { Observed::Unknown }, why)
        }
        Reply::Nonsense(why) => {
            store.talks_nonsense(what(&why));
            (Observed::Unknown, why)
        }
    }
}

async fn request<G: Cluster>(client: &mut Client<G>, store: &ForeignStore, node: usize, ask: &Ask) -> Reply {
    match &store.file.client {
        Protocol::Redis {} => redis::ask_foreign(client, node, ask).await,
        Protocol::Program { command, .. } => ask_program(client, store, command, node, ask).await,
        Protocol::Http(requests) => ask_http(client, requests, node, ask).await,
        Protocol::Etcd { serializable } => {
            let (path, body) = etcd::request(ask, *serializable);
            let answer = send(client, node, "POST", path, body.to_string()).await;
            answer.map_or_else(|reply| reply, |answer| etcd::reply(ask, &answer))
        }
    }
}

async fn ask_http<G: Cluster>(client: &mut Client<G>, requests: &Requests, node: usize, ask: &Ask) -> Reply {
    let old = ask.found.as_ref().and_then(|found| found.value.as_deref());
    if ask.f == Function::Cas && old.is_none() {
        return Reply::Refused("a cas replaces a value, and there is none".into());
    }
    let value = ask.value.as_deref().unwrap_or_default();
    let request = requests.request(ask.f, &ask.key, value, old.unwrap_or_default());
    let [method, path, body] = request.expect("the store has it").expect("the file was checked");
    let answer = send(client, node, &method, &path, body).await;
    answer.map_or_else(|reply| reply, |answer| http_reply(ask, requests.value.as_deref(), &answer))
}

/// Whether `value` may be one of [`Client::new_value`].
fn is_written_by_clients(value: &str) -> bool {
    let numbers = value.strip_prefix('c').and_then(|rest| rest.trim_end_matches('.').split_once('-'));
    numbers.is_some_and(|(client, count)| [client, count].iter().all(|number| number.parse::<u64>().is_ok()))
}

async fn send<G: Cluster>(
    client: &mut Client<G>,
    node: usize,
    method: &str,
    path: &str,
    body: String,
) -> Result<Answer, Reply> {
    let header = body.starts_with('{').then_some(("content-type", "application/json"));
    let answer = client.send(node, method, path, header, body.as_bytes()).await;
    answer.unwrap_or_else(|| Err(RequestError::Lost("not in time".into()))).map_err(Reply::from)
}

fn http_reply(ask: &Ask, pointer: Option<&str>, answer: &Answer) -> Reply {
    let text = String::from_utf8_lossy(&answer.body);
    match (answer.status, ask.f, pointer) {
        (200..300, Function::Get, None) => Reply::Done(Some(text.into_owned())),
        (200..300, Function::Get, Some(pointer)) => match serde_json::from_str::<serde_json::Value>(&text) {
            Ok(json) => Reply::Done(json.pointer(pointer).and_then(|value| value.as_str()).map(str::to_owned)),
            Err(_) => Reply::Nonsense(format!("{text:?}, which is not JSON")),
        },
        (200..300, ..) => Reply::Done(None),
        (404, Function::Get | Function::Delete, _) => Reply::Done(None),
        (409 | 412, Function::Cas, _) => Reply::Unmet,
        (status, ..) => Reply::Error(format!("{status} {text}")),
    }
}

async fn ask_program<G: Cluster>(
    client: &mut Client<G>,
    store: &ForeignStore,
    command: &str,
    node: usize,
    ask: &Ask,
) -> Reply {
    let mut program = match client.program.take().map_or_else(|| Program::start(store, command), Ok) {
        Ok(program) => program,
        Err(why) => return Reply::Refused(why),
    };
    let address = client.cluster.http_address(node);
    let mut request = json!({ "op": ask.f, "key": ask.key, "node": node, "address": address });
    if ask.f != Function::Get {
        request["value"] = json!(ask.value);
    }
    if let Some(found) = &ask.found {
        request["old"] = json!(found.value);
    }
    // A program that does not answer in time is ended, since its next answer may be a late one.
    let line = match client.in_time(program.ask(&request)).await {
        Some(Ok(line)) => line,
        Some(Err(error)) if error.kind() == std::io::ErrorKind::InvalidData => {
            return Reply::Nonsense(error.to_string());
        }
        Some(Err(error)) => return Reply::Error(error.to_string()),
        None => return Reply::Error("no answer in time".into()),
    };
    client.program = Some(program);
    match serde_json::from_str::<foreign::Answer>(&line) {
        Ok(answer) => match (answer.error, answer.done) {
            (Some(error), _) => Reply::Error(error),
            (None, true) => Reply::Done(answer.value),
            (None, false) => Reply::Refused("\"done\": false".into()),
        },
        Err(error) => Reply::Nonsense(format!("{:?}: {error}", line.trim_end())),
    }
}

/// Reads `key`, and replaces the value by `new` if it is still the same then.
pub async fn swap(client: &mut Client<impl Cluster>, node: usize, key: String, new: String) -> Observed {
    match client.operate(node, &Ask::new(Function::Get, key.clone(), None)).await {
        Observed::Done(value) => {
            let found = Some(Found { value, tag: None });
            client.operate(node, &Ask { found, ..Ask::new(Function::Cas, key, Some(new)) }).await
        }
        answered => answered,
    }
}

/// The request that `store` has instead of `act`.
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

/// Whether `node` answers a read, which is not written into the history; or why not.
pub async fn answers<G: Cluster>(cluster: G, number: usize, node: usize) -> Result<(), String> {
    let mut client = Client::new(cluster, number);
    let ask = Ask::new(Function::Get, client.cluster.knobs().key(0), None);
    match client.exchange(node, &ask).await {
        (Observed::Done(_), _) => Ok(()),
        (_, why) => Err(why),
    }
}
