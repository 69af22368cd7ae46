//! The entry point of the etcd layer, which holds a node's keyspaces and maps users to them.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::config::Config;

use super::{keyspace::Keyspace, members::Members, meter::KeyspaceSizeMeter, peer::Caller, session::Session};
use crate::{
    format::{
        Code, Error, Status,
        call::{Call, Command, Reply},
        grpc::decode,
        rows::RowKeyBuilder,
    },
    host::{Host, Limits, MemoryBudget, MemoryPoolKind, Storage},
    mvcc::{ResourcesSharedByKeyspaces, restore},
    write::{handover, routing},
};

/// The interval at which the etcd layer checks which shards its node leads. The check is local, and sends no messages.
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which a node that leads one of the layer's shards scans for keyspaces with leases. Scanning is
/// needed because a restore or an import can add leases without any etcd client connecting.
const LEASE_SCAN_INTERVAL: Duration = Duration::from_secs(20);

/// The etcd layer of a node. Every node has one, even without an etcd port, because a keyspace's writes and leases are
/// handled by whichever node leads the shard that stores the keyspace's head (metadata) row.
pub struct EtcdLayer {
    pub(crate) shared_resources: Arc<ResourcesSharedByKeyspaces>,
    keyspaces: Mutex<BTreeMap<String, Arc<Keyspace>>>,
    /// The size meters by keyspace name. They are not stored in `keyspaces`, because every entry of that map reduces
    /// the cache memory of the others, and a keyspace whose size is only measured needs no cache.
    size_meters: Mutex<BTreeMap<String, Arc<KeyspaceSizeMeter>>>,
    pub(crate) members: Members,
}

impl EtcdLayer {
    /// Creates the layer. `client_url` is the URL of this node's etcd port, if it has one.
    pub fn new(
        host: Box<dyn Host>,
        storage: Box<dyn Storage>,
        config: &Config,
        client_url: Option<String>,
    ) -> EtcdLayer {
        let shared = Arc::new(ResourcesSharedByKeyspaces::new(host, storage, Limits::new(config)));
        EtcdLayer {
            shared_resources: shared,
            keyspaces: Mutex::default(),
            size_meters: Mutex::default(),
            members: Members::new(client_url),
        }
    }

    fn keyspace(&self, name: &str) -> Arc<Keyspace> {
        let mut keyspaces = self.keyspaces.lock().expect("lock poisoned");
        if let Some(keyspace) = keyspaces.get(name) {
            return keyspace.clone();
        }
        keyspaces.entry(name.to_owned()).or_insert(Arc::new(Keyspace::new(self.shared_resources.clone(), name))).clone()
    }

    /// Returns the keyspaces that this node has used.
    pub(crate) fn all_keyspaces(&self) -> Vec<Arc<Keyspace>> {
        self.keyspaces.lock().expect("lock poisoned").values().cloned().collect()
    }

    /// Returns the number of watchers on this node, by keyspace name.
    pub(crate) fn local_watchers(&self) -> BTreeMap<String, u64> {
        self.all_keyspaces()
            .iter()
            .map(|keyspace| {
                (keyspace.cache().keyspace_name.clone(), keyspace.cache().subscriptions().subscription_count() as u64)
            })
            .collect()
    }

    pub(crate) fn keyspace_size_meter(&self, name: &str) -> Arc<KeyspaceSizeMeter> {
        let mut meters = self.size_meters.lock().expect("lock poisoned");
        meters
            .entry(name.to_owned())
            .or_insert_with(|| Arc::new(KeyspaceSizeMeter::new(self.shared_resources.clone(), name)))
            .clone()
    }

    /// Handles a message that another node has sent with [`Host::call_node`], and returns the encoded reply.
    pub async fn handle_call(&self, message: Bytes) -> Bytes {
        let outcome = async {
            let mut budget = MemoryBudget::new(&*self.shared_resources.host, MemoryPoolKind::Requests, usize::MAX);
            budget.charge(message.len())?;
            let Call { keyspace, timeout, command } = decode(message)?;
            match command.filter(|_| !keyspace.contains('\0')) {
                None => Err(Error::unavailable("the node that handles this keyspace does not support this command")),
                Some(Command::GetClientUrl(_)) => {
                    Ok(Reply { text: self.members.own_client_url.clone(), ..Reply::default() })
                }
                Some(Command::CountWatchers(_)) => Ok(Reply { watchers: self.local_watchers(), ..Reply::default() }),
                Some(Command::RepairKeyspaces(_)) => {
                    restore::start_repair_if_leader(&self.shared_resources);
                    Ok(Reply::default())
                }
                Some(command) => {
                    routing::execute(self.keyspace(&keyspace).writer(), command, Duration::from_millis(timeout)).await
                }
            }
        };
        Reply::encode_outcome(outcome.await)
    }

    /// Hands over the sequencers (the tasks that order each keyspace's writes) of this stopping node to the nodes that
    /// now lead their shards.
    pub async fn hand_over_sequencers(&self) {
        let running = self.all_keyspaces().into_iter().filter(|keyspace| keyspace.writer().has_sequencer());
        join_all(running.map(async |keyspace| handover::hand_over(keyspace.writer()).await)).await;
    }

