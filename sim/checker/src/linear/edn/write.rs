//! Writing, as Knossos expects a register: plain values, and a file for each key.
//!
//! Knossos takes the value of an answer for that of its question, and refuses a process that asks again after `:info`.
//! So each answer repeats what was asked, and such a process goes on under another number.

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

/// Characters that need no escape in the name of a file.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// Bytes of a key in the name of a file.
const NAME_MAX: usize = 100;

/// Writes `path` itself for an only key, `run-KEY.edn` beside `run.edn` for each of several.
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

/// The key at `place` as part of a file's name. A long one is cut, and told from others by its place.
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
