//! Balances leaders by moving them from the store with the most to the voter whose store has the fewest. A store that
//! is [unfit to lead](LeaderPenalty) transfers all leaders that a fitter store can take.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{BALANCE_TOLERANCE, StoreScanProgress, is_movable};
use crate::{
    prophet::{
        checker::OperatorDraft,
        cluster::{Cluster, LeaderPenalty},
        operator::OperatorKind,
    },
    types::{Peer, ShardId, StoreId},
    wire::{ShardHeartbeat, ShardStep},
};

/// Returns the next leader transfer, if one is needed.
pub fn schedule_leader_transfer(cluster: &Cluster, scan: &mut StoreScanProgress) -> Option<(ShardId, OperatorDraft)> {
    let counts = leader_counts(cluster);
    evict_leader(cluster, &counts).or_else(|| balance_leader_counts(cluster, &counts, scan))
}

/// Returns a leadership transfer that moves a shard's leader off a store with a leader penalty (such as being slow or
/// full), to a store with a milder penalty or none. The stores with the worst penalty come first.
fn evict_leader(cluster: &Cluster, counts: &BTreeMap<StoreId, f64>) -> Option<(ShardId, OperatorDraft)> {
    let least = counts.keys().map(|store| cluster.leader_penalty(*store)).min()?;
    let unfit = cluster.view.stores.keys().copied().filter(|store| cluster.leader_penalty(*store) > least);
    let moves =
        unfit.filter_map(|store| Some((cluster.leader_penalty(store), evict_leader_from(cluster, counts, store)?)));
    moves.min_by_key(|(penalty, (shard, _))| (Reverse(*penalty), *shard)).map(|(_, found)| found)
}

fn evict_leader_from(
    cluster: &Cluster,
    counts: &BTreeMap<StoreId, f64>,
    source: StoreId,
) -> Option<(ShardId, OperatorDraft)> {
    let penalty = cluster.leader_penalty(source);
    cluster.view.led_by(source).find_map(|heartbeat| {
        let shard = &heartbeat.route.shard;
        if cluster.view.operators.get(shard.id).is_some() {
            return None;
        }
        let rank = |peer: &Peer| match cluster.leader_penalty(peer.store) {
            // Treat a store that is suspected of being slow as slow, since it may be marked so at any moment.
            own if cluster.view.slow_detector.is_suspect(peer.store) => own.max(LeaderPenalty::Slow),
            own => own,
        };
        let may_lead = |peer: &&Peer| heartbeat.caught_up_replicas.contains(&peer.replica) && rank(peer) < penalty;
        let successors = shard.voters().filter(may_lead).filter_map(|peer| Some((counts.get(&peer.store)?, peer)));
        let (_, successor) = successors
            .min_by(|a, b| rank(a.1).cmp(&rank(b.1)).then(a.0.total_cmp(b.0)).then(a.1.store.cmp(&b.1.store)))?;
        let better = if penalty == LeaderPenalty::DiskFull { "has space" } else { "is fitter to lead" };
        let reason = format!("{}, and {} {better}", penalty.describe(source), successor.store);
        Some((
            shard.id,
            OperatorDraft {
                transfer_to: Some(successor.replica),
                ..OperatorDraft::new(OperatorKind::BalanceLeaders, reason)
            },
        ))
    })
}

fn balance_leader_counts(
    cluster: &Cluster,
    counts: &BTreeMap<StoreId, f64>,
    scan: &mut StoreScanProgress,
) -> Option<(ShardId, OperatorDraft)> {
    let gap = tolerated_leader_count_gap(counts);
    let least = counts.values().copied().min_by(f64::total_cmp)?;
    let mut sources: Vec<_> = counts.iter().filter(|(_, source_count)| **source_count - least > gap).collect();
    sources.sort_by(|a, b| b.1.total_cmp(a.1).then(a.0.cmp(b.0)));
    let sources = sources.into_iter().map(|(store, _)| (*store, cluster.view.store_load(*store).replicas));
    scan.find_first_move(sources, |source| pick_leader_transfer_from(cluster, counts, source, gap))
}

