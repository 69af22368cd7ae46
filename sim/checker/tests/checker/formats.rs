//! Writes events in the format of each supported tool.

/// A value in an event, independent of the format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum V {
    Nil,
    Int(i64),
    Word(&'static str),
    Text(&'static str),
    List(Vec<V>),
    Set(Vec<V>),
    Map(Vec<(V, i64)>),
}

/// An event of a client, or of the nemesis.
#[derive(Clone, Debug)]
pub struct Event {
    pub process: Option<usize>,
    pub kind: &'static str,
    pub f: &'static str,
    pub value: V,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Format {
    Edn,
    EdnVector,
    JsonLines,
    JsonArray,
    Text,
    Log,
    OldLog,
}

pub const FORMATS: [Format; 7] =
    [Format::Edn, Format::EdnVector, Format::JsonLines, Format::JsonArray, Format::Text, Format::Log, Format::OldLog];

impl V {
    fn edn(&self) -> String {
        let joined = |all: &[V]| all.iter().map(V::edn).collect::<Vec<_>>().join(" ");
        match self {
            V::Nil => "nil".into(),
            V::Int(number) => number.to_string(),
            V::Word(word) => format!(":{word}"),
            V::Text(text) => format!("{text:?}"),
            V::List(all) => format!("[{}]", joined(all)),
            V::Set(all) => format!("#{{{}}}", joined(all)),
            V::Map(all) => {
                let fields: Vec<_> = all.iter().map(|(name, value)| format!("{} {value}", name.edn())).collect();
                format!("{{{}}}", fields.join(", "))
            }
        }
    }

    fn json(&self) -> serde_json::Value {
        match self {
            V::Nil => ().into(),
            V::Int(number) => (*number).into(),
            V::Word(text) | V::Text(text) => (*text).into(),
            V::List(all) | V::Set(all) => all.iter().map(V::json).collect(),
            V::Map(all) => all.iter().map(|(name, value)| (name.edn().replace(':', ""), *value)).collect(),
        }
    }
}

/// Interleaves two histories as two independent keys, each with its own clients.
pub fn on_two_keys(first: &[Event], second: &[Event]) -> Vec<Event> {
    let keyed = |key: usize, event: &Event| Event {
        process: event.process.map(|process| 2 * process + key),
        value: V::List(vec![V::Int(key as i64), event.value.clone()]),
        ..event.clone()
    };
    let both = (0..first.len().max(second.len())).flat_map(|at| [(0, first.get(at)), (1, second.get(at))]);
    both.filter_map(|(key, event)| Some(keyed(key, event?))).collect()
}

/// Renders `events` as the contents of a file in `format`.
pub fn write(events: &[Event], format: Format) -> String {
    let lines: Vec<String> = events.iter().enumerate().map(|(index, event)| line(index, event, format)).collect();
    match format {
        Format::EdnVector => format!("; a comment\n[{}]\n", lines.join("\n ")),
        Format::JsonArray => format!("[{}]", lines.join(",")),
        Format::Log => format!(
            "2026-03-01 09:00:00,000{{GMT}}\tINFO\t[main] jepsen.core: Running test:\n{{:a 1}}\n{}\n",
            lines.join("\n")
        ),
        _ => lines.join("\n") + "\n",
    }
}

fn line(index: usize, Event { process, kind, f, value }: &Event, format: Format) -> String {
    let process = process.map_or(V::Word("nemesis"), |process| V::Int(process as i64));
    let error = if *kind == "info" { "\tindeterminate: no answer\n\tat Client.invoke (client.clj:7)" } else { "" };
    let text = || format!("{}\t:{kind}\t:{f}\t{}{error}", process.edn(), value.edn());
    let map = || {
        format!(
            "{{:index {index}, :time {index}000, :type :{kind}, :process {}, :f :{f}, :value {}}}",
            process.edn(),
            value.edn()
        )
    };
    match format {
        Format::Edn => map(),
        Format::EdnVector => format!("#jepsen.history.Op{}", map()),
        Format::JsonLines | Format::JsonArray => {
            let (process, value) = (process.json(), value.json());
            format!(
                r#"{{"index":{index},"time":{index}.5,"type":"{kind}","process":{process},"f":"{f}","value":{value}}}"#
            )
        }
        Format::Text => text(),
        Format::Log => format!("2026-03-01 09:00:01,000{{GMT}}\tINFO\t[jepsen worker 1] jepsen.print: {}", text()),
        Format::OldLog => format!("INFO [2021-02-24 17:19:14,813] jepsen worker 3 - jepsen.util {}", text()),
    }
}
