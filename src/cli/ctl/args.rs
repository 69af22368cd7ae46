//! The command line of `ctl`.

use std::path::PathBuf;

use clap::{Args, Command, Subcommand, ValueEnum};

use super::{backup::BackupArgs, etcd::EtcdCommand, help, keys::KeyCommand, restore::RestoreArgs, user::UserCommand};
use crate::cli::values;

/// The options of `ctl`.
#[derive(Debug, Args)]
#[command(help_template = help::template(&CtlCommand::augment_subcommands(Command::new("ctl"))))]
#[command(after_help = "Exit codes: 0 done, 1 not done or different, 2 usage, 3 the outcome of a write is unknown, \
                        4 there is no such key, shard, store or member, 5 the cluster is not healthy, 6 no node can be \
                        reached, 7 a lock was lost.")]
pub struct CtlArgs {
    /// HTTP addresses or URLs of nodes, with commas; the first that can be reached is asked. Without it, the node on
    /// this machine or in this container
    #[arg(long, global = true, env = "MATRIXKV_NODES", value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub node: Vec<String>,
    /// Certificate of the cluster's authority, in PEM, for nodes that speak TLS
    #[arg(long, global = true, env = "MATRIXKV_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Certificate of this client, if the nodes want one
    #[arg(long, global = true, env = "MATRIXKV_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key of this certificate
    #[arg(long = "key", global = true, env = "MATRIXKV_KEY", value_name = "FILE")]
    pub private_key: Option<PathBuf>,
    /// Token of a user, once the cluster has users; file:PATH reads it from a file
    #[arg(long, global = true, env = "MATRIXKV_TOKEN", hide_env_values = true, allow_hyphen_values = true)]
    pub token: Option<String>,
    /// Print text, or one JSON object for each line
    #[arg(short, long, global = true, value_enum, default_value_t)]
    pub output: Output,
    /// The command.
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// The format of a command's output.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Tables and sentences.
    #[default]
    Text,
    /// JSON.
    Json,
}

