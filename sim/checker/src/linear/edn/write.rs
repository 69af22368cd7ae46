//! Writes register histories in the form that Knossos expects: plain values, and one file per key.
//!
//! Knossos takes a request's value from its response, and rejects a process that sends another request after `:info`.
//! So each response repeats the request's value, and such a process continues under a new number.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value as Json, json};

use super::{SUM, to_text};
use crate::{history::EventType, linear::record::Record};

/// The characters to escape in a file name: all except ASCII letters, digits, `-`, `_` and `.`.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The maximum number of bytes of a key to use in a file name.
const NAME_MAX: usize = 100;

/// Writes one file per key, and returns the paths. A single key goes to `path` itself. With several keys, the path
/// `run.edn` yields files named `run-KEY.edn`.
pub fn write_files(path: &Path, records: &[Record]) -> io::Result<Vec<PathBuf>> {
    let clients = records.iter().filter(|record| record.client().is_some());
    let keys: BTreeMap<String, &Json> = clients.map(|record| (record.key.to_string(), &record.key)).collect();
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let mut files = Vec::new();
    for (place, key) in keys.values().enumerate() {
        let file = match keys.len() {
            1 => path.to_owned(),
            _ => path.with_file_name(format!("{stem}-{}.edn", file_name(key, place))),
        };
        let mut out = BufWriter::new(File::create(&file)?);
        write(records, key, &mut out)?;
        out.flush()?;
        files.push(file);
    }
    Ok(files)
}

/// Encodes `key` for use in a file name. A long key is truncated, and its index `place` is appended to keep the name
/// unique.
fn file_name(key: &Json, place: usize) -> String {
    let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
    let mut name = utf8_percent_encode(&key, PLAIN).to_string();
    if name.len() > NAME_MAX {
        name.truncate(NAME_MAX);
        name.push_str(&format!("%n{place}"));
    }
    name
}

/// Writes the events on `key`, and those of a nemesis.
pub fn write(records: &[Record], key: &Json, out: &mut impl Write) -> io::Result<()> {
    let mut free = records.iter().filter_map(Record::client).max().map_or(0, |most| most + 1);
    let mut numbers: BTreeMap<u64, u64> = BTreeMap::new();
    let mut asked: BTreeMap<u64, &Json> = BTreeMap::new();
    for record in records {
        let Some(client) = record.client() else {
            write_event(record, &format!(":{}", record.process.as_str().unwrap_or("nemesis")), &record.value, out)?;
            continue;
        };
        if record.key != *key {
            continue;
        }
        let number = *numbers.entry(client).or_insert(client);
        let is_answer =
            record.event_type != EventType::Invoke && !(record.f == "get" && record.event_type == EventType::Ok);
        let value = asked.get(&client).copied().filter(|_| is_answer).unwrap_or(&record.value);
        asked.insert(client, value);
        write_event(record, &number.to_string(), value, out)?;
        if record.event_type == EventType::Info {
            numbers.insert(client, free);
            free += 1;
        }
    }
    Ok(())
}

fn write_event(record: &Record, process: &str, value: &Json, out: &mut impl Write) -> io::Result<()> {
    let Json::String(event_type) = json!(record.event_type) else { unreachable!("a type is a word") };
    let f = match &record.f[..] {
        f if record.client().is_none() => f,
        "get" => "read",
        "set" | "delete" => "write",
        f => f,
    };
    write!(out, "{{:type :{event_type}, :process {process}, :f :{f}, :value {}", to_text(value))?;
    if let Some(time) = record.time {
        write!(out, ", :time {time}")?;
    }
    if !record.key.is_null() {
        write!(out, ", :key {}", to_text(&record.key))?;
    }
    if record.f == "add" && record.event_type == EventType::Ok && !record.value.is_null() {
        write!(out, ", :{SUM} {}", to_text(&record.value))?;
    }
    for (name, value) in &record.more {
        write!(out, ", :{name} {}", to_text(value))?;
    }
    writeln!(out, "}}")
}
