//! The replicated metadata of the cluster.
//!
//! Invariants:
//! - `next_id` only grows, and all ids (shards, replicas, stores, members) are allocated from it;
//! - a data directory keeps the same store id forever. A member's name is unique, and so is its peer address when it
//!   joins;
//! - a removed member stays removed, and its id is never reused for another log;
//! - a shard's descriptor is replaced only by one with a newer epoch, and a dropped shard never comes back;
//! - a removed store stays removed, and a lost one never comes back;
//! - the cluster version only grows, and all data directories in use have it;
//! - if there are users, at least one of them is an administrator;
//! - each change of users, settings or drains consumes an id, so that `next_id` orders the copies that nodes cache;
//! - a command changes one setting by name, so that concurrent changes do not overwrite each other.
//!
//! Only a [`restore`] from volume snapshots rolls stores and shards back, to the state found in the data directories.
//! Simulations check the [`invariants`] after each command.

mod command;
mod invariants;
mod members;
mod restore;
mod rows;
mod shards;
mod stores;
mod survivor;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use command::{Command, Reply};
use invariants::MetadataBeforeCommand;
use rows::{LAST_BACKUP_ROW_PREFIX, LAST_RESTORE_POINT_ROW_PREFIX, MEMBER_ROW_PREFIX};
use serde::{Deserialize, Serialize};
pub(super) use stores::outdated_build_error;
use xxhash_rust::xxh3::xxh3_64;

use super::{by_store::ShardsByStore, locations};
use crate::{
    config::ClusterSettings,
    engine::{Batch, EngineError, Table, View},
    invariant,
    migrate::format6,
    raft::{Machine, MemberChange},
    types::{
        ClusterId, ClusterVersion, Epoch, KeyRange, NodeToken, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId, User,
    },
    wire::{MemberInfo, ShardRecoveryCommand, StoreInfo, decode, encode},
};

/// The part of the metadata that is stored with the raft group's state rather than in rows of its own.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct ClusterMetadataHeader {
    cluster: ClusterId,
    next_id: u64,
    version: ClusterVersion,
    settings: ClusterSettings,
    /// Checksum of the metadata: the wrapping sum of the hashes of all rows.
    checksum: u64,
}

/// The state machine of Prophet's raft group. Keeps all cluster metadata in memory, and persists it as rows.
#[derive(Clone, Debug, PartialEq)]
pub struct MetaMachine {
    header: ClusterMetadataHeader,
    members: BTreeMap<ReplicaId, MemberInfo>,
    /// Removed members with their last addresses.
    removed_members: BTreeMap<ReplicaId, MemberInfo>,
    /// The removed members that were replaced rather than removed by an administrator. Their nodes may rejoin.
    replaced_members: BTreeSet<ReplicaId>,
    stores: BTreeMap<StoreId, StoreInfo>,
    shards: BTreeMap<ShardId, Shard>,
    /// Index of shards by first key. A shard's first key never changes.
    shards_by_start: BTreeSet<(Vec<u8>, ShardId)>,
    /// Shards that were merged away, with their first keys. Kept forever, because a leftover replica may ask at any
    /// time whether its shard still exists.
    dropped_shards: BTreeMap<ShardId, Vec<u8>>,
    /// The unfinished recoveries of shards that lost their quorum. Each is kept until a leader has reported every shard
    /// that it recreates. Keyed by the shard whose replica provides the data.
    recoveries: BTreeMap<ShardId, ShardRecoveryCommand>,
    /// The first id allocated after a restore from volume snapshots. Set until every shard is recovered and fully
    /// replicated.
    first_id_after_restore: Option<ReplicaId>,
    /// All users, sorted by name.
    users: Vec<User>,
    /// When the last backup completed, in Unix seconds.
    last_backup_unix_secs: Option<u64>,
    /// The latest restore point of a continuous backup, in Unix seconds.
    last_restore_point_unix_secs: Option<u64>,
    /// The shards that the cluster was bootstrapped with and that are still in their first epoch, indexed by the store
    /// of their only replica.
    initial_shards_by_store: ShardsByStore,
    /// Element `n` is the number of distinct store locations if only the first `n` location labels are considered.
    /// Cached from [`locations::count_locations_by_depth`].
    location_counts_by_label_depth: Vec<usize>,
    /// Whether the settings still come from this member's own configuration file, as they do after a migration from
    /// data format 6.
    uses_config_file_settings: bool,
}

