//! Shard metadata: the descriptors that leaders report, and the recoveries of shards that have lost their quorum.

use super::{
    MetaMachine, Reply,
    rows::{DROPPED_SHARD_ROW_PREFIX, RECOVERY_ROW_PREFIX, SHARD_ROW_PREFIX},
};
use crate::{
    engine::{Batch, EngineError},
    types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::ShardRecoveryCommand,
};

impl MetaMachine {
    pub(super) fn create_shards(
        &mut self,
        store: StoreId,
        split_keys: &[Vec<u8>],
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        for range in KeyRange::all().split_at_keys(split_keys) {
            let id = ShardId(self.allocate_id());
            let peer = Peer { replica: ReplicaId(self.allocate_id()), store, role: PeerRole::Voter };
            let shard = Shard { id, range, epoch: Epoch::FIRST, peers: vec![peer] };
            self.put_row(SHARD_ROW_PREFIX, id.0, &shard, batch)?;
            self.insert_shard(shard);
        }
        Ok(())
    }

    /// Whether [`Self::create_shards`] created this shard at one of the `split_keys`, as opposed to a later split at
    /// the same key.
    pub(in crate::prophet) fn is_initial_shard(&self, shard: &Shard, split_keys: &[Vec<u8>]) -> bool {
        let has_early_id = |first: &Shard| shard.id.0 <= first.id.0 + 2 * split_keys.len() as u64;
        split_keys.binary_search(&shard.range.start).is_ok() && self.shard_of(&[]).is_none_or(has_early_id)
    }

    pub(super) fn insert_shard(&mut self, shard: Shard) {
        let initial_store = |shard: &Shard| match shard.peers[..] {
            [peer] if shard.epoch == Epoch::FIRST => Some(peer.store),
            _ => None,
        };
        self.initial_shards_by_store.remove(shard.id, self.shards.get(&shard.id).and_then(initial_store));
        self.initial_shards_by_store.add(shard.id, initial_store(&shard));
        self.unindex_start_key(shard.id);
        self.shards_by_start.insert((shard.range.start.clone(), shard.id));
        self.shards.insert(shard.id, shard);
    }

    fn unindex_start_key(&mut self, id: ShardId) {
        self.shards
            .get(&id)
            .into_iter()
            .for_each(|known| _ = self.shards_by_start.remove(&(known.range.start.clone(), id)));
    }

    /// Returns the shards whose first key is in `range`, in key order.
    pub(in crate::prophet) fn shards_starting_in(&self, range: &KeyRange) -> impl Iterator<Item = &Shard> {
        let from = self.shards_by_start.range((range.start.clone(), ShardId(0))..);
        from.take_while(|(start, _)| range.contains(start)).map(|(_, id)| &self.shards[id])
    }

    /// Returns the last shard whose first key is less than `key`.
    pub(in crate::prophet) fn shard_before(&self, key: &[u8]) -> Option<&Shard> {
        self.shards_by_start.range(..(key.to_vec(), ShardId(0))).next_back().map(|(_, id)| &self.shards[id])
    }

    /// Returns the shard that contains `key`.
    pub(in crate::prophet) fn shard_of(&self, key: &[u8]) -> Option<&Shard> {
        self.shard_before(&[key, &[0]].concat()).filter(|shard| shard.range.contains(key))
    }

    /// Returns the first key of `shard` if it was merged away, and `None` otherwise.
    pub(in crate::prophet) fn start_key_of_dropped_shard(&self, shard: ShardId) -> Option<&[u8]> {
        self.dropped_shards.get(&shard).map(Vec::as_slice)
    }

    pub(super) fn drop_shards(
        &mut self,
        shards: Vec<(ShardId, Vec<u8>)>,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        for (id, start) in shards {
            self.unindex_start_key(id);
            if let Some(shard) = self.shards.remove(&id) {
                self.initial_shards_by_store.remove(id, shard.peers.iter().map(|peer| peer.store));
                self.confirm_recovery(&shard, batch)?;
                self.delete_row(SHARD_ROW_PREFIX, id.0, batch)?;
            }
            self.put_row(DROPPED_SHARD_ROW_PREFIX, id.0, &(id, &start), batch)?;
            self.dropped_shards.insert(id, start);
        }
        Ok(Reply::Done)
    }

    pub(super) fn put_shards(&mut self, shards: Vec<Shard>, batch: &mut Batch) -> Result<Reply, EngineError> {
        for shard in shards {
            let known = self.shards.get(&shard.id);
            let is_newer =
                known.is_none_or(|known| known.epoch != shard.epoch && !shard.epoch.is_older_than(known.epoch));
            if is_newer && !self.dropped_shards.contains_key(&shard.id) {
                self.confirm_recovery(&shard, batch)?;
                self.put_row(SHARD_ROW_PREFIX, shard.id.0, &shard, batch)?;
                self.insert_shard(shard);
            }
        }
        Ok(Reply::Done)
    }

    pub(super) fn apply_shard_recovery(
        &mut self,
        recovery: ShardRecoveryCommand,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        let is_decided = |shard: &Shard| {
            let known = self.shards.get(&shard.id);
            known.is_some_and(|known| known.epoch.quorum_loss_count() >= shard.epoch.quorum_loss_count())
                || self.dropped_shards.contains_key(&shard.id)
        };
        if recovery.new_shards.iter().any(is_decided) {
            return Ok(Reply::NoChange);
        }
        for shard in &recovery.new_shards {
            self.put_row(SHARD_ROW_PREFIX, shard.id.0, shard, batch)?;
            self.insert_shard(shard.clone());
        }
        self.put_row(RECOVERY_ROW_PREFIX, recovery.shard.0, &recovery, batch)?;
        self.recoveries.insert(recovery.shard, recovery);
        Ok(Reply::Done)
    }

    /// Marks `shard` as recovered if its epoch counts at least as many quorum losses as the epoch that its pending
    /// recovery assigned to it. Deletes the record of that recovery once all of its shards are recovered.
    fn confirm_recovery(&mut self, shard: &Shard, batch: &mut Batch) -> Result<(), EngineError> {
        let is_confirmed = |target: &Shard| {
            target.id == shard.id && target.epoch.quorum_loss_count() <= shard.epoch.quorum_loss_count()
        };
        let Some(recovery_entry) =
            self.recoveries.values_mut().find(|recovery| recovery.new_shards.iter().any(is_confirmed))
        else {
            return Ok(());
        };
        recovery_entry.new_shards.retain(|target| !is_confirmed(target));
        let id = recovery_entry.shard;
        let remaining = recovery_entry.clone();
        if remaining.new_shards.is_empty() {
            self.recoveries.remove(&id);
            return self.delete_row(RECOVERY_ROW_PREFIX, id.0, batch);
        }
        self.put_row(RECOVERY_ROW_PREFIX, id.0, &remaining, batch)
    }
}
