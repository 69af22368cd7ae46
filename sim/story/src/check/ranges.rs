//! R, on the facts of every replica.
//!
//! - the newest descriptors of all shards never overlap, and cover the key space from the time on when they first do;
//! - all descriptors of one shard and epoch are equal. A replica's epoch only grows;
//! - a shard has at most one replica on a store, in its descriptors and on the node. A replica id is used for one shard
//!   on one store, once;
//! - a replica is destroyed only if a newer membership lacks it, or a merge of its shard is committed. It never comes
//!   back, and neither does an earlier one;
//! - a shard takes the keys of another one only by a merge, and with a higher version. That one has ended for good;
//! - raft's voters are the descriptor's.
//!
//! A removed replica, or one of a shard that has ended, may exist for a while during the run. V demands that there is
//! none at the end.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{Epoch, Fact, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId};

use super::{Found, Invariant, ReplicaKey};
use crate::show;

/// All descriptors that were reported.
#[derive(Default)]
pub struct Ranges {
    newest: BTreeMap<ShardId, Shard>,
    reported: BTreeMap<(ShardId, u64, u64), Shard>,
    epochs: BTreeMap<ReplicaKey, Epoch>,
    homes: BTreeMap<ReplicaId, (ShardId, StoreId)>,
    /// The replica of each shard on a node.
    living: BTreeMap<(usize, ShardId), ReplicaId>,
    destroyed: BTreeSet<ReplicaKey>,
    /// Replicas that were opened where an earlier one had been destroyed.
    successors: BTreeSet<ReplicaKey>,
    /// Replicas that a later membership of their shard was without.
    removed: BTreeSet<ReplicaId>,
    /// Replicas that have gone with their folders.
    lost: BTreeSet<ReplicaId>,
    /// The node, epoch and keys of each replica whose rows a recovery has taken.
    sources: Vec<(usize, Epoch, KeyRange)>,
    /// Shards that take no more writes, and have not ended.
    frozen: BTreeSet<ShardId>,
    /// Shards whose merge is committed. Their replicas may go before any replica has applied it.
    absorbed: BTreeSet<ShardId>,
    /// The last descriptors of the shards whose keys another one has.
    ended: BTreeMap<ShardId, Shard>,
    /// Shards that were split off on lost nodes alone, and whose keys a recovery has taken back.
    vanished: BTreeSet<ShardId>,
    /// The most losses of a shard that each one has absorbed. It counts them as its own.
    inherited: BTreeMap<ShardId, u64>,
    /// The losses of each shard after its own last recovery.
    recoveries: BTreeMap<ShardId, u64>,
    /// Whether a range is another one since they were judged last.
    moved: bool,
    covered: bool,
    /// A gap in the key space, as of now.
    gap: Option<String>,
}

impl Ranges {
    /// `node` reports `fact`.
    pub(super) fn fact(&mut self, node: usize, fact: &Fact) -> Found {
        let found = match fact {
            Fact::Opened { shard, replica, .. } => self.opened((node, *shard, *replica)),
            Fact::Described { replica, shard, voters } => {
                let found = self.described((node, shard.id, *replica), shard);
                found.or_else(|| counts_others(*replica, shard, voters.as_deref()?))
            }
            Fact::Split { replica, left, right, .. } => {
                let key = (node, left.id, *replica);
                let found = self.grows(key, left.epoch).or_else(|| self.learn(left)).or_else(|| self.learn(right));
                found.or_else(|| self.judge_ranges())
            }
            Fact::Frozen { replica, shard } => {
                let found = self.described((node, shard.id, *replica), shard);
                let is_current = self.newest(shard.id).is_some_and(|now| now.epoch.version == shard.epoch.version);
                self.frozen.extend(is_current.then_some(shard.id));
                found
            }
            Fact::Wrote { shard, change, .. } => {
                let ended = self.ended.get(shard).filter(|ended| ended.epoch.version < change.epoch.version);
                ended.map(|ended| format!("a shard that was merged changes keys again: {}", show::shard(ended)))
            }
            Fact::Absorbing { shard, right } => self.absorb(*shard, right),
            Fact::Merged { replica, left, right, .. } => {
                self.absorb(left.id, right).or_else(|| self.described((node, left.id, *replica), left))
            }
            Fact::Recovers { range, epoch } => {
                self.sources.push((node, *epoch, range.clone()));
                None
            }
            Fact::Destroyed { shard, replica } => self.destroy((node, *shard, *replica)),
            Fact::Quarantined { shard, replica, .. } if !replica.is_none() => {
                // Out of service, and there.
                self.living.insert((node, *shard), *replica);
                None
            }
            _ => None,
        };
        found.map(|message| (Invariant::Ranges, message))
    }

