//! Prophet's decisions: checkers and schedulers on a cluster that is made by hand, one rule a test.

mod plain;
mod space;

use std::{assert_matches, collections::BTreeMap, time::Duration};

use matrixkv::{
    config::{ClusterSettings, Config},
    prophet::{
        ClusterView,
        checker::{CheckResult, OperatorDraft, location, replicas},
        cluster::Cluster,
        operator::{Operator, OperatorKind},
        scheduler::{self, StoreScanProgress},
    },
    types::{
        ClusterVersion, Epoch, Incarnation, Instant, KeyRange, NodeToken, Peer, PeerRole, ReplicaId, Shard, ShardId,
        ShardRoute, StoreId,
    },
    wire::{ShardHeartbeat, ShardStep, StoreHeartbeat, StoreInfo, StoreState},
};

const MB: u64 = 1 << 20;
const GB: u64 = 1 << 30;

/// A cluster: stores that were all heard of just now, and whatever shards a test puts into it.
struct Made {
    settings: ClusterSettings,
    stores: BTreeMap<StoreId, StoreInfo>,
    view: ClusterView,
    now: Instant,
}

fn replica(shard: u64, store: u64) -> ReplicaId {
    ReplicaId(shard * 100 + store)
}

fn info(id: u64) -> StoreInfo {
    StoreInfo {
        id: StoreId(id),
        node: NodeToken(id),
        incarnation: Incarnation(1),
        name: format!("node{id}"),
        raft_address: format!("host{id}:1"),
        client_address: format!("host{id}:2"),
        supported_cluster_version: ClusterVersion::NEWEST_SUPPORTED,
        data_dir_version: ClusterVersion::FIRST,
        labels: vec![],
        disk_capacity_bytes: 100 * GB,
        available_disk_bytes: 100 * GB,
        shard_count: 0,
        leader_count: 0,
        heartbeat_interval_ms: 10_000,
        state: StoreState::Up,
        heartbeat_age_ms: None,
        ..StoreInfo::default()
    }
}

impl Made {
    fn new(stores: u64) -> Made {
        let max_peer_down_time = Duration::from_secs(600);
        let settings = ClusterSettings { max_peer_down_time, ..Config::default().cluster };
        let now = Instant(1);
        let mut made = Made { settings, stores: BTreeMap::new(), view: ClusterView::new(now), now };
        (1..=stores).for_each(|id| made.hear(info(id), vec![]));
        made
    }

    /// Stores in racks: their labels are `zone` and `rack`.
    fn in_racks(racks: &[(&str, &str)]) -> Made {
        let mut made = Made::new(0);
        made.settings.location_labels = vec!["zone".into(), "rack".into()];
        for (n, (zone, rack)) in racks.iter().enumerate() {
            let labels = vec![("zone".into(), zone.to_string()), ("rack".into(), rack.to_string())];
            made.hear(StoreInfo { labels, ..info(1 + n as u64) }, vec![]);
        }
        made
    }

    fn hear(&mut self, info: StoreInfo, quarantined: Vec<(ShardId, ReplicaId)>) {
        self.stores.insert(info.id, info.clone());
        self.view.record_store_heartbeat(
            self.now,
            StoreHeartbeat { info, quarantined, leaderless_replicas: vec![], missing_shards: vec![] },
        );
    }

    fn set_state(&mut self, store: u64, state: StoreState) {
        self.stores.get_mut(&StoreId(store)).unwrap().state = state;
    }

    /// A shard with voters there, led by the first, all healthy.
    fn shard(&mut self, id: u64, on: &[u64]) -> ShardHeartbeat {
        self.sized(id, on, 0)
    }

