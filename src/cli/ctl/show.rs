//! Answers of the API as text for people.

use std::{collections::BTreeMap, time::Duration};

use comfy_table::Table;
use serde_json::Value;

use super::End;
use crate::text::printable;

/// An answer as text, and the end of its command.
pub(super) struct Shown {
    pub lines: Vec<String>,
    pub end: End,
    /// The part of the answer that was asked for, if not all of it.
    pub part: Option<Value>,
}

impl From<String> for Shown {
    fn from(line: String) -> Shown {
        vec![line].into()
    }
}

impl From<Vec<String>> for Shown {
    fn from(lines: Vec<String>) -> Shown {
        Shown { lines, end: End::Done, part: None }
    }
}

impl Shown {
    fn missing(why: String) -> Shown {
        Shown { lines: vec![why], end: End::Missing, part: None }
    }
}

/// The names of nodes by the number of their store.
pub(super) struct Names(BTreeMap<u64, String>);

impl Names {
    /// From the body of `/stores`.
    pub fn new(body: &[u8]) -> Names {
        let stores = parse(body);
        let stores = list(&stores["stores"]).iter();
        Names(stores.filter_map(|store| Some((store["store-id"].as_u64()?, text(&store["name"])))).collect())
    }

    fn of(&self, store: &Value) -> String {
        let name = store.as_u64().and_then(|store| self.0.get(&store)).filter(|name| !name.is_empty());
        name.cloned().unwrap_or_else(|| format!("store-{store}"))
    }
}

/// `/status`: one line if the cluster is healthy, otherwise a paragraph for each problem.
pub(super) fn status(body: &[u8]) -> Shown {
    let answer = parse(body);
    let is_healthy = answer["healthy"] == true;
    let state = if is_healthy { "healthy" } else { "NOT healthy" };
    let mut lines = vec![format!(
        "The cluster is {state} (stores in use: {}, shards: {}, replicas wanted: {})",
        answer["stores"], answer["shards"], answer["replicas"]
    )];
    for problem in list(&answer["problems"]) {
        let since = problem["since-ms"].as_u64().map(|ms| Duration::from_secs(ms / 1000));
        let since = since.map_or_else(String::new, |since| format!(" (for {})", humantime::format_duration(since)));
        lines.push(format!("\n{}: {}{since}", text(&problem["severity"]).to_uppercase(), text(&problem["what"])));
        for (label, part) in [("under way", "under-way"), ("to do", "remedy")] {
            let output = text(&problem[part]);
            lines.extend((!output.is_empty()).then(|| format!("  {label}: {output}")));
        }
    }
    Shown { lines, end: if is_healthy { End::Done } else { End::Unhealthy }, part: None }
}

/// `/status?can-stop=NODE`.
pub(super) fn can_stop(body: &[u8], node: &str) -> Shown {
    let answer = parse(body);
    let obstacles = list(&answer["can-stop"]["obstacles"]).iter().map(|why| format!("  {}", text(why)));
    let (verdict, end) = match answer["can-stop"]["yes"].as_bool() {
        Some(true) => (format!("{node} can stop now"), End::Done),
        Some(false) => (format!("{node} must NOT stop now:"), End::Unhealthy),
        None => ("the node that was asked runs an older build, which cannot say; ask another one".into(), End::NotDone),
    };
    Shown { lines: std::iter::once(verdict).chain(obstacles).collect(), end, part: None }
}

/// `/shards`.
pub(super) fn shards(body: &[u8], names: &Names) -> Shown {
    table_of(list(&parse(body)["shards"]), names).into()
}

fn table_of<'a>(shards: impl IntoIterator<Item = &'a Value>, names: &Names) -> String {
    let mut table = table(&["shard", "range", "epoch", "replicas (* leads, + learns, ! is quarantined)"]);
    for shard in shards {
        let replicas = list(&shard["replicas"]).iter().map(|replica| {
            let leads = if replica["role"] == "L" { "*" } else { "" };
            let learns = if replica["learner"] == true { "+" } else { "" };
            let bad = if replica["quarantined"] == true { "!" } else { "" };
            format!("{}{leads}{learns}{bad}", names.of(&replica["store-id"]))
        });
        let range = &shard["range"];
        table.add_row(vec![
            shard["shard-id"].to_string(),
            format!("[{}, {})", text(&range["start"]), text(&range["end"])),
            format!("{}.{}", shard["epoch"]["conf-ver"], shard["epoch"]["version"]),
            replicas.collect::<Vec<_>>().join("  "),
        ]);
    }
    table.to_string()
}

/// One shard of `/shards`.
pub(super) fn shard(body: &[u8], id: u64, names: &Names) -> Shown {
    let answer = parse(body);
    match list(&answer["shards"]).iter().find(|shard| shard["shard-id"] == id) {
        Some(shard) => Shown { part: Some(shard.clone()), ..table_of([shard], names).into() },
        None => Shown::missing(format!("there is no shard {id}")),
    }
}

