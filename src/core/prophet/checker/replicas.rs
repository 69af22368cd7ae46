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

use std::cmp::Ordering;

use super::{OperatorDraft, Verdict};
use crate::{
    planted,
    probe::probe,
    prophet::{cluster::Cluster, guard::Liveness, operator::Kind},
    types::{Peer, PeerRole},
    wire::{ShardHeartbeat, StoreInfo},
};

/// Checks the shard of `heartbeat`, and returns the next repair that it needs, if any.
pub fn check(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Verdict {
    let shard = &heartbeat.route.shard;
    let wanted = cluster.settings.max_replicas;
    let voters = shard.voters().count();
    if let Some(learner) = shard.peers.iter().find(|peer| peer.role == PeerRole::Learner) {
        return left_over(cluster, heartbeat, learner, voters < wanted);
    }
    if voters > wanted {
        probe!(Membership, "Prophet finds a shard with a voter too many");
        return remove_surplus(cluster, heartbeat, format!("{voters} voters, {wanted} are wanted"));
    }
    if voters < wanted {
        let why = format!("{voters} of {wanted} voters");
        return add(cluster, heartbeat, OperatorDraft::new(Kind::Repair, why));
    }
    let lost = shard.voters().filter(|peer| cluster.trouble(heartbeat, peer).is_some());
    let first = lost.min_by(|a, b| by_urgency(cluster, heartbeat, a, b));
    first.map_or(Verdict::Fine, |peer| replace(cluster, heartbeat, peer))
}

/// How urgently a voter should be removed, ordered from lowest to highest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    None,
    Behind,
    Drained,
    /// The voter is unresponsive, but not for long enough to be replaced yet.
    Silent,
    Lost,
}

fn urgency(cluster: &Cluster, heartbeat: &ShardHeartbeat, peer: &Peer) -> Urgency {
    let is_dead = cluster.liveness(heartbeat, peer) == Liveness::Dead;
    planted!(RemoveNeededVoter, let is_dead = false);
    match (is_dead, cluster.trouble(heartbeat, peer)) {
        (true, Some(_)) => Urgency::Lost,
        (true, None) => Urgency::Silent,
        (false, Some(_)) => Urgency::Drained,
        (false, None) if !heartbeat.caught_up.contains(&peer.replica) => Urgency::Behind,
        (false, None) => Urgency::None,
    }
}

/// Orders voters by how urgently they should be removed, most urgent first. Among lost voters, one whose node has a new
/// data directory comes first, because it can never return. If another were replaced first, rule 6 of this module would
/// then leave the shard one voter short.
fn by_urgency(cluster: &Cluster, heartbeat: &ShardHeartbeat, a: &Peer, b: &Peer) -> Ordering {
    let has_new_folder = |peer: &Peer| {
        let seat = cluster.stores.get(&peer.store).map(StoreInfo::seat);
        cluster.stores.values().any(|new| new.id > peer.store && Some(new.seat()) == seat)
    };
    match (urgency(cluster, heartbeat, a), urgency(cluster, heartbeat, b)) {
        // `has_new_folder` scans all stores, so use it only to break this tie.
        (Urgency::Lost, Urgency::Lost) => has_new_folder(b).cmp(&has_new_folder(a)),
        (a, b) => b.cmp(&a),
    }
}

fn remove_surplus(cluster: &Cluster, heartbeat: &ShardHeartbeat, reason: String) -> Verdict {
    let spare = heartbeat.route.shard.voters().filter(|peer| cluster.may_remove(heartbeat, peer));
    match spare.min_by(|a, b| by_urgency(cluster, heartbeat, a, b).then_with(|| by_use(cluster, heartbeat, a, b))) {
        Some(peer) => {
            Verdict::Do(OperatorDraft { remove: Some(peer.replica), ..OperatorDraft::new(Kind::Repair, reason) })
        }
        None => Verdict::Blocked(format!("{reason}; too few are in service to remove one")),
    }
}

fn left_over(cluster: &Cluster, heartbeat: &ShardHeartbeat, learner: &Peer, is_wanted: bool) -> Verdict {
    let (replica, store) = (learner.replica, learner.store);
    probe!(Membership, "Prophet finds a learner without an operator");
    let unheard = || format!("the learner {replica} is on {store}, which is silent");
    let lost = cluster.trouble(heartbeat, learner).or_else(|| (!cluster.is_alive(store)).then(unheard));
    match (lost, is_wanted) {
        (None, true) if heartbeat.caught_up.contains(&replica) => {
            let draft = OperatorDraft::new(Kind::Repair, format!("the learner {replica} has caught up"));
            Verdict::Do(OperatorDraft { promote: Some(replica), ..draft })
        }
        (None, true) => Verdict::Blocked(format!("the learner {replica} on {} has not caught up", learner.store)),
        (lost, _) => {
            let reason = lost.unwrap_or_else(|| format!("the learner {replica} is left over"));
            Verdict::Do(OperatorDraft { remove: Some(replica), ..OperatorDraft::new(Kind::Repair, reason) })
        }
    }
}

