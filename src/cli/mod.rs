//! The command-line interface: runs a node, a demo cluster, or a command against a cluster.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the command line is at the edge: its own clock, files and processes"
)]

/// Shadows the standard macro in this module and its submodules, to escape control characters. A message may quote a
/// key, a file or a node's response, and a terminal must not interpret those.
macro_rules! eprintln {
    ($($message:tt)+) => { std::eprintln!("{}", matrixkv_base::text::printable_lines(&format!($($message)+))) };
}

pub mod cert;
pub mod config;
mod config_flags;
mod data_dir;
pub mod demo;
pub mod inspect;
pub mod log;
mod own_address;
mod own_node;
mod preflight;
#[cfg(test)]
mod reference;
mod run_as;
mod security;
pub mod serve;
pub mod take_back;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use matrixkv_base::config::LoadedConfig;
use matrixkv_ctl::{self as ctl, is_in_container_image, memory, out, runtime, values, volatile};

pub use self::config_flags::ConfigFlags;

/// A distributed, strongly consistent key-value store.
///
/// Without a command, this runs one node. Each configuration key can also be set with an environment variable, such as
/// MATRIXKV_LIMITS_MEMORY_MAX. `matrixkv demo` runs a whole cluster on this machine.
#[derive(Debug, Parser)]
#[command(name = "matrixkv", version = env!("MATRIXKV_VERSION"), args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// The command to run. Without one, the program runs a node.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// How to run the node.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The command-line options for running a node.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// HTTP address of this node [default: port 8080 of --host, or of 127.0.0.1]
    #[arg(long, value_name = "HOST:PORT")]
    pub addr: Option<String>,
    /// Configuration file [default: ./cube.toml, if it is there]
    #[arg(long, value_name = "FILE")]
    pub cfg: Option<PathBuf>,
    /// The flags that set configuration keys without a configuration file.
    #[command(flatten)]
    pub keys: ConfigFlags,
    /// Size at which a shard splits, by default 64MB. It applies only when this node founds a cluster; change it later
    /// with `ctl config set shard-capacity`
    #[arg(long, env = "MATRIXKV_SHARD_CAPACITY", value_name = "SIZE", value_parser = values::parse_shard_capacity)]
    pub shard_capacity: Option<u64>,
    /// Log text, or one JSON object a line
    #[arg(long, env = "MATRIXKV_LOG_FORMAT", value_enum, default_value_t)]
    pub log_format: log::LogFormat,
    /// Shut down when the parent process exits, even if it was killed
    #[arg(long, hide = true)]
    pub die_with_parent: bool,
}

impl NodeArgs {
    /// Loads the node's configuration, and returns it with the address of the HTTP API.
    fn load(&self) -> Result<(LoadedConfig, String)> {
        let loaded = self.keys.load(self.cfg.clone())?;
        let address = self.addr.clone().or_else(|| loaded.config.http_address.clone());
        Ok((loaded, address.unwrap_or_else(|| format!("127.0.0.1:{}", values::DEFAULT_HTTP_PORT))))
    }
}

/// Points `ctl` at the node in the same container, using that node's secret or certificate. Applies only inside the
/// MatrixKV image, and only if no `--node` is given.
pub fn default_to_local_node(args: &mut ctl::CtlArgs) {
    if !args.node.is_empty() || !is_in_container_image() {
        return;
    }
    let lines = own_node::command_lines().into_iter().filter_map(|line| Cli::try_parse_from(line).ok());
    // Skip a node that read its configuration from standard input, which this process cannot access.
    let mut nodes = lines.filter(|cli| cli.command.is_none() && cli.node.cfg.as_deref() != Some("-".as_ref()));
    let Some(Ok((loaded, bound))) = nodes.next().map(|cli| cli.node.load()) else { return };
    let Some(own) = own_node::LocalNode::new(&loaded.config, &bound) else { return };
    args.node = vec![own.address];
    if args.secret.is_some() || args.ca.is_some() || args.cert.is_some() {
        return;
    }
    args.secret = loaded.config.security.secret_path;
    if let Some(tls) = own.tls {
        (args.ca, (args.cert, args.private_key)) = (Some(tls.ca), tls.own.unzip());
    }
}

/// The subcommands of `matrixkv`. Without one, the program runs a node.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a demo cluster of four nodes on this machine, and print commands to try
    Demo(demo::DemoArgs),
    /// Read and write keys, and administer a running cluster
    Ctl(ctl::CtlArgs),
    /// Show and check the contents of a stopped node's data folder
    Inspect(inspect::InspectArgs),
    /// Put back the files that a stopped node has set aside as damaged, if they are intact after all
    TakeBack(take_back::TakeBackFilesArgs),
    /// Write the one file that secures a cluster with TLS and a first administrator
    Secret {
        /// The path of the secret file to create
        file: PathBuf,
    },
    /// Create a CA, and certificates for nodes and clients
    Cert(cert::CertArgs),
    /// Print a script that completes commands in a shell, as in `matrixkv completions bash`
    Completions {
        /// The shell to print the script for
        shell: clap_complete::Shell,
    },
    /// Check a configuration file, or print one
    Config {
        /// Whether to check or to print a configuration file.
        #[command(subcommand)]
        command: ConfigCommand,
    },
}

/// Commands for configuration files.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check whether a node would start with FILE, these flags and the environment, and show where each value comes
    /// from
    Check {
        /// The configuration file to check. Defaults to the file that a node would read, if there is one
        file: Option<PathBuf>,
        /// The flags of the node.
        #[command(flatten)]
        keys: ConfigFlags,
        /// List every key with its value and its source, also the defaults
        #[arg(long)]
        all: bool,
    },
    /// Print a configuration for one node, every key with its default
    Default,
}
