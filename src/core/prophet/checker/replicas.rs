//! The replica checker: ensures that a shard has the right number of healthy replicas. The rules apply in this order:
//!
//! 1. A learner without an operator is promoted if a voter is missing. The learner is removed if no voter is missing or
//!    its store has failed. Unlike a voter, it holds nothing of value yet, so Prophet does not wait for it.
//! 2. A surplus voter is removed: preferably a dead one, then a failing or lagging one, and otherwise the one nearest
//!    to its peers, on the fullest store. A voter that the shard needs for a live quorum is never removed.
//! 3. A missing voter is added.
//! 4. A failing voter is replaced, dead ones first. A voter is failing if its store is Down, draining or removed, or if
//!    the replica is quarantined or has been unresponsive for `max-peer-down-time`. The new replica becomes a voter
//!    before the old one is removed. If no store can accept the new replica, nothing is done.
//! 5. As an exception, a quarantined voter on a working store is removed first if every other store already has a
//!    replica, and the same store then gets the new one. A quarantined replica no longer votes, so this is safe if the
//!    other voters are healthy and form a quorum.
//! 6. A voter whose data directory was lost is also removed without a replacement, once its node has a new voter. In a
//!    cluster with fewer nodes than `max-replicas` that voter never becomes surplus, and would otherwise count towards
//!    the quorum forever.
//! 7. If a shard accepts no writes because its voters' disks are full, one of those voters is replaced as in rule 4,
//!    even by a replica in a worse failure domain or on a store above `low-space-ratio`. Once the shard accepts writes,
//!    the space scheduler moves its other replicas, under stricter conditions.

use std::cmp::{Ordering, Reverse};

use super::{CheckResult, OperatorDraft};
use crate::{
    planted,
    probe::probe,
    prophet::{
        cluster::{Cluster, Liveness},
        operator::OperatorKind,
    },
    types::{Peer, PeerRole, Shard},
    wire::{ShardHeartbeat, StoreInfo},
};

/// Checks the shard of `heartbeat`, and returns the next repair that it needs, if any.
pub fn check_replicas(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> CheckResult {
    let shard = &heartbeat.route.shard;
    let wanted = cluster.settings.max_replicas;
    let voters = shard.voters().count();
    if let Some(learner) = shard.peers.iter().find(|peer| peer.role == PeerRole::Learner) {
        return check_learner(cluster, heartbeat, learner, voters < wanted);
    }
    if voters > wanted {
        probe!(Membership, "Prophet finds a shard with a voter too many");
        return plan_remove_surplus(cluster, heartbeat, format!("{voters} voters, {wanted} are wanted"));
    }
    if voters < wanted {
        let reason = format!("{voters} of {wanted} voters");
        return plan_add_voter(cluster, heartbeat, OperatorDraft::new(OperatorKind::Repair, reason));
    }
    let lost = shard.voters().filter(|peer| cluster.replacement_reason(heartbeat, peer).is_some());
    let first = lost.min_by(|a, b| compare_removal_urgency(cluster, heartbeat, a, b));
    match first {
        Some(peer) => plan_replace_voter(cluster, heartbeat, peer),
        None if cluster.is_blocked_by_full_disks(shard) && cluster.has_store_for_new_replica(shard) => {
            plan_replace_voter_on_full_disk(cluster, shard)
        }
        None => CheckResult::Healthy,
    }
}

/// How urgently a voter should be removed, ordered from lowest to highest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RemovalUrgency {
    None,
    Lagging,
    /// The voter is not dead but must be replaced, typically because its store is being drained.
    MustReplace,
    /// The voter is unresponsive, but not for long enough to be replaced yet.
    Unresponsive,
    /// The voter is unresponsive and due for replacement, typically because it has been down for too long.
    Lost,
}

fn removal_urgency(cluster: &Cluster, heartbeat: &ShardHeartbeat, peer: &Peer) -> RemovalUrgency {
    let is_dead = cluster.liveness(heartbeat, peer) == Liveness::Dead;
    planted!(RemoveNeededVoter, let is_dead = false);
    match (is_dead, cluster.replacement_reason(heartbeat, peer)) {
        (true, Some(_)) => RemovalUrgency::Lost,
        (true, None) => RemovalUrgency::Unresponsive,
        (false, Some(_)) => RemovalUrgency::MustReplace,
        (false, None) if !heartbeat.caught_up_replicas.contains(&peer.replica) => RemovalUrgency::Lagging,
        (false, None) => RemovalUrgency::None,
    }
}

