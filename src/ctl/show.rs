//! Renders API responses as human-readable text.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use comfy_table::Table;
use matrixkv_base::{text::printable, types::KeyRange, wire::ProblemCode};
use matrixkv_client::api::{
    cluster::{Prophet, ReplicaRole, Shard, Shards, Stores, Unserved},
    operators::{Explained, Operators},
    settings::Settings,
    status::{CanStop, Status},
    users::Users,
};
use serde::Serialize;

use super::CommandStatus;

/// A response rendered as lines of text, and the resulting status of the command.
pub(super) struct RenderedOutput {
    pub lines: Vec<String>,
    pub status: CommandStatus,
    /// The index of a shard in the `/shards` response, if the command asked for only that shard.
    pub selected_shard_index: Option<usize>,
}

impl From<String> for RenderedOutput {
    fn from(line: String) -> RenderedOutput {
        vec![line].into()
    }
}

impl From<Vec<String>> for RenderedOutput {
    fn from(lines: Vec<String>) -> RenderedOutput {
        RenderedOutput { lines, status: CommandStatus::Done, selected_shard_index: None }
    }
}

impl RenderedOutput {
    fn not_found(reason: String) -> RenderedOutput {
        RenderedOutput { lines: vec![reason], status: CommandStatus::NotFound, selected_shard_index: None }
    }
}

/// Node names by store ID.
pub(super) struct NodeNames(BTreeMap<u64, String>);

impl NodeNames {
    pub fn new(Stores { stores, .. }: Stores) -> NodeNames {
        NodeNames(stores.iter().map(|store| (store.store_id, printable(&store.name))).collect())
    }

    /// Returns `text` with the node name added to each store reference that lacks it, as in `node0 (store-7)`.
    pub fn annotate_store_ids(&self, text: &str) -> String {
        let mut parts = text.split("store-");
        let mut named = printable(parts.next().unwrap_or_default());
        for part in parts {
            let (number, rest) =
                part.split_at(part.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(part.len()));
            let name = number.parse().ok().and_then(|store| self.0.get(&store));
            named += &match name.filter(|name| !name.is_empty() && !named.ends_with('(')) {
                Some(name) => format!("{name} (store-{number}){}", printable(rest)),
                None => format!("store-{}", printable(part)),
            };
        }
        named
    }

    fn name_of(&self, store: u64) -> String {
        self.0.get(&store).filter(|name| !name.is_empty()).cloned().unwrap_or_else(|| format!("store-{store}"))
    }
}

/// Renders `/status`: a summary, and a paragraph for each problem.
pub(super) fn render_status(status: Status, unix_time: Duration) -> RenderedOutput {
    let Status { healthy, stores, shards, replicas, problems, last_backup, last_point, .. } = status;
    let state = if healthy { "healthy" } else { "NOT healthy" };
    let replicas = if replicas == 0 { "unknown".into() } else { replicas.to_string() };
    let mut lines = vec![format!(
        "The cluster is {state} (stores in use: {stores}, shards: {shards}, replicas wanted: {replicas})"
    )];
    lines.extend(last_backup.map(|time| format!("The last backup was completed at {}", format_utc_timestamp(time))));
    if let Some(time) = last_point {
        let age = humantime::format_duration(Duration::from_secs(unix_time.as_secs().saturating_sub(time)));
        lines
            .push(format!("The newest point of the continuous backup is of {}, {age} ago", format_utc_timestamp(time)));
    }
    for problem in problems {
        let since = problem.since_ms.map(|ms| Duration::from_secs(ms / 1000));
        let since = since.map_or_else(String::new, |since| format!(" (for {})", humantime::format_duration(since)));
        lines.push(format!("\n{}: {}{since}", variant_name(problem.severity).to_uppercase(), printable(&problem.what)));
        for (label, part) in [("under way", problem.under_way), ("to do", problem.remedy)] {
            if !part.is_empty() {
                lines.push(format!("  {label}: {}", printable(&part)));
            }
        }
    }
    RenderedOutput {
        lines,
        status: if healthy { CommandStatus::Done } else { CommandStatus::Unhealthy },
        selected_shard_index: None,
    }
}

/// Renders `/status?can-stop=NODE`.
pub(super) fn render_can_stop(status: Status, node: &str) -> RenderedOutput {
    let can_stop = &status.can_stop;
    let (verdict, exit_status) = match can_stop {
        Some(CanStop { yes: true, .. }) => (format!("{node} can stop now"), CommandStatus::Done),
        Some(CanStop { yes: false, .. }) => (format!("{node} must NOT stop now:"), CommandStatus::Unhealthy),
        None => ("the response does not say whether the node can stop".into(), CommandStatus::Failed),
    };
    let obstacles = can_stop.iter().flat_map(|check| &check.obstacles).map(|reason| format!("  {}", printable(reason)));
    RenderedOutput {
        lines: std::iter::once(verdict).chain(obstacles).chain(zone_notices(&status)).collect(),
        status: exit_status,
        selected_shard_index: None,
    }
}