    /// All facts up to now are in. A restarted node reports its replicas one by one, and may have applied a split that
    /// no fact has named. So a gap counts only if it is still there afterwards.
    pub(super) fn time_passes(&mut self) -> Found {
        let gap = std::mem::take(&mut self.gap)?;
        Some((Invariant::Ranges, gap))
    }

    /// The running members of Prophet by node.
    pub(super) fn prophet_members(&self) -> BTreeMap<usize, ReplicaId> {
        let members = self.living.iter().filter(|((_, shard), _)| *shard == ShardId::METADATA);
        members.map(|((node, _), replica)| (*node, *replica)).collect()
    }

    /// The node that has opened `replica` since its last start.
    pub(super) fn node_of(&self, shard: ShardId, replica: ReplicaId) -> Option<usize> {
        self.living.iter().find(|(key, living)| (key.1, **living) == (shard, replica)).map(|((node, _), _)| *node)
    }

    /// The newest descriptor of `shard`.
    pub(super) fn newest(&self, shard: ShardId) -> Option<&Shard> {
        self.newest.get(&shard)
    }

    /// The descriptor that `shard` had in `epoch`.
    pub(super) fn reported(&self, shard: ShardId, epoch: Epoch) -> Option<&Shard> {
        self.reported.get(&(shard, epoch.conf_ver, epoch.version))
    }

    /// The newest descriptor of every shard.
    pub(super) fn shards_now(&self) -> impl Iterator<Item = &Shard> {
        self.newest.values()
    }

    /// Whether this member of `shard` is on a store whose folder is lost.
    pub(super) fn is_lost(&self, shard: &Shard, peer: &Peer) -> bool {
        let is_on_its_store = |lost| self.homes.get(lost).is_some_and(|(_, store)| *store == peer.store);
        self.node_of(shard.id, peer.replica).is_none() && self.lost.iter().any(is_on_its_store)
    }

    /// Whether a merge of `shard` into its neighbour is committed.
    pub(super) fn is_absorbed(&self, shard: ShardId) -> bool {
        self.absorbed.contains(&shard)
    }

    /// Whether a replica of `shard` is frozen, and the shard has not ended.
    pub(super) fn is_frozen(&self, shard: ShardId) -> bool {
        self.frozen.contains(&shard)
    }

    /// How many shards have ended.
    pub(super) fn merged(&self) -> usize {
        self.ended.len()
    }

    /// The shards that are frozen, or have ended and still have a replica.
    pub(super) fn merging(&self) -> Vec<Shard> {
        let left_over = self.living.keys().filter_map(|(_, shard)| self.ended.get(shard));
        self.frozen.iter().filter_map(|shard| self.newest.get(shard)).chain(left_over).cloned().collect()
    }

    /// Whether a shard that has absorbed another one has a member on no node. It cannot confirm that merge, so it is
    /// not split, and the replicas of the other one stay.
    pub(super) fn has_stuck_merge(&self) -> bool {
        let mut grown = self.inherited.keys().filter_map(|shard| self.newest.get(shard));
        grown.any(|shard| shard.peers.iter().any(|peer| self.node_of(shard.id, peer.replica).is_none()))
    }

