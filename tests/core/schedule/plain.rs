//! The schedulers and the counts as plain loops over all stores and shards. They take too long in a large cluster, and
//! show here that the quick ones find the same.

use std::collections::BTreeSet;

use matrixkv::types::Rng;

use super::*;

const STORES: u64 = 7;
const SHARDS: u64 = 14;

/// Leaderships of the stores in use, with those on their way.
fn leaderships(cluster: &Cluster) -> BTreeMap<StoreId, f64> {
    let leads_there = |store: StoreId, (shard, operator): (&ShardId, &Operator)| {
        let Some(ShardStep::TransferLeader(to)) = operator.steps.get(operator.steps_done) else { return 0.0 };
        let from = cluster.view.shards[shard].route.leader.map(|from| from.store);
        f64::from(u8::from(to.store == store)) - f64::from(u8::from(from == Some(store)))
    };
    let count = |store: StoreId| {
        let led = cluster.view.shards.values().filter(|heartbeat| {
            let leader = heartbeat.route.leader.and_then(|leader| heartbeat.route.shard.peer(leader.replica));
            leader.is_some_and(|leader| leader.store == store)
        });
        let moving: f64 = cluster.view.operators.running().map(|running| leads_there(store, running)).sum();
        led.count() as f64 + moving
    };
    cluster.usable_stores().map(|store| (store, count(store))).collect()
}

fn gap(loads: &[(StoreId, f64)]) -> f64 {
    let sum: f64 = loads.iter().map(|(_, load)| load).sum();
    (sum / loads.len().max(1) as f64 * 0.03).max(1.0)
}

/// The first leadership of a full store that another voter's store can take.
fn relieve(cluster: &Cluster) -> Option<(ShardId, Option<ReplicaId>)> {
    let counts = leaderships(cluster);
    for (shard, heartbeat) in &cluster.view.shards {
        let is_full = heartbeat.route.leader.is_some_and(|leader| !cluster.accepts_writes(leader.store));
        if !is_full || cluster.view.operators.get(*shard).is_some() {
            continue;
        }
        let fit = heartbeat.route.shard.voters().filter(|peer| heartbeat.caught_up_replicas.contains(&peer.replica));
        let fit = fit.filter(|peer| cluster.accepts_writes(peer.store) && counts.contains_key(&peer.store));
        let few = |peer: &Peer| counts[&peer.store];
        let successor = fit.min_by(|a, b| few(a).total_cmp(&few(b)).then(a.store.cmp(&b.store)));
        if let Some(successor) = successor {
            return Some((*shard, Some(successor.replica)));
        }
    }
    None
}

fn lead(cluster: &Cluster) -> Option<(ShardId, Option<ReplicaId>)> {
    let mut givers: Vec<_> = leaderships(cluster).into_iter().collect();
    let gap = gap(&givers);
    let mut takers = givers.clone();
    givers.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    takers.sort_by(|a, b| a.1.total_cmp(&b.1).then(a.0.cmp(&b.0)));
    for (giver, many) in givers {
        let lower = takers.iter().filter(|(_, few)| many - few > gap);
        for (taker, _) in lower.filter(|(taker, _)| cluster.accepts_writes(*taker)) {
            for (shard, heartbeat) in &cluster.view.shards {
                let is_led_there = heartbeat.route.leader.is_some_and(|leader| leader.store == giver);
                let successor = heartbeat.route.shard.peer_on(*taker).map(|peer| peer.replica);
                let is_fit = successor.is_some_and(|successor| heartbeat.caught_up_replicas.contains(&successor));
                if is_led_there && is_fit && scheduler::balance_blocker(cluster, heartbeat).is_none() {
                    return Some((*shard, successor));
                }
            }
        }
    }
    None
}

/// A shard, the store that gives its replica, and the one that takes it.
type Move = (ShardId, StoreId, StoreId);

