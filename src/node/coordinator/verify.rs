//! Makes all stores verify their data, and compares replicas. The stores track the progress themselves, so any node can
//! query it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::{BoxFuture, join, join_all};
use matrixkv_base::{
    buggify::buggify,
    types::{Shard, ShardId, StoreId},
    wire::{DiskReply, DiskReport, DiskRequest, LeaderlessReplica, ReplicaHashes, Request, Response, StoreInfo},
};
use matrixkv_core::Rejection;
use matrixkv_env::Channel;

use crate::router::Router;

/// Timeout for another node's response.
const PEER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the stores are polled for the progress of a verification.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of extra progress polls after all stores have verified their data. These polls give the stores time to repair
/// the corruption that they found.
const REPAIR_WAIT_POLLS_MAX: u32 = 10;
/// How long to keep polling a shard's replicas for state hashes at a common log index, since only those can be
/// compared. Under load, a lagging replica may need time to reach an index for which the others have reported a hash.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between two polls for replica hashes.
const COMPARISON_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of comparing the state hashes of each shard's replicas.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplicaComparison {
    /// Shards whose voters have all reported hashes, and whose replicas have the same state.
    pub consistent_shards: BTreeSet<ShardId>,
    /// Shards with two replicas that differ at the same index.
    pub diverged_shards: BTreeSet<ShardId>,
    /// The shards whose replicas could not be compared, because a voter reported no state hashes, or because the
    /// replicas reported no hash for a common log index.
    pub inconclusive_shards: BTreeSet<ShardId>,
}

/// For each shard, the stores that hold its voters.
type VotersByShard = BTreeMap<ShardId, BTreeSet<StoreId>>;

/// The replica hashes collected so far for the shards whose comparison has no result yet, by shard, log index and
/// store.
type HashHistory = BTreeMap<ShardId, BTreeMap<u64, BTreeMap<StoreId, u64>>>;

/// Checks the cluster's data for corruption: has the stores verify their files, collects their reports, and compares
/// the state hashes of each shard's replicas.
pub(crate) struct ReplicaVerifier {
    router: Router,
}

impl ReplicaVerifier {
    pub fn new(router: Router) -> ReplicaVerifier {
        ReplicaVerifier { router }
    }

    /// Returns the orphaned ranges of each responding store: the rows that it has kept from former replicas.
    pub async fn orphaned_ranges_by_store(&self) -> Vec<(StoreInfo, Vec<LeaderlessReplica>)> {
        let responses = self.broadcast_disk_request(DiskRequest::ListOrphanedRanges).await.into_iter();
        let by_store = responses.filter_map(|(store, reply)| match reply? {
            DiskReply::OrphanedRanges(orphaned_ranges) => Some((store, orphaned_ranges)),
            _ => None,
        });
        by_store.collect()
    }

    /// Sends a disk `request` to each active store, and returns its reply, or `None` if it does not respond.
    async fn broadcast_disk_request(&self, request: DiskRequest) -> Vec<(StoreInfo, Option<DiskReply>)> {
        let reply = |(info, response)| match response {
            Some(Response::Disk(reply)) => (info, Some(reply)),
            _ => (info, None),
        };
        self.call_stores(Request::Disk(request)).await.into_iter().map(reply).collect()
    }

    async fn call_stores(&self, request: Request) -> Vec<(StoreInfo, Option<Response>)> {
        let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
        stores.retain(|info| !info.state.is_lost_or_removed());
        // Keep only the newest store per address: a node that restarted with an empty data directory is a new store at
        // the old address.
        let last: BTreeMap<_, _> = stores.into_iter().map(|info| (info.client_address.clone(), info)).collect();
        let responses = last.into_values().map(async |info| {
            let rpc = self.router.rpc();
            let call = rpc.call(
                Channel::Client,
                &info.client_address,
                request.clone(),
                rpc.add_round_trip_margin(PEER_RESPONSE_TIMEOUT),
            );
            let response = call.await.ok();
            (info, response)
        });
        join_all(responses).await
    }

    /// Returns each shard's voters on active stores. The stores are asked for the descriptors of their replicas,
    /// because this node's cached routes may be stale.
    async fn voters(&self) -> VotersByShard {
        let mut shards: Vec<Shard> = Vec::new();
        for (_, response) in self.call_stores(Request::HealthReport).await {
            if let Some(Response::HealthReport(health_report)) = response
                && let Some(store) = health_report.store
            {
                shards.extend(
                    store.led_shards.into_iter().map(|heartbeat| heartbeat.route.shard).chain(store.leaderless_shards),
                );
            }
        }
        // Sort by epoch, so that the newest descriptor of each shard comes last and overwrites the older ones in the
        // map that is collected below.
        shards.sort_by_key(|shard| (shard.epoch.version, shard.epoch.conf_ver));
        let address_book = self.router.address_book();
        let is_in_use =
            |store: &StoreId| !address_book.stores.get(store).is_some_and(|info| info.state.is_lost_or_removed());
        let stores = |shard: &Shard| shard.voters().map(|peer| peer.store).filter(is_in_use).collect();
        shards.iter().map(|shard| (shard.id, stores(shard))).collect()
    }

