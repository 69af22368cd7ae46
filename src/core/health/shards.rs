//! Derives the state of each shard from the stores' health reports.
//!
//! A replica is healthy if its leader reports that it has caught up, and its own store reports that it is in contact
//! with a leader. Neither is enough alone: a replica at a wrong address can still reach its leader, and a leader
//! notices a failed replica only after an election timeout.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::HealthPoll;
use crate::{
    types::{Peer, Shard, ShardId, StoreId},
    wire::ShardHeartbeat,
};

/// The reason why a shard is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnavailableReason {
    /// At least half of the shard's voters are down.
    NoMajority,
    /// A majority of the shard's voters are running, but none is the leader.
    NoLeader,
}

/// The state of a shard as observed in one health poll.
pub(super) struct ObservedShard {
    pub shard: Shard,
    pub has_leader: bool,
    /// The shard's leader and its term, if the leader responded.
    pub leader_and_term: Option<(Peer, u64)>,
    /// The stores of the voters that are not known to be healthy.
    pub unhealthy_stores: Vec<StoreId>,
    /// The subset of `unhealthy_stores` that are unreachable from every node, or whose replica of this shard is
    /// quarantined.
    pub failed_stores: Vec<StoreId>,
    /// The size of the shard's keys and values in bytes, if its leader responded.
    pub size_bytes: Option<u64>,
}

impl ObservedShard {
    pub fn unavailable_reason(&self) -> Option<UnavailableReason> {
        if 2 * self.failed_stores.len() >= self.shard.voters().count() {
            Some(UnavailableReason::NoMajority)
        } else {
            (!self.has_leader).then_some(UnavailableReason::NoLeader)
        }
    }

    /// Whether the shard keeps a healthy quorum if `stores` stop. If the shard has a voter on one of them, the
    /// remaining voters must also be able to reach each other.
    pub fn keeps_quorum_without(&self, stores: &[StoreId], poll: &HealthPoll) -> bool {
        let others = || self.shard.voters().map(|peer| peer.store).filter(|store| !stores.contains(store));
        let remaining: Vec<StoreId> = others().filter(|store| !self.unhealthy_stores.contains(store)).collect();
        let voters = self.shard.voters().count();
        if others().count() == voters {
            return 2 * remaining.len() > voters;
        }
        self.has_leader && 2 * poll.best_candidate_vote_count(&remaining, true) > voters
    }

    /// Returns whether the shard's quorum may come to depend on a replacement voter that a repair places on one of
    /// `stores`. A repair promotes the new voter before it removes the failed one, so the shard temporarily has an
    /// extra voter and may need a larger quorum.
    pub fn may_need_stores_for_repair(&self, stores: &[StoreId], poll: &HealthPoll) -> bool {
        let is_there = |peer: &Peer| stores.contains(&peer.store);
        let may_get_one = !self.unhealthy_stores.is_empty() && stores.iter().any(|store| poll.has_responded(*store));
        let may_vote = !self.shard.voters().any(is_there) && (may_get_one || self.shard.peers.iter().any(is_there));
        let voters = self.shard.voters().count();
        may_vote && 2 * (voters - self.unhealthy_stores.len()) <= voters + 1
    }
}

impl HealthPoll {
    pub(super) fn shards(&self) -> BTreeMap<ShardId, ObservedShard> {
        let mut leaders: BTreeMap<ShardId, &ShardHeartbeat> = BTreeMap::new();
        for heartbeat in self.store_reports().flat_map(|health_report| &health_report.led_shards) {
            let rank =
                |heartbeat: &ShardHeartbeat| (heartbeat.route.shard.epoch.quorum_loss_count(), heartbeat.route.term);
            let known = leaders.entry(heartbeat.route.shard.id).or_insert(heartbeat);
            *known = if rank(known) < rank(heartbeat) { heartbeat } else { known };
        }
        let neighbours = self.store_reports().flat_map(|health_report| &health_report.neighbour_reachability);
        let reachable_stores: BTreeSet<StoreId> =
            neighbours.filter(|(_, is_heard)| *is_heard).map(|(store, _)| *store).collect();
        let newest = self.newest_descriptors(leaders.values().map(|heartbeat| &heartbeat.route.shard));
        let observed = newest.into_values().map(|shard| {
            let leader = leaders.get(&shard.id).copied().filter(|heartbeat| heartbeat.route.shard.epoch == shard.epoch);
            (shard.id, self.observe_shard(shard, leader, &reachable_stores))
        });
        observed.collect()
    }

