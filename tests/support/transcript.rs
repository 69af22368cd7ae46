//! Transcripts under `tests/releases/`: requests, each with the answer that a release gave.
//!
//! A request is a line, and its answer is the JSON in the next line, after `= `. A later build may add fields to an
//! answer. Values that depend on timing or on the machine, and sentences for people, are removed from it by hand. `#`
//! begins a comment. A request may begin with these words:
//!
//! - `wait`: it is repeated until it has its answer;
//! - `status`: only the status counts, since the text is for people;
//! - `fields`: the names and types of fields count, and not their values.

use std::{
    env, fs,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use serde_json::{Map, Value, json};

const PATIENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(30);
/// A recording has no answer to wait for, so it lets the cluster settle for so long.
const SETTLING: Duration = Duration::from_secs(3);

/// The binary of a release, if its answers are to be added to the requests that have none.
pub fn recorded_program() -> Option<String> {
    env::var("RECORD_WITH").ok()
}

/// Sends each request of a transcript through `ask`, and compares the answers.
pub fn replay(path: &Path, mut ask: impl FnMut(&str) -> Value) {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut lines = text.lines().peekable();
    let mut recording = String::new();
    let mut differences = Vec::new();
    while let Some(line) = lines.next() {
        recording += &format!("{line}\n");
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let recorded = lines.next_if(|next| next.starts_with("= "));
        let (waits, request) = line.strip_prefix("wait ").map_or((false, line), |request| (true, request));
        if recorded_program().is_some() {
            sleep(if waits { SETTLING } else { Duration::ZERO });
            let answer = answer(request, &mut ask);
            recording += &recorded.map_or_else(|| format!("= {answer}\n"), |recorded| format!("{recorded}\n"));
            continue;
        }
        let expected = recorded.unwrap_or_else(|| panic!("{}: {line:?} has no answer", path.display()));
        let expected = serde_json::from_str(&expected[2..]).unwrap();
        let began = Instant::now();
        let mut found = answer(request, &mut ask);
        while waits && !contains(&found, &expected) && began.elapsed() < PATIENCE {
            sleep(POLL);
            found = answer(request, &mut ask);
        }
        if !contains(&found, &expected) {
            differences.push(format!("{line}\n  expected {expected}\n  found    {found}"));
        }
    }
    if recorded_program().is_some() {
        fs::write(path, recording).unwrap();
    }
    assert!(differences.is_empty(), "{}:\n{}", path.display(), differences.join("\n"));
}

/// The part of an answer that counts.
fn answer(request: &str, ask: &mut impl FnMut(&str) -> Value) -> Value {
    match request.split_once(' ') {
        Some(("status", request)) => json!({ "status": ask(request)["status"] }),
        Some(("fields", request)) => {
            let answer = ask(request);
            let mut fields = Map::new();
            add_fields("", &answer["body"], &mut fields);
            json!({ "status": answer["status"], "fields": fields })
        }
        _ => ask(request),
    }
}

/// Adds the path and the type of each value. The elements of an array share their path.
fn add_fields(path: &str, value: &Value, fields: &mut Map<String, Value>) {
    let kind = match value {
        Value::Null => return,
        Value::Array(all) => return all.iter().for_each(|one| add_fields(&format!("{path}[]"), one, fields)),
        Value::Object(all) => {
            return all.iter().for_each(|(name, one)| add_fields(&format!("{path}.{name}"), one, fields));
        }
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    fields.insert(path.into(), kind.into());
}

/// Whether `found` is `expected`, but for further fields in objects.
fn contains(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => {
            expected.iter().all(|(name, expected)| found.get(name).is_some_and(|found| contains(found, expected)))
        }
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len()
                && found.iter().zip(expected).all(|(found, expected)| contains(found, expected))
        }
        _ => found == expected,
    }
}

/// Runs a program with the words of `arguments`. The answer has its exit status and its standard output.
pub fn run(command: &mut Command, arguments: &str) -> Value {
    let output = command.args(arguments.split_whitespace()).stdin(Stdio::null()).output().unwrap();
    json!({ "status": output.status.code(), "body": body(&output.stdout) })
}

/// A JSON object, an array for several of them, or else text. The wording of an error is not promised.
pub fn body(bytes: &[u8]) -> Value {
    let objects: Result<Vec<Map<String, Value>>, _> = serde_json::Deserializer::from_slice(bytes).into_iter().collect();
    let mut objects = objects.unwrap_or_default();
    for error in objects.iter_mut().filter_map(|object| object.get_mut("error")).filter(|error| **error != "") {
        *error = "...".into();
    }
    match &objects[..] {
        [] => str::from_utf8(bytes).map_or_else(|_| json!({ "bytes": bytes.escape_ascii().to_string() }), Value::from),
        [object] => json!(object),
        _ => json!(objects),
    }
}
