//! Checks key ranges and memberships, using the trace events of every replica.
//!
//! - The newest descriptors of all shards never overlap. Once they cover the key space, they always do.
//! - All descriptors of one shard and epoch are equal. A replica's epoch only grows.
//! - A shard has at most one replica per store, both in its descriptors and on the node. A replica id is used once, for
//!   one shard on one store.
//! - A replica is destroyed only if a newer membership omits it, or a merge of its shard is committed. It never comes
//!   back, and neither does an earlier replica.
//! - A shard takes over the keys of another shard only by a merge, and with a higher epoch version. The absorbed shard
//!   never returns.
//! - Raft's voters are the same as the descriptor's.
//!
//! A removed replica, or a replica of a merged shard, may linger during the run. None may be left once the cluster has
//! settled.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{ReplicaId, Shard, ShardId, StoreId, TraceEvent};

use super::{Check, ClusterModel, Found, Invariant, Past, ReplicaKey, Seen};
use crate::{
    check::cluster::{Recovery, Rows, Shards},
    show,
};

/// The history of replicas and ranges, which the model does not keep.
#[derive(Clone, Default)]
pub struct Ranges {
    homes: BTreeMap<ReplicaId, (ShardId, StoreId)>,
    destroyed: BTreeSet<ReplicaKey>,
    /// Replicas that were opened on a node where an earlier replica of their shard had been destroyed.
    successors: BTreeSet<ReplicaKey>,
    /// Replicas that a later membership of their shard omitted.
    removed: BTreeSet<ReplicaId>,
    /// The number of range changes that have been checked.
    judged: u64,
    covered: bool,
    /// A description of the current gap in the key space, if any.
    gap: Option<String>,
}

impl Check for Ranges {
    fn required_past(&self) -> Past {
        Past::Unknown
    }

    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        let shards = &model.shards;
        let found = match event {
            TraceEvent::ReplicaOpened { shard, replica, .. } => self.opened(shards, (node, *shard, *replica)),
            TraceEvent::DescriptorChanged { replica, shard, voters } => {
                let found = self.described(shards, node, *replica, shard);
                found.or_else(|| counts_others(*replica, shard, voters.as_deref()?))
            }
            TraceEvent::Split { replica, left, right, .. } => {
                self.described(shards, node, *replica, left).or_else(|| self.check_descriptor(shards, right))
            }
            TraceEvent::ShardFrozen { replica, shard } => self.described(shards, node, *replica, shard),
            TraceEvent::RowChanged { shard, change, .. } => {
                let ended = shards.ended(*shard).filter(|ended| ended.epoch.version < change.epoch.version);
                ended.map(|ended| format!("a shard that was merged changes keys again: {}", show::shard(ended)))
            }
            TraceEvent::ShardMerging { right, .. } => self.check_descriptor(shards, right),
            TraceEvent::Merged { replica, left, right, .. } => {
                self.check_descriptor(shards, right).or_else(|| self.described(shards, node, *replica, left))
            }
            TraceEvent::ReplicaDestroyed { shard, replica } => self.destroy(model, (node, *shard, *replica)),
            _ => None,
        };
        found.map(|message| (Invariant::Ranges, message))
    }

    fn after_event(&mut self, Seen { event, model, .. }: Seen) -> Found {
        if !matches!(
            event,
            TraceEvent::DescriptorChanged { .. }
                | TraceEvent::Split { .. }
                | TraceEvent::ShardFrozen { .. }
                | TraceEvent::Merged { .. }
        ) {
            return None;
        }
        self.check_ranges(&model.shards).map(|message| (Invariant::Ranges, message))
    }

    /// Reports a gap only if it remains at the end of the instant. A restarted node reports its replicas one by one,
    /// and may have applied a split without a trace event.
    fn time_passes(&mut self) -> Found {
        let gap = std::mem::take(&mut self.gap)?;
        Some((Invariant::Ranges, gap))
    }

    /// Forgets the node's destroyed replicas, because an old copy of its data directory may still contain them.
    fn lost_data_dir(&mut self, node: usize) {
        self.destroyed.retain(|(home, _, _)| *home != node);
    }
}

