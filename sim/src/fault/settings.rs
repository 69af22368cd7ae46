//! An administrator changes a cluster setting, or tries to set an invalid value. The change is never undone.

use std::time::Duration;

use matrixkv::types::Rng;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Drawn, FaultType, Injected, Site, skip};
use crate::{
    check::register::Fate,
    cluster::{Cluster, call::Call},
    knobs::{Knobs, pick},
    world::World,
};

/// The delay before a change is resent.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of attempts to send a change.
const TRIES_MAX: u64 = 6;

const REPLICAS: &str = "max-replicas";

/// Each setting's full path, its valid values as `GET /config` shows them, and its invalid values. All combinations of
/// valid values are compatible, and none of them stops repairs.
const SETTINGS: [(&str, &[&str], &[&str]); 16] = [
    ("prophet.replication.max-replicas", &["1", "2", "3", "3", "4", "4", "5", "5"], &["0", "10", "three", ""]),
    (
        "prophet.replication.location-labels",
        &["[]", r#"["zone"]"#, r#"["rack"]"#, r#"["rack", "zone"]"#, r#"["zone", "rack"]"#],
        &["zone", r#"["zone", "zone"]"#],
    ),
    ("replication.max-peer-down-time", &["2s", "3s", "6s", "30m"], &["999ms", "366d", "soon"]),
    ("prophet.schedule.max-container-down-time", &["2s", "3s", "6s", "30m"], &["999ms", "366d", "-1s"]),
    ("prophet.schedule.leader-schedule-limit", &["0", "0", "1", "8"], &["-1", "16777217"]),
    ("prophet.schedule.resource-schedule-limit", &["0", "0", "1", "64"], &["-1", "1.5"]),
    ("prophet.schedule.replica-schedule-limit", &["2", "4", "128"], &["-1", "many"]),
    ("prophet.schedule.max-snapshot-count", &["1", "2", "8"], &["0"]),
    ("prophet.schedule.max-pending-peer-count", &["2", "4", "32"], &["0"]),
    ("prophet.schedule.low-space-ratio", &["0.75", "0.9", "0.95"], &["0.5", "0", "1.5"]),
    ("prophet.schedule.high-space-ratio", &["0.5", "0.6", "0.65"], &["0.95", "0", "1.5"]),
    ("shard-capacity", &["512B", "2KB", "8KB", "1GB"], &["15", "1,5GB", "1XB"]),
    ("prophet.schedule.merge-after", &["0s", "1s", "2s", "1h"], &["-1s", "soon"]),
    ("prophet.schedule.split-load", &["0", "10", "3000"], &["-1", "much"]),
    ("prophet.schedule.avoid-leaders", &["[]", r#"["node0"]"#, r#"["node1", "node2"]"#], &["node0", "[1]"]),
    ("prophet.schedule.prefer-leaders", &["[]", r#"[["zone", "z0"]]"#, r#"[["zone", "z1"]]"#], &["z0", r#"["z0"]"#]),
];

/// Keys that are not cluster settings.
const NO_SETTINGS: [&str; 4] = ["max-replica", "tick-interval", "raft.max-replicas", ""];

/// Changes a cluster setting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Configure {
    /// The setting, with or without its section.
    pub key: String,
    /// Its value as `GET /config` shows it, with or without quotes.
    pub value: String,
    /// Whether the cluster must refuse it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_invalid: bool,
}

impl Configure {
    /// Returns a change that the cluster must accept.
    pub(crate) fn set(key: &str, value: &str) -> Self {
        Configure { key: key.into(), value: value.into(), is_invalid: false }
    }

    /// Returns the new number of replicas, if this is a valid change of `max-replicas`.
    pub fn replicas(&self) -> Option<usize> {
        self.value.parse().ok().filter(|_| self.key.ends_with(REPLICAS) && !self.is_invalid)
    }

    /// Sends the change once, and records its possible outcome in the model.
    pub(crate) async fn send(&self, world: &World, number: u64) -> Fate {
        let value = self.value.trim_matches('"').to_owned();
        let write = world.intend(|intents| {
            // Keep the minimum, because an operator that starts under a lower replica count may still finish after the
            // count is raised.
            intents.voters = intents.voters.min(self.replicas().unwrap_or(usize::MAX));
            Some(intents.settings.register(&self.key).filter(|_| !self.is_invalid)?.begin(value, world.now()))
        });
        let call = Call::post("/config", json!({ "key": self.key, "value": self.value }));
        let called = call.to_any(world, number).await;
        let fate = called.fate(world.now());
        world.intend(|intents| write.zip(intents.settings.register(&self.key)).map(|(write, to)| to.end(write, fate)));
        if called.is_undecided() {
            return Fate::Open;
        }
        if called.status() != Some(if self.is_invalid { 400 } else { 200 }) {
            world.report_wrong_admin_response(format!("{call} is answered with {called}"));
        }
        fate
    }
}

impl FaultType for Configure {
    const NAMES: &'static [&'static str] = &["configure"];

    /// Favours the number of replicas, because changing it moves data.
    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        let (path, valid, invalid) = if rng.chance(0.2) { SETTINGS[0] } else { pick(rng, &SETTINGS) };
        let name = path.rsplit('.').next().expect("a path has a last part");
        let key = pick(rng, &[path, name]);
        let (key, value, is_invalid) = match rng.below(20) {
            0 => (pick(rng, &NO_SETTINGS), pick(rng, valid), true),
            1..5 => (key, pick(rng, invalid), true),
            _ => (key, pick(rng, valid), false),
        };
        let needs_no_quotes = value.starts_with('[') || !value.ends_with(char::is_alphabetic);
        let value = if needs_no_quotes || rng.chance(0.5) { value.to_owned() } else { format!("\"{value}\"") };
        Configure { key: key.to_owned(), value, is_invalid }
    }

    fn check(&self, _: &Knobs) -> Result<(), String> {
        let names = || SETTINGS.iter().map(|(path, ..)| path.rsplit('.').next().expect("a path has a last part"));
        if self.is_invalid || names().any(|name| self.key.rsplit('.').next() == Some(name)) {
            return Ok(());
        }
        Err(format!("key: there is no setting {:?}, only {}", self.key, Vec::from_iter(names()).join(", ")))
    }

    fn words(&self) -> String {
        format!("{} = {}{}", self.key, self.value, if self.is_invalid { ", which is not valid" } else { "" })
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        for number in (site.number as u64..).take(TRIES_MAX as usize) {
            if self.send(world, number).await == Fate::Open {
                world.sleep(RETRY_DELAY).await;
                continue;
            }
            site.report(Duration::ZERO, &format!("an administrator sets {}", self.words()));
            if let Some(node) = world.nodes_up().last() {
                let (asked, shown) = (world.now(), Call::get("/config").to(world, *node).await);
                let judged = world.model().intents.settings.check_shown(&shown.text(), asked);
                if let (Some(200), Err(why)) = (shown.status(), judged) {
                    world.report_wrong_admin_response(format!("{why}: node{node} answers GET /config with {shown}"));
                }
            }
            return Ok(());
        }
        Err(skip::REFUSED)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::config::Config;

    use super::*;

    #[test]
    fn every_setting_of_the_cluster_is_drawn() {
        for setting in Config::default().cluster.describe() {
            assert!(SETTINGS.iter().any(|(path, ..)| path.ends_with(setting.key)), "{}", setting.key);
        }
    }
}