/// Converts a member to a peer of Prophet's raft group.
pub(super) fn peer_of(member: &MemberInfo) -> Peer {
    let role = if member.voter { PeerRole::Voter } else { PeerRole::Learner };
    Peer { replica: member.id, store: StoreId::NONE, role }
}

impl MetaMachine {
    pub(super) fn bootstrap(
        cluster: ClusterId,
        founder: &MemberInfo,
        version: ClusterVersion,
        settings: ClusterSettings,
        batch: &mut Batch,
    ) -> MetaMachine {
        assert!(founder.voter && !founder.id.is_none(), "the first member must be a voter with a valid id");
        let next_id = founder.id.0 + 1;
        let mut machine =
            MetaMachine::empty(ClusterMetadataHeader { cluster, next_id, version, settings, checksum: 0 });
        // A bootstrap that was interrupted by a crash may have left the first member's row behind. Delete that row
        // before writing it again, because the metadata's checksum starts at zero here and does not account for the old
        // row.
        batch.delete(Table::Data, rows::row_key(MEMBER_ROW_PREFIX, founder.id.0));
        machine
            .put_row(MEMBER_ROW_PREFIX, founder.id.0, founder, batch)
            .expect("the row is read from the batch, which cannot fail");
        machine.members.insert(founder.id, founder.clone());
        machine
    }

    fn empty(header: ClusterMetadataHeader) -> MetaMachine {
        MetaMachine {
            header,
            members: BTreeMap::new(),
            removed_members: BTreeMap::new(),
            replaced_members: BTreeSet::new(),
            stores: BTreeMap::new(),
            shards: BTreeMap::new(),
            shards_by_start: BTreeSet::new(),
            dropped_shards: BTreeMap::new(),
            recoveries: BTreeMap::new(),
            first_id_after_restore: None,
            users: Vec::new(),
            last_backup_unix_secs: None,
            last_restore_point_unix_secs: None,
            initial_shards_by_store: ShardsByStore::default(),
            location_counts_by_label_depth: Vec::new(),
            uses_config_file_settings: false,
        }
    }

    /// Returns the cluster id.
    pub fn cluster_id(&self) -> ClusterId {
        self.header.cluster
    }

    /// Returns the next unreserved id of the replicated counter.
    pub fn next_id(&self) -> u64 {
        self.header.next_id
    }

    /// Returns the cluster version.
    pub fn version(&self) -> ClusterVersion {
        self.header.version
    }

    /// Returns the cluster settings.
    pub fn settings(&self) -> &ClusterSettings {
        &self.header.settings
    }

    /// Whether members may still have different settings. True from a format 6 migration until
    /// [`Command::InitializeSharedSettings`] is applied.
    pub(super) fn uses_config_file_settings(&self) -> bool {
        self.uses_config_file_settings
    }

    /// Returns all members of Prophet's group.
    pub fn members(&self) -> Vec<MemberInfo> {
        self.members.values().cloned().collect()
    }

    /// Returns the member with the given id.
    pub fn member(&self, id: ReplicaId) -> Option<&MemberInfo> {
        self.members.get(&id)
    }

    /// Returns the member that runs on the data directory `node`.
    pub fn member_of(&self, node: NodeToken) -> Option<&MemberInfo> {
        self.members.values().find(|member| member.node == node)
    }

    /// Returns the removed member that had the given id.
    pub fn removed_member(&self, id: ReplicaId) -> Option<&MemberInfo> {
        self.removed_members.get(&id)
    }

    /// Whether the data directory `node` was permanently removed from the group. Also true if an administrator removed
    /// a later member with the same name, since that removal is aimed at the node, whichever data directory it uses.
    pub fn is_data_dir_removed(&self, node: NodeToken) -> bool {
        let Some(last) = self.removed_members.values().rfind(|member| member.node == node) else { return false };
        self.removed_members
            .range(last.id..)
            .any(|(id, member)| member.name == last.name && !self.replaced_members.contains(id))
    }

    /// Returns all stores, including lost and removed ones.
    pub fn stores(&self) -> &BTreeMap<StoreId, StoreInfo> {
        &self.stores
    }

    /// Returns the store that runs on the data directory `node`.
    pub fn store_of(&self, node: NodeToken) -> Option<&StoreInfo> {
        self.stores.values().find(|store| store.node == node)
    }

