//! The node's memory of the cluster: addresses, Prophet's members, the last routes, settings. It is on disk, so
//! that a restarted node can serve without Prophet.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    config::ClusterSettings,
    env::Channel,
    log,
    stored::saved_versions::SavedVersions,
    types::{ClusterVersion, NodeToken, ShardRoute, StoreId},
    wire::{MemberInfo, StoreInfo, StoreOrders},
};

/// Addresses and last routes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AddressBook {
    /// Stores by id.
    pub stores: BTreeMap<StoreId, StoreInfo>,
    /// Prophet's members.
    pub members: Vec<MemberInfo>,
    /// Last routes.
    pub routes: Vec<ShardRoute>,
    /// The settings of the cluster, as Prophet sent them last.
    pub settings: Option<ClusterSettings>,
    /// The version of the cluster, as Prophet sent it last.
    pub version: ClusterVersion,
    /// The last version of other nodes' data folders, and the refusal of this one.
    pub versions: SavedVersions,
    /// The stores that neither Prophet nor a replica of this node has named. They may be of a copy of the cluster, so
    /// they are not saved, and cannot make this node exit.
    #[serde(skip)]
    pub unconfirmed: BTreeSet<StoreId>,
}

impl AddressBook {
    /// Takes over what Prophet answered to a heartbeat.
    pub fn follow(&mut self, StoreOrders { stores, members, settings, .. }: &StoreOrders) {
        self.learn(stores.clone(), members.clone());
        self.settings = Some(ClusterSettings::clone(settings));
    }

    /// Takes over stores and members from Prophet.
    pub fn learn(&mut self, stores: Vec<StoreInfo>, members: Vec<MemberInfo>) {
        for store in stores {
            if self.unconfirmed.remove(&store.id) && self.has_other_folder(&store) {
                self.stores.remove(&store.id);
            }
            self.update(store);
        }
        if !members.is_empty() {
            self.members = members;
        }
    }

    /// Takes over stores from a node that does not speak for Prophet.
    pub fn learn_from_peer(&mut self, stores: Vec<StoreInfo>) {
        for store in stores {
            if self.has_other_folder(&store) {
                continue;
            }
            if store.state.is_gone() {
                self.unconfirmed.remove(&store.id);
            } else if !self.stores.contains_key(&store.id) {
                self.unconfirmed.insert(store.id);
            }
            self.update(store);
        }
    }

    fn has_other_folder(&self, store: &StoreInfo) -> bool {
        self.stores.get(&store.id).is_some_and(|known| known.node != store.node)
    }

    fn update(&mut self, store: StoreInfo) {
        let known = self.stores.get(&store.id);
        // Another node may not have heard yet that the store was given up.
        if known.is_some_and(|known| known.state.is_gone() && !store.state.is_gone()) {
            return;
        }
        // The report of the later incarnation counts, since addresses may have changed.
        if known.is_none_or(|known| known.incarnation <= store.incarnation) {
            if known.is_none_or(|known| (&known.name, &known.raft_address) != (&store.name, &store.raft_address)) {
                log::info!(store = store.full_name(), address = store.raft_address, "a store is known");
            }
            self.stores.insert(store.id, store);
        }
    }

    /// The nodes that have `address` for `channel`. There are several if a node lost its data folder.
    pub fn nodes_at(&self, channel: Channel, address: &str) -> impl Iterator<Item = NodeToken> {
        let stores = self.stores.values().filter(move |store| match channel {
            Channel::Raft | Channel::Bulk => store.raft_address == address,
            Channel::Client => store.client_address == address,
            Channel::Prophet | Channel::Member => false,
        });
        let members = self.members.iter().filter(move |member| match channel {
            Channel::Prophet => member.rpc_address == address,
            Channel::Member => member.peer_address == address,
            Channel::Raft | Channel::Bulk | Channel::Client => false,
        });
        stores.map(|store| store.node).chain(members.map(|member| member.node))
    }

    /// Whether the store of this data folder was removed or given up.
    pub(crate) fn is_gone(&self, node: NodeToken) -> bool {
        self.stores.values().any(|store| store.node == node && store.state.is_gone())
    }

    /// The first id after the cluster's last restore from snapshots, which is higher with each restore; `None` if there
    /// was none.
    pub fn restored(&self) -> Option<u64> {
        self.stores.values().filter_map(|store| store.restored).max()
    }

    /// A store for logs: with its node's name, if that is known.
    pub fn name_of(&self, store: StoreId) -> String {
        self.stores.get(&store).map_or_else(|| store.to_string(), StoreInfo::full_name)
    }

    /// The part that is worth a write: addresses, not the numbers of heartbeats.
    pub fn essence(&self) -> AddressBook {
        let mut address_book = self.clone();
        for store in std::mem::take(&mut address_book.unconfirmed) {
            address_book.stores.remove(&store);
        }
        for store in address_book.stores.values_mut() {
            store.heard_ms_ago = None;
            (store.available, store.shard_count, store.leader_count) = (0, 0, 0);
        }
        address_book
    }
}
