//! The replicated metadata of the cluster.
//!
//! Invariants:
//! - `next_id` only grows, and all ids (shards, replicas, stores, members) are taken from it;
//! - a data folder has one store id for ever. A member's name is unique, and so is its peer address when it joins;
//! - a removed member stays removed, and its id is never used for another log;
//! - a shard's descriptor is replaced only by one with a newer epoch, and a dropped shard never comes back;
//! - a removed store stays removed, and a lost one never comes back;
//! - the version of the cluster only grows, and all data folders in use have it;
//! - while there are users, one of them is an administrator;
//! - each change of users, settings or drains takes an id, so that `next_id` orders the copies that nodes have;
//! - a command changes one setting by name, so that two changes at once do not undo each other.
//!
//! Only a [`restore`] from snapshots takes stores and shards back, to what the folders have. Simulations evaluate the
//! [`invariants`] after each command.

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
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use command::{Command, Reply};
use invariants::Before;
use rows::{LAST_BACKUP, LAST_POINT, MEMBER};
pub(super) use stores::too_old;

use super::{by_store::ByStore, places};
use crate::{
    config::ClusterSettings,
    engine::{Batch, EngineError, Table, View},
    invariant,
    migrate::format6,
    raft::{Machine, MemberChange},
    types::{
        ClusterId, ClusterVersion, Epoch, KeyRange, NodeToken, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId, User,
    },
    wire::{MemberInfo, Recovery, StoreInfo, decode, encode},
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Head {
    cluster: ClusterId,
    next_id: u64,
    version: ClusterVersion,
    settings: ClusterSettings,
    /// The sum over a hash of every row.
    content: u64,
}

/// All metadata, in memory and as rows.
#[derive(Clone, Debug, PartialEq)]
pub struct MetaMachine {
    head: Head,
    members: BTreeMap<ReplicaId, MemberInfo>,
    /// Removed members with their last addresses.
    removed: BTreeMap<ReplicaId, MemberInfo>,
    /// Those of them that no administrator has removed.
    replaced: BTreeSet<ReplicaId>,
    stores: BTreeMap<StoreId, StoreInfo>,
    shards: BTreeMap<ShardId, Shard>,
    /// The same by their first keys, which never change.
    starts: BTreeSet<(Vec<u8>, ShardId)>,
    /// The shards that have ended, with their first keys. A replica of one may ask at any later time.
    dropped: BTreeMap<ShardId, Vec<u8>>,
    /// Recoveries that no leader of a shard has confirmed yet, by the shard whose replica has the data.
    recoveries: BTreeMap<ShardId, Recovery>,
    /// The first id after a restore from snapshots, until every shard has gone on and has its replicas.
    restoring: Option<ReplicaId>,
    /// By name.
    users: Vec<User>,
    /// The end of the last backup, in seconds since 1970.
    last_backup: Option<u64>,
    /// Likewise for the last point of a continuous backup.
    last_point: Option<u64>,
    /// Shards that never changed, under the store of their only replica.
    new_shards: ByStore,
    /// See [`places::count`].
    places: Vec<usize>,
    /// Whether the settings are those of one member's file, as after a migration from data format 6.
    has_own_settings: bool,
}

/// A member as a peer of the raft group.
pub(super) fn peer_of(member: &MemberInfo) -> Peer {
    let role = if member.voter { PeerRole::Voter } else { PeerRole::Learner };
    Peer { replica: member.id, store: StoreId::NONE, role }
}

impl MetaMachine {
    pub(super) fn found(
        cluster: ClusterId,
        founder: &MemberInfo,
        version: ClusterVersion,
        settings: ClusterSettings,
        batch: &mut Batch,
    ) -> MetaMachine {
        assert!(founder.voter && !founder.id.is_none(), "the founder votes");
        let next_id = founder.id.0 + 1;
        let mut machine = MetaMachine::empty(Head { cluster, next_id, version, settings, content: 0 });
        // A founding that a crash has interrupted may have left this row, which is no part of the new sum.
        batch.delete(Table::Data, rows::row_key(MEMBER, founder.id.0));
        machine.put(MEMBER, founder.id.0, founder, batch).expect("the batch itself has the row");
        machine.members.insert(founder.id, founder.clone());
        machine
    }

    fn empty(head: Head) -> MetaMachine {
        MetaMachine {
            head,
            members: BTreeMap::new(),
            removed: BTreeMap::new(),
            replaced: BTreeSet::new(),
            stores: BTreeMap::new(),
            shards: BTreeMap::new(),
            starts: BTreeSet::new(),
            dropped: BTreeMap::new(),
            recoveries: BTreeMap::new(),
            restoring: None,
            users: Vec::new(),
            last_backup: None,
            last_point: None,
            new_shards: ByStore::default(),
            places: Vec::new(),
            has_own_settings: false,
        }
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.head.cluster
    }

    /// The next id.
    pub fn next_id(&self) -> u64 {
        self.head.next_id
    }

    /// The version of the cluster.
    pub fn version(&self) -> ClusterVersion {
        self.head.version
    }

    /// The settings of the cluster.
    pub fn settings(&self) -> &ClusterSettings {
        &self.head.settings
    }

    /// Whether other members may have other settings, until [`Command::ShareSettings`] is applied.
    pub(super) fn has_own_settings(&self) -> bool {
        self.has_own_settings
    }

    /// All members.
    pub fn members(&self) -> Vec<MemberInfo> {
        self.members.values().cloned().collect()
    }

    /// The member with this id.
    pub fn member(&self, id: ReplicaId) -> Option<&MemberInfo> {
        self.members.get(&id)
    }

    /// The member with this data folder.
    pub fn member_of(&self, node: NodeToken) -> Option<&MemberInfo> {
        self.members.values().find(|member| member.node == node)
    }

    /// The removed member that had this id.
    pub fn removed_member(&self, id: ReplicaId) -> Option<&MemberInfo> {
        self.removed.get(&id)
    }

    /// Whether this data folder has left the group for good. The removal of its successor counts too, since an
    /// administrator means the node.
    pub fn is_folder_removed(&self, node: NodeToken) -> bool {
        let Some(last) = self.removed.values().rfind(|member| member.node == node) else { return false };
        self.removed.range(last.id..).any(|(id, member)| member.name == last.name && !self.replaced.contains(id))
    }

    /// All stores.
    pub fn stores(&self) -> &BTreeMap<StoreId, StoreInfo> {
        &self.stores
    }

    /// The store with this data folder.
    pub fn store_of(&self, node: NodeToken) -> Option<&StoreInfo> {
        self.stores.values().find(|store| store.node == node)
    }

    /// All shards.
    pub fn shards(&self) -> &BTreeMap<ShardId, Shard> {
        &self.shards
    }

    /// All users, by name.
    pub fn users(&self) -> &[User] {
        &self.users
    }

    /// The end of the last backup, in seconds since 1970.
    pub fn last_backup(&self) -> Option<u64> {
        self.last_backup
    }

    /// The second since 1970 of the last point of a continuous backup.
    pub fn last_point(&self) -> Option<u64> {
        self.last_point
    }

    /// Recoveries that no leader of a shard has confirmed yet.
    pub fn recoveries(&self) -> impl Iterator<Item = &Recovery> {
        self.recoveries.values()
    }

    /// The shards that only `store` has and that never changed. It may not have created them yet.
    pub fn new_shards(&self, store: StoreId) -> impl Iterator<Item = &Shard> {
        self.new_shards.of(store).map(|shard| &self.shards[&shard])
    }

    /// The number of places of the stores in use by no location label, by the first, by the first two, and so on.
    pub fn places(&self) -> &[usize] {
        &self.places
    }

    fn count_places(&mut self) {
        self.places = places::count(&self.head.settings, &self.stores);
    }

    fn take_id(&mut self) -> u64 {
        self.head.next_id += 1;
        self.head.next_id - 1
    }
}

impl Machine for MetaMachine {
    type Command = Command;
    type Reply = Reply;
    type Event = std::convert::Infallible;

    fn open(row: &[u8], view: &View) -> Result<MetaMachine, EngineError> {
        let mut machine = MetaMachine::empty(decode(row)?);
        for row in view.scan(Table::Data, &[], &[])? {
            let (key, value) = row?;
            machine.load(&key, &value)?;
        }
        machine.count_places();
        machine.check_rows();
        Ok(machine)
    }

    fn row(&self) -> Vec<u8> {
        encode(&self.head)
    }

    fn apply(&mut self, command: Command, batch: &mut Batch) -> Result<Reply, EngineError> {
        // These come often, and move no store.
        let is_frequent = matches!(command, Command::PutShards(_) | Command::DropShards(_) | Command::TakeIds { .. });
        let before = invariant::is_checked().then(|| Before::new(self, &command));
        let reply = match command {
            Command::Register { info, cuts } => self.register(info, &cuts, batch),
            Command::PutStores(infos) => self.put_stores(infos, batch),
            Command::PutShards(shards) => self.put_shards(shards, batch),
            Command::DropShards(shards) => self.drop_shards(shards, batch),
            Command::SetStoreState { store, state } => self.set_store_state(store, state, batch),
            Command::Recover(recovery) => self.recover(recovery, batch),
            Command::SetSetting { key, value } => match self.head.settings.set(&key, &value) {
                Ok(()) => {
                    self.policy_changed();
                    Ok(Reply::Done)
                }
                Err(why) => Ok(Reply::Refused(why)),
            },
            Command::ShareSettings(settings) if self.has_own_settings => {
                self.head.settings = *settings;
                self.has_own_settings = false;
                self.policy_changed();
                self.delete(format6::OWN_SETTINGS, 0, batch).map(|()| Reply::Done)
            }
            Command::ShareSettings(_) => Ok(Reply::Void),
            Command::RaiseGeneration(generation) => {
                self.head.settings.first_generation = generation.max(self.head.settings.first_generation);
                self.policy_changed();
                Ok(Reply::Done)
            }
            Command::RaiseVersion => {
                self.head.version = self.next_version().unwrap_or(self.head.version);
                Ok(Reply::Done)
            }
            Command::TakeIds { count } => {
                let first = self.head.next_id;
                self.head.next_id += count;
                Ok(Reply::Ids(first..first + count))
            }
            Command::PutMember(member) => self.put_member(member, batch),
            Command::MoveMember(member) => self.move_member(&member, batch),
            Command::RemoveMember(id) => self.remove_member(id, batch),
            Command::ReplaceMember(id) => self.replace_member(id, batch),
            Command::FinishRestore => self.finish_restore(batch),
            Command::PutUser(user) => self.put_user(user, batch),
            Command::RemoveUser(name) => self.remove_user(&name, batch),
            Command::EditUser(name, edit) => self.edit_user(&name, edit, batch),
            // Not the greater of both times: a clock that was far ahead once would silence the alert for good.
            Command::NotePoint(time) => {
                self.last_point = Some(time);
                self.put(LAST_POINT, 0, &time, batch).map(|()| Reply::Done)
            }
            Command::NoteBackup(time) => {
                self.last_backup = Some(time);
                self.put(LAST_BACKUP, 0, &time, batch).map(|()| Reply::Done)
            }
        }?;
        if !is_frequent {
            self.count_places();
        }
        if let Some(before) = before {
            before.check(self);
        }
        Ok(reply)
    }

    fn apply_format6(&mut self, command: &[u8], batch: &mut Batch) -> Result<Reply, EngineError> {
        let command = decode(&format6::prophet_command(command)?)?;
        // In format 6 a drain took no id.
        let next_id = matches!(command, Command::SetStoreState { .. }).then_some(self.head.next_id);
        let reply = self.apply(command, batch);
        self.head.next_id = next_id.unwrap_or(self.head.next_id);
        reply
    }

    fn membership(command: &Command) -> Option<MemberChange> {
        match command {
            Command::PutMember(member) => Some(MemberChange::Put(peer_of(member))),
            Command::RemoveMember(id) | Command::ReplaceMember(id) => Some(MemberChange::Remove(*id)),
            _ => None,
        }
    }

    fn accepted(reply: &Reply) -> bool {
        matches!(reply, Reply::Member { changed: true })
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

    fn install(snapshot: &[u8], batch: &mut Batch) -> Result<MetaMachine, EngineError> {
        let (row, rows): (Vec<u8>, Vec<(Vec<u8>, Bytes)>) = decode(snapshot)?;
        let before =
            batch.scan(Table::Data, &[], &[])?.map(|row| Ok(row?.0)).collect::<Result<Vec<_>, EngineError>>()?;
        before.into_iter().for_each(|key| batch.delete(Table::Data, key));
        let mut machine = MetaMachine::empty(decode(&row)?);
        for (key, value) in rows {
            machine.load(&key, &value)?;
            batch.put(Table::Data, key, value);
        }
        machine.count_places();
        machine.check_rows();
        Ok(machine)
    }

    fn data_hash(&self) -> u64 {
        xxh3_64(&encode(&self.head))
    }
}
