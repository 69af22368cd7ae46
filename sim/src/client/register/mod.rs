//! Operations on registers. The client records each in the history, once at its invocation and once at its completion.
//!
//! An operation with an unknown outcome may still be in progress, so its client continues under a new process number.

mod etcd;
pub mod export;
pub mod foreign;
pub mod once;
pub mod range;
pub mod scan;
mod ttl;

use std::time::Duration;

use matrixkv::client::key_path;
use serde_json::json;

pub use self::ttl::MILLIS_MAX;
use super::{
    Client, Error, Outcome, effect, has_failed,
    http::{Request, Response, WriteId},
    resp::Reply,
};
use crate::{
    cluster::{Cluster, call::encoded},
    history::{self, Event, EventType, Function, Value},
};

/// A Lua script for compare-and-set.
const SWAP: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('SET', KEYS[1], ARGV[2])";

/// An operation on a register.
#[derive(Clone)]
pub struct Operation {
    pub f: Function,
    pub key: String,
    pub value: Option<String>,
    /// The value that a cas replaces.
    pub expected: Option<Expected>,
    pub ttl: Option<Duration>,
    pub id: Option<WriteId>,
}

/// A value that a client has read, with its `ETag`.
#[derive(Clone)]
pub struct Expected {
    value: Option<String>,
    tag: Option<String>,
}

impl Operation {
    pub fn new(f: Function, key: String, value: Option<String>) -> Operation {
        Operation { f, key, value, expected: None, ttl: None, id: None }
    }

    pub fn get(key: String) -> Operation {
        Operation::new(Function::Get, key, None)
    }

    pub fn set(key: String, value: String) -> Operation {
        Operation::new(Function::Set, key, Some(value))
    }

    /// Returns the operation's value as the history records it.
    fn recorded(&self) -> Value {
        match &self.expected {
            Some(expected) => Value::Pair([expected.value.clone(), self.value.clone()]),
            None => Value::Text(self.value.clone()),
        }
    }

    /// Returns an event of this operation for the history.
    fn event(&self, process: u64, event_type: EventType, node: Option<usize>, value: Value, time: Duration) -> Event {
        let (time, node) = (time.as_nanos() as u64, node.map(|node| node as u64));
        Event { process, event_type, f: self.f, key: self.key.clone(), value, time, node }
    }

    fn request(&self) -> Request {
        let (key, value) = (&self.key, self.value.clone().unwrap_or_default());
        let put = |query: &str| Request::new("PUT", key_path(key.as_bytes()) + query, value.clone());
        match (&self.expected, self.ttl, self.f) {
            (Some(Expected { tag: Some(tag), .. }), ..) => put("").with("if-match", tag),
            (Some(_), ..) => put("").with("if-none-match", "*"),
            _ if self.id.is_some() => put("").with_id(self.id.as_ref()),
            (_, Some(ttl), _) => put(&format!("?ttl={}ms", ttl.as_millis())),
            (.., Function::Get) => Request::get(format!("/get?key={}", encoded(key))),
            (.., Function::Delete) => Request::post("/delete", json!({ "key": key })),
            _ => Request::post("/set", json!({ "key": key, "value": value })),
        }
    }
}

fn event_type<T>(outcome: &Outcome<T>) -> EventType {
    match effect(outcome) {
        history::Outcome::Done => EventType::Ok,
        history::Outcome::Failed => EventType::Fail,
        history::Outcome::Unknown => EventType::Info,
    }
}

/// Extracts the value from a response to `GET /get`.
pub fn found_value(response: &Response) -> Outcome<Option<String>> {
    let body = response.json();
    match (body["found"].as_bool(), body["value"].as_str()) {
        (Some(found), Some(value)) => Ok(found.then(|| value.to_owned())),
        _ => Err(Error::invalid(response)),
    }
}

impl<G: Cluster> Client<G> {
    /// Sends an operation and records it in the history. Returns the value that a get has read, or the sum of an add.
    pub async fn operate(&mut self, node: usize, operation: &Operation) -> Outcome<Option<String>> {
        let node = self.cluster.foreign().map_or(node, |store| store.file.node_for(operation.f, node));
        self.record_event(self.process, EventType::Invoke, node, operation, operation.recorded());
        let sent = self.now();
        ttl::record_expiry(self, operation);
        let outcome = match operation.f {
            Function::Get => self.perform(node, operation).await.map_err(Error::without_effect),
            _ if operation.id.is_some() => {
                self.send_copies(node, &operation.request(), None, Response::success).await.map(|_| None)
            }
            _ => self.perform(node, operation).await,
        };
        self.conclude(&format!("{:?}", operation.f).to_lowercase(), node, sent, &outcome, || {
            format!("a {:?} of {}", operation.f, self.cluster.record().observer.reporter().key(&operation.key))
        });
        ttl::check(self, operation, &outcome, sent);
        let value = match &outcome {
            Ok(found) if matches!(operation.f, Function::Get | Function::Add) => Value::Text(found.clone()),
            _ => operation.recorded(),
        };
        self.record_event(self.process, event_type(&outcome), node, operation, value);
        if effect(&outcome) == history::Outcome::Unknown {
            self.process = self.new_process();
        }
        outcome
    }

