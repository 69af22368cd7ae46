//! Plans recoveries: chooses the data from which each shard that has lost its quorum is recreated.
//!
//! Descriptors may predate splits, so the plan is based on the [`KeySpaceLayout`] of all descriptors that Prophet
//! knows. A replica whose log lacks a split holds the rows of several shards. Rows that no recovered shard takes over
//! become an orphaned range.

use std::collections::{BTreeSet, VecDeque};

use super::round::RecoveryRound;
use crate::{
    probe::probe,
    prophet::{Prophet, StoreHeartbeatState},
    types::{Epoch, KeyRange, KeySpaceLayout, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId},
    wire::{LeaderlessReplica, ShardRecoveryCommand, StoreInfo, StoreState},
};

/// The result of planning the recovery of shards that have lost their quorum: the recoveries to propose, and what is
/// still blocked.
#[derive(Default)]
pub(super) struct RecoveryPlan {
    pub recoveries: Vec<ShardRecoveryCommand>,
    /// Shards that cannot be recovered yet, with the reasons.
    pub blocked_shards: Vec<(ShardId, String)>,
    /// All shards that have lost their quorum.
    pub shards_without_quorum: BTreeSet<ShardId>,
    /// Key ranges without a known shard, although every store has reported.
    pub gaps: Vec<KeyRange>,
    /// Whether every key is in a shard that has a quorum.
    pub is_every_key_recovered: bool,
}

/// The state of a shard's left neighbour, which may have absorbed the shard in a merge that was never reported.
#[derive(Clone, Copy, PartialEq)]
enum LeftNeighbourStatus {
    /// The shard has no left neighbour, or a leader of that neighbour has sent a heartbeat during the current
    /// `RecoveryRound`.
    HasLeader,
    /// The left neighbour has a quorum, but no leader of it has sent Prophet a heartbeat during the current
    /// `RecoveryRound`.
    NoLeader,
    /// The left neighbour has no quorum now, or its epoch shows that it was once recovered from a quorum loss.
    QuorumLost,
}

/// A planned recovery before ids are allocated for it: `shards_to_create` are to be recreated on `target_store` from
/// the rows of `source_replica`.
struct RecoveryDraft {
    target_store: StoreId,
    /// A surviving replica, or an orphaned range (the rows that a store has kept from a former replica).
    source_replica: LeaderlessReplica,
    shards_to_create: Vec<Shard>,
}

