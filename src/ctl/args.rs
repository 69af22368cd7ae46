//! The command-line arguments of `ctl`. The doc comments in this file are the help text.

use std::path::PathBuf;

use clap::{Args, Command, Subcommand, ValueEnum};

use super::{
    backup::BackupArgs, etcd::EtcdCommand, help, keys::KeyCommand, restore_args::RestoreArgs, user::UserCommand,
};
use crate::values;

/// The `--help` heading that separates the global options from those of a single command.
const GLOBAL_HEADING: &str = "Options of all commands";

/// The options of `ctl`.
#[derive(Debug, Args)]
#[command(help_template = help::template(&CtlCommand::augment_subcommands(Command::new("ctl"))))]
#[command(after_help = "Exit codes: 0 done, 1 not done or different, 2 usage, 3 the outcome of a write is unknown, \
                        4 there is no such key, shard, store or member, 5 the cluster is not healthy, 6 no node can be \
                        reached, 7 a lock was lost.")]
pub struct CtlArgs {
    /// Comma-separated HTTP addresses or URLs of nodes; the first reachable one is used. The default is the node on
    /// this machine or in this container
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "MATRIXKV_NODES", hide_env_values = true, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub node: Vec<String>,
    /// The cluster's secret, which stands for --ca, --cert, --key and the first administrator's --token
    // clap copies a global option to the top level, where the node's flag has the id `secret`.
    #[arg(id = "ctl_secret", long = "secret", global = true, help_heading = GLOBAL_HEADING, env = "MATRIXKV_SECRET", value_name = "FILE")]
    pub secret: Option<PathBuf>,
    /// CA certificate of the cluster, in PEM, if the nodes use TLS
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "MATRIXKV_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Client certificate, if the nodes require one
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "MATRIXKV_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key of this certificate
    #[arg(long = "key", global = true, help_heading = GLOBAL_HEADING, env = "MATRIXKV_KEY", value_name = "FILE")]
    pub private_key: Option<PathBuf>,
    /// Token of a user, once the cluster has users; file:PATH reads it from a file
    #[arg(long, global = true, help_heading = GLOBAL_HEADING, env = "MATRIXKV_TOKEN", hide_env_values = true, allow_hyphen_values = true)]
    pub token: Option<String>,
    /// Print text, or one JSON object for each line
    #[arg(short, long, global = true, help_heading = GLOBAL_HEADING, value_enum, default_value_t)]
    pub output: OutputFormat,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// The format of a command's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text and tables.
    #[default]
    Text,
    /// JSON.
    Json,
}

