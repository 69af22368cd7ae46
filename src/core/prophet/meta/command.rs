//! The commands of Prophet's group, and their results.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{
    config::ClusterSettings,
    types::{ReplicaId, Shard, ShardId, StoreId, User, UserEdit},
    wire::{MemberInfo, ShardRecoveryCommand, StoreInfo, StoreState},
};

/// A command in the raft log of Prophet's group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Assigns a store id to a data directory. Registering the first store also creates the initial shards on it.
    RegisterStore {
        /// The new store.
        info: StoreInfo,
        /// The keys at which the key space is split into the initial shards.
        split_keys: Vec<Vec<u8>>,
    },
    /// Persists the latest heartbeats of the given stores.
    PutStores(Vec<StoreInfo>),
    /// Persists shard descriptors, as reported by the shards' leaders.
    PutShards(Vec<Shard>),
    /// Changes the state of a store. A removed store stays removed.
    SetStoreState {
        /// The store to change.
        store: StoreId,
        /// The new state.
        state: StoreState,
    },
    /// Recovers shards that have lost their quorum, by recreating them from the data of one surviving replica. Ignored
    /// if Prophet has already recorded that recovery.
    Recover(ShardRecoveryCommand),
    /// Changes one setting of the cluster.
    SetSetting {
        /// The name of the setting.
        key: String,
        /// The new value, in configuration file syntax.
        value: String,
    },
    /// Raises the cluster version to the highest version that all stores have persisted in their data directories.
    RaiseClusterVersion,
    /// Reserves a range of unique ids, by advancing the id counter in Prophet's replicated metadata.
    ReserveIds {
        /// The number of ids to reserve.
        count: u64,
    },
    /// Adds a member as a learner, or promotes it to voter. This is a raft membership change.
    PutMember(MemberInfo),
    /// Changes the addresses of a member.
    UpdateMemberAddresses(MemberInfo),
    /// Removes a member, unless it is the only voter. This is a raft membership change.
    RemoveMember(ReplicaId),
    /// Adds a user, or replaces the user with the same name.
    PutUser(User),
    /// Removes the user with the given name.
    RemoveUser(String),
    /// Stores the cluster settings after a migration from data format 6. Until then, each member uses the settings in
    /// its own configuration file. Ignored if the settings are already stored.
    InitializeSharedSettings(Box<ClusterSettings>),
    /// Drops shards that were merged away from the metadata. Each is given with its first key.
    DropShards(Vec<(ShardId, Vec<u8>)>),
    /// Removes a member like [`Self::RemoveMember`], but allows its data directory to rejoin.
    ReplaceMember(ReplicaId),
    /// Completes a restore from volume snapshots, once every shard is fully replicated.
    FinishRestore,
    /// Edits the user with the given name.
    EditUser(String, UserEdit),
    /// Records the completion time of a backup, in Unix seconds.
    RecordBackupTime(u64),
    /// Records the latest restore point of a continuous backup, in Unix seconds.
    RecordRestorePoint(u64),
    /// Raises [`ClusterSettings::first_generation`] to at least this value. A generation is the high bits of a key's
    /// version, and a shard that is recovered after a quorum loss gets a generation above `first_generation`. Requires
    /// `ClusterVersion::RELEASE_0_2_0`.
    RaiseKeyVersionGeneration(u64),
    /// Clears [`ClusterSettings::is_closed`]. Requires `ClusterVersion::RELEASE_0_2_0`.
    OpenToClients,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The id of the registered store.
    StoreRegistered(StoreId),
    /// The range of ids reserved for the proposer.
    IdsReserved(Range<u64>),
    /// The result of a command that changes the members of Prophet's raft group.
    MemberChangeResult {
        /// False if the command had no effect.
        changed: bool,
    },
    /// The command was applied.
    Done,
    /// The command had no effect.
    NoChange,
    /// The command was rejected for the given reason, and had no effect.
    Refused(String),
}
