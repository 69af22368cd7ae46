//! Predicts the result of a recovery, by applying the rules of Prophet's recovery plan to the surviving replicas.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use matrixkv_base::{
    planted,
    types::{KeyRange, KeySpaceLayout, Peer, Shard, ShardId, StoreId},
    wire::{MemberInfo, StoreInfo},
};
use matrixkv_client::api::recovery::Fate;

use super::inventory::ClusterInventory;

/// The predicted result of a recovery.
#[derive(Debug)]
pub struct RecoveryPreview {
    /// The surviving stores: those that responded and were not specified as lost.
    pub survivors: Vec<StoreInfo>,
    /// The stores that did not respond but were not specified as lost. A recovery cannot start until each of them
    /// responds or is specified as lost.
    pub unresponsive_stores: Vec<StoreInfo>,
    /// The stores that the administrator specified as lost, but that responded. A recovery refuses to treat them as
    /// lost.
    pub running_stores_declared_lost: Vec<StoreInfo>,
    /// The stores that were specified as lost and whose nodes have quarantined files.
    pub lost_stores_with_quarantined_files: Vec<StoreInfo>,
    /// The whole key space as ascending ranges, each with its shard, if any node knows it, and its predicted outcome.
    pub range_outcomes: Vec<(KeyRange, Option<ShardId>, Fate)>,
    /// The ranges whose predicted outcome may still improve, because a surviving replica that lacks their rows may yet
    /// catch up. In ascending order.
    pub ranges_with_provisional_outcome: Vec<KeyRange>,
    /// The keys that may lose an acknowledged write although their shards keep a quorum. Each is locked by a
    /// transaction whose primary lock is in a shard that has lost its quorum.
    pub at_risk_locked_keys: KeysAtRiskInRecovery,
    /// Whether a quorum of Prophet's members survives.
    pub prophet_keeps_quorum: bool,
    /// The number of users in the newest surviving copy of the user list.
    pub user_count: usize,
}

/// The keys that a recovery from quorum loss puts at risk although their own shards are healthy. Each is locked by a
/// transaction whose primary lock, which records whether it has committed, is in a shard that has lost its quorum.
#[derive(Debug, Default)]
pub struct KeysAtRiskInRecovery {
    /// The keys found so far that are locked by a transaction whose primary lock is in a shard without a quorum.
    pub keys: BTreeSet<Bytes>,
    /// False if the search was incomplete, so that more keys may be affected.
    pub is_search_complete: bool,
}

impl RecoveryPreview {
    pub(super) fn new(
        inventory: &ClusterInventory,
        shards_with_leader: BTreeSet<ShardId>,
        lost: &[String],
    ) -> RecoveryPreview {
        let stores = &inventory.cluster_knowledge.stores;
        let is_named = |store: &StoreInfo| {
            lost.iter().any(|name| [store.name.clone(), store.id.to_string(), store.id.0.to_string()].contains(name))
        };
        let (survivors, unresponsive_stores): (Vec<_>, Vec<_>) = stores
            .iter()
            .filter(|store| !store.state.is_lost_or_removed() && !is_named(store))
            .cloned()
            .partition(|store| inventory.replicas.contains_key(&store.id));
        let has_files =
            |store: &&StoreInfo| is_named(store) && inventory.stores_with_quarantined_files.contains(&store.id);
        let lost_stores_with_quarantined_files = stores.iter().filter(has_files).cloned().collect();
        let running = stores.iter().filter(|store| is_named(store) && inventory.replicas.contains_key(&store.id));
        let running_stores_declared_lost = running.cloned().collect();
        let survives =
            |member: &&MemberInfo| survivors.iter().chain(&unresponsive_stores).any(|store| store.node == member.node);
        let voters = || inventory.cluster_knowledge.members.iter().filter(|member| member.voter);
        let prophet_keeps_quorum = 2 * voters().filter(survives).count() > voters().count();
        let replicas = survivors
            .iter()
            .map(|store| (store.id, inventory.replicas[&store.id].iter().map(|shard| (shard.id, shard))));
        let orphaned_ranges =
            inventory.orphaned_ranges.iter().filter(|(id, _)| survivors.iter().any(|store| store.id == *id));
        let surviving = SurvivingReplicas {
            orphaned_ranges: orphaned_ranges.map(|(_, range)| range.clone()).collect(),
            replicas: replicas.map(|(store, replicas)| (store, replicas.collect())).collect(),
            unresponsive_stores: unresponsive_stores.iter().map(|store| store.id).collect(),
            are_descriptors_current: prophet_keeps_quorum,
            shards_with_leader,
        };
        planted!(PreviewAlone, let surviving = SurvivingReplicas { are_descriptors_current: true, ..surviving });
        let shards = surviving.predict(KeySpaceLayout::new(&inventory.cluster_knowledge.shards));
        let ranges_with_provisional_outcome =
            shards.iter().filter(|shard| !shard.is_outcome_final).map(|shard| shard.range.clone()).collect();
        let shards = shards.into_iter().map(|shard| (shard.range, shard.shard_id, shard.predicted_outcome)).collect();
        let user_count = inventory.cluster_knowledge.policy.as_ref().map_or(0, |policy| policy.users.len());
        let at_risk_locked_keys = KeysAtRiskInRecovery::default();
        RecoveryPreview {
            survivors,
            unresponsive_stores,
            running_stores_declared_lost,
            lost_stores_with_quarantined_files,
            range_outcomes: shards,
            ranges_with_provisional_outcome,
            at_risk_locked_keys,
            prophet_keeps_quorum,
            user_count,
        }
    }

