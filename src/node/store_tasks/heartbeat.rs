//! The store's calls to Prophet: registration, and then heartbeats, whose responses carry scheduling commands.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use matrixkv_base::{
    buggify::buggify,
    config::ClusterSettings,
    log,
    types::{ClusterId, ClusterVersion, NodeComponent, ShardId, StoreId, TraceEvent},
    wire::{
        EtcdPortStatus, MembershipQuery, ProphetReply, ProphetRequest, ShardHeartbeat, StoreActivityReport,
        StoreHeartbeat, StoreInfo,
    },
};
use matrixkv_core::store::{self, StoreStats};
use matrixkv_env::{Channel, DiskSpaceStats};
use tokio::sync::mpsc;

use super::{addresses, users::ClusterPolicySyncer};
use crate::{
    NodeError,
    context::Context,
    data::{ballast, data_dir::SharedDataDir},
    driver::mailbox::StoreMailbox,
    join::{address_change, peer_list, prophet::ensure_same_cluster},
    router::AddressBook,
};

/// The delay between two attempts to register.
const REGISTER_RETRY_DELAY: Duration = Duration::from_millis(300);
/// The time after which a node that is still unregistered logs the reason. The warning repeats every
/// [`UNREGISTERED_WARNING_INTERVAL`].
const UNREGISTERED_WARN_AFTER: Duration = Duration::from_secs(10);
const UNREGISTERED_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which free disk space is measured.
const DISK_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the address book is persisted if it has changed.
const ADDRESS_BOOK_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// A query from the store to Prophet, other than a heartbeat.
#[derive(Debug)]
pub(super) enum ProphetQuery {
    Membership(Vec<MembershipQuery>),
    SplitIds { shard: ShardId, replicas: u32 },
    ActivityReport(Box<StoreActivityReport>),
}

/// The store's client for Prophet: registers the store, and sends its heartbeats and queries.
#[derive(Clone)]
pub(crate) struct HeartbeatClient {
    pub context: Arc<Context>,
    pub store_mailbox: StoreMailbox,
    pub data_dir: SharedDataDir,
    pub policy_sync: Arc<ClusterPolicySyncer>,
}

impl HeartbeatClient {
    /// Returns this store's cluster id and store id, first registering with Prophet if it has none. The data directory
    /// keeps both ids permanently.
    pub async fn register(&self) -> Result<(ClusterId, StoreId), NodeError> {
        let known = self.context.identity.get();
        if !known.store.is_none() {
            return Ok((known.cluster, known.store));
        }
        let mut warn_at = self.context.env.now() + UNREGISTERED_WARN_AFTER;
        loop {
            let request =
                ProphetRequest::Register(Box::new(self.initial_store_info(StoreId::NONE, ClusterVersion::FIRST)));
            let response = self.context.router.prophet().call(request).await;
            // Do not overwrite the reason that a Prophet node without a cluster already reports. That one is more
            // precise: the node is waiting to bootstrap or join a cluster.
            let has_other_reason =
                self.context.config.prophet.prophet_node && self.context.identity.get().cluster.is_none();
            if let (Err(reason), false) = (&response, has_other_reason) {
                let hint = peer_list::not_a_member_hint(&self.context.config).unwrap_or_default();
                self.context
                    .status()
                    .set_why_not_joined(&format!("it cannot register with Prophet yet: {reason}{hint}"));
            }
            match response {
                Ok(ProphetReply::Registered { cluster, store, version }) => {
                    // This node learns the cluster version only from this response. If the version is too old for this
                    // build, the node exits with its store already registered, so the error message explains how to
                    // remove the store.
                    version.ensure_supported().map_err(|old| {
                        let id = store.0;
                        NodeError::StartupFailed(format!(
                            "{old}. Start this node with the others, or run `matrixkv ctl remove-store {id}`"
                        ))
                    })?;
                    ensure_same_cluster(self.data_dir.lock().await.node_record.cluster, cluster)?;
                    // Set the cluster id before fetching anything, because Prophet responds only to nodes of its own
                    // cluster. This does not expose the node to clients: it admits none until it has fetched the users.
                    self.context.identity.set_cluster(cluster);
                    // Persist the cluster version before the users and the store id. The node serves clients as soon as
                    // it knows the users, and skips registration after a restart once it has a store id. In both cases
                    // it must already know the version.
                    self.raise_known_cluster_version(version).await?;
                    // If fetching the users or the addresses fails, register again. Prophet may have lost its quorum
                    // meanwhile, and be rebuilt from a surviving member that never received this registration.
                    if self.policy_sync.refresh().await?
                        && addresses::fetch_and_save_store_addresses(&self.context).await?
                    {
                        self.save_registration(cluster, store, version).await?;
                        return Ok((cluster, store));
                    }
                }
                Ok(ProphetReply::Refused(reason)) => return Err(NodeError::rejected_by_prophet(None, &reason)),
                Ok(ProphetReply::RefusedWithCause(cause, reason)) => {
                    return Err(NodeError::rejected_by_prophet(Some(cause), &reason));
                }
                Ok(other) => log::warn!(?other, "Prophet sent a reply of an unexpected type"),
                Err(reason) if self.context.env.now() >= warn_at => {
                    let hint = peer_list::not_a_member_hint(&self.context.config).unwrap_or_default();
                    log::warn!(
                        reason = reason.to_string(),
                        "this node cannot register with Prophet yet, and keeps trying{hint}"
                    );
                    warn_at = self.context.env.now() + UNREGISTERED_WARNING_INTERVAL;
                }
                Err(reason) => log::debug!(reason = reason.to_string(), "not registered yet"),
            }
            let pause = self.context.env.rng().jitter(REGISTER_RETRY_DELAY);
            self.context.env.sleep(pause).await;
        }
    }

