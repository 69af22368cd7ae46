//! The changes that Prophet makes, and the commands of administrators that ask for one.

use serde::{Deserialize, Serialize};

/// The work of Prophet's leader. A new leader begins with none.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Operators {
    /// The operators that are under way.
    pub running: Vec<Operator>,
    /// The operators that have ended lately.
    pub recent: Vec<Operator>,
    /// The latest decisions about stores.
    pub decisions: Vec<Decision>,
    /// The number of operators that this leader has begun.
    pub total: u64,
}

/// A planned change of one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Operator {
    /// The number of the shard.
    pub shard: u64,
    /// The kind of change, such as `repair`, `balance-leaders`, `balance-shards`, `location` or `admin`.
    pub kind: String,
    /// Its steps in words.
    pub steps: Vec<String>,
    /// The number of steps that are done.
    pub done: u32,
    /// The reason for the change.
    pub reason: String,
    /// How it has ended, in words; empty while it runs.
    pub outcome: String,
    /// How it has ended: `done`, `overtaken` by another change of the members, `replaced` by another operator, or
    /// `cancelled`. It is absent while the operator runs, and nodes before 0.1.7 send none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub end: String,
    /// Milliseconds since it began or ended.
    pub age_ms: u64,
}

/// A decision about a store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Decision {
    /// The store, its new state and the reason.
    pub what: String,
    /// Milliseconds since the decision.
    pub age_ms: u64,
}

/// The reasons for the present state of a shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Explained {
    /// Sentences on why the replicas are where they are, and why they are not being moved.
    pub explanation: Vec<String>,
    /// Empty.
    pub error: String,
}

/// A command of an administrator.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, strum::Display, strum::VariantNames)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum Admin {
    /// Lets the replica on this store lead the shard.
    TransferLeader {
        /// The number of the shard.
        shard: u64,
        /// The number of the store.
        store: u64,
    },
    /// Gives the shard a replica on this store.
    AddReplica {
        /// The number of the shard.
        shard: u64,
        /// The number of the store.
        store: u64,
    },
    /// Removes the shard's replica on this store.
    RemoveReplica {
        /// The number of the shard.
        shard: u64,
        /// The number of the store.
        store: u64,
    },
    /// Empties the store, and gives it nothing new.
    Drain {
        /// The number of the store.
        store: u64,
    },
    /// Uses a drained store again.
    Undrain {
        /// The number of the store.
        store: u64,
    },
    /// Takes an empty store out of the cluster for good.
    RemoveStore {
        /// The number of the store.
        store: u64,
    },
    /// Gives up a store whose data are lost for good, so that its shards go on without it.
    GiveUp {
        /// The number of the store.
        store: u64,
    },
    /// Takes a member out of Prophet's group for good.
    RemoveMember {
        /// The number of the member.
        member: u64,
    },
}