impl Prophet {
    /// Plans recoveries for all shards that have lost their quorum and reported no leader during `round`.
    pub(super) fn plan_recoveries(&mut self, round: &RecoveryRound) -> RecoveryPlan {
        let (Some(meta), Some(cluster)) = (self.cluster_metadata(), self.scheduling_view()) else {
            return RecoveryPlan::default();
        };
        let emptiest = cluster.usable_stores().min_by(|a, b| cluster.load_score(*a).total_cmp(&cluster.load_score(*b)));
        let has_reported = |store: &StoreId| {
            self.leader_state
                .view()
                .stores
                .get(store)
                .is_some_and(|reported| reported.last_heartbeat_at >= round.started_at)
        };
        let in_use = || meta.stores().values().filter(|store| !store.state.is_lost_or_removed());
        let silent: Vec<_> = in_use().filter(|store| !has_reported(&store.id)).collect();
        let reported: Vec<_> =
            in_use().filter_map(|store| Some((store.id, self.leader_state.view().stores.get(&store.id)?))).collect();
        let reports: Vec<_> = reported
            .iter()
            .flat_map(|(store, reported)| reported.leaderless_replicas.iter().map(|replica| (*store, replica)))
            .collect();
        let led = self.leader_state.view().shards.values().map(|heartbeat| &heartbeat.route.shard);
        let to_replan = self.shards_to_replan(round);
        let needs_replan = |shard: &Shard| to_replan.iter().any(|target| target.id == shard.id);
        let known = meta.shards().values().filter(|shard| !needs_replan(shard)).chain(&to_replan);
        let KeySpaceLayout { shards, gaps } =
            KeySpaceLayout::new(known.chain(led).chain(reports.iter().map(|(_, replica)| &replica.shard)));
        let mut plan = RecoveryPlan::default();
        let mut drafts = Vec::new();
        let mut without_data = VecDeque::new();
        // `undecided` collects the key ranges whose recovery cannot be planned yet. A replica that missed a split may
        // hold their only rows, so no other recovery may consume that replica.
        let mut undecided = Vec::new();
        let mut without_quorum = BTreeSet::new();
        let mut previous = LeftNeighbourStatus::HasLeader;
        for shard in &shards {
            let state = if shard.epoch.quorum_loss_count() > 0 {
                LeftNeighbourStatus::QuorumLost
            } else {
                LeftNeighbourStatus::HasLeader
            };
            let left_neighbour = previous;
            previous = state;
            if self.had_leader_since(shard.id, round.started_at) {
                continue;
            }
            // Also recover a shard that may have been merged into its left neighbour. Such a shard can reappear in the
            // list of shards if the neighbour lost its quorum, and was recovered from a replica that had not applied
            // the merge. The recovered neighbour then does not cover the merged shard's keys.
            let is_absorbed = left_neighbour == LeftNeighbourStatus::QuorumLost
                && self.lacks_replica_quorum(shard)
                && !self.has_pending_recovery_from_restore(shard);
            let is_merged = meta.start_key_of_dropped_shard(shard.id).is_some() || is_absorbed;
            if self.has_surviving_quorum(shard) && !needs_replan(shard) && !is_merged {
                previous = LeftNeighbourStatus::NoLeader;
                if self.may_have_stale_peers(shard.id) {
                    plan.blocked_shards.push((shard.id, "no leader has reported it since Prophet's recovery".into()));
                    undecided.push(shard.range.clone());
                } else if left_neighbour == LeftNeighbourStatus::QuorumLost {
                    plan.blocked_shards
                        .push((shard.id, "no leader reports it, and a lost shard may have absorbed it".into()));
                }
                continue;
            }
            previous = LeftNeighbourStatus::QuorumLost;
            without_quorum.insert(shard.id);
            if left_neighbour == LeftNeighbourStatus::NoLeader {
                let reason =
                    "its majority is lost, and the shard before it, which may have absorbed it, has no leader yet";
                plan.blocked_shards.push((shard.id, reason.into()));
                continue;
            }
            let best = most_up_to_date(reports.iter().copied().filter(|(_, replica)| replica.shard.id == shard.id));
            if let Some(reason) = self.recovery_blocker(shard, best.is_some(), &silent, &reported) {
                plan.blocked_shards.push((shard.id, format!("its majority is lost, and {reason}")));
                if best.is_none() {
                    undecided.push(shard.range.clone());
                }
                continue;
            }
            match best {
                Some((store, source)) => drafts.push(RecoveryDraft {
                    target_store: store,
                    source_replica: source.clone(),
                    shards_to_create: vec![shard.clone()],
                }),
                None => without_data.push_back(shard.clone()),
            }
        }
        plan.is_every_key_recovered = without_quorum.is_empty() && plan.blocked_shards.is_empty() && gaps.is_empty();
        plan.shards_without_quorum = without_quorum.clone();
        // Start no recovery until the stores have been asked about every shard that cannot be recovered yet
        // (`blocked_shards`). Only their responses show whether such a shard has lost its quorum too. If it has, it may
        // need rows in the key ranges that the recovery of another shard would release.
        if plan
            .blocked_shards
            .iter()
            .any(|(shard, _)| !without_quorum.contains(shard) && !round.queried_shards.contains(shard))
        {
            let waiting = drafts.iter().flat_map(|draft: &RecoveryDraft| &draft.shards_to_create).chain(&without_data);
            plan.blocked_shards.extend(
                waiting.map(|shard| {
                    (shard.id, "its majority is lost, and the stores are being asked for its data".into())
                }),
            );
            return plan;
        }
        let is_report_complete = |reported: &StoreHeartbeatState| {
            reported.leaderless_replicas.len().max(reported.orphaned_ranges.len())
                < LeaderlessReplica::PER_HEARTBEAT_MAX
        };
        let is_complete = silent.is_empty() && reported.iter().all(|(_, reported)| is_report_complete(reported));
        plan.gaps = if is_complete { gaps.clone() } else { Vec::new() };
        for range in gaps {
            // Treat a key range that no known shard covers as lost only if the previous round of recovery planning
            // found the same gap. A new gap may belong to a shard that was just split off, and that will report within
            // one round.
            match is_complete
                && round.gaps.contains(&range)
                && !self.leader_state.view().merges.has_merged_shard_reported_in(&range, round.started_at)
            {
                true => without_data.push_back(placeholder_shard(range, &shards)),
                false => undecided.push(range),
            }
        }
        // Exclude from the sources of a recovery any replica whose own shard still has a quorum, even if it holds the
        // needed keys because it missed a split. Such a replica will either catch up and apply the split, or be removed
        // and leave its rows behind as an orphaned range.
        let kept = shards.iter().filter(|shard| !without_quorum.contains(&shard.id));
        let members: BTreeSet<_> = kept.flat_map(|shard| &shard.peers).map(|peer| peer.replica).collect();
        let (lagging, mut sources): (Vec<_>, Vec<_>) =
            reports.iter().copied().partition(|(_, replica)| members.contains(&replica.replica));
        sources.extend(
            reported.iter().flat_map(|(store, reported)| reported.orphaned_ranges.iter().map(|rows| (*store, rows))),
        );
        let mut empty = Vec::new();
        while let Some(mut shard) = without_data.pop_front() {
            if let Some((store, _)) = lagging.iter().find(|(_, replica)| replica.shard.range.overlaps(&shard.range)) {
                // Report the shard as blocked, unless it is only a placeholder for a key range that no known shard
                // covers. A placeholder has no peers, and no id under which it could be reported.
                if !shard.peers.is_empty() {
                    let reason =
                        format!("{} has its rows in a replica that has yet to catch up", self.store_name(*store));
                    plan.blocked_shards.push((shard.id, format!("its majority is lost, and {reason}")));
                }
                undecided.push(shard.range);
                continue;
            }
            let (best, rest) = choose_source(&sources, &shard.range);
            if let Some(rest) = rest {
                shard.range.end.clone_from(&rest.start);
                without_data.push_back(placeholder_shard(rest, &shards));
            }
            match best {
                Some((store, source)) => add_shard_to_recovery(&mut drafts, store, source, shard),
                None if is_complete => empty.push(shard),
                None => {}
            }
        }
        let has_undecided_rows =
            |replica: &&LeaderlessReplica| undecided.iter().any(|range| range.overlaps(&replica.shard.range));
        // A recovery takes its data from a replica of a source shard. Several recoveries may need the same source
        // shard, but Prophet stores only one pending recovery per source, so start at most one for each. Recover the
        // source shard itself last, because that makes its other replicas discard their logs.
        let is_under_way = |recovery: &&ShardRecoveryCommand| {
            recovery.new_shards.iter().all(|target| !without_quorum.contains(&target.id))
        };
        let mut busy: BTreeSet<_> =
            self.pending_recoveries().filter(is_under_way).map(|recovery| recovery.shard).collect();
        drafts.reverse();
        drafts.retain(|draft| busy.insert(draft.source_replica.shard.id));
        empty.retain(|shard| !busy.contains(&shard.id));
        let needed = reports.iter().map(|(_, replica)| *replica).filter(has_undecided_rows);
        // Do not use a replica as the source of a recovery while another shard, whose recovery is still blocked, may
        // need its data. A recovery destroys its source replica. The rows that it does not use are kept as an orphaned
        // range, but the replica's raft log is lost.
        let waiting = plan.blocked_shards.iter().map(|(shard, _)| *shard);
        let needed: BTreeSet<_> = needed.map(|replica| replica.shard.id).chain(waiting).collect();
        drafts.retain(|draft| !needed.contains(&draft.source_replica.shard.id));
        let drafts = drafts
            .into_iter()
            .rev()
            .map(|draft| (draft.target_store, Some(draft.source_replica), draft.shards_to_create));
        let planned = empty.into_iter().filter_map(|shard| Some((emptiest?, None, vec![shard]))).chain(drafts);
        plan.recoveries = planned.map_while(|(store, source, into)| self.build_recovery(store, source, into)).collect();
        plan
    }