    /// Returns whether the shard of `key` keeps its quorum.
    pub(super) fn keeps_quorum(&self, key: &[u8]) -> bool {
        let after = self.range_outcomes.partition_point(|(range, ..)| *range.start <= *key);
        self.range_outcomes[..after].last().is_some_and(|(.., fate)| *fate == Fate::Kept)
    }
}

/// The replicas on the surviving stores, from which the outcome for each key range is predicted.
struct SurvivingReplicas<'a> {
    replicas: BTreeMap<StoreId, BTreeMap<ShardId, &'a Shard>>,
    /// The orphaned ranges on the surviving stores: the key ranges of rows kept from former replicas.
    orphaned_ranges: Vec<KeyRange>,
    /// The stores that did not respond. They are assumed to come back with their replicas.
    unresponsive_stores: BTreeSet<StoreId>,
    /// Whether the shard descriptors reflect every membership change. Otherwise a listed voter may have left its store
    /// long ago.
    are_descriptors_current: bool,
    /// The shards that have a leader, and whose descriptors are therefore up to date.
    shards_with_leader: BTreeSet<ShardId>,
}

/// The shards that keep a quorum, with their members.
type ShardsWithQuorum = BTreeMap<ShardId, Vec<Peer>>;

/// The predicted outcome of a recovery for one key range.
struct RangeRecoveryPrediction {
    range: KeyRange,
    shard_id: Option<ShardId>,
    predicted_outcome: Fate,
    /// Whether `predicted_outcome` is final, because no surviving replica can improve it by catching up.
    is_outcome_final: bool,
}