    /// Returns the descriptors of all shards.
    pub fn shards(&self) -> &BTreeMap<ShardId, Shard> {
        &self.shards
    }

    /// Returns all users, sorted by name.
    pub fn users(&self) -> &[User] {
        &self.users
    }

    /// Returns when the last backup completed, in Unix seconds.
    pub fn last_backup_unix_secs(&self) -> Option<u64> {
        self.last_backup_unix_secs
    }

    /// Returns the latest restore point of a continuous backup, in Unix seconds.
    pub fn last_restore_point_unix_secs(&self) -> Option<u64> {
        self.last_restore_point_unix_secs
    }

    /// Returns the unfinished recoveries of shards that lost their quorum. A recovery is finished once a leader has
    /// reported each shard that it recreates.
    pub fn unfinished_shard_recoveries(&self) -> impl Iterator<Item = &ShardRecoveryCommand> {
        self.recoveries.values()
    }

    /// Returns the shards that are still in their initial epoch and have their only replica on `store`. The store may
    /// not have created them yet.
    pub fn initial_shards_on(&self, store: StoreId) -> impl Iterator<Item = &Shard> {
        self.initial_shards_by_store.shards_of(store).map(|shard| &self.shards[&shard])
    }

    /// Returns how many distinct locations the stores in the state Up have, at each depth of the location labels (such
    /// as zone, then rack). Element `n` is the count when only the first `n` labels are compared.
    pub fn location_counts_by_depth(&self) -> &[usize] {
        &self.location_counts_by_label_depth
    }

    fn recount_store_locations(&mut self) {
        self.location_counts_by_label_depth = locations::count_locations_by_depth(&self.header.settings, &self.stores);
    }

    fn allocate_id(&mut self) -> u64 {
        self.header.next_id += 1;
        self.header.next_id - 1
    }
}

impl Machine for MetaMachine {
    type Command = Command;
    type Reply = Reply;
    type Event = !;

    fn open(row: &[u8], view: &View) -> Result<MetaMachine, EngineError> {
        let mut machine = MetaMachine::empty(decode(row)?);
        for row in view.scan(Table::Data, &[], &[])? {
            let (key, value) = row?;
            machine.load_row(&key, &value)?;
        }
        machine.recount_store_locations();
        machine.verify_checksum();
        Ok(machine)
    }

    fn encode_metadata(&self) -> Vec<u8> {
        encode(&self.header)
    }

    fn apply(&mut self, command: Command, batch: &mut Batch) -> Result<Reply, EngineError> {
        // These commands are frequent and cannot change the stores' location labels, so `recount_store_locations` is
        // skipped for them.
        let is_frequent =
            matches!(command, Command::PutShards(_) | Command::DropShards(_) | Command::ReserveIds { .. });
        let before = invariant::are_invariants_enabled().then(|| MetadataBeforeCommand::new(self, &command));
        let reply = match command {
            Command::RegisterStore { info, split_keys } => self.register_store(info, &split_keys, batch),
            Command::PutStores(infos) => self.put_stores(infos, batch),
            Command::PutShards(shards) => self.put_shards(shards, batch),
            Command::DropShards(shards) => self.drop_shards(shards, batch),
            Command::SetStoreState { store, state } => self.set_store_state(store, state, batch),
            Command::Recover(recovery) => self.apply_shard_recovery(recovery, batch),
            Command::SetSetting { key, value } => match self.header.settings.set(&key, &value) {
                Ok(()) => {
                    self.bump_policy_version();
                    Ok(Reply::Done)
                }
                Err(error) => Ok(Reply::Refused(error.to_string())),
            },
            Command::InitializeSharedSettings(settings) if self.uses_config_file_settings => {
                self.header.settings = *settings;
                self.uses_config_file_settings = false;
                self.bump_policy_version();
                self.delete_row(format6::UNSYNCED_SETTINGS_MARKER_PREFIX, 0, batch).map(|()| Reply::Done)
            }
            Command::InitializeSharedSettings(_) => Ok(Reply::NoChange),
            Command::RaiseKeyVersionGeneration(generation) => {
                self.header.settings.first_generation = generation.max(self.header.settings.first_generation);
                self.bump_policy_version();
                Ok(Reply::Done)
            }
            Command::OpenToClients => {
                self.header.settings.is_closed = false;
                self.bump_policy_version();
                Ok(Reply::Done)
            }
            Command::RaiseClusterVersion => {
                self.header.version = self.next_cluster_version().unwrap_or(self.header.version);
                Ok(Reply::Done)
            }
            Command::ReserveIds { count } => {
                let first = self.header.next_id;
                self.header.next_id += count;
                Ok(Reply::IdsReserved(first..first + count))
            }
            Command::PutMember(member) => self.put_member(member, batch),
            Command::UpdateMemberAddresses(member) => self.update_member_addresses(&member, batch),
            Command::RemoveMember(id) => self.remove_member(id, batch),
            Command::ReplaceMember(id) => self.remove_member_allowing_rejoin(id, batch),
            Command::FinishRestore => self.finish_restore(batch),
            Command::PutUser(user) => self.put_user(user, batch),
            Command::RemoveUser(name) => self.remove_user(&name, batch),
            Command::EditUser(name, edit) => self.edit_user(&name, edit, batch),
            // Overwrite the time rather than keep the maximum. Otherwise a clock that was once far ahead would silence
            // the stale-backup alert forever.
            Command::RecordRestorePoint(time) => {
                self.last_restore_point_unix_secs = Some(time);
                self.put_row(LAST_RESTORE_POINT_ROW_PREFIX, 0, &time, batch).map(|()| Reply::Done)
            }
            Command::RecordBackupTime(time) => {
                self.last_backup_unix_secs = Some(time);
                self.put_row(LAST_BACKUP_ROW_PREFIX, 0, &time, batch).map(|()| Reply::Done)
            }
        }?;
        if !is_frequent {
            self.recount_store_locations();
        }
        if let Some(before) = before {
            before.check_invariants(self);
        }
        Ok(reply)
    }