fn replace(cluster: &Cluster, heartbeat: &ShardHeartbeat, old: &Peer) -> Verdict {
    let why = cluster.trouble(heartbeat, old).expect("only a voter in trouble is replaced");
    add(cluster, heartbeat, OperatorDraft { remove: Some(old.replica), ..OperatorDraft::new(Kind::Repair, why) })
}

/// Selects a store for a new replica, and completes `draft` with it. The search is expensive in a large cluster, and
/// after a store failure most of its shards are waiting for an operator slot, so the limit is checked first.
fn add(cluster: &Cluster, heartbeat: &ShardHeartbeat, draft: OperatorDraft) -> Verdict {
    if let Some(why) = cluster.limited(draft.kind, &draft.reason) {
        return Verdict::Blocked(why);
    }
    match cluster.place(&heartbeat.route.shard, draft.remove) {
        Ok(store) => Verdict::Do(OperatorDraft { add: Some(store), ..draft }),
        Err(why) => renew(cluster, heartbeat)
            .or_else(|| remove_succeeded(cluster, heartbeat))
            .unwrap_or(Verdict::Blocked(format!("{}; {why}", draft.reason))),
    }
}

/// Proposes to remove a lost voter whose node already has a live voter on a newer store.
fn remove_succeeded(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<Verdict> {
    let voters = || heartbeat.route.shard.voters();
    let seat = |peer: &Peer| cluster.stores.get(&peer.store).map(StoreInfo::seat);
    let succeeds = |new: &Peer, old: &Peer| {
        new.store > old.store && seat(new) == seat(old) && cluster.liveness(heartbeat, new) == Liveness::Live
    };
    let mut lost = voters().filter(|peer| urgency(cluster, heartbeat, peer) == Urgency::Lost);
    let old = lost.find(|old| voters().any(|new| succeeds(new, old)) && cluster.may_remove(heartbeat, old))?;
    let reason = format!("the node of {} votes with a new data folder", old.store);
    Some(Verdict::Do(OperatorDraft { remove: Some(old.replica), ..OperatorDraft::new(Kind::Repair, reason) }))
}

/// Proposes to remove a quarantined voter before replacing it, when its own store is the only one available for the new
/// replica.
fn renew(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<Verdict> {
    let shard = &heartbeat.route.shard;
    let old = shard.voters().find(|peer| cluster.view.is_quarantined(shard.id, peer))?;
    if cluster.is_place_likely(shard) || !cluster.can_renew(old.store) || !can_spare(cluster, heartbeat, old) {
        return None;
    }
    let reason = format!("{} on {} is quarantined, and no other store takes its place", old.replica, old.store);
    Some(Verdict::Do(OperatorDraft { remove: Some(old.replica), ..OperatorDraft::new(Kind::Repair, reason) }))
}

/// Whether all voters other than `old` are healthy, and form a quorum of the current membership.
fn can_spare(cluster: &Cluster, heartbeat: &ShardHeartbeat, old: &Peer) -> bool {
    let shard = &heartbeat.route.shard;
    let others: Vec<_> = shard.voters().filter(|peer| peer.replica != old.replica).collect();
    let is_healthy =
        |peer: &&Peer| cluster.trouble(heartbeat, peer).is_none() && heartbeat.caught_up.contains(&peer.replica);
    others.iter().all(is_healthy) && 2 * others.len() > shard.voters().count()
}

/// Orders voters by the cost of removing them, cheapest first. Prefers a voter that is near its peers, then one on a
/// fuller store, then a follower.
fn by_use(cluster: &Cluster, heartbeat: &ShardHeartbeat, a: &Peer, b: &Peer) -> Ordering {
    let isolation = |peer: &Peer| {
        let others = heartbeat.route.shard.peers.iter().filter(|other| other.replica != peer.replica);
        cluster.isolation(peer.store, others.map(|other| other.store))
    };
    let leads = |peer: &Peer| heartbeat.route.leader.is_some_and(|leader| leader.replica == peer.replica);
    let heavier = cluster.score(b.store).total_cmp(&cluster.score(a.store));
    let fuller = cluster.space(b.store).cmp(&cluster.space(a.store)).then(heavier);
    isolation(a).cmp(&isolation(b)).then(fuller).then(leads(a).cmp(&leads(b))).then(b.replica.cmp(&a.replica))
}