    /// Returns the latest revision of the keyspace of `user` that this node has seen, or zero if it has seen none.
    pub(crate) fn known_revision(&self, user: &str) -> i64 {
        let own = self.keyspace(user);
        if own.cache().is_replaced_by_default_keyspace() { self.keyspace("") } else { own }
            .cache()
            .cached_head()
            .map_or(0, |head| head.revision)
    }

    /// Waits until the keyspaces are repaired after a restore from volume snapshots. Call this only once the cluster
    /// has reserved the etcd layer's key range.
    pub async fn wait_for_repair_after_restore(&self) -> Result<(), Error> {
        restore::wait_for_post_restore_repair(&self.shared_resources).await
    }

    /// Opens a session for `caller` in its keyspace. The first session in a cluster reserves the layer's key range.
    pub(crate) async fn open_session(&self, caller: Box<dyn Caller>) -> Result<Session, Status> {
        let keyspace = self.open_keyspace(caller.keyspace()).await?;
        Ok(Session { caller, keyspace, memory_wait_timeout: self.shared_resources.limits.request_timeout })
    }

    /// Prepares the keyspace of the user `name` for reads and writes.
    pub(super) async fn open_keyspace(&self, name: &str) -> Result<Arc<Keyspace>, Status> {
        let mut keyspace = self.keyspace(name);
        if keyspace.cache().cached_head().is_none() || !keyspace.is_refresh_task_started() {
            self.shared_resources.host.reserve_etcd_key_range().await?;
        }
        if keyspace.cache().may_be_replaced_by_default() {
            keyspace = Box::pin(self.resolve_keyspace(name)).await?;
        }
        keyspace.start_refresh_task();
        Ok(keyspace)
    }

    /// Returns the keyspace of the user `name`, which is the default keyspace if the user has inherited that. The
    /// layer's key range must be reserved.
    pub(super) async fn resolve_keyspace(&self, name: &str) -> Result<Arc<Keyspace>, Status> {
        let own = self.keyspace(name);
        if own.cache().may_be_replaced_by_default() { self.choose_keyspace_for_user(own).await } else { Ok(own) }
    }

    /// Keeps the lease timers of all keyspaces running, because leases must expire even if no client connects. While
    /// this node leads a shard of the layer, it scans for leases periodically, and immediately after gaining a
    /// leadership.
    pub async fn supervise(&self) -> Infallible {
        let host = &self.shared_resources.host;
        let mut last_version = 0;
        let mut next_scan = host.now();
        loop {
            let version = host.local_leadership_version();
            if version != 0
                && (version != last_version || host.now() >= next_scan)
                && self.start_lease_expiry_tasks().await.is_ok()
            {
                last_version = version;
                next_scan = host.now() + LEASE_SCAN_INTERVAL;
            }
            host.sleep(LEADERSHIP_CHECK_INTERVAL).await;
        }
    }

    /// Starts the background task of each keyspace that has a lease, so that its leases expire even if no client
    /// connects.
    pub async fn start_lease_expiry_tasks(&self) -> Result<(), Error> {
        let names = self.shared_resources.keyspace_names().await?;
        if !names.is_empty() {
            self.wait_for_repair_after_restore().await?;
        }
        for name in names {
            if self.shared_resources.first_key(RowKeyBuilder::for_keyspace(&name).lease_key_range()).await?.is_some() {
                self.keyspace(&name).start_refresh_task();
            }
        }
        Ok(())
    }

    /// Chooses the keyspace for a user whose own keyspace appears unused. That is the default keyspace if
    /// `ctl etcd give` has assigned it to the user, and otherwise the user's own. Fails while the default keyspace has
    /// keys but no owner, because an application that starts to log in must not find its keys gone.
    ///
    /// All nodes make the same choice, because it depends only on stored rows: `ctl etcd give` requires the user's own
    /// keyspace to be unused, and nothing writes to that keyspace afterwards. Older builds may have written to it, in
    /// which case the user keeps it.
    async fn choose_keyspace_for_user(&self, own: Arc<Keyspace>) -> Result<Arc<Keyspace>, Status> {
        match self.shared_resources.read_default_keyspace_owner().await? {
            Some(owner) if *owner == own.cache().keyspace_name => {
                // Another request may have cached the head of a written keyspace while this one has read the owner.
                let head = match own.cache().cached_head() {
                    Some(head) => head,
                    None => own.cache().read_linearizable_head().await?,
                };
                Ok(if head.is_open_and_never_written() { self.keyspace("") } else { own })
            }
            Some(_) => Ok(own),
            None if !own.cache().read_linearizable_head().await?.is_open_and_never_written()
                || self.keyspace("").cache().read_linearizable_head().await?.is_open_and_never_written() =>
            {
                Ok(own)
            }
            None => Err(Status::new(
                Code::FAILED_PRECONDITION,
                "matrixkv: the keys from the time without users have no owner; name one with `matrixkv ctl etcd give USER`",
            )),
        }
    }
}
