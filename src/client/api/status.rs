//! The JSON types for the health of a cluster and of a single node.

use matrixkv_base::wire::ProblemCode;
use serde::{Deserialize, Serialize};

use super::ErrorCode;

/// The health of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Status {
    /// Whether the cluster has no problems, apart from those with the severity `notice`.
    pub healthy: bool,
    /// The number of stores that are in use and respond.
    pub stores: usize,
    /// The number of stores that do not respond, excluding removed ones.
    pub stores_silent: usize,
    /// The total number of shards.
    pub shards: usize,
    /// The number of shards with too few replicas in service to be read or written.
    pub shards_unavailable: usize,
    /// The number of shards that have enough replicas in service but no leader.
    pub shards_leaderless: usize,
    /// The number of shards with fewer replicas in service than wanted, excluding unavailable and leaderless ones.
    pub shards_short: usize,
    /// The number of replicas that each shard should have; zero if that is not known.
    pub replicas: usize,
    /// The problems, the most urgent first.
    pub problems: Vec<Problem>,
    /// The ids of the stores that do not respond.
    #[serde(default)]
    pub silent_store_ids: Vec<u64>,
    /// The keys that receive most of a busy shard's requests, so that no split can spread the load.
    #[serde(default)]
    pub hot_keys: Vec<HotKey>,
    /// The Unix time in seconds at which the last backup completed. The field is absent if Prophet reports none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<u64>,
    /// The latest Unix time in seconds to which a continuous backup can restore. The field is absent if Prophet reports
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_point: Option<u64>,
    /// Whether the node in the parameter `can-stop` may stop now. The field is absent without that parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_stop: Option<CanStop>,
}

/// A key that receives most of a busy shard's requests.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct HotKey {
    /// The key. Bytes that are not UTF-8 are shown as replacement characters.
    pub key: String,
    /// The key in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The id of the key's shard.
    pub shard: u64,
    /// The key's requests per second, estimated from samples.
    pub per_second: u64,
}

/// A problem of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub struct Problem {
    /// A stable code for the kind of problem. Later releases may add codes.
    #[serde(default)]
    #[cfg_attr(test, schemars(extend("examples" = <matrixkv_base::wire::ProblemCode as strum::VariantNames>::VARIANTS)))]
    pub code: String,
    /// The severity of the problem.
    pub severity: Severity,
    /// A description of the problem and its cause.
    pub what: String,
    /// Milliseconds since the problem began, if that is known.
    pub since_ms: Option<u64>,
    /// What the cluster is already doing about the problem.
    pub under_way: String,
    /// What an administrator should do; empty if no action is needed.
    pub remedy: String,
}

impl Problem {
    /// Returns whether the problem has this code.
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

/// Whether it is safe to stop a node now.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CanStop {
    /// The name of the node that the request asked about.
    pub node: String,
    /// Whether all shards and Prophet keep a majority without the node.
    pub yes: bool,
    /// The reasons why the node must not stop.
    pub obstacles: Vec<String>,
}

/// The response to a liveness check.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Alive<'a> {
    /// The word `ok`.
    pub status: &'a str,
    /// The error message, which is empty on success.
    pub error: &'a str,
}

/// Whether a node can serve requests.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Ready<'a> {
    /// Either `ready` or `not ready`.
    pub status: &'a str,
    /// The error of the first required check that fails; empty if the node is ready.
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
    /// Whether the check passes.
    pub ok: bool,
    /// Whether the check must pass for the node to be ready.
    pub needed: bool,
    /// The reason why the check fails; empty if it passes.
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
    /// The format version of the files in the data directory.
    pub data_format: u64,
    /// The version of the cluster, as far as this node knows it; 0 before the node has registered.
    pub cluster_version: u16,
}
