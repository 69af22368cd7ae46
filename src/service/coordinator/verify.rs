//! Lets all stores read their data, and compares their replicas. The stores keep the progress, so any node can ask for
//! it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};

use crate::{
    buggify::buggify,
    env::{Channel, Env},
    router::Router,
    types::{ClusterVersion, ShardId, StoreId},
    wire::{DiskReply, DiskReport, DiskRequest, Leaderless, ReplicaHashes, Request, Response, StoreInfo},
};

/// The time for another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the progress is looked at.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// Looks after the last scrub for which the stores may still repair what they have found.
const REPAIR_POLLS: u32 = 10;
/// Under load a replica may lag so far that it has no index in common with the others. It is asked again for this time,
/// with this pause, until it has reached an index at which they were asked before.
const COMPARISON_TIME: Duration = Duration::from_secs(3);
const COMPARISON_PAUSE: Duration = Duration::from_millis(100);

/// The result of a comparison of all replicas.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// Shards in which each replica has the state of another one.
    pub equal: BTreeSet<ShardId>,
    /// Shards with two replicas that differ at the same index.
    pub different: BTreeSet<ShardId>,
    /// Shards with a replica that has no index in common with any other.
    pub undecided: BTreeSet<ShardId>,
}

/// The hashes of all looks at the shards that are still undecided, by index and store.
type Hashes = BTreeMap<ShardId, BTreeMap<u64, BTreeMap<StoreId, u64>>>;

/// Asks the stores about their disks.
pub(crate) struct Verifier<E: Env> {
    router: Router<E>,
}

impl<E: Env> Verifier<E> {
    pub fn new(router: Router<E>) -> Verifier<E> {
        Verifier { router }
    }

    /// The rows that the stores which answer have kept of former replicas.
    pub async fn remnants(&self) -> Vec<(StoreInfo, Vec<Leaderless>)> {
        if !self.router.knows(ClusterVersion::REMNANTS) {
            return Vec::new();
        }
        let answers = self.ask(DiskRequest::Remnants).await.into_iter();
        let kept = answers.filter_map(|(store, reply)| match reply? {
            DiskReply::Remnants(remnants) => Some((store, remnants)),
            _ => None,
        });
        kept.collect()
    }

    /// Sends `request` to each store in use, unless some nodes do not know it.
    async fn ask(&self, request: DiskRequest) -> Vec<(StoreInfo, Option<DiskReply>)> {
        let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
        stores.retain(|info| !info.state.is_gone() && self.router.knows(ClusterVersion::REPAIRS));
        // A node that came back with an empty folder is a new store at the old address.
        let last: BTreeMap<_, _> = stores.into_iter().map(|info| (info.client_address.clone(), info)).collect();
        let answers = last.into_values().map(async |info| {
            let request = Request::Disk(request.clone());
            match self
                .router
                .rpc()
                .call(Channel::Client, &info.client_address, request, self.router.rpc().patience(PEER_TIMEOUT))
                .await
            {
                Ok(Response::Disk(reply)) => (info, Some(reply)),
                _ => (info, None),
            }
        });
        join_all(answers).await
    }

    /// The reports with which the stores answer `request`; `None` for a store that does not.
    pub fn reports(&self, request: DiskRequest) -> BoxFuture<'_, Vec<(StoreInfo, Option<DiskReport>)>> {
        Box::pin(async move {
            let report = |(info, reply)| match reply {
                Some(DiskReply::Report(report)) => (info, Some(*report)),
                _ => (info, None),
            };
            self.ask(request).await.into_iter().map(report).collect()
        })
    }

    /// Waits until all stores that answer have read their data, except for those with a damaged file, and gives them.
    /// Fails if one of them stops answering, or finds damage that it cannot repair.
    pub async fn verify_all(&self) -> Result<BTreeSet<StoreId>, String> {
        let begun = self.reports(DiskRequest::Verify).await.into_iter().filter_map(|(_, report)| report);
        let awaited: BTreeSet<_> =
            begun.filter(|report| report.damaged_file.is_none()).map(|report| report.store).collect();
        let mut polls_left = REPAIR_POLLS;
        loop {
            self.router.env().sleep(POLL_EVERY).await;
            buggify!(E, Refills, "verification-poll-late");
            let reports = self.reports(DiskRequest::Report).await.into_iter().filter_map(|(_, report)| report);
            let reports: BTreeMap<_, _> = reports.map(|report| (report.store, report)).collect();
            let (mut is_done, mut damaged) = (true, None);
            for store in &awaited {
                let report = reports.get(store).filter(|report| report.damaged_file.is_none());
                let found = report.and_then(|report| Some((report.damaged, report.verification.as_ref()?)));
                let (values, progress) = found.ok_or_else(|| format!("{store} has not read all its data"))?;
                is_done &= progress.is_done;
                if values > 0 || !progress.miscounted.is_empty() {
                    damaged = Some(*store);
                }
            }
            match damaged {
                _ if !is_done => {}
                None => return Ok(awaited),
                Some(store) if polls_left == 0 => return Err(format!("{store} has damage that it cannot repair")),
                Some(_) => polls_left -= 1,
            }
        }
    }

    /// Compares the replicas of the stores that answer.
    pub fn compare(&self) -> BoxFuture<'_, Comparison> {
        Box::pin(async move {
            let mut comparison = Comparison::default();
            let mut earlier = Hashes::new();
            let until = self.router.env().now() + COMPARISON_TIME;
            loop {
                let mut look = Vec::new();
                for (store, reply) in self.ask(DiskRequest::Hashes).await {
                    if let Some(DiskReply::Hashes(replicas)) = reply {
                        look.extend(replicas.into_iter().map(|replica| (store.id, replica)));
                    }
                }
                comparison.add(look, &mut earlier);
                if comparison.undecided.is_empty() || self.router.env().now() >= until {
                    return comparison;
                }
                self.router.env().sleep(COMPARISON_PAUSE).await;
            }
        })
    }
}