    /// Sends `request` to each active store, and returns its disk report, or `None` if it does not respond.
    pub fn disk_reports(&self, request: DiskRequest) -> BoxFuture<'_, Vec<(StoreInfo, Option<DiskReport>)>> {
        Box::pin(async move {
            let report = |(info, reply)| match reply {
                Some(DiskReply::Report(report)) => (info, Some(*report)),
                _ => (info, None),
            };
            self.broadcast_disk_request(request).await.into_iter().map(report).collect()
        })
    }

    /// Starts a verification on all responding stores, waits for it to finish, and returns the verified stores. Stores
    /// with a corrupt file are skipped. Fails if a store stops responding, or finds corruption that it cannot repair.
    pub async fn verify_all(&self) -> Result<BTreeSet<StoreId>, Rejection> {
        let reports =
            self.disk_reports(DiskRequest::StartFullSpeedScrub).await.into_iter().filter_map(|(_, report)| report);
        let verifying: BTreeSet<_> =
            reports.filter(|report| report.corrupt_file.is_none()).map(|report| report.store).collect();
        let mut polls_left = REPAIR_WAIT_POLLS_MAX;
        loop {
            self.router.env().sleep(PROGRESS_POLL_INTERVAL).await;
            buggify!(QuarantineRecovery, "verification-poll-late");
            let reports =
                self.disk_reports(DiskRequest::GetDiskReport).await.into_iter().filter_map(|(_, report)| report);
            let reports: BTreeMap<_, _> = reports.map(|report| (report.store, report)).collect();
            let mut is_done = true;
            let mut corrupt_store = None;
            for store in &verifying {
                let report = reports.get(store).filter(|report| report.corrupt_file.is_none());
                let found = report.and_then(|report| Some((report.corrupt_value_count, report.verification.as_ref()?)));
                let (values, progress) =
                    found.ok_or_else(|| Rejection(format!("{store} did not finish verifying its data")))?;
                is_done &= progress.is_done;
                if values > 0 || !progress.mismatched_shards.is_empty() {
                    corrupt_store = Some(*store);
                }
            }
            match corrupt_store {
                _ if !is_done => {}
                None => return Ok(verifying),
                Some(store) if polls_left == 0 => {
                    return Err(Rejection(format!("{store} has corrupt data that it cannot repair")));
                }
                Some(_) => polls_left -= 1,
            }
        }
    }

    /// Compares the replicas of every shard that at least one store reports.
    pub fn compare_replicas(&self) -> BoxFuture<'_, ReplicaComparison> {
        Box::pin(async move {
            let mut comparison = ReplicaComparison::default();
            let mut earlier = HashHistory::new();
            let deadline = self.router.env().now() + COMPARISON_TIMEOUT;
            loop {
                let mut poll = Vec::new();
                let (replies, voters) =
                    join(self.broadcast_disk_request(DiskRequest::GetReplicaHashes), self.voters()).await;
                // Stop if a store did not respond. Polling again only helps lagging replicas, and would wait for the
                // same timeout again.
                let is_last = replies.iter().any(|(_, reply)| reply.is_none());
                for (store, reply) in replies {
                    if let Some(DiskReply::Hashes(replicas)) = reply {
                        poll.extend(replicas.into_iter().map(|replica| (store.id, replica)));
                    }
                }
                comparison.add_polled_hashes(poll, &voters, &mut earlier);
                if comparison.inconclusive_shards.is_empty() || is_last || self.router.env().now() >= deadline {
                    return comparison;
                }
                self.router.env().sleep(COMPARISON_POLL_INTERVAL).await;
            }
        })
    }
}

impl ReplicaComparison {
    /// Adds the result of one poll for the state hashes of all replicas, and compares the replicas of each shard.
    /// `earlier` holds the hashes from previous polls, which are included in the comparison.
    fn add_polled_hashes(
        &mut self,
        poll: Vec<(StoreId, ReplicaHashes)>,
        voters: &VotersByShard,
        earlier: &mut HashHistory,
    ) {
        let mut stores_by_shard: BTreeMap<ShardId, BTreeSet<StoreId>> = BTreeMap::new();
        for (store, ReplicaHashes { shard, hashes_by_log_index: hashes }) in poll {
            if !hashes.is_empty() {
                stores_by_shard.entry(shard).or_default().insert(store);
            }
            for (index, hash) in hashes {
                earlier.entry(shard).or_default().entry(index).or_default().insert(store, hash);
            }
        }
        self.inconclusive_shards.clear();
        for (shard, stores) in stores_by_shard {
            let shared = || earlier[&shard].values().filter(|by_store| by_store.len() > 1);
            let has_all_voters = voters.get(&shard).is_some_and(|voters| voters.is_subset(&stores));
            if shared().any(|by_store| by_store.values().min() != by_store.values().max()) {
                self.consistent_shards.remove(&shard);
                self.diverged_shards.insert(shard);
            } else if self.diverged_shards.contains(&shard) || self.consistent_shards.contains(&shard) {
                continue;
            } else if has_all_voters && are_all_replicas_compared(&stores, &earlier[&shard]) {
                self.consistent_shards.insert(shard);
            } else {
                self.inconclusive_shards.insert(shard);
            }
        }
        earlier.retain(|shard, _| self.inconclusive_shards.contains(shard));
    }
}