    async fn save_registration(
        &self,
        cluster: ClusterId,
        store: StoreId,
        version: ClusterVersion,
    ) -> Result<(), NodeError> {
        // First persist the allow-list (the addresses that this node may dial), which it may have inherited from the
        // Prophet member that admitted it. A store does not register again after a restart, so it could not inherit the
        // list a second time.
        address_change::save_allow_list(&self.context).await?;
        self.context.update_old_build_lockout();
        let mut data_dir = self.data_dir.lock().await;
        (data_dir.node_record.cluster, data_dir.node_record.store) = (cluster, store);
        data_dir.node_record.version = data_dir.node_record.version.max(version);
        data_dir.save(&self.context.env).await?;
        self.context.identity.set_store(store);
        self.context.router.record_prophet_contact();
        log::info!(%cluster, %store, "registered");
        Ok(())
    }

    /// Returns the [`StoreInfo`] of this store before it has any statistics.
    pub fn initial_store_info(&self, store: StoreId, data_dir_version: ClusterVersion) -> StoreInfo {
        let heartbeat_interval = self.context.config.replication.store_heartbeat_duration;
        self.store_info(store, data_dir_version, &StoreStats { heartbeat_interval, ..StoreStats::default() })
    }

    fn store_info(&self, store: StoreId, data_dir_version: ClusterVersion, stats: &StoreStats) -> StoreInfo {
        let identity = self.context.identity.get();
        let mut info = StoreInfo {
            id: store,
            node: identity.node,
            incarnation: identity.incarnation,
            name: self.context.config.prophet.name.clone(),
            raft_address: self.context.config.addr_advertise_raft.clone(),
            client_address: self.context.config.addr_advertise_client.clone(),
            supported_cluster_version: self.context.newest_supported_version,
            data_dir_version,
            labels: self.context.config.labels.clone(),
            // Report a capacity of zero until the disk has been measured, even if a capacity is configured. A nonzero
            // capacity with no available bytes would look like a full disk.
            disk_capacity_bytes: if stats.disk_capacity_bytes == 0 {
                0
            } else {
                self.context.config.capacity.unwrap_or(stats.disk_capacity_bytes)
            },
            available_disk_bytes: stats.available_disk_bytes,
            shard_count: stats.shard_count,
            leader_count: stats.leader_count,
            heartbeat_interval_ms: stats.heartbeat_interval.as_millis() as u64,
            ..StoreInfo::default()
        };
        self.context.status().set_disk_full(info.disk_capacity_bytes > 0 && info.available_disk_bytes == 0);
        // Apply `hold-upgrade` only once the store has registered. That setting makes a node report the cluster's
        // current version instead of its real build. A new data directory knows no cluster version yet, so it would
        // report the very first version, which Prophet rejects.
        if !store.is_none() {
            let version = self.context.address_book().version;
            self.context.status().upgrade_hold.apply_to_store_heartbeat(&mut info, version);
            for protocol in self.context.protocols {
                protocol.annotate_store_info(&self.context.config, &mut info);
            }
            info.first_id_after_restore = self.context.address_book().first_id_after_last_restore();
        }
        info
    }