impl Comparison {
    /// Adds one look at all replicas, which is compared with the `earlier` ones too.
    fn add(&mut self, look: Vec<(StoreId, ReplicaHashes)>, earlier: &mut Hashes) {
        let mut stores_by_shard: BTreeMap<ShardId, Vec<StoreId>> = BTreeMap::new();
        for (store, ReplicaHashes { shard, hashes }) in look {
            if !hashes.is_empty() {
                stores_by_shard.entry(shard).or_default().push(store);
            }
            for (index, hash) in hashes {
                earlier.entry(shard).or_default().entry(index).or_default().insert(store, hash);
            }
        }
        self.undecided.clear();
        for (shard, stores) in stores_by_shard {
            let shared = || earlier[&shard].values().filter(|by_store| by_store.len() > 1);
            let is_compared = |store: &StoreId| shared().any(|by_store| by_store.contains_key(store));
            if shared().any(|by_store| by_store.values().min() != by_store.values().max()) {
                self.equal.remove(&shard);
                self.different.insert(shard);
            } else if self.different.contains(&shard) || self.equal.contains(&shard) {
                continue;
            } else if stores.len() == 1 || stores.iter().all(is_compared) {
                self.equal.insert(shard);
            } else {
                self.undecided.insert(shard);
            }
        }
        earlier.retain(|shard, _| self.undecided.contains(shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each replica is a shard, a store, and its indexes with their hashes.
    type Look<'a> = &'a [(u64, u64, &'a [(u64, u64)])];

    fn compare(looks: &[Look]) -> Comparison {
        let (mut found, mut earlier) = (Comparison::default(), Hashes::new());
        for look in looks {
            let replicas = look.iter().map(|(shard, store, hashes)| {
                (StoreId(*store), ReplicaHashes { shard: ShardId(*shard), hashes: hashes.to_vec() })
            });
            found.add(replicas.collect(), &mut earlier);
        }
        found
    }

    /// The first shard is equal, the second one differs, and the third one is undecided.
    fn one_of_each() -> Comparison {
        let [equal, different, undecided] = [1, 2, 3].map(|id| BTreeSet::from([ShardId(id)]));
        Comparison { equal, different, undecided }
    }

    #[test]
    fn replicas_are_compared_at_the_indexes_that_they_share() {
        let look: Look = &[
            (1, 1, &[(33, 5), (32, 4)]),
            (1, 2, &[(35, 6), (32, 4)]),
            (2, 1, &[(33, 5), (32, 4)]),
            (2, 2, &[(35, 6), (32, 9)]),
            (3, 1, &[(33, 5)]),
            (3, 2, &[(33, 5)]),
            (3, 3, &[(7, 1)]),
        ];
        assert_eq!(compare(&[look]), one_of_each());
    }

    #[test]
    fn a_replica_that_always_lags_is_compared_with_an_earlier_look_but_not_with_itself() {
        let first: Look = &[
            (1, 1, &[(64, 2)]),
            (1, 2, &[(32, 1)]),
            (2, 1, &[(64, 2)]),
            (2, 2, &[(32, 1)]),
            (3, 1, &[(64, 2)]),
            (3, 2, &[(32, 1)]),
        ];
        let second: Look = &[
            (1, 1, &[(96, 3)]),
            (1, 2, &[(64, 2)]),
            (2, 1, &[(96, 3)]),
            (2, 2, &[(64, 9)]),
            (3, 1, &[(64, 2)]),
            (3, 2, &[(32, 1)]),
        ];
        assert_eq!(compare(&[first, second]), one_of_each());
    }
}