impl Ranges {
    /// Returns how many replicas were opened on a node where an earlier replica of their shard had been destroyed.
    pub fn successors(&self) -> usize {
        self.successors.len()
    }

    fn opened(&mut self, shards: &Shards, key: ReplicaKey) -> Option<String> {
        let (node, shard, replica) = key;
        let other = shards.living().get(&(node, shard)).copied().filter(|other| *other != replica);
        if let Some(replaced) = other.filter(|other| shard == ShardId::METADATA && *other < replica) {
            // A member of Prophet has rejoined. The batch that creates its new replica also erases the old one.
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

    fn destroy(&mut self, ClusterModel { shards, rows, .. }: &ClusterModel, key: ReplicaKey) -> Option<String> {
        let (node, shard, replica) = key;
        self.destroyed.insert(key);
        let newest = shards.newest(shard).filter(|_| !shards.is_absorbed(shard))?;
        // A store that could not read its replica's id reports the latest id that the replica may have had. That id may
        // belong to a replica on another node.
        let is_elsewhere =
            shards.living().iter().any(|((home, id), other)| *home != node && (*id, *other) == (shard, replica));
        let is_member = newest.peer(replica).is_some() && !is_elsewhere && !saves_other_half(shards, rows, key, newest);
        is_member.then(|| format!("{replica} on node{node} is destroyed, and is a member: {}", show::shard(newest)))
    }

    fn described(&mut self, shards: &Shards, node: usize, replica: ReplicaId, shard: &Shard) -> Option<String> {
        let Shard { id, epoch, .. } = *shard;
        if let Some(before) = shards.epoch_of((node, id, replica)).filter(|before| epoch.is_older_than(*before)) {
            return Some(format!("{id}: {replica} on node{node} goes back from epoch {before:?} to {epoch:?}"));
        }
        self.check_descriptor(shards, shard)
    }

    fn check_descriptor(&mut self, shards: &Shards, shard: &Shard) -> Option<String> {
        if let Some(first) = shards.reported(shard.id, shard.epoch).filter(|first| *first != shard) {
            return Some(format!("two descriptors of one epoch: {}; and {}", show::shard(first), show::shard(shard)));
        }
        if !shards.is_newer(shard) {
            return None;
        }
        let members = shards.newest(shard.id).into_iter().flat_map(|before| &before.peers).map(|peer| peer.replica);
        self.removed.extend(members.filter(|replica| shard.peer(*replica).is_none()));
        self.check_placement(shard)
    }

    /// Checks that each replica has a store of its own, was never removed, and has an id that is not used elsewhere.
    fn check_placement(&mut self, shard: &Shard) -> Option<String> {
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

    fn check_ranges(&mut self, shards: &Shards) -> Option<String> {
        if self.judged == shards.range_changes() {
            return None;
        }
        self.judged = shards.range_changes();
        let mut shards: Vec<_> = shards.iter().collect();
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

/// Returns whether `shard` has lost its quorum, and a recovery uses the replica `key`, which missed a split. That
/// replica is destroyed first, to recover the keys that were split off. The shard then continues with another one.
fn saves_other_half(shards: &Shards, rows: &Rows, key: ReplicaKey, shard: &Shard) -> bool {
    let lost = shards.lost_voters(shard);
    // The recovery first applies the rest of the log, which may change the members. So compare only the version.
    let is_source = |Recovery { node, epoch, range }: &Recovery| {
        *node == key.0
            && shards.epoch_of(key).is_some_and(|own| own.version == epoch.version)
            && range.covers(&shard.range)
            && *range != shard.range
    };
    2 * lost >= shard.voters().count() && rows.recoveries().iter().any(is_source)
}

/// Returns a violation if Raft's voters differ from the descriptor's.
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
    use matrixkv::types::{Peer, RowChange, RowChangeCause};

    use super::*;
    use crate::check::{fixtures::*, online::tests::Rig};

    #[test]
    fn a_removed_replica_that_is_a_member_again_and_a_phantom_voter_are_reported() {
        let mut ranges = Rig::<Ranges>::default();
        for (conf_ver, replicas) in [(1, &[11, 12][..]), (2, &[12])] {
            assert_eq!(ranges.on_event(0, &described(shard(1, "", "", conf_ver, 1, replicas))), None);
        }
        assert!(ranges.on_event(0, &described(shard(1, "", "", 3, 1, &[11, 12]))).is_some(), "it is back");
        let mut ranges = Rig::<Ranges>::default();
        let shard = shard(1, "", "", 1, 1, &[11, 12]);
        let voters = Some([11, 12, 13].map(ReplicaId).to_vec());
        assert!(
            ranges.on_event(0, &TraceEvent::DescriptorChanged { replica: ReplicaId(11), shard, voters }).is_some(),
            "13 is no voter"
        );
    }

    #[test]
    fn a_member_goes_only_to_recover_the_other_half_of_a_shard_without_a_majority() {
        for (lost, recovers, is_fine) in [(2, true, true), (1, true, false), (2, false, false)] {
            let (mut ranges, whole) = (Rig::<Ranges>::default(), shard(1, "", "", 1, 1, &[10, 11, 12, 13]));
            for (node, &Peer { replica, .. }) in whole.peers.iter().enumerate() {
                assert_eq!(
                    ranges
                        .on_event(node, &TraceEvent::DescriptorChanged { replica, shard: whole.clone(), voters: None }),
                    None
                );
            }
            let (left, right) = (shard(1, "", "m", 1, 2, &[10, 11, 12, 13]), shard(2, "m", "", 1, 2, &[20, 21]));
            assert_eq!(
                ranges.on_event(0, &TraceEvent::Split { replica: ReplicaId(10), left, right, is_leader: true }),
                None
            );
            (0..lost).for_each(|node| ranges.lost_data_dir(node));
            if recovers {
                ranges.on_event(3, &TraceEvent::RecoveryForced { range: whole.range.clone(), epoch: whole.epoch });
            }
            let found = ranges.on_event(3, &destroyed(1, 13));
            assert_eq!(found.is_none(), is_fine, "{lost} lost, {recovers}: {found:?}");
        }
    }

    #[test]
    fn a_split_and_a_move_are_fine() {
        let mut ranges = Rig::<Ranges>::default();
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        let (left, right) = (shard(1, "", "m", 1, 2, &[11]), shard(2, "m", "", 1, 2, &[21]));
        let replica = ReplicaId(11);
        assert_eq!(ranges.on_event(0, &TraceEvent::Split { replica, left, right, is_leader: true }), None);
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "m", 2, 2, &[11, 12]))), None);
        assert_eq!(ranges.on_event(1, &described(shard(1, "", "m", 3, 2, &[12]))), None);
        assert_eq!(ranges.on_event(0, &destroyed(1, 11)), None);
        assert_eq!(ranges.model.shards.count(), 2);
    }

