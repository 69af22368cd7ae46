//! The store's calls to Prophet: registration, then heartbeats, whose answers carry orders.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::sync::mpsc;

use super::{
    NodeError, addresses, ballast,
    folder::{STORE_FILE, save_address_book},
    moves,
    parts::Parts,
    peer_list,
    prophet::check_cluster,
    users,
};
use crate::{
    config::ClusterSettings,
    env::{Channel, Disk, Env, Space},
    etcd, log,
    planted::{Bug, planted},
    router::AddressBook,
    store::{self, StoreStats},
    types::{ClusterId, ClusterVersion, Fact, Part, ShardId, StoreId},
    wire::{
        Activity, MembershipAsk, ProphetReply, ProphetRequest, ShardHeartbeat, StoreHeartbeat, StoreInfo, StoreState,
    },
};

/// The pause before another try to register.
const REGISTER_PAUSE: Duration = Duration::from_millis(300);
/// A node that is not registered after this time logs the reason, and again after each pause.
const UNREGISTERED_MAX: Duration = Duration::from_secs(10);
const WARNING_PAUSE: Duration = Duration::from_secs(60);
/// The interval at which free disk space is measured.
const DISK_SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the address book is written if it has changed.
const HOUSEKEEPING: Duration = Duration::from_secs(5);

/// A question of the store to Prophet.
#[derive(Debug)]
pub(super) enum Ask {
    Membership(Vec<MembershipAsk>),
    SplitIds { shard: ShardId, replicas: u32 },
    Borders(Box<Activity>),
}

/// Connects a store to Prophet.
#[derive(Clone)]
pub(super) struct HeartbeatClient<E: Env> {
    pub parts: Arc<Parts<E>>,
}

impl<E: Env> HeartbeatClient<E> {
    /// Gets this store's cluster and id from Prophet. The folder keeps them for ever.
    pub async fn register(&self) -> Result<(ClusterId, StoreId), NodeError> {
        let known = self.parts.identity.get();
        if !known.store.is_none() {
            return Ok((known.cluster, known.store));
        }
        let first =
            StoreStats { heartbeat: self.parts.config.replication.store_heartbeat_duration, ..StoreStats::default() };
        let mut warn_at = self.parts.env.now() + UNREGISTERED_MAX;
        loop {
            let request = ProphetRequest::Register(self.info(StoreId::NONE, ClusterVersion::FIRST, &first));
            let answer = self.parts.prophet.ask(request).await;
            // Before that a member of Prophet has a better reason: it waits to found or to join.
            let has_other_reason =
                self.parts.config.prophet.prophet_node && self.parts.identity.get().cluster.is_none();
            if let (Err(why), false) = (&answer, has_other_reason) {
                let role = peer_list::why_no_member(&self.parts.config).unwrap_or_default();
                self.parts.status.explain_wait(&format!("it cannot register with Prophet yet: {why}{role}"));
            }
            match answer {
                Ok(ProphetReply::Registered { cluster, store, version }) => {
                    check_cluster(self.parts.folder.lock().await.record.cluster, cluster)?;
                    // Prophet answers only members of the cluster. The node lets no client in until it knows the users.
                    self.parts.identity.set_cluster(cluster);
                    // The users let clients in, and the store's id lets a restart skip this. Both need the version.
                    self.save_version(version).await?;
                    // Without users it registers again, since a member that goes on alone may lack the registration.
                    if users::learn(&self.parts, version).await? && addresses::save_all(&self.parts).await? {
                        self.registered(cluster, store, version).await?;
                        return Ok((cluster, store));
                    }
                }
                Ok(ProphetReply::Refused(why)) => return Err(NodeError::refused(&why)),
                Ok(other) => log::warn!(?other, "Prophet sent a reply of an unexpected type"),
                Err(why) if self.parts.env.now() >= warn_at => {
                    let role = peer_list::why_no_member(&self.parts.config).unwrap_or_default();
                    log::warn!(why, "this node cannot register with Prophet yet, and keeps trying{role}");
                    warn_at = self.parts.env.now() + WARNING_PAUSE;
                }
                Err(why) => log::debug!(why, "not registered yet"),
            }
            let pause = self.parts.env.rng().jitter(REGISTER_PAUSE);
            self.parts.env.sleep(pause).await;
        }
    }