    /// Returns the newest descriptor of each shard, excluding shards that were merged away.
    fn newest_descriptors<'a>(&'a self, led: impl Iterator<Item = &'a Shard>) -> BTreeMap<ShardId, &'a Shard> {
        let mut newest: BTreeMap<ShardId, &Shard> = BTreeMap::new();
        for shard in self.routes.iter().map(|route| &route.shard).chain(led) {
            let known = newest.entry(shard.id).or_insert(shard);
            *known = if known.epoch.is_older_than(shard.epoch) { shard } else { known };
        }
        // A shard that has had no leader since it was split off is known only to its own replicas.
        for shard in self.store_reports().flat_map(|health_report| &health_report.leaderless_shards) {
            let has_its_keys =
                |known: &&Shard| known.range.overlaps(&shard.range) && known.epoch.version >= shard.epoch.version;
            if !newest.contains_key(&shard.id) && !newest.values().any(has_its_keys) {
                newest.insert(shard.id, shard);
            }
        }
        for merged in merged_away_shards(newest.values().copied().collect()) {
            newest.remove(&merged);
        }
        newest
    }

    fn observe_shard(
        &self,
        shard: &Shard,
        leader: Option<&ShardHeartbeat>,
        reachable_stores: &BTreeSet<StoreId>,
    ) -> ObservedShard {
        let is_leaderless = |peer: &Peer| {
            let own = self.store_report(peer.store);
            own.is_some_and(|own| own.leaderless_shards.binary_search_by_key(&shard.id, |shard| shard.id).is_ok())
        };
        let has_failed = |peer: &Peer| match self.store_report(peer.store) {
            Some(own) => own.quarantined_shards.binary_search(&shard.id).is_ok(),
            None => !self.has_responded(peer.store) && !reachable_stores.contains(&peer.store),
        };
        // A store that is running but returned no health report may hold the leader. So assume that the shard has a
        // leader if such a store has a voter, unless some voter reports that it has none.
        let lacks_report = |peer: &Peer| self.store_report(peer.store).is_none() && !has_failed(peer);
        let has_leader = leader.is_some() || shard.voters().any(lacks_report) && !shard.voters().any(is_leaderless);
        let follows = |peer: &Peer| {
            !is_leaderless(peer)
                && self.disk_allows_replication(peer.store, shard.id)
                && leader.is_none_or(|heartbeat| heartbeat.caught_up_replicas.contains(&peer.replica))
        };
        let unhealthy =
            shard.voters().filter(|peer| !self.has_responded(peer.store) || has_failed(peer) || !follows(peer));
        ObservedShard {
            shard: shard.clone(),
            has_leader,
            leader_and_term: leader.and_then(|heartbeat| Some((heartbeat.route.leader?, heartbeat.route.term))),
            unhealthy_stores: unhealthy.map(|peer| peer.store).collect(),
            failed_stores: shard.voters().filter(|peer| has_failed(peer)).map(|peer| peer.store).collect(),
            size_bytes: leader.map(|heartbeat| heartbeat.size_bytes),
        }
    }
}