    fn sized(&mut self, id: u64, on: &[u64], size: u64) -> ShardHeartbeat {
        let peer = |store: &u64| Peer { replica: replica(id, *store), store: StoreId(*store), role: PeerRole::Voter };
        let peers: Vec<_> = on.iter().map(peer).collect();
        let range = KeyRange { start: format!("{id:04}").into(), end: format!("{:04}", id + 1).into() };
        let epoch = Epoch { conf_ver: 1, version: 1 };
        let shard = Shard { id: ShardId(id), range, epoch, peers };
        let caught_up = shard.peers.iter().map(|peer| peer.replica).collect();
        let leader = shard.peers.first().copied();
        let heartbeat = ShardHeartbeat {
            route: ShardRoute { shard, leader, term: 6 },
            caught_up_replicas: caught_up,
            down_replicas: vec![],
            size_bytes: size,
        };
        assert!(self.view.record_shard_heartbeat(heartbeat.clone()));
        heartbeat
    }

    fn learner(&mut self, mut heartbeat: ShardHeartbeat, store: u64, has_caught_up: bool) -> ShardHeartbeat {
        let id = replica(heartbeat.route.shard.id.0, store);
        heartbeat.route.shard.peers.push(Peer { replica: id, store: StoreId(store), role: PeerRole::Learner });
        heartbeat.route.shard.epoch.conf_ver += 1;
        if has_caught_up {
            heartbeat.caught_up_replicas.push(id);
        }
        assert!(self.view.record_shard_heartbeat(heartbeat.clone()));
        heartbeat
    }

    fn cluster(&self) -> Cluster<'_> {
        Cluster {
            settings: &self.settings,
            stores: &self.stores,
            location_counts_by_depth: &[],
            fewest_voters_during_restore: None,
            view: &self.view,
            now: self.now,
        }
    }

    fn next_lead(&self) -> Option<(ShardId, OperatorDraft)> {
        scheduler::leaders::schedule_leader_transfer(&self.cluster(), &mut StoreScanProgress::default())
    }

    fn next_place(&self) -> Option<(ShardId, OperatorDraft)> {
        scheduler::shards::schedule_replica_move(&self.cluster(), &mut StoreScanProgress::default())
    }

    fn check(&self, heartbeat: &ShardHeartbeat) -> CheckResult {
        replicas::check_replicas(&self.cluster(), heartbeat)
    }

    fn start(&mut self, shard: u64, kind: OperatorKind, steps: Vec<ShardStep>) {
        let created_at = self.now;
        let operator = Operator {
            kind,
            steps,
            steps_done: 0,
            reason: String::new(),
            created_at,
            step_started_at: created_at,
            conf_ver: 1,
        };
        self.view.operators.start(ShardId(shard), operator, created_at);
    }

    /// Applies the draft, as the shard's leader would have by its next heartbeat.
    fn carry_out(&mut self, shard: ShardId, draft: &OperatorDraft) {
        let mut heartbeat = self.view.shards[&shard].clone();
        let peers = &mut heartbeat.route.shard.peers;
        if let Some(store) = draft.add_replica_on {
            peers.push(Peer { replica: replica(shard.0, store.0), store, role: PeerRole::Voter });
        }
        peers.retain(|peer| Some(peer.replica) != draft.replica_to_remove);
        let lead = draft.transfer_to.and_then(|lead| peers.iter().find(|peer| peer.replica == lead)).copied();
        let stays = heartbeat.route.leader.filter(|leader| peers.iter().any(|peer| peer.replica == leader.replica));
        heartbeat.route.leader = lead.or(stays).or(peers.first().copied());
        heartbeat.caught_up_replicas = peers.iter().map(|peer| peer.replica).collect();
        heartbeat.route.shard.epoch.conf_ver += 2;
        assert!(self.view.record_shard_heartbeat(heartbeat));
    }
}

fn draft(verdict: CheckResult) -> OperatorDraft {
    match verdict {
        CheckResult::NeedsOperator(draft) => draft,
        other => panic!("{other:?}"),
    }
}

