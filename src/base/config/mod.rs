//! The configuration of a node.
//!
//! A file is read in three steps: [`settings`] parses the TOML by the list in [`keys`], [`build`] makes a [`Config`] of
//! it with the defaults, and [`check`] compares keys that must fit together. The node opens nothing before all three
//! have passed.
//!
//! - [`Sources`] adds variables and flags to the file, or stands in for it.
//! - [`KEYS`] is the only place with defaults and ranges. Tests compare `tests/snapshots/configuration.md` and
//!   [`default_toml()`] with it.
//! - [`ClusterSettings`] belong to the cluster. A node's file only has the values with which it would found one.
//! - Old words of existing files (container, resource, etcd) are known to this module alone.
//! - An unknown key or a bad value is a [`ConfigError`]. A key without effect is a [`Warning`].

mod build;
mod check;
mod cluster;
mod declare;
mod default_toml;
mod doubts;
mod error;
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

pub use cluster::{HEARTBEATS_IN_DOWN_TIME, SHARD_CAPACITY_MAX, SHARD_CAPACITY_MIN, SettingInfo, ZONE_LABEL, has_zone};
pub use default_toml::default_toml;
pub use error::{ConfigError, Overruled, Warning, toml_error};
pub use host::IMAGE_DATA;
pub use keys::*;
pub use kind::Kind;
pub use overrides::has_data;
pub use sources::{Loaded, SourcedValue, Sources};
pub use units::{NotAUrl, host_port, parse_duration, parse_size, read_duration};
pub use variables::{IN_IMAGE, variables};

use crate::text;
use settings::{Origin, Settings};

impl Config {
    /// Parses a configuration. `file_name` is for errors and warnings.
    pub fn parse(text: &str, file_name: &str) -> Result<(Self, Vec<Warning>), ConfigError> {
        let (mut settings, warnings) = Settings::read(text, file_name)?;
        host::imply(&mut settings, host::Start::default());
        Self::of(&settings, warnings, file_name)
    }

    /// Reads a configuration from a file, or from standard input where `path` is `-`.
    pub fn load(path: &Path) -> Result<(Self, Vec<Warning>), ConfigError> {
        let file = path.display().to_string();
        let (mut config, mut warnings) = Self::parse(&read_file(path)?, &file)?;
        warnings.extend(config.expand_paths(&file));
        Ok((config, warnings))
    }

    /// Builds and checks the configuration. An error names the source of the wrong value.
    fn of(settings: &Settings, mut warnings: Vec<Warning>, file: &str) -> Result<(Self, Vec<Warning>), ConfigError> {
        let config = build::build(settings);
        if let Err(mut error) = config.validate(file) {
            if let ConfigError::Value { file, key, .. } = &mut error
                && let Some(Origin::Given(source)) = settings.origin(key)
            {
                file.clone_from(source);
            }
            return Err(error.with_mistakes(&warnings));
        }
        warnings.extend(config.ignored(file));
        Ok((config, warnings))
    }

    /// Puts the home folder in place of `~`, and warns about paths that only look as if they were expanded.
    fn expand_paths(&mut self, file: &str) -> Vec<Warning> {
        let SecurityConfig { secret_path, ca_path, cert_path, key_path, .. } = &mut self.security;
        let keys = ["dir-data", "security.secret-path", "security.ca-path", "security.cert-path", "security.key-path"];
        let paths =
            [Some(&mut self.dir_data), secret_path.as_mut(), ca_path.as_mut(), cert_path.as_mut(), key_path.as_mut()];
        let doubts = keys.into_iter().zip(paths).filter_map(|(key, path)| {
            let path = path?;
            *path = text::expand_home(path);
            doubts::unexpanded(path).map(|why| Warning::ambiguous(file, key, why))
        });
        doubts.collect()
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
    /// All defaults. This does not pass [`Config::validate`]: a node must be a member of Prophet or know where Prophet
    /// is, and there is no default for that.
    fn default() -> Self {
        build::build(&Settings::default())
    }
}