    /// Sends an operation once, in the protocol of the run, without recording it.
    pub async fn perform(&mut self, node: usize, operation: &Operation) -> Outcome<Option<String>> {
        if let Some(store) = self.cluster.foreign() {
            return foreign::perform(self, &store, node, operation).await;
        }
        let needs_redis = matches!(operation.f, Function::Append | Function::Add);
        let needs_http = operation.expected.is_some() || operation.id.is_some();
        if needs_redis || !needs_http && self.cluster.knobs().speaks_redis {
            return match self.perform_over_redis(node, operation).await? {
                Reply::Number(sum) if operation.f == Function::Add => Ok(Some(sum)),
                reply => reply.into_value(),
            };
        }
        let response = self.execute(node, &operation.request()).await?;
        if operation.f == Function::Get { found_value(&response) } else { Ok(None) }
    }

    async fn perform_over_redis(&mut self, node: usize, operation: &Operation) -> Outcome<Reply> {
        let (key, value) = (operation.key.as_str(), operation.value.as_deref().unwrap_or_default());
        let millis = operation.ttl.map(|ttl| ttl.as_millis().to_string());
        let old = operation.expected.as_ref().and_then(|expected| expected.value.as_deref());
        let words = match (operation.f, old, &millis) {
            (Function::Cas, Some(old), _) => vec!["EVAL", SWAP, "1", key, old, value],
            (Function::Cas, ..) => vec!["SET", key, value, "NX"],
            (Function::Get, ..) => vec!["GET", key],
            (Function::Delete, ..) => vec!["DEL", key],
            (Function::Append, ..) => vec!["APPEND", key, value],
            (Function::Add, ..) => vec!["INCRBY", key, value],
            (.., None) => vec!["SET", key, value],
            (.., Some(millis)) => vec!["SET", key, value, "PX", millis],
        };
        self.command(node, &words).await
    }

    /// Reads `key`, and writes `new` unless another client has written to it since.
    pub async fn swap(&mut self, node: usize, key: String, new: String) -> Outcome<Option<String>> {
        let get = Operation::get(key.clone());
        let expected = match self.cluster.foreign() {
            Some(_) => Expected { value: self.operate(node, &get).await?, tag: None },
            None => self.read_with_tag(node, &get).await?,
        };
        let cas = Operation { expected: Some(expected), ..Operation::new(Function::Cas, key, Some(new)) };
        self.operate(node, &cas).await
    }

    async fn read_with_tag(&mut self, node: usize, get: &Operation) -> Outcome<Expected> {
        self.record_event(self.process, EventType::Invoke, node, get, Value::Text(None));
        let sent = self.now();
        let outcome = match self.send(node, &Request::get(key_path(get.key.as_bytes()))).await {
            Ok(response) if response.status == 404 && response.json()["found"] == false => {
                Ok(Expected { value: None, tag: None })
            }
            response => response.and_then(Response::success).map_err(Error::without_effect).map(|response| Expected {
                value: Some(response.text()),
                tag: response.header("etag").map(String::from),
            }),
        };
        let value = outcome.as_ref().ok().and_then(|found| found.value.clone());
        self.record_event(self.process, event_type(&outcome), node, get, Value::Text(value));
        let observer = &self.cluster.record().observer;
        self.require_served(node, sent, &outcome, || format!("a read of {}", observer.reporter().key(&get.key)));
        let found = outcome?;
        found.tag.iter().for_each(|tag| observer.reporter().tag(self.process, sent, format!("ETag: {tag}")));
        let condition = found.tag.as_ref().map_or("If-None-Match: *".into(), |tag| format!("If-Match: {tag}"));
        observer.reporter().tag(self.process, self.now(), condition);
        Ok(found)
    }

    /// Counts a request, both in total and by `function`, so that a function that never succeeds is noticed. Reports a
    /// violation if a calm cluster did not serve it.
    fn conclude<T>(
        &self,
        function: &str,
        node: usize,
        sent: Duration,
        outcome: &Outcome<T>,
        what: impl Fn() -> String,
    ) {
        self.count(outcome);
        self.cluster.record().count_call(function, !has_failed(outcome));
        self.require_served(node, sent, outcome, what);
    }

    /// Returns a process number that no client has used. Each client counts up from its own number, in steps of the
    /// total number of clients.
    fn new_process(&mut self) -> u64 {
        self.processes += 1;
        self.number as u64 + (self.processes - 1) * self.cluster.knobs().lanes() as u64
    }

    fn record_event(&self, process: u64, event_type: EventType, node: usize, operation: &Operation, value: Value) {
        self.cluster.record().event(operation.event(process, event_type, Some(node), value, self.now()));
    }
}