/// Returns the shards that were merged away: those whose first key lies in another shard with a higher epoch version. A
/// split never takes a shard's first key, so only a merge can have moved it.
fn merged_away_shards(mut shards: Vec<&Shard>) -> Vec<ShardId> {
    shards.sort_by_key(|shard| (&shard.range.start, Reverse(shard.epoch.version)));
    let mut enclosing: Vec<&Shard> = Vec::new();
    shards.retain(|shard| {
        enclosing.retain(|other| other.range.contains(&shard.range.start));
        enclosing.push(shard);
        enclosing.iter().any(|other| other.epoch.version > shard.epoch.version)
    });
    shards.into_iter().map(|shard| shard.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        health::{NodeResponsiveness, PollResponse, ProphetLeaderStatus, tests::store},
        types::{Epoch, KeyRange, PeerRole, ReplicaId, ShardRoute},
        wire::{HealthReport, StoreHealthReport},
    };

    /// Builds a shard with voters on stores 1 to 3 and the given `learners`. The voters on the stores in `unhealthy`
    /// are unhealthy.
    fn observed_shard(unhealthy: &[u64], learners: &[u64]) -> ObservedShard {
        let peer = |id, role| Peer { replica: ReplicaId(id), store: StoreId(id), role };
        let learners = learners.iter().map(|id| peer(*id, PeerRole::Learner));
        let peers = (1..4).map(|id| peer(id, PeerRole::Voter)).chain(learners).collect();
        let shard = Shard { id: ShardId(9), range: KeyRange::all(), epoch: Epoch::default(), peers };
        let unhealthy_stores = unhealthy.iter().copied().map(StoreId).collect();
        ObservedShard {
            shard,
            has_leader: true,
            leader_and_term: None,
            size_bytes: None,
            unhealthy_stores,
            failed_stores: Vec::new(),
        }
    }

    fn empty_poll() -> HealthPoll {
        HealthPoll {
            prophet_leader: ProphetLeaderStatus::Active { repairs: 0, blocked: None },
            prophet_error: None,
            settings: None,
            stores: BTreeMap::new(),
            prophet_members: Vec::new(),
            routes: Vec::new(),
            unreachable_addresses: Vec::new(),
            disk_reports: BTreeMap::new(),
            slow_stores: Vec::new(),
            addresses_with_new_data_dir: vec![],
        }
    }

    #[test]
    fn merged_shard_is_not_reported_missing() {
        let route = |(id, start, end, version): (u64, &str, &str, u64)| {
            let range = KeyRange { start: start.into(), end: end.into() };
            let epoch = Epoch { conf_ver: 1, version };
            ShardRoute {
                shard: Shard { id: ShardId(id), range, epoch, ..observed_shard(&[], &[]).shard },
                leader: None,
                term: 1,
            }
        };
        let living = |shards: &[(u64, &str, &str, u64)]| -> Vec<u64> {
            let poll = HealthPoll { routes: shards.iter().copied().map(route).collect(), ..empty_poll() };
            poll.shards().keys().map(|shard| shard.0).collect()
        };
        assert_eq!(living(&[(1, "", "t", 4), (2, "f", "m", 2), (3, "m", "t", 2), (4, "t", "", 2)]), [1, 4]);
        assert_eq!(living(&[(1, "", "m", 4), (2, "m", "", 2), (3, "m", "", 4)]), [1, 3], "split again at that key");
        assert_eq!(living(&[(1, "", "", 1), (2, "m", "", 2)]), [1, 2], "the left half of a split has not reported");
    }

    #[test]
    fn no_store_may_stop_while_a_shard_lacks_quorum() {
        assert!(observed_shard(&[1], &[]).keeps_quorum_without(&[StoreId(4)], &empty_poll()));
        assert!(!observed_shard(&[1, 2], &[]).keeps_quorum_without(&[StoreId(4)], &empty_poll()));
    }

    /// Adds a health report from the store `id` with the given `neighbour_reachability` to the poll.
    fn add_report(poll: &mut HealthPoll, id: StoreId, neighbour_reachability: Vec<(StoreId, bool)>) {
        let info = store(id.0, NodeResponsiveness::Responsive).info;
        let own = StoreHealthReport {
            id,
            led_shards: vec![],
            leaderless_shards: vec![],
            quarantined_shards: vec![],
            neighbour_reachability,
            available_disk_bytes: None,
        };
        let health_report = HealthReport {
            name: info.name.clone(),
            node: info.node,
            runs_prophet: false,
            store: Some(own),
            unreachable_addresses: vec![],
            certificate_expires_in: None,
            ..HealthReport::default()
        };
        poll.stores.insert(id, (info, PollResponse::Report(Box::new(health_report))));
    }

    #[test]
    fn broken_link_is_reported_if_stores_share_a_shard_only_in_the_latest_poll() {
        let mut poll = empty_poll();
        add_report(&mut poll, StoreId(2), vec![(StoreId(3), false)]);
        add_report(&mut poll, StoreId(3), vec![]);
        let earlier_shards = BTreeMap::new();
        let is_reported = |poll: &HealthPoll| {
            poll.findings(&earlier_shards).problems.iter().any(|problem| problem.what.contains("does not hear"))
        };
        assert!(!is_reported(&poll), "no shard needs the link");
        poll.routes.push(ShardRoute { shard: observed_shard(&[], &[]).shard, leader: None, term: 1 });
        assert!(is_reported(&poll));
    }

    #[test]
    fn store_may_stop_only_once_the_other_two_voters_are_connected() {
        for are_connected in [false, true] {
            let mut poll = empty_poll();
            for (id, other) in [(StoreId(2), StoreId(3)), (StoreId(3), StoreId(2))] {
                add_report(&mut poll, id, if are_connected { vec![(other, true)] } else { vec![] });
            }
            assert_eq!(observed_shard(&[], &[]).keeps_quorum_without(&[StoreId(1)], &poll), are_connected);
        }
    }

    #[test]
    fn degraded_shard_needs_the_store_of_its_replacement_voter() {
        let mut poll = empty_poll();
        let needs_a_fourth =
            |observed: ObservedShard, poll: &HealthPoll| observed.may_need_stores_for_repair(&[StoreId(4)], poll);
        assert!(needs_a_fourth(observed_shard(&[1], &[4]), &poll));
        assert!(!needs_a_fourth(observed_shard(&[1], &[]), &poll), "a silent store gets no replica");
        poll.stores.insert(StoreId(4), (store(3, NodeResponsiveness::Responsive).info, PollResponse::NoReport));
        assert!(needs_a_fourth(observed_shard(&[1], &[]), &poll));
        assert!(!needs_a_fourth(observed_shard(&[], &[4]), &poll), "three of four are a majority");
    }
}
