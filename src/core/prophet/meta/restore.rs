//! Metadata changes for a [restore](crate::restore) from volume snapshots.

use super::{
    MetaMachine, Reply,
    rows::{DROPPED, RECOVERY, RESTORE, SHARD},
};
use crate::{
    engine::{Batch, EngineError},
    types::{Layout, ReplicaId},
    wire::{RestorePlan, StoreInfo, StoreState},
};

impl MetaMachine {
    /// Whether a restore is in progress, so that some shards may still have to be recovered or re-replicated.
    pub(in crate::prophet) fn is_restoring(&self) -> bool {
        self.restoring.is_some()
    }

    /// Whether a restore is in progress and `replica` predates it.
    pub(in crate::prophet) fn is_fenced(&self, replica: ReplicaId) -> bool {
        self.restoring.is_some_and(|first| replica < first)
    }

    /// Starts a restore by replacing the stores and shards with those in `plan`. This member's own descriptors are
    /// discarded, because they may be newer than any data directory that has the keys.
    pub(in crate::prophet) fn begin_restore(
        &mut self,
        plan: &RestorePlan,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        for id in std::mem::take(&mut self.shards).into_keys() {
            self.delete(SHARD, id.0, batch)?;
        }
        self.starts.clear();
        self.new_shards = Default::default();
        for id in std::mem::take(&mut self.recoveries).into_keys() {
            self.delete(RECOVERY, id.0, batch)?;
        }
        for shard in Layout::new(&plan.knowledge.shards).shards {
            if self.dropped.remove(&shard.id).is_some() {
                self.delete(DROPPED, shard.id.0, batch)?;
            }
        }
        // A store registered only at the tail of this log is missing from the plan. No node waited for that store, so
        // mark it as lost.
        let unknown =
            self.stores.values().filter(|store| plan.knowledge.stores.iter().all(|known| known.id != store.id));
        let lost: Vec<_> = unknown.map(|store| StoreInfo { state: StoreState::Lost, ..store.clone() }).collect();
        for store in plan.knowledge.stores.iter().cloned().chain(lost) {
            self.put_store(store, batch)?;
        }
        self.catch_up(plan.knowledge.clone(), batch)?;
        assert!(self.head.next_id <= plan.first_id(), "a restore begins beyond all ids");
        self.head.next_id = plan.first_id() + 1;
        self.restoring = Some(plan.survivor.id);
        self.put(RESTORE, 0, &plan.survivor.id, batch)
    }

    pub(super) fn finish_restore(&mut self, batch: &mut Batch) -> Result<Reply, EngineError> {
        self.restoring = None;
        self.delete(RESTORE, 0, batch).map(|()| Reply::Done)
    }
}
