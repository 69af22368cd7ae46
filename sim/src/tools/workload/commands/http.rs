//! A turn over HTTP: sends a request or two, and reads each answer as `docs/api.md` explains it.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::Response;
use matrixkv::{
    client::{http::RequestError, key_path as path},
    types::Rng,
    wire::When,
};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::{
    request::{Request, Write},
    turn::{End, Ended, Key, Keys, Lane},
    wrong,
};
use crate::{
    check::model::{Action, Claim, Guard, Ttl, TtlIf},
    cluster::Cluster,
    knobs::pick,
    show,
};

type Answer = Response<Bytes>;

fn tag(version: u64) -> String {
    format!("\"{version}\"")
}

/// The headers that say `when`. Some `form`s add tags that match no value: weak ones, those of other servers, and
/// versions that no key has.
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

/// A request for the write, by one of the routes that can carry its key and value.
fn carry(rng: &mut Rng, key: &Bytes, value: Option<&Bytes>, ttl: Option<String>) -> Request {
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

/// The conditions of a read: a version that the client wants, and one that it has.
#[derive(Clone, Copy)]
struct Known {
    wanted: Option<u64>,
    cached: Option<u64>,
}

impl Known {
    fn draw(rng: &mut Rng, key: &Key) -> Known {
        let wanted = rng.chance(0.15).then(|| key.draw_version(rng));
        Known { wanted, cached: rng.chance(0.3).then(|| key.draw_version(rng)) }
    }

    fn headers(self) -> Vec<(&'static str, String)> {
        let wanted = self.wanted.map(|wanted| ("if-match", format!("W/{}, {}", tag(wanted + 1), tag(wanted))));
        wanted
            .into_iter()
            .chain(self.cached.map(|cached| ("if-none-match", format!("\"0\", W/{}", tag(cached)))))
            .collect()
    }

    /// The status that must replace the value of a key with this version.
    fn instead(self, found: Option<u64>) -> Option<u16> {
        let is_other = self.wanted.is_some() && self.wanted != found;
        if is_other { Some(412) } else { (found.is_some() && self.cached == found).then_some(304) }
    }
}

/// The claims of the answer to a read of the bytes from `first` to `last`.
fn range_claims(answer: &Answer, first: usize, last: usize) -> Option<Vec<Claim>> {
    if answer.status() == 200 {
        return answer.body().is_empty().then(|| vec![Claim::Found(Some(Bytes::new()))]);
    }
    let (places, length) = header(answer, "content-range")?.strip_prefix("bytes ")?.split_once('/')?;
    let length: usize = length.parse().ok()?;
    match answer.status().as_u16() {
        206 if first < length && places == format!("{first}-{}", last.min(length - 1)) => {
            Some(vec![Claim::Length(length), Claim::Part(first as i64, last as i64, answer.body().clone())])
        }
        416 if first >= length && places == "*" => Some(vec![Claim::Length(length)]),
        _ => None,
    }
}

fn header<'a>(answer: &'a Answer, name: &str) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}

fn version(answer: &Answer) -> Option<u64> {
    header(answer, "etag")?.strip_prefix('"')?.strip_suffix('"')?.parse().ok()
}

fn body(answer: &Answer) -> Value {
    serde_json::from_slice(answer.body()).unwrap_or_default()
}

/// The bytes of a field, which has them in base64 if and only if they are no UTF-8.
fn exact(object: &Value, name: &str) -> Option<Bytes> {
    let Some(base64) = object[format!("{name}-base64")].as_str() else {
        return Some(object[name].as_str()?.to_owned().into());
    };
    BASE64_STANDARD.decode(base64).ok().filter(|bytes| str::from_utf8(bytes).is_err()).map(Bytes::from)
}

/// The claims of the result of a step of a transaction.
fn step_claims(action: &Action, result: &Value) -> Option<Vec<Claim>> {
    let mut claims = vec![Claim::Exists(result["found"].as_bool()?)];
    match action {
        Action::Read => {
            let left = result["ttl"].as_str().and_then(|ttl| ttl.strip_suffix("ms")?.parse::<u64>().ok());
            claims.extend([Claim::Found(exact(result, "value")), Claim::Left(left.map(|left| left..=left))]);
        }
        Action::Append(_) => claims.push(Claim::Length(result["number"].as_u64()? as usize)),
        _ => {}
    }
    Some(claims)
}