/// The shard of `/shards` that holds `key`.
pub(super) fn place(body: &[u8], key: &str, names: &Names) -> Shown {
    let answer = parse(body);
    let holds = |shard: &&Value| {
        let (start, end) = (raw(&shard["range"]["start"]), raw(&shard["range"]["end"]));
        start <= key && (end.is_empty() || key < end)
    };
    match list(&answer["shards"]).iter().find(holds) {
        Some(shard) => Shown { part: Some(shard.clone()), ..table_of([shard], names).into() },
        None => Shown::missing(format!("no shard is known that holds {key:?}")),
    }
}

/// `/explain`.
pub(super) fn explanation(body: &[u8]) -> Shown {
    list(&parse(body)["explanation"]).iter().map(text).collect::<Vec<_>>().into()
}

/// `/operators`.
pub(super) fn operators(body: &[u8]) -> Shown {
    let answer = parse(body);
    let mut table = table(&["shard", "kind", "steps", "why", "outcome", "age"]);
    for operator in list(&answer["running"]).iter().chain(list(&answer["recent"])) {
        let done = operator["done"].as_u64().unwrap_or_default() as usize;
        let steps = list(&operator["steps"]).iter().enumerate().map(|(step, what)| {
            let mark = if step < done { "x" } else { " " };
            format!("[{mark}] {}", text(what))
        });
        let outcome = text(&operator["outcome"]);
        table.add_row(vec![
            operator["shard"].to_string(),
            text(&operator["kind"]),
            steps.collect::<Vec<_>>().join("\n"),
            text(&operator["reason"]),
            if outcome.is_empty() { "under way".into() } else { outcome },
            format!("{:.1} s", seconds(&operator["age_ms"])),
        ]);
    }
    let decisions = list(&answer["decisions"]).iter();
    let decisions = decisions.map(|one| format!("{:.1} s ago: {}", seconds(&one["age_ms"]), text(&one["what"])));
    [table.to_string()].into_iter().chain(decisions).collect::<Vec<_>>().into()
}

/// `/config`.
pub(super) fn settings(body: &[u8]) -> Shown {
    let answer = parse(body);
    let mut table = table(&["key", "value", "meaning"]);
    for setting in list(&answer["settings"]) {
        table.add_row([&setting["key"], &setting["value"], &setting["meaning"]].map(text));
    }
    table.to_string().into()
}

/// `/stores`.
pub(super) fn stores(body: &[u8]) -> Shown {
    let answer = parse(body);
    let mut table = table(&["store", "name", "state", "raft", "client", "shards", "leaders", "free", "last heartbeat"]);
    for store in list(&answer["stores"]) {
        let heard = &store["last-heartbeat-ms-ago"];
        table.add_row(vec![
            store["store-id"].to_string(),
            text(&store["name"]),
            text(&store["state"]),
            text(&store["raft-address"]),
            text(&store["client-address"]),
            store["shard-count"].to_string(),
            store["leader-count"].to_string(),
            indicatif::HumanBytes(store["available"].as_u64().unwrap_or_default()).to_string(),
            if heard.is_null() { "no heartbeat".into() } else { format!("{:.1} s ago", seconds(heard)) },
        ]);
    }
    format!("{table}{}", freshness(&answer)).into()
}

/// `/prophet`.
pub(super) fn prophet(body: &[u8]) -> Shown {
    let answer = parse(body);
    let mut table = table(&["member", "name", "peer", "client URL", "RPC", "role"]);
    for member in list(&answer["members"]) {
        let role = match (member["id"] == answer["leader"], member["voter"] == true) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        table.add_row(vec![
            member["id"].to_string(),
            text(&member["name"]),
            text(&member["peer-address"]),
            text(&member["client-url"]),
            text(&member["rpc-address"]),
            role.to_owned(),
        ]);
    }
    format!("cluster {}\n{table}{}", answer["cluster-id"], freshness(&answer)).into()
}

/// `/users`.
pub(super) fn users(body: &[u8]) -> Shown {
    let answer = parse(body);
    let mut table = table(&["user", "role", "reads", "writes"]);
    for user in list(&answer["users"]) {
        let prefixes = |may: &str| list(&user[may]).iter().map(Value::to_string).collect::<Vec<_>>().join(", ");
        table.add_row(vec![text(&user["name"]), text(&user["role"]), prefixes("read"), prefixes("write")]);
    }
    table.to_string().into()
}

fn freshness(answer: &Value) -> &'static str {
    if answer["fresh"] == false { "\nProphet does not answer: this is what the node heard last" } else { "" }
}

fn parse(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn raw(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn text(value: &Value) -> String {
    printable(raw(value))
}

fn seconds(millis: &Value) -> f64 {
    millis.as_u64().unwrap_or_default() as f64 / 1000.0
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.set_header(header.to_vec());
    table
}