/// All allowed moves: those of the highest giver first, and of these those to the lowest taker.
fn moves(cluster: &Cluster) -> Vec<Move> {
    let mut stores: Vec<_> = cluster.usable_stores().map(|store| (store, cluster.load_score(store))).collect();
    stores.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
    let (gap, mut moves) = (gap(&stores), Vec::new());
    for (giver, heavy) in &stores {
        for (taker, light) in stores.iter().rev().filter(|(_, light)| heavy - light > gap) {
            for (shard, heartbeat) in &cluster.view.shards {
                let route = &heartbeat.route.shard;
                let others = || route.peers.iter().map(|peer| peer.store).filter(|store| store != giver);
                let may_move = route.peer_on(*giver).is_some()
                    && scheduler::balance_blocker(cluster, heartbeat).is_none()
                    && cluster.placement_blocker(route, *taker).is_none()
                    && cluster.isolation_level(*taker, others()) >= cluster.isolation_level(*giver, others())
                    && 2.0 * cluster.replica_weight(heartbeat.size_bytes) <= heavy - light;
                if may_move {
                    moves.push((*shard, *giver, *taker));
                }
            }
        }
    }
    moves
}

/// The shards that the other replicas of a shard share with the taker, less those that they share with the giver.
fn affinity_gain(cluster: &Cluster, (shard, giver, taker): Move) -> i64 {
    let shards = || cluster.view.shards.values().map(|heartbeat| &heartbeat.route.shard);
    let shared =
        |a, b| shards().filter(|shard| shard.peer_on(a).is_some() && shard.peer_on(b).is_some()).count() as i64;
    let others = cluster.view.shards[&shard].route.shard.peers.iter().filter(|peer| peer.store != giver);
    others.map(|peer| shared(peer.store, taker) - shared(peer.store, giver)).sum()
}

/// Whether three more moves for each one under way would even out enough stores for two sets.
fn awaits_moves(cluster: &Cluster) -> bool {
    let mut loads: Vec<_> = cluster.usable_stores().map(|store| cluster.load_score(store)).collect();
    // The order of a sum decides its rounding.
    loads.sort_by(|a, b| b.total_cmp(a));
    let average = loads.iter().sum::<f64>() / loads.len() as f64;
    let enough = average + (average * 0.03).max(1.0) / 2.0;
    let surplus: f64 = loads.iter().filter(|load| **load > enough).map(|load| load - enough).sum();
    let running =
        cluster.view.operators.running().filter(|(_, operator)| operator.kind == OperatorKind::BalanceShards).count();
    loads.len() >= 6 && running > 0 && 3.0 * running as f64 >= surplus
}

/// The scheduler's move is an allowed one. It is the first of those, unless another of that giver gains more affinity.
/// While moves are awaited, it loses none.
fn assert_move(cluster: &Cluster, found: Option<&(ShardId, OperatorDraft)>, seed: u64) {
    let mut allowed = moves(cluster);
    let is_held_back = |one: Move| awaits_moves(cluster) && affinity_gain(cluster, one) < 0;
    let first = allowed.first().copied().filter(|first| !is_held_back(*first));
    allowed.retain(|one| !is_held_back(*one));
    let Some((shard, draft)) = found else { return assert_eq!(first, None, "seed {seed}") };
    let giver = cluster.view.shards[shard].route.shard.peer(draft.replica_to_remove.unwrap()).unwrap().store;
    let found = (*shard, giver, draft.add_replica_on.unwrap());
    assert!(allowed.contains(&found), "seed {seed}: {found:?}");
    if let Some(first) = first.filter(|first| *first != found) {
        let gains = affinity_gain(cluster, found) > affinity_gain(cluster, first);
        assert!(giver == first.1 && gains, "seed {seed}: {found:?} instead of {first:?}");
    }
}

