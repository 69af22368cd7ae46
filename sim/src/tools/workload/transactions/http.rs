//! Transactions over HTTP, as `docs/api.md` describes them. The JSON is written and read without the product's types.

use std::time::Duration;

use matrixkv::{
    client::http::{Answer, RequestError},
    env::within,
};
use serde_json::{Value, json};

use super::{
    draw::{element, reads},
    teller::{End, Teller},
};
use crate::{
    check::ledger::{Content, Key, Step},
    client::{BACK_OFF, once},
    cluster::Cluster,
};

/// Copies of a request with an `Idempotency-Key` that are sent at most while none is answered.
const COPIES_MAX: usize = 4;

/// A key remembers only so many requests, and all clients together stay below that.
const NAMED_MAX: usize = 25;

/// The answer to a transaction that was evaluated.
#[derive(Debug)]
struct Ran {
    is_then: bool,
    /// `None` if an earlier copy has done it, and its results are not kept.
    results: Option<Vec<Value>>,
}

/// A key as a `get` has found it, with its version.
type Found = (Content, Option<String>);

fn found(result: &Value) -> Found {
    let text = |name| result[name].as_str().map(String::from);
    (text("value"), text("version"))
}

impl Ran {
    fn of(answer: &Answer) -> Option<Ran> {
        let body: Value = serde_json::from_slice(&answer.body).ok().filter(|_| answer.status == 200)?;
        let branch = body["branch"].as_str().filter(|branch| matches!(*branch, "then" | "else"))?;
        Some(Ran { is_then: branch == "then", results: body["results"].as_array().cloned() })
    }

    /// The end of a transaction with these steps and without conditions.
    fn end(&self, steps: &[Step]) -> End {
        let results = self.results.as_deref();
        if !self.is_then || results.is_some_and(|results| results.len() != steps.len()) {
            return End::Wrong(format!("{self:?} to {steps:?}"));
        }
        let of_reads = steps.iter().zip(results.unwrap_or_default()).filter(|(step, _)| step.is_read());
        End::Done(of_reads.map(|(_, result)| found(result).0).collect())
    }
}

fn words(answer: &Answer) -> String {
    format!("{} {:.300}", answer.status, String::from_utf8_lossy(&answer.body).trim_end())
}

impl<G: Cluster> Teller<G> {
    /// Sends steps without conditions. Whether they were done.
    pub async fn speak_http(&mut self, steps: Vec<Step>) -> bool {
        if let [Step::Read(key, _)] = steps[..] {
            return self.get(key).await;
        }
        let mut then: Vec<_> = steps.iter().map(|step| self.step_json(step)).collect();
        let appended = steps.iter().find(|step| matches!(step, Step::Append(..))).map(|step| self.name(step.key()));
        if let Some(list) = appended.filter(|_| self.rng.chance(0.05)) {
            then.push(json!({ "op": "add", "key": list, "by": 1 }));
            return self.spoil(&steps, json!({ "then": then })).await;
        }
        let sent = self.begin("POST /txn", &steps);
        let ran = self.transact(&json!({ "then": then }), !steps.iter().all(Step::is_read)).await;
        self.finish(sent, ran.as_ref().map_or_else(End::clone, |(ran, _)| ran.end(&steps)))
            && self.send_again(ran).await
    }

    /// Reads keys at one moment.
    pub async fn look(&mut self, keys: &[Key]) -> Option<Vec<Found>> {
        let steps = reads(keys);
        let (sent, then) = (self.begin("POST /txn", &steps), self.gets(keys));
        let ran = self.post(self.node, &json!({ "then": then }), None, None).await;
        let is_done = self.finish(sent, ran.as_ref().map_or_else(End::clone, |ran| ran.end(&steps)));
        Some(ran.ok().filter(|_| is_done)?.results?.iter().map(found).collect())
    }

    /// Reads keys, and replaces some of them if none has changed. Otherwise it reads them again.
    pub async fn compare_and_replace(&mut self) -> bool {
        let keys = self.draw_compared();
        let Some(before) = self.look(&keys).await else { return false };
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
        let (asked, sent) = (self.now(), self.begin("POST /txn with conditions", &replacement.steps));
        let ran = self.transact(&json!({ "if": conditions, "then": then, "else": self.gets(&keys) }), true).await;
        let end = match &ran {
            Ok((Ran { is_then: true, .. }, _)) => End::Done(replacement.found()),
            Ok((Ran { results: None, .. }, _)) => End::Unmet,
            Ok((Ran { results: Some(results), .. }, _)) => {
                let now: Vec<_> = results.iter().map(found).collect();
                let is_same =
                    |(now, before): (&Found, &Found)| if by_value { now.0 == before.0 } else { now == before };
                let contents = keys.iter().copied().zip(now.iter().map(|(content, _)| content.clone())).collect();
                let (ledger, how) = (&self.client.cluster.record().ledger, "the else of POST /txn".into());
                ledger.read(self.client.number, how, [asked, self.now()], contents);
                match now.iter().zip(&before).all(is_same) {
                    true => End::Wrong(format!("the branch is else, although it reads {now:?} as before")),
                    false => End::Unmet,
                }
            }
            Err(end) => end.clone(),
        };
        self.finish(sent, end) && self.send_again(ran).await
    }

