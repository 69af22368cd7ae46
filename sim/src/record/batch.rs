//! Splits a batch into the equivalent single-key requests. The user's program made individual calls that its client
//! library batched, so reports show those calls.

use matrixkv::{api::batch::BATCH_ENDPOINT_PATH, client::key_path};
use serde_json::{Map, Value, json};

use super::{
    decode::{Captured, json_object},
    message::Message,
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
        let (.., batch) = Message::request(&self.sent).filter(|(_, target, _)| *target == BATCH_ENDPOINT_PATH)?;
        let accepted = Message::response(&self.received).filter(|(status, _)| *status == 200);
        let answers = accepted.map(|(_, response)| json_lines(&response));
        let part = |(place, (part, _)): (usize, &(Line, usize))| {
            let (received, ended) = match &answers {
                // If the batch as a whole was rejected or got no response, that applies to every part.
                None => (self.received.clone(), self.ended),
                Some(answers) => match answers.iter().find(|(line, _)| line.get("part") == Some(&place.into())) {
                    Some((line, end)) => (answer(line), Some(self.arrival(*end))),
                    None => (Vec::new(), None),
                },
            };
            Some(Captured { sent: request(part)?, received, ended, reads: Vec::new(), ..*self })
        };
        json_lines(&batch).iter().enumerate().map(part).collect::<Option<Vec<_>>>().filter(|parts| !parts.is_empty())
    }
}

/// Parses the complete JSON lines of a body. Returns each with the offset of its last byte in `message`.
fn json_lines(message: &Message<'_>) -> Vec<(Line, usize)> {
    message.lines().into_iter().filter_map(|(line, end)| Some((json_object(&line)?, end))).collect()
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
