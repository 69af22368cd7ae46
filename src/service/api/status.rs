//! The health of a cluster, and that of one node.

use serde::{Deserialize, Serialize};

use matrixkv_base::wire::ProblemCode;

use super::ErrorCode;

/// The health of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Status {
    /// Whether there is no problem but notices.
    pub healthy: bool,
    /// The stores in use that answer.
    pub stores: usize,
    /// The stores that do not answer, without removed ones.
    pub stores_silent: usize,
    /// All shards.
    pub shards: usize,
    /// The shards with too few replicas in service to be read or written.
    pub shards_unavailable: usize,
    /// Other shards without a leader.
    pub shards_leaderless: usize,
    /// Other shards with fewer replicas in service than wanted.
    pub shards_short: usize,
    /// The replicas that each shard should have; zero if that is not known.
    pub replicas: usize,
    /// The problems, the most urgent first.
    pub problems: Vec<Problem>,
    /// The numbers of the stores that do not answer.
    #[serde(default)]
    pub silent_store_ids: Vec<u64>,
    /// The keys that get most requests of a busy shard, so that no split can spread them.
    #[serde(default)]
    pub hot_keys: Vec<HotKey>,
    /// The second since 1970 at which the last backup was completed. It is missing if Prophet names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<u64>,
    /// The latest second since 1970 that a continuous backup can restore. It is missing if Prophet names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_point: Option<u64>,
    /// The answer to the parameter `can-stop`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_stop: Option<CanStop>,
}

/// A key that gets most requests of a busy shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct HotKey {
    /// The key. Bytes that are not UTF-8 are shown as replacement characters.
    pub key: String,
    /// The key in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The number of its shard.
    pub shard: u64,
    /// Its requests in a second, estimated from samples.
    pub per_second: u64,
}

/// A problem of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Problem {
    /// Its kind, which keeps its meaning. Later releases may add codes.
    #[serde(default)]
    #[cfg_attr(test, schemars(extend("examples" = <matrixkv_base::wire::ProblemCode as strum::VariantNames>::VARIANTS)))]
    pub code: String,
    /// Its urgency.
    pub severity: Severity,
    /// The trouble, with its cause.
    pub what: String,
    /// Milliseconds since it began, if that is known.
    pub since_ms: Option<u64>,
    /// The work that the cluster does on it.
    pub under_way: String,
    /// The task of an administrator; empty if there is none.
    pub remedy: String,
}

impl Problem {
    /// Whether it has this code.
    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == <&str>::from(code)
    }
}

/// The urgency of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Some requests fail.
    Outage,
    /// Requests are served, but one more failure may stop some of them.
    Risk,
    /// Nothing is wrong, but an administrator may want to know it.
    Notice,
}

/// Whether a node may stop now.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CanStop {
    /// The node of the request.
    pub node: String,
    /// Whether all shards and Prophet keep a majority without it.
    pub yes: bool,
    /// The reasons against it.
    pub obstacles: Vec<String>,
}

/// The sign of life of a process.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Alive<'a> {
    /// The word `ok`.
    pub status: &'a str,
    /// Empty.
    pub error: &'a str,
}

/// Whether a node can serve requests.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Ready<'a> {
    /// Either `ready` or `not ready`.
    pub status: &'a str,
    /// The error of the first needed check that fails; empty if the node is ready.
    pub error: &'a str,
    /// The cause of the error, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
    /// The checks, if the request has the parameter `verbose`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checks: Option<Vec<Check<'a>>>,
}

/// A check of a node's readiness.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Check<'a> {
    /// The name of the check.
    pub name: &'a str,
    /// Whether it passes.
    pub ok: bool,
    /// Whether the node is not ready if this check fails.
    pub needed: bool,
    /// The reason why it fails; empty if it passes.
    pub error: &'a str,
}

/// The build of a node.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Version<'a> {
    /// The version of the program.
    pub version: &'a str,
    /// The version of the messages between nodes.
    pub wire: u8,
    /// The version of the files in the data folder.
    pub data_format: u64,
    /// The version of the cluster, as far as this node knows it; 0 before the node has registered.
    pub cluster_version: u16,
}