    fn apply_format6(&mut self, command: &[u8], batch: &mut Batch) -> Result<Reply, EngineError> {
        let command = decode(&format6::convert_prophet_command(command)?)?;
        // Draining a store advances `next_id`, but did not in data format 6. Reset the counter to its previous value
        // after applying such a command from format 6, so that the command has the same effect on all members,
        // whichever release applies it.
        let next_id = matches!(command, Command::SetStoreState { .. }).then_some(self.header.next_id);
        let reply = self.apply(command, batch);
        self.header.next_id = next_id.unwrap_or(self.header.next_id);
        reply
    }

    fn membership_change(command: &Command) -> Option<MemberChange> {
        match command {
            Command::PutMember(member) => Some(MemberChange::AddOrChangeRole(peer_of(member))),
            Command::RemoveMember(id) | Command::ReplaceMember(id) => Some(MemberChange::Remove(*id)),
            _ => None,
        }
    }

    fn is_conf_change_accepted(reply: &Reply) -> bool {
        matches!(reply, Reply::MemberChangeResult { changed: true })
    }

    fn peer(&self, replica: ReplicaId) -> Option<Peer> {
        self.members.get(&replica).map(peer_of)
    }

    fn epoch(&self) -> Epoch {
        Epoch::NONE
    }

    fn range(&self) -> Option<&KeyRange> {
        None
    }

    fn take_events(&mut self) -> Vec<Self::Event> {
        Vec::new()
    }

    fn snapshot(row: &[u8], view: &View) -> Result<Vec<u8>, EngineError> {
        let rows: Vec<_> = view.scan(Table::Data, &[], &[])?.collect::<Result<_, _>>()?;
        Ok(encode(&(row, rows)))
    }

    fn install_snapshot(snapshot: &[u8], batch: &mut Batch) -> Result<MetaMachine, EngineError> {
        let (row, rows): (Vec<u8>, Vec<(Vec<u8>, Bytes)>) = decode(snapshot)?;
        let before =
            batch.scan(Table::Data, &[], &[])?.map(|row| Ok(row?.0)).collect::<Result<Vec<_>, EngineError>>()?;
        before.into_iter().for_each(|key| batch.delete(Table::Data, key));
        let mut machine = MetaMachine::empty(decode(&row)?);
        for (key, value) in rows {
            machine.load_row(&key, &value)?;
            batch.put(Table::Data, key, value);
        }
        machine.recount_store_locations();
        machine.verify_checksum();
        Ok(machine)
    }

    fn data_hash(&self) -> u64 {
        xxh3_64(&encode(&self.header))
    }
}
