//! The commands of Prophet's group, and their results.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{
    config::ClusterSettings,
    types::{ReplicaId, Shard, ShardId, StoreId, User, UserEdit},
    wire::{MemberInfo, Recovery, StoreInfo, StoreState},
};

/// A replicated command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Gives a data folder its store id. The first store also gets the first shards.
    Register {
        /// The new store.
        info: StoreInfo,
        /// The keys at which the key space is split when it is created.
        cuts: Vec<Vec<u8>>,
    },
    /// The last heartbeats of these stores.
    PutStores(Vec<StoreInfo>),
    /// The descriptors of these shards, as their leaders report them.
    PutShards(Vec<Shard>),
    /// Changes the state of a store. A removed one stays removed.
    SetStoreState {
        /// The store.
        store: StoreId,
        /// The new state.
        state: StoreState,
    },
    /// Shards that have lost the majority of their replicas go on with the data of one replica. Void if that is decided
    /// already.
    Recover(Recovery),
    /// Changes one setting of the cluster.
    SetSetting {
        /// The setting.
        key: String,
        /// Its value, as in a configuration file.
        value: String,
    },
    /// The cluster gets the version that all data folders have.
    RaiseVersion,
    /// Takes ids from the counter.
    TakeIds {
        /// The number of ids.
        count: u64,
    },
    /// Adds a member as learner, or makes it a voter. A membership change of this group.
    PutMember(MemberInfo),
    /// Changes the addresses of a member.
    MoveMember(MemberInfo),
    /// Removes a member, unless it is the only voter. A membership change of this group.
    RemoveMember(ReplicaId),
    /// Adds a user, or replaces the one of that name.
    PutUser(User),
    /// Removes the user of that name.
    RemoveUser(String),
    /// Gives all members the same settings after a migration from data format 6. Void if they have them.
    ShareSettings(Box<ClusterSettings>),
    /// These shards, with these first keys, have ended: a newer one has that key.
    DropShards(Vec<(ShardId, Vec<u8>)>),
    /// As [`Self::RemoveMember`], but its data folder may join again.
    ReplaceMember(ReplicaId),
    /// Every shard has its replicas after a restore from snapshots.
    FinishRestore,
    /// Changes the user of that name.
    EditUser(String, UserEdit),
    /// A backup was completed at this second since 1970.
    NoteBackup(u64),
    /// A continuous backup can restore this second since 1970.
    NotePoint(u64),
    /// Raises [`ClusterSettings::first_generation`], and never lowers it. Since `ClusterVersion::SAFE_DEFAULTS`.
    RaiseGeneration(u64),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// The store's id.
    Store(StoreId),
    /// Ids for the proposer.
    Ids(Range<u64>),
    /// Whether the membership changed.
    Member {
        /// False if the command was void.
        changed: bool,
    },
    /// Done.
    Done,
    /// Nothing changed.
    Void,
    /// Nothing changed, for this reason.
    Refused(String),
}
