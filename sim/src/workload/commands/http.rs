//! A worker's turn over HTTP: sends a request or two, and interprets each response according to `docs/api.md`.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv::{
    client::key_path as path,
    types::{KeyRange, Order, Rng},
    wire::When,
};
use serde_json::{Value, json};

use super::{
    worker::{Actions, Claims, Exchange, Key, Keys, Worker},
    wrong,
};
use crate::{
    check::model::{Action, Claim, Guard, KEYS, Ttl, TtlIf},
    client::{
        Error,
        http::{Request, Response, WriteId, bytes_field},
        scan::{Page, Scan},
    },
    cluster::{Cluster, call::encoded},
    knobs::pick,
};

/// A write of a key, through any endpoint.
#[derive(Clone)]
pub(super) struct Write {
    /// `None` for a delete.
    value: Option<Bytes>,
    when: When,
    ttl: Option<Duration>,
    /// The number that identifies the write in the model, and the id sent with it.
    pub id: Option<(u64, WriteId)>,
}

fn tag(version: u64) -> String {
    format!("\"{version}\"")
}

/// Returns the headers that express `when`. Some values of `form` add ETags that match no value: weak ones, those of
/// other servers, and versions that no key has.
fn condition(when: When, form: u64) -> Vec<(&'static str, String)> {
    let (wanted, unwanted) = (|tags: String| ("if-match", tags), |tags: &str| ("if-none-match", tags.to_owned()));
    match (when, form % 8) {
        (When::Always, 0) => vec![unwanted("\"0\", \"a,b\"")],
        (When::Always, _) => Vec::new(),
        (When::Absent, _) => vec![unwanted("*")],
        (When::Present, 0 | 1) => vec![wanted("*".into()), unwanted("W/\"0\"")],
        (When::Present, _) => vec![wanted("*".into())],
        (When::Version(version), 0) => vec![wanted(format!("{}, {}", tag(1 << 60), tag(version)))],
        (When::Version(version), 1) => vec![wanted(format!("W/{}", tag(version + 1))), wanted(tag(version))],
        (When::Version(version), 2) => {
            vec![wanted(format!("{},{}", tag(version), tag(version + 1))), unwanted(&tag(version + 1))]
        }
        (When::Version(version), _) => vec![wanted(tag(version))],
    }
}

/// Builds a request for the write, using a random endpoint that can carry its key and value.
fn write_request(rng: &mut Rng, key: &Bytes, value: Option<&Bytes>, ttl: Option<String>) -> Request {
    let query = |separator: char| ttl.as_ref().map_or(String::new(), |ttl| format!("{separator}ttl={ttl}"));
    let mark = pick(rng, &["", "", "\u{feff}"]);
    let post = |path: String, body: Value| Request::new("POST", path, format!("{mark}{body}"));
    match (rng.below(5), str::from_utf8(key), value.map(|value| (value, str::from_utf8(value)))) {
        (0 | 1, Ok(key), None) => post("/delete".into(), json!({ "key": key })),
        (0 | 1, Ok(key), Some((_, Ok(value)))) => {
            post(format!("/set{}", query('?')), json!({ "key": key, "value": value }))
        }
        (2, _, Some((value, _))) => {
            Request::new("POST", format!("/import?key-bytes={}{}", key.len(), query('&')), [&key[..], value].concat())
        }
        (_, _, Some((value, _))) => {
            Request::new(pick(rng, &["PUT", "PUT", "POST"]), path(key) + &query('?'), value.clone())
        }
        (_, _, None) => Request::new("DELETE", path(key), pick(rng, &["", "", "{}"])),
    }
}

/// The conditions of a read: the version that the client requires, and the version that it has cached.
#[derive(Clone, Copy)]
struct ReadConditions {
    wanted: Option<u64>,
    cached: Option<u64>,
}

impl ReadConditions {
    fn draw(rng: &mut Rng, key: &Key) -> ReadConditions {
        let wanted = rng.chance(0.15).then(|| key.draw_version(rng));
        ReadConditions { wanted, cached: rng.chance(0.3).then(|| key.draw_version(rng)) }
    }

    fn headers(self) -> Vec<(&'static str, String)> {
        let wanted = self.wanted.map(|wanted| ("if-match", format!("W/{}, {}", tag(wanted + 1), tag(wanted))));
        wanted
            .into_iter()
            .chain(self.cached.map(|cached| ("if-none-match", format!("\"0\", W/{}", tag(cached)))))
            .collect()
    }