    /// Whether `shard` has gone on without its majority since it had this descriptor.
    pub(super) fn is_recovered_since(&self, shard: &Shard) -> bool {
        let has_more_losses = |losses: &u64| *losses > shard.epoch.losses();
        self.has_vanished(shard.id) || self.recoveries.get(&shard.id).is_some_and(has_more_losses)
    }

    /// Whether the keys of `shard` have gone on in the shard that it was split off.
    pub(super) fn has_vanished(&self, shard: ShardId) -> bool {
        self.vanished.contains(&shard) && !self.newest.contains_key(&shard)
    }

    /// `node` starts, and will report each of its replicas. A replica that was destroyed just before the last end,
    /// without a report, is not among them.
    pub(super) fn started(&mut self, node: usize) {
        self.living.retain(|(home, _), _| *home != node);
    }

    /// `node` has lost its folder, or has an old copy with replicas that were destroyed since.
    pub(super) fn lost_folder(&mut self, node: usize) {
        self.living.retain(|(home, _), _| *home != node);
        self.destroyed.retain(|(home, _, _)| *home != node);
        self.lost.extend(self.epochs.extract_if(.., |(home, _, _), _| *home == node).map(|((.., replica), _)| replica));
    }

    /// A replica on a node that the newest membership of its shard lacks, or whose shard has ended.
    pub fn lingering(&self) -> Option<String> {
        self.living.iter().find_map(|((node, shard), replica)| {
            if let Some(ended) = self.ended.get(shard) {
                let message = || format!("{replica} is still on node{node} after the merge of {}", show::shard(ended));
                return (!self.has_stuck_merge()).then(message);
            }
            let newest = self.newest.get(shard)?;
            let lingers = newest.peer(*replica).is_none();
            lingers.then(|| format!("{replica} was removed, and is still on node{node}: {}", show::shard(newest)))
        })
    }

    /// How many replicas were opened where an earlier one of their shard had been destroyed.
    pub(super) fn successors(&self) -> usize {
        self.successors.len()
    }

    /// Learners on `node`, as far as the newest descriptors say.
    pub(super) fn learners_on(&self, node: usize) -> usize {
        let here = self.living.iter().filter(|((home, _), _)| *home == node);
        let is_learner = |shard, replica| {
            let peer = self.newest.get(shard).and_then(|shard: &Shard| shard.peer(replica));
            peer.is_some_and(|peer| peer.role == PeerRole::Learner)
        };
        here.filter(|((_, shard), replica)| is_learner(shard, **replica)).count()
    }

    /// How many shards went on after they had lost their majority for good.
    pub(super) fn recovered(&self) -> usize {
        self.recoveries.len()
    }

    /// How many shards there are.
    pub fn shards(&self) -> usize {
        self.newest.len()
    }

    fn opened(&mut self, key: ReplicaKey) -> Option<String> {
        let (node, shard, replica) = key;
        self.lost.remove(&replica);
        let other = self.living.insert((node, shard), replica).filter(|other| *other != replica);
        if let Some(replaced) = other.filter(|other| shard == ShardId::METADATA && *other < replica) {
            // A member of Prophet has joined again, in the batch that erases its old replica.
            self.destroyed.insert((node, shard, replaced));
        } else if let Some(other) = other {
            return Some(format!("{replica} of {shard} is opened on node{node}, which has {other} of it already"));
        }
        let before = (node, shard, ReplicaId(0))..key;
        if self.destroyed.range(before).next().is_some() {
            self.successors.insert(key);
        }
        self.destroyed
            .contains(&key)
            .then(|| format!("{replica} of {shard} comes back on node{node} after it was destroyed"))
    }

    fn destroy(&mut self, key: ReplicaKey) -> Option<String> {
        let (node, shard, replica) = key;
        self.destroyed.insert(key);
        self.living.remove(&(node, shard));
        let newest = self.newest.get(&shard).filter(|_| !self.absorbed.contains(&shard))?;
        // A store that could not read the id of its replica reports the last one that it may have had. That one may be
        // on another node.
        let is_elsewhere =
            self.living.iter().any(|((home, id), other)| *home != node && (*id, *other) == (shard, replica));
        let is_member = newest.peer(replica).is_some() && !is_elsewhere && !self.saves_other_half(key, newest);
        is_member.then(|| format!("{replica} on node{node} is destroyed, and is a member: {}", show::shard(newest)))
    }

