//! Loads a configuration from all its sources. Flags override environment variables, variables override the file, and
//! the file overrides the keys that are [derived from the host](super::host).

use std::{collections::BTreeMap, path::PathBuf};

use super::{
    error::{ConfigError, Warning},
    host::{self, StartupEnvironment},
    keys::{Config, Fallback, KEYS, KeyInfo},
    kind::{SettingType, SettingValue},
    overrides,
    settings::{SettingOrigin, Settings},
    variables::{self, CONTAINER_IMAGE_VARIABLE, VARIABLE_ALIASES},
};

/// The configuration file that is read if none is specified.
const DEFAULT_FILE: &str = "./cube.toml";
/// The configuration file that the container image falls back to.
const CONTAINER_CONFIG_FILE: &str = "/etc/cube.toml";

/// The sources of a node's configuration.
#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    /// The configuration file, if one was specified. Otherwise the default file is read, if it exists.
    pub file: Option<PathBuf>,
    /// The environment variables, by name.
    pub variables: BTreeMap<String, String>,
    /// The command-line flags that were given, each as flag name, key path and value.
    pub command_line_flags: Vec<(&'static str, &'static str, String)>,
}

/// A loaded configuration, with its warnings and the source of each value.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The validated configuration.
    pub config: Config,
    /// The warnings about ignored, ambiguous or overridden keys.
    pub warnings: Vec<Warning>,
    /// The configuration file that was read, if any.
    pub file: Option<PathBuf>,
    /// The value and source of every key, in the order in which the configuration reference lists the keys.
    pub values: Vec<SourcedValue>,
}

/// The value of a key, and its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourcedValue {
    /// The configuration key, including its section, such as `raft.tick-interval`.
    pub key: &'static str,
    /// The value as TOML, or a description if the value is determined at startup.
    pub value: String,
    /// A description of the value's source, or `None` for a default.
    pub source: Option<String>,
}

impl ConfigSources {
    /// Reads and merges all sources, and validates the resulting configuration.
    pub fn load(&self) -> Result<LoadedConfig, ConfigError> {
        let is_in_image = self.variables.get(CONTAINER_IMAGE_VARIABLE).is_some_and(|value| value == "true");
        let default_files =
            [DEFAULT_FILE].into_iter().chain(is_in_image.then_some(CONTAINER_CONFIG_FILE)).map(PathBuf::from);
        // A dangling symlink counts as present, since the user clearly meant that file to be read.
        let file = self.file.clone().or_else(|| default_files.into_iter().find(|path| path.symlink_metadata().is_ok()));
        let name = file.as_ref().map_or_else(|| "the configuration".into(), |path| path.display().to_string());
        let text = file.as_deref().map(super::read_file).transpose()?.unwrap_or_default();
        let (mut settings, mut warnings) = Settings::read(&text, &name)?;
        let file_settings = settings.clone();
        self.apply(&mut settings, &mut warnings)?;
        let has_node_keys = ["host", "peers", "dir-data"].iter().any(|key| settings.is_set(key));
        if file.is_none() && !is_in_image && !has_node_keys && !host::has_explicit_prophet_role(&settings) {
            return Err(ConfigError::Missing { file: DEFAULT_FILE.into() });
        }
        let has_warning_free_config_file = warnings.is_empty() && KEYS.iter().any(|key| file_settings.is_set(key.path));
        let facts = StartupEnvironment {
            has_no_config_file: file.is_none(),
            has_warning_free_config_file,
            is_in_container_image: is_in_image,
        };
        host::derive_settings_from_hosts(&mut settings, facts);
        let (mut config, mut warnings) = Config::from_settings(&settings, warnings, &name)?;
        warnings.extend(config.expand_paths(&name));
        warnings.extend(overrides::hidden_data_dir_warnings(&name, &file_settings, &self.variables, facts, &settings));
        warnings.extend(overrides::changed_identity_warnings(&name, file_settings, &settings));
        if self.file.is_none() && file.as_deref() == Some(CONTAINER_CONFIG_FILE.as_ref()) {
            // In a container, listen on all interfaces by default, because published ports are forwarded to the
            // container's own address and not to loopback. The container's configuration file cannot do this, since
            // only `--addr` sets the HTTP address.
            config.http_address.get_or_insert_with(|| format!("{}:8080", host::ALL_INTERFACES));
        }
        let values = KEYS.iter().map(|key| sourced_value(key, &settings)).collect();
        Ok(LoadedConfig { config, warnings, file, values })
    }

    fn apply(&self, settings: &mut Settings, warnings: &mut Vec<Warning>) -> Result<(), ConfigError> {
        for (short, key) in VARIABLE_ALIASES {
            let long = KeyInfo::find(key).expect("short variable name refers to an unknown key").variable();
            if let (Some(value), Some(other)) = (self.variables.get(short), self.variables.get(&long))
                && value != other
            {
                let valid = format!("the value of {long}, {other:?}; set only one");
                return Err(ConfigError::UnacceptableValue {
                    file: short.into(),
                    key: key.into(),
                    value: format!("{value:?}"),
                    valid,
                });
            }
        }
        for (name, text) in &self.variables {
            match variables::config_key_for_variable(name) {
                Some(key) => parse_and_set(settings, key, text, name, warnings)?,
                None => warnings.extend(variables::check_unknown_variable(name, text)?),
            }
        }
        for (flag, path, text) in &self.command_line_flags {
            parse_and_set(settings, KeyInfo::find(path).expect("flag refers to an unknown key"), text, flag, warnings)?;
        }
        Ok(())
    }
}

/// Parses `text` and assigns it to `key`. `source` is the name of the environment variable or flag that provided it.
fn parse_and_set(
    settings: &mut Settings,
    key: &'static KeyInfo,
    text: &str,
    source: &str,
    warnings: &mut Vec<Warning>,
) -> Result<(), ConfigError> {
    let invalid_value = |valid| ConfigError::UnacceptableValue {
        file: source.into(),
        key: key.path.into(),
        value: format!("{text:?}"),
        valid,
    };
    // Trim the value, because one from a file of environment variables with Windows line endings ends in a carriage
    // return.
    let text = text.trim();
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(invalid_value("text in UTF-8".into()));
    }
    if let Some(reason) = key.kind.explain_ambiguity(text) {
        return Err(invalid_value(format!("{} ({reason})", key.kind)));
    }
    let setting = key.kind.parse_text(text).ok_or_else(|| invalid_value(key.kind.describe_accepted_text()))?;
    // An empty peer list probably comes from an unset shell variable. Each node would then bootstrap its own cluster.
    if key.path == "peers" && setting == SettingValue::List(Vec::new()) {
        return Err(invalid_value("hosts with commas between them; leave it out for a single node".into()));
    }
    if key.kind == SettingType::Labels {
        for pair in text.split(',').filter(|pair| pair.trim_end().ends_with('=')) {
            let reason = format!("the label {:?} has no value", pair.trim().trim_end_matches('='));
            warnings.push(Warning::Ignored { file: source.into(), key: key.path.into(), why: reason });
        }
    }
    settings.set(key.path, setting, SettingOrigin::Explicit(source.into()));
    Ok(())
}

fn sourced_value(key: &'static KeyInfo, settings: &Settings) -> SourcedValue {
    let source = settings.origin(key.path).map(SettingOrigin::to_string);
    let value = match (key.default, &source) {
        (Fallback::AtStartup(words), None) => format!("({words})"),
        _ => key.kind.format_setting(&settings.get(key.path)),
    };
    SourcedValue { key: key.path, value, source }
}