    /// Returns the status that must be sent instead of the value if the key has version `found`: 412, 304 or none.
    fn instead(self, found: Option<u64>) -> Option<u16> {
        let is_other = self.wanted.is_some() && self.wanted != found;
        if is_other { Some(412) } else { (found.is_some() && self.cached == found).then_some(304) }
    }
}

/// Returns the claims of the response to a read of the bytes from `first` to `last`.
fn range_claims(response: &Response, first: usize, last: usize) -> Option<Vec<Claim>> {
    if response.status == 200 {
        return response.body.is_empty().then(|| vec![Claim::Found(Some(Bytes::new()))]);
    }
    let (range, length) = response.header("content-range")?.strip_prefix("bytes ")?.split_once('/')?;
    let length: usize = length.parse().ok()?;
    match response.status {
        206 if first < length && range == format!("{first}-{}", last.min(length - 1)) => {
            Some(vec![Claim::Length(length), Claim::Part(first as i64, last as i64, response.body.clone())])
        }
        416 if first >= length && range == "*" => Some(vec![Claim::Length(length)]),
        _ => None,
    }
}

fn millis(text: &str) -> Option<u64> {
    text.strip_suffix("ms")?.parse().ok()
}

/// Returns what a scan page claims about each key that it covers.
pub(super) fn page_claims(keys: &Keys, page: &Page) -> Claims {
    let found = |key: &Key| page.covered.contains(&key.name).then(|| Claim::Found(page.value(&key.name)));
    keys.iter().map(|key| Vec::from_iter(found(key))).collect()
}

/// Encodes an action as a transaction step.
fn step_json(key: &[u8], action: &Action) -> Value {
    let ttl_text = |ttl: &Ttl| match ttl {
        Ttl::For(ttl) => format!("{}ms", ttl.as_millis()),
        Ttl::Keep => "keep".into(),
        _ => "none".into(),
    };
    let mut step = match action {
        Action::Put(value, _, ttl) => {
            json!({ "op": "set", "value-base64": BASE64_STANDARD.encode(value), "ttl": ttl_text(ttl) })
        }
        Action::Append(text) => json!({ "op": "append", "value-base64": BASE64_STANDARD.encode(text) }),
        Action::Expire(ttl, _) => json!({ "op": "expire", "ttl": ttl_text(ttl) }),
        Action::Remove(_) => json!({ "op": "delete" }),
        _ => json!({ "op": "get" }),
    };
    step["key-base64"] = BASE64_STANDARD.encode(key).into();
    step
}

/// Returns the claims of a transaction step's result.
fn step_claims(action: &Action, result: &Value) -> Option<Vec<Claim>> {
    let mut claims = vec![Claim::Exists(result["found"].as_bool()?)];
    match action {
        Action::Read => {
            let left = result["ttl"].as_str().and_then(millis);
            claims.extend([Claim::Found(bytes_field(result, "value")), Claim::Left(left.map(|left| left..=left))]);
        }
        Action::Append(_) => claims.push(Claim::Length(result["number"].as_u64()? as usize)),
        _ => {}
    }
    Some(claims)
}

impl<G: Cluster> Worker<G> {
    pub async fn use_http(&mut self, keys: &Keys) {
        let slot = self.draw_slot();
        let key = &keys[slot];
        let write = match self.rng.below(23) {
            0..3 => {
                self.read(keys, slot).await;
                return;
            }
            3..7 => {
                Write { when: self.read(keys, slot).await.map_or(When::Absent, When::Version), ..self.draw_write(key) }
            }
            7..9 => self.draw_write(key),
            9..14 => key.copied.clone().expect("each round has one"),
            14..17 => return self.use_json_routes(keys).await,
            17 => return self.scan(keys).await,
            18 | 19 => return self.send_wrong_request(keys).await,
            _ => {
                let actions = (0..self.rng.between(1, 4)).map(|_| self.draw_step()).collect();
                return self.transact(keys, actions).await;
            }
        };
        self.write(keys, slot, write).await;
    }

    fn draw_write(&mut self, key: &Key) -> Write {
        let value = self.rng.chance(0.8).then(|| self.draw_value());
        let ttl = (value.is_some() && self.rng.chance(0.3)).then(|| self.draw_ttl_length(Duration::from_millis(1)));
        Write { value, when: self.draw_condition(key), ttl, id: None }
    }

    /// Draws a write with an idempotency key, so that it may be sent any number of times.
    pub fn draw_once(&mut self, key: &Key) -> Write {
        let number = self.rng.nonzero_id();
        Write { id: Some((number, WriteId::IdempotencyKey(format!("{number:x}")))), ..self.draw_write(key) }
    }

