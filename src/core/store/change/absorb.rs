//! The left shard's part in a merge. Each of its replicas stops before an `Absorb` that takes effect, until this store
//! has freed the keys. Its leader then confirms the merge, when all members have applied it.
//!
//! Invariants:
//! - the store itself destroys the older owners of the keys, so that no merge waits for Prophet. A committed `Absorb`
//!   proves that they have ended. A newer owner may be alive;
//! - a shard is not split before the confirmation: the new shard would keep a lagging member from its keys for ever.

use std::collections::BTreeMap;

use crate::{
    engine::{Batch, EngineError, Table},
    planted::{Bug, planted},
    probe::probe,
    raft::{Group, Refused},
    shard::{Command, KvMachine},
    store::{
        Store,
        budget::{Budget, clear},
        feature::context,
        lifecycle::replica::Replica,
        tokens::Proposer,
    },
    types::{Fact, ReplicaId, Shard, ShardId},
    wire::{DataReply, Frozen, RaftMessage, RangeAnswer, Refusal, decode},
};

/// The replicas of a store that take part in a merge as its left shard.
#[derive(Default)]
pub struct Absorptions {
    /// Those that wait for keys, each with the frozen shard that was last reported for it.
    claims: BTreeMap<ShardId, Option<ShardId>>,
    /// Of the grown shards that this store leads: the newest version that the messages of each member have shown.
    shown: BTreeMap<ShardId, BTreeMap<ReplicaId, u64>>,
}

impl Absorptions {
    pub fn len(&self) -> usize {
        self.claims.len()
    }

    #[inline]
    pub fn hear(&mut self, message: &RaftMessage) {
        if let Some(shown) = self.shown.get_mut(&message.shard) {
            let version = shown.entry(message.from.replica).or_default();
            *version = message.epoch.version.max(*version);
        }
    }

    pub fn forget(&mut self, shard: ShardId) {
        self.shown.remove(&shard);
    }
}

impl Store {
    /// The answer to an `Absorb` that needs no entry in the log of `shard`.
    pub(in crate::store) fn judge_absorb(&self, shard: ShardId, right: &Frozen, only_asks: bool) -> Option<DataReply> {
        let own = self.replicas.group(shard)?.machine()?;
        let sent = if only_asks { decode::<KvMachine>(&right.machine).ok() } else { KvMachine::of_frozen(right) };
        let invalid = |why: &str| Some(DataReply::Refused(Refusal::Invalid(why.into())));
        let Some(right) = sent.as_ref().map(KvMachine::shard).filter(|right| right.is_sound()) else {
            return invalid("the rows of a frozen shard are not those that it has counted");
        };
        let end = &own.shard().range.end;
        match own.has_absorbed(right) {
            true => Some(own.absorbed().into()),
            false if !end.is_empty() && *end < right.range.start => Some(RangeAnswer::Next(end.clone().into()).into()),
            false if only_asks && self.replicas.led_machine(shard).is_some() => {
                invalid("this shard has not absorbed that one")
            }
            false if only_asks => Some(DataReply::Refused(self.replicas.refusal_of(shard, Refused::NotLeader))),
            false => None,
        }
    }

    /// After a turn of `shard`, which has stopped before an `Absorb`.
    pub(in crate::store) fn note_claim(&mut self, shard: ShardId) {
        self.absorptions.claims.entry(shard).or_default();
    }

    /// The frozen shard for whose keys the replica of `shard` waits. A recovery takes no other keys than Prophet has
    /// planned for, so it ends before such a merge.
    fn claim_of(&self, shard: ShardId) -> Option<&Shard> {
        let group = self.replicas.active(shard)?;
        let is_planned = |right: &&Shard| {
            let mut targets = self.recoveries.targets();
            let own = self.keys.held_by(shard);
            targets
                .any(|target| own.is_some_and(|own| target.range.overlaps(own)) && target.range.overlaps(&right.range))
        };
        group.claim().filter(|right| !group.has_left() || is_planned(right))
    }

    /// Whether a recovery cannot apply more of the log of `shard`.
    pub(in crate::store) fn ends_before_merge(&self, shard: ShardId) -> bool {
        self.replicas.active(shard).is_some_and(|group| group.claim().is_some()) && self.claim_of(shard).is_none()
    }