    /// Returns the reason why a shard without a quorum cannot be recovered yet, if any.
    fn recovery_blocker(
        &self,
        shard: &Shard,
        has_known_copy: bool,
        silent: &[&StoreInfo],
        reported: &[(StoreId, &StoreHeartbeatState)],
    ) -> Option<String> {
        // Do not wait for a Down store whose replicas have all been replaced, unless no other copy of the shard is
        // known. In that case even a stale copy on that store is valuable.
        let is_needed =
            |store: &&&StoreInfo| !has_known_copy || store.state != StoreState::Down || self.holds_replicas(store.id);
        if let Some(store) = silent.iter().find(is_needed) {
            return Some(format!("{} was not given up, and does not answer", store.full_name()));
        }
        let (store, _) = reported
            .iter()
            .find(|(store, reported)| may_have_unreported_data(shard, *store, reported, has_known_copy))?;
        Some(format!("{} may have its data, and has not reported that yet", self.store_name(*store)))
    }

    /// Builds the recovery that recreates `shards` on `store` from the rows of `source`, or empty if there is no
    /// source. Returns `None` if no ids are available now.
    fn build_recovery(
        &mut self,
        store: StoreId,
        source: Option<LeaderlessReplica>,
        shards: Vec<Shard>,
    ) -> Option<ShardRecoveryCommand> {
        let new_shards: Vec<_> =
            shards.into_iter().map(|old| self.recovered_descriptor(old, store)).collect::<Option<_>>()?;
        let (shard, replica) =
            source.map_or((new_shards[0].id, ReplicaId::NONE), |source| (source.shard.id, source.replica));
        Some(ShardRecoveryCommand { shard, replica, new_shards })
    }

