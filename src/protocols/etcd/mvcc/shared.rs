//! The state that all keyspaces on a node share: the interfaces to the node, and the resources that they divide among
//! themselves.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::types::KeyRange;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    format::{
        Error,
        proto::ResponseHeader,
        rows::{self, RowKeyBuilder},
    },
    host::{Host, Limits, MemoryPoolKind, Permit, Scan, Storage},
};

/// The maximum number of concurrent log reads that a node sends to the cluster.
pub(super) const CONCURRENT_LOG_READS_MAX: usize = 4;

/// The maximum number of pages of range reads that a node reads concurrently. More would only queue at the stores,
/// which reject them after a while.
const CONCURRENT_PAGE_READS_MAX: usize = 32;

/// The node's interfaces, limits and resources, which all of its keyspaces share.
pub(crate) struct ResourcesSharedByKeyspaces {
    pub host: Box<dyn Host>,
    pub storage: Box<dyn Storage>,
    pub limits: Limits,
    /// The number of keyspaces on this node. Each gets an equal share of the cache memory.
    keyspace_count: AtomicUsize,
    /// Limits the number of watchers, each of which holds one permit.
    watcher_permits: Arc<Semaphore>,
    /// The number of times that a response or an event could not get memory.
    memory_shortages: AtomicU64,
    /// Limits the number of streaming calls, each of which holds one permit.
    stream_permits: Arc<Semaphore>,
    /// Limits the concurrent log reads from the cluster, each of which returns up to one page.
    log_read_permits: Semaphore,
    /// Limits the memory of the pages of stored key-value rows that range reads have fetched, but not yet updated with
    /// the newer events in the keyspace's event log. One permit is one byte.
    page_memory_permits: Arc<Semaphore>,
    /// The owner of the default etcd keyspace, cached from the row [`rows::default_keyspace_owner_key`]. That row never
    /// changes once written.
    default_keyspace_owner: OnceLock<Bytes>,
    /// A single permit, held while this node runs the repair after a [restore](super::restore).
    post_restore_repair_permit: Arc<Semaphore>,
}

impl ResourcesSharedByKeyspaces {
    pub fn new(host: Box<dyn Host>, storage: Box<dyn Storage>, limits: Limits) -> ResourcesSharedByKeyspaces {
        ResourcesSharedByKeyspaces {
            host,
            storage,
            keyspace_count: 0.into(),
            watcher_permits: Arc::new(Semaphore::new(limits.watchers_max)),
            memory_shortages: 0.into(),
            stream_permits: Arc::new(Semaphore::new(limits.watchers_max)),
            log_read_permits: Semaphore::new(CONCURRENT_LOG_READS_MAX),
            page_memory_permits: Arc::new(Semaphore::new(
                (limits.read_response_bytes_max / 4).clamp(
                    2 * limits.row_and_page_bytes_max,
                    CONCURRENT_PAGE_READS_MAX * limits.row_and_page_bytes_max,
                ),
            )),
            default_keyspace_owner: OnceLock::new(),
            post_restore_repair_permit: Arc::new(Semaphore::new(1)),
            limits,
        }
    }

    /// Counts one more etcd keyspace as open on this node, which reduces each keyspace's share of the memory. Returns
    /// the new keyspace's index, counting from zero.
    pub(super) fn register_keyspace(&self) -> u64 {
        self.keyspace_count.fetch_add(1, SeqCst) as u64
    }

    /// Returns one keyspace's equal share of `bytes`.
    pub fn share_per_keyspace(&self, bytes: usize) -> usize {
        bytes / self.keyspace_count.load(SeqCst)
    }

