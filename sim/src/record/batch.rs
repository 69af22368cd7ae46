//! Splits a batch into the equivalent single-key requests. The user's program made individual calls that its client
//! library batched, so reports show those calls.

use httparse::{EMPTY_HEADER, Status};
use matrixkv::{api::batch::BATCH_ENDPOINT_PATH, client::key_path};
use serde_json::{Map, Value, json};

use super::{
    decode::{Body, Captured, HEADERS_MAX},
    readable::bytes_of,
};

/// The fields of a batch part that correspond to HTTP headers of a single request.
const HEADERS: [&str; 4] = ["if-match", "if-none-match", "client-session", "idempotency-key"];

type Line = Map<String, Value>;

impl Captured {
    /// Returns one request per part if this is a batch, and otherwise the request itself.
    pub fn into_parts(self) -> Vec<Captured> {
        self.parts().unwrap_or_else(|| vec![self])
    }

    fn parts(&self) -> Option<Vec<Captured>> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Request::new(&mut headers);
        let Ok(Status::Complete(head_bytes)) = head.parse(&self.sent) else { return None };
        head.path.filter(|path| *path == BATCH_ENDPOINT_PATH)?;
        let parts = lines(&self.sent, &Body::find(&self.sent, head_bytes, head.headers));
        let answers = self.answers();
        let part = |(place, (part, _)): (usize, &(Line, usize))| {
            let (received, ended) = match &answers {
                // If the batch as a whole was rejected or got no response, that applies to every part.
                None => (self.received.clone(), self.ended),
                Some(answers) => match answers.iter().find(|(line, _)| line.get("part") == Some(&place.into())) {
                    Some((line, end)) => {
                        (answer(line), self.reads.iter().find(|(length, _)| length > end).map(|(_, at)| *at))
                    }
                    None => (Vec::new(), None),
                },
            };
            Some(Captured { sent: request(part)?, received, ended, reads: Vec::new(), ..*self })
        };
        parts.iter().enumerate().map(part).collect::<Option<Vec<_>>>().filter(|parts| !parts.is_empty())
    }

    /// Returns the lines of the response, or `None` unless its status is 200.
    fn answers(&self) -> Option<Vec<(Line, usize)>> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let Ok(Status::Complete(head_bytes)) = head.parse(&self.received) else { return None };
        (head.code == Some(200)).then(|| lines(&self.received, &Body::find(&self.received, head_bytes, head.headers)))
    }
}

/// Parses the complete JSON lines of `body`. Returns each with the offset of its last byte in `message`.
fn lines(message: &[u8], body: &Body) -> Vec<(Line, usize)> {
    let (mut lines, mut line) = (Vec::new(), Vec::new());
    for place in body.parts.iter().cloned().flatten() {
        line.push(message[place]);
        if message[place] == b'\n' {
            lines.extend(serde_json::from_slice(&std::mem::take(&mut line)).ok().map(|line| (line, place)));
        }
    }
    lines.extend(serde_json::from_slice(&line).ok().map(|line| (line, message.len() - 1)));
    lines
}

fn request(part: &Line) -> Option<Vec<u8>> {
    let text = |name: &str| part.get(name).and_then(Value::as_str);
    let method = match text("op")? {
        "get" => "GET",
        "set" => "PUT",
        _ => "DELETE",
    };
    let query = text("ttl").map_or_else(String::new, |ttl| format!("?ttl={ttl}"));
    let mut head = format!("{method} {}{query} HTTP/1.1\r\n", key_path(&bytes_of(part, "key")?));
    head.extend(HEADERS.into_iter().filter_map(|name| Some(format!("{name}: {}\r\n", text(name)?))));
    Some(message(head, &bytes_of(part, "value").unwrap_or_default()))
}

fn answer(line: &Line) -> Vec<u8> {
    let text = |name: &str| line.get(name).and_then(Value::as_str);
    let mut head = format!("HTTP/1.1 {} \r\n", line.get("status").unwrap_or(&Value::Null));
    head.extend(text("version").map(|version| format!("etag: {version}\r\n")));
    let error = || json!({ "error": text("error").unwrap_or_default() }).to_string().into();
    message(head, &bytes_of(line, "value").unwrap_or_else(error))
}

fn message(head: String, body: &[u8]) -> Vec<u8> {
    [format!("{head}content-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}
