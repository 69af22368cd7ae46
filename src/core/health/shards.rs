//! Derives the state of each shard from the stores' health reports.
//!
//! A replica is healthy if its leader reports that it has caught up, and its own store reports that it is in contact
//! with a leader. Neither is enough alone: a replica at a wrong address can still reach its leader, and a leader
//! notices a failed replica only after an election timeout.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::RollCall;
use crate::{
    types::{Peer, Shard, ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// The reason why a shard is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unserved {
    /// At least half of the shard's voters are down.
    NoMajority,
    /// A majority of the shard's voters are running, but none is the leader.
    NoLeader,
}

/// The state of a shard as observed in one health poll.
pub(super) struct Seen {
    pub shard: Shard,
    pub has_leader: bool,
    /// The shard's leader and its term, if the leader responded.
    pub leader: Option<(Peer, u64)>,
    /// The stores of the voters that are not known to be healthy.
    pub missing: Vec<StoreId>,
    /// The stores in `missing` whose replica is quarantined, or that no node can reach.
    pub lost: Vec<StoreId>,
    /// The size of the shard's keys and values in bytes, if its leader responded.
    pub size: Option<u64>,
}

impl Seen {
    pub fn why_unserved(&self) -> Option<Unserved> {
        if 2 * self.lost.len() >= self.shard.voters().count() {
            Some(Unserved::NoMajority)
        } else {
            (!self.has_leader).then_some(Unserved::NoLeader)
        }
    }

    /// Whether the shard keeps a healthy quorum if `stores` stop. If the shard has a voter there, the remaining voters
    /// must also be able to reach each other.
    pub fn can_spare(&self, stores: &[StoreId], call: &RollCall) -> bool {
        let others = || self.shard.voters().map(|peer| peer.store).filter(|store| !stores.contains(store));
        let left: Vec<StoreId> = others().filter(|store| !self.missing.contains(store)).collect();
        let voters = self.shard.voters().count();
        if others().count() == voters {
            return 2 * left.len() > voters;
        }
        self.has_leader && 2 * call.most_connected(&left, true) > voters
    }

    /// Whether a repair may add a voter on one of `stores` that the shard would then need for its quorum. The failed
    /// voter still counts towards the quorum size until the new one is promoted.
    pub fn may_come_to_need(&self, stores: &[StoreId], call: &RollCall) -> bool {
        let is_there = |peer: &Peer| stores.contains(&peer.store);
        let may_get_one = !self.missing.is_empty() && stores.iter().any(|store| call.answers(*store));
        let may_vote = !self.shard.voters().any(is_there) && (may_get_one || self.shard.peers.iter().any(is_there));
        let voters = self.shard.voters().count();
        may_vote && 2 * (voters - self.missing.len()) <= voters + 1
    }
}

impl RollCall {
    pub(super) fn shards(&self) -> BTreeMap<ShardId, Seen> {
        let mut leaders: BTreeMap<ShardId, &ShardHeartbeat> = BTreeMap::new();
        for heartbeat in self.checkups().flat_map(|checkup| &checkup.led) {
            let rank = |heartbeat: &ShardHeartbeat| (heartbeat.route.shard.epoch.losses(), heartbeat.route.term);
            let known = leaders.entry(heartbeat.route.shard.id).or_insert(heartbeat);
            *known = if rank(known) < rank(heartbeat) { heartbeat } else { known };
        }
        let neighbours = self.checkups().flat_map(|checkup| &checkup.neighbours);
        let heard: BTreeSet<StoreId> = neighbours.filter(|(_, is_heard)| *is_heard).map(|(store, _)| *store).collect();
        let newest = self.newest(leaders.values().map(|heartbeat| &heartbeat.route.shard));
        let seen = newest.into_values().map(|shard| {
            let leader = leaders.get(&shard.id).copied().filter(|heartbeat| heartbeat.route.shard.epoch == shard.epoch);
            (shard.id, self.see(shard, leader, &heard))
        });
        seen.collect()
    }

    /// Returns the newest descriptor of each shard, excluding shards that were merged away.
    fn newest<'a>(&'a self, led: impl Iterator<Item = &'a Shard>) -> BTreeMap<ShardId, &'a Shard> {
        let mut newest: BTreeMap<ShardId, &Shard> = BTreeMap::new();
        for shard in self.routes.iter().map(|route| &route.shard).chain(led) {
            let known = newest.entry(shard.id).or_insert(shard);
            *known = if known.epoch.is_older_than(shard.epoch) { shard } else { known };
        }
        // A shard that has had no leader since it was split off is known only to its own replicas.
        for shard in self.checkups().flat_map(|checkup| &checkup.leaderless) {
            let has_its_keys =
                |known: &&Shard| known.range.overlaps(&shard.range) && known.epoch.version >= shard.epoch.version;
            if !newest.contains_key(&shard.id) && !newest.values().any(has_its_keys) {
                newest.insert(shard.id, shard);
            }
        }
        for merged in merged_away(newest.values().copied().collect()) {
            newest.remove(&merged);
        }
        newest
    }

    fn see(&self, shard: &Shard, leader: Option<&ShardHeartbeat>, heard: &BTreeSet<StoreId>) -> Seen {
        let is_leaderless = |peer: &Peer| {
            let own = self.checkup(peer.store);
            own.is_some_and(|own| own.leaderless.binary_search_by_key(&shard.id, |shard| shard.id).is_ok())
        };
        let is_lost = |peer: &Peer| match self.checkup(peer.store) {
            Some(own) => own.quarantined.binary_search(&shard.id).is_ok(),
            None => !self.answers(peer.store) && !heard.contains(&peer.store),
        };
        // The leader may be on a store that is running but returned no health report.
        let is_unasked = |peer: &Peer| self.checkup(peer.store).is_none() && !is_lost(peer);
        let has_leader = leader.is_some() || shard.voters().any(is_unasked) && !shard.voters().any(is_leaderless);
        let follows = |peer: &Peer| {
            !is_leaderless(peer)
                && self.can_follow(peer.store, shard.id)
                && leader.is_none_or(|heartbeat| heartbeat.caught_up.contains(&peer.replica))
        };
        let missing = shard.voters().filter(|peer| !self.answers(peer.store) || is_lost(peer) || !follows(peer));
        Seen {
            shard: shard.clone(),
            has_leader,
            leader: leader.and_then(|heartbeat| Some((heartbeat.route.leader?, heartbeat.route.term))),
            missing: missing.map(|peer| peer.store).collect(),
            lost: shard.voters().filter(|peer| is_lost(peer)).map(|peer| peer.store).collect(),
            size: leader.map(|heartbeat| heartbeat.size),
        }
    }
}

/// Returns the shards whose first key lies in a shard with a higher version. First keys never change, so those shards
/// were merged away.
fn merged_away(mut shards: Vec<&Shard>) -> Vec<ShardId> {
    shards.sort_by_key(|shard| (&shard.range.start, Reverse(shard.epoch.version)));
    let mut around: Vec<&Shard> = Vec::new();
    shards.retain(|shard| {
        around.retain(|other| other.range.contains(&shard.range.start));
        around.push(shard);
        around.iter().any(|other| other.epoch.version > shard.epoch.version)
    });
    shards.into_iter().map(|shard| shard.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        health::{Answer, Contact, Leader, tests::store},
        types::{Epoch, KeyRange, PeerRole, ReplicaId, ShardRoute},
        wire::{Checkup, StoreCheckup},
    };

    /// Builds a shard with voters on stores 1 to 3 and the given `learners`. The voters on `missing` are unhealthy.
    fn seen(missing: &[u64], learners: &[u64]) -> Seen {
        let peer = |id, role| Peer { replica: ReplicaId(id), store: StoreId(id), role };
        let learners = learners.iter().map(|id| peer(*id, PeerRole::Learner));
        let peers = (1..4).map(|id| peer(id, PeerRole::Voter)).chain(learners).collect();
        let shard = Shard { id: ShardId(9), range: KeyRange::all(), epoch: Epoch::default(), peers };
        let missing = missing.iter().copied().map(StoreId).collect();
        Seen { shard, has_leader: true, leader: None, size: None, missing, lost: Vec::new() }
    }

    fn call() -> RollCall {
        RollCall {
            leader: Leader::Acts { repairs: 0, blocked: None },
            prophet_cause: None,
            settings: None,
            stores: BTreeMap::new(),
            members: Vec::new(),
            routes: Vec::new(),
            unreachable: Vec::new(),
            disks: BTreeMap::new(),
            slow: Vec::new(),
            new_folders: vec![],
        }
    }

    #[test]
    fn a_merged_shard_is_not_missed() {
        let route = |(id, start, end, version): (u64, &str, &str, u64)| {
            let range = KeyRange { start: start.into(), end: end.into() };
            let epoch = Epoch { conf_ver: 1, version };
            ShardRoute { shard: Shard { id: ShardId(id), range, epoch, ..seen(&[], &[]).shard }, leader: None, term: 1 }
        };
        let living = |shards: &[(u64, &str, &str, u64)]| -> Vec<u64> {
            let call = RollCall { routes: shards.iter().copied().map(route).collect(), ..call() };
            call.shards().keys().map(|shard| shard.0).collect()
        };
        assert_eq!(living(&[(1, "", "t", 4), (2, "f", "m", 2), (3, "m", "t", 2), (4, "t", "", 2)]), [1, 4]);
        assert_eq!(living(&[(1, "", "m", 4), (2, "m", "", 2), (3, "m", "", 4)]), [1, 3], "split again at that key");
        assert_eq!(living(&[(1, "", "", 1), (2, "m", "", 2)]), [1, 2], "the left half of a split has not reported");
    }

    #[test]
    fn a_shard_without_a_majority_spares_no_store() {
        assert!(seen(&[1], &[]).can_spare(&[StoreId(4)], &call()));
        assert!(!seen(&[1, 2], &[]).can_spare(&[StoreId(4)], &call()));
    }

    /// Adds a health report from the store `id` with the given `neighbours` to the poll.
    fn answer_with(call: &mut RollCall, id: StoreId, neighbours: Vec<(StoreId, bool)>) {
        let info = store(id.0, Contact::Answers).info;
        let own =
            StoreCheckup { id, led: vec![], leaderless: vec![], quarantined: vec![], neighbours, available: None };
        let checkup = Checkup {
            name: info.name.clone(),
            node: info.node,
            runs_prophet: false,
            store: Some(own),
            unreachable: vec![],
            certificate_left: None,
            ..Checkup::default()
        };
        call.stores.insert(id, (info, Answer::Checkup(Box::new(checkup))));
    }

    #[test]
    fn a_cut_link_is_named_if_only_the_last_look_finds_a_shard_on_it() {
        let mut call = call();
        answer_with(&mut call, StoreId(2), vec![(StoreId(3), false)]);
        answer_with(&mut call, StoreId(3), vec![]);
        let earlier_looks = BTreeMap::new();
        let is_named = |call: &RollCall| {
            call.findings(&earlier_looks).problems.iter().any(|problem| problem.what.contains("does not hear"))
        };
        assert!(!is_named(&call), "no shard needs the link");
        call.routes.push(ShardRoute { shard: seen(&[], &[]).shard, leader: None, term: 1 });
        assert!(is_named(&call));
    }

    #[test]
    fn a_store_is_needed_until_the_other_two_have_heard_each_other() {
        for have_heard in [false, true] {
            let mut call = call();
            for (id, other) in [(StoreId(2), StoreId(3)), (StoreId(3), StoreId(2))] {
                answer_with(&mut call, id, if have_heard { vec![(other, true)] } else { vec![] });
            }
            assert_eq!(seen(&[], &[]).can_spare(&[StoreId(1)], &call), have_heard);
        }
    }

    #[test]
    fn a_shard_that_lacks_a_voter_needs_the_store_of_its_next_one() {
        let mut call = call();
        let needs_a_fourth = |seen: Seen, call: &RollCall| seen.may_come_to_need(&[StoreId(4)], call);
        assert!(needs_a_fourth(seen(&[1], &[4]), &call));
        assert!(!needs_a_fourth(seen(&[1], &[]), &call), "a silent store gets no replica");
        call.stores.insert(StoreId(4), (store(3, Contact::Answers).info, Answer::Present));
        assert!(needs_a_fourth(seen(&[1], &[]), &call));
        assert!(!needs_a_fourth(seen(&[], &[4]), &call), "three of four are a majority");
    }
}
