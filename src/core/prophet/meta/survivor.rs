//! Metadata changes for a member that forms a new group after Prophet has lost its quorum. Also builds the *policy*
//! (users, settings and drains), which all nodes cache so that it survives such a loss.

use super::{MetaMachine, rows::MEMBER_ROW_PREFIX};
use crate::{
    engine::{Batch, EngineError},
    migrate,
    probe::probe,
    types::KeySpaceLayout,
    wire::{ClusterPolicy, KnownClusterMetadata, MemberInfo, StoreInfo, StoreState},
};

/// Number of ids to skip when one surviving member rebuilds Prophet after a quorum loss. More than the lost members can
/// have allocated without the survivor's knowledge, so that no id is used twice.
const IDS_SKIPPED_AFTER_QUORUM_LOSS: u64 = 1 << 32;

impl MetaMachine {
    /// Returns the state that administrators control: users, settings and draining stores.
    pub(in crate::prophet) fn policy(&self) -> ClusterPolicy {
        let draining = self.stores.values().filter(|store| store.state == StoreState::Draining);
        ClusterPolicy {
            version: self.header.next_id,
            users: self.users.clone(),
            settings: self.header.settings.clone(),
            draining_stores: draining.map(|store| store.id).collect(),
        }
    }

    /// Advances the policy version, which tells nodes whether their cached copy of the users, settings and drains is
    /// out of date. The version is the value of Prophet's id counter, so advancing it consumes an id.
    pub(super) fn bump_policy_version(&mut self) {
        if migrate::policy_changes_allocate_ids(self.version()) {
            self.allocate_id();
        }
    }

    /// Returns this member's record of the stores, shards, members, users and settings, for rebuilding Prophet after a
    /// quorum loss.
    pub(in crate::prophet) fn export_cluster_knowledge(&self) -> KnownClusterMetadata {
        KnownClusterMetadata {
            stores: self.stores.values().cloned().collect(),
            shards: self.shards.values().cloned().collect(),
            members: self.members(),
            version: self.version(),
            policy: migrate::policy_changes_allocate_ids(self.version()).then(|| self.policy()),
        }
    }

    /// Whether Prophet has ever recovered from a quorum loss. If so, a shard descriptor may have missed any number of
    /// replica moves.
    pub(in crate::prophet) fn had_quorum_loss(&self) -> bool {
        self.header.next_id >= IDS_SKIPPED_AFTER_QUORUM_LOSS
    }

    /// Makes `own` the only member, because the others are permanently lost. Also skips the ids that they may have
    /// allocated without this member's knowledge.
    pub(in crate::prophet) fn become_sole_member(
        &mut self,
        own: &MemberInfo,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        self.put_row(MEMBER_ROW_PREFIX, own.id.0, own, batch)?;
        self.members.insert(own.id, own.clone());
        let others: Vec<_> = self.members.keys().copied().filter(|id| *id != own.id).collect();
        for id in others {
            self.remove_member_allowing_rejoin(id, batch)?;
        }
        self.header.next_id += IDS_SKIPPED_AFTER_QUORUM_LOSS;
        // Verify the checksum explicitly. Recoveries and restores change the metadata outside of any command, so the
        // usual check after each command does not cover them.
        self.verify_checksum();
        Ok(())
    }

    /// Merges the stores, shards, users and settings that other nodes have cached into this member's metadata. Used
    /// after Prophet has lost its quorum, when this member may have missed updates.
    pub(in crate::prophet) fn merge_cluster_knowledge(
        &mut self,
        from_nodes: KnownClusterMetadata,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let mut known = self.export_cluster_knowledge();
        probe!(
            Recovery,
            from_nodes.policy_version() > known.policy_version(),
            "a member of Prophet that goes on alone gets a newer policy"
        );
        known.merge(from_nodes);
        let KnownClusterMetadata { stores, mut shards, version, policy, .. } = known;
        self.header.version = version;
        let is_draining = |store: &StoreInfo| match &policy {
            Some(policy) => policy.draining_stores.contains(&store.id),
            None => store.state == StoreState::Draining,
        };
        for store in stores {
            probe!(
                Recovery,
                !self.stores.contains_key(&store.id),
                "a member of Prophet that goes on alone hears of a new store"
            );
            let state = match store.state {
                StoreState::Lost | StoreState::Removed => store.state,
                _ if is_draining(&store) => StoreState::Draining,
                StoreState::Down => StoreState::Down,
                StoreState::Up | StoreState::Draining => StoreState::Up,
            };
            self.put_store(StoreInfo { state, ..store }, batch)?;
        }
        // Drop superseded descriptors: a route cache may still have a shard whose keys an earlier recovery gave to
        // another shard.
        let mut current: Vec<_> = KeySpaceLayout::new(&shards).shards.into_iter().map(|shard| shard.id).collect();
        current.sort_unstable();
        shards.retain(|shard| current.binary_search(&shard.id).is_ok());
        probe!(Recovery, shards.len() > self.shards.len(), "a member of Prophet that goes on alone hears of a split");
        self.put_shards(shards, batch)?;
        if let Some(ClusterPolicy { version: policy_version, users, settings, .. }) = policy {
            self.set_users(users, batch)?;
            self.header.settings = settings;
            self.header.next_id = self.header.next_id.max(policy_version);
        }
        self.recount_store_locations();
        Ok(())
    }
}