    /// Whether `shard` has lost its majority, and a recovery takes a replica that has missed its split. That one goes
    /// first, for the keys that were split off, and then the shard goes on with another one.
    fn saves_other_half(&self, key: ReplicaKey, shard: &Shard) -> bool {
        let lost = shard.voters().filter(|peer| self.lost.contains(&peer.replica)).count();
        let is_source = |(node, epoch, range): &(usize, Epoch, KeyRange)| {
            *node == key.0
                && self.epochs.get(&key) == Some(epoch)
                && range.covers(&shard.range)
                && *range != shard.range
        };
        2 * lost >= shard.voters().count() && self.sources.iter().any(is_source)
    }

    fn absorb(&mut self, left: ShardId, right: &Shard) -> Option<String> {
        self.absorbed.insert(right.id);
        let inherited = self.inherited.entry(left).or_default();
        *inherited = right.epoch.losses().max(*inherited);
        self.learn(right)
    }

    fn described(&mut self, key: ReplicaKey, shard: &Shard) -> Option<String> {
        self.grows(key, shard.epoch).or_else(|| self.learn(shard)).or_else(|| self.judge_ranges())
    }

    fn grows(&mut self, key: ReplicaKey, epoch: Epoch) -> Option<String> {
        let before = self.epochs.insert(key, epoch).filter(|before| epoch.is_older_than(*before))?;
        let (node, id, replica) = key;
        Some(format!("{id}: {replica} on node{node} goes back from epoch {before:?} to {epoch:?}"))
    }

    fn learn(&mut self, shard: &Shard) -> Option<String> {
        let Epoch { conf_ver, version } = shard.epoch;
        let reported = self.reported.entry((shard.id, conf_ver, version)).or_insert_with(|| shard.clone());
        if reported != shard {
            return Some(format!(
                "two descriptors of one epoch: {}; and {}",
                show::shard(reported),
                show::shard(shard)
            ));
        }
        if self.newest.get(&shard.id).is_some_and(|known| !known.epoch.is_older_than(shard.epoch)) {
            return None;
        }
        // Its members may still change, and a recovery may copy it, so that it can offer its rows again.
        if self.ended.contains_key(&shard.id) {
            return None;
        }
        self.end_absorbed(shard);
        self.forget_vanished(shard);
        let before = self.newest.insert(shard.id, shard.clone());
        self.note_recovery(before.as_ref(), shard);
        self.moved |= before.as_ref().is_none_or(|before| before.range != shard.range);
        let gone = before.iter().flat_map(|before| &before.peers).map(|peer| peer.replica);
        self.removed.extend(gone.filter(|replica| shard.peer(*replica).is_none()));
        self.settle(shard)
    }

    /// A node may die before it reports a merge, so any descriptor that shows one counts.
    fn end_absorbed(&mut self, owner: &Shard) {
        let is_ended = |id: &ShardId, other: &mut Shard| {
            let is_taken = other.epoch.version < owner.epoch.version && owner.range.contains(&other.range.start);
            *id != owner.id && is_taken && self.absorbed.contains(id)
        };
        for (id, ended) in self.newest.extract_if(.., is_ended) {
            self.frozen.remove(&id);
            self.ended.insert(id, ended);
        }
    }

    fn note_recovery(&mut self, before: Option<&Shard>, shard: &Shard) {
        let inherited = self.inherited.get(&shard.id).copied().unwrap_or_default();
        if before.is_some_and(|before| before.epoch.losses().max(inherited) < shard.epoch.losses()) {
            self.recoveries.insert(shard.id, shard.epoch.losses());
            // The replica that it goes on with may have missed the freeze.
            self.frozen.remove(&shard.id);
        }
    }