fn blocked(verdict: CheckResult) -> String {
    match verdict {
        CheckResult::Blocked(why) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_missing_voter_is_added() {
    let mut made = Made::new(3);
    let heartbeat = made.shard(1, &[1, 2]);
    let draft = draft(made.check(&heartbeat));
    assert_eq!(
        (draft.kind, draft.add_replica_on, draft.replica_to_remove),
        (OperatorKind::Repair, Some(StoreId(3)), None)
    );
    let replicated = made.shard(2, &[1, 2, 3]);
    assert_eq!(made.check(&replicated), CheckResult::Healthy);
}

#[test]
fn a_silent_replica_on_a_store_that_is_up_is_replaced() {
    let mut made = Made::new(4);
    let mut heartbeat = made.shard(1, &[1, 2, 3]);
    heartbeat.down_replicas = vec![(replica(1, 2), Duration::from_secs(599))];
    assert_eq!(made.check(&heartbeat), CheckResult::Healthy, "max-peer-down-time is not over");
    heartbeat.down_replicas = vec![(replica(1, 2), Duration::from_secs(600))];
    let draft = draft(made.check(&heartbeat));
    assert_eq!((draft.add_replica_on, draft.replica_to_remove), (Some(StoreId(4)), Some(replica(1, 2))));
    made.set_state(4, StoreState::Draining);
    assert!(blocked(made.check(&heartbeat)).contains("no store takes a replica"), "add before remove");
}

#[test]
fn a_surplus_replica_is_removed_an_unhealthy_one_first() {
    let mut made = Made::new(4);
    for id in 2..5 {
        made.shard(id, &[3]);
    }
    let mut heartbeat = made.shard(1, &[1, 2, 3, 4]);
    assert_eq!(draft(made.check(&heartbeat)).replica_to_remove, Some(replica(1, 3)), "its store carries most");
    heartbeat.caught_up_replicas.retain(|other| *other != replica(1, 2));
    assert_eq!(draft(made.check(&heartbeat)).replica_to_remove, Some(replica(1, 2)), "it may have died a moment ago");
    heartbeat.down_replicas = vec![(replica(1, 4), Duration::from_secs(601))];
    assert_eq!(draft(made.check(&heartbeat)).replica_to_remove, Some(replica(1, 4)));
}

#[test]
fn a_leftover_learner_is_promoted_or_removed() {
    let mut made = Made::new(4);
    let heartbeat = made.shard(1, &[1, 2]);
    let lagging = made.learner(heartbeat.clone(), 3, false);
    assert!(blocked(made.check(&lagging)).contains("has not caught up"));
    let ready = made.learner(heartbeat, 3, true);
    assert_eq!(draft(made.check(&ready)).learner_to_promote, Some(replica(1, 3)));
    let heartbeat = made.shard(2, &[1, 2, 3]);
    let surplus = made.learner(heartbeat, 4, true);
    assert_eq!(draft(made.check(&surplus)).replica_to_remove, Some(replica(2, 4)));
}

#[test]
fn the_replicas_of_a_down_store_are_replaced() {
    let mut made = Made::new(4);
    let heartbeat = made.shard(1, &[1, 2, 3]);
    made.set_state(3, StoreState::Down);
    let draft = draft(made.check(&heartbeat));
    assert_eq!((draft.add_replica_on, draft.replica_to_remove), (Some(StoreId(4)), Some(replica(1, 3))));
}

#[test]
fn a_drained_store_is_emptied_and_gets_nothing() {
    let mut made = Made::new(4);
    let heartbeat = made.shard(1, &[1, 2, 3]);
    made.set_state(2, StoreState::Draining);
    let draft = draft(made.check(&heartbeat));
    assert_eq!((draft.add_replica_on, draft.replica_to_remove), (Some(StoreId(4)), Some(replica(1, 2))));
    let heartbeat = made.shard(2, &[1, 3]);
    assert_eq!(self::draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(4)));
    made.set_state(4, StoreState::Down);
    assert!(blocked(made.check(&heartbeat)).contains("store-2 is draining"));
}

#[test]
fn a_new_replica_is_placed_apart_by_the_first_label_first() {
    let racks = [("a", "1"), ("a", "2"), ("a", "3"), ("b", "1"), ("b", "1"), ("c", "1")];
    let mut made = Made::in_racks(&racks);
    let heartbeat = made.shard(1, &[1, 4]);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(6)), "another zone before another rack");
    made.set_state(6, StoreState::Draining);
    // It carries most, and is the only one in a rack of its own.
    made.set_state(3, StoreState::Draining);
    made.shard(2, &[2]);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(2)), "another rack before a lighter store");
}

