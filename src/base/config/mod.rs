//! The configuration of a node.
//!
//! A file is read in three steps: [`settings`] parses the TOML according to the list in [`keys`], [`build`] turns the
//! result into a [`Config`] with defaults, and [`check`] validates the constraints between keys. The node opens nothing
//! until all three steps have succeeded.
//!
//! - [`ConfigSources`] combines the file with environment variables and flags, which can also replace the file
//!   entirely.
//! - [`KEYS`] is the only place that defines defaults and ranges. Tests compare `tests/snapshots/configuration.md` and
//!   [`default_toml()`] with it.
//! - [`ClusterSettings`] apply to the whole cluster. A node's file only provides the values with which the node would
//!   bootstrap one.
//! - The legacy terms in key names (container, resource, etcd) are confined to this module.
//! - An unknown key or an invalid value is a [`ConfigError`]. A key without effect is a [`Warning`].

mod build;
mod check;
mod cluster;
mod declare;
mod default_toml;
mod error;
mod hints;
mod host;
mod keys;
mod kind;
mod memory;
mod overrides;
mod overruled;
mod security;
mod settings;
mod sources;
mod units;
mod variables;

use std::path::Path;

pub use cluster::{
    HEARTBEATS_PER_DOWN_TIME_MIN, SHARD_CAPACITY_BYTES_MAX, SHARD_CAPACITY_BYTES_MIN, SettingInfo, ZONE_LABEL, has_zone,
};
pub use default_toml::default_toml;
pub use error::{ConfigError, OverruledSetting, Warning, describe_toml_error};
pub use host::CONTAINER_DATA_DIR;
pub use keys::*;
pub use kind::SettingType;
pub use overrides::has_data;
use settings::{SettingOrigin, Settings};
pub use sources::{ConfigSources, LoadedConfig, SourcedValue};
pub use units::InvalidValue;
pub use units::{NotAUrl, host_port_from_url, parse_duration, parse_size, parse_user_duration};
pub use variables::{CONTAINER_IMAGE_VARIABLE, known_variable_names};

use crate::text;

impl Config {
    /// Parses a configuration. `file_name` is used in errors and warnings.
    pub fn parse(text: &str, file_name: &str) -> Result<(Self, Vec<Warning>), ConfigError> {
        let (mut settings, warnings) = Settings::read(text, file_name)?;
        host::derive_settings_from_hosts(&mut settings, host::StartupEnvironment::default());
        Self::from_settings(&settings, warnings, file_name)
    }

    /// Reads a configuration from a file, or from standard input if `path` is `-`.
    pub fn load(path: &Path) -> Result<(Self, Vec<Warning>), ConfigError> {
        let file = path.display().to_string();
        let (mut config, mut warnings) = Self::parse(&read_file(path)?, &file)?;
        warnings.extend(config.expand_paths(&file));
        Ok((config, warnings))
    }

    /// Builds and validates the configuration. An error reports the file, variable or flag that set the invalid value.
    fn from_settings(
        settings: &Settings,
        mut warnings: Vec<Warning>,
        file: &str,
    ) -> Result<(Self, Vec<Warning>), ConfigError> {
        let config = build::build_config(settings);
        if let Err(mut error) = config.validate(file) {
            if let ConfigError::UnacceptableValue { file, key, .. } = &mut error
                && let Some(SettingOrigin::Explicit(source)) = settings.origin(key)
            {
                file.clone_from(source);
            }
            return Err(error.with_related_warnings(&warnings));
        }
        warnings.extend(config.ignored_key_warnings(file));
        Ok((config, warnings))
    }

    /// Expands a leading `~` in all paths, and warns about paths that still begin with an unexpanded `~` or `$`.
    fn expand_paths(&mut self, file: &str) -> Vec<Warning> {
        let SecurityConfig { secret_path, ca_path, cert_path, key_path, .. } = &mut self.security;
        let keys = ["dir-data", "security.secret-path", "security.ca-path", "security.cert-path", "security.key-path"];
        let paths =
            [Some(&mut self.dir_data), secret_path.as_mut(), ca_path.as_mut(), cert_path.as_mut(), key_path.as_mut()];
        let warnings = keys.into_iter().zip(paths).filter_map(|(key, path)| {
            let path = path?;
            *path = text::expand_home(path);
            hints::unexpanded_path_hint(path).map(|reason| Warning::ambiguous(file, key, reason))
        });
        warnings.collect()
    }
}

fn read_file(path: &Path) -> Result<String, ConfigError> {
    let file = path.display().to_string();
    text::read(path).map_err(|source| match source.kind() {
        std::io::ErrorKind::NotFound => ConfigError::Missing { file },
        _ => ConfigError::Unreadable { file, source },
    })
}

impl Default for Config {
    /// Returns a configuration with all defaults. It does not pass [`Config::validate`]: a node must either be a
    /// Prophet member or know Prophet's address, and neither has a default.
    fn default() -> Self {
        build::build_config(&Settings::default())
    }
}
