//! The store's side of splits and merges: it proposes their commands, and moves keys, clocks and histories between
//! replicas when those commands are applied.

use super::split;
use crate::{
    engine::{Batch, EngineError, View},
    planted::{Bug, planted},
    probe::probe,
    raft::Group,
    shard::{Command, KvMachine},
    store::{Store, budget::Budget, feature::context, lifecycle::replica::FirstLeader, tokens::Proposer},
    types::{Fact, ReplicaId, Shard, ShardId},
};

impl Store {
    /// Reads rows for all splits that need some.
    pub(in crate::store) fn work_on_splits(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(split::SLICE_BYTES);
        for shard in self.splits.scanning() {
            if budget.is_over() {
                break;
            }
            match self.splits.scan(shard, view, &mut budget, self.can_pin(), &mut context!(self)) {
                Ok(Some(command)) => self.propose_split(shard, &command),
                Ok(None) => {}
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(in crate::store) fn propose_split(&mut self, shard: ShardId, command: &Command) {
        let token = self.propose(shard, command, Proposer::Split);
        self.splits.proposed(shard, token, &mut context!(self));
    }

    /// A replica has applied a split: the right half becomes a shard of its own.
    pub(in crate::store) fn split_off(
        &mut self,
        left: Shard,
        right: KvMachine,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let parent = self.replicas.group(left.id).expect("it has just applied its split");
        let (left_id, replica, leads) = (left.id, parent.replica(), parent.leads());
        let shard = right.shard().clone();
        probe!(!leads && self.waiting.count_of(left.id) > 0, "a follower applies a split while reads wait");
        // A snapshot from before the split reserves the keys of both halves, and is useless now.
        self.receiving.stop(left.id, &mut self.keys);
        self.keys.hold(left.id, &left.range);
        self.activity.forget(left.id);
        let kept = left.range.clone();
        self.out.facts.push(Fact::Split { replica, left, right: shard.clone() });
        let here = shard.peer_on(self.id).map(|peer| peer.replica);
        let was_proposed_here = self.splits.take_decided(shard.id);
        let newer = |id| self.replicas.group(shard.id).is_some_and(|group| group.replica() > id);
        let is_quarantined = self.replicas.quarantined(shard.id).is_some();
        let Some(replica) = here.filter(|id| !self.was_destroyed(shard.id, *id) && !newer(*id) && !is_quarantined)
        else {
            // The replica was destroyed before the split, or is quarantined without data. The rows have no owner.
            self.histories.split((left_id, &kept), None);
            self.keys.discard(shard.id, ReplicaId::NONE, shard.range, batch);
            return Ok(());
        };
        Group::write_first(shard.id, replica, &shard.peers, &right, batch)?;
        probe!(leads && !was_proposed_here, "a leader applies a split that an earlier leader proposed");
        let was_proposed_here =
            if planted(Bug::ManyFirstLeaders) { was_proposed_here || leads } else { was_proposed_here };
        let first_leader =
            if was_proposed_here { Some(FirstLeader::Inherit) } else { leads.then_some(FirstLeader::Campaign) };
        self.lifetimes.split_clock(left_id, shard.id);
        self.histories.split((left_id, &kept), Some((shard.id, &shard.range)));
        self.create_with_data(shard, first_leader);
        Ok(())
    }
}