/// The commands. A STORE is the name of its node or the number of the store.
#[derive(Debug, Subcommand)]
pub enum CtlCommand {
    /// [`Self::Diagnose`] without its option, for programs that call [`super::ctl`].
    #[command(skip)]
    Status,
    /// Say whether the cluster is healthy; if not, what is wrong and what to do. Exit code 5 if it is not
    #[command(name = "status")]
    Diagnose {
        /// Say instead whether this node may stop now, and all shards and Prophet keep a majority. Exit code 5 if not
        #[arg(long, value_name = "NODE")]
        can_stop: Option<String>,
    },
    /// Show the shard that holds KEY, and the nodes with its replicas
    Where {
        /// The key.
        key: String,
    },
    /// The commands for keys.
    #[command(flatten)]
    Keys(KeyCommand),
    /// [`KeyCommand::Set`] without options, for programs that call [`super::ctl`].
    #[command(skip)]
    Set {
        /// The key.
        key: String,
        /// Its value.
        value: String,
    },
    /// [`KeyCommand::Get`], likewise.
    #[command(skip)]
    Get {
        /// The key.
        key: String,
    },
    /// [`KeyCommand::Delete`], likewise.
    #[command(skip)]
    Delete {
        /// The key.
        key: String,
    },
    /// Show the shards, their replicas and leaders
    Shards {
        /// Only those with a replica on the asked node
        #[arg(long)]
        local: bool,
    },
    /// Show one shard; with --explain, why it is as it is and why it is not being moved
    Shard {
        /// Its number.
        id: u64,
        /// Say why
        #[arg(long)]
        explain: bool,
    },
    /// [`KeyCommand::Scan`] without a prefix, for programs that call [`super::ctl`].
    #[command(skip)]
    Scan {
        /// The first key; from the beginning if it is empty.
        start: String,
        /// The first key beyond; to the end if it is empty.
        end: String,
        /// Keys at the most.
        limit: u64,
    },
    /// Split the shard that holds KEY, so that KEY is the first one of the right part. Prophet never merges these two
    Split {
        /// The key.
        key: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Merge the small shard that begins at KEY into the one before it, also where `split` has made this boundary
    Merge {
        /// The first key of the shard.
        key: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Let the replica on STORE lead SHARD
    TransferLeader {
        /// The shard.
        shard: u64,
        /// The store.
        store: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Give SHARD a replica on STORE. Prophet takes one away again where there are too many
    AddReplica {
        /// The shard.
        shard: u64,
        /// The store.
        store: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Take SHARD's replica on STORE away. Prophet makes another one where there are too few
    RemoveReplica {
        /// The shard.
        shard: u64,
        /// The store.
        store: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Empty STORE and give it nothing new
    Drain {
        /// The store.
        store: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Use STORE again
    Undrain {
        /// The store.
        store: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Take STORE out of the cluster for good; it must be empty
    RemoveStore {
        /// The store.
        store: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Give up the STOREs of nodes whose disks are lost for good, so that their shards go on without them. Says first
    /// what is lost
    Recover {
        /// The stores.
        #[arg(required = true)]
        stores: Vec<String>,
        /// Do it
        #[arg(long)]
        yes: bool,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Wait until the cluster is healthy, every shard has its voters, shards and leaders are even, and nothing moves
    Settled {
        /// Voters of each shard; 0 for the cluster's max-replicas, or fewer with fewer stores, but at least three
        #[arg(long, default_value_t = 0)]
        replicas: u64,
        /// Stores in use, if it matters how many
        #[arg(long)]
        stores: Option<u64>,
        /// How far from even a store's share may be, in percent
        #[arg(long, default_value_t = 20.0)]
        even: f64,
        /// Seconds during which nothing may move
        #[arg(long, default_value_t = 10)]
        calm: u64,
        /// Seconds within which that calm must begin
        #[arg(long, default_value_t = 600)]
        wait: u64,
    },
    /// Write and read random keys, and say how long that takes, also while shards are split. Leaves its keys behind.
    /// With `-o json` each line has a `kind`. The kinds `reads`, `writes`, `writes-around-splits` and `other-writes` have
    /// a `count`, and unless that is 0 `p50-ms`, `p99-ms`, `p999-ms` and `max-ms`. The `summary` has `clients`, `keys`,
    /// `value-bytes`, `requests-per-second`, `seconds`, `retries`, `shards-before`, `shards-after` and `splits`
    Bench {
        /// Clients, each with one request under way
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=4096))]
        clients: u64,
        /// Different keys, all of them new ones of the bench's own
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
        keys: u64,
        /// Bytes of a value
        #[arg(long, default_value_t = 1000, value_parser = values::size)]
        value_bytes: u64,
        /// Seconds to go on
        #[arg(long, default_value_t = 30, value_parser = values::seconds)]
        seconds: u64,
        /// Requests a second of all clients; without it they ask as fast as they can
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        rate: Option<u64>,
        /// Of a hundred requests so many are reads
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=100))]
        reads: u64,
    },
    /// Show the settings of the cluster, or change one
    Config {
        /// The command.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Show what Prophet is doing, what it did lately, and why
    Operators,
    /// Show the recent events of all nodes, the oldest first. They are starts and silences of nodes, elections,
    /// repairs, moves, Prophet's decisions such as on slow nodes, and commands
    Timeline,
    /// Show the stores as Prophet knows them
    Stores,
    /// The busiest users, addresses and keys, and the latest slow requests. A terminal shows them anew until Ctrl-C
    Top {
        /// Print them once, as into a pipe
        #[arg(long)]
        once: bool,
    },
    /// Show the versions of the cluster and its nodes, and whether an upgrade is held open (`hold-upgrade`)
    Upgrade {
        /// Make a held upgrade final, and wait for that. No node can be rolled back afterwards
        #[arg(long)]
        finish: bool,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
    /// Users and their tokens
    User {
        /// The command.
        #[command(subcommand)]
        command: UserCommand,
    },
    /// The keyspaces of etcd's API
    Etcd {
        /// The command.
        #[command(subcommand)]
        command: EtcdCommand,
    },
    /// Show Prophet's members and leader, or take one out
    Prophet {
        /// The command.
        #[command(subcommand)]
        change: Option<ProphetChange>,
    },
    /// Whether the node lives (or, with --ready, can serve)
    #[command(name = "health")]
    Probe {
        /// Ask whether it can serve
        #[arg(long)]
        ready: bool,
        /// After each start, it is not ready until its peers reach it and no shard lacks a replica because of it
        #[arg(long, requires = "ready")]
        strict: bool,
    },
    /// [`Self::Probe`] without `strict`, for programs that call [`super::ctl`].
    #[command(skip)]
    Health {
        /// Whether it asks for readiness.
        ready: bool,
    },
    /// [`KeyCommand::Load`] without a format, for programs that call [`super::ctl`].
    #[command(skip)]
    Load {
        /// The file.
        file: PathBuf,
        /// Requests at once.
        in_flight: u64,
        /// Seconds after which a key is given up.
        give_up: u64,
    },
    /// [`Self::BackupWith`] without its later options, for programs that call [`super::ctl`].
    #[command(skip)]
    Backup {
        /// The folder.
        dir: PathBuf,
        /// Megabytes a second at the most.
        rate: Option<u64>,
    },
    /// Likewise, with one more of them.
    #[command(skip)]
    Save {
        /// The folder.
        dir: PathBuf,
        /// Megabytes a second at the most.
        rate: Option<u64>,
        /// Whether each shard has a moment of its own.
        per_shard: bool,
    },
    /// [`Self::RestoreWith`] for all keys of one folder, likewise.
    #[command(skip)]
    Restore {
        /// The folder.
        dir: PathBuf,
        /// Whether the cluster may have keys.
        overwrite: bool,
        /// Requests at once.
        in_flight: u64,
        /// Seconds after which a key is given up.
        give_up: u64,
    },
    /// Copy all keys with their TTLs, the users and the settings into the folder DIR, all keys as of one moment.
    /// If DIR has the beginning of a backup of this cluster, go on with it, or begin again if its moment is over
    #[command(name = "backup")]
    BackupWith(BackupArgs),
    /// Write the users, settings and keys of a backup in DIR into an empty cluster, through all given nodes. With
    /// --prefix, --start or --end, bring only those keys back into a cluster that is in use
    #[command(name = "restore")]
    RestoreWith(RestoreArgs),
    /// [`KeyCommand::Verify`] without a format, for programs that call [`super::ctl`].
    #[command(skip)]
    Verify {
        /// The file.
        file: PathBuf,
        /// Requests at once.
        in_flight: u64,
        /// Seconds after which a key is given up.
        give_up: u64,
    },
}

/// Commands for the settings of the cluster.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show every setting, its value and what it means
    Show,
    /// Change the setting KEY, for all nodes and at once
    Set {
        /// Its name, as `config show` prints it
        key: String,
        /// Its value, as in a configuration file; the quotes around a duration or a size may be left out
        value: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
}

/// Commands that change Prophet's members.
#[derive(Debug, Subcommand)]
pub enum ProphetChange {
    /// Take MEMBER out for good. Refused where Prophet would lose its quorum; a leader hands over first
    Remove {
        /// Its name or its number.
        member: String,
        /// The time limit.
        #[command(flatten)]
        wait: Wait,
    },
}

/// The time limit of a command.
#[derive(Clone, Copy, Debug, Args)]
pub struct Wait {
    /// Seconds to wait until it is so
    #[arg(long = "wait", default_value_t = 300, value_parser = values::seconds)]
    pub seconds: u64,
}
