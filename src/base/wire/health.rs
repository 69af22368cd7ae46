//! The health of a cluster in words for administrators, and Prophet's part in judging it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{MemberInfo, StoreInfo};
use crate::{
    config::ClusterSettings,
    types::{ReplicaId, ShardId, ShardRoute},
};

/// The urgency of a [`Problem`], the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Some requests fail.
    Outage,
    /// Requests are served, but one more failure may stop some of them.
    Risk,
    /// Nothing is wrong, but an administrator may want to know it.
    Notice,
}

/// A problem of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Problem {
    /// Its urgency.
    pub severity: Severity,
    /// The trouble.
    pub what: String,
    /// Milliseconds since it began, if that is known.
    pub since_ms: Option<u64>,
    /// The work that is being done on it.
    pub under_way: String,
    /// The task of an administrator; empty if there is none.
    pub remedy: String,
}

/// The health of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Health {
    /// Stores in use that answer.
    pub stores: usize,
    /// Stores that do not answer, without removed ones.
    pub stores_silent: usize,
    /// Shards.
    pub shards: usize,
    /// Shards with too few replicas in service to be read or written.
    pub shards_unavailable: usize,
    /// Other shards without a leader.
    pub shards_leaderless: usize,
    /// Other shards with fewer replicas in service than wanted.
    pub shards_short: usize,
    /// Replicas that each shard should have; zero if that is not known.
    pub replicas: usize,
    /// The problems, the most urgent first.
    pub problems: Vec<Problem>,
}

impl Health {
    /// Whether there is no problem but notices.
    pub fn is_healthy(&self) -> bool {
        self.problems.iter().all(|problem| problem.severity == Severity::Notice)
    }
}

/// The part of a diagnosis that Prophet's leader knows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Oversight {
    /// All shards.
    pub routes: Vec<ShardRoute>,
    /// All stores.
    pub stores: Vec<StoreInfo>,
    /// All Prophet members.
    pub members: Vec<MemberInfo>,
    /// The members that the leader misses, and for how long.
    pub silent_members: Vec<(ReplicaId, Duration)>,
    /// The settings of the cluster.
    pub settings: ClusterSettings,
    /// The number of repairs under way; `None` while the leader is new and waits for heartbeats.
    pub repairs: Option<u64>,
    /// The first shard that cannot be repaired, with the reason.
    pub blocked: Option<(ShardId, String)>,
}
