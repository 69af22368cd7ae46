//! Diagnoses the cluster: fetches the list of nodes and shards from Prophet, then polls each node for its state.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{BoxFuture, join, join_all, join4, join5};
use matrixkv_base::{
    config::ClusterSettings,
    types::{Instant, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{
        ClientRequestCounters, DiskRequest, HotKey, LongHeldLock, MemberInfo, ProphetHealthView, ProphetReply,
        ProphetRequest, Request, Response, SlowStore, StoreInfo, TopUsageReport,
    },
};
use matrixkv_core::health::{Diagnosis, HealthPoll, MemberPollStatus, PollResponse, ProphetLeaderStatus};
use matrixkv_env::{Channel, LinkFailure, within};

use super::verify::ReplicaVerifier;
use crate::{
    error::{Error, prophet_unavailable},
    metrics::telemetry::Telemetry,
    router::{AddressBook, ClusterStatus, PROPHET_RESPONSE_TIMEOUT, Router},
};

/// How long a health check waits for the response of another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// Delays before each repeated poll of the stores whose shards appear unhealthy. A leader transfer or a split finishes
/// within this time, and so is not reported as a problem.
const UNHEALTHY_SHARD_RECHECK_DELAYS: [Duration; 3] =
    [Duration::from_millis(20), Duration::from_millis(80), Duration::from_millis(200)];

/// Checks the health of the cluster. Each check polls the nodes again, so no state is kept between checks.
pub struct HealthChecker {
    router: Router,
}

impl HealthChecker {
    pub(crate) fn new(router: Router) -> HealthChecker {
        HealthChecker { router }
    }

    /// Diagnoses the cluster's health, including which nodes can safely be stopped.
    pub fn diagnose(&self) -> BoxFuture<'_, Diagnosis> {
        Box::pin(async move {
            let started_at = self.router.env().now();
            let health_view = within(self.router.env(), PROPHET_RESPONSE_TIMEOUT, self.fetch_health_view()).await;
            let health_view = health_view.unwrap_or_else(|| Err(prophet_unavailable("no member responded in time")));
            let has_prophet = health_view.is_ok();
            let poll = self.poll_nodes(health_view);
            let verifier = ReplicaVerifier::new(self.router.clone());
            let (poll, long_held_locks, hot_keys, (last_backup, last_restore_point), orphaned_ranges) = join5(
                poll,
                self.fetch_long_held_locks(),
                self.fetch_hot_keys(has_prophet),
                join(
                    self.fetch_backup_time(has_prophet, ProphetRequest::LastBackup),
                    self.fetch_backup_time(has_prophet, ProphetRequest::LastRestorePoint),
                ),
                verifier.orphaned_ranges_by_store(),
            )
            .await;
            let mut diagnosis = poll.diagnose();
            diagnosis.orphaned_replicas = orphaned_ranges;
            diagnosis.hot_keys = hot_keys;
            diagnosis.last_backup_unix_secs = last_backup;
            diagnosis.last_restore_point_unix_secs = last_restore_point;
            diagnosis.add_long_held_locks(long_held_locks);
            self.recheck_transient_problems(&mut diagnosis, started_at, |_| true).await;
            diagnosis
        })
    }

    /// Diagnoses only which shards of `cluster` are available. Only the stores are polled, so the other findings in the
    /// result are meaningless.
    pub fn diagnose_shards<'a>(&'a self, cluster: &'a ClusterStatus) -> BoxFuture<'a, Diagnosis> {
        Box::pin(async move {
            let started_at = self.router.env().now();
            // Do not poll any store if this node has not registered with Prophet yet, because no store would respond to
            // it.
            let (routes, stores) = match cluster.local_store.is_none() {
                true => Default::default(),
                false => (cluster.routes.clone(), self.stores_to_poll(cluster.stores.clone())),
            };
            let stores = self.poll_stores(stores).await;
            let poll = HealthPoll {
                prophet_leader: ProphetLeaderStatus::WarmingUp,
                prophet_error: (!cluster.is_fresh_from_prophet).then(|| "no member responded".into()),
                settings: None,
                stores: stores.into_iter().map(|(info, response)| (info.id, (info, response))).collect(),
                prophet_members: Vec::new(),
                routes,
                unreachable_addresses: Vec::new(),
                addresses_with_new_data_dir: Vec::new(),
                disk_reports: BTreeMap::new(),
                slow_stores: Vec::new(),
            };
            let mut diagnosis = poll.diagnose();
            self.recheck_transient_problems(&mut diagnosis, started_at, |diagnosis| {
                !diagnosis.unavailable_shards().is_empty()
            })
            .await;
            diagnosis
        })
    }

    /// Polls the stores again while `diagnosis` shows problems that may be transient and `should_recheck` returns true.
    async fn recheck_transient_problems(
        &self,
        diagnosis: &mut Diagnosis,
        started_at: Instant,
        should_recheck: fn(&Diagnosis) -> bool,
    ) {
        for delay in UNHEALTHY_SHARD_RECHECK_DELAYS {
            let stores = diagnosis.stores_to_repoll();
            let is_late = self.router.env().now().since(started_at) + delay > PROPHET_RESPONSE_TIMEOUT;
            if stores.is_empty() || is_late || !should_recheck(diagnosis) {
                break;
            }
            self.router.env().sleep(delay).await;
            diagnosis.merge_repeated_poll(self.poll_stores(stores).await);
        }
    }

    /// Returns the request counts of each active store, or `None` for a store that does not respond.
    pub fn request_counts_by_store(&self) -> BoxFuture<'_, Vec<(StoreId, Option<ClientRequestCounters>)>> {
        Box::pin(async move {
            let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
            stores.retain(|info| !info.state.is_lost_or_removed());
            let responses = stores.into_iter().map(async |info| {
                let call = self.router.rpc().call(
                    Channel::Client,
                    &info.client_address,
                    Request::ClientRequestCounters,
                    self.peer_timeout(),
                );
                match call.await {
                    Ok(Response::Traffic(traffic)) if traffic.store == info.id => (info.id, Some(*traffic)),
                    _ => (info.id, None),
                }
            });
            join_all(responses).await
        })
    }

    /// Returns the top sources of load on each active store, or `None` for a store that does not respond.
    pub fn collect_top_load_reports(&self) -> BoxFuture<'_, Vec<(StoreInfo, Option<TopUsageReport>)>> {
        Box::pin(async move {
            let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
            stores.retain(|info| !info.state.is_lost_or_removed());
            let responses = stores.into_iter().map(async |info| {
                let rpc = self.router.rpc();
                let address = &info.client_address;
                match rpc.call(Channel::Client, address, Request::TopUsage, self.peer_timeout()).await {
                    Ok(Response::Top(store, top)) if store == info.id => (info, Some(*top)),
                    _ => (info, None),
                }
            });
            join_all(responses).await
        })
    }

    /// Returns the requests per second for each shard, summed over the nodes that respond.
    pub fn shard_loads(&self) -> BoxFuture<'_, BTreeMap<ShardId, f64>> {
        Box::pin(async move {
            let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
            stores.retain(|info| !info.state.is_lost_or_removed());
            let responses = stores.into_iter().map(async |info| {
                let rpc = self.router.rpc();
                let address = &info.client_address;
                match rpc.call(Channel::Client, address, Request::RequestCountsByShard, self.peer_timeout()).await {
                    Ok(Response::ShardLoad(store, load)) if store == info.id => Some(load),
                    _ => None,
                }
            });
            let mut rates = BTreeMap::new();
            for load in join_all(responses).await.into_iter().flatten() {
                let seconds = load.measurement_period.as_secs_f64().max(1.0);
                for (shard, requests) in load.requests_by_shard {
                    *rates.entry(shard).or_default() += requests as f64 / seconds;
                }
            }
            rates
        })
    }

    /// Fetches new telemetry records from up to `count` other stores, and merges them into `telemetry`. The stores are
    /// taken in id order, starting after this node's store. Returns each queried store, with whether it responded.
    pub fn fetch_peer_telemetry<'a>(
        &'a self,
        telemetry: &'a Telemetry,
        count: usize,
    ) -> BoxFuture<'a, Vec<(StoreInfo, bool)>> {
        Box::pin(async move {
            let responses = self.other_stores().into_iter().take(count).map(async |info| {
                let request = Request::Telemetry(telemetry.cursor());
                match self.router.rpc().call(Channel::Client, &info.client_address, request, self.peer_timeout()).await
                {
                    Ok(Response::Telemetry(page)) if page.store == info.id => {
                        telemetry.merge(self.router.env().now(), *page);
                        (info, true)
                    }
                    _ => (info, false),
                }
            });
            join_all(responses).await
        })
    }

    /// Returns the other active stores in id order, starting after this node's and wrapping around. Empty until this
    /// node has registered its store, because it may not query peers before then.
    fn other_stores(&self) -> Vec<StoreInfo> {
        let own = self.router.own_store_id();
        let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
        stores.retain(|info| !own.is_none() && info.id != own && !info.state.is_lost_or_removed());
        stores.sort_by_key(|info| info.id < own);
        stores
    }

    fn peer_timeout(&self) -> Duration {
        self.router.rpc().add_round_trip_margin(PEER_TIMEOUT)
    }

    /// Requests an optional part of the diagnosis from Prophet. Returns `None` if Prophet is unavailable or slow.
    async fn try_query_prophet(&self, has_prophet: bool, request: ProphetRequest) -> Option<ProphetReply> {
        if !has_prophet {
            return None;
        }
        within(self.router.env(), self.peer_timeout(), self.router.prophet().call(request)).await?.ok()
    }

    async fn slow_stores(&self, has_prophet: bool) -> Vec<SlowStore> {
        match self.try_query_prophet(has_prophet, ProphetRequest::ReportAndListSlowStores(None)).await {
            Some(ProphetReply::SlowStores(slow)) => slow,
            _ => Vec::new(),
        }
    }

    /// Collects the locks that have been held too long, from all nodes that respond in time.
    async fn fetch_long_held_locks(&self) -> Vec<LongHeldLock> {
        let responses = self.router.store_addresses().into_iter().map(async |address| {
            match self.router.rpc().call(Channel::Client, &address, Request::LongHeldLocks, self.peer_timeout()).await {
                Ok(Response::LongHeldLocks(locks)) => locks,
                _ => Vec::new(),
            }
        });
        join_all(responses).await.concat()
    }

    async fn fetch_hot_keys(&self, has_prophet: bool) -> Vec<HotKey> {
        match self.try_query_prophet(has_prophet, ProphetRequest::HotKeys).await {
            Some(ProphetReply::HotKeys(keys)) => keys,
            _ => Vec::new(),
        }
    }

    /// Fetches the time of the last backup or of the last restore point from Prophet, depending on `request`.
    async fn fetch_backup_time(&self, has_prophet: bool, request: ProphetRequest) -> Option<u64> {
        match self.try_query_prophet(has_prophet, request).await {
            Some(ProphetReply::LastBackup(time)) => time,
            _ => None,
        }
    }

    /// Fetches Prophet's view of the cluster for a health check.
    async fn fetch_health_view(&self) -> Result<ProphetHealthView, Error> {
        if self.router.own_store_id().is_none() {
            self.router.prophet().call(ProphetRequest::Settings).await?;
            return Err(prophet_unavailable("this node is not registered yet"));
        }
        match self.router.prophet().call(ProphetRequest::HealthView).await? {
            ProphetReply::HealthView(health_view) => Ok(*health_view),
            _ => Err(prophet_unavailable("its reply has an unexpected type")),
        }
    }

    /// Polls the nodes that Prophet listed, or those in the address book if Prophet did not respond.
    async fn poll_nodes(&self, health_view: Result<ProphetHealthView, Error>) -> HealthPoll {
        let prophet_error = health_view.as_ref().err().map(Error::to_string);
        let ExpectedClusterTopology {
            prophet_leader,
            settings,
            routes,
            stores,
            prophet_members,
            silent_prophet_members,
        } = match health_view {
            Ok(health_view) => ExpectedClusterTopology::from_prophet(health_view),
            Err(_) => {
                let address_book = self.router.address_book().clone();
                let silence =
                    self.router.last_prophet_contact().map(|last_contact| self.router.env().now().since(last_contact));
                ExpectedClusterTopology::from_address_book(address_book, self.router.routes_and_stores().0, silence)
            }
        };
        let stores = self.stores_to_poll(stores);
        let prophet_members = join_all(prophet_members.into_iter().filter(|member| member.voter).map(async |member| {
            let silence = silent_prophet_members.iter().find(|(id, _)| *id == member.id).map(|(_, silence)| *silence);
            let response = self.poll_member(&member, silence.is_some()).await;
            (member, response, silence)
        }));
        let verifier = ReplicaVerifier::new(self.router.clone());
        let disk_reports = verifier.disk_reports(DiskRequest::GetDiskReport);
        let slow = self.slow_stores(prophet_error.is_none());
        let (stores, prophet_members, disk_reports, slow_stores) =
            join4(self.poll_stores(stores), prophet_members, disk_reports, slow).await;
        let disk_reports =
            disk_reports.into_iter().filter_map(|(_, report)| report).map(|report| (report.store, report)).collect();
        let stores = stores.into_iter().map(|(info, response)| (info.id, (info, response))).collect();
        let failures = self.router.rpc().link_failures();
        let addresses_with_new_data_dir = LinkFailure::addresses_with_new_data_dir(&failures);
        let unreachable_addresses = failures.into_iter().map(|link| (link.address, link.reason)).collect();
        HealthPoll {
            prophet_leader,
            prophet_error,
            settings,
            stores,
            prophet_members,
            routes,
            unreachable_addresses,
            addresses_with_new_data_dir,
            disk_reports,
            slow_stores,
        }
    }

    /// Returns the `stores` that are neither removed nor lost, with this node's own address brought up to date.
    fn stores_to_poll(&self, mut stores: Vec<StoreInfo>) -> Vec<StoreInfo> {
        stores.retain(|store| !store.state.is_lost_or_removed());
        // Use this node's current address. If it restarted at a new one, Prophet still lists the old one until it
        // receives the node's next heartbeat.
        if let Some(own) = stores.iter_mut().find(|store| store.id == self.router.own_store_id()) {
            own.client_address = self.router.rpc().own_address().into();
        }
        stores
    }

    async fn poll_stores(&self, stores: Vec<StoreInfo>) -> Vec<(StoreInfo, PollResponse)> {
        // If a node responds without a health report, the response has no store id, so attribute it only to the last
        // entry of `stores` with that address. Several stores can share an address, because a node that restarts with
        // an empty data directory becomes a new store at the old address.
        let last: BTreeMap<String, StoreId> =
            stores.iter().map(|info| (info.client_address.clone(), info.id)).collect();
        let responses = stores.into_iter().map(async |info| {
            let call =
                self.router.call_while_responsive(&info.client_address, Request::HealthReport, self.peer_timeout());
            let response = match call.await {
                Ok(Response::HealthReport(health_report)) => PollResponse::Report(health_report),
                Ok(_) if last[&info.client_address] == info.id => PollResponse::NoReport,
                _ => PollResponse::NoResponse,
            };
            (info, response)
        });
        join_all(responses).await
    }

    /// Checks whether a Prophet member takes part in its group. A member that knows no leader is disconnected or has
    /// lost its data directory. `is_silent` is set if Prophet's leader gets no messages from it.
    async fn poll_member(&self, member: &MemberInfo, is_silent: bool) -> MemberPollStatus {
        let request = Request::Prophet(ProphetRequest::Settings);
        let store = self.router.own_store_id();
        let own = self.router.address_book().stores.get(&store).map(|store| store.node);
        match self.router.rpc().call(Channel::Prophet, &member.rpc_address, request, self.peer_timeout()).await {
            Ok(Response::Prophet(ProphetReply::Settings(_) | ProphetReply::NotLeader(Some(_)))) if !is_silent => {
                MemberPollStatus::Participating
            }
            Ok(_) => MemberPollStatus::Disconnected,
            // The member did not respond, but it runs on this node, so it cannot be down. Report it as disconnected: a
            // Prophet leader without a quorum does not respond even to its own node.
            Err(_) if own == Some(member.node) => MemberPollStatus::Disconnected,
            Err(_) => MemberPollStatus::NoResponse,
        }
    }
}

