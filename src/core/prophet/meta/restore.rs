//! Metadata changes for a [restore](crate::restore) from volume snapshots.

use super::{
    MetaMachine, Reply,
    rows::{DROPPED_SHARD_ROW_PREFIX, RECOVERY_ROW_PREFIX, RESTORE_ROW_PREFIX, SHARD_ROW_PREFIX},
};
use crate::{
    engine::{Batch, EngineError},
    types::{KeySpaceLayout, ReplicaId},
    wire::{RestorePlan, StoreInfo, StoreState},
};

impl MetaMachine {
    /// Whether a restore is in progress, so that some shards may still have to be recovered or re-replicated.
    pub(in crate::prophet) fn is_restoring(&self) -> bool {
        self.first_id_after_restore.is_some()
    }

    /// Whether a restore is in progress and `replica` predates it.
    pub(in crate::prophet) fn predates_restore(&self, replica: ReplicaId) -> bool {
        self.first_id_after_restore.is_some_and(|first| replica < first)
    }

    /// Starts a restore by replacing the stores and shards with those in `plan`. This member's own shard descriptors
    /// are discarded. The volume snapshots were taken at different times, so the descriptors may be newer than any
    /// restored replica.
    pub(in crate::prophet) fn begin_restore(
        &mut self,
        plan: &RestorePlan,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        for id in std::mem::take(&mut self.shards).into_keys() {
            self.delete_row(SHARD_ROW_PREFIX, id.0, batch)?;
        }
        self.shards_by_start.clear();
        self.initial_shards_by_store = Default::default();
        for id in std::mem::take(&mut self.recoveries).into_keys() {
            self.delete_row(RECOVERY_ROW_PREFIX, id.0, batch)?;
        }
        for shard in KeySpaceLayout::new(&plan.restored_cluster_state.shards).shards {
            if self.dropped_shards.remove(&shard.id).is_some() {
                self.delete_row(DROPPED_SHARD_ROW_PREFIX, shard.id.0, batch)?;
            }
        }
        // A store whose registration is only in the unapplied tail of this member's log is missing from the plan. The
        // restore did not wait for that store's data, so mark it as lost.
        let unknown = self
            .stores
            .values()
            .filter(|store| plan.restored_cluster_state.stores.iter().all(|known| known.id != store.id));
        let lost: Vec<_> = unknown.map(|store| StoreInfo { state: StoreState::Lost, ..store.clone() }).collect();
        for store in plan.restored_cluster_state.stores.iter().cloned().chain(lost) {
            self.put_store(store, batch)?;
        }
        self.merge_cluster_knowledge(plan.restored_cluster_state.clone(), batch)?;
        assert!(self.header.next_id <= plan.first_allocated_id(), "a restore's first id must exceed all allocated ids");
        self.header.next_id = plan.first_allocated_id() + 1;
        self.first_id_after_restore = Some(plan.survivor.id);
        self.put_row(RESTORE_ROW_PREFIX, 0, &plan.survivor.id, batch)
    }

    pub(super) fn finish_restore(&mut self, batch: &mut Batch) -> Result<Reply, EngineError> {
        self.first_id_after_restore = None;
        self.delete_row(RESTORE_ROW_PREFIX, 0, batch).map(|()| Reply::Done)
    }
}
