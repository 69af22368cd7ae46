//! Unequal disks, full disks, and stores that are only busy.

use matrixkv::planted::Bug;

use super::*;
use crate::planted::fails_only_with;

impl Made {
    fn set_disk(&mut self, store: u64, capacity: u64, available: u64) {
        self.hear(
            StoreInfo {
                disk_capacity_bytes: capacity,
                available_disk_bytes: available,
                ..self.stores[&StoreId(store)].clone()
            },
            vec![],
        );
    }

    fn pass(&mut self, seconds: u64) {
        self.now = self.now + Duration::from_secs(seconds);
        self.stores.clone().into_values().for_each(|store| self.hear(store, vec![]));
    }

    fn next_shed(&self) -> Option<(ShardId, OperatorDraft)> {
        scheduler::space::schedule(&self.cluster(), &mut StoreScanProgress::default())
    }

    fn next_repair(&self) -> Option<(ShardId, OperatorDraft)> {
        self.view.shards.iter().find_map(|(shard, heartbeat)| match self.check(heartbeat) {
            CheckResult::NeedsOperator(draft) => Some((*shard, draft)),
            _ => None,
        })
    }

    /// Reports so many free megabytes for each store, twice, so that Prophet trusts the figures.
    fn set_free(&mut self, megabytes: &[u64]) {
        (1..).zip(megabytes).for_each(|(store, free)| self.set_disk(store, 10_000 * MB, free * MB));
        self.pass(60);
    }

    /// Makes all repairs and all moves for space, location and balance, and gives their number.
    fn come_to_rest(&mut self) -> usize {
        for moves in 0..1000 {
            let next = self.next_repair().or_else(|| self.next_shed()).or_else(|| next_move(self));
            let Some((shard, draft)) = next else { return moves };
            self.carry_out(shard, &draft);
        }
        panic!("replicas keep moving");
    }

    fn held(&self) -> Vec<u64> {
        self.stores.keys().map(|store| self.view.store_load(*store).replicas).collect()
    }
}

/// Stores of 10 GB in these zones, and 20 shards of 100 MB on the first three.
fn loaded(zones: &[&str]) -> Made {
    let mut made = Made::in_racks(&Vec::from_iter(zones.iter().map(|zone| (*zone, "1"))));
    (1..=zones.len() as u64).for_each(|store| made.set_disk(store, 10 * GB, 8 * GB));
    (1..=20).for_each(|shard| drop(made.sized(shard, &[1, 2, 3], 100 * MB)));
    made
}

#[test]
fn stores_fill_by_their_capacity() {
    let mut made = loaded(&["a"; 5]);
    made.set_disk(4, 20 * GB, 20 * GB);
    made.set_disk(5, 100 * MB, 100 * MB);
    let moves = made.come_to_rest();
    let held = made.held();
    assert!(held[..3].iter().all(|held| (13..=14).contains(held)) && held[3..] == [20, 0], "{held:?}");
    assert_eq!(moves, 20);
}

#[test]
fn a_full_store_sheds_what_it_must_and_gets_nothing_back() {
    let mut made = loaded(&["a"; 4]);
    made.come_to_rest();
    made.pass(60);
    let before = made.held()[0];
    made.set_disk(1, 10 * GB, 2 * GB - 250 * MB);
    assert_eq!(made.next_shed(), None, "the other disks may be just as full by now");
    made.pass(10);
    made.come_to_rest();
    assert_eq!(made.held()[0], before - 3, "their space is still being freed");
    made.set_disk(1, 10 * GB, 2 * GB + 50 * MB);
    assert_eq!(made.come_to_rest(), 0);
}

#[test]
fn a_full_store_sheds_neither_into_fewer_zones_nor_to_a_store_that_is_short_of_space() {
    let mut made = loaded(&["a", "b", "c", "b", "a"]);
    made.set_disk(1, 10 * GB, GB);
    made.pass(10);
    assert_eq!(made.next_shed().unwrap().1.add_replica_on, Some(StoreId(5)));
    made.set_disk(5, 10 * GB, 3 * GB + 50 * MB);
    assert_eq!(made.next_shed(), None);
}

/// Stores in these zones, and six shards of 100 MB on the first three.
fn six_shards(zones: &[&str]) -> Made {
    let mut made = Made::in_racks(&Vec::from_iter(zones.iter().map(|zone| (*zone, "1"))));
    (1..=6).for_each(|shard| drop(made.sized(shard, &[1, 2, 3], 100 * MB)));
    made
}