/// The commands. A STORE is the name of its node or the number of the store.
#[derive(Debug, Subcommand)]
pub enum CtlCommand {
    /// Show whether the cluster is healthy, and how to fix each problem. Exit code 5 if it is not healthy
    Status {
        /// Instead of showing the health, check whether all shards and Prophet keep a majority if NODE stops now. Exit
        /// code 5 if not
        #[arg(long, value_name = "NODE")]
        can_stop: Option<String>,
    },
    /// Show the shard that holds KEY, and the nodes with its replicas
    Where {
        /// The key to locate. It need not exist
        key: String,
    },
    /// The commands for keys.
    #[command(flatten)]
    Keys(KeyCommand),
    /// Show the shards, their replicas and leaders
    Shards {
        /// Show only the shards with a replica on the contacted node
        #[arg(long)]
        local: bool,
    },
    /// Show one shard, and optionally explain its placement
    Shard {
        /// The id of the shard.
        id: u64,
        /// Explain why its replicas are where they are, and why none is being moved
        #[arg(long)]
        explain: bool,
    },
    /// Split a shard, so that KEY is the first key of the new shard. Prophet never merges these two by itself
    Split {
        /// The first key of the new shard
        key: String,
        /// How long to wait for the split to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Merge the small shard that begins at KEY into the preceding shard. This also undoes a `split`
    Merge {
        /// The first key of the shard to merge.
        key: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Transfer the leadership of SHARD to its replica on STORE
    TransferLeader {
        /// The id of the shard.
        shard: u64,
        /// The store, given by its node name or its number.
        store: String,
        /// How long to wait for the transfer to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Add a replica of SHARD on STORE. If the shard then has too many, Prophet removes one
    AddReplica {
        /// The id of the shard.
        shard: u64,
        /// The store, by node name or store id.
        store: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove the replica of SHARD from STORE. If the shard then has too few, Prophet adds one
    RemoveReplica {
        /// The id of the shard.
        shard: u64,
        /// The name of the store's node, or the number of the store.
        store: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move all replicas off STORE, and place no new ones there
    Drain {
        /// The name of the store's node, or the number of the store.
        store: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Let a drained STORE receive replicas again
    Undrain {
        /// The store's ID, or the name of its node
        store: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove an empty STORE from the cluster permanently
    RemoveStore {
        /// The store's id, or the name of its node
        store: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Recover shards that have lost their majority, by giving up the lost STORES. This can lose acknowledged writes.
    /// Without --yes it only shows what would be lost
    Recover {
        /// The lost stores, each by name or number.
        #[arg(required = true)]
        stores: Vec<String>,
        /// Recover the shards, instead of only showing what would be lost
        #[arg(long)]
        yes: bool,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Wait until every shard is served after a restore from volume snapshots, and fail if keys would be lost. Run this
    /// after starting all nodes with `restored = NAME`. To restore a backup, see `restore`
    Restored {
        /// Permanently give up STORE (a node name or store ID), because there is no snapshot of its volume
        #[arg(long, value_name = "STORE")]
        without: Vec<String>,
        /// Continue even if key ranges would lose writes or start empty. Without this flag, the command lists them and
        /// fails
        #[arg(long)]
        accept_loss: bool,
        /// How long to wait for the restore to finish.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Wait until the cluster is healthy, fully replicated and balanced, and no replica is moving
    Settled {
        /// Voting replicas that each shard must have. 0 means max-replicas, capped at the number of stores or at three,
        /// whichever is greater
        #[arg(long, default_value_t = 0)]
        replicas: u64,
        /// Also wait until this many stores are in use
        #[arg(long)]
        stores: Option<u64>,
        /// How far a store's replica and leader counts may deviate from those of stores with similar disks, in percent
        #[arg(long, default_value_t = 20.0)]
        even: f64,
        /// Seconds that must pass without a move of a replica or leader, or a merge, before the cluster counts as
        /// settled
        #[arg(long, default_value_t = 10, value_parser = values::parse_seconds)]
        calm: u64,
        /// Seconds to wait for the quiet period of --calm to begin
        #[arg(long, default_value_t = 600, value_parser = values::parse_seconds)]
        wait: u64,
    },
    /// Write and read random keys, and say how long that takes, also while shards are split. Leaves its keys behind.
    /// With `-o json` each line has a `kind`. The kinds `reads`, `writes`, `writes-around-splits` and `other-writes`
    /// have a `count`, and unless that is 0 `p50-ms`, `p99-ms`, `p999-ms` and `max-ms`. The `summary` has `clients`,
    /// `keys`, `value-bytes`, `requests-per-second`, `seconds`, `retries`, `shards-before`, `shards-after` and `splits`
    Bench {
        /// Number of concurrent clients, each with one request in flight
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=4096))]
        clients: u64,
        /// Number of keys. The benchmark creates its own, and touches no others
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
        keys: u64,
        /// Size of each value, in bytes
        #[arg(long, default_value_t = 1000, value_parser = values::parse_byte_size)]
        value_bytes: u64,
        /// Duration of the benchmark, in seconds
        #[arg(long, default_value_t = 30, value_parser = values::parse_seconds)]
        seconds: u64,
        /// Total requests per second. Without it, the clients send as fast as they can
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        rate: Option<u64>,
        /// Percentage of requests that are reads
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=100))]
        reads: u64,
    },
    /// Show the settings of the cluster, or change one
    Config {
        /// Whether to show or to change the settings.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Show what Prophet is doing, what it did lately, and why
    Operators,
    /// Show the recent events of all nodes, oldest first. These include outages, starts and failures of nodes,
    /// elections, splits, repairs, moves and administrators' commands
    Timeline,
    /// List the stores and their states
    Stores,
    /// Show the busiest users, addresses and keys, and the latest slow requests. In a terminal, the display refreshes
    /// until Ctrl-C
    Top {
        /// Print once and exit
        #[arg(long)]
        once: bool,
    },
    /// Show the versions of the cluster and its nodes, and whether `hold-upgrade` is keeping an upgrade reversible
    Upgrade {
        /// Finish an upgrade that `hold-upgrade` holds open, and wait until it is final. No node can be rolled back
        /// afterwards
        #[arg(long)]
        finish: bool,
        /// How long `--finish` waits for the upgrade to become final.
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Users and their tokens
    User {
        /// The operation on users.
        #[command(subcommand)]
        command: UserCommand,
    },
    /// Manage the keyspaces that are served through the etcd API
    Etcd {
        /// The operation to perform on etcd keyspaces.
        #[command(subcommand)]
        command: EtcdCommand,
    },
    /// Show the members and the leader of Prophet, or remove a member
    Prophet {
        /// The change to make to Prophet's members. Without one, they are only shown.
        #[command(subcommand)]
        change: Option<ProphetMemberCommand>,
    },
    /// Check whether a node is alive, or with --ready whether it can serve
    Health {
        /// Check whether the node can serve requests
        #[arg(long)]
        ready: bool,
        /// Also require that the node has rejoined since its start: its peers reach it, and its replicas have caught up
        #[arg(long, requires = "ready")]
        strict: bool,
    },
    /// Write a consistent backup of all keys, TTLs, users and settings into the folder DIR. If DIR has an interrupted
    /// backup of this cluster, resume it, or start over if its snapshot has expired
    Backup(BackupArgs),
    /// List the backups under DIR, with their times, and the periods that `restore --at` can bring back. This needs no
    /// cluster
    Backups {
        /// The folder or the s3://BUCKET/PATH that `backup --keep` or `backup --follow` was given
        dir: PathBuf,
    },
    /// Restore the users, settings and keys of the backup in DIR into an empty cluster. With --prefix, --start or
    /// --end, restore only those keys, into a cluster that may be in use
    Restore(RestoreArgs),
    /// Open a cluster that was started with `await-restore` to its clients, without a complete restore. It cannot be
    /// closed again
    Open,
}

/// Commands for the settings of the cluster.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show every setting, its value and what it means
    Show,
    /// Change the setting KEY, for all nodes and at once
    Set {
        /// The name of the setting, as `config show` prints it
        key: String,
        /// Its value, as in a configuration file; the quotes around a duration or a size may be left out
        value: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// Commands that change Prophet's members.
#[derive(Debug, Subcommand)]
pub enum ProphetMemberCommand {
    /// Remove MEMBER permanently. This is refused if Prophet would lose its quorum. A leader transfers its leadership
    /// first
    Remove {
        /// The name or id of the Prophet member.
        member: String,
        /// How long to wait for the change to take effect.
        #[command(flatten)]
        wait: WaitArgs,
    },
}

/// The time limit of a command.
#[derive(Clone, Copy, Debug, Args)]
pub struct WaitArgs {
    /// Seconds to wait for the change to take effect
    #[arg(long = "wait", default_value_t = 300, value_parser = values::parse_seconds)]
    pub seconds: u64,
}
