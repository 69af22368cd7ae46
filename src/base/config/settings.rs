//! Reads TOML by the list of keys. An unknown key is an error: it may be a misspelling of one that
//! protects the node.

use std::collections::BTreeMap;
use std::fmt;

use toml::{Table, Value};

use super::declare::FromSetting;
use super::error::{ConfigError, Warning, toml_error};
use super::keys::{Fallback, KEYS, KeyInfo};
use super::kind::{Kind, Setting};
use crate::text::lookalike;

/// The source of a value that is no default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The name of a file, a variable or a flag.
    Given(String),
    /// It follows from this key, or from the place where the node runs.
    Implied(&'static str),
    /// It is the name of the machine.
    Machine,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Given(name) => f.write_str(name),
            Origin::Implied(cause) => write!(f, "follows from {cause}"),
            Origin::Machine => f.write_str("the name of this machine"),
        }
    }
}

/// The values of a file, and those that override or complete it. A key that is not there has its default.
///
/// A getter panics if the list of keys disagrees with the caller on a key's name or kind. No file can cause that.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    given: BTreeMap<&'static str, (Setting, Origin)>,
    /// See [`super::Config::http_address`].
    pub(super) http_address: Option<String>,
}

impl Settings {
    /// Parses the text of a file.
    pub(super) fn read(text: &str, file: &str) -> Result<(Self, Vec<Warning>), ConfigError> {
        let table = text
            .parse::<Table>()
            .map_err(|error| ConfigError::Syntax { file: file.to_owned(), message: toml_error(text, &error) })?;
        let mut walk = Walk { file, settings: Self::default(), warnings: Vec::new(), unknown: Vec::new() };
        walk.table("", &table)?;
        if !walk.unknown.is_empty() {
            return Err(ConfigError::UnknownKeys { file: file.to_owned(), keys: walk.unknown });
        }
        Ok((walk.settings, walk.warnings))
    }

    /// Replaces the value of a key.
    pub(super) fn set(&mut self, path: &'static str, setting: Setting, origin: Origin) {
        self.given.insert(path, (setting, origin));
    }

    /// Gives a key this value, unless it has one.
    pub(super) fn imply(&mut self, path: &'static str, setting: Setting, origin: Origin) {
        self.given.entry(path).or_insert((setting, origin));
    }

    /// The source of a key's value; `None` if it has its default.
    pub(super) fn origin(&self, path: &str) -> Option<&Origin> {
        self.given.get(path).map(|(_, origin)| origin)
    }

    /// The value of a key; `None` if it is not given and its default is found at the start.
    pub(super) fn value(&self, path: &str) -> Option<Setting> {
        if let Some((setting, _)) = self.given.get(path) {
            return Some(setting.clone());
        }
        let key = KeyInfo::find(path).unwrap_or_else(|| panic!("no such key: {path}"));
        match key.default {
            Fallback::Value(toml) => Some(read_default(key, toml)),
            Fallback::SameAs(other) => self.value(other),
            Fallback::Found(_) => None,
        }
    }

    /// The value of a key that has a default in the list.
    pub(super) fn get(&self, path: &str) -> Setting {
        self.value(path).unwrap_or_else(|| panic!("{path} has no default in the list"))
    }

    pub(super) fn text(&self, path: &str) -> String {
        FromSetting::from_setting(self.get(path))
    }

    pub(super) fn list(&self, path: &str) -> Vec<String> {
        FromSetting::from_setting(self.get(path))
    }

    /// Whether the key has another source than its default.
    pub(super) fn is_given(&self, path: &str) -> bool {
        self.given.contains_key(path)
    }
}

fn read_default(key: &KeyInfo, toml: &str) -> Setting {
    let value = toml.parse::<Value>().unwrap_or_else(|error| panic!("default of {}: {error}", key.path));
    key.kind.read(&value).unwrap_or_else(|| panic!("default of {} is out of its own range", key.path))
}

/// A walk over a file's tables.
struct Walk<'a> {
    file: &'a str,
    settings: Settings,
    warnings: Vec<Warning>,
    unknown: Vec<String>,
}

impl Walk<'_> {
    fn table(&mut self, section: &str, table: &Table) -> Result<(), ConfigError> {
        for (name, value) in table {
            let path = if section.is_empty() { name.clone() } else { format!("{section}.{name}") };
            self.entry(path, value)?;
        }
        Ok(())
    }

    fn entry(&mut self, path: String, value: &Value) -> Result<(), ConfigError> {
        if let Some(key) = KeyInfo::find(&path) {
            return self.key(key, value);
        }
        match value {
            Value::Table(table) if is_section(&path) => self.table(&path, table),
            _ if is_section(&path) => Err(self.refuse(&path, value, format!("a section, [{path}]"))),
            _ => {
                self.unknown.push(path);
                Ok(())
            }
        }
    }

    fn key(&mut self, key: &'static KeyInfo, value: &Value) -> Result<(), ConfigError> {
        let ambiguity = value.as_str().and_then(|text| key.kind.ambiguity(text));
        let unexpanded = value
            .to_string()
            .contains("${")
            .then(|| format!("a file expands no variables; the environment sets this key by {}", key.variable()));
        let Some(setting) = key.kind.read(value).filter(|_| ambiguity.is_none()) else {
            let cause = ambiguity.map(String::from).or(unexpanded).or_else(|| value.as_str().and_then(lookalike));
            let cause = cause.map_or_else(String::new, |why| format!(" ({why})"));
            return Err(self.refuse(key.path, value, format!("{}{cause}", key.kind)));
        };
        // A path that begins with a variable has a warning of its own, and keys of users may look like anything.
        if let Some(why) = unexpanded.filter(|_| matches!(key.kind, Kind::Name | Kind::Names | Kind::Labels)) {
            self.warnings.push(Warning::ambiguous(self.file, key.path, format!("{value} counts as it stands: {why}")));
        }
        self.settings.set(key.path, setting, Origin::Given(self.file.to_owned()));
        Ok(())
    }

    fn refuse(&self, path: &str, value: &Value, valid: String) -> ConfigError {
        ConfigError::Value { file: self.file.to_owned(), key: path.to_owned(), value: value.to_string(), valid }
    }
}

fn is_section(path: &str) -> bool {
    let inside = |key: &KeyInfo| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.'));
    KEYS.iter().any(inside)
}
