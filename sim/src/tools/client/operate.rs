//! An operation of a client: a request to the nodes' own API over HTTP/1.1, or over the Redis protocol. The client
//! waits for the answer or gives up, and writes both into the history.
//!
//! Invariant: 200 means done. 4xx, 503, or a request that never left means that it did not happen. Any other end of a
//! write is unknown. Then the client goes on under another process number, since the old operation may still be under
//! way.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Ask, Client, Observed, foreign, once, redis, ttl};
use crate::{
    cluster::Cluster,
    history::{EventType, Function, Value},
};

impl<G: Cluster> Client<G> {
    pub async fn operate(&mut self, node: usize, ask: &Ask) -> Observed {
        let node = self.cluster.foreign().map_or(node, |store| store.file.node_for(ask.f, node));
        self.write_down(EventType::Invoke, node, ask, ask.recorded());
        let asked_at = self.cluster.now();
        ttl::begins(self, ask);
        let answer =
            if ask.id.is_some() { once::exchange(self, node, ask).await } else { self.exchange(node, ask).await };
        let (answered, why) = match answer {
            (Observed::Unknown, why) if ask.f == Function::Get => (Observed::Refused, why),
            answer => answer,
        };
        self.count_call(&format!("{:?}", ask.f).to_lowercase(), &answered);
        self.demand_done(asked_at, node, &answered, || {
            format!("a {:?} of {}: {why}", ask.f, self.cluster.record().observer.reporter().key(&ask.key))
        });
        ttl::judge(self, ask, &answered, asked_at);
        let value = match &answered {
            Observed::Done(found) if matches!(ask.f, Function::Get | Function::Add) => Value::Text(found.clone()),
            _ => ask.recorded(),
        };
        self.write_down(answered.event_type(), node, ask, value);
        if answered == Observed::Unknown {
            self.process = self.new_process();
        }
        answered
    }

    /// Sends a request over the connection to `node`, which is opened first if there is none. Gives the answer, and the
    /// reason if it was not done.
    pub async fn exchange(&mut self, node: usize, ask: &Ask) -> (Observed, String) {
        if let Some(store) = self.cluster.foreign() {
            return foreign::exchange(self, &store, node, ask).await;
        }
        let needs_redis = matches!(ask.f, Function::Append | Function::Add);
        let has_command = ask.found.is_none() && ask.id.is_none();
        if needs_redis || has_command && self.cluster.knobs().speaks_redis {
            return redis::exchange(self, node, ask).await;
        }
        let (method, path, header, body) = ask.request();
        let header = header.as_ref().map(|(name, value)| (*name, value.as_str()));
        let answer = self.send(node, method, &path, header, &body).await;
        match &answer {
            Some(Ok(answer)) if answer.status == 200 && ask.f == Function::Get => {
                (read_answer(&answer.body), "its answer cannot be read".into())
            }
            _ => Observed::of_http(answer.as_ref()),
        }
    }
}

impl Ask {
    /// Its value in the history.
    fn recorded(&self) -> Value {
        match &self.found {
            Some(found) => Value::Pair([found.value.clone(), self.value.clone()]),
            None => Value::Text(self.value.clone()),
        }
    }

    /// Method, path, a header if there is one, and body.
    fn request(&self) -> (&'static str, String, Option<(&'static str, String)>, Vec<u8>) {
        if let Some(found) = &self.found {
            let condition = match &found.tag {
                Some(tag) => ("if-match", tag.clone()),
                None => ("if-none-match", "*".into()),
            };
            let body = self.value.clone().unwrap_or_default().into_bytes();
            return ("PUT", matrixkv::client::key_path(self.key.as_bytes()), Some(condition), body);
        }
        if let Some(id) = &self.id {
            let body = self.value.clone().unwrap_or_default().into_bytes();
            return (
                "PUT",
                matrixkv::client::key_path(self.key.as_bytes()),
                Some((once::header_of(id), id.clone())),
                body,
            );
        }
        if let Some(ttl) = self.ttl {
            let path = format!("{}?ttl={}ms", matrixkv::client::key_path(self.key.as_bytes()), ttl.as_millis());
            return ("PUT", path, None, self.value.clone().unwrap_or_default().into_bytes());
        }
        let (method, path, body) = self.plain_request();
        (method, path, None, body)
    }

    fn plain_request(&self) -> (&'static str, String, Vec<u8>) {
        let key = &self.key;
        match self.f {
            Function::Get => ("GET", format!("/get?key={}", utf8_percent_encode(key, NON_ALPHANUMERIC)), Vec::new()),
            Function::Delete => ("POST", "/delete".into(), serde_json::json!({ "key": key }).to_string().into_bytes()),
            _ => {
                let value = self.value.as_deref().unwrap_or_default();
                let body = serde_json::json!({ "key": key, "value": value });
                ("POST", "/set".into(), body.to_string().into_bytes())
            }
        }
    }
}

/// The value in an answer to `GET /get`; `None` inside for a missing key.
fn read_answer(body: &[u8]) -> Observed {
    #[derive(serde::Deserialize)]
    struct Answer {
        value: String,
        found: bool,
    }
    match serde_json::from_slice::<Answer>(body) {
        Ok(answer) => Observed::Done(answer.found.then_some(answer.value)),
        Err(_) => Observed::Unknown,
    }
}
