//! The command-line flags that set configuration keys.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::Args;
use matrixkv_base::config::{ConfigSources, LoadedConfig, Warning};

use super::data_dir;

/// The flags that set configuration keys. The matching environment variables are not read by clap, so that
/// `config check` can report whether a value came from a flag or from a variable.
#[derive(Debug, Clone, Default, Args)]
pub struct ConfigFlags {
    /// The name or IP address at which others reach this node, on the ports 8080 to 8085 and 6379 [env: MATRIXKV_HOST]
    #[arg(long)]
    host: Option<String>,
    /// The hosts of Prophet's members, the same list on every node; a node that is not listed runs only a store [env:
    /// MATRIXKV_PEERS]
    #[arg(long, value_name = "HOST,...")]
    peers: Option<String>,
    /// The data folder [env: MATRIXKV_DATA]
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// The file from `matrixkv secret`, which gives this node TLS and the cluster an administrator [env:
    /// MATRIXKV_SECRET]
    #[arg(long, value_name = "FILE")]
    secret: Option<String>,
    /// Keep an upgrade unfinished until `ctl upgrade --finish`, so that it can still be rolled back [env:
    /// MATRIXKV_HOLD_UPGRADE]
    #[arg(long)]
    hold_upgrade: bool,
    /// If the cluster is new, serve no client until `ctl restore` is complete or `ctl open` is run [env:
    /// MATRIXKV_AWAIT_RESTORE]
    #[arg(long)]
    await_restore: bool,
}

impl ConfigFlags {
    /// Loads the configuration from these flags, the environment and `file`, and resolves the data directory.
    pub(super) fn load(&self, file: Option<PathBuf>) -> Result<LoadedConfig> {
        // Keep only the message. It already includes the error's source, which `{:#}` would print a second time.
        let mut loaded = self.sources(file).load().map_err(|error| anyhow!("{error}"))?;
        let chosen = data_dir::resolve_data_dir(&loaded.config.dir_data, super::is_in_container_image())?;
        let given = std::mem::replace(&mut loaded.config.dir_data, chosen.clone());
        if given != chosen && !given.as_os_str().is_empty() {
            let reason = format!("{given:?} is on no volume; this node keeps its data in {chosen:?}");
            loaded.warnings.push(Warning::Ignored {
                file: "the configuration".into(),
                key: "dir-data".into(),
                why: reason,
            });
        }
        Ok(loaded)
    }

    fn sources(&self, file: Option<PathBuf>) -> ConfigSources {
        let command_line_flags = [
            ("--host", "host", self.host.clone()),
            ("--peers", "peers", self.peers.clone()),
            ("--data", "dir-data", self.data.clone()),
            ("--secret", "security.secret-path", self.secret.clone()),
            ("--hold-upgrade", "hold-upgrade", self.hold_upgrade.then(|| "true".into())),
            ("--await-restore", "await-restore", self.await_restore.then(|| "true".into())),
        ];
        let command_line_flags =
            command_line_flags.into_iter().filter_map(|(flag, key, text)| Some((flag, key, text?))).collect();
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
        ConfigSources { file, variables, command_line_flags }
    }
}
