//! The messages with which nodes agree on a restore from snapshots of their volumes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Knowledge, MemberInfo, StoreInfo};
use crate::types::{KeyRange, Shard, StoreId};

/// A waiting node asks another one for its part in a restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreQuestion {
    /// The value of `restored`.
    pub name: String,
    /// The asking store, at its present addresses.
    pub from: StoreInfo,
}

/// The answer to a [`RestoreQuestion`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RestoreAnswer {
    /// This store runs without that name.
    NotWaiting(StoreId),
    /// The node waits too.
    Waiting(Box<RestoreReport>),
    /// This store follows the plan.
    Decided(StoreId, Box<RestorePlan>),
    /// This store knows the name from an earlier restore, or from its own first start.
    Used(StoreId),
}

/// The data folder of a waiting node, and all that the node has heard since its start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// Its store, in its present incarnation.
    pub store: StoreInfo,
    /// The descriptors of its replicas that have data.
    pub replicas: Vec<Shard>,
    /// Its member of Prophet with term and index of the last entry, if that member has data.
    pub member: Option<(MemberInfo, (u64, u64))>,
    /// The stores, the version and the policy that the folder knows.
    pub knowledge: Knowledge,
    /// An id that Prophet had reached, by this folder.
    pub last_id: u64,
    /// The stores that have called this node, at their present addresses.
    pub callers: Vec<StoreInfo>,
    /// The stores that an administrator has given up.
    pub given_up: BTreeSet<StoreId>,
    /// The losses that an administrator has accepted.
    pub accepted: Vec<RestoreLoss>,
}

/// Keys that may lack writes from before the oldest snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreLoss {
    /// The keys.
    pub range: KeyRange,
    /// Whether no folder has them, so that they begin empty.
    pub is_empty: bool,
}

/// The decision with which a restore begins.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestorePlan {
    /// The value of `restored`.
    pub name: String,
    /// The member of Prophet that goes on alone, under its new id. See [`Self::first_id`].
    pub survivor: MemberInfo,
    /// All stores, the shards that their folders have, the version and the policy. Each store is gone, or has the
    /// incarnation in which it has waited.
    pub knowledge: Knowledge,
    /// The losses that an administrator has accepted.
    pub losses: Vec<RestoreLoss>,
}

impl RestorePlan {
    /// Replicas and members with a lower id are from the snapshots, and never vote or serve again.
    pub fn first_id(&self) -> u64 {
        self.survivor.id.0
    }
}