/// The nodes and shards that a health check expects to find.
struct ExpectedClusterTopology {
    prophet_leader: ProphetLeaderStatus,
    settings: Option<ClusterSettings>,
    routes: Vec<ShardRoute>,
    stores: Vec<StoreInfo>,
    prophet_members: Vec<MemberInfo>,
    /// The members from which Prophet's leader receives no messages, each with the time since the last one.
    silent_prophet_members: Vec<(ReplicaId, Duration)>,
}

impl ExpectedClusterTopology {
    fn from_prophet(health_view: ProphetHealthView) -> ExpectedClusterTopology {
        let ProphetHealthView {
            routes,
            stores,
            members,
            silent_members,
            settings,
            repairs_in_progress: repairs,
            first_unrepairable_shard: blocked,
        } = health_view;
        let prophet_leader =
            repairs.map_or(ProphetLeaderStatus::WarmingUp, |repairs| ProphetLeaderStatus::Active { repairs, blocked });
        ExpectedClusterTopology {
            prophet_leader,
            settings: Some(settings),
            routes,
            stores,
            prophet_members: members,
            silent_prophet_members: silent_members,
        }
    }

    /// Builds the expected topology from this node's address book, for when Prophet does not respond. `silence` is the
    /// time since Prophet's last response, if known.
    fn from_address_book(
        address_book: AddressBook,
        routes: Vec<ShardRoute>,
        silence: Option<Duration>,
    ) -> ExpectedClusterTopology {
        let AddressBook { settings, stores, members, .. } = address_book;
        let stores = stores.into_values().map(|store| StoreInfo { heartbeat_age_ms: None, ..store }).collect();
        ExpectedClusterTopology {
            prophet_leader: ProphetLeaderStatus::Unresponsive(silence),
            settings,
            routes,
            stores,
            prophet_members: members,
            silent_prophet_members: Vec::new(),
        }
    }
}
