//! The store's side of TTLs: it proposes the removals that [`super::Ttls`] finds due.

use bytes::Bytes;

use super::{SLICE_BYTES, entry_bytes, known::KEY_BYTES};
use crate::{
    engine::{EngineError, View},
    raft::Group,
    store::{Store, budget::Budget, feature::context, readers::job::Slice, tokens::Proposer},
    types::ShardId,
};

impl Store {
    /// Goes on with the scans for TTLs, and removes expired keys.
    pub(in crate::store) fn work_on_ttls(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(SLICE_BYTES.get());
        for shard in self.features.ttls.walking() {
            let mut locks = Vec::new();
            let end = self.replicas.descriptor(shard).map_or(&[][..], |shard| &shard.range.end);
            let walk = || self.features.ttls.walk(shard, view, &mut budget, &mut locks, &context!(self));
            let walked = self.readers.try_slice(Slice::Walks, (view, end, SLICE_BYTES.get()), walk);
            for (key, owner) in locks {
                self.features.locks.learn(shard, key, &owner, &mut context!(self));
            }
            match walked {
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                Err(EngineError::DamagedValue(key)) => {
                    self.features.ttls.pause_walk(shard, &key, self.damage.is_lost(&key));
                }
                other => drop(other?),
            }
        }
        self.features.ttls.mark_due(&self.dirty);
        while let Some(shard) = self.features.ttls.next_due() {
            self.remove_expired_of(shard);
        }
        Ok(())
    }

    pub(in crate::store) fn tick_ttls(&mut self) {
        for shard in self.features.ttls.tick(self.now) {
            self.remove_expired_of(shard);
        }
    }

    /// Before the pause of a cut: each led shard that may have overdue keys removes them, and writes its time for those
    /// that it does not know yet or that do not fit into the entry.
    pub(in crate::store) fn expire_before_cut(&mut self) {
        if self.has_no_space_for_entries() {
            return;
        }
        for shard in self.features.ttls.tick(self.now) {
            if self.features.ttls.may_show_overdue(shard, self.now, &self.replicas)
                && self.replicas.group(shard).is_some_and(Group::has_applied_own_term)
                && !self.is_merging(shard)
            {
                self.remove_expired_of(shard);
                self.propose_removal(shard, Vec::new());
            }
        }
    }

    fn remove_expired_of(&mut self, shard: ShardId) {
        let may_propose =
            !self.has_no_space_for_entries() && !self.features.cuts.is_paused() && !self.is_merging(shard);
        let group = self.replicas.group_mut(shard).filter(|group| group.has_applied_own_term() && may_propose);
        let has_newcomer = group.map(Group::take_has_newcomer);
        let Some(plan) = self.features.ttls.plan(shard, has_newcomer, &context!(self)) else { return };
        if let Some(keys) = plan.removal {
            self.propose_removal(shard, keys);
        }
        if plan.has_overdue {
            self.with_group(shard, Group::fence_reads);
        }
    }

    /// Proposes to remove those of these keys that have expired by now. False if the proposal is refused.
    pub(in crate::store) fn propose_removal(&mut self, shard: ShardId, keys: Vec<(Bytes, u64)>) -> bool {
        let Some(command) = self.features.ttls.command(shard, &keys, &context!(self)) else { return false };
        let token = self.propose(shard, &command, Proposer::Expiry);
        self.features.ttls.proposed(shard, token, keys);
        token.is_some()
    }

    /// The read of `token` has found expired values: the leader does not know their keys yet, or has many others to
    /// remove. A leader proposes to remove the first of them, and reads again. False if the read is to be refused.
    pub(in crate::store) fn remove_and_read_again(
        &mut self,
        shard: ShardId,
        token: u64,
        mut keys: Vec<(Bytes, u64)>,
    ) -> bool {
        let mut bytes = 0;
        keys.retain(|(key, _)| {
            let fits = bytes < entry_bytes(&self.config);
            bytes += key.len() + KEY_BYTES;
            fits
        });
        keys.sort_by_key(|(_, due)| *due);
        self.propose_removal(shard, keys)
            && self.with_group(shard, |group| {
                group.fence_reads();
                group.read(token, false)
            }) == Some(Ok(()))
    }
}