#[test]
fn a_store_over_low_space_ratio_takes_nothing() {
    let mut made = Made::new(2);
    let heartbeat = made.shard(1, &[1, 2]);
    made.hear(StoreInfo { available_disk_bytes: 19 * GB, ..info(3) }, vec![]);
    assert!(blocked(made.check(&heartbeat)).contains("store-3 is full"));
    made.hear(StoreInfo { available_disk_bytes: 20 * GB, ..info(3) }, vec![]);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(3)));
}

/// Seen to fail when leaderships are only evened out.
#[test]
fn a_store_that_refuses_writes_leads_nothing_that_another_one_can() {
    let mut made = Made::new(3);
    (1..=4).for_each(|shard| drop(made.shard(shard, &[1, 2, 3])));
    made.hear(StoreInfo { available_disk_bytes: 0, ..info(1) }, vec![]);
    for _ in 0..4 {
        let (shard, draft) = made.next_lead().unwrap();
        assert!(draft.reason.contains("the disk of store-1 is full"), "{}", draft.reason);
        made.carry_out(shard, &draft);
    }
    assert!(made.next_lead().is_none(), "two each on the others, none on store 1");
    let leads = |store| made.view.store_load(StoreId(store)).leaders;
    assert_eq!((leads(1), leads(2), leads(3)), (0, 2, 2));

    // Where all are full, reads and removals are served from where they are.
    let mut made = Made::new(3);
    (1..=4).for_each(|shard| drop(made.shard(shard, &[1, 2, 3])));
    (1..=3).for_each(|store| made.hear(StoreInfo { available_disk_bytes: 0, ..info(store) }, vec![]));
    assert!(made.next_lead().is_none());
}

#[test]
fn a_store_over_high_space_ratio_is_the_last_choice() {
    let mut made = Made::new(4);
    let heartbeat = made.shard(1, &[1, 2]);
    made.shard(2, &[4]);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(3)), "it carries less");
    made.hear(StoreInfo { available_disk_bytes: 29 * GB, ..info(3) }, vec![]);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(4)), "it has more free space");
    made.set_state(4, StoreState::Draining);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(3)));
}

#[test]
fn a_store_takes_max_snapshots_at_once() {
    let mut made = Made::new(3);
    let heartbeat = made.shard(1, &[1, 2]);
    for id in 2..5 {
        made.sized(id, &[1, 2], 8 * MB);
        let learner = Peer { replica: replica(id, 3), store: StoreId(3), role: PeerRole::Learner };
        made.start(id, OperatorKind::Repair, vec![ShardStep::PutPeer(learner)]);
    }
    assert!(blocked(made.check(&heartbeat)).contains("is being sent 3 snapshots"));
    made.settings.max_snapshots = 4;
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(3)));
}

#[test]
fn a_store_takes_max_pending_peers_at_once() {
    let mut made = Made::new(3);
    made.settings.max_pending_peers = 2;
    let heartbeat = made.shard(1, &[1, 2]);
    for id in 2..4 {
        let heartbeat = made.shard(id, &[1, 2]);
        made.learner(heartbeat, 3, false);
    }
    assert!(blocked(made.check(&heartbeat)).contains("has 2 replicas that lag"));
    made.settings.max_pending_peers = 3;
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(3)));
}

