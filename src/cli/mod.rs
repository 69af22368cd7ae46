//! The command line: a node, a demo cluster, and commands for a cluster.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the command line is at the edge: its own clock, files and processes"
)]

pub mod cert;
pub mod config;
pub mod ctl;
pub mod demo;
mod hook;
pub mod inspect;
pub mod log;
mod memory;
mod out;
mod preflight;
mod run_as;
pub mod serve;
mod values;
mod volatile;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

/// A runtime with a thread for each core: more of them would only wake each other.
fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Runtime::new().expect("the system has threads")
}

/// A distributed, strongly consistent key-value store.
///
/// Without a command this runs one node. `matrixkv demo` runs a whole cluster on this machine.
#[derive(Debug, Parser)]
#[command(name = "matrixkv", version, args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// A command instead of running a node.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// How to run the node.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// How to run a node.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// HTTP address of this node
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8080")]
    pub addr: String,
    /// Configuration file
    #[arg(long, value_name = "FILE", default_value = "./cube.toml")]
    pub cfg: PathBuf,
    /// A shard splits once its keys and values exceed this size: 64MB unless the node that founds the cluster
    /// is told otherwise. In a cluster that is there, `ctl config set shard-capacity` changes it
    #[arg(long, value_name = "SIZE", value_parser = values::shard_capacity)]
    pub shard_capacity: Option<u64>,
    /// Log text, or one JSON object a line
    #[arg(long, env = "MATRIXKV_LOG_FORMAT", value_enum, default_value_t)]
    pub log_format: log::Format,
    /// For chaos runs: any process that connects here may cut this node's connections; a loopback address only
    #[arg(long, value_name = "HOST:PORT")]
    pub fault_hook: Option<std::net::SocketAddr>,
    /// Stop when the process that started this one is gone, however it went
    #[arg(long, hide = true)]
    pub die_with_parent: bool,
}

/// The other commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a cluster of four nodes on this machine, each a process of its own, and say what to try
    Demo(demo::DemoArgs),
    /// Ask a cluster, or fill it
    Ctl(ctl::CtlArgs),
    /// Say what a stopped node's data folder holds, and whether it adds up
    Inspect(inspect::InspectArgs),
    /// Make certificates, with which all ports speak TLS
    Cert(cert::CertArgs),
    /// Print a script that completes commands in a shell, as in `matrixkv completions bash`
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Check a configuration file, or print one
    Config {
        /// Which of the two.
        #[command(subcommand)]
        command: ConfigCommand,
    },
}

/// Commands for configuration files.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Say whether a node would start with FILE, and what in it has no effect
    Check {
        /// The file.
        file: PathBuf,
    },
    /// Print a configuration for one node, every key with its default
    Default,
}