impl<G: Cluster> Lane<G> {
    pub async fn speak_http(&mut self, keys: &Keys) {
        let slot = self.draw_slot();
        let key = &keys[slot];
        match self.rng.below(23) {
            20.. => self.transact(keys).await,
            0..3 => drop(self.read(slot, key).await),
            3..7 => {
                let found = self.read(slot, key).await;
                let write = Write { when: found.map_or(When::Absent, When::Version), ..self.draw_write(key) };
                self.write(slot, key, write).await;
            }
            7..9 => {
                let write = self.draw_write(key);
                self.write(slot, key, write).await;
            }
            9..14 => self.write(slot, key, key.copied.clone().expect("each round has one")).await,
            14..17 => self.speak_json(&keys[0]).await,
            17 => self.scan(keys).await,
            _ => {
                let (request, status) =
                    wrong::request(&mut self.rng, str::from_utf8(&keys[0].name).expect("it is text"));
                let has_reason =
                    |answer: &Answer| status < 400 || body(answer)["error"].as_str().is_some_and(|why| !why.is_empty());
                let (ended, end) =
                    self.ask(request, |answer| (answer.status() == status && has_reason(answer)).then_some(())).await;
                self.conclude(&ended, end);
            }
        }
    }

    fn draw_write(&mut self, key: &Key) -> Write {
        let value = self.rng.chance(0.8).then(|| self.draw_value());
        let ttl = (value.is_some() && self.rng.chance(0.3)).then(|| self.draw_ttl_length(Duration::from_millis(1)));
        Write { value, when: self.draw_condition(key), ttl, id: None }
    }

    /// A write that may be sent any number of times.
    pub fn draw_once(&mut self, key: &Key) -> Write {
        Write { id: Some(self.rng.nonzero_id()), ..self.draw_write(key) }
    }

    /// Deletes a key that no model judges any longer.
    pub async fn discard(&mut self, key: &[u8]) {
        self.client.send(self.node, "DELETE", &path(key), None, &[]).await;
    }

    async fn write(&mut self, slot: usize, key: &Key, Write { value, when, ttl, id }: Write) {
        let ttl_text = ttl.map(|ttl| format!("{}ms", ttl.as_millis()));
        let mut request = carry(&mut self.rng, &key.name, value.as_ref(), ttl_text);
        // The copies of a write have the same headers.
        request.headers.extend(condition(when, id.unwrap_or_else(|| self.rng.nonzero_id())));
        request.headers.extend(id.map(|id| ("idempotency-key", format!("{id:x}"))));
        let has_version = !(matches!(&*request.path, "/set" | "/delete") && request.headers.is_empty());
        let claims = |answer: &Answer| {
            let is_done = Some(answer.status().as_u16()).filter(|status| matches!(status, 200 | 412))? == 200;
            let version = has_version.then(|| Claim::Version(version(answer)));
            Some([Claim::Done(is_done)].into_iter().chain(version).collect())
        };
        let (ended, end) = self.ask(request, claims).await;
        let ttl = ttl.map_or(Ttl::Forever, Ttl::For);
        let action = value.map_or(Action::Remove(when), |value| Action::Put(value, when, ttl));
        self.finish(slot, &ended, id.map_or(Guard::None, Guard::Once), action, end);
    }

    /// `GET` or `HEAD` of `/kv/KEY`, which may have conditions and a range. The version that it finds.
    async fn read(&mut self, slot: usize, key: &Key) -> Option<u64> {
        let method = pick(&mut self.rng, &["GET", "GET", "GET", "HEAD"]);
        let known = Known::draw(&mut self.rng, key);
        let mut request = Request { headers: known.headers(), ..Request::new(method, path(&key.name), "") };
        let first = self.rng.below(12) as usize;
        let range = self.rng.chance(0.25).then(|| (first, first + self.rng.below(12) as usize));
        let ranged = range.filter(|_| self.rng.chance(0.3)).map(|_| key.draw_version(&mut self.rng));
        request.headers.extend(range.map(|(first, last)| ("range", format!("bytes={first}-{last}"))));
        request.headers.extend(ranged.map(|version| ("if-range", tag(version))));
        let mut found = None;
        let claims = |answer: &Answer| {
            found = version(answer);
            let left = match header(answer, "ttl") {
                Some(ttl) => Some(ttl.strip_suffix("ms")?.parse::<u64>().ok()?),
                None => None,
            };
            let range = range.filter(|_| ranged.is_none() || ranged == found);
            let mut claims = match (answer.status().as_u16(), known.instead(found), method, range) {
                (404, ..) => return Some(vec![Claim::Exists(false), Claim::Version(found)]),
                (status, Some(instead), ..) => (status == instead).then(|| vec![Claim::Exists(true)])?,
                (_, _, "GET", Some((first, last))) => range_claims(answer, first, last)?,
                (200, _, "GET", _) => vec![Claim::Found(Some(answer.body().clone()))],
                (200, ..) => vec![Claim::Length(header(answer, "content-length")?.parse().ok()?)],
                _ => return None,
            };
            claims.extend([Claim::Version(Some(found?)), Claim::Left(left.map(|left| left..=left))]);
            Some(claims)
        };
        let (ended, end) = self.ask(request, claims).await;
        self.finish(slot, &ended, Guard::None, Action::Read, end);
        found
    }