    /// Checks deduplication in a session. After a write has failed its condition, a duplicate must not take effect,
    /// even though the condition holds by then.
    pub async fn repeat_in_session(&mut self, keys: &Keys) {
        let (slot, number) = (self.draw_slot(), self.rng.nonzero_id());
        let id = Some((number, WriteId::Session(format!("{number:x}"), self.client.session_number())));
        let write = Write { value: Some(self.draw_text()), when: When::Absent, ttl: None, id };
        if self.write(keys, slot, write.clone()).await == Some(false) {
            self.write(keys, slot, Write { value: None, when: When::Always, ttl: None, id: None }).await;
            self.write(keys, slot, write).await;
        }
    }

    /// Sends and records a write. Returns whether its condition held, if the response shows that.
    async fn write(&mut self, keys: &Keys, slot: usize, Write { value, when, ttl, id }: Write) -> Option<bool> {
        let (number, id) = id.unzip();
        let ttl_text = ttl.map(|ttl| format!("{}ms", ttl.as_millis()));
        let mut request = write_request(&mut self.rng, &keys[slot].name, value.as_ref(), ttl_text).with_id(id.as_ref());
        // Derive the form from the write's number, so that all its duplicates have the same headers.
        request.headers.extend(condition(when, number.unwrap_or_else(|| self.rng.nonzero_id())));
        let has_version = !(matches!(&*request.path, "/set" | "/delete") && request.headers.is_empty());
        let mut is_done = None;
        let claims = |response: &Response| {
            is_done = matches!(response.status, 200 | 412).then_some(response.status == 200);
            let version = has_version.then(|| Claim::Version(response.version()));
            Some(vec![[Claim::Done(is_done?)].into_iter().chain(version).collect()])
        };
        let exchange = self.send(request, claims).await;
        let ttl = ttl.map_or(Ttl::Forever, Ttl::For);
        let action = value.map_or(Action::Remove(when), |value| Action::Put(value, when, ttl));
        self.record(keys, exchange, number.map_or(Guard::None, Guard::Once), vec![(slot, action)]);
        is_done
    }

    /// Sends a `GET` or `HEAD` of `/kv/KEY`, possibly with conditions and a byte range. Returns the version that it
    /// finds.
    async fn read(&mut self, keys: &Keys, slot: usize) -> Option<u64> {
        let (key, method) = (&keys[slot], pick(&mut self.rng, &["GET", "GET", "GET", "HEAD"]));
        let conditions = ReadConditions::draw(&mut self.rng, key);
        let mut request = Request { headers: conditions.headers(), ..Request::new(method, path(&key.name), "") };
        let first = self.rng.below(12) as usize;
        let range = self.rng.chance(0.25).then(|| (first, first + self.rng.below(12) as usize));
        let ranged = range.filter(|_| self.rng.chance(0.3)).map(|_| key.draw_version(&mut self.rng));
        request.headers.extend(range.map(|(first, last)| ("range", format!("bytes={first}-{last}"))));
        request.headers.extend(ranged.map(|version| ("if-range", tag(version))));
        let mut found = None;
        let claims = |response: &Response| {
            found = response.version();
            let left = match response.header("ttl") {
                Some(ttl) => Some(millis(ttl)?),
                None => None,
            };
            let range = range.filter(|_| ranged.is_none() || ranged == found);
            let mut claims = match (response.status, conditions.instead(found), method, range) {
                (404, ..) => return Some(vec![vec![Claim::Exists(false), Claim::Version(found)]]),
                (status, Some(instead), ..) => (status == instead).then(|| vec![Claim::Exists(true)])?,
                (_, _, "GET", Some((first, last))) => range_claims(response, first, last)?,
                (200, _, "GET", _) => vec![Claim::Found(Some(response.body.clone()))],
                (200, ..) => vec![Claim::Length(response.header("content-length")?.parse().ok()?)],
                _ => return None,
            };
            claims.extend([Claim::Version(Some(found?)), Claim::Left(left.map(|left| left..=left))]);
            Some(vec![claims])
        };
        let exchange = self.send(request, claims).await;
        self.record(keys, exchange, Guard::None, vec![(slot, Action::Read)]);
        found
    }