impl SurvivingReplicas<'_> {
    fn predict(&self, layout: KeySpaceLayout) -> Vec<RangeRecoveryPrediction> {
        let by_quorum = self.predict_range_outcomes(&layout, &BTreeSet::new());
        let forced = self.predict_force_recovered_shards(&layout.shards, &by_quorum);
        if forced.is_empty() { by_quorum } else { self.predict_range_outcomes(&layout, &forced) }
    }

    /// Returns the shards that Prophet will recover by force although most of their voters survive. That happens if a
    /// shard has no leader, at least half of its voters have no data, and its left neighbor is lost. The neighbor may
    /// then have absorbed the shard in a merge that no survivor knows of.
    fn predict_force_recovered_shards(
        &self,
        shards: &[Shard],
        by_quorum: &[RangeRecoveryPrediction],
    ) -> BTreeSet<ShardId> {
        let kept: BTreeSet<_> = by_quorum
            .iter()
            .filter(|prediction| prediction.predicted_outcome == Fate::Kept)
            .filter_map(|prediction| prediction.shard_id)
            .collect();
        let mut forced = BTreeSet::new();
        let mut is_left_lost = false;
        for shard in shards {
            let has_data = |peer: &Peer| match self.replicas.get(&peer.store) {
                Some(replicas) => replicas.contains_key(&shard.id),
                None => self.unresponsive_stores.contains(&peer.store),
            };
            let is_forced =
                is_left_lost && !self.shards_with_leader.contains(&shard.id) && !has_majority(shard, has_data);
            if is_forced {
                forced.insert(shard.id);
            }
            is_left_lost = is_forced || !kept.contains(&shard.id);
        }
        forced
    }

    /// Predicts the outcome for each key range, treating the `forced` shards as having no quorum; see
    /// [`Self::predict_force_recovered_shards`].
    fn predict_range_outcomes(
        &self,
        KeySpaceLayout { shards, gaps }: &KeySpaceLayout,
        forced: &BTreeSet<ShardId>,
    ) -> Vec<RangeRecoveryPrediction> {
        // Process shards in id order: a shard has a higher id than the one it was split from, whose outcome is then
        // already known.
        let by_id: BTreeMap<_, _> = shards.iter().map(|shard| (shard.id, shard.clone())).collect();
        let mut kept = ShardsWithQuorum::new();
        let mut predictions = Vec::new();
        for shard in by_id.into_values() {
            if !forced.contains(&shard.id)
                && has_majority(&shard, |peer| self.counts_toward_quorum(&shard, peer, &kept))
            {
                kept.insert(shard.id, shard.peers);
                predictions.push(RangeRecoveryPrediction {
                    range: shard.range,
                    shard_id: Some(shard.id),
                    predicted_outcome: Fate::Kept,
                    is_outcome_final: true,
                });
                continue;
            }
            let (own, merged) = self.partition_by_surviving_data(&shard);
            predictions.extend(self.predict_quorum_loss_outcomes(&own, Some(&shard), &kept));
            // `merged` holds the key ranges that the shard gained in a merge, but that its surviving replicas lack
            // because they have not applied the merge. The prediction for these ranges may still change: the merge may
            // be in a replica's log, and applying it would give the replica those keys.
            let parts = merged.iter().flat_map(|range| self.predict_quorum_loss_outcomes(range, None, &kept));
            predictions.extend(parts.map(|part| RangeRecoveryPrediction {
                shard_id: Some(shard.id),
                is_outcome_final: false,
                ..part
            }));
        }
        predictions.extend(gaps.iter().flat_map(|range| self.predict_quorum_loss_outcomes(range, None, &kept)));
        predictions.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        predictions
    }

    /// Divides the range of `shard` into the keys that some surviving replica of it holds, and the keys that all of
    /// them lack because they missed a merge. A merge extends a shard at its end, so the missing keys come last. They
    /// are split further at the boundaries of other shards' replicas.
    fn partition_by_surviving_data(&self, shard: &Shard) -> (KeyRange, Vec<KeyRange>) {
        let own = self.replicas.values().filter_map(|replicas| replicas.get(&shard.id));
        let own: Vec<_> = own.map(|replica| replica.range.clone()).collect();
        let is_unknown =
            own.is_empty() || shard.peers.iter().any(|peer| self.unresponsive_stores.contains(&peer.store));
        let Some(rest) = shard.range.subtract(own).pop().filter(|_| !is_unknown) else {
            return (shard.range.clone(), Vec::new());
        };
        let others = self.replicas.values().flat_map(BTreeMap::values);
        let boundaries: BTreeSet<_> =
            others.flat_map(|other| [other.range.start.clone(), other.range.end.clone()]).collect();
        let parts = rest.split_at_keys(&boundaries.into_iter().collect::<Vec<_>>());
        (KeyRange { start: shard.range.start.clone(), end: rest.start }, parts)
    }

    /// Returns whether the voter `peer` survives and counts toward the quorum of `shard`. A voter that missed the
    /// shard's split will catch up if the parent shard is in `kept`, the set of shards that keep their quorum.
    fn counts_toward_quorum(&self, shard: &Shard, peer: &Peer, kept: &ShardsWithQuorum) -> bool {
        let Some(replicas) = self.replicas.get(&peer.store) else {
            return self.unresponsive_stores.contains(&peer.store);
        };
        let catches_up = |other: &&Shard| kept.contains_key(&other.id) && other.range.covers(&shard.range);
        let is_current = self.are_descriptors_current || self.shards_with_leader.contains(&shard.id);
        is_current || replicas.contains_key(&shard.id) || replicas.values().any(catches_up)
    }

    /// Predicts what a recovery would do to the keys of `range`, which has lost its quorum. If `shard` has no surviving
    /// replica, a key keeps its data only if a replica of another shard, or an orphaned range, still has its row.
    fn predict_quorum_loss_outcomes(
        &self,
        range: &KeyRange,
        shard: Option<&Shard>,
        kept: &ShardsWithQuorum,
    ) -> Vec<RangeRecoveryPrediction> {
        let has_replica = shard.is_some_and(|shard| {
            self.replicas.values().any(|replicas| replicas.contains_key(&shard.id))
                || shard.peers.iter().any(|peer| self.unresponsive_stores.contains(&peer.store))
        });
        // Find the replicas of other shards that could supply rows for `range`. If the other shard keeps its quorum,
        // its replica overlaps `range` only because it lags behind a split, and it cannot supply rows until it has
        // caught up.
        let mut lagging = Vec::new();
        let mut sources = self.orphaned_ranges.clone();
        for (store, replicas) in &self.replicas {
            for other in replicas.values().filter(|other| other.range.overlaps(range)) {
                let is_member = kept.get(&other.id).is_some_and(|peers| peers.iter().any(|peer| peer.store == *store));
                if is_member { &mut lagging } else { &mut sources }.push(other.range.clone());
            }
        }
        let empty = if has_replica { Vec::new() } else { range.subtract(sources) };
        let shard_id = shard.map(|shard| shard.id);
        let survives = |peer: &Peer| self.replicas.contains_key(&peer.store);
        let mut predictions = Vec::new();
        for range in range.subtract(empty.clone()) {
            // The prediction is not final if a majority of the shard's voters are on surviving stores. A voter there
            // that has no data may have been removed long ago, but it may also be about to receive its data, which
            // would restore the quorum.
            let may_improve = shard.is_some_and(|shard| has_majority(shard, survives));
            predictions.push(RangeRecoveryPrediction {
                range,
                shard_id,
                predicted_outcome: Fate::OneReplica,
                is_outcome_final: !may_improve,
            });
        }
        for range in empty {
            let may_improve = lagging.iter().any(|rows| rows.overlaps(&range))
                || shard.is_some_and(|shard| shard.peers.iter().any(survives));
            predictions.push(RangeRecoveryPrediction {
                range,
                shard_id,
                predicted_outcome: Fate::Empty,
                is_outcome_final: !may_improve,
            });
        }
        predictions
    }
}

