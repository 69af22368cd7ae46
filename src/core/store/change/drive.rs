//! The store's side of splits and merges: it proposes their commands, and moves keys, clocks and histories between
//! replicas when those commands are applied.

use super::{
    absorb::Claims,
    merge::{self, Advanced},
    split,
};
use crate::{
    engine::{Batch, EngineError, Patience, Table, View},
    planted,
    probe::probe,
    raft::Group,
    shard::{Command, KvMachine},
    store::{
        Send, Store,
        budget::{Budget, clear},
        feature::context,
        keyspace::remnants::Remnant,
        lifecycle::replica::FirstLeader,
        readers::job::Slice,
        tokens::Proposer,
    },
    types::{Epoch, Fact, Shard, ShardId},
    wire::{BoundaryOrder, Frozen, RangeAnswer, Removal},
};

impl Store {
    /// Reads the rows and proposes the commands of the splits that are due.
    pub(in crate::store) fn work_on_splits(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(split::SLICE_BYTES.get());
        for shard in self.features.splits.due() {
            if budget.is_over() {
                break;
            }
            // A replica that misses the split needs a snapshot of the new shard, and none gets past a lost value.
            // A value that this node still seeks may be lost too, and another node may have said so already.
            let range = self.replicas.descriptor(shard).map(|shard| &shard.range);
            if let Some((key, _)) = range.and_then(|range| self.damage.values_in(range).max_by_key(|(_, fate)| *fate)) {
                let refusal = self.damage.refusal(key);
                self.features.splits.end(shard, refusal, &mut context!(self));
                continue;
            }
            let scanned = self.features.splits.view_of(shard).unwrap_or(view).clone();
            let rows = (&scanned, range.map_or(&[][..], |range| &range.end), split::SLICE_BYTES.get());
            let advance = || self.features.splits.advance(shard, view, &mut budget, &mut context!(self));
            match self.readers.try_slice(Slice::Splits, rows, advance).map(Option::flatten) {
                Ok(Some(command)) => {
                    let token = self.propose(shard, &command, Proposer::Split);
                    self.features.splits.proposed(shard, token, &mut context!(self));
                }
                Ok(None) => {}
                Err(EngineError::Damaged(why)) => self.quarantine(shard, why),
                Err(EngineError::DamagedValue(key)) => {
                    self.features.splits.end(shard, self.damage.refusal(&key), &mut context!(self));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// A replica has applied a split: the right half becomes a shard of its own.
    pub(in crate::store) fn split_off(
        &mut self,
        left: Shard,
        mut right: KvMachine,
        batch: &mut Batch,
    ) -> Result<(), EngineError> {
        let parent = self.replicas.group(left.id).expect("it has just applied its split");
        let (left_id, replica, leads) = (left.id, parent.replica(), parent.leads());
        let shard = right.shard().clone();
        probe!(
            SplitsAndMerges,
            !leads && self.waiting.count_of(left.id) > 0,
            "a follower applies a split while reads wait"
        );
        // A snapshot from before the split reserves the keys of both halves, and is useless now.
        planted!(KeepSnapshotOverSplit, let left_id = shard.id);
        self.features.receiving.stop(left_id, &mut self.keys);
        planted!(KeepSnapshotOverSplit, let left_id = left.id);
        self.keys.hold(left.id, &left.range);
        self.features.activity.forget(left.id);
        let kept = left.range.clone();
        self.out.facts.push(Fact::Split { replica, left, right: shard.clone(), leads });
        let here = shard.peer_on(self.id).map(|peer| peer.replica);
        let was_proposed_here = self.features.splits.take_decided(shard.id);
        let newer = |id| self.replicas.group(shard.id).is_some_and(|group| group.replica() > id);
        let is_quarantined = self.replicas.quarantined(shard.id).is_some();
        let Some(replica) = here.filter(|id| !self.was_destroyed(shard.id, *id) && !newer(*id) && !is_quarantined)
        else {
            // The replica was destroyed before the split, or is quarantined without data. The rows have no owner.
            self.features.histories.split((left_id, &kept), None);
            let rows = Remnant::new(self.replicas.group(left_id).expect("it has just applied its split"), &right);
            self.give_up_rows(&rows, None, batch);
            return Ok(());
        };
        right.unpack_sessions(batch)?;
        Group::write_first(shard.id, replica, &shard.peers, &right, batch)?;
        probe!(
            SplitsAndMerges,
            leads && !was_proposed_here,
            "a leader applies a split that an earlier leader proposed"
        );
        planted!(ManyFirstLeaders, let was_proposed_here = was_proposed_here || leads);
        let first_leader =
            if was_proposed_here { Some(FirstLeader::Inherit) } else { leads.then_some(FirstLeader::Campaign) };
        self.features.ttls.split_clock(left_id, shard.id);
        self.features.histories.split((left_id, &kept), Some((shard.id, &shard.range)));
        self.create_with_data(shard, first_leader);
        Ok(())
    }

    /// Whether `shard` is frozen, or about to be.
    #[inline]
    pub(in crate::store) fn is_merging(&self, shard: ShardId) -> bool {
        let is_frozen = || self.replicas.group(shard).and_then(Group::machine).is_some_and(KvMachine::is_frozen);
        self.features.merges.has(shard) || self.unsettled.contains(&shard) && is_frozen()
    }

    /// Reads the rows for the jobs that need them. `view` has all that the groups have applied.
    pub(in crate::store) fn work_on_merges(&mut self, view: &View) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(merge::SLICE_BYTES.get());
        let due: Vec<_> = self.features.merges.due(&self.replicas, self.features.cuts.is_paused()).collect();
        for shard in due {
            if budget.is_over() {
                break;
            }
            let ttls = &self.features.ttls;
            let time = ttls.knows_time(shard, &self.replicas).then(|| ttls.leader_time(shard, self.now));
            let end = self.replicas.descriptor(shard).map_or(&[][..], |shard| &shard.range.end);
            let advance = || self.features.merges.advance(shard, time, view, &mut budget, &mut context!(self));
            match self.readers.try_slice(Slice::Merges, (view, end, Frozen::BYTES_MAX), advance) {
                Ok(Some(Advanced::Done) | None) => {}
                Ok(Some(Advanced::TooLarge)) => self.features.activity.forget(shard),
                Ok(Some(Advanced::Freeze { epoch_version, sums })) => {
                    let token = self.propose(shard, &Command::Freeze { epoch_version, sums }, Proposer::Freeze);
                    self.features.merges.proposed(shard, token, &mut context!(self));
                }
                Err(EngineError::DamagedValue(_)) => {
                    self.features.merges.end(shard, "has a damaged value here", &mut self.out);
                }
                Err(EngineError::Damaged(why)) => {
                    self.features.merges.end(shard, "is damaged here", &mut self.out);
                    self.quarantine(shard, why);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The left shard's answer to [`Send::Absorb`]. Once the merge is confirmed, the replicas of `shard` are removed.
    pub(in crate::store) fn hear_absorbed(&mut self, shard: ShardId, answer: Option<RangeAnswer>) {
        let Some(frozen) = self.features.merges.hear_absorbed(shard, answer, &mut context!(self)) else { return };
        // A peer with another version has missed a split, and has keys that the left shard has not taken.
        let epoch = Epoch { version: frozen.epoch.version, ..Epoch::ENDED };
        for peer in frozen.peers {
            let removal = Removal { shard, replica: peer.replica, epoch };
            match peer.store == self.id {
                true => self.hear_removal_from_peer(removal),
                false => self.out.send_before_commit.push(Send::Removed { to: peer.store, removal }),
            }
        }
    }

    pub(in crate::store) fn claims(&self) -> Claims<'_> {
        Claims { replicas: &self.replicas, keys: &self.keys, recoveries: &self.recoveries }
    }

    /// Frees the keys that replicas wait for. Each of those that gets them has its turn in this batch.
    pub(in crate::store) fn work_on_claims(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
        for shard in self.features.absorptions.claiming(&self.replicas) {
            let Some(right) = self.claims().claim_of(shard).cloned() else { continue };
            let owners = self.claims().old_owners(&right);
            probe!(SplitsAndMerges, !owners.is_empty(), "a store destroys the replica of a shard that is merged");
            self.features.absorptions.report_claim(shard, &right, &mut self.out);
            owners.into_iter().for_each(|owner| self.mark_removed(owner, Some(right.range.clone())));
            for owner in self.features.receiving.older_in(&right) {
                self.features.receiving.stop(owner, &mut self.keys);
            }
            if !self.claims().are_keys_free(shard, &right) {
                continue;
            }
            // The rows are cleared here. Their keys must not be garbage, or the claim would wait for that sweep too.
            if !self.keys.remnants.take(&right.range, None, batch).is_empty() {
                self.keys.garbage.add_unowned(right.id, batch);
            }
            // Other rows without a known owner are left of a replica whose range could not be read.
            // Mostly there are none, which takes one lookup.
            let clear = || clear(Table::Data, &right.range.start, &right.range.end, batch, &mut budget);
            if Patience::Waits.run(clear)?.is_none() {
                self.with_group(shard, Group::grant_claim);
                self.touch(shard);
            }
        }
        Ok(())
    }

    /// A replica has applied a merge. `revision` is the last one of `right`.
    pub(in crate::store) fn grow(&mut self, left: Shard, right: Shard, revision: u64) {
        let group = self.replicas.group(left.id).expect("it has just applied its merge");
        let (replica, leads) = (group.replica(), group.leads());
        self.keys.hold(left.id, &left.range);
        self.features.histories.merge(left.id, &right.range.start, revision);
        self.features.ttls.walk_from(left.id, &right.range.start, &context!(self));
        self.features.activity.keep_idle(left.id);
        self.out.facts.push(Fact::Merged { replica, left, right, leads });
    }

    /// On the leader of a grown shard: confirms its merge, or keeps it awake until that is possible.
    fn confirm_merge(&mut self, shard: ShardId) {
        let Some(grown) = self.replicas.led_machine(shard).map(KvMachine::shard) else { return };
        if self.features.absorptions.check_members(grown, self.id) && !self.features.cuts.is_paused() {
            self.features.absorptions.stop_watching(shard);
            self.propose(shard, &Command::Confirm { epoch_version: grown.epoch.version }, Proposer::ConfirmMerge);
        } else {
            self.with_group(shard, Group::wake);
        }
    }

    /// An order has no answer: the next heartbeats show its effect.
    pub(in crate::store) fn move_boundary(&mut self, BoundaryOrder { shard, version, split_key }: BoundaryOrder) {
        let machine = self.replicas.led_machine(shard).filter(|machine| machine.shard().epoch.version == version);
        let Some(machine) = machine.filter(|machine| !machine.is_unsettled()) else { return };
        if self.features.merges.has(shard) || self.features.splits.has(shard) {
            return;
        }
        let is_idle = self.features.activity.is_unchanged(shard, machine.sums());
        match split_key {
            Some(key) if machine.shard().range.contains(&key) => {
                drop(self.features.splits.split_at(None, shard, key, false, &mut context!(self)))
            }
            None if is_idle && !machine.shard().range.start.is_empty() => {
                self.features.merges.begin(shard, None, &context!(self))
            }
            _ => {}
        }
    }

    /// Goes on with the merges and deletions in the shards that this store leads.
    pub(in crate::store) fn settle_shards(&mut self) {
        for shard in self.unsettled.clone() {
            let machine = self.replicas.group(shard).and_then(Group::machine);
            if !machine.is_some_and(KvMachine::is_unsettled) {
                self.unsettled.remove(&shard);
            }
            match self.replicas.led_machine(shard) {
                Some(machine) if machine.is_frozen() => self.features.merges.begin(shard, None, &context!(self)),
                Some(machine) if machine.is_grown() => self.confirm_merge(shard),
                _ => self.features.absorptions.stop_watching(shard),
            }
        }
        self.sweep();
    }
}
