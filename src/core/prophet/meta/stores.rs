//! Maintains the store records in Prophet's replicated metadata: registers stores, persists their heartbeats and
//! changes their states.

use super::{MetaMachine, Reply, rows::STORE_ROW_PREFIX};
use crate::{
    engine::{Batch, EngineError},
    types::{ClusterVersion, StoreId},
    wire::{StoreInfo, StoreState},
};

impl MetaMachine {
    /// Returns the lowest value of `version_of` among the stores that are not lost or removed.
    pub(in crate::prophet) fn lowest_store_version(
        &self,
        version_of: impl Fn(&StoreInfo) -> ClusterVersion,
    ) -> ClusterVersion {
        let in_use = self.stores.values().filter(|store| !store.state.is_lost_or_removed());
        in_use.map(version_of).min().unwrap_or_default()
    }

    /// Returns the next cluster version to switch to: the lowest data directory version among the stores that are not
    /// lost or removed. Returns `None` unless that is newer than the current cluster version.
    pub(in crate::prophet) fn next_cluster_version(&self) -> Option<ClusterVersion> {
        let ready = self.lowest_store_version(|store| store.data_dir_version);
        (ready > self.version()).then_some(ready)
    }

    pub(super) fn register_store(
        &mut self,
        info: StoreInfo,
        split_keys: &[Vec<u8>],
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        if let Some(known) = self.store_of(info.node) {
            return Ok(Reply::StoreRegistered(known.id));
        }
        // Reject the new node unless its build supports the highest cluster version to which any active store has
        // raised its data directory. Once one store has done so, the upgrade cannot be rolled back.
        let in_use = self.stores.values().filter(|store| !store.state.is_lost_or_removed());
        let newest = in_use.map(|store| store.data_dir_version).max().unwrap_or_default().max(self.header.version);
        if let Some(reason) = outdated_build_error(info.supported_cluster_version, newest) {
            return Ok(Reply::Refused(reason));
        }
        let id = StoreId(self.allocate_id());
        self.put_store(StoreInfo { id, ..info }, batch)?;
        if self.shards.is_empty() {
            self.create_shards(id, split_keys, batch)?;
        }
        Ok(Reply::StoreRegistered(id))
    }

    pub(super) fn put_store(&mut self, info: StoreInfo, batch: &mut Batch) -> Result<(), EngineError> {
        let info = StoreInfo { heartbeat_age_ms: None, ..info };
        self.put_row(STORE_ROW_PREFIX, info.id.0, &info, batch)?;
        self.stores.insert(info.id, info);
        Ok(())
    }

    pub(super) fn put_stores(&mut self, infos: Vec<StoreInfo>, batch: &mut Batch) -> Result<Reply, EngineError> {
        for info in infos {
            let known = self.stores.get(&info.id);
            let Some(known) = known
                .filter(|known| known.node == info.node && info.incarnation.is_same_or_successor_of(known.incarnation))
            else {
                continue;
            };
            // Keep the store's state: only Prophet changes it, never the store's own report.
            let state = known.state;
            self.put_store(StoreInfo { state, ..info }, batch)?;
        }
        Ok(Reply::Done)
    }

    pub(super) fn set_store_state(
        &mut self,
        store: StoreId,
        state: StoreState,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let Some(info) = self.stores.get(&store).filter(|info| info.state != StoreState::Removed).cloned() else {
            return Ok(Reply::NoChange);
        };
        // Check again on apply: the store may have received a replica since the leader validated the command.
        let has_replicas = || self.shards.values().any(|shard| shard.peer_on(store).is_some());
        // Missed heartbeats must not end a drain by marking the store Down.
        let ends_drain = info.state == StoreState::Draining && state == StoreState::Down;
        let revives_lost_store = info.state == StoreState::Lost && state != StoreState::Removed;
        if state == StoreState::Removed && has_replicas() || ends_drain || revives_lost_store {
            return Ok(Reply::NoChange);
        }
        if [info.state, state].contains(&StoreState::Draining) {
            self.bump_policy_version();
        }
        self.put_store(StoreInfo { state, ..info }, batch)?;
        Ok(Reply::Done)
    }
}

/// Returns an error message if `supported_version`, the newest cluster version that a node's build supports, is below
/// `required_version`.
pub(in crate::prophet) fn outdated_build_error(
    supported_version: ClusterVersion,
    required_version: ClusterVersion,
) -> Option<String> {
    (supported_version < required_version).then(|| {
        format!(
            "the cluster has {required_version}, and this build knows {} at most; start the node with a newer build",
            supported_version.0
        )
    })
}
