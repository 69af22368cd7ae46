//! Unequal disks, full disks, and stores that are only busy.

use super::*;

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

    /// Makes all moves for space and balance, and gives their number.
    fn come_to_rest(&mut self) -> usize {
        for moves in 0..1000 {
            let Some((shard, draft)) = self.next_shed().or_else(|| self.next_place()) else { return moves };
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
    made.set_disk(1, 10 * GB, 0);
    made.pass(10);
    assert_eq!(made.next_shed().unwrap().1.add_replica_on, Some(StoreId(5)));
    made.set_disk(5, 10 * GB, 3 * GB + 50 * MB);
    assert_eq!(made.next_shed(), None);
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