/// Orders voters by how urgently they should be removed, most urgent first. Among dead voters, one whose node has a new
/// data directory comes first, because it can never return. If another dead voter were replaced first, by a replica on
/// that same node, [`plan_remove_superseded_voter`] would then remove this one without a replacement, and leave the
/// shard one voter short.
fn compare_removal_urgency(cluster: &Cluster, heartbeat: &ShardHeartbeat, a: &Peer, b: &Peer) -> Ordering {
    let has_new_data_dir = |peer: &Peer| {
        let identity = cluster.stores.get(&peer.store).map(StoreInfo::name_and_address);
        cluster.stores.values().any(|new| new.id > peer.store && Some(new.name_and_address()) == identity)
    };
    match (removal_urgency(cluster, heartbeat, a), removal_urgency(cluster, heartbeat, b)) {
        // `has_new_data_dir` scans all stores, so call it only to break this tie.
        (RemovalUrgency::Lost, RemovalUrgency::Lost) => has_new_data_dir(b).cmp(&has_new_data_dir(a)),
        (a, b) => b.cmp(&a),
    }
}

fn plan_remove_surplus(cluster: &Cluster, heartbeat: &ShardHeartbeat, reason: String) -> CheckResult {
    let removable = heartbeat.route.shard.voters().filter(|peer| cluster.may_remove(heartbeat, peer));
    match removable.min_by(|a, b| {
        compare_removal_urgency(cluster, heartbeat, a, b).then_with(|| compare_removal_cost(cluster, heartbeat, a, b))
    }) {
        Some(peer) => CheckResult::NeedsOperator(OperatorDraft {
            replica_to_remove: Some(peer.replica),
            ..OperatorDraft::new(OperatorKind::Repair, reason)
        }),
        None => CheckResult::Blocked(format!("{reason}; too few are in service to remove one")),
    }
}

fn check_learner(cluster: &Cluster, heartbeat: &ShardHeartbeat, learner: &Peer, is_wanted: bool) -> CheckResult {
    let replica = learner.replica;
    let store = learner.store;
    probe!(Membership, "Prophet finds a learner without an operator");
    let silent_reason = || format!("the learner {replica} is on {store}, which is silent");
    let full_reason = || format!("the learner {replica} is on {store}, whose disk is full");
    let lost = cluster
        .replacement_reason(heartbeat, learner)
        .or_else(|| (!cluster.is_alive(store)).then(silent_reason))
        .or_else(|| cluster.lacks_space_to_catch_up(heartbeat.route.shard.id, learner).then(full_reason));
    match (lost, is_wanted) {
        (None, true) if heartbeat.caught_up_replicas.contains(&replica) => {
            let draft = OperatorDraft::new(OperatorKind::Repair, format!("the learner {replica} has caught up"));
            CheckResult::NeedsOperator(OperatorDraft { learner_to_promote: Some(replica), ..draft })
        }
        (None, true) => CheckResult::Blocked(format!("the learner {replica} on {} has not caught up", learner.store)),
        (lost, _) => {
            let reason = lost.unwrap_or_else(|| format!("the learner {replica} is left over"));
            CheckResult::NeedsOperator(OperatorDraft {
                replica_to_remove: Some(replica),
                ..OperatorDraft::new(OperatorKind::Repair, reason)
            })
        }
    }
}

fn plan_replace_voter(cluster: &Cluster, heartbeat: &ShardHeartbeat, old: &Peer) -> CheckResult {
    let reason = cluster.replacement_reason(heartbeat, old).expect("a voter that is replaced has a replacement reason");
    plan_add_voter(
        cluster,
        heartbeat,
        OperatorDraft { replica_to_remove: Some(old.replica), ..OperatorDraft::new(OperatorKind::Repair, reason) },
    )
}

/// Proposes to replace one of the voters whose stores reject writes. Chooses the voter whose move costs the shard the
/// least isolation, so that it keeps its zones if it can.
fn plan_replace_voter_on_full_disk(cluster: &Cluster, shard: &Shard) -> CheckResult {
    let reason = "it accepts no writes, because the disks of its voters are full";
    let mut moves = Vec::new();
    for old in shard.voters().filter(|peer| !cluster.accepts_writes(peer.store)) {
        let target = match cluster.select_store(shard, Some(old.replica)) {
            Ok(target) => target,
            Err(obstacle) => return CheckResult::Blocked(format!("{reason}; {obstacle}")),
        };
        let others = || shard.voters().filter(|peer| peer.replica != old.replica).map(|peer| peer.store);
        let isolation = |store| cluster.isolation_level(store, others());
        let isolation_loss = isolation(old.store).saturating_sub(isolation(target));
        moves.push((isolation_loss, Reverse(cluster.must_shed_replicas(old.store)), old.replica, old.store, target));
    }
    match moves.into_iter().min() {
        Some((_, Reverse(true), old, source, target)) => CheckResult::NeedsOperator(OperatorDraft {
            add_replica_on: Some(target),
            replica_to_remove: Some(old),
            ..OperatorDraft::new(
                OperatorKind::Repair,
                format!("it accepts no writes, and the disk of {source} is full"),
            )
        }),
        // Either the store is about to regain space from other moves, or it has only just become full, and the other
        // stores have yet to report whether they are full too.
        _ => CheckResult::Blocked(format!("{reason}; it waits for their next heartbeats")),
    }
}

