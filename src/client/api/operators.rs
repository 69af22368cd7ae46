//! The JSON types for Prophet's operators, and for the administrative commands that start one.

use serde::{Deserialize, Serialize};

/// The operators and decisions of Prophet's leader. A new leader starts with none.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Operators {
    /// The operators that are under way.
    pub running: Vec<Operator>,
    /// The operators that finished recently.
    pub recent: Vec<Operator>,
    /// Prophet's latest decisions to change the state of a store.
    pub decisions: Vec<Decision>,
    /// The number of operators that the current leader has started.
    pub total: u64,
}

/// A planned change of one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Operator {
    /// The id of the shard.
    pub shard: u64,
    /// The kind of change, such as `repair`, `balance-leaders`, `balance-shards`, `location` or `admin`.
    pub kind: String,
    /// A description of each step of the operator.
    pub steps: Vec<String>,
    /// The number of steps that are done.
    pub done: u32,
    /// The reason for the change.
    pub reason: String,
    /// A description of how the operator finished; empty while it runs.
    pub outcome: String,
    /// How the operator finished: `done`, `overtaken` by another membership change, `replaced` by another operator, or
    /// `cancelled`. The field is absent while the operator runs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub end: String,
    /// Milliseconds since the operator started, or since it finished if it has.
    pub age_ms: u64,
}

/// A decision by Prophet, such as marking a store as down, removing a member or raising the cluster version.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Decision {
    /// A description of the decision, such as a store's new state and the reason for it.
    pub what: String,
    /// Milliseconds since the decision.
    pub age_ms: u64,
}

/// An explanation of a shard's current placement.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Explained {
    /// Sentences on why the replicas are where they are, and why they are not being moved.
    pub explanation: Vec<String>,
    /// The error message, which is empty on success.
    pub error: String,
}

/// A command of an administrator.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, strum::Display, strum::VariantNames)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum Admin {
    /// Transfers the leadership of the shard to its replica on the store.
    TransferLeader {
        /// The id of the shard.
        shard: u64,
        /// The id of the store.
        store: u64,
    },
    /// Adds a replica of the shard on the store.
    AddReplica {
        /// The id of the shard.
        shard: u64,
        /// The id of the store.
        store: u64,
    },
    /// Removes the shard's replica on this store.
    RemoveReplica {
        /// The id of the shard.
        shard: u64,
        /// The id of the store.
        store: u64,
    },
    /// Moves all replicas off the store, and places no new ones there.
    Drain {
        /// The id of the store that may receive replicas again.
        store: u64,
    },
    /// Lets a drained store receive replicas again.
    Undrain {
        /// The id of the store.
        store: u64,
    },
    /// Permanently removes an empty store from the cluster.
    RemoveStore {
        /// The id of the store.
        store: u64,
    },
    /// Declares a store permanently lost, so that its shards continue without it.
    GiveUp {
        /// The id of the store.
        store: u64,
    },
    /// Permanently removes a member from Prophet's raft group.
    RemoveMember {
        /// The id of the member.
        member: u64,
    },
}
