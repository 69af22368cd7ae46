//! Tracks the settings that an administrator has set, and checks that `GET /config` shows them.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::{config::ClusterSettings, prophet::operator::OperatorKind};
use serde::Deserialize;

use super::register::{Fate, Register};
use crate::show;

/// The kinds of operators that balance the cluster, with the setting that limits each.
pub const LIMITS: [(OperatorKind, &str); 4] = [
    (OperatorKind::Repair, "replica-schedule-limit"),
    (OperatorKind::BalanceLeaders, "leader-schedule-limit"),
    (OperatorKind::BalanceShards, "resource-schedule-limit"),
    (OperatorKind::SpreadLocations, "resource-schedule-limit"),
];

/// The values that each setting may have, without their quotes.
#[derive(Clone, Default)]
pub struct Settings(BTreeMap<String, Register<String>>);

/// Parses the settings in the body of `GET /config`, and strips their quotes.
pub fn shown(body: &str) -> Result<BTreeMap<String, String>, String> {
    #[derive(Deserialize)]
    struct Answer {
        settings: Vec<Setting>,
    }
    #[derive(Deserialize)]
    struct Setting {
        key: String,
        value: String,
    }
    let answer: Answer =
        serde_json::from_str(body).map_err(|error| format!("cannot parse the settings {body}: {error}"))?;
    Ok(answer.settings.into_iter().map(|Setting { key, value }| (key, unquoted(&value))).collect())
}

fn unquoted(value: &str) -> String {
    value.trim_matches('"').to_owned()
}

impl Settings {
    /// Creates the settings of a cluster that is founded with `first`.
    pub fn new(first: &ClusterSettings) -> Self {
        let all = first.describe().into_iter();
        Settings(all.map(|setting| (setting.key.to_owned(), Register::new(unquoted(&setting.value)))).collect())
    }

    /// Returns the register of the setting `key`, which may be prefixed with its section, or `None` if there is no such
    /// setting.
    pub fn register(&mut self, key: &str) -> Option<&mut Register<String>> {
        self.0.get_mut(key.rsplit('.').next()?)
    }

    /// Returns the values that the setting `key` may have had since `at`.
    pub fn values(&self, key: &str, at: Duration) -> impl Iterator<Item = &String> {
        self.0.get(key).into_iter().flat_map(move |register| register.since(at))
    }

    /// Adopts the settings that the cluster has `shown` at `now`, after a restore or a migration has replaced them.
    pub fn adopt(&mut self, shown: BTreeMap<String, String>, now: Duration) {
        for (key, value) in shown {
            if let Some(register) = self.0.get_mut(&key) {
                let write = register.begin(value, now);
                register.end(write, Fate::Done(now));
            }
        }
    }

    /// Returns whether an administrator has tried to change any setting.
    pub fn were_changed(&self) -> bool {
        self.0.values().any(|register| register.written().count() > 1)
    }

    /// Returns the numeric values that the setting `key` may have had since `at`.
    pub fn numbers(&self, key: &str, at: Duration) -> impl Iterator<Item = u64> {
        self.values(key, at).filter_map(|value| value.parse().ok())
    }

    /// Checks the body of `GET /config`, which must reflect every change that was acknowledged by `at`.
    pub fn check_shown(&self, body: &str, at: Duration) -> Result<(), String> {
        let shown = shown(body)?;
        self.0.iter().try_for_each(|(key, register)| match shown.get(key) {
            Some(value) if register.since(at).any(|possible| possible == value) => Ok(()),
            value => Err(format!("{key} is {value:?}, and was set to {}", show::list(register.since(at).cloned()))),
        })
    }
}