#[test]
fn leaderships_even_out_by_count_and_stay() {
    let mut made = Made::new(3);
    for id in 1..10 {
        made.shard(id, &[1, 2, 3]);
    }
    for _ in 0..6 {
        let (shard, draft) = made.next_lead().unwrap();
        made.carry_out(shard, &draft);
    }
    assert_eq!(made.next_lead(), None, "three each");
    assert!((1..=3).all(|id| made.view.store_load(StoreId(id)).leaders == 3));
}

#[test]
fn shards_even_out_by_count_and_size_without_flapping() {
    for sizes in [vec![0; 24], (0..24).map(|n| (n % 7) * MB).collect::<Vec<_>>(), vec![64 * MB, 0, 0, 0, 0, 0]] {
        let mut made = Made::new(5);
        for (id, size) in sizes.iter().enumerate() {
            made.sized(1 + id as u64, &[1, 2, 3], *size);
        }
        let mut moves = 0;
        while let Some((shard, draft)) = made.next_place() {
            assert!(made.view.shards[&shard].route.shard.peer_on(draft.add_replica_on.unwrap()).is_none());
            made.carry_out(shard, &draft);
            moves += 1;
            assert!(moves <= 3 * sizes.len(), "it moves for ever");
        }
        let scores: Vec<_> = (1..=5).map(|id| made.cluster().load_score(StoreId(id))).collect();
        let least = scores.iter().copied().fold(f64::MAX, f64::min);
        let heaviest = (0..sizes.len()).map(|n| made.cluster().replica_weight(sizes[n])).fold(0.0, f64::max);
        assert!(scores.iter().all(|score| score - least <= 2.0 * heaviest), "{scores:?} after {moves} moves");
    }
}

#[test]
fn a_cluster_that_grows_keeps_its_shards_on_few_sets_of_stores() {
    let mut made = Made::new(9);
    (1..=180).for_each(|id| drop(made.shard(id, &[1, 2, 3])));
    let (mut moves, mut rounds) = (0, 0);
    while made.next_place().is_some() {
        // All moves that the limits allow begin before the first one ends.
        let mut running = Vec::new();
        while let Some((shard, draft)) = made.next_place() {
            made.start(shard.0, draft.kind, plain::steps(&made, shard, &draft));
            running.push((shard, draft));
        }
        (moves, rounds) = (moves + running.len(), rounds + 1);
        for (shard, draft) in running {
            made.view.operators.cancel(shard, "finished", made.now);
            made.carry_out(shard, &draft);
        }
    }
    assert!(moves <= 360 * 5 / 4 && rounds <= 25, "{moves} moves in {rounds} rounds, and balance needs 360");
    let share_a_shard = |(a, b): &(u64, u64)| {
        made.view.shards_on(StoreId(*a)).any(|heartbeat| heartbeat.route.shard.peer_on(StoreId(*b)).is_some())
    };
    let pairs: Vec<_> = (1..=9).flat_map(|a| (a + 1..=9).map(move |b| (a, b))).filter(share_a_shard).collect();
    assert!(pairs.len() <= 15, "of 36 pairs of stores, at least 9 share a shard, and here {pairs:?}");
}

#[test]
fn no_replica_of_a_balanced_cluster_moves_for_fewer_partners() {
    let mut made = Made::new(9);
    for id in 0..72 {
        let step = [1, 2, 4, 5][id as usize / 18];
        made.shard(1 + id, &[0, step, 2 * step].map(|offset| 1 + (id + offset) % 9));
    }
    assert!(made.next_place().is_none());
}

#[test]
fn a_heartbeat_of_an_older_epoch_or_term_is_not_believed() {
    let mut made = Made::new(3);
    let heartbeat = made.shard(1, &[1, 2, 3]);
    let mut stale = heartbeat.clone();
    stale.route.term -= 1;
    assert!(!made.view.record_shard_heartbeat(stale), "an older term");
    for change in [|epoch: &mut Epoch| epoch.conf_ver -= 1, |epoch: &mut Epoch| epoch.version -= 1] {
        let mut stale = heartbeat.clone();
        stale.route.term += 1;
        change(&mut stale.route.shard.epoch);
        assert!(!made.view.record_shard_heartbeat(stale), "an older epoch, whatever the term");
    }
    assert_eq!(made.view.shards[&ShardId(1)], heartbeat);
}