#[test]
fn replicas_leave_stores_that_refuse_writes() {
    fails_only_with(Bug::StayOnStoreWithoutSpace, || {
        for (zones, free, held) in [
            // Stores above high-space-ratio take all replicas, also of shards that still accept writes.
            (["a"; 5], [0, 0, 2700, 2700, 2700], [0, 0, 6, 6, 6]),
            (["a", "b", "c", "a", "b"], [0, 2700, 2700, 2700, 0], [0, 6, 6, 6, 0]),
            // Stores above low-space-ratio take only what a shard needs for a quorum, and only if it fits.
            (["a"; 5], [0, 0, 1000, 1000, 350], [0, 6, 6, 6, 0]),
            (["a"; 5], [0, 1000, 1000, 1000, 1000], [6, 6, 6, 0, 0]),
            (["a"; 5], [0, 0, 1000, 350, 350], [6, 6, 6, 0, 0]),
            // A shard gives up a zone only if it has no other way to a quorum.
            (["a", "b", "c", "b", "c"], [0, 0, 1000, 1000, 1000], [6, 0, 6, 6, 0]),
            (["a", "b", "c", "c", "b"], [0, 0, 2700, 2700, 0], [0, 6, 6, 6, 0]),
            (["a", "b", "c", "c", "b"], [0, 2700, 2700, 0, 0], [6, 6, 6, 0, 0]),
        ] {
            let mut made = six_shards(&zones);
            made.set_free(&free);
            // A store that loses a replica is expected to free its space, until it has failed to do so for a while.
            while made.come_to_rest() > 0 {
                made.pass(60);
            }
            assert_eq!(made.held(), held, "zones {zones:?} with {free:?} MB free");
        }
    });
}

#[test]
fn a_dead_voter_and_a_full_one_leave_no_quorum_for_writes() {
    let mut made = six_shards(&["a"; 4]);
    made.set_free(&[1000, 0, 1000, 1000]);
    let mut heartbeat = made.view.shards[&ShardId(1)].clone();
    assert_eq!(made.check(&heartbeat), CheckResult::Healthy);
    heartbeat.down_replicas = vec![(replica(1, 3), Duration::from_secs(5))];
    assert!(made.view.record_shard_heartbeat(heartbeat.clone()));
    let repair = draft(made.check(&heartbeat));
    assert_eq!((repair.add_replica_on, repair.replica_to_remove), (Some(StoreId(4)), Some(replica(1, 2))));
}

#[test]
fn a_store_that_refuses_writes_is_full_whatever_the_ratio() {
    let mut made = six_shards(&["a"; 4]);
    made.settings.low_space_ratio = 1.0;
    made.set_free(&[0, 9000, 9000, 9000]);
    assert_eq!(made.next_shed().unwrap().1.add_replica_on, Some(StoreId(4)));
}

#[test]
fn a_shard_returns_to_a_zone_only_if_its_replica_fills_no_disk() {
    let mut made = six_shards(&["a", "b", "b", "c"]);
    made.set_free(&[2100; 4]);
    assert_eq!(next_move(&made), None);
    made.set_free(&[2400; 4]);
    assert_eq!(next_move(&made).unwrap().1.kind, OperatorKind::SpreadLocations);
}

#[test]
fn a_few_bytes_move_no_replica() {
    let mut made = Made::new(5);
    (1..=12).for_each(|shard| drop(made.shard(shard, &[1, 2, 3])));
    made.come_to_rest();
    for (shard, size_bytes) in [(1, 10), (2, 100_000), (1, MB)] {
        let grown = ShardHeartbeat { size_bytes, ..made.view.shards[&ShardId(shard)].clone() };
        assert!(made.view.record_shard_heartbeat(grown));
        assert_eq!(made.come_to_rest(), 0, "after {size_bytes} bytes");
    }
    assert!(made.held().iter().all(|held| (7..=8).contains(held)), "{:?}", made.held());
}

#[test]
fn a_repair_waits_for_a_busy_store_in_its_zone_but_not_for_one_that_is_stuck_or_gone() {
    let mut made = loaded(&["a", "b", "c", "b", "c"]);
    made.set_state(3, StoreState::Draining);
    for shard in 1..=3 {
        let learner = Peer { replica: replica(shard, 5), store: StoreId(5), role: PeerRole::Learner };
        let behind = ShardHeartbeat { caught_up_replicas: vec![], ..made.view.shards[&ShardId(shard)].clone() };
        assert!(made.view.record_shard_heartbeat(behind));
        made.start(shard, OperatorKind::Repair, vec![ShardStep::PutPeer(learner)]);
    }
    let next = made.view.shards[&ShardId(4)].clone();
    assert!(blocked(made.check(&next)).contains("it waits for store-5"));
    made.set_state(5, StoreState::Down);
    assert_eq!(draft(made.check(&next)).add_replica_on, Some(StoreId(4)), "the zone is gone");
    made.set_state(5, StoreState::Up);
    made.pass(61);
    assert_eq!(draft(made.check(&next)).add_replica_on, Some(StoreId(4)), "no replica has arrived for a minute");
}