    /// The replicas with keys of `right` that are not newer, and can be destroyed now.
    fn old_owners(&self, right: &Shard) -> Vec<ShardId> {
        let version = |owner: ShardId| match self.replicas.get(owner)? {
            Replica::Serving(open) => Some(open.group.machine()?.shard().epoch.version),
            Replica::Quarantined(bad) if !bad.is_removed && !bad.replica.is_none() => Some(bad.version),
            _ => None,
        };
        if planted(Bug::LeaveOldOwners) {
            return Vec::new();
        }
        let newest = right.epoch.version;
        let newest = if planted(Bug::EvictNewer) { u64::MAX } else { newest };
        let is_old = |version: u64| version <= newest;
        let mut owners = self.keys.shards_in(&right.range);
        owners.retain(|owner| version(*owner).is_some_and(is_old) && !self.recoveries.has(*owner));
        owners
    }

    fn are_keys_free(&self, shard: ShardId, right: &Shard) -> bool {
        if planted(Bug::AbsorbOverOwners) {
            return true;
        }
        self.keys.is_free(shard, &right.range)
    }

    pub(in crate::store) fn has_work_on_claims(&self) -> bool {
        let may_go_on = |shard, right| self.are_keys_free(shard, right) || !self.old_owners(right).is_empty();
        self.absorptions.claims.keys().any(|shard| self.claim_of(*shard).is_some_and(|right| may_go_on(*shard, right)))
    }

    /// Frees the keys that replicas wait for. Each of those that gets them has its turn in this batch.
    pub(in crate::store) fn work_on_claims(&mut self, batch: &mut Batch) -> Result<(), EngineError> {
        self.absorptions
            .claims
            .retain(|shard, _| self.replicas.group(*shard).is_some_and(|group| group.claim().is_some()));
        let mut budget = Budget::of_bytes(self.config.snapshot_chunk_bytes);
        for (shard, reported) in self.absorptions.claims.clone() {
            let Some(right) = self.claim_of(shard).cloned() else { continue };
            let owners = self.old_owners(&right);
            probe!(!owners.is_empty(), "a store destroys the replica of a shard that is merged");
            if reported != Some(right.id) {
                self.absorptions.claims.insert(shard, Some(right.id));
                self.out.facts.push(Fact::Absorbing { shard, right: right.clone() });
            }
            owners.into_iter().for_each(|owner| self.mark_removed(owner));
            self.receiving.older_in(&right).into_iter().for_each(|owner| self.receiving.stop(owner, &mut self.keys));
            // Rows without a known owner are left of a replica whose range could not be read.
            if self.are_keys_free(shard, &right)
                && clear(Table::Data, &right.range.start, &right.range.end, batch, &mut budget)?.is_none()
            {
                self.with_group(shard, Group::grant_claim);
                self.touch(shard);
            }
        }
        Ok(())
    }

    /// A replica has applied a merge. `revision` is the last one of `right`.
    pub(in crate::store) fn grow(&mut self, left: Shard, right: Shard, revision: u64) {
        let replica = self.replicas.group(left.id).expect("it has just applied its merge").replica();
        self.keys.hold(left.id, &left.range);
        self.histories.merge(left.id, &right.range.start, revision);
        self.lifetimes.walk_from(left.id, &right.range.start, &context!(self));
        self.activity.keep_idle(left.id);
        self.out.facts.push(Fact::Merged { replica, left, right });
    }

    /// On the leader of a grown shard: confirms its merge, or keeps it awake until that is possible.
    pub(in crate::store) fn confirm_merge(&mut self, shard: ShardId) {
        let Some(Shard { epoch, peers, .. }) = self.replicas.led_machine(shard).map(KvMachine::shard).cloned() else {
            return;
        };
        let shown = self.absorptions.shown.entry(shard).or_default();
        let has_applied = |replica| shown.get(replica).is_some_and(|version| *version >= epoch.version);
        let lagging = peers.iter().filter(|peer| peer.store != self.id && !has_applied(&peer.replica)).count();
        let is_enough = lagging == 0;
        let is_enough =
            if planted(Bug::ConfirmByMajority) { is_enough || 2 * lagging < peers.len() } else { is_enough };
        if is_enough && !self.cuts.is_paused() {
            self.absorptions.forget(shard);
            self.propose(shard, &Command::Confirm { epoch_version: epoch.version }, Proposer::ConfirmMerge);
        } else {
            self.with_group(shard, Group::wake);
        }
    }
}
