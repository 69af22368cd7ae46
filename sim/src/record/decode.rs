//! Decodes the bytes of a request and its response into an [`Exchange`], after the run.

use std::time::Duration;

use matrixkv::{
    client::{KEY_PATH, Keys},
    text::printable,
};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use super::{
    exchange::{Effect, Exchange, Note},
    message::Message,
    readable::{Reader, bytes_of, quoted},
};

/// The headers by which a node recognises a retry.
const RETRY_HEADERS: [&str; 2] = ["client-session", "idempotency-key"];

/// The raw bytes of one request and its response, as captured on the program's connection.
#[derive(Default)]
pub(super) struct Captured {
    pub machine: usize,
    pub node: Option<usize>,
    pub began: Duration,
    pub ended: Option<Duration>,
    pub sent: Vec<u8>,
    pub received: Vec<u8>,
    /// The length of `received` after each read, and the time of that read.
    pub reads: Vec<(usize, Duration)>,
    pub is_lost: bool,
    /// Whether bytes were dropped because a message exceeded the size limit.
    pub is_truncated: bool,
}

/// A request and its response, decoded into readable text.
pub(super) struct Decoded {
    pub exchange: Exchange,
    /// The events, if the response is a watch stream.
    pub events: Vec<Note>,
    /// The range, if the request deletes one.
    pub deleted: Option<Keys>,
}

/// Formats a header as `name=value`, without the quotes around a version.
fn header_in_words(name: &str, value: &str) -> String {
    format!("{name}={}", printable(&value.replace('"', "")))
}

pub(super) fn json_object(bytes: &[u8]) -> Option<Map<String, Value>> {
    serde_json::from_slice(bytes).ok()
}