/// Returns the notices in `status` about how replicas are spread over availability zones. They do not prevent any
/// operation, but matter to an administrator who is removing nodes.
pub(super) fn zone_notices(status: &Status) -> impl Iterator<Item = String> {
    let notices = status.problems.iter().filter(|problem| problem.is(ProblemCode::Zones));
    notices.map(|problem| format!("NOTICE: {}", printable(&problem.what)))
}

/// Renders `/shards` as a table.
pub(super) fn render_shards(shards: Shards, names: &NodeNames) -> RenderedOutput {
    render_shard_table(shards.all(), names).into()
}

fn render_shard_table(shards: &[Shard], names: &NodeNames) -> String {
    let mut table = table_with_header(&["shard", "range", "epoch", "replicas (* leads, + learns, ! is quarantined)"]);
    for Shard { shard_id, replicas, range, epoch, unserved, .. } in shards {
        let replicas = replicas.iter().map(|replica| {
            let leads = if replica.role == ReplicaRole::Leader { "*" } else { "" };
            let learns = if replica.learner { "+" } else { "" };
            let bad = if replica.quarantined { "!" } else { "" };
            format!("{}{leads}{learns}{bad}", names.name_of(replica.store_id))
        });
        let unavailability = unserved.map(|reason| match reason {
            Unserved::NoMajority => "(no majority)".to_owned(),
            Unserved::NoLeader => "(no leader)".to_owned(),
        });
        table.add_row(vec![
            shard_id.to_string(),
            format!("[{}, {})", printable(&range.start), printable(&range.end)),
            format!("{}.{}", epoch.conf_ver, epoch.version),
            replicas.chain(unavailability).collect::<Vec<_>>().join("  "),
        ]);
    }
    table.to_string()
}

/// Renders the shard `id` from `/shards`.
pub(super) fn render_shard_by_id(shards: Shards, id: u64, names: &NodeNames) -> RenderedOutput {
    let found = render_first_matching_shard(&shards, names, |shard| shard.shard_id == id);
    found.unwrap_or_else(|| RenderedOutput::not_found(format!("there is no shard {id}")))
}

/// Renders the shard from `/shards` that contains `key`.
pub(super) fn render_shard_for_key(shards: Shards, key: &str, names: &NodeNames) -> RenderedOutput {
    let holds = |Shard { range, .. }: &Shard| {
        KeyRange { start: range.start_key(), end: range.end_key() }.contains(key.as_bytes())
    };
    let found = render_first_matching_shard(&shards, names, holds);
    found.unwrap_or_else(|| RenderedOutput::not_found(format!("no shard is known that holds {key:?}")))
}

fn render_first_matching_shard(
    shards: &Shards,
    names: &NodeNames,
    is_wanted: impl Fn(&Shard) -> bool,
) -> Option<RenderedOutput> {
    let index = shards.all().iter().position(is_wanted)?;
    Some(RenderedOutput {
        selected_shard_index: Some(index),
        ..render_shard_table(&shards.all()[index..=index], names).into()
    })
}

/// Renders `/explain`, with node names added to the stores.
pub(super) fn render_explanation(Explained { explanation, .. }: Explained, names: &NodeNames) -> RenderedOutput {
    explanation.iter().map(|line| names.annotate_store_ids(line)).collect::<Vec<_>>().into()
}

/// Renders `/operators`: a table of operators, followed by the recent decisions.
pub(super) fn render_operators(
    Operators { running, recent, decisions, .. }: Operators,
    names: &NodeNames,
) -> RenderedOutput {
    let mut table = table_with_header(&["shard", "kind", "steps", "why", "outcome", "age"]);
    for operator in running.iter().chain(&recent) {
        let steps = (0..).zip(&operator.steps).map(|(step, what)| {
            let mark = if step < operator.done { "x" } else { " " };
            format!("[{mark}] {}", names.annotate_store_ids(what))
        });
        table.add_row(vec![
            operator.shard.to_string(),
            printable(&operator.kind),
            steps.collect::<Vec<_>>().join("\n"),
            names.annotate_store_ids(&operator.reason),
            if operator.outcome.is_empty() { "under way".into() } else { printable(&operator.outcome) },
            format_millis_as_seconds(operator.age_ms),
        ]);
    }
    let decisions = decisions
        .iter()
        .map(|one| format!("{} ago: {}", format_millis_as_seconds(one.age_ms), names.annotate_store_ids(&one.what)));
    [table.to_string()].into_iter().chain(decisions).collect::<Vec<_>>().into()
}