#[test]
fn a_quarantined_replica_is_replaced_at_once() {
    let mut made = Made::new(4);
    let heartbeat = made.shard(1, &[1, 2, 3]);
    made.hear(info(2), vec![(ShardId(1), replica(1, 2)), (ShardId(9), replica(9, 2))]);
    let draft = draft(made.check(&heartbeat));
    assert_eq!((draft.add_replica_on, draft.replica_to_remove), (Some(StoreId(4)), Some(replica(1, 2))));
    assert!(draft.reason.contains("quarantined"), "{}", draft.reason);
    made.hear(info(2), vec![(ShardId(1), ReplicaId(777)), (ShardId(9), replica(9, 2))]);
    assert_eq!(made.check(&heartbeat), CheckResult::Healthy, "another replica than that one");
    made.hear(info(2), vec![(ShardId(1), ReplicaId::NONE)]);
    assert_eq!(self::draft(made.check(&heartbeat)).replica_to_remove, Some(replica(1, 2)), "whichever is there");
}

#[test]
fn a_quarantined_replica_goes_first_where_no_other_store_is_left() {
    let mut made = Made::new(3);
    let mut heartbeat = made.shard(1, &[1, 2, 3]);
    made.hear(info(2), vec![(ShardId(1), replica(1, 2))]);
    let first = draft(made.check(&heartbeat));
    assert_eq!((first.add_replica_on, first.replica_to_remove), (None, Some(replica(1, 2))));
    // Not while the others are less than healthy.
    heartbeat.down_replicas = vec![(replica(1, 3), Duration::from_secs(700))];
    assert!(blocked(made.check(&heartbeat)).contains("no store takes a replica"));
    heartbeat.down_replicas = vec![];
    heartbeat.caught_up_replicas.retain(|id| *id != replica(1, 3));
    assert!(blocked(made.check(&heartbeat)).contains("no store takes a replica"));
    // Nor where another store is only at its limit of pending replicas for now.
    let heartbeat = made.shard(2, &[1, 2, 3]);
    made.hear(info(2), vec![(ShardId(2), replica(2, 2))]);
    made.hear(info(4), vec![]);
    made.settings.max_pending_peers = 0;
    assert!(blocked(made.check(&heartbeat)).contains("replicas that lag"));
    // Once the quarantined replica is removed, the shard simply lacks a voter.
    made.settings.max_pending_peers = 16;
    made.set_state(4, StoreState::Down);
    let heartbeat = made.shard(3, &[1, 3]);
    assert_eq!(draft(made.check(&heartbeat)).add_replica_on, Some(StoreId(2)));
    made.hear(info(2), vec![(ShardId(3), ReplicaId::NONE)]);
    assert!(blocked(made.check(&heartbeat)).contains("has not destroyed it yet"));
}

#[test]
fn two_voters_of_which_one_is_quarantined_wait_for_an_administrator() {
    let mut made = Made::new(2);
    let heartbeat = made.shard(1, &[1, 2]);
    made.hear(info(2), vec![(ShardId(1), replica(1, 2))]);
    assert!(blocked(made.check(&heartbeat)).contains("2 of 3 voters"));
}

#[test]
fn a_quarantined_learner_is_removed() {
    let mut made = Made::new(3);
    let heartbeat = made.shard(1, &[1, 2]);
    let heartbeat = made.learner(heartbeat, 3, true);
    made.hear(info(3), vec![(ShardId(1), replica(1, 3))]);
    assert_eq!(draft(made.check(&heartbeat)).replica_to_remove, Some(replica(1, 3)));
}