fn join(mut words: Vec<String>) -> String {
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

/// A decoded response.
#[derive(Default)]
struct Response {
    status: Option<u16>,
    text: String,
    json: Map<String, Value>,
    events: Vec<Note>,
    is_whole: bool,
}

impl Captured {
    /// Decodes the request and its response. Returns `None` unless the request is HTTP.
    pub fn decode(&self) -> Option<Decoded> {
        let (method, target, request) = Message::request(&self.sent)?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.strip_prefix(KEY_PATH).map(|key| percent_decode_str(key).collect::<Vec<_>>());

        let mut reader = Reader::default();
        let mut words = vec![method.to_owned()];
        words.push(key.as_ref().map_or_else(|| printable(path), |key| reader.field("key", key)));
        for (name, value) in query.split('&').filter_map(|parameter| parameter.split_once('=')) {
            words.push(reader.parameter(name, &percent_decode_str(&value.replace('+', " ")).collect::<Vec<_>>()));
        }
        let named = |name| request.header(name).map(|value| header_in_words(name, value));
        words.extend(["if-match", "if-none-match"].into_iter().filter_map(named));
        let bytes = request.body();
        let json = json_object(&bytes).filter(|_| key.is_none());
        match &json {
            Some(json) => words.push(reader.object(json)),
            None if key.is_some() && method == "PUT" => words.push(reader.field("value", &bytes)),
            None if !bytes.is_empty() => words.push(reader.field("body", &bytes)),
            None => {}
        }
        if !request.is_whole {
            words.push("...".into());
        }
        let retry_id = RETRY_HEADERS.into_iter().find_map(named);
        words.extend(retry_id.clone());

        let answer = self.answer(key.is_some() && method == "GET", &mut reader).unwrap_or_default();
        let json = json.unwrap_or_default();
        let effect = match (method, path) {
            _ if matches!(answer.status, Some(300..500 | 503)) => Effect::Nothing,
            ("GET" | "HEAD", _) | (_, "/watch") => Effect::Nothing,
            (_, "/txn") => effect_of_transaction(&json, &answer.json),
            ("DELETE", _) | (_, "/delete" | "/delete-range") => Effect::Delete,
            _ => Effect::Write,
        };
        let exchange = Exchange {
            machine: self.machine,
            node: self.node,
            request: join(words),
            answer: answer.text,
            keys: reader.keys,
            values: reader.values,
            effect,
            retry_id,
            began: self.began,
            ended: self.ended,
            status: answer.status,
            is_lost: self.is_lost || answer.status.is_some() && !answer.is_whole && !self.is_truncated,
        };
        let deleted = (path == "/delete-range").then(|| range_of(&json));
        Some(Decoded { exchange, events: answer.events, deleted })
    }

    /// Decodes the response, or returns `None` if its headers are incomplete. If `reads_value` is set, the body of a
    /// successful response is the key's value.
    fn answer(&self, reads_value: bool, reader: &mut Reader) -> Option<Response> {
        let (status, response) = Message::response(&self.received)?;
        let mut answer = Response { status: Some(status), is_whole: response.is_whole, ..Response::default() };
        if response.header("content-type").is_some_and(|kind| kind.starts_with("text/event-stream")) {
            let text = if self.is_truncated { "its later events were too many to keep" } else { "" };
            let events = if self.is_lost { Vec::new() } else { self.events(&response) };
            return Some(Response { text: text.into(), events, is_whole: true, ..answer });
        }
        let mut words = Vec::from_iter(response.header("etag").map(|tag| header_in_words("version", tag)));
        let bytes = response.body();
        if reads_value && status == 200 {
            words.push(reader.field("value", &bytes));
        } else if let Some(mut json) = json_object(&bytes) {
            // Drop the echoed key: it repeats the request, and loses any bytes that are not UTF-8.
            json.retain(|name, _| !matches!(name.as_str(), "key" | "key-base64"));
            words.push(reader.object(&json));
            answer.json = json;
        } else if !bytes.is_empty() {
            words.push(quoted(&bytes));
        }
        if !response.is_whole {
            words.push("...".into());
        }
        Some(Response { text: join(words), ..answer })
    }

    /// Returns the events of a watch, each stamped with the arrival time of its last byte. Omits events that only
    /// advance the position.
    fn events(&self, response: &Message<'_>) -> Vec<Note> {
        let (mut events, mut name) = (Vec::new(), String::new());
        for (line, end) in response.lines().into_iter().filter(|(line, _)| line.ends_with(b"\n")) {
            if let Some(named) = line.strip_prefix(b"event:") {
                name = printable(String::from_utf8_lossy(named).trim());
            } else if let Some(json) = line.strip_prefix(b"data:").filter(|_| name != "position").and_then(json_object)
            {
                let mut reader = Reader::default();
                let text = join(vec![name.clone(), reader.object(&json)]);
                let at = self.arrival(end);
                events.push(Note { machine: self.machine, at, text, event_keys: Some(reader.keys) });
            }
        }
        events
    }

    /// Returns when the byte at `offset` of the response arrived.
    pub fn arrival(&self, offset: usize) -> Duration {
        self.reads[self.reads.partition_point(|(length, _)| *length <= offset)].1
    }
}

/// Formats a request and the start of its response as readable text, or returns `None` unless they are HTTP. A batch is
/// shown as its parts.
pub fn http_in_words(sent: &[u8], received: &[u8]) -> Option<(String, String)> {
    let reads = vec![(received.len(), Duration::ZERO)];
    let captured = Captured { sent: sent.into(), received: received.into(), reads, ..Captured::default() };
    let reply = Exchange { is_lost: false, ..captured.decode()?.exchange }.reply();
    let parts = captured.into_parts();
    let requests: Vec<_> = parts.iter().filter_map(Captured::decode).map(|part| part.exchange.request).collect();
    Some((requests.join("; "), reply))
}

/// Returns the effect of the branch that the response reports, or the strongest effect of both if it reports none.
fn effect_of_transaction(request: &Map<String, Value>, answer: &Map<String, Value>) -> Effect {
    let taken = answer.get("branch").and_then(Value::as_str);
    let branches = ["then", "else"].into_iter().filter(|branch| taken.is_none_or(|taken| taken == *branch));
    let steps = branches.filter_map(|branch| request.get(branch)?.as_array()).flatten();
    let effect = |step: &Value| match step["op"].as_str() {
        Some("get") => Effect::Nothing,
        Some("delete") => Effect::Delete,
        _ => Effect::Write,
    };
    steps.map(effect).max().unwrap_or_default()
}

fn range_of(request: &Map<String, Value>) -> Keys {
    let [start, end] = ["start", "end"].map(|name| bytes_of(request, name).unwrap_or_default());
    bytes_of(request, "prefix").map_or_else(|| Keys { start: start.into(), end: end.into() }, Keys::prefix)
}