    /// A recovery takes the keys back from a shard that was split off on the lost nodes alone. If a replica of that
    /// shard shows up after all, it overlaps.
    fn forget_vanished(&mut self, recovered: &Shard) {
        let (living, epochs) = (&self.living, &self.epochs);
        let vanished = self.newest.extract_if(.., |id, other| {
            let is_taken = other.epoch.losses() < recovered.epoch.losses() && recovered.range.covers(&other.range);
            let exists = || living.keys().any(|key| key.1 == *id) || epochs.keys().any(|key| key.1 == *id);
            *id != recovered.id && is_taken && !exists()
        });
        self.vanished.extend(vanished.map(|(id, _)| id));
    }

    /// Whether its replicas are on the stores where they may be.
    fn settle(&mut self, shard: &Shard) -> Option<String> {
        let stores: BTreeSet<_> = shard.peers.iter().map(|peer| peer.store).collect();
        if stores.len() < shard.peers.len() {
            return Some(format!("two replicas on one store: {}", show::shard(shard)));
        }
        if let Some(back) = shard.peers.iter().find(|peer| self.removed.contains(&peer.replica)) {
            let shard = show::shard(shard);
            return Some(format!("{} was removed before, and is a member again: {shard}", back.replica));
        }
        shard.peers.iter().find_map(|peer| {
            let home = (shard.id, peer.store);
            let known = *self.homes.entry(peer.replica).or_insert(home);
            let describe = |(shard, store)| format!("{shard} on {store}");
            (known != home).then(|| {
                format!("the id of {} is used twice: for {} and for {}", peer.replica, describe(known), describe(home))
            })
        })
    }

    fn judge_ranges(&mut self) -> Option<String> {
        if !std::mem::take(&mut self.moved) {
            return None;
        }
        let mut shards: Vec<_> = self.newest.values().collect();
        shards.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        let mut gap = shards.first().is_some_and(|first| !first.range.start.is_empty());
        gap |= shards.last().is_some_and(|last| !last.range.end.is_empty());
        for pair in shards.windows(2) {
            if pair[0].range.overlaps(&pair[1].range) {
                return Some(format!("{} overlaps {}", show::shard(pair[0]), show::shard(pair[1])));
            }
            gap |= pair[0].range.end != pair[1].range.start;
        }
        self.covered |= !gap;
        let describe = |shard: &&Shard| format!("{} with {}", shard.id, show::range(&shard.range));
        self.gap = (gap && self.covered)
            .then(|| format!("some keys are in no shard; there are {}", show::list(shards.iter().map(describe))));
        None
    }
}

