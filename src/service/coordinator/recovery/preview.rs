//! The result that a recovery would have, by the rules of Prophet's plan and the replicas that the nodes hold.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::census::Census;
use crate::{
    api::recovery::Fate,
    planted,
    types::{KeyRange, Layout, Peer, Shard, ShardId, StoreId},
    wire::{MemberInfo, StoreInfo},
};

/// The result that a recovery would have.
#[derive(Debug)]
pub struct Preview {
    /// The stores that have answered.
    pub left: Vec<StoreInfo>,
    /// The stores that are neither lost nor have answered. No recovery begins without them.
    pub silent: Vec<StoreInfo>,
    /// The stores that are named as lost and have answered. They cannot be given up.
    pub running: Vec<StoreInfo>,
    /// The stores that are named as lost, and whose nodes have set files aside.
    pub files_aside: Vec<StoreInfo>,
    /// All keys, ascending, with their shard if a node knows it.
    pub shards: Vec<(KeyRange, Option<ShardId>, Fate)>,
    /// The keys among them whose fate may get better, because a replica that lacks their rows may catch up. Ascending.
    pub unsettled: Vec<KeyRange>,
    /// The keys of shards with a majority that may lose an acknowledged write.
    pub locked: LockedKeys,
    /// Whether most members of Prophet are left.
    pub keeps_prophet: bool,
    /// The number of users.
    pub users: usize,
}

/// The locked keys of healthy shards whose primary lock is in a shard that has lost its majority.
#[derive(Debug, Default)]
pub struct LockedKeys {
    /// The keys that were found.
    pub keys: BTreeSet<Bytes>,
    /// False if there may be further keys.
    pub is_complete: bool,
}

impl Preview {
    pub(super) fn new(census: &Census, led: BTreeSet<ShardId>, lost: &[String]) -> Preview {
        let stores = &census.knowledge.stores;
        let is_named = |store: &StoreInfo| {
            lost.iter().any(|word| [store.name.clone(), store.id.to_string(), store.id.0.to_string()].contains(word))
        };
        let (left, silent): (Vec<_>, Vec<_>) = stores
            .iter()
            .filter(|store| !store.state.is_gone() && !is_named(store))
            .cloned()
            .partition(|store| census.replicas.contains_key(&store.id));
        let has_files = |store: &&StoreInfo| is_named(store) && census.files_aside.contains(&store.id);
        let files_aside = stores.iter().filter(has_files).cloned().collect();
        let running = stores.iter().filter(|store| is_named(store) && census.replicas.contains_key(&store.id));
        let running = running.cloned().collect();
        let is_left = |member: &&MemberInfo| left.iter().chain(&silent).any(|store| store.node == member.node);
        let voters = || census.knowledge.members.iter().filter(|member| member.voter);
        let keeps_prophet = 2 * voters().filter(is_left).count() > voters().count();
        let replicas =
            left.iter().map(|store| (store.id, census.replicas[&store.id].iter().map(|shard| (shard.id, shard))));
        let remnants = census.remnants.iter().filter(|(id, _)| left.iter().any(|store| store.id == *id));
        let held = Held {
            remnants: remnants.map(|(_, range)| range.clone()).collect(),
            replicas: replicas.map(|(store, replicas)| (store, replicas.collect())).collect(),
            silent: silent.iter().map(|store| store.id).collect(),
            is_current: keeps_prophet,
            led,
        };
        planted!(PreviewAlone, let held = Held { is_current: true, ..held });
        let shards = held.fates(Layout::new(&census.knowledge.shards));
        let unsettled = shards.iter().filter(|shard| !shard.is_final).map(|shard| shard.range.clone()).collect();
        let shards = shards.into_iter().map(|shard| (shard.range, shard.id, shard.fate)).collect();
        let users = census.knowledge.policy.as_ref().map_or(0, |policy| policy.users.len());
        let locked = LockedKeys::default();
        Preview { left, silent, running, files_aside, shards, unsettled, locked, keeps_prophet, users }
    }

    /// Whether the shard of `key` keeps its majority.
    pub(super) fn keeps(&self, key: &[u8]) -> bool {
        let after = self.shards.partition_point(|(range, ..)| *range.start <= *key);
        self.shards[..after].last().is_some_and(|(.., fate)| *fate == Fate::Kept)
    }
}