    /// `/get`, `/set` or `/delete` of the key in the first slot, which is text.
    async fn speak_json(&mut self, key: &Key) {
        let (name, value) = (String::from_utf8_lossy(&key.name), self.client.new_value(0) + "\"\n\u{e9}");
        let known = Known::draw(&mut self.rng, key);
        let (request, action) = match self.rng.below(5) {
            0 => (
                Request::new("POST", "/delete".into(), json!({ "key": name }).to_string()),
                Action::Remove(When::Always),
            ),
            1 | 2 => {
                let request = Request::new("POST", "/set".into(), json!({ "key": name, "value": value }).to_string());
                (request, Action::Put(value.into(), When::Always, Ttl::Forever))
            }
            _ => {
                let path = format!("/get?key={}", percent_encode(&key.name, NON_ALPHANUMERIC));
                (Request { headers: known.headers(), ..Request::new("GET", path, "") }, Action::Read)
            }
        };
        let claims = |answer: &Answer| {
            if let Some(status) = known.instead(version(answer)).filter(|_| action == Action::Read) {
                return (answer.status() == status).then(|| vec![Claim::Version(version(answer))]);
            }
            let body = Some(body(answer))
                .filter(|body| answer.status() == 200 && body["key"] == *name && body["error"] == "")?;
            if action != Action::Read {
                return Some(Vec::new());
            }
            let found = if body["found"].as_bool()? { Some(exact(&body, "value")?) } else { None };
            Some(vec![Claim::Found(found), Claim::Version(version(answer))])
        };
        let (ended, end) = self.ask(request, claims).await;
        self.finish(0, &ended, Guard::None, action, end);
    }

    /// One page of a scan from one of the two keys on.
    async fn scan(&mut self, keys: &Keys) {
        let (first, limit) = (self.draw_slot(), self.rng.between(1, 3) as usize);
        let start = &keys[first].name;
        let end = format!("{}9", keys[0].prefix);
        let encoded = |text: &str| percent_encode(text.as_bytes(), NON_ALPHANUMERIC).to_string();
        let (from, to) = (encoded(&BASE64_STANDARD.encode(start)), encoded(&end));
        let request = Request::new("GET", format!("/scan?start-base64={from}&end={to}&limit={limit}"), "");
        let claims = |answer: &Answer| {
            let body = body(answer);
            let row = |row: &Value| Some((exact(row, "key")?, exact(row, "value")?));
            let rows: Vec<_> = body["rows"].as_array()?.iter().map(row).collect::<Option<_>>()?;
            let next = match body["next-base64"].as_str() {
                Some(next) => Some(BASE64_STANDARD.decode(next).ok()?.into()),
                None => exact(&body, "next"),
            };
            let is_within = rows.len() <= limit && rows.iter().all(|(key, _)| *key < end);
            page_claims(keys, start, &rows, next).filter(|_| is_within)
        };
        let (ended, end) = self.ask(request, claims).await;
        self.finish_listing(&ended, end);
    }

    /// `POST /txn` with steps on both keys, of which one is no text.
    async fn transact(&mut self, keys: &Keys) {
        let steps: Vec<_> = (0..self.rng.between(1, 4)).map(|_| self.draw_step(keys)).collect();
        let then: Vec<_> = steps.iter().map(|(_, _, step)| step).collect();
        let request = Request::new("POST", "/txn".into(), json!({ "then": then }).to_string());
        let claims = |answer: &Answer| {
            let body = Some(body(answer)).filter(|body| answer.status() == 200 && body["branch"] == "then")?;
            let results = body["results"].as_array().filter(|results| results.len() == steps.len())?;
            steps
                .iter()
                .zip(results)
                .map(|((_, action, _), result)| step_claims(action, result))
                .collect::<Option<Vec<_>>>()
        };
        let (ended, end) = self.ask(request, claims).await;
        let Some(claims) = self.conclude(&ended, end) else { return };
        for slot in 0..keys.len() {
            let places: Vec<_> = (0..steps.len()).filter(|place| steps[*place].0 == slot).collect();
            let own = claims.as_ref().map(|claims| places.iter().map(|place| claims[*place].clone()).collect());
            self.note(
                slot,
                &ended,
                Guard::Exec(None),
                places.iter().map(|place| steps[*place].1.clone()).collect(),
                own,
            );
        }
    }

