//! Diagnoses the cluster: asks Prophet which nodes and shards there are, then asks each node for its state.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{BoxFuture, join, join_all, join4, join5};

use super::verify::Verifier;
use crate::{
    config::ClusterSettings,
    env::{Channel, Env, LinkFailure, within},
    health::{Answer, Diagnosis, Leader, MemberAnswer, RollCall},
    metrics::telemetry::Telemetry,
    router::{AddressBook, ClusterStatus, Router},
    types::{Instant, ReplicaId, ShardId, ShardRoute, StoreId},
    wire::{
        DiskRequest, HotKey, LongLock, MemberInfo, Oversight, ProphetReply, ProphetRequest, Request, Response,
        SlowStore, StoreInfo, Top, Traffic,
    },
};

/// The time for Prophet. It is enough for some silent members and the leader's answer.
const PROPHET_PATIENCE: Duration = Duration::from_millis(3500);
/// The time for another node.
const PEER_PATIENCE: Duration = Duration::from_secs(1);
/// The pauses before further looks at shards that seem to have trouble. A hand-over or a split is over by then.
const LOOK_AGAIN: [Duration; 3] = [Duration::from_millis(20), Duration::from_millis(80), Duration::from_millis(200)];

/// Checks the health of the cluster. Each check asks the nodes again, so there is no state between checks.
pub(crate) struct HealthChecker<E: Env> {
    router: Router<E>,
}

impl<E: Env> HealthChecker<E> {
    pub fn new(router: Router<E>) -> HealthChecker<E> {
        HealthChecker { router }
    }