    /// Sends `/get`, `/set` or `/delete` for the key in the first slot, which is valid UTF-8.
    async fn use_json_routes(&mut self, keys: &Keys) {
        let (name, value) = (String::from_utf8_lossy(&keys[0].name), self.client.new_value(0) + "\"\n\u{e9}");
        let conditions = ReadConditions::draw(&mut self.rng, &keys[0]);
        let (request, action) = match self.rng.below(5) {
            0 => (Request::post("/delete", json!({ "key": name })), Action::Remove(When::Always)),
            1 | 2 => {
                let request = Request::post("/set", json!({ "key": name, "value": value }));
                (request, Action::Put(value.into(), When::Always, Ttl::Forever))
            }
            _ => {
                let request = Request::get(format!("/get?key={}", encoded(&name)));
                (Request { headers: conditions.headers(), ..request }, Action::Read)
            }
        };
        let claims = |response: &Response| {
            let version = Claim::Version(response.version());
            if let Some(status) = conditions.instead(response.version()).filter(|_| action == Action::Read) {
                return (response.status == status).then(|| vec![vec![version]]);
            }
            let body = Some(response.json())
                .filter(|body| response.status == 200 && body["key"] == *name && body["error"] == "")?;
            if action != Action::Read {
                return Some(Vec::new());
            }
            let found = if body["found"].as_bool()? { Some(bytes_field(&body, "value")?) } else { None };
            Some(vec![vec![Claim::Found(found), version]])
        };
        let exchange = self.send(request, claims).await;
        self.record(keys, exchange, Guard::None, vec![(0, action)]);
    }

    /// Reads one page of a scan that starts at one of the two keys.
    async fn scan(&mut self, keys: &Keys) {
        let range =
            KeyRange { start: keys[self.draw_slot()].name.to_vec(), end: format!("{}9", keys[0].prefix).into() };
        let scan = Scan::new(range, Order::Ascending, self.rng.between(1, 3) as usize);
        let exchange = self.send(scan.request(), |response| Some(page_claims(keys, &scan.parse(response)?))).await;
        self.record_listing(keys, exchange, true);
    }

    async fn send_wrong_request(&mut self, keys: &Keys) {
        let (request, status) = wrong::request(&mut self.rng, str::from_utf8(&keys[0].name).expect("it is text"));
        let claims = |response: &Response| {
            let has_reason = status < 400 || response.json()["error"].as_str().is_some_and(|why| !why.is_empty());
            (response.status == status && has_reason).then(Vec::new)
        };
        let exchange = self.send(request, claims).await;
        self.record(keys, exchange, Guard::None, Vec::new());
    }

    /// Runs a transaction that writes both keys, so that it takes locks if they are in different shards.
    pub async fn set_in_transaction(&mut self, keys: &Keys) {
        let (slot, set) = (self.draw_slot(), Action::Put(self.draw_text(), When::Always, Ttl::Forever));
        self.transact(keys, vec![(1 - slot, Action::Remove(When::Present)), (slot, set)]).await;
    }

    async fn transact(&mut self, keys: &Keys, actions: Actions) {
        let steps: Vec<_> = actions.iter().map(|(slot, action)| step_json(&keys[*slot].name, action)).collect();
        let claims = |response: &Response| {
            let body = Some(response.json()).filter(|body| response.status == 200 && body["branch"] == "then")?;
            let results = body["results"].as_array().filter(|results| results.len() == actions.len())?;
            actions.iter().zip(results).map(|((_, action), result)| step_claims(action, result)).collect()
        };
        let exchange = self.send(Request::post("/txn", json!({ "then": steps })), claims).await;
        self.record(keys, exchange, Guard::Exec(None), actions);
    }

    fn draw_step(&mut self) -> (usize, Action) {
        let limited = Ttl::For(self.draw_ttl_length(Duration::from_millis(1)));
        let ttl = pick(&mut self.rng, &[Ttl::Forever, Ttl::Keep, limited, limited]);
        let action = match self.rng.below(8) {
            0..3 => Action::Read,
            3 | 4 => Action::Put(self.draw_value(), When::Always, ttl),
            5 => Action::Append(self.draw_text()),
            6 => Action::Expire(limited, TtlIf::Always),
            _ => Action::Remove(When::Present),
        };
        (self.rng.below(KEYS as u64) as usize, action)
    }

    /// Sends a request. If the node served it, `read` extracts the claims from the response.
    async fn send(&mut self, request: Request, read: impl FnOnce(&Response) -> Option<Claims>) -> Exchange {
        let (sent, is_read) = (self.client.now(), matches!(&*request.method, "GET" | "HEAD"));
        let response = self.client.exchange(self.node, &request).await.and_then(|response| {
            // The response to a read must forbid caching, and must never report an unknown outcome.
            if is_read && (response.header("cache-control") != Some("no-store") || response.status == 504) {
                return Err(Error::invalid(response));
            }
            request.classify(response)
        });
        Exchange::new((sent, self.client.now()), request.to_string(), response, read)
    }
}
