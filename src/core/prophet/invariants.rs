//! Invariants of a Prophet member, asserted after each ready cycle. A failed assertion makes the node exit.

use super::Prophet;
use crate::types::Role;

impl Prophet {
    pub(super) fn assert_invariants(&self) {
        let Some(meta) = self.cluster_metadata() else { return };
        let has_admin = meta.users().iter().any(|user| user.role == Role::Admin);
        assert!(has_admin || meta.users().is_empty(), "users exist, but none is an administrator");
        if !self.leader_state.is_leader() {
            return;
        }
        let leader = self.leader_state.get();
        assert!(self.group.is_leader(), "leader state exists although this member is not the leader");
        let ids = leader.reserved_ids();
        assert!(ids.end <= meta.next_id(), "reserved ids {ids:?} exceed the id counter {}", meta.next_id());
        let shard = meta.shards().last_key_value().map_or(0, |(shard, _)| shard.0);
        let store = meta.stores().last_key_value().map_or(0, |(store, _)| store.0);
        assert!(
            ids.is_empty() || ids.start > shard.max(store),
            "reserved ids {ids:?} are not above the last shard id {shard} and store id {store}"
        );
        self.leader_state.view().assert_invariants();
    }
}