/// The replicas that are left.
struct Held<'a> {
    replicas: BTreeMap<StoreId, BTreeMap<ShardId, &'a Shard>>,
    /// The keys of the rows that these stores have kept of former replicas.
    remnants: Vec<KeyRange>,
    /// These stores are taken to come back with their replicas.
    silent: BTreeSet<StoreId>,
    /// Whether the descriptors have every move. Otherwise a voter may have left its store long ago.
    is_current: bool,
    /// The shards with a leader, whose descriptors have every move.
    led: BTreeSet<ShardId>,
}

/// The shards that keep a majority, with their members.
type Kept = BTreeMap<ShardId, Vec<Peer>>;

/// The future of some keys.
struct Outlook {
    range: KeyRange,
    id: Option<ShardId>,
    fate: Fate,
    /// Whether no replica can change the fate by catching up.
    is_final: bool,
}

impl Held<'_> {
    fn fates(&self, layout: Layout) -> Vec<Outlook> {
        let by_votes = self.fates_despite(&layout, &BTreeSet::new());
        let evicted = self.evicted(&layout.shards, &by_votes);
        if evicted.is_empty() { by_votes } else { self.fates_despite(&layout, &evicted) }
    }

    /// The shards that Prophet recovers although most of their voters are left: no leader reports them, half of their
    /// voters have no data, and the shard before them is lost and so may have absorbed them.
    fn evicted(&self, shards: &[Shard], by_votes: &[Outlook]) -> BTreeSet<ShardId> {
        let kept: BTreeSet<_> =
            by_votes.iter().filter(|outlook| outlook.fate == Fate::Kept).filter_map(|outlook| outlook.id).collect();
        let (mut evicted, mut is_left_lost) = (BTreeSet::new(), false);
        for shard in shards {
            let has_data = |peer: &Peer| match self.replicas.get(&peer.store) {
                Some(replicas) => replicas.contains_key(&shard.id),
                None => self.silent.contains(&peer.store),
            };
            let is_evicted = is_left_lost && !self.led.contains(&shard.id) && !has_majority(shard, has_data);
            if is_evicted {
                evicted.insert(shard.id);
            }
            is_left_lost = is_evicted || !kept.contains(&shard.id);
        }
        evicted
    }

    fn fates_despite(&self, Layout { shards, gaps }: &Layout, evicted: &BTreeSet<ShardId>) -> Vec<Outlook> {
        // A shard has a higher id than the one that it was split off, whose fate is known by then.
        let by_id: BTreeMap<_, _> = shards.iter().map(|shard| (shard.id, shard.clone())).collect();
        let (mut kept, mut fates) = (Kept::new(), Vec::new());
        for shard in by_id.into_values() {
            if !evicted.contains(&shard.id) && has_majority(&shard, |peer| self.votes(&shard, peer, &kept)) {
                kept.insert(shard.id, shard.peers);
                fates.push(Outlook { range: shard.range, id: Some(shard.id), fate: Fate::Kept, is_final: true });
                continue;
            }
            let (own, merged) = self.without_missed_merges(&shard);
            fates.extend(self.without_majority(&own, Some(&shard), &kept));
            // The log of a replica may have the merge.
            let parts = merged.iter().flat_map(|range| self.without_majority(range, None, &kept));
            fates.extend(parts.map(|part| Outlook { id: Some(shard.id), is_final: false, ..part }));
        }
        fates.extend(gaps.iter().flat_map(|range| self.without_majority(range, None, &kept)));
        fates.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        fates
    }

    /// The keys of `shard` that one of its replicas has, and the parts that all of them lack, since they have missed a
    /// merge. Each of those ends where a replica of another shard does.
    fn without_missed_merges(&self, shard: &Shard) -> (KeyRange, Vec<KeyRange>) {
        let own = self.replicas.values().filter_map(|replicas| replicas.get(&shard.id));
        let own: Vec<_> = own.map(|replica| replica.range.clone()).collect();
        let is_unknown = own.is_empty() || shard.peers.iter().any(|peer| self.silent.contains(&peer.store));
        let Some(rest) = shard.range.without(own).pop().filter(|_| !is_unknown) else {
            return (shard.range.clone(), Vec::new());
        };
        let others = self.replicas.values().flat_map(BTreeMap::values);
        let boundaries: BTreeSet<_> =
            others.flat_map(|other| [other.range.start.clone(), other.range.end.clone()]).collect();
        let parts = rest.cut(&boundaries.into_iter().collect::<Vec<_>>());
        (KeyRange { start: shard.range.start.clone(), end: rest.start }, parts)
    }

    /// Whether the voter is left. A voter that has missed its split catches up if the shard before it is `kept`.
    fn votes(&self, shard: &Shard, peer: &Peer, kept: &Kept) -> bool {
        let Some(replicas) = self.replicas.get(&peer.store) else { return self.silent.contains(&peer.store) };
        let catches_up = |other: &&Shard| kept.contains_key(&other.id) && other.range.covers(&shard.range);
        let is_current = self.is_current || self.led.contains(&shard.id);
        is_current || replicas.contains_key(&shard.id) || replicas.values().any(catches_up)
    }

    /// The future of keys without a majority. Where `shard` has no replica left, each key fares by the rows that are.
    fn without_majority(&self, range: &KeyRange, shard: Option<&Shard>, kept: &Kept) -> Vec<Outlook> {
        let has_replica = shard.is_some_and(|shard| {
            self.replicas.values().any(|replicas| replicas.contains_key(&shard.id))
                || shard.peers.iter().any(|peer| self.silent.contains(&peer.store))
        });
        // A member of a shard that is kept is no source before it has applied the split, or has skipped it.
        let (mut lagging, mut sources) = (Vec::new(), self.remnants.clone());
        for (store, replicas) in &self.replicas {
            for other in replicas.values().filter(|other| other.range.overlaps(range)) {
                let is_member = kept.get(&other.id).is_some_and(|peers| peers.iter().any(|peer| peer.store == *store));
                if is_member { &mut lagging } else { &mut sources }.push(other.range.clone());
            }
        }
        let empty = if has_replica { Vec::new() } else { range.without(sources) };
        let (id, is_left) = (shard.map(|shard| shard.id), |peer: &Peer| self.replicas.contains_key(&peer.store));
        let mut outlooks = Vec::new();
        for range in range.without(empty.clone()) {
            // A voter without data may have been removed long ago, or may get its data yet.
            let may_improve = shard.is_some_and(|shard| has_majority(shard, is_left));
            outlooks.push(Outlook { range, id, fate: Fate::OneReplica, is_final: !may_improve });
        }
        for range in empty {
            let may_improve = lagging.iter().any(|rows| rows.overlaps(&range))
                || shard.is_some_and(|shard| shard.peers.iter().any(is_left));
            outlooks.push(Outlook { range, id, fate: Fate::Empty, is_final: !may_improve });
        }
        outlooks
    }
}