    /// The slot of its key, its action, and its JSON.
    fn draw_step(&mut self, keys: &Keys) -> (usize, Action, Value) {
        let (slot, duration) =
            (self.rng.below(keys.len() as u64) as usize, self.draw_ttl_length(Duration::from_millis(1)));
        let limited = (Ttl::For(duration), format!("{}ms", duration.as_millis()));
        let (ttl, ttl_text) = match self.rng.below(4) {
            0 => (Ttl::Forever, "none".into()),
            1 => (Ttl::Keep, "keep".into()),
            _ => limited.clone(),
        };
        let (value, text) = (self.draw_value(), self.draw_text());
        let (action, mut step) = match self.rng.below(8) {
            0..3 => (Action::Read, json!({ "op": "get" })),
            3 | 4 => {
                let step = json!({ "op": "set", "value-base64": BASE64_STANDARD.encode(&value), "ttl": ttl_text });
                (Action::Put(value, When::Always, ttl), step)
            }
            5 => {
                (Action::Append(text.clone()), json!({ "op": "append", "value-base64": BASE64_STANDARD.encode(text) }))
            }
            6 => (Action::Expire(limited.0, TtlIf::Always), json!({ "op": "expire", "ttl": limited.1 })),
            _ => (Action::Remove(When::Present), json!({ "op": "delete" })),
        };
        step["key-base64"] = BASE64_STANDARD.encode(&keys[slot].name).into();
        (slot, action, step)
    }

    /// Sends a request. `read` gives the meaning of an answer that is no failure of the cluster.
    async fn ask<T>(&mut self, request: Request, read: impl FnOnce(&Answer) -> Option<T>) -> (Ended, End<T>) {
        let Request { method, path, headers, body: sent } = request;
        let asked = self.now();
        let headers: Vec<_> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let named: String = headers.iter().map(|(name, value)| format!(" {name}: {value}")).collect();
        let words = format!("{method} {path}{named} {}", show::bytes(&sent));
        let answer = self.client.request(self.node, method, &path, &headers, &sent).await;
        let (answer, end) = match answer {
            Some(Ok(answer)) => {
                let end = match answer.status().as_u16() {
                    _ if matches!(method, "GET" | "HEAD") && header(&answer, "cache-control") != Some("no-store") => {
                        End::Wrong
                    }
                    401 | 408 | 503 => End::Refused,
                    504 if !matches!(method, "GET" | "HEAD") => End::Unknown,
                    _ => read(&answer).map_or(End::Wrong, End::Done),
                };
                let named = |name| header(&answer, name).map_or(String::new(), |value| format!(" {name}: {value}"));
                let (status, text) = (answer.status().as_u16(), String::from_utf8_lossy(answer.body()));
                (format!("{status}{}{} {}", named("etag"), named("ttl"), text.trim_end().escape_debug()), end)
            }
            Some(Err(error @ RequestError::NotSent(_))) => (error.to_string(), End::Refused),
            Some(Err(error)) => (error.to_string(), End::Unknown),
            None => ("no answer in time".into(), End::Unknown),
        };
        (Ended { asked, answered: self.now(), words: format!("{words} -> {answer}") }, end)
    }
}

/// The claims of a page of a scan about each key from `start` up to `next`; `None` if the page is out of order.
pub(super) fn page_claims(
    keys: &Keys,
    start: &Bytes,
    rows: &[(Bytes, Bytes)],
    next: Option<Bytes>,
) -> Option<Vec<(usize, Claim)>> {
    let is_covered = |key: &Bytes| start <= key && next.as_ref().is_none_or(|next| key < next);
    let is_in_order =
        rows.is_sorted_by(|before, after| before.0 < after.0) && rows.iter().all(|(key, _)| is_covered(key));
    let found =
        |key: &Key| Claim::Found(rows.iter().find(|(name, _)| *name == key.name).map(|(_, value)| value.clone()));
    let covered = keys.iter().enumerate().filter(|(_, key)| is_covered(&key.name));
    (is_in_order && next.as_ref().is_none_or(|next| next > start))
        .then(|| covered.map(|(slot, key)| (slot, found(key))).collect())
}