    /// The cluster's health, and which nodes may stop.
    pub fn diagnose(&self) -> BoxFuture<'_, Diagnosis> {
        Box::pin(async move {
            let began = self.router.env().now();
            let overseen = within(self.router.env(), PROPHET_PATIENCE, self.oversee()).await;
            let overseen = overseen.unwrap_or_else(|| Err("no member answers in time".into()));
            let has_prophet = overseen.is_ok();
            let call = self.call_all(overseen);
            let verifier = Verifier::new(self.router.clone());
            let (call, long_locks, hot_keys, (last_backup, last_point), remnants) = join5(
                call,
                self.long_locks(),
                self.hot_keys(has_prophet),
                join(
                    self.time_of(has_prophet, ProphetRequest::LastBackup),
                    self.time_of(has_prophet, ProphetRequest::LastPoint),
                ),
                verifier.remnants(),
            )
            .await;
            let mut diagnosis = call.diagnose();
            diagnosis.remnants = remnants;
            diagnosis.hot_keys = hot_keys;
            diagnosis.last_backup = last_backup;
            diagnosis.last_point = last_point;
            diagnosis.add_long_locks(long_locks);
            self.look_again(&mut diagnosis, began, |_| true).await;
            diagnosis
        })
    }

    /// The part of a diagnosis that says which shards of `cluster` serve. Only the stores are asked for it, so its other
    /// findings mean nothing.
    pub fn diagnose_shards<'a>(&'a self, cluster: &'a ClusterStatus) -> BoxFuture<'a, Diagnosis> {
        Box::pin(async move {
            let began = self.router.env().now();
            // No store answers a node that is not registered.
            let (routes, stores) = match cluster.store.is_none() {
                true => Default::default(),
                false => (cluster.routes.clone(), self.stores_to_call(cluster.stores.clone())),
            };
            let stores = self.call_stores(stores).await;
            let call = RollCall {
                leader: Leader::Waits,
                prophet_cause: (!cluster.fresh).then(|| "no member answers".into()),
                settings: None,
                stores: stores.into_iter().map(|(info, answer)| (info.id, (info, answer))).collect(),
                members: Vec::new(),
                routes,
                unreachable: Vec::new(),
                new_folders: Vec::new(),
                disks: BTreeMap::new(),
                slow: Vec::new(),
            };
            let mut diagnosis = call.diagnose();
            self.look_again(&mut diagnosis, began, |diagnosis| !diagnosis.unserved_shards().is_empty()).await;
            diagnosis
        })
    }

    /// Asks the stores again while the `diagnosis` has trouble that may pass, and that `matters`.
    async fn look_again(&self, diagnosis: &mut Diagnosis, began: Instant, matters: fn(&Diagnosis) -> bool) {
        for pause in LOOK_AGAIN {
            let stores = diagnosis.to_ask_again();
            let is_late = self.router.env().now().since(began) + pause > PROPHET_PATIENCE;
            if stores.is_empty() || is_late || !matters(diagnosis) {
                break;
            }
            self.router.env().sleep(pause).await;
            diagnosis.look_again(self.call_stores(stores).await);
        }
    }

    /// The counts of requests of each store that is in use; `None` for one that does not answer.
    pub fn traffic(&self) -> BoxFuture<'_, Vec<(StoreId, Option<Traffic>)>> {
        Box::pin(async move {
            let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
            stores.retain(|info| !info.state.is_gone());
            let answers = stores.into_iter().map(async |info| {
                let call = self.router.rpc().call(
                    Channel::Client,
                    &info.client_address,
                    Request::Traffic,
                    self.peer_patience(),
                );
                match call.await {
                    Ok(Response::Traffic(traffic)) if traffic.store == info.id => (info.id, Some(*traffic)),
                    _ => (info.id, None),
                }
            });
            join_all(answers).await
        })
    }

    /// The origin of the load of each store that is in use, likewise.
    pub fn tops(&self) -> BoxFuture<'_, Vec<(StoreInfo, Option<Top>)>> {
        Box::pin(async move {
            let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
            stores.retain(|info| !info.state.is_gone());
            let answers = stores.into_iter().map(async |info| {
                let (rpc, address) = (self.router.rpc(), &info.client_address);
                match rpc.call(Channel::Client, address, Request::Top, self.peer_patience()).await {
                    Ok(Response::Top(store, top)) if store == info.id => (info, Some(*top)),
                    _ => (info, None),
                }
            });
            join_all(answers).await
        })
    }

    /// The requests in a second to each shard, over the nodes that answer.
    pub fn shard_loads(&self) -> BoxFuture<'_, BTreeMap<ShardId, f64>> {
        Box::pin(async move {
            let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
            stores.retain(|info| !info.state.is_gone());
            let answers = stores.into_iter().map(async |info| {
                let (rpc, address) = (self.router.rpc(), &info.client_address);
                match rpc.call(Channel::Client, address, Request::ShardLoad, self.peer_patience()).await {
                    Ok(Response::ShardLoad(store, load)) if store == info.id => Some(load),
                    _ => None,
                }
            });
            let mut rates = BTreeMap::new();
            for load in join_all(answers).await.into_iter().flatten() {
                let seconds = load.window.as_secs_f64().max(1.0);
                for (shard, requests) in load.requests {
                    *rates.entry(shard).or_default() += requests as f64 / seconds;
                }
            }
            rates
        })
    }

    /// Copies new records from the `count` stores that follow this node's own by their ids, and says of each store
    /// whether it has answered.
    pub fn copy_telemetry<'a>(
        &'a self,
        telemetry: &'a Telemetry,
        count: usize,
    ) -> BoxFuture<'a, Vec<(StoreInfo, bool)>> {
        Box::pin(async move {
            let answers = self.other_stores().into_iter().take(count).map(async |info| {
                let request = Request::Telemetry(telemetry.cursor());
                match self.router.rpc().call(Channel::Client, &info.client_address, request, self.peer_patience()).await
                {
                    Ok(Response::Telemetry(page)) if page.store == info.id => {
                        telemetry.merge(self.router.env().now(), *page);
                        (info, true)
                    }
                    _ => (info, false),
                }
            });
            join_all(answers).await
        })
    }

    /// The other stores in use, as a ring that begins behind this node's own. A node without a store may ask none.
    fn other_stores(&self) -> Vec<StoreInfo> {
        let own = self.router.store();
        let mut stores: Vec<StoreInfo> = self.router.address_book().stores.values().cloned().collect();
        stores.retain(|info| !own.is_none() && info.id != own && !info.state.is_gone());
        stores.sort_by_key(|info| info.id < own);
        stores
    }

    fn peer_patience(&self) -> Duration {
        self.router.rpc().patience(PEER_PATIENCE)
    }

    /// Asks Prophet for a part of the diagnosis that may stay out.
    async fn ask_for_part(&self, has_prophet: bool, request: ProphetRequest) -> Option<ProphetReply> {
        if !has_prophet {
            return None;
        }
        within(self.router.env(), self.peer_patience(), self.router.prophet().ask(request)).await?.ok()
    }

    async fn slow_stores(&self, has_prophet: bool) -> Vec<SlowStore> {
        match self.ask_for_part(has_prophet, ProphetRequest::SlowStores(None)).await {
            Some(ProphetReply::SlowStores(slow)) => slow,
            _ => Vec::new(),
        }
    }

    /// The locks that last too long, from all nodes that answer in time.
    async fn long_locks(&self) -> Vec<LongLock> {
        let answers = self.router.store_addresses().into_iter().map(async |address| {
            match self.router.rpc().call(Channel::Client, &address, Request::LongLocks, self.peer_patience()).await {
                Ok(Response::LongLocks(locks)) => locks,
                _ => Vec::new(),
            }
        });
        join_all(answers).await.concat()
    }

    async fn hot_keys(&self, has_prophet: bool) -> Vec<HotKey> {
        match self.ask_for_part(has_prophet, ProphetRequest::HotKeys).await {
            Some(ProphetReply::HotKeys(keys)) => keys,
            _ => Vec::new(),
        }
    }

    /// The time of the last backup, or of its last point.
    async fn time_of(&self, has_prophet: bool, request: ProphetRequest) -> Option<u64> {
        match self.ask_for_part(has_prophet, request).await {
            Some(ProphetReply::LastBackup(time)) => time,
            _ => None,
        }
    }

    /// Prophet's part.
    async fn oversee(&self) -> Result<Oversight, String> {
        if self.router.store().is_none() {
            self.router.prophet().ask(ProphetRequest::Settings).await?;
            return Err("this node is not registered yet".into());
        }
        match self.router.prophet().ask(ProphetRequest::Oversight).await? {
            ProphetReply::Oversight(oversight) => Ok(*oversight),
            _ => Err("its reply has an unexpected type".into()),
        }
    }

    /// Calls the nodes that Prophet has named, or those that this node remembers.
    async fn call_all(&self, oversight: Result<Oversight, String>) -> RollCall {
        let prophet_cause = oversight.as_ref().err().cloned();
        let Roster { leader, settings, routes, stores, members, silent } = match oversight {
            Ok(oversight) => Roster::from_prophet(oversight),
            Err(_) => {
                let known = self.router.address_book().clone();
                let silence = self.router.prophet_heard().map(|heard| self.router.env().now().since(heard));
                Roster::remembered(known, self.router.known().0, silence)
            }
        };
        let stores = self.stores_to_call(stores);
        let members = join_all(members.into_iter().filter(|member| member.voter).map(async |member| {
            let silence = silent.iter().find(|(id, _)| *id == member.id).map(|(_, silence)| *silence);
            let answer = self.call_member(&member, silence.is_some()).await;
            (member, answer, silence)
        }));
        let verifier = Verifier::new(self.router.clone());
        let (disks, slow) = (verifier.reports(DiskRequest::Report), self.slow_stores(prophet_cause.is_none()));
        let (stores, members, disks, slow) = join4(self.call_stores(stores), members, disks, slow).await;
        let disks = disks.into_iter().filter_map(|(_, report)| report).map(|report| (report.store, report)).collect();
        let stores = stores.into_iter().map(|(info, answer)| (info.id, (info, answer))).collect();
        let failures = self.router.rpc().failures();
        let new_folders = LinkFailure::new_folders(&failures);
        let unreachable = failures.into_iter().map(|link| (link.address, link.why)).collect();
        RollCall { leader, prophet_cause, settings, stores, members, routes, unreachable, new_folders, disks, slow }
    }

    /// Those of `stores` that are in use.
    fn stores_to_call(&self, mut stores: Vec<StoreInfo>) -> Vec<StoreInfo> {
        stores.retain(|store| !store.state.is_gone());
        // A node that has moved is listed at its old address until Prophet has its heartbeat.
        if let Some(own) = stores.iter_mut().find(|store| store.id == self.router.store()) {
            own.client_address = self.router.rpc().own_address().into();
        }
        stores
    }

    async fn call_stores(&self, stores: Vec<StoreInfo>) -> Vec<(StoreInfo, Answer)> {
        // A node that came back with an empty folder is a new store at the old address.
        let last: BTreeMap<String, StoreId> =
            stores.iter().map(|info| (info.client_address.clone(), info.id)).collect();
        let answers = stores.into_iter().map(async |info| {
            let call = self.router.call_while_responsive(&info.client_address, Request::Checkup, self.peer_patience());
            let answer = match call.await {
                Ok(Response::Checkup(checkup)) => Answer::Checkup(checkup),
                Ok(_) if last[&info.client_address] == info.id => Answer::Present,
                _ => Answer::Missing,
            };
            (info, answer)
        });
        join_all(answers).await
    }

    /// A member that knows no leader has lost touch, or its data folder.
    async fn call_member(&self, member: &MemberInfo, is_missed: bool) -> MemberAnswer {
        let (request, store) = (Request::Prophet(ProphetRequest::Settings), self.router.store());
        let own = self.router.address_book().stores.get(&store).map(|store| store.node);
        match self.router.rpc().call(Channel::Prophet, &member.rpc_address, request, self.peer_patience()).await {
            Ok(Response::Prophet(ProphetReply::Settings(_) | ProphetReply::NotLeader(Some(_)))) if !is_missed => {
                MemberAnswer::TakesPart
            }
            Ok(_) => MemberAnswer::Apart,
            // A leader without a majority holds its answer back, also from its own node.
            Err(_) if own == Some(member.node) => MemberAnswer::Apart,
            Err(_) => MemberAnswer::Missing,
        }
    }
}

/// The nodes and shards that a check expects to find.
struct Roster {
    leader: Leader,
    settings: Option<ClusterSettings>,
    routes: Vec<ShardRoute>,
    stores: Vec<StoreInfo>,
    members: Vec<MemberInfo>,
    /// The members that Prophet's leader does not hear, each with the length of its silence.
    silent: Vec<(ReplicaId, Duration)>,
}

impl Roster {
    fn from_prophet(oversight: Oversight) -> Roster {
        let Oversight { routes, stores, members, silent_members, settings, repairs, blocked } = oversight;
        let leader = repairs.map_or(Leader::Waits, |repairs| Leader::Acts { repairs, blocked });
        Roster { leader, settings: Some(settings), routes, stores, members, silent: silent_members }
    }

    /// The roster from this node's own knowledge, when Prophet has not answered for `silence`.
    fn remembered(known: AddressBook, routes: Vec<ShardRoute>, silence: Option<Duration>) -> Roster {
        let AddressBook { settings, stores, members, .. } = known;
        let stores = stores.into_values().map(|store| StoreInfo { heard_ms_ago: None, ..store }).collect();
        Roster { leader: Leader::Silent(silence), settings, routes, stores, members, silent: Vec::new() }
    }
}