/// Returns whether the replicas on `stores` have all been compared with each other, directly or through other replicas.
/// Two replicas are compared if they reported a hash for the same log index. Two separate pairs are not enough, because
/// they may differ from each other.
fn are_all_replicas_compared(stores: &BTreeSet<StoreId>, by_index: &BTreeMap<u64, BTreeMap<StoreId, u64>>) -> bool {
    let mut linked: BTreeSet<StoreId> = stores.first().copied().into_iter().collect();
    for _ in stores {
        for by_store in by_index.values() {
            if by_store.keys().any(|store| linked.contains(store)) {
                linked.extend(by_store.keys());
            }
        }
    }
    stores.is_subset(&linked)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One poll's results. Each replica is given as its shard, its store, and its pairs of log index and hash.
    type HashPoll<'a> = &'a [(u64, u64, &'a [(u64, u64)])];

    /// Runs a comparison over `polls`, with stores 1 and 2 as the voters of every shard.
    fn compare(polls: &[HashPoll]) -> ReplicaComparison {
        let voters = VotersByShard::from([1, 2, 3].map(|shard| (ShardId(shard), [StoreId(1), StoreId(2)].into())));
        let mut comparison = ReplicaComparison::default();
        let mut earlier = HashHistory::new();
        for poll in polls {
            let replicas = poll.iter().map(|(shard, store, hashes)| {
                (StoreId(*store), ReplicaHashes { shard: ShardId(*shard), hashes_by_log_index: hashes.to_vec() })
            });
            comparison.add_polled_hashes(replicas.collect(), &voters, &mut earlier);
        }
        comparison
    }

    /// Returns a result in which shard 1 is equal, shard 2 differs and shard 3 is undecided.
    fn comparison_with_each_outcome() -> ReplicaComparison {
        let [equal, different, undecided] = [1, 2, 3].map(|id| BTreeSet::from([ShardId(id)]));
        ReplicaComparison { consistent_shards: equal, diverged_shards: different, inconclusive_shards: undecided }
    }

    #[test]
    fn replicas_are_compared_at_the_indexes_that_they_share() {
        let poll: HashPoll = &[
            (1, 1, &[(33, 5), (32, 4)]),
            (1, 2, &[(35, 6), (32, 4)]),
            (2, 1, &[(33, 5), (32, 4)]),
            (2, 2, &[(35, 6), (32, 9)]),
            (3, 1, &[(33, 5)]),
            (3, 2, &[(33, 5)]),
            (3, 3, &[(7, 1)]),
        ];
        assert_eq!(compare(&[poll]), comparison_with_each_outcome());
    }

    #[test]
    fn replicas_that_were_not_compared_are_not_equal() {
        let silent_voter: HashPoll = &[(1, 1, &[(33, 5)])];
        let voter_without_data: HashPoll = &[(1, 1, &[(33, 5)]), (1, 2, &[])];
        let two_pairs: HashPoll = &[(1, 1, &[(33, 5)]), (1, 2, &[(33, 5)]), (1, 3, &[(7, 1)]), (1, 4, &[(7, 1)])];
        for poll in [silent_voter, voter_without_data, two_pairs] {
            assert_eq!(
                compare(&[poll]),
                ReplicaComparison { inconclusive_shards: [ShardId(1)].into(), ..ReplicaComparison::default() }
            );
        }
    }

    #[test]
    fn a_lagging_replica_is_compared_with_an_earlier_poll_but_not_with_itself() {
        let first: HashPoll = &[
            (1, 1, &[(64, 2)]),
            (1, 2, &[(32, 1)]),
            (2, 1, &[(64, 2)]),
            (2, 2, &[(32, 1)]),
            (3, 1, &[(64, 2)]),
            (3, 2, &[(32, 1)]),
        ];
        let second: HashPoll = &[
            (1, 1, &[(96, 3)]),
            (1, 2, &[(64, 2)]),
            (2, 1, &[(96, 3)]),
            (2, 2, &[(64, 9)]),
            (3, 1, &[(64, 2)]),
            (3, 2, &[(32, 1)]),
        ];
        assert_eq!(compare(&[first, second]), comparison_with_each_outcome());
    }
}
