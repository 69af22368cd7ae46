//! Transactions over HTTP, as `docs/api.md` describes them. The JSON is written and read without the product's types.

use matrixkv::client::key_path;
use serde_json::{Value, json};

use super::{
    draw::{element, reads},
    worker::Worker,
};
use crate::{
    check::ledger::{Content, Key, Step},
    client::{
        Error, Outcome, abandon_after,
        http::{Request, Response, WriteId},
    },
    cluster::Cluster,
};

/// The maximum number of write ids per client. A key remembers only a limited number, and all clients together must
/// stay below that.
const IDS_MAX: usize = 25;

/// The response to a transaction that was evaluated.
#[derive(Clone, Debug)]
struct Evaluated {
    is_then: bool,
    /// `None` if an earlier duplicate executed the transaction, and its results were not kept.
    results: Option<Vec<Value>>,
}

/// The content and version of a key, as found by a `get`.
type Found = (Content, Option<String>);

fn found(result: &Value) -> Found {
    let text = |name| result[name].as_str().map(String::from);
    (text("value"), text("version"))
}

impl Evaluated {
    /// Parses the response to a transaction that has a write id.
    fn of_copy(response: Response) -> Outcome<Evaluated> {
        let body = response.json();
        match (response.status, body["branch"].as_str()) {
            (200, Some(branch @ ("then" | "else"))) => {
                Ok(Evaluated { is_then: branch == "then", results: body["results"].as_array().cloned() })
            }
            _ => Err(Error::invalid(response)),
        }
    }

    /// Parses the response to a transaction without a write id, which must always include its results.
    fn of(response: Response) -> Outcome<Evaluated> {
        if response.json()["results"].is_array() { Evaluated::of_copy(response) } else { Err(Error::invalid(response)) }
    }

    /// Returns the results of the reads among `steps`, for an unconditional transaction.
    fn reads(self, steps: &[Step]) -> Outcome<Vec<Content>> {
        let results = self.results.as_deref();
        if !self.is_then || results.is_some_and(|results| results.len() != steps.len()) {
            return Err(Error::Invalid(format!("{self:?} for {steps:?}")));
        }
        let of_reads = steps.iter().zip(results.unwrap_or_default()).filter(|(step, _)| step.is_read());
        Ok(of_reads.map(|(_, result)| found(result).0).collect())
    }
}

impl<G: Cluster> Worker<G> {
    /// Sends `steps` as an unconditional transaction. Returns false if the client should back off.
    pub async fn use_http(&mut self, steps: Vec<Step>) -> bool {
        if let [Step::Read(key, _)] = steps[..] {
            return self.get(key).await;
        }
        let mut then: Vec<_> = steps.iter().map(|step| self.step_json(step)).collect();
        let appended = steps.iter().find(|step| matches!(step, Step::Append(..))).map(|step| self.name(step.key()));
        if let Some(list) = appended.filter(|_| self.rng.chance(0.05)) {
            then.push(json!({ "op": "add", "key": list, "by": 1 }));
            return self.send_invalid(&steps, json!({ "then": then })).await;
        }
        let request = self.draw_request(json!({ "then": then }), !steps.iter().all(Step::is_read));
        let sent = self.begin("POST /txn", &steps);
        let outcome = self.transact(&request).await;
        self.finish(sent, &outcome.clone().and_then(|evaluated| evaluated.reads(&steps)))
            && self.send_again(&request, outcome).await
    }

    /// Reads `keys` atomically.
    pub async fn read_atomically(&mut self, keys: &[Key]) -> Option<Vec<Found>> {
        let (steps, request) = (reads(keys), Request::post("/txn", json!({ "then": self.gets(keys) })));
        let sent = self.begin("POST /txn", &steps);
        let outcome = self.client.send(self.node, &request).await.and_then(Evaluated::of);
        let is_done = self.finish(sent, &outcome.clone().and_then(|evaluated| evaluated.reads(&steps)));
        Some(outcome.ok().filter(|_| is_done)?.results?.iter().map(found).collect())
    }

    /// Reads some keys, and replaces some of them if none has changed. Otherwise the transaction reads them again.
    pub async fn compare_and_replace(&mut self) -> bool {
        let keys = self.draw_compared();
        let Some(before) = self.read_atomically(&keys).await else { return false };
        let seen: Vec<_> = keys.iter().copied().zip(before.iter().map(|(content, _)| content.clone())).collect();
        let (replacement, by_value) = (self.draw_replacement(&seen), self.rng.chance(0.3));
        let condition = |(key, (content, version)): (&Key, &Found)| match content {
            None => json!({ "key": self.name(*key), "exists": false }),
            Some(value) if by_value => json!({ "key": self.name(*key), "value": value }),
            Some(_) => json!({ "key": self.name(*key), "version": version }),
        };
        let conditions: Vec<_> = keys.iter().zip(&before).map(condition).collect();
        let mut then = Vec::new();
        if let Some((from, to)) = replacement.renames {
            then.push(json!({ "op": "copy", "from": self.name(from), "key": self.name(to) }));
            then.push(json!({ "op": "delete", "key": self.name(from) }));
        }
        then.extend(replacement.other_writes().map(|(key, content)| match content {
            Some(value) => json!({ "op": "set", "key": self.name(key), "value": value }),
            None => json!({ "op": "delete", "key": self.name(key) }),
        }));
        let request = self.draw_request(json!({ "if": conditions, "then": then, "else": self.gets(&keys) }), true);
        let (began, sent) = (self.client.now(), self.begin("POST /txn with conditions", &replacement.steps));
        let outcome = self.transact(&request).await;
        let replaced = outcome.clone().and_then(|Evaluated { is_then, results }| {
            if is_then {
                return Ok(replacement.found());
            }
            let now: Vec<_> = results.ok_or(Error::Unmet)?.iter().map(found).collect();
            let contents = keys.iter().copied().zip(now.iter().map(|(content, _)| content.clone())).collect();
            self.record_read("the else of POST /txn", [began, self.client.now()], contents);
            let is_same = |(now, before): (&Found, &Found)| if by_value { now.0 == before.0 } else { now == before };
            if now.iter().zip(&before).all(is_same) {
                return Err(Error::Invalid(format!("the branch else, although it reads {now:?} as before")));
            }
            Err(Error::Unmet)
        });
        self.finish(sent, &replaced) && self.send_again(&request, outcome).await
    }

