//! The messages with which nodes agree on a restore from snapshots of their volumes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{KnownClusterMetadata, MemberInfo, StoreInfo};
use crate::types::{KeyRange, Shard, StoreId};

/// A query from a node that is waiting for a restore, requesting another node's state in that restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoreStateQuery {
    /// The name of the restore, from the `restored` setting.
    pub name: String,
    /// The querying store, with its current addresses.
    pub from: StoreInfo,
}

/// The response to a [`RestoreStateQuery`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RestoreQueryReply {
    /// The responding store is not taking part: its `restored` setting is absent or names a different restore.
    NotInThisRestore(StoreId),
    /// The responding node is waiting for the same restore.
    WaitingForSameRestore(Box<RestoreReport>),
    /// The responding store has already adopted a plan for this restore. Holds the store's id and that plan.
    PlanDecided(StoreId, Box<RestorePlan>),
    /// The responding store has already been started with this name in its `restored` setting, either in an earlier
    /// restore or at its very first start. A store ignores a name that it has used before, so it does not take part in
    /// this restore.
    NameAlreadyUsed(StoreId),
}

/// The report of a node that is waiting for a restore: the contents of its data directory, and what it has learned
/// since it started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoreReport {
    /// The node's store, as it describes itself in its current run.
    pub store: StoreInfo,
    /// The shard descriptors of the node's replicas that have data.
    pub replicas: Vec<Shard>,
    /// The node's Prophet member, with the term and index of its last log entry, if that member has data.
    pub prophet_member: Option<(MemberInfo, (u64, u64))>,
    /// The stores, cluster version, users and settings recorded in the data directory.
    pub cluster_knowledge: KnownClusterMetadata,
    /// A lower bound for Prophet's id counter: the data directory shows that the counter had reached this value.
    pub last_allocated_id: u64,
    /// The stores that have queried this node, with their current addresses.
    pub stores_that_queried_us: Vec<StoreInfo>,
    /// The stores that an administrator has declared lost.
    pub stores_declared_lost: BTreeSet<StoreId>,
    /// The data losses that an administrator has accepted.
    pub accepted_losses: Vec<RestoreLoss>,
}

/// A key range that may lose writes in a restore, even writes made before the oldest volume snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreLoss {
    /// The key range that may lose writes.
    pub range: KeyRange,
    /// Whether no data directory contains the range, so that it starts empty.
    pub is_entirely_lost: bool,
}

/// The plan that the nodes agree on to start a restore from volume snapshots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestorePlan {
    /// The name of the restore, from the `restored` setting.
    pub restore_name: String,
    /// The Prophet member that continues as the only member after the restore. It gets a new id, because the restore
    /// bars all members with an id below [`Self::first_allocated_id`] from voting again.
    pub survivor: MemberInfo,
    /// The cluster state with which the restore continues: all stores, the shards in their data directories, the
    /// cluster version, the users and the settings. Each store that is not marked as lost or removed has the
    /// incarnation (the run of its node) that was waiting for this plan.
    pub restored_cluster_state: KnownClusterMetadata,
    /// The data losses that an administrator has accepted.
    pub losses: Vec<RestoreLoss>,
}

impl RestorePlan {
    /// Returns the first id allocated by the restore. Replicas and members with a lower id come from the volume
    /// snapshots, and never vote or serve again.
    pub fn first_allocated_id(&self) -> u64 {
        self.survivor.id.0
    }
}