    /// Sends the store's heartbeats and applies the responses. Fails if Prophet rejects this store.
    pub async fn send_store_heartbeats(self, mut stats_inbox: mpsc::Receiver<StoreStats>) -> Result<(), NodeError> {
        let mut is_reachable = true;
        let mut warned = BTreeSet::new();
        while let Some(stats) = stats_inbox.recv().await {
            self.report_pending_calls();
            let data_dir_version = self.data_dir.lock().await.node_record.version;
            let info = self.store_info(self.context.identity.get().store, data_dir_version, &stats);
            let StoreStats {
                quarantined_replicas: quarantined,
                leaderless_replicas,
                orphaned_ranges,
                recovering_shards_without_data: missing_shards,
                ..
            } = stats;
            let heartbeat = StoreHeartbeat { info, quarantined, leaderless_replicas, missing_shards };
            buggify!(Prophet, "store-heartbeat-late");
            let response =
                self.context.router.prophet().call(ProphetRequest::store_heartbeat(heartbeat, orphaned_ranges)).await;
            self.report_pending_calls();
            if response.is_ok() != is_reachable {
                is_reachable = response.is_ok();
                match &response {
                    Ok(_) => log::info!("Prophet answers again"),
                    Err(reason) => {
                        log::warn!(
                            reason = reason.to_string(),
                            "Prophet does not answer: data are served, and nothing is repaired or moved"
                        )
                    }
                }
            }
            if let Ok(ProphetReply::StoreHeartbeatWithServedOrphans(_, served)) = &response {
                self.store_mailbox.send(store::Input::OrphanedKeysServedElsewhere(served.clone()));
            }
            match response {
                Ok(
                    ProphetReply::StoreHeartbeat(mut reply)
                    | ProphetReply::StoreHeartbeatWithServedOrphans(mut reply, _),
                ) => {
                    self.context.router.record_prophet_contact();
                    self.policy_sync.overwrite_with_confirmed_settings(&mut reply).await?;
                    self.warn_overridden_settings(&reply.settings, &mut warned);
                    self.context.address_book().apply_heartbeat_response(&reply);
                    self.context.update_old_build_lockout();
                    buggify!(Upgrades, "cluster-version-late");
                    self.raise_known_cluster_version(reply.version).await?;
                    self.context.router.record_peer_liveness(&reply.stores);
                    if reply.stores.iter().any(|store| matches!(store.etcd_port, EtcdPortStatus::ServedAt(_))) {
                        self.context.status().record_etcd_api_discovered();
                    }
                    self.context.status().upgrade_hold.on_heartbeat_response(&reply.stores);
                    self.raise_data_dir_version(reply.target_data_dir_version).await?;
                    self.store_mailbox.send(store::Input::StoreHeartbeatResponse(reply));
                }
                Ok(ProphetReply::Refused(reason)) => return Err(NodeError::rejected_by_prophet(None, &reason)),
                Ok(ProphetReply::RefusedWithCause(cause, reason)) => {
                    return Err(NodeError::rejected_by_prophet(Some(cause), &reason));
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Raises the known cluster version to `version`. It is never lowered, since a new Prophet leader may not know the
    /// latest one yet. A new version is persisted immediately, so that a restarted node serves the same requests before
    /// Prophet responds.
    async fn raise_known_cluster_version(&self, version: ClusterVersion) -> Result<(), NodeError> {
        let has_risen = {
            let mut address_book = self.context.address_book();
            let has_risen = address_book.version < version;
            address_book.version = address_book.version.max(version);
            has_risen
        };
        if has_risen {
            self.context.save_address_book().await?;
        }
        Ok(())
    }

    /// Raises the data directory's cluster version to `version`, and persists it. The next heartbeat reports it to
    /// Prophet.
    async fn raise_data_dir_version(&self, version: ClusterVersion) -> Result<(), NodeError> {
        let mut data_dir = self.data_dir.lock().await;
        if data_dir.node_record.version < version {
            data_dir.node_record.version = version;
            data_dir.save(&self.context.env).await?;
            log::info!("all nodes know {version}: no older build opens this data folder from now on");
        }
        Ok(())
    }

    /// Logs one warning for each setting in this node's configuration that the cluster's settings override.
    fn warn_overridden_settings(&self, settings: &ClusterSettings, warned: &mut BTreeSet<&'static str>) {
        for warning in self.context.config.overruled_settings(settings) {
            if warned.insert(warning.key) {
                log::warn!("{warning}");
            }
        }
    }

    /// Reports the number of pending outgoing and incoming calls to the simulator, which treats a count that never
    /// drops to zero as a leak. Called on shard heartbeats as well as store heartbeats, because some call may happen to
    /// be in flight at every store heartbeat.
    fn report_pending_calls(&self) {
        if !self.context.env.is_simulated() {
            return;
        }
        let counts = [
            ("calls to stores", self.context.router.rpc().pending_call_count(Channel::Client)),
            ("calls to Prophet", self.context.router.rpc().pending_call_count(Channel::Prophet)),
            ("calls to members of Prophet", self.context.router.rpc().pending_call_count(Channel::Member)),
            ("calls of other nodes", self.store_mailbox.pending_count()),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0).map(|(what, count)| (what, count as u64));
        self.context
            .env
            .observe(&TraceEvent::PendingWorkCounts { component: NodeComponent::Rpcs, counts: counts.collect() });
    }

    /// Sends the heartbeats of the shards that this store leads.
    pub async fn send_shard_heartbeats(
        self,
        mut heartbeats: mpsc::Receiver<Vec<ShardHeartbeat>>,
    ) -> Result<(), NodeError> {
        while let Some(heartbeats) = heartbeats.recv().await {
            let store = self.context.identity.get().store;
            let request = ProphetRequest::ShardHeartbeats { store, heartbeats };
            buggify!(Prophet, "shard-heartbeat-late");
            if let Ok(ProphetReply::Shards { orders, report_all }) = self.context.router.prophet().call(request).await {
                if report_all {
                    self.store_mailbox.send(store::Input::ReportAllShards);
                }
                let orders = addresses::save_new_replica_addresses(&self.context, orders).await?;
                buggify!(Membership, "shard-orders-late");
                self.store_mailbox.send(store::Input::OperatorCommands(orders));
            }
            self.report_pending_calls();
        }
        Ok(())
    }

    /// Sends the store's queries to Prophet, and passes the responses back. The store retries a query that gets no
    /// response.
    pub(super) async fn send_queries(self, mut queries: mpsc::Receiver<ProphetQuery>) {
        while let Some(query) = queries.recv().await {
            match query {
                ProphetQuery::Membership(queries) => {
                    let response =
                        self.context.router.prophet().call(ProphetRequest::CheckShardMembership(queries)).await;
                    let Ok(ProphetReply::RemovedReplicas(removals)) = response else { continue };
                    for removal in removals {
                        buggify!(Membership, "replica-removal-late");
                        self.store_mailbox.send(store::Input::RemovedByProphet(removal));
                    }
                }
                ProphetQuery::ActivityReport(activity) => {
                    let response =
                        self.context.router.prophet().call(ProphetRequest::ReportStoreActivity(activity)).await;
                    let Ok(ProphetReply::SplitsAndMerges(commands)) = response else { continue };
                    buggify!(SplitsAndMerges, "boundary-orders-late");
                    self.store_mailbox.send(store::Input::SplitAndMergeCommands(commands));
                }
                ProphetQuery::SplitIds { shard, replicas } => {
                    let response =
                        self.context.router.prophet().call(ProphetRequest::AllocateSplitIds { shard, replicas }).await;
                    let ids = match response {
                        Ok(ProphetReply::SplitIds { shard, replicas }) => Some((shard, replicas)),
                        _ => None,
                    };
                    buggify!(SplitsAndMerges, "split-ids-late");
                    self.store_mailbox.send(store::Input::SplitIdsResponse { shard, ids });
                }
            }
        }
    }

    /// Periodically reports the free disk space to the store, because other programs may write or delete files. Also
    /// maintains the ballast file, which reserves space for the next start.
    pub async fn watch_disk_space(self) -> Result<(), NodeError> {
        loop {
            let disk = self.context.env.shared_disk();
            let data_dir = self.context.config.dir_data.clone();
            let reserve = self.context.config.limits.disk_reserve;
            let measure = move || ballast::ensure_exists(&*disk, &data_dir, reserve).map(|()| disk.space(&data_dir));
            let space = self.context.env.offload(measure).await.map_err(|error| NodeError::Disk(error.to_string()))?;
            if let Ok(DiskSpaceStats { capacity_bytes: capacity, available_bytes: available }) = space {
                self.store_mailbox.send(store::Input::DiskSpace { capacity, available });
            }
            self.context.env.sleep(DISK_SPACE_CHECK_INTERVAL).await;
            buggify!(DiskSpace, "disk-space-check-late");
        }
    }

    fn trace_fencing_state_saved(&self, written: &AddressBook) {
        if self.context.env.is_simulated() {
            self.context.env.observe(&TraceEvent::FencingStatePersisted {
                own: self.context.identity.get().incarnation,
                admitted: written.versions.peer_data_dir_versions.values().map(|version| version.incarnation).collect(),
                gone: written
                    .stores
                    .values()
                    .filter(|store| store.state.is_lost_or_removed())
                    .map(|store| store.id)
                    .collect(),
            });
        }
    }

    /// Periodically persists the address book, the fencing state and the data directory's fingerprint if they have
    /// changed.
    pub async fn persist_node_state_periodically(self) -> Result<(), NodeError> {
        let mut fingerprint = address_change::DataDirFingerprint::new(&self.context)?;
        loop {
            let routes = self.context.router.routes_and_stores().0;
            self.context.address_book().routes = routes;
            self.context.router.confirm_stores_sharing_a_shard();
            self.context.save_fencing_state().await?;
            let written = self.context.saved_address_book.address_book().clone();
            self.trace_fencing_state_saved(&written);
            fingerprint.save(&self.context).await?;
            self.context.env.sleep(ADDRESS_BOOK_SAVE_INTERVAL).await;
            buggify!(Fencing, "address-book-save-late");
        }
    }
}
