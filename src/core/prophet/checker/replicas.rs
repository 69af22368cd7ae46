//! Does the shard have the replicas that it should? In this order:
//!
//! 1. A learner without an operator is promoted if a voter is missing. It is removed if none is, or if its store is
//!    lost: it carries nothing yet, so it is not waited for like a voter.
//! 2. A surplus replica is removed: a dead one first, then one in trouble or behind, else the nearest to its peers on
//!    the fullest store. It is never one that the shard needs for a live majority.
//! 3. A missing voter is added.
//! 4. A voter in trouble is replaced, a dead one first. (Its store is Down, drained or removed, or the replica is
//!    quarantined or silent for `max-peer-down-time`.) The new one votes before the old one goes. If no store can take
//!    the new one, nothing is done.
//! 5. A quarantined voter on a working store is the exception: if every other store has a replica already, it goes
//!    first, and the same store gets the new one. It votes no more, so nothing is lost if the others are healthy and a
//!    majority.
//! 6. So is the voter of a lost data folder, once its node votes with a new one. That leaves no surplus in a cluster
//!    with fewer nodes than `max-replicas`, and the dead voter would count towards each majority for ever.

use std::cmp::Ordering;

use super::{OperatorDraft, Verdict};
use crate::{
    planted,
    probe::probe,
    prophet::{cluster::Cluster, guard::Liveness, operator::Kind},
    types::{Peer, PeerRole},
    wire::{ShardHeartbeat, StoreInfo},
};

/// The next operator for the shard of `heartbeat`.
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

/// The reasons for a voter to go before the others, from weakest to strongest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    None,
    Behind,
    Drained,
    /// It is dead, but not for so long that it would be replaced.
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

/// Orders voters by the reason to remove them, the strongest first. Among lost voters, one whose node has a new data
/// folder never returns. If another went first, rule 6 would then leave the shard a voter short.
fn by_urgency(cluster: &Cluster, heartbeat: &ShardHeartbeat, a: &Peer, b: &Peer) -> Ordering {
    let has_new_folder = |peer: &Peer| {
        let seat = cluster.stores.get(&peer.store).map(StoreInfo::seat);
        cluster.stores.values().any(|new| new.id > peer.store && Some(new.seat()) == seat)
    };
    match (urgency(cluster, heartbeat, a), urgency(cluster, heartbeat, b)) {
        // That looks at all stores, so it only breaks this tie.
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

/// Looks for the store of a new replica. That takes time in a large cluster, and after the loss of a store most of its
/// shards wait for their turn. So it is done only if the operator can begin.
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

/// Removes a lost voter whose node has a live one on a newer store.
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

/// Removes a quarantined voter first, because the new one needs its store.
fn renew(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> Option<Verdict> {
    let shard = &heartbeat.route.shard;
    let old = shard.voters().find(|peer| cluster.view.is_quarantined(shard.id, peer))?;
    if cluster.is_place_likely(shard) || !cluster.can_renew(old.store) || !can_spare(cluster, heartbeat, old) {
        return None;
    }
    let reason = format!("{} on {} is quarantined, and no other store takes its place", old.replica, old.store);
    Some(Verdict::Do(OperatorDraft { remove: Some(old.replica), ..OperatorDraft::new(Kind::Repair, reason) }))
}

/// Whether the other voters are all healthy, and a majority of the present membership.
fn can_spare(cluster: &Cluster, heartbeat: &ShardHeartbeat, old: &Peer) -> bool {
    let shard = &heartbeat.route.shard;
    let others: Vec<_> = shard.voters().filter(|peer| peer.replica != old.replica).collect();
    let is_healthy =
        |peer: &&Peer| cluster.trouble(heartbeat, peer).is_none() && heartbeat.caught_up.contains(&peer.replica);
    others.iter().all(is_healthy) && 2 * others.len() > shard.voters().count()
}

/// Orders voters by the cost of their removal. The first is near to its peers, on a full store, and not the leader.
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