/// Selects a store for a new replica, and returns `draft` with that store as its target. Checks the limit on concurrent
/// operators first, because selecting a store is expensive in a large cluster, and after a store failure most repairs
/// have to wait for that limit anyway.
fn plan_add_voter(cluster: &Cluster, heartbeat: &ShardHeartbeat, draft: OperatorDraft) -> CheckResult {
    if let Some(reason) = cluster.operator_limit_message(draft.kind, &draft.reason) {
        return CheckResult::Blocked(reason);
    }
    match cluster.select_store(&heartbeat.route.shard, draft.replica_to_remove) {
        Ok(store) => CheckResult::NeedsOperator(OperatorDraft { add_replica_on: Some(store), ..draft }),
        Err(reason) => plan_remove_quarantined_voter(cluster, heartbeat)
            .or_else(|| plan_remove_superseded_voter(cluster, heartbeat))
            .unwrap_or(CheckResult::Blocked(format!("{}; {reason}", draft.reason))),
    }
}

/// Proposes to remove a dead voter whose node has returned with a new data directory, and already has a live voter of
/// the shard there.
fn plan_remove_superseded_voter(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<CheckResult> {
    let voters = || heartbeat.route.shard.voters();
    let identity = |peer: &Peer| cluster.stores.get(&peer.store).map(StoreInfo::name_and_address);
    let succeeds = |new: &Peer, old: &Peer| {
        new.store > old.store && identity(new) == identity(old) && cluster.liveness(heartbeat, new) == Liveness::Live
    };
    let mut lost = voters().filter(|peer| removal_urgency(cluster, heartbeat, peer) == RemovalUrgency::Lost);
    let old = lost.find(|old| voters().any(|new| succeeds(new, old)) && cluster.may_remove(heartbeat, old))?;
    let reason = format!("the node of {} has a voter in a new data directory", old.store);
    Some(CheckResult::NeedsOperator(OperatorDraft {
        replica_to_remove: Some(old.replica),
        ..OperatorDraft::new(OperatorKind::Repair, reason)
    }))
}

/// Proposes to remove a quarantined voter before replacing it, when its own store is the only one available for the new
/// replica.
fn plan_remove_quarantined_voter(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<CheckResult> {
    let shard = &heartbeat.route.shard;
    let old = shard.voters().find(|peer| cluster.view.is_quarantined(shard.id, peer))?;
    if cluster.has_store_for_new_replica(shard)
        || !cluster.can_replace_quarantined_replica(old.store)
        || !are_other_voters_healthy(cluster, heartbeat, old)
    {
        return None;
    }
    let reason =
        format!("{} on {} is quarantined, and no other store can host its replacement", old.replica, old.store);
    Some(CheckResult::NeedsOperator(OperatorDraft {
        replica_to_remove: Some(old.replica),
        ..OperatorDraft::new(OperatorKind::Repair, reason)
    }))
}

/// Whether all voters other than `old` are healthy, and form a quorum of the current membership.
fn are_other_voters_healthy(cluster: &Cluster, heartbeat: &ShardHeartbeat, old: &Peer) -> bool {
    let shard = &heartbeat.route.shard;
    let others: Vec<_> = shard.voters().filter(|peer| peer.replica != old.replica).collect();
    let is_healthy = |peer: &&Peer| {
        cluster.replacement_reason(heartbeat, peer).is_none() && heartbeat.caught_up_replicas.contains(&peer.replica)
    };
    others.iter().all(is_healthy) && 2 * others.len() > shard.voters().count()
}

/// Orders voters by the cost of removing them, cheapest first. Prefers a voter that shares a failure domain with its
/// peers, then one on a fuller store, then a follower.
fn compare_removal_cost(cluster: &Cluster, heartbeat: &ShardHeartbeat, a: &Peer, b: &Peer) -> Ordering {
    let isolation = |peer: &Peer| {
        let others = heartbeat.route.shard.peers.iter().filter(|other| other.replica != peer.replica);
        cluster.isolation_level(peer.store, others.map(|other| other.store))
    };
    let leads = |peer: &Peer| heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica);
    let heavier = cluster.load_score(b.store).total_cmp(&cluster.load_score(a.store));
    let fuller = cluster.space_level(b.store).cmp(&cluster.space_level(a.store)).then(heavier);
    isolation(a).cmp(&isolation(b)).then(fuller).then(leads(a).cmp(&leads(b))).then(b.replica.cmp(&a.replica))
}
