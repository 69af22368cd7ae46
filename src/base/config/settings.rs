//! Parses TOML according to the list of known keys. An unknown key is an error, since it may be a misspelling of a key
//! that protects the node.

use std::{collections::BTreeMap, fmt};

use toml::{Table, Value};

use super::{
    declare::FromSetting,
    error::{ConfigError, Warning, describe_toml_error},
    keys::{Fallback, KEYS, KeyInfo},
    kind::{SettingType, SettingValue},
};
use crate::text::lookalike_hint;

/// The source of a value that is not a default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SettingOrigin {
    /// The value was set explicitly by the named file, environment variable or flag.
    Explicit(String),
    /// The value was not set explicitly, but derived from another configuration key or from the environment in which
    /// the node runs. The string names that source.
    Derived(&'static str),
    /// The value was not set explicitly, so the machine's hostname is used.
    Hostname,
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingOrigin::Explicit(name) => f.write_str(name),
            SettingOrigin::Derived(cause) => write!(f, "follows from {cause}"),
            SettingOrigin::Hostname => f.write_str("the name of this machine"),
        }
    }
}

/// The values from a configuration file, along with overrides and derived values. A key that is absent has its default.
///
/// The getters panic if the caller uses an unknown key or the wrong type. No file can cause that.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    values_by_key: BTreeMap<&'static str, (SettingValue, SettingOrigin)>,
    /// The default HTTP address, derived from `host`. See [`super::Config::http_address`].
    pub(super) default_http_address: Option<String>,
}

impl Settings {
    /// Parses the TOML `text` of a configuration file. `file` is its name, for errors and warnings.
    pub(super) fn read(text: &str, file: &str) -> Result<(Self, Vec<Warning>), ConfigError> {
        let table = text.parse::<Table>().map_err(|error| ConfigError::Syntax {
            file: file.to_owned(),
            message: describe_toml_error(text, &error),
        })?;
        let mut walker = TomlWalker { file, settings: Self::default(), warnings: Vec::new(), unknown_keys: Vec::new() };
        walker.visit_table("", &table)?;
        if !walker.unknown_keys.is_empty() {
            return Err(ConfigError::UnknownKeys { file: file.to_owned(), keys: walker.unknown_keys });
        }
        Ok((walker.settings, walker.warnings))
    }

    /// Sets the configuration key at `path`, replacing any earlier value.
    pub(super) fn set(&mut self, path: &'static str, setting: SettingValue, origin: SettingOrigin) {
        self.values_by_key.insert(path, (setting, origin));
    }

    /// Sets a derived value for a key, unless the key already has a value.
    pub(super) fn set_if_absent(&mut self, path: &'static str, setting: SettingValue, origin: SettingOrigin) {
        self.values_by_key.entry(path).or_insert((setting, origin));
    }

    /// Returns the source of a key's value, or `None` if the key has its default.
    pub(super) fn origin(&self, path: &str) -> Option<&SettingOrigin> {
        self.values_by_key.get(path).map(|(_, origin)| origin)
    }

    /// Returns the value of a key, or `None` if the key is not set and its default is only determined at startup.
    pub(super) fn value(&self, path: &str) -> Option<SettingValue> {
        if let Some((setting, _)) = self.values_by_key.get(path) {
            return Some(setting.clone());
        }
        let key = KeyInfo::find(path).unwrap_or_else(|| panic!("no such key: {path}"));
        match key.default {
            Fallback::Value(toml) => Some(parse_default_value(key, toml)),
            Fallback::SameAs(other) => self.value(other),
            Fallback::AtStartup(_) => None,
        }
    }

    /// Returns the value of a key. Panics if the key is not set and has no fixed default.
    pub(super) fn get(&self, path: &str) -> SettingValue {
        self.value(path).unwrap_or_else(|| panic!("{path} has no default in the list"))
    }

    pub(super) fn get_string(&self, path: &str) -> String {
        FromSetting::from_setting(self.get(path))
    }

    pub(super) fn get_list(&self, path: &str) -> Vec<String> {
        FromSetting::from_setting(self.get(path))
    }

    /// Returns whether the key was set or derived, as opposed to left at its default.
    pub(super) fn is_set(&self, path: &str) -> bool {
        self.values_by_key.contains_key(path)
    }
}

fn parse_default_value(key: &KeyInfo, toml: &str) -> SettingValue {
    let value = toml.parse::<Value>().unwrap_or_else(|error| panic!("default of {}: {error}", key.path));
    key.kind.parse_toml_value(&value).unwrap_or_else(|| panic!("default of {} is out of its own range", key.path))
}

/// Walks the tables of a TOML file, collecting settings, warnings and unknown keys.
struct TomlWalker<'a> {
    file: &'a str,
    settings: Settings,
    warnings: Vec<Warning>,
    unknown_keys: Vec<String>,
}

impl TomlWalker<'_> {
    fn visit_table(&mut self, section: &str, table: &Table) -> Result<(), ConfigError> {
        for (name, value) in table {
            let path = if section.is_empty() { name.clone() } else { format!("{section}.{name}") };
            self.visit_entry(path, value)?;
        }
        Ok(())
    }

    fn visit_entry(&mut self, path: String, value: &Value) -> Result<(), ConfigError> {
        if let Some(key) = KeyInfo::find(&path) {
            return self.read_setting(key, value);
        }
        match value {
            Value::Table(table) if is_section(&path) => self.visit_table(&path, table),
            _ if is_section(&path) => Err(self.invalid_value(&path, value, format!("a section, [{path}]"))),
            _ => {
                self.unknown_keys.push(path);
                Ok(())
            }
        }
    }

    fn read_setting(&mut self, key: &'static KeyInfo, value: &Value) -> Result<(), ConfigError> {
        let ambiguity = value.as_str().and_then(|text| key.kind.explain_ambiguity(text));
        let unexpanded = value
            .to_string()
            .contains("${")
            .then(|| format!("a file expands no variables; the environment sets this key by {}", key.variable()));
        let Some(setting) = key.kind.parse_toml_value(value).filter(|_| ambiguity.is_none()) else {
            let cause = ambiguity.map(String::from).or(unexpanded).or_else(|| value.as_str().and_then(lookalike_hint));
            let cause = cause.map_or_else(String::new, |reason| format!(" ({reason})"));
            return Err(self.invalid_value(key.path, value, format!("{}{cause}", key.kind)));
        };
        // Warn about an unexpanded `${VARIABLE}` only in names and labels. A path that begins with a variable has its
        // own warning, and split keys may contain any text.
        if let Some(reason) =
            unexpanded.filter(|_| matches!(key.kind, SettingType::Name | SettingType::Names | SettingType::Labels))
        {
            self.warnings.push(Warning::ambiguous(self.file, key.path, format!("{value} is used literally: {reason}")));
        }
        self.settings.set(key.path, setting, SettingOrigin::Explicit(self.file.to_owned()));
        Ok(())
    }

    fn invalid_value(&self, path: &str, value: &Value, valid: String) -> ConfigError {
        ConfigError::UnacceptableValue {
            file: self.file.to_owned(),
            key: path.to_owned(),
            value: value.to_string(),
            valid,
        }
    }
}

fn is_section(path: &str) -> bool {
    let inside = |key: &KeyInfo| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.'));
    KEYS.iter().any(inside)
}