    /// Builds the descriptor of the recovered shard, with a new epoch and a single new replica on `store`.
    fn recovered_descriptor(&mut self, old: Shard, store: StoreId) -> Option<Shard> {
        let meta = self.cluster_metadata()?;
        // An epoch's high bits count how often its shard has permanently lost its quorum. Before this shard's replicas
        // were lost, they may have merged with the right neighbour and inherited its epoch counters. The new epoch must
        // be higher than those too, so derive it from the neighbour's epoch if that has the higher count.
        let next = meta.shard_of(&old.range.end).filter(|_| !old.range.end.is_empty());
        let next = next.filter(|next| next.epoch.quorum_loss_count() > old.epoch.quorum_loss_count());
        let epoch = next.map_or(old.epoch, |next| next.epoch);
        // The high bits of new key versions, called the generation, are taken from the epoch's count of quorum losses.
        // Increment that count, so that the recovered shard reuses no version. A restore from a backup may have raised
        // the generation without a quorum loss, so first raise the count to at least `first_generation`.
        let epoch = epoch.with_min_quorum_losses(meta.settings().first_generation).after_quorum_loss();
        let is_new = old.peers.is_empty() || meta.start_key_of_dropped_shard(old.id).is_some();
        let id = if is_new { ShardId(self.leader_state.get_mut().allocate_ids(1)?) } else { old.id };
        let peer =
            Peer { replica: ReplicaId(self.leader_state.get_mut().allocate_ids(1)?), store, role: PeerRole::Voter };
        Some(Shard { id, epoch, peers: vec![peer], ..old })
    }
}