    fn gets(&self, keys: &[Key]) -> Vec<Value> {
        keys.iter().map(|key| json!({ "op": "get", "key": self.name(*key) })).collect()
    }

    fn step_json(&mut self, step: &Step) -> Value {
        let key = self.name(step.key());
        match step {
            Step::Read(..) => json!({ "op": "get", "key": key }),
            Step::Append(_, number) => {
                // A TTL of 1000 days never expires in a run, but the leader still has to track it.
                let ttl = ["keep", "keep", "none", "1000d"][self.rng.below(4) as usize];
                json!({ "op": "append", "key": key, "value": element(*number), "ttl": ttl })
            }
            Step::Add(_, amount) => json!({ "op": "add", "key": key, "by": amount }),
            Step::Set(_, number, None) => json!({ "op": "set", "key": key, "value": number.to_string() }),
            Step::Set(_, number, Some(ttl)) => {
                let ttl = format!("{}ms", ttl.as_millis());
                json!({ "op": "set", "key": key, "value": number.to_string(), "ttl": ttl })
            }
            Step::Delete(_) => json!({ "op": "delete", "key": key }),
        }
    }

    async fn get(&mut self, key: Key) -> bool {
        let (sent, request) =
            (self.begin("GET /kv", &reads(&[key])), Request::get(key_path(self.name(key).as_bytes())));
        let outcome = self.client.send(self.node, &request).await.and_then(|response| match response.status {
            200 => Ok(vec![Some(response.text())]),
            404 => Ok(vec![None]),
            _ => Err(Error::invalid(response)),
        });
        self.finish(sent, &outcome)
    }

    /// Sends a transaction whose last step is invalid, a numeric add to a list. None of its steps may take effect.
    async fn send_invalid(&mut self, steps: &[Step], body: Value) -> bool {
        let sent = self.begin("POST /txn with a wrong step", steps);
        let error = match self.client.send(self.node, &Request::post("/txn", body)).await {
            Ok(Response { status: 400..500, .. }) => Error::Unmet,
            Ok(response) => Error::invalid(response),
            Err(error) => error.without_effect(),
        };
        self.finish(sent, &Err(error))
    }

    /// Builds the request for a transaction. If it `writes`, it may get a write id, which is its only header.
    fn draw_request(&mut self, body: Value, writes: bool) -> Request {
        let request = Request::post("/txn", body);
        if !writes || self.ids == IDS_MAX || self.rng.chance(0.6) {
            return request;
        }
        self.ids += 1;
        let id = self.client.maybe_in_session(&format!("worker{}", self.client.number));
        request.with_id(Some(&id.unwrap_or_else(|| WriteId::IdempotencyKey(format!("txn-{}", self.new_number())))))
    }

    /// Sends a transaction, and retries it if it has a write id.
    async fn transact(&mut self, request: &Request) -> Outcome<Evaluated> {
        if request.headers.is_empty() {
            let (env, timeout) = (self.client.env.clone(), self.draw_timeout(0.08));
            return abandon_after(&env, timeout, self.client.send(self.node, request)).await.and_then(Evaluated::of);
        }
        let timeout = self.draw_timeout(0.4);
        self.client.send_copies(self.node, request, timeout, Evaluated::of_copy).await
    }

    /// Sometimes sends one more duplicate of a transaction with a write id. It must change nothing, and must not get
    /// different results.
    async fn send_again(&mut self, request: &Request, first: Outcome<Evaluated>) -> bool {
        let Some(first) = first.ok().filter(|_| !request.headers.is_empty() && self.rng.chance(0.4)) else {
            return true;
        };
        let sent = self.client.now();
        self.node = (self.node + 1) % self.client.cluster.knobs().nodes;
        let outcome = self.client.send(self.node, request).await.and_then(Evaluated::of_copy).and_then(|again| {
            let has_same_results = again.results.iter().zip(&first.results).all(|(again, first)| again == first);
            if again.is_then == first.is_then && has_same_results {
                return Ok(());
            }
            Err(Error::Invalid(format!("{again:?}, after {first:?} for the first")))
        });
        self.conclude("a copy of POST /txn", sent, &outcome)
    }
}