/// Returns the transfer of one leader from `source` to the eligible store with the fewest leaders.
fn pick_leader_transfer_from(
    cluster: &Cluster,
    counts: &BTreeMap<StoreId, f64>,
    source: StoreId,
    gap: f64,
) -> Option<(ShardId, OperatorDraft)> {
    let source_count = *counts.get(&source)?;
    // A store is an eligible target only if `source` leads so many more shards that, after one leadership transfer, it
    // still leads at least as many as the target.
    let eligible_count = |target| {
        counts.get(&target).copied().filter(|target_count| {
            source_count - target_count > gap && cluster.penalty_blocking_leader_move(source, target).is_none()
        })
    };
    let successors = cluster.view.led_by(source).flat_map(|heartbeat| {
        let fit =
            heartbeat.route.shard.peers.iter().filter(move |peer| heartbeat.caught_up_replicas.contains(&peer.replica));
        fit.filter_map(move |peer| Some((eligible_count(peer.store)?, peer, heartbeat)))
    });
    let successors = successors.filter(|(.., heartbeat)| is_movable(cluster, heartbeat));
    let successors = successors.filter(|(.., heartbeat)| !cluster.view.request_rates.is_busy(heartbeat.route.shard.id));
    let (target_count, successor, heartbeat) =
        successors.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.store.cmp(&b.1.store)))?;
    let reason = format!("{source} leads {source_count} shards, {} leads {target_count}", successor.store);
    let draft = OperatorDraft {
        transfer_to: Some(successor.replica),
        ..OperatorDraft::new(OperatorKind::BalanceLeaders, reason)
    };
    Some((heartbeat.route.shard.id, draft))
}

/// Returns the tolerated difference in leader count between two stores.
fn tolerated_leader_count_gap(counts: &BTreeMap<StoreId, f64>) -> f64 {
    let average = counts.values().sum::<f64>() / counts.len().max(1) as f64;
    (average * BALANCE_TOLERANCE).max(1.0)
}

/// Explains why balancing does not move the shard's leader.
pub fn explain_no_leader_transfer(cluster: &Cluster, heartbeat: &ShardHeartbeat) -> String {
    let counts = leader_counts(cluster);
    let gap = tolerated_leader_count_gap(&counts);
    let Some(leader) = heartbeat.route.leader else { return "it has no leader".into() };
    let Some(source_count) = counts.get(&leader.store) else { return format!("{} is not in use", leader.store) };
    if cluster.view.request_rates.is_busy(heartbeat.route.shard.id) {
        return "it is busy, so its leader is placed by the requests that each store leads".into();
    }
    let others = heartbeat.route.shard.voters().filter(|peer| peer.store != leader.store);
    let reasons = others.map(|peer| {
        match (counts.get(&peer.store), cluster.penalty_blocking_leader_move(leader.store, peer.store)) {
            (None, _) => format!("{} is not in use", peer.store),
            (_, Some(penalty)) => penalty.describe(peer.store),
            (Some(target_count), _) if source_count - target_count <= gap => {
                format!(
                    "{} leads {source_count} shards, {} leads {target_count}, and they may differ by {gap:.1}",
                    leader.store, peer.store
                )
            }
            _ if !heartbeat.caught_up_replicas.contains(&peer.replica) => {
                format!("the replica on {} has not caught up, or answers too late", peer.store)
            }
            (Some(target_count), _) => {
                format!(
                    "{} leads {target_count} shards, and is next to lead this one unless another comes first",
                    peer.store
                )
            }
        }
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Counts the leaders on each usable store. A transfer in progress counts towards its target.
fn leader_counts(cluster: &Cluster) -> BTreeMap<StoreId, f64> {
    let mut counts: BTreeMap<_, _> =
        cluster.usable_stores().map(|store| (store, cluster.view.store_load(store).leaders as f64)).collect();
    for (shard, operator) in cluster.view.operators.running() {
        let Some(ShardStep::TransferLeader(to)) = operator.steps.get(operator.steps_done) else { continue };
        let from = cluster.view.shards.get(shard).and_then(|heartbeat| heartbeat.route.leader);
        if let Some(count) = counts.get_mut(&to.store) {
            *count += 1.0;
        }
        if let Some(count) = from.and_then(|from| counts.get_mut(&from.store)) {
            *count -= 1.0;
        }
    }
    counts
}