#[test]
fn a_replica_moves_to_where_its_shard_is_more_apart() {
    let mut made = Made::in_racks(&[("a", "1"), ("a", "2"), ("b", "1")]);
    let heartbeat = made.shard(1, &[1, 2, 3]);
    assert_eq!(
        location::check_replica_isolation(&made.cluster(), &heartbeat),
        CheckResult::Healthy,
        "there is no other store"
    );
    let labels = vec![("zone".into(), "c".to_string())];
    made.hear(StoreInfo { labels, ..info(4) }, vec![]);
    let draft = draft(location::check_replica_isolation(&made.cluster(), &heartbeat));
    assert_eq!((draft.kind, draft.add_replica_on), (OperatorKind::SpreadLocations, Some(StoreId(4))));
    let remove = draft.replica_to_remove.unwrap();
    assert!([replica(1, 1), replica(1, 2)].contains(&remove), "one of those that share a zone");
    made.carry_out(ShardId(1), &draft);
    let heartbeat = made.view.shards[&ShardId(1)].clone();
    assert_eq!(location::check_replica_isolation(&made.cluster(), &heartbeat), CheckResult::Healthy, "and stays");
}

#[test]
fn nothing_moves_where_it_would_not_be_more_apart_or_the_shard_is_not_calm() {
    let racks = [("a", "1"), ("b", "1"), ("c", "1"), ("a", "2"), ("b", "1"), ("d", "1")];
    let mut made = Made::in_racks(&racks);
    let apart = made.shard(1, &[1, 2, 3]);
    assert_eq!(
        location::check_replica_isolation(&made.cluster(), &apart),
        CheckResult::Healthy,
        "another zone is no further"
    );
    let crowded = made.shard(2, &[1, 4, 3]);
    assert_matches!(location::check_replica_isolation(&made.cluster(), &crowded), CheckResult::NeedsOperator(_));
    let restless = ShardHeartbeat { down_replicas: vec![(replica(2, 3), Duration::from_secs(1))], ..crowded.clone() };
    assert_eq!(
        location::check_replica_isolation(&made.cluster(), &restless),
        CheckResult::Healthy,
        "a replica is silent"
    );
    made.hear(
        StoreInfo { labels: made.stores[&StoreId(3)].labels.clone(), ..info(3) },
        vec![(ShardId(2), replica(2, 3))],
    );
    assert_eq!(
        location::check_replica_isolation(&made.cluster(), &crowded),
        CheckResult::Healthy,
        "a replica is quarantined"
    );
    made.settings.location_labels.clear();
    made.hear(StoreInfo { labels: vec![], ..info(3) }, vec![]);
    assert_eq!(
        location::check_replica_isolation(&made.cluster(), &crowded),
        CheckResult::Healthy,
        "no location labels are set"
    );
}

/// With any labels of the stores, moves for the sake of location and of balance come to an end together.
#[test]
fn location_and_balance_do_not_undo_each_other() {
    for seed in 0..40_u64 {
        let mut rng = matrixkv::types::Rng::new(seed);
        let names = ["a", "b", "c", "d"];
        let label = |rng: &mut matrixkv::types::Rng| names[rng.below(4) as usize];
        let racks: Vec<_> = (0..8).map(|_| (label(&mut rng), label(&mut rng))).collect();
        let mut made = Made::in_racks(&racks);
        for id in 1..=12 {
            let first = 1 + rng.below(6);
            made.sized(id, &[first, first + 1, first + 2], rng.below(4) * MB);
        }
        let mut moves = 0;
        while let Some((shard, draft)) = next_move(&made) {
            made.carry_out(shard, &draft);
            moves += 1;
            assert!(moves < 200, "seed {seed}: it moves for ever");
        }
    }
}

fn next_move(made: &Made) -> Option<(ShardId, OperatorDraft)> {
    let mut heartbeats = made.view.shards.values();
    let found = heartbeats.find_map(|heartbeat| match location::check_replica_isolation(&made.cluster(), heartbeat) {
        CheckResult::NeedsOperator(draft) => Some((heartbeat.route.shard.id, draft)),
        _ => None,
    });
    found.or_else(|| made.next_place())
}