    async fn registered(&self, cluster: ClusterId, store: StoreId, version: ClusterVersion) -> Result<(), NodeError> {
        // A store does not register again after a restart, so it would not inherit the allow-list again.
        moves::save(&self.parts).await?;
        let mut folder = self.parts.folder.lock().await;
        (folder.record.cluster, folder.record.store) = (cluster, store);
        folder.record.version = folder.record.version.max(version);
        folder.save(&self.parts.env).await?;
        self.parts.identity.set_store(store);
        self.learn_version(version).await?;
        self.parts.router.hear_prophet();
        log::info!(%cluster, %store, "registered");
        Ok(())
    }

    fn info(&self, store: StoreId, folder: ClusterVersion, stats: &StoreStats) -> StoreInfo {
        let identity = self.parts.identity.get();
        let mut info = StoreInfo {
            id: store,
            node: identity.node,
            incarnation: identity.incarnation,
            name: self.parts.config.prophet.name.clone(),
            raft_address: self.parts.config.addr_advertise_raft.clone(),
            client_address: self.parts.config.addr_advertise_client.clone(),
            build: self.parts.build,
            folder,
            labels: self.parts.config.labels.clone(),
            // Zero until the disk was measured.
            capacity: if stats.capacity == 0 { 0 } else { self.parts.config.capacity.unwrap_or(stats.capacity) },
            available: stats.available,
            shard_count: stats.shard_count,
            leader_count: stats.leader_count,
            heartbeat_ms: stats.heartbeat.as_millis() as u64,
            state: StoreState::default(),
            heard_ms_ago: None,
        };
        self.parts.status.set_disk_full(info.capacity > 0 && info.available == 0);
        // A new folder has no version to hold, and Prophet would refuse the first one.
        if !store.is_none() {
            let version = self.parts.address_book.lock().expect("no holder panics").version;
            self.parts.status.upgrade.mark(&mut info, version);
            if version >= ClusterVersion::ETCD_MEMBERS {
                info.labels.extend(etcd::labels(&self.parts.config));
            }
        }
        info
    }