fn has_majority(shard: &Shard, votes: impl Fn(&Peer) -> bool) -> bool {
    2 * shard.voters().filter(|peer| votes(peer)).count() > shard.voters().count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, PeerRole, ReplicaId};

    fn shard(id: u64, [start, end]: [&str; 2], version: u64, stores: [u64; 3]) -> Shard {
        let peer = |store| Peer { replica: ReplicaId(id * 10 + store), store: StoreId(store), role: PeerRole::Voter };
        let range = KeyRange { start: start.into(), end: end.into() };
        Shard { id: ShardId(id), range, epoch: Epoch { conf_ver: 1, version }, peers: stores.map(peer).into() }
    }

    /// The outlook of the last of the `known` shards. The stores 1 and 2 are left with these `replicas`, and Prophet is
    /// lost.
    fn outlook(known: [&Shard; 2], replicas: [&[&Shard]; 2], led: &[ShardId]) -> (Fate, bool) {
        let replicas = replicas.map(|replicas| replicas.iter().map(|shard| (shard.id, *shard)).collect());
        let held = Held {
            replicas: [StoreId(1), StoreId(2)].into_iter().zip(replicas).collect(),
            remnants: Vec::new(),
            silent: BTreeSet::new(),
            is_current: false,
            led: led.iter().copied().collect(),
        };
        held.fates(Layout::new(known)).pop().map(|last| (last.fate, last.is_final)).unwrap()
    }

    #[test]
    fn a_fate_is_final_when_the_replica_that_missed_the_split_has_caught_up() {
        let (unsplit, left) = (shard(1, ["", ""], 1, [1, 2, 7]), shard(1, ["", "m"], 2, [1, 2, 7]));
        let right = shard(2, ["m", ""], 2, [2, 7, 8]);
        assert_eq!(outlook([&left, &right], [&[&left], &[&unsplit]], &[]), (Fate::Empty, false));
        assert_eq!(outlook([&left, &right], [&[&left], &[&left, &right]], &[]), (Fate::OneReplica, true));
        let moved = shard(2, ["m", ""], 2, [7, 8, 9]);
        assert_eq!(outlook([&left, &moved], [&[&left], &[&left]], &[]), (Fate::Empty, true));
    }

    #[test]
    fn keys_whose_merge_the_last_replica_has_missed_need_a_replica_of_their_own() {
        let (left, right) = (shard(1, ["", "m"], 2, [1, 7, 8]), shard(2, ["m", ""], 2, [2, 7, 8]));
        let merged = shard(1, ["", ""], 3, [1, 7, 8]);
        assert_eq!(outlook([&merged, &right], [&[&left], &[]], &[]), (Fate::Empty, false));
        assert_eq!(outlook([&merged, &right], [&[&left], &[&right]], &[]), (Fate::OneReplica, false));
        assert_eq!(outlook([&merged, &right], [&[&merged], &[]], &[]), (Fate::OneReplica, true));
    }

    #[test]
    fn a_voter_without_data_does_not_save_a_shard_behind_a_lost_one() {
        let right = shard(2, ["m", ""], 2, [1, 2, 7]);
        for (stores, expected) in [([1, 7, 8], (Fate::OneReplica, false)), ([1, 2, 8], (Fate::Kept, true))] {
            let left = shard(1, ["", "m"], 2, stores);
            let replicas = [BTreeMap::from([(left.id, &left)]), [(left.id, &left), (right.id, &right)].into()];
            let replicas = [StoreId(1), StoreId(2)].into_iter().zip(replicas).collect();
            let held = Held {
                replicas,
                remnants: Vec::new(),
                silent: BTreeSet::new(),
                is_current: true,
                led: BTreeSet::new(),
            };
            let last = held.fates(Layout::new([&left, &right])).pop().unwrap();
            assert_eq!((last.fate, last.is_final), expected);
        }
    }

    #[test]
    fn each_key_of_a_lost_shard_fares_by_the_rows_that_are_left() {
        let (left, right) = (shard(1, ["", "m"], 2, [1, 3, 4]), shard(2, ["m", ""], 2, [7, 8, 9]));
        let fates = |removed: Option<&Shard>, remnants| {
            let replicas = [(1, Some(&left)), (2, removed), (3, Some(&left))];
            let replicas =
                replicas.map(|(store, own)| (StoreId(store), own.map(|own| (own.id, own)).into_iter().collect()));
            let held = Held {
                replicas: replicas.into(),
                remnants,
                silent: BTreeSet::new(),
                is_current: true,
                led: BTreeSet::new(),
            };
            Vec::from_iter(
                held.fates(Layout::new([&left, &right])).into_iter().skip(1).map(|part| (part.range, part.fate)),
            )
        };
        assert_eq!(fates(Some(&shard(1, ["", ""], 1, [1, 2, 3])), vec![]), [(right.range.clone(), Fate::OneReplica)]);
        let [first, last] = <[_; 2]>::try_from(right.range.cut(&["t".into()])).unwrap();
        assert_eq!(fates(None, vec![last.clone()]), [(first, Fate::Empty), (last, Fate::OneReplica)]);
    }

    #[test]
    fn a_leader_confirms_a_voter_without_data() {
        let (left, right) = (shard(1, ["", "m"], 2, [7, 8, 9]), shard(2, ["m", ""], 2, [1, 2, 7]));
        assert_eq!(outlook([&left, &right], [&[&right], &[]], &[]), (Fate::OneReplica, false));
        assert_eq!(outlook([&left, &right], [&[&right], &[]], &[right.id]), (Fate::Kept, true));
    }
}