    #[test]
    fn a_merge_ends_the_right_shard_and_no_other() {
        let (left, right) = (shard(1, "", "m", 1, 2, &[11]), shard(2, "m", "", 1, 5, &[21, 22]));
        let halves = || {
            let mut ranges = Rig::<Ranges>::default();
            ranges.on_event(0, &opened(left.id, 11, 5, 0));
            ranges.on_event(1, &opened(right.id, 22, 5, 0));
            for half in [&left, &right] {
                assert_eq!(ranges.on_event(0, &described(half.clone())), None);
            }
            ranges
        };
        let merged = |version| TraceEvent::Merged {
            is_leader: true,
            replica: ReplicaId(11),
            left: shard(1, "", "", 1, version, &[11]),
            right: right.clone(),
        };
        assert!(halves().on_event(0, &described(shard(1, "", "", 1, 6, &[11]))).is_some(), "it grows without a merge");
        assert!(halves().on_event(0, &merged(3)).is_some(), "the version of the right keys goes back");
        let mut ranges = halves();
        for event in [TraceEvent::ShardMerging { shard: left.id, right: right.clone() }, destroyed(2, 21), merged(6)] {
            assert_eq!(ranges.on_event(0, &event), None);
        }
        assert_eq!(ranges.on_event(1, &described(shard(2, "m", "", 2, 5, &[22]))), None, "a late change of members");
        assert!(ranges.model.shards.count() == 1 && ranges.model.shards.lingering().is_some());
        let (epoch, lock) = (right.epoch.after_quorum_loss(), change(RowChangeCause::Lock, 0, NO_ROW, NO_ROW));
        let wrote = changed(right.id, 22, 9, RowChange { key: "x".into(), epoch, is_locked: true, ..lock });
        assert!(ranges.on_event(1, &wrote).is_some(), "it is back");
        assert!(ranges.on_event(0, &destroyed(1, 11)).is_some(), "a member of the living shard");
    }