/// Renders `/config` as a table.
pub(super) fn render_settings(Settings { settings, .. }: Settings) -> RenderedOutput {
    let mut table = table_with_header(&["key", "value", "meaning"]);
    for setting in settings {
        table.add_row([setting.key, setting.value, setting.meaning].map(|text| printable(&text)));
    }
    table.to_string().into()
}

/// Renders `/stores` as a table.
pub(super) fn render_stores(Stores { fresh, stores }: Stores) -> RenderedOutput {
    let mut table = table_with_header(&[
        "store",
        "name",
        "state",
        "raft",
        "internal RPC",
        "shards",
        "leaders",
        "free",
        "last heartbeat",
    ]);
    for store in stores {
        table.add_row(vec![
            store.store_id.to_string(),
            printable(&store.name),
            variant_name(store.state),
            printable(&store.raft_address),
            printable(&store.client_address),
            store.shard_count.to_string(),
            store.leader_count.to_string(),
            // The capacity is unknown until the store's first heartbeat.
            if store.capacity == 0 { "-".into() } else { indicatif::HumanBytes(store.available).to_string() },
            store
                .last_heartbeat_ms_ago
                .map_or_else(|| "no heartbeat".into(), |ms| format!("{} ago", format_millis_as_seconds(ms))),
        ]);
    }
    format!("{table}{}", staleness_note(fresh)).into()
}

/// Renders `/prophet` as a table of members.
pub(super) fn render_prophet_members(Prophet { fresh, cluster_id, leader, members }: Prophet) -> RenderedOutput {
    let mut table = table_with_header(&["member", "name", "peer", "client URL", "RPC", "role"]);
    for member in members {
        let role = match (member.id == leader, member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        table.add_row(vec![
            member.id.to_string(),
            printable(&member.name),
            printable(&member.peer_address),
            printable(&member.client_url),
            printable(&member.rpc_address),
            role.to_owned(),
        ]);
    }
    format!("cluster {cluster_id}\n{table}{}", staleness_note(fresh)).into()
}

/// Renders `/users` as a table.
pub(super) fn render_users(Users { users, .. }: Users) -> RenderedOutput {
    let has_keyspaces = users.iter().any(|user| user.keyspace.is_some());
    let has_old_tokens = users.iter().any(|user| user.old_tokens_end.is_some());
    let mut header = vec!["user", "role", "reads", "writes"];
    if has_keyspaces {
        header.push("keyspace");
    }
    if has_old_tokens {
        header.push("end of old token");
    }
    let mut table = table_with_header(&header);
    let list = |prefixes: &[String]| prefixes.iter().map(json).collect::<Vec<_>>().join(", ");
    for user in users {
        let role = variant_name(user.role) + if user.backup { ", backup" } else { "" };
        let mut row = vec![printable(&user.name), role, list(&user.read), list(&user.write)];
        if has_keyspaces {
            let keys = if user.prefixes_apply { "prefixes only" } else { "whole" };
            row.push(format!("{} ({keys})", printable(user.keyspace.as_ref().unwrap_or(&user.name))));
        }
        row.extend(user.old_tokens_end.map(format_utc_timestamp));
        table.add_row(row);
    }
    table.to_string().into()
}

/// Formats a Unix time in seconds as a UTC timestamp.
fn format_utc_timestamp(seconds: u64) -> String {
    // The end of the year 9999. `humantime` cannot format a later time.
    const SECONDS_MAX: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(SECONDS_MAX))).to_string()
}

/// Serializes `value` as JSON. A string keeps its quotes.
pub(super) fn json(value: impl Serialize) -> String {
    serde_json::to_string(&value).expect("the types of the API are JSON")
}

/// Returns the name that an enum variant has in the JSON API.
pub(super) fn variant_name(variant: impl Serialize) -> String {
    json(variant).replace('"', "")
}

fn staleness_note(is_fresh: bool) -> &'static str {
    if is_fresh { "" } else { "\nProphet does not answer: this is what the node heard last" }
}

fn format_millis_as_seconds(millis: u64) -> String {
    format!("{:.1} s", millis as f64 / 1000.0)
}

pub(super) fn table_with_header(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.set_header(header.to_vec());
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotate_adds_each_node_name_only_once() {
        let names = NodeNames(BTreeMap::from([(7, "a".into())]));
        let text = names.annotate_store_ids("store-7, a (store-7), store-78 and store-\n");
        assert_eq!(text, format!("a (store-7), a (store-7), store-78 and store-{}", printable("\n")));
    }
}
