//! What a node remembers about the cluster: addresses, Prophet's members, routes and settings. The address book is
//! persisted, so that a restarted node can serve without Prophet.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv_base::{
    config::ClusterSettings,
    log,
    stored::saved_versions::SavedFencingState,
    types::{ClusterVersion, NodeToken, ShardRoute, StoreId},
    wire::{MemberInfo, StoreHeartbeatResponse, StoreInfo},
};
use matrixkv_env::{Channel, ReplyPath};
use serde::{Deserialize, Serialize};

/// A node's persisted copy of the cluster's addresses, routes and settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AddressBook {
    /// Stores by id.
    pub stores: BTreeMap<StoreId, StoreInfo>,
    /// Prophet's members.
    pub members: Vec<MemberInfo>,
    /// The last known shard routes, which seed the route cache after a restart.
    pub routes: Vec<ShardRoute>,
    /// The cluster settings that Prophet last sent.
    pub settings: Option<ClusterSettings>,
    /// The cluster version that Prophet last sent.
    pub version: ClusterVersion,
    /// State for detecting a stale copy of a data directory: the last seen versions of other nodes' directories, and
    /// the reason if this node's own directory was rejected as stale.
    pub versions: SavedFencingState,
    /// Stores that only another node has reported, and that neither Prophet nor a local replica has confirmed. They may
    /// belong to a copy of this cluster, so they are not persisted, and their messages cannot make this node exit.
    #[serde(skip)]
    pub unconfirmed: BTreeSet<StoreId>,
}

impl AddressBook {
    /// Updates stores, members and settings from Prophet's response to a store heartbeat.
    pub fn apply_heartbeat_response(
        &mut self,
        StoreHeartbeatResponse { stores, members, settings, .. }: &StoreHeartbeatResponse,
    ) {
        self.update_from_prophet(stores.clone(), members.clone());
        self.settings = Some(ClusterSettings::clone(settings));
    }

    /// Updates stores and members from Prophet, and marks those stores as confirmed. An empty member list is ignored.
    pub fn update_from_prophet(&mut self, stores: Vec<StoreInfo>, members: Vec<MemberInfo>) {
        for store in stores {
            if self.unconfirmed.remove(&store.id) && self.knows_store_with_other_data_dir(&store) {
                self.stores.remove(&store.id);
            }
            self.update_store(store);
        }
        if !members.is_empty() {
            self.members = members;
        }
    }

    /// Updates the address book with store records from another node. That source is less trusted than Prophet, so a
    /// store that this node did not know before is marked as unconfirmed.
    pub fn update_from_peer(&mut self, stores: Vec<StoreInfo>) {
        for store in stores {
            if self.knows_store_with_other_data_dir(&store) {
                continue;
            }
            if store.state.is_lost_or_removed() {
                self.unconfirmed.remove(&store.id);
            } else if !self.stores.contains_key(&store.id) {
                self.unconfirmed.insert(store.id);
            }
            self.update_store(store);
        }
    }

    fn knows_store_with_other_data_dir(&self, store: &StoreInfo) -> bool {
        self.stores.get(&store.id).is_some_and(|known| known.node != store.node)
    }

    fn update_store(&mut self, store: StoreInfo) {
        let known = self.stores.get(&store.id);
        // Never revive a removed or lost store. The reporting node may not have learned of its removal yet.
        if known.is_some_and(|known| known.state.is_lost_or_removed() && !store.state.is_lost_or_removed()) {
            return;
        }
        // Prefer the later incarnation, because a restart may have changed the store's addresses.
        if known.is_none_or(|known| known.incarnation <= store.incarnation) {
            if known.is_none_or(|known| (&known.name, &known.raft_address) != (&store.name, &store.raft_address)) {
                log::info!(store = store.full_name(), address = store.raft_address, "discovered a store");
            }
            self.stores.insert(store.id, store);
        }
    }

    /// Returns the nodes that use `address` for `channel`. There can be several if a node lost its data directory and
    /// rejoined.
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

    /// Returns whether `node` has responded at the address of another store, as it does while DNS names are stale. An
    /// unknown node may have replaced the store there, and an unknown address may be its own, so neither counts.
    pub fn is_in_place_of_another(&self, node: NodeToken, via: &ReplyPath) -> bool {
        let ReplyPath::OutboundConnection { channel, address } = via else { return false };
        let expected = Vec::from_iter(self.nodes_at(*channel, address));
        !expected.is_empty() && !expected.contains(&node) && self.stores.values().any(|store| store.node == node)
    }

    /// Returns whether the store whose data directory has the token `node` is removed or lost.
    pub(crate) fn is_lost_or_removed(&self, node: NodeToken) -> bool {
        self.stores.values().any(|store| store.node == node && store.state.is_lost_or_removed())
    }

    /// Returns the first id allocated after the cluster's last restore from volume snapshots, or `None` if there was
    /// none. The value increases with each restore.
    pub fn first_id_after_last_restore(&self) -> Option<u64> {
        self.stores.values().filter_map(|store| store.first_id_after_restore).max()
    }

    /// Formats `store` for log messages, with its node's name if that is known.
    pub fn name_of(&self, store: StoreId) -> String {
        self.stores.get(&store).map_or_else(|| store.to_string(), StoreInfo::full_name)
    }

    /// Returns the part of the address book that is worth persisting, without unconfirmed stores and heartbeat
    /// statistics.
    pub fn persistent_part(&self) -> AddressBook {
        let mut address_book = self.clone();
        for store in std::mem::take(&mut address_book.unconfirmed) {
            address_book.stores.remove(&store);
        }
        for store in address_book.stores.values_mut() {
            store.heartbeat_age_ms = None;
            (store.available_disk_bytes, store.shard_count, store.leader_count) = (0, 0, 0);
        }
        address_book
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_store_at_the_address_of_another_is_out_of_place() {
        let mut book = AddressBook::default();
        for (id, address) in [(1, "one:2"), (2, "two:2")] {
            let (id, node) = (StoreId(id), NodeToken(id));
            book.stores.insert(id, StoreInfo { id, node, client_address: address.into(), ..StoreInfo::default() });
        }
        let is_out_of_place = |node, address: &str| {
            let via = ReplyPath::OutboundConnection { channel: Channel::Client, address: address.into() };
            book.is_in_place_of_another(NodeToken(node), &via)
        };
        assert!(is_out_of_place(1, "two:2"));
        assert!(!is_out_of_place(1, "one:2"));
        assert!(!is_out_of_place(1, "its-old-name:2"));
        assert!(!is_out_of_place(3, "two:2"), "a successor");
    }
}