fn has_majority(shard: &Shard, votes: impl Fn(&Peer) -> bool) -> bool {
    2 * shard.voters().filter(|peer| votes(peer)).count() > shard.voters().count()
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Epoch, PeerRole, ReplicaId};

    use super::*;

    fn shard(id: u64, [start, end]: [&str; 2], version: u64, stores: [u64; 3]) -> Shard {
        let peer = |store| Peer { replica: ReplicaId(id * 10 + store), store: StoreId(store), role: PeerRole::Voter };
        let range = KeyRange { start: start.into(), end: end.into() };
        Shard { id: ShardId(id), range, epoch: Epoch { conf_ver: 1, version }, peers: stores.map(peer).into() }
    }

    /// Returns the predicted outcome for the last of the `known` shards, and whether that prediction is final. Stores 1
    /// and 2 survive with the given `replicas`, and Prophet is lost. `led` lists the shards that have a leader.
    fn predict_last_shard_fate(known: [&Shard; 2], replicas: [&[&Shard]; 2], led: &[ShardId]) -> (Fate, bool) {
        let replicas = replicas.map(|replicas| replicas.iter().map(|shard| (shard.id, *shard)).collect());
        let surviving = SurvivingReplicas {
            replicas: [StoreId(1), StoreId(2)].into_iter().zip(replicas).collect(),
            orphaned_ranges: Vec::new(),
            unresponsive_stores: BTreeSet::new(),
            are_descriptors_current: false,
            shards_with_leader: led.iter().copied().collect(),
        };
        surviving
            .predict(KeySpaceLayout::new(known))
            .pop()
            .map(|last| (last.predicted_outcome, last.is_outcome_final))
            .unwrap()
    }

    #[test]
    fn prediction_is_final_once_the_replica_that_missed_the_split_has_caught_up() {
        let unsplit = shard(1, ["", ""], 1, [1, 2, 7]);
        let left = shard(1, ["", "m"], 2, [1, 2, 7]);
        let right = shard(2, ["m", ""], 2, [2, 7, 8]);
        assert_eq!(predict_last_shard_fate([&left, &right], [&[&left], &[&unsplit]], &[]), (Fate::Empty, false));
        assert_eq!(
            predict_last_shard_fate([&left, &right], [&[&left], &[&left, &right]], &[]),
            (Fate::OneReplica, true)
        );
        let moved = shard(2, ["m", ""], 2, [7, 8, 9]);
        assert_eq!(predict_last_shard_fate([&left, &moved], [&[&left], &[&left]], &[]), (Fate::Empty, true));
    }

    #[test]
    fn keys_of_a_missed_merge_survive_only_if_another_replica_holds_them() {
        let left = shard(1, ["", "m"], 2, [1, 7, 8]);
        let right = shard(2, ["m", ""], 2, [2, 7, 8]);
        let merged = shard(1, ["", ""], 3, [1, 7, 8]);
        assert_eq!(predict_last_shard_fate([&merged, &right], [&[&left], &[]], &[]), (Fate::Empty, false));
        assert_eq!(predict_last_shard_fate([&merged, &right], [&[&left], &[&right]], &[]), (Fate::OneReplica, false));
        assert_eq!(predict_last_shard_fate([&merged, &right], [&[&merged], &[]], &[]), (Fate::OneReplica, true));
    }

    #[test]
    fn empty_voter_does_not_count_for_quorum_if_the_left_neighbor_is_lost() {
        let right = shard(2, ["m", ""], 2, [1, 2, 7]);
        for (stores, expected) in [([1, 7, 8], (Fate::OneReplica, false)), ([1, 2, 8], (Fate::Kept, true))] {
            let left = shard(1, ["", "m"], 2, stores);
            let replicas = [BTreeMap::from([(left.id, &left)]), [(left.id, &left), (right.id, &right)].into()];
            let replicas = [StoreId(1), StoreId(2)].into_iter().zip(replicas).collect();
            let surviving = SurvivingReplicas {
                replicas,
                orphaned_ranges: Vec::new(),
                unresponsive_stores: BTreeSet::new(),
                are_descriptors_current: true,
                shards_with_leader: BTreeSet::new(),
            };
            let last = surviving.predict(KeySpaceLayout::new([&left, &right])).pop().unwrap();
            assert_eq!((last.predicted_outcome, last.is_outcome_final), expected);
        }
    }

    #[test]
    fn key_of_a_lost_shard_is_recoverable_only_if_a_store_still_has_its_row() {
        let left = shard(1, ["", "m"], 2, [1, 3, 4]);
        let right = shard(2, ["m", ""], 2, [7, 8, 9]);
        let fates = |removed: Option<&Shard>, orphaned_ranges| {
            let replicas = [(1, Some(&left)), (2, removed), (3, Some(&left))];
            let replicas =
                replicas.map(|(store, own)| (StoreId(store), own.map(|own| (own.id, own)).into_iter().collect()));
            let surviving = SurvivingReplicas {
                replicas: replicas.into(),
                orphaned_ranges,
                unresponsive_stores: BTreeSet::new(),
                are_descriptors_current: true,
                shards_with_leader: BTreeSet::new(),
            };
            Vec::from_iter(
                surviving
                    .predict(KeySpaceLayout::new([&left, &right]))
                    .into_iter()
                    .skip(1)
                    .map(|part| (part.range, part.predicted_outcome)),
            )
        };
        assert_eq!(fates(Some(&shard(1, ["", ""], 1, [1, 2, 3])), vec![]), [(right.range.clone(), Fate::OneReplica)]);
        let [first, last] = <[_; 2]>::try_from(right.range.split_at_keys(&["t".into()])).unwrap();
        assert_eq!(fates(None, vec![last.clone()]), [(first, Fate::Empty), (last, Fate::OneReplica)]);
    }

    #[test]
    fn empty_voter_counts_for_quorum_if_the_shard_has_a_leader() {
        let left = shard(1, ["", "m"], 2, [7, 8, 9]);
        let right = shard(2, ["m", ""], 2, [1, 2, 7]);
        assert_eq!(predict_last_shard_fate([&left, &right], [&[&right], &[]], &[]), (Fate::OneReplica, false));
        assert_eq!(predict_last_shard_fate([&left, &right], [&[&right], &[]], &[right.id]), (Fate::Kept, true));
    }
}