    /// Acquires a permit for a watcher. Returns `None` if the node has too many watchers.
    pub fn try_acquire_watcher_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.watcher_permits.clone().try_acquire_owned().ok()
    }

    /// Acquires a permit for a long-lived call. Fails if the node has too many of them.
    pub fn try_acquire_stream_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let permit = self.stream_permits.clone().try_acquire_owned();
        permit.map_err(|_| Error::unavailable("this node has too many streams (limits.watchers-max)"))
    }

    pub(super) fn try_acquire_repair_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.post_restore_repair_permit.clone().try_acquire_owned().ok()
    }

    pub(super) fn log_read_permits(&self) -> &Semaphore {
        &self.log_read_permits
    }

    pub(super) fn page_memory_permits(&self) -> Arc<Semaphore> {
        self.page_memory_permits.clone()
    }

    /// Reserves memory for a response, and records a shortage if the pool is exhausted.
    pub fn reserve_memory(&self, pool: MemoryPoolKind, bytes: usize) -> Option<Permit<'static>> {
        let permit = self.host.reserve_memory(pool, bytes);
        if permit.is_none() {
            self.record_memory_shortage();
        }
        permit
    }

    /// Records that a call could not get memory. During a shortage, connections whose clients do not read their
    /// responses are closed sooner.
    pub fn record_memory_shortage(&self) {
        self.memory_shortages.fetch_add(1, SeqCst);
    }

    /// Returns the number of memory shortages recorded so far.
    pub fn memory_shortage_count(&self) -> u64 {
        self.memory_shortages.load(SeqCst)
    }

    /// Returns the user to whom `ctl etcd give` has assigned the default keyspace, if this node has already read that
    /// assignment.
    pub fn default_keyspace_owner(&self) -> Option<&Bytes> {
        self.default_keyspace_owner.get()
    }

    /// Returns the user to whom `ctl etcd give` has assigned the default keyspace. Until there is such a user, each
    /// call reads from the cluster.
    pub async fn read_default_keyspace_owner(&self) -> Result<Option<&Bytes>, Error> {
        if self.default_keyspace_owner.get().is_none()
            && let Some(owner) = self.storage.get(rows::default_keyspace_owner_key()).await?
        {
            self.default_keyspace_owner.get_or_init(|| Bytes::copy_from_slice(&owner));
        }
        Ok(self.default_keyspace_owner.get())
    }

    /// Returns the longest retention period among the nodes that serve etcd clients, so that compaction does not depend
    /// on where the sequencer (the task that orders a keyspace's writes) runs. Zero disables automatic compaction, and
    /// therefore counts as the longest.
    pub fn retention(&self) -> Duration {
        let announced = self.host.nodes().into_iter().filter_map(|node| node.auto_compaction_retention);
        announced
            .max_by_key(|retention| (retention.is_zero(), *retention))
            .unwrap_or(self.limits.auto_compaction_retention)
    }

    /// Returns whether an etcd client or an admin tool has reserved the layer's key range. Fails until this node has
    /// registered with Prophet.
    pub async fn is_etcd_range_reserved(&self) -> Result<bool, Error> {
        self.host.require_node_registered()?;
        self.host.is_etcd_key_range_reserved().await
    }

    /// Returns the names of all keyspaces that have at least one row.
    pub async fn keyspace_names(&self) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        let mut rest = rows::keyspaces_range();
        while self.is_etcd_range_reserved().await?
            && let Some(name) =
                self.first_key(rest.clone()).await?.and_then(|key| RowKeyBuilder::keyspace_of(&key).map(String::from))
        {
            rest.start = RowKeyBuilder::for_keyspace(&name).keyspace_range().end;
            names.push(name);
        }
        Ok(names)
    }

    pub async fn first_key(&self, range: KeyRange) -> Result<Option<Bytes>, Error> {
        let (rows, next) = self.storage.scan(Scan::keys(range, 1, self.limits.row_and_page_bytes_max)).await?;
        Ok(rows.into_iter().map(|(key, _)| key).chain(next).next())
    }

    /// Returns the response header for `revision`. The raft term is always 1, because no term is meaningful for a
    /// keyspace.
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let (cluster_id, member_id) = self.host.cluster_and_node_id();
        Some(ResponseHeader { cluster_id, member_id, revision, raft_term: 1 })
    }
}