/// Returns a placeholder for the lost shards in `range`, whose descriptors no node has. It takes the epoch of the shard
/// in `others` with the most quorum losses. It has no replicas, and gets a new id when it is recovered.
fn placeholder_shard(range: KeyRange, others: &[Shard]) -> Shard {
    let epoch =
        others.iter().map(|shard| shard.epoch).max_by_key(|epoch| epoch.quorum_loss_count()).unwrap_or(Epoch::FIRST);
    Shard { id: ShardId::METADATA, range, epoch, peers: Vec::new() }
}

/// A replica, or the rows kept from a former replica, from which a shard that lost its quorum can be recreated. Paired
/// with the store that has it.
type RecoverySource<'a> = (StoreId, &'a LeaderlessReplica);

/// Returns the most up-to-date of the given replicas, which must belong to one shard.
fn most_up_to_date<'a>(reports: impl Iterator<Item = RecoverySource<'a>>) -> Option<RecoverySource<'a>> {
    reports.max_by_key(|(_, replica)| {
        (replica.shard.epoch.quorum_loss_count(), replica.last_log_term_and_index, replica.replica)
    })
}

/// Returns the source with the newest rows for the first key of `range`, if any. If a newer source begins inside
/// `range`, also returns the rest of the range from there on, which needs its own source.
fn choose_source<'a>(
    sources: &[RecoverySource<'a>],
    range: &KeyRange,
) -> (Option<RecoverySource<'a>>, Option<KeyRange>) {
    let with_first_key = || sources.iter().copied().filter(|(_, source)| source.shard.range.contains(&range.start));
    // The epoch version increases with each split and merge, so the highest version identifies the key's last owner.
    let version = |source: &LeaderlessReplica| source.shard.epoch.version;
    let owner = with_first_key().map(|(_, source)| source).max_by_key(|source| version(source));
    let best = owner
        .and_then(|owner| most_up_to_date(with_first_key().filter(|(_, source)| source.shard.id == owner.shard.id)));
    let later = sources.iter().filter(|(_, source)| owner.is_none_or(|owner| version(source) > version(owner)));
    let start = later.map(|(_, source)| &source.shard.range.start).filter(|start| range.contains(start)).min();
    (best, start.map(|start| KeyRange { start: start.clone(), end: range.end.clone() }))
}

/// Plans to recreate `shard` from the rows of `source`, a replica of another shard that owned the keys before a split
/// or a merge. If one of the planned recoveries in `drafts` already uses `source`, adds `shard` to it. Otherwise adds a
/// new one.
fn add_shard_to_recovery(drafts: &mut Vec<RecoveryDraft>, store: StoreId, source: &LeaderlessReplica, shard: Shard) {
    probe!(Recovery, "a shard goes on with the rows of a replica that has missed its split");
    match drafts.iter_mut().find(|draft| draft.source_replica == *source) {
        Some(draft) => draft.shards_to_create.push(shard),
        None => drafts.push(RecoveryDraft {
            target_store: store,
            source_replica: source.clone(),
            shards_to_create: vec![shard],
        }),
    }
}

/// Returns whether `store` may have data for `shard` that it has not reported yet. Once a copy of that data has been
/// found (`has_known_copy`), only stores with a current, unquarantined replica of the shard are considered.
fn may_have_unreported_data(
    shard: &Shard,
    store: StoreId,
    reported: &StoreHeartbeatState,
    has_known_copy: bool,
) -> bool {
    let has_reported = reported.shards_without_data.contains(&shard.id)
        || reported.leaderless_replicas.iter().any(|other| other.shard.id == shard.id);
    let is_quarantined = || reported.quarantined_replicas.iter().any(|(id, _)| *id == shard.id);
    !has_reported && (!has_known_copy || shard.peer_on(store).is_some() && !is_quarantined())
}