/// The indexes of the view and of the operators agree with what they stand for.
fn assert_indexes(made: &Made) {
    let (cluster, view) = (made.cluster(), &made.view);
    let mut total = 0;
    for store in made.stores.keys().copied() {
        let held = view.shards.values().filter(|heartbeat| heartbeat.route.shard.peer_on(store).is_some());
        assert!(view.shards_on(store).eq(held), "replicas on {store}");
        let led = view.shards.values().filter(|heartbeat| heartbeat.route.leader.is_some_and(|it| it.store == store));
        assert!(view.led_by(store).eq(led), "leaders on {store}");
        total += view.store_load(store).replicas;
        let left = |is_meant: &dyn Fn(&ShardStep) -> bool| {
            let running = view.operators.running().map(|(_, operator)| operator);
            running.filter(|operator| operator.steps[operator.steps_done..].iter().any(is_meant)).count() as u64
        };
        let comes = |step: &ShardStep| matches!(step, ShardStep::PutPeer(to) if to.store == store && to.role == PeerRole::Learner);
        let goes = |step: &ShardStep| matches!(step, ShardStep::Remove(from) if from.store == store);
        let counted = (
            view.operators.incoming_shards(store).count() as u64,
            view.operators.outgoing_shards(store).count() as u64,
        );
        assert_eq!(counted, (left(&comes), left(&goes)), "{store}");
    }
    assert_eq!(view.total_store_load().replicas, total);
    for kind in [OperatorKind::BalanceLeaders, OperatorKind::BalanceShards] {
        let running = view.operators.running().filter(|(_, operator)| operator.kind == kind);
        assert_eq!(view.operators.count(kind), running.count() as u64);
    }
    // Counting places changes no decision.
    let up = || cluster.usable_stores().map(|store| cluster.location_of(store).collect::<Vec<_>>());
    let count = |labels: usize| up().map(|place| place[..labels].to_vec()).collect::<BTreeSet<_>>().len();
    let places: Vec<_> = (0..=cluster.settings.location_labels.len()).map(count).collect();
    let counted = Cluster { location_counts_by_depth: &places, ..cluster };
    for heartbeat in view.shards.values().filter(|heartbeat| made.check(heartbeat) == CheckResult::Healthy) {
        assert_eq!(
            location::check_replica_isolation(&counted, heartbeat),
            location::check_replica_isolation(&cluster, heartbeat)
        );
    }
}

/// A cluster with anything in it that a scheduler looks at.
fn any(rng: &mut Rng) -> Made {
    let names = ["a", "b", "c"];
    let racks: Vec<_> = (0..STORES).map(|_| (names[rng.below(3) as usize], names[rng.below(3) as usize])).collect();
    let mut made = Made::in_racks(&racks);
    made.settings.location_labels.truncate(rng.below(3) as usize);
    for id in 1..=SHARDS {
        let first = rng.below(4);
        let mut on: Vec<_> = (first..first + 3).map(|store| 1 + store % STORES).collect();
        on.rotate_left(rng.below(3) as usize);
        made.sized(id, &on, rng.below(3) * MB);
    }
    for id in (1..=STORES).filter(|_| rng.chance(0.1)) {
        let labels = made.stores[&StoreId(id)].labels.clone();
        made.hear(StoreInfo { available_disk_bytes: 0, labels, ..info(id) }, vec![]);
    }
    if rng.chance(0.3) {
        made.set_state(1 + rng.below(STORES), StoreState::Draining);
    }
    if rng.chance(0.3) {
        let crowded = made.view.shards[&ShardId(1)].clone();
        made.learner(crowded, STORES, rng.chance(0.5));
    }
    made
}

/// The steps that Prophet makes of a draft.
pub fn steps(made: &Made, shard: ShardId, draft: &OperatorDraft) -> Vec<ShardStep> {
    let known = &made.view.shards[&shard].route.shard;
    let peer = |replica: Option<ReplicaId>| replica.and_then(|replica| known.peer(replica)).copied();
    let new =
        draft.add_replica_on.map(|store| Peer { replica: replica(shard.0, store.0), store, role: PeerRole::Learner });
    let put = new.map(ShardStep::PutPeer);
    put.into_iter()
        .chain(peer(draft.transfer_to).map(ShardStep::TransferLeader))
        .chain(peer(draft.replica_to_remove).map(ShardStep::Remove))
        .collect()
}

#[test]
fn the_schedulers_find_the_same_as_plain_loops() {
    let (mut leads, mut places) = (0, 0);
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut made = any(&mut rng);
        for _ in 0..60 {
            assert_indexes(&made);
            let (next_lead, next_place) = (made.next_lead(), made.next_place());
            let found = next_lead.as_ref().map(|(shard, draft)| (*shard, draft.transfer_to));
            assert_eq!(found, relieve(&made.cluster()).or_else(|| lead(&made.cluster())), "seed {seed}");
            assert_move(&made.cluster(), next_place.as_ref(), seed);
            (leads, places) = (leads + u32::from(next_lead.is_some()), places + u32::from(next_place.is_some()));
            let Some((shard, draft)) = next_lead.or(next_place) else { break };
            if rng.chance(0.3) {
                let steps = steps(&made, shard, &draft);
                made.start(shard.0, draft.kind, steps);
            } else {
                made.carry_out(shard, &draft);
            }
        }
    }
    assert!(leads > 200 && places > 200, "{leads} leaderships and {places} replicas moved");
}