/// Whether raft's own membership is another one than the descriptor.
fn counts_others(replica: ReplicaId, shard: &Shard, voters: &[ReplicaId]) -> Option<String> {
    let described: BTreeSet<_> = shard.voters().map(|peer| peer.replica).collect();
    let counted = voters.iter().copied().collect();
    (described != counted).then(|| {
        let (counted, shard) = (show::list(counted.iter().map(ReplicaId::to_string)), show::shard(shard));
        format!("{replica} counts the votes of {counted}, and its shard has other voters: {shard}")
    })
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{Cause, Peer, RowChange, RowState};

    use super::*;

    fn shard(id: u64, start: &str, end: &str, conf_ver: u64, version: u64, replicas: &[u64]) -> Shard {
        let peer =
            |replica: &u64| Peer { replica: ReplicaId(*replica), store: StoreId(*replica % 10), role: PeerRole::Voter };
        Shard {
            id: ShardId(id),
            range: KeyRange { start: start.into(), end: end.into() },
            epoch: Epoch { conf_ver, version },
            peers: replicas.iter().map(peer).collect(),
        }
    }

    fn described(shard: Shard) -> Fact {
        let voters = Some(shard.peers.iter().map(|peer| peer.replica).collect());
        Fact::Described { replica: shard.peers[0].replica, shard, voters }
    }

    #[test]
    fn a_removed_replica_that_is_a_member_again_and_a_phantom_voter_are_reported() {
        let mut ranges = Ranges::default();
        for (conf_ver, replicas) in [(1, &[11, 12][..]), (2, &[12])] {
            assert_eq!(ranges.fact(0, &described(shard(1, "", "", conf_ver, 1, replicas))), None);
        }
        assert!(ranges.fact(0, &described(shard(1, "", "", 3, 1, &[11, 12]))).is_some(), "it is back");
        let mut ranges = Ranges::default();
        let shard = shard(1, "", "", 1, 1, &[11, 12]);
        let voters = Some([11, 12, 13].map(ReplicaId).to_vec());
        assert!(ranges.fact(0, &Fact::Described { replica: ReplicaId(11), shard, voters }).is_some(), "13 is no voter");
    }

    #[test]
    fn a_member_goes_only_to_recover_the_other_half_of_a_shard_without_a_majority() {
        for (lost, recovers, is_fine) in [(2, true, true), (1, true, false), (2, false, false)] {
            let (mut ranges, whole) = (Ranges::default(), shard(1, "", "", 1, 1, &[10, 11, 12, 13]));
            for (node, &Peer { replica, .. }) in whole.peers.iter().enumerate() {
                assert_eq!(ranges.fact(node, &Fact::Described { replica, shard: whole.clone(), voters: None }), None);
            }
            let (left, right) = (shard(1, "", "m", 1, 2, &[10, 11, 12, 13]), shard(2, "m", "", 1, 2, &[20, 21]));
            assert_eq!(ranges.fact(0, &Fact::Split { replica: ReplicaId(10), left, right, leads: true }), None);
            (0..lost).for_each(|node| ranges.lost_folder(node));
            if recovers {
                ranges.fact(3, &Fact::Recovers { range: whole.range.clone(), epoch: whole.epoch });
            }
            let found = ranges.fact(3, &Fact::Destroyed { shard: whole.id, replica: ReplicaId(13) });
            assert_eq!(found.is_none(), is_fine, "{lost} lost, {recovers}: {found:?}");
        }
    }

    #[test]
    fn a_split_and_a_move_are_fine() {
        let mut ranges = Ranges::default();
        assert_eq!(ranges.fact(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        let (left, right) = (shard(1, "", "m", 1, 2, &[11]), shard(2, "m", "", 1, 2, &[21]));
        let replica = ReplicaId(11);
        assert_eq!(ranges.fact(0, &Fact::Split { replica, left, right, leads: true }), None);
        assert_eq!(ranges.fact(0, &described(shard(1, "", "m", 2, 2, &[11, 12]))), None);
        assert_eq!(ranges.fact(1, &described(shard(1, "", "m", 3, 2, &[12]))), None);
        assert_eq!(ranges.fact(0, &Fact::Destroyed { shard: ShardId(1), replica }), None);
        assert_eq!(ranges.shards(), 2);
    }

    #[test]
    fn a_merge_ends_the_right_shard_and_no_other() {
        let (left, right) = (shard(1, "", "m", 1, 2, &[11]), shard(2, "m", "", 1, 5, &[21, 22]));
        let halves = || {
            let mut ranges = Ranges::default();
            ranges.fact(0, &opened(left.id, ReplicaId(11)));
            ranges.fact(1, &opened(right.id, ReplicaId(22)));
            for half in [&left, &right] {
                assert_eq!(ranges.fact(0, &described(half.clone())), None);
            }
            ranges
        };
        let merged = |version| Fact::Merged {
            leads: true,
            replica: ReplicaId(11),
            left: shard(1, "", "", 1, version, &[11]),
            right: right.clone(),
        };
        let destroyed = |shard, replica| Fact::Destroyed { shard: ShardId(shard), replica: ReplicaId(replica) };
        assert!(halves().fact(0, &described(shard(1, "", "", 1, 6, &[11]))).is_some(), "it grows without a merge");
        assert!(halves().fact(0, &merged(3)).is_some(), "the version of the right keys goes back");
        let mut ranges = halves();
        for fact in [Fact::Absorbing { shard: left.id, right: right.clone() }, destroyed(2, 21), merged(6)] {
            assert_eq!(ranges.fact(0, &fact), None);
        }
        assert_eq!(ranges.fact(1, &described(shard(2, "m", "", 2, 5, &[22]))), None, "a late change of members");
        assert!(ranges.shards() == 1 && ranges.lingering().is_some());
        let (epoch, row) = (right.epoch.after_loss(), RowState::default());
        let change = RowChange {
            key: "x".into(),
            epoch,
            time: 0,
            cause: Cause::Hold,
            before: row,
            after: row,
            is_held: true,
            value_hash: None,
        };
        let wrote = Fact::Wrote { shard: right.id, replica: ReplicaId(22), index: 9, command: 0, change };
        assert!(ranges.fact(1, &wrote).is_some(), "it is back");
        assert!(ranges.fact(0, &destroyed(1, 11)).is_some(), "a member of the living shard");
    }

    fn opened(shard: ShardId, replica: ReplicaId) -> Fact {
        Fact::Opened { shard, replica, index: 5, rolling: 0, term: 5, vote: ReplicaId::NONE }
    }

    #[test]
    fn a_replica_that_was_removed_lingers_until_it_is_destroyed() {
        let mut ranges = Ranges::default();
        let (shard_id, replica) = (ShardId(1), ReplicaId(11));
        ranges.fact(0, &opened(shard_id, replica));
        ranges.fact(0, &described(shard(1, "", "", 1, 1, &[11, 12])));
        assert_eq!(ranges.lingering(), None);
        ranges.fact(1, &described(shard(1, "", "", 2, 1, &[12])));
        assert!(ranges.lingering().is_some());
        ranges.fact(0, &Fact::Destroyed { shard: shard_id, replica });
        assert_eq!(ranges.lingering(), None);
    }

    #[test]
    fn a_replica_whose_destruction_was_never_reported_does_not_linger() {
        let mut ranges = Ranges::default();
        let (shard_id, replica) = (ShardId(1), ReplicaId(11));
        ranges.fact(0, &opened(shard_id, replica));
        ranges.fact(1, &described(shard(1, "", "", 2, 1, &[12])));
        assert!(ranges.lingering().is_some());
        ranges.started(0);
        assert_eq!(ranges.lingering(), None, "it is not on the disk");
        ranges.fact(0, &opened(shard_id, replica));
        assert!(ranges.lingering().is_some(), "it is on the disk");
        ranges.started(0);
        ranges.fact(0, &Fact::Quarantined { shard: shard_id, replica, why: String::new() });
        assert!(ranges.lingering().is_some(), "it is on the disk, but unreadable");
    }

    #[test]
    fn overlaps_gaps_and_ghosts_are_reported() {
        let mut ranges = Ranges::default();
        assert_eq!(ranges.fact(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        assert!(ranges.fact(0, &described(shard(2, "m", "", 1, 2, &[22]))).is_some(), "an overlap");
        let mut ranges = Ranges::default();
        assert_eq!(ranges.fact(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        assert_eq!(ranges.fact(0, &described(shard(1, "", "m", 1, 2, &[11]))), None, "the rest may come");
        assert!(ranges.time_passes().is_some(), "a gap");
        let mut ranges = Ranges::default();
        assert_eq!(ranges.fact(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        for half in [shard(1, "", "m", 1, 2, &[11]), shard(2, "m", "", 1, 2, &[21])] {
            assert_eq!(ranges.fact(0, &described(half)), None);
        }
        assert_eq!(ranges.time_passes(), None, "both halves were reported");
        let mut ranges = Ranges::default();
        assert_eq!(ranges.fact(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        let (shard, replica) = (ShardId(1), ReplicaId(11));
        assert!(ranges.fact(0, &Fact::Destroyed { shard, replica }).is_some(), "a member is destroyed");
        assert!(ranges.fact(0, &opened(shard, replica)).is_some(), "it comes back");
    }
}