    #[test]
    fn a_replica_that_was_removed_lingers_until_it_is_destroyed() {
        let mut ranges = Rig::<Ranges>::default();
        ranges.on_event(0, &opened(SHARD, 11, 5, 0));
        ranges.on_event(0, &described(shard(1, "", "", 1, 1, &[11, 12])));
        assert_eq!(ranges.model.shards.lingering(), None);
        ranges.on_event(1, &described(shard(1, "", "", 2, 1, &[12])));
        assert!(ranges.model.shards.lingering().is_some());
        ranges.on_event(0, &destroyed(1, 11));
        assert_eq!(ranges.model.shards.lingering(), None);
    }

    #[test]
    fn a_replica_whose_destruction_was_never_reported_does_not_linger() {
        let mut ranges = Rig::<Ranges>::default();
        ranges.on_event(0, &opened(SHARD, 11, 5, 0));
        ranges.on_event(1, &described(shard(1, "", "", 2, 1, &[12])));
        assert!(ranges.model.shards.lingering().is_some());
        ranges.started(0);
        assert_eq!(ranges.model.shards.lingering(), None, "it is not on the disk");
        ranges.on_event(0, &opened(SHARD, 11, 5, 0));
        assert!(ranges.model.shards.lingering().is_some(), "it is on the disk");
        ranges.started(0);
        ranges.on_event(0, &TraceEvent::Quarantined { shard: SHARD, replica: ReplicaId(11), reason: String::new() });
        assert!(ranges.model.shards.lingering().is_some(), "it is on the disk, but unreadable");
    }

    #[test]
    fn overlaps_gaps_and_ghosts_are_reported() {
        let mut ranges = Rig::<Ranges>::default();
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        assert!(ranges.on_event(0, &described(shard(2, "m", "", 1, 2, &[22]))).is_some(), "an overlap");
        let mut ranges = Rig::<Ranges>::default();
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "m", 1, 2, &[11]))), None, "the rest may come");
        assert!(ranges.check.time_passes().is_some(), "a gap");
        let mut ranges = Rig::<Ranges>::default();
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        for half in [shard(1, "", "m", 1, 2, &[11]), shard(2, "m", "", 1, 2, &[21])] {
            assert_eq!(ranges.on_event(0, &described(half)), None);
        }
        assert_eq!(ranges.check.time_passes(), None, "both halves were reported");
        let mut ranges = Rig::<Ranges>::default();
        assert_eq!(ranges.on_event(0, &described(shard(1, "", "", 1, 1, &[11]))), None);
        assert!(ranges.on_event(0, &destroyed(1, 11)).is_some(), "a member is destroyed");
        assert!(ranges.on_event(0, &opened(SHARD, 11, 5, 0)).is_some(), "it comes back");
    }
}