    /// Sends the store's heartbeats. Ends when Prophet refuses this store.
    pub async fn send_store_heartbeats(self, mut stats_sender: mpsc::Receiver<StoreStats>) -> Result<(), NodeError> {
        let mut is_answered = true;
        let mut warned = BTreeSet::new();
        while let Some(stats) = stats_sender.recv().await {
            self.report_calls();
            let folder = self.parts.folder.lock().await.record.version;
            let info = self.info(self.parts.identity.get().store, folder, &stats);
            let StoreStats { quarantined, leaderless, without, .. } = stats;
            let heartbeat = StoreHeartbeat { info, quarantined, leaderless, without };
            let answer = self.parts.prophet.ask(ProphetRequest::StoreHeartbeat(Box::new(heartbeat))).await;
            self.report_calls();
            if answer.is_ok() != is_answered {
                is_answered = answer.is_ok();
                match &answer {
                    Ok(_) => log::info!("Prophet answers again"),
                    Err(why) => {
                        log::warn!(why, "Prophet does not answer: data are served, and nothing is repaired or moved")
                    }
                }
            }
            match answer {
                Ok(ProphetReply::Store(mut orders)) => {
                    self.parts.router.hear_prophet();
                    users::confirm_settings(&self.parts, &mut orders).await?;
                    self.warn_of_settings(&orders.settings, &mut warned);
                    self.parts.address_book.lock().expect("no holder panics").follow(&orders);
                    self.learn_version(orders.version).await?;
                    self.parts.router.hear_of_stores(&orders.stores);
                    self.parts.status.upgrade.hear(&orders.stores);
                    self.raise_folder(orders.folder).await?;
                    self.parts.inboxes.to_store(store::Input::StoreOrders(orders));
                }
                Ok(ProphetReply::Refused(why)) => return Err(NodeError::refused(&why)),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// The cluster has this version. A new leader of Prophet may not have heard of the newest one yet. It is written
    /// down at once, so that a restarted node serves the same requests before Prophet answers.
    async fn save_version(&self, version: ClusterVersion) -> Result<(), NodeError> {
        let known = {
            let mut address_book = self.parts.address_book.lock().expect("no holder panics");
            let has_risen = address_book.version < version;
            address_book.version = address_book.version.max(version);
            has_risen.then(|| address_book.essence())
        };
        if let Some(known) = known {
            save_address_book(&self.parts.env, &self.parts.engine, &known).await?;
        }
        Ok(())
    }

    /// As [`Self::save_version`], and raises the format of the data to go with it.
    async fn learn_version(&self, version: ClusterVersion) -> Result<(), NodeError> {
        self.save_version(version).await?;
        let needs_heads = version >= ClusterVersion::SESSIONS && !self.parts.engine.allows_heads();
        if needs_heads || version >= ClusterVersion::DIRECT_READS && !self.parts.engine.is_format_raised() {
            let (engine, disk) = (self.parts.engine.clone(), self.parts.env.disk().clone());
            let path = self.parts.config.dir_data.join(STORE_FILE);
            let raise = move || match needs_heads {
                true => engine.allow_heads(&disk, &path).map(|()| 13),
                false => engine.raise_format(&disk, &path).map(|()| 12),
            };
            let format = self.parts.env.disk().offload(raise).await?;
            log::info!("the data folder has format {format} now");
        }
        Ok(())
    }

    /// Writes a new version into the data folder. Its next heartbeat reports it to Prophet.
    async fn raise_folder(&self, version: ClusterVersion) -> Result<(), NodeError> {
        let mut folder = self.parts.folder.lock().await;
        if folder.record.version < version {
            folder.record.version = version;
            folder.save(&self.parts.env).await?;
            log::info!("all nodes know {version}: no older build opens this data folder from now on");
        }
        Ok(())
    }

    /// Logs a warning, once for each setting that differs from the cluster's in this node's file.
    fn warn_of_settings(&self, settings: &ClusterSettings, warned: &mut BTreeSet<&'static str>) {
        for warning in self.parts.config.overruled(settings) {
            if warned.insert(warning.key) {
                log::warn!("{warning}");
            }
        }
    }

    /// Reports the calls to other nodes, and requests of them, that wait for an answer. Each heartbeat is an
    /// occasion, since that of the store may always leave together with other calls.
    fn report_calls(&self) {
        if !E::OBSERVES {
            return;
        }
        let counts = [
            ("calls to stores", self.parts.rpc.pending(Channel::Client)),
            ("calls to Prophet", self.parts.rpc.pending(Channel::Prophet)),
            ("calls to members of Prophet", self.parts.rpc.pending(Channel::Member)),
            ("calls of other nodes", self.parts.store_tickets.len()),
        ];
        let counts = counts.into_iter().filter(|(_, count)| *count > 0).map(|(what, count)| (what, count as u64));
        self.parts.env.observe(&Fact::Unfinished { part: Part::Calls, counts: counts.collect() });
    }

    /// Sends the heartbeats of the shards that this store leads.
    pub async fn send_shard_heartbeats(
        self,
        mut heartbeats: mpsc::Receiver<Vec<ShardHeartbeat>>,
    ) -> Result<(), NodeError> {
        let mut saved = addresses::SavedStores::new(&self.parts);
        while let Some(heartbeats) = heartbeats.recv().await {
            let store = self.parts.identity.get().store;
            let request = ProphetRequest::ShardHeartbeats { store, heartbeats };
            if let Ok(ProphetReply::Shards { orders, report_all }) = self.parts.prophet.ask(request).await {
                if report_all {
                    self.parts.inboxes.to_store(store::Input::ReportAll);
                }
                let orders = saved.prepare_for(&self.parts, orders).await?;
                self.parts.inboxes.to_store(store::Input::ShardOrders(orders));
            }
            self.report_calls();
        }
        Ok(())
    }

    /// Sends the store's questions to Prophet. The store repeats them if there is no answer.
    pub async fn ask(self, mut asks: mpsc::Receiver<Ask>) {
        while let Some(ask) = asks.recv().await {
            match ask {
                Ask::Membership(asks) => {
                    let answer = self.parts.prophet.ask(ProphetRequest::Membership(asks)).await;
                    let Ok(ProphetReply::Removed(removals)) = answer else { continue };
                    for removal in removals {
                        self.parts.inboxes.to_store(store::Input::Removed(removal));
                    }
                }
                Ask::Borders(activity) => {
                    let answer = self.parts.prophet.ask(ProphetRequest::Activity(activity)).await;
                    let Ok(ProphetReply::Borders(orders)) = answer else { continue };
                    self.parts.inboxes.to_store(store::Input::Borders(orders));
                }
                Ask::SplitIds { shard, replicas } => {
                    let answer = self.parts.prophet.ask(ProphetRequest::SplitIds { shard, replicas }).await;
                    let ids = match answer {
                        Ok(ProphetReply::SplitIds { shard, replicas }) => Some((shard, replicas)),
                        _ => None,
                    };
                    self.parts.inboxes.to_store(store::Input::SplitIds { shard, ids });
                }
            }
        }
    }

    /// Measures the disk's free space all the time, because other programs may write or delete. Keeps some space for
    /// the next start.
    pub async fn watch_disk_space(self) -> Result<(), NodeError> {
        loop {
            let (disk, folder) = (self.parts.env.disk().clone(), self.parts.config.dir_data.clone());
            let reserve = self.parts.config.limits.disk_reserve;
            let look = move || ballast::keep(&disk, &folder, reserve).map(|()| disk.space(&folder));
            let space =
                self.parts.env.disk().offload(look).await.map_err(|error| NodeError::Disk(error.to_string()))?;
            if let Ok(Space { capacity, available }) = space {
                self.parts.inboxes.to_store(store::Input::Space { capacity, available });
            }
            if planted(Bug::CheckSpaceOnce) {
                return Ok(());
            }
            self.parts.env.sleep(DISK_SPACE_INTERVAL).await;
        }
    }

    fn report_folders(&self, written: &AddressBook) {
        if E::OBSERVES {
            self.parts.env.observe(&Fact::FoldersSaved {
                own: self.parts.identity.get().incarnation,
                admitted: written.versions.values().map(|version| version.incarnation).collect(),
                gone: written.stores.values().filter(|store| store.state.is_gone()).map(|store| store.id).collect(),
            });
        }
    }

    /// Writes the address book when it has changed.
    pub async fn keep_house(self) -> Result<(), NodeError> {
        let mut written = self.parts.address_book.lock().expect("no holder panics").essence();
        let mut fingerprint = moves::Fingerprint::new(&self.parts)?;
        loop {
            let routes = self.parts.router.known().0;
            let address_book = {
                let mut address_book = self.parts.address_book.lock().expect("no holder panics");
                (address_book.routes, address_book.versions) = (routes, self.parts.versions.coarse());
                address_book.essence()
            };
            if address_book != written {
                save_address_book(&self.parts.env, &self.parts.engine, &address_book).await?;
                written = address_book;
            }
            self.report_folders(&written);
            fingerprint.save(&self.parts, written.version).await?;
            self.parts.env.sleep(HOUSEKEEPING).await;
        }
    }
}