    fn gets(&self, keys: &[Key]) -> Vec<Value> {
        keys.iter().map(|key| json!({ "op": "get", "key": self.name(*key) })).collect()
    }

    fn step_json(&mut self, step: &Step) -> Value {
        let key = self.name(step.key());
        match step {
            Step::Read(..) => json!({ "op": "get", "key": key }),
            Step::Append(_, number) => {
                // No run sees the end of that TTL, but the leader watches it.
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
        let sent = self.begin("GET /kv", &reads(&[key]));
        let end =
            match self.ask(self.node, "GET", &matrixkv::client::key_path(self.name(key).as_bytes()), None, "").await {
                Ok(Answer { status: 200, body, .. }) => End::Done(vec![Some(String::from_utf8_lossy(&body).into())]),
                Ok(Answer { status: 404, .. }) => End::Done(vec![None]),
                Ok(answer) => End::Wrong(words(&answer)),
                Err(end) => end,
            };
        self.finish(sent, end)
    }

    /// Sends a transaction whose last step adds to a list, so that none of its steps may happen.
    async fn spoil(&mut self, steps: &[Step], body: Value) -> bool {
        let sent = self.begin("POST /txn with a wrong step", steps);
        let end = match self.ask(self.node, "POST", "/txn", None, &body.to_string()).await {
            Ok(Answer { status: 400..500, .. }) => End::Unmet,
            Ok(answer) => End::Wrong(words(&answer)),
            Err(End::Unknown(why)) => End::Refused(why),
            Err(end) => end,
        };
        self.finish(sent, end)
    }

    /// Sends a transaction. If it `writes`, it may get an id for retries, and is then sent to one node after the
    /// other until a copy is answered. The answer comes with the body and the key of such a request.
    async fn transact(&mut self, body: &Value, writes: bool) -> Result<(Ran, Option<(Value, String)>), End> {
        if !writes || self.named == NAMED_MAX || self.rng.chance(0.6) {
            let patience = self.draw_patience(0.08);
            return Ok((self.post(self.node, body, None, patience).await?, None));
        }
        self.named += 1;
        let name = match once::session_number(&self.client) {
            Some(number) => format!("teller{} {number}", self.client.number),
            None => format!("txn-{}", self.new_number()),
        };
        let patience = self.draw_patience(0.4);
        let mut ran = self.post(self.node, body, Some(&name), patience).await;
        for copy in 1..COPIES_MAX {
            match ran {
                Err(End::Unknown(_)) => self.client.cluster.sleep(BACK_OFF.1).await,
                // This copy races with the first.
                Err(End::Abandoned) => {}
                _ => break,
            }
            // A refusal says nothing of the copies before.
            ran = match self.post((self.node + copy) % self.client.cluster.knobs().nodes, body, Some(&name), None).await
            {
                Err(End::Refused(why)) => Err(End::Unknown(why)),
                other => other,
            };
        }
        Ok((ran?, Some((body.clone(), name))))
    }

    /// Now and then sends one more copy of a transaction that is done. It changes nothing, and gets no other results.
    async fn send_again(&mut self, ran: Result<(Ran, Option<(Value, String)>), End>) -> bool {
        let Ok((first, Some((body, name)))) = ran else { return true };
        if self.rng.chance(0.6) {
            return true;
        }
        let (asked, node) = (self.now(), (self.node + 1) % self.client.cluster.knobs().nodes);
        let end = match self.post(node, &body, Some(&name), None).await {
            Ok(Ran { is_then, results })
                if is_then == first.is_then && results.iter().zip(&first.results).all(|(own, first)| own == first) =>
            {
                End::Done(Vec::new())
            }
            Ok(again) => End::Wrong(format!("{again:?}, after {first:?} to the first")),
            Err(end) => end,
        };
        self.judge_end("a copy of POST /txn", node, asked, end)
    }

    /// With a `patience` the client hangs up after that time.
    async fn post(
        &mut self,
        node: usize,
        body: &Value,
        name: Option<&str>,
        patience: Option<Duration>,
    ) -> Result<Ran, End> {
        let (env, body) = (self.client.env.clone(), body.to_string());
        let asking = self.ask(node, "POST", "/txn", name.map(|name| (once::header_of(name), name)), &body);
        let answer = match patience {
            Some(patience) => within(&env, patience, asking).await.ok_or(End::Abandoned)??,
            None => asking.await?,
        };
        let ran = Ran::of(&answer).filter(|ran| ran.results.is_some() || name.is_some());
        ran.ok_or_else(|| End::Wrong(words(&answer)))
    }

    /// An answer that is no failure of the cluster.
    pub async fn ask(
        &mut self,
        node: usize,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &str,
    ) -> Result<Answer, End> {
        let answer = self.client.send(node, method, path, header, body.as_bytes()).await;
        match answer {
            Some(Ok(answer)) => match answer.status {
                401 | 408 | 503 => Err(End::Refused(words(&answer))),
                // A jump of the clock or a recovery has expired the session.
                409 if header.is_some_and(|(name, _)| name == "client-session") => Err(End::Refused(words(&answer))),
                504 => Err(End::Unknown(words(&answer))),
                _ => Ok(answer),
            },
            Some(Err(error @ RequestError::NotSent(_))) => Err(End::Refused(error.to_string())),
            Some(Err(error)) => Err(End::Unknown(error.to_string())),
            None => Err(End::Unknown("no answer in time".into())),
        }
    }
}
