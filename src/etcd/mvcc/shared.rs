//! The state that the keyspaces of a node share: the node itself, and the limits that they divide among them.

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
        rows::{self, Rows},
    },
    host::{Host, Limits, Permit, Pool, Scan, Storage},
};

/// Reads of the log from the cluster that a node makes at once.
pub(super) const LOG_READERS: usize = 4;

/// Pages of lists that a node reads at once. More would only wait at the stores, which refuse them after a while.
const PAGES_MAX: usize = 32;

pub(crate) struct Shared {
    pub host: Box<dyn Host>,
    pub storage: Box<dyn Storage>,
    pub limits: Limits,
    /// The number of keyspaces, which share the memory for tails equally.
    keyspaces: AtomicUsize,
    /// One for each watcher.
    watchers: Arc<Semaphore>,
    /// Counts the times that an answer or an event has found no memory.
    shortages: AtomicU64,
    /// One for each streaming call.
    streams: Arc<Semaphore>,
    /// One for each read of the log from the cluster, whose answer has up to a page.
    log_readers: Semaphore,
    /// One for each byte of the pages that lists have read and not yet corrected.
    page_bytes: Arc<Semaphore>,
    /// The value of [`rows::default_owner`], which is written once.
    default_owner: OnceLock<Bytes>,
    /// Taken while this node runs the repair after a [restore](super::restore).
    repair: Arc<Semaphore>,
}

impl Shared {
    pub fn new(host: Box<dyn Host>, storage: Box<dyn Storage>, limits: Limits) -> Shared {
        Shared {
            host,
            storage,
            keyspaces: 0.into(),
            watchers: Arc::new(Semaphore::new(limits.watchers)),
            shortages: 0.into(),
            streams: Arc::new(Semaphore::new(limits.watchers)),
            log_readers: Semaphore::new(LOG_READERS),
            page_bytes: Arc::new(Semaphore::new(
                (limits.answer_bytes / 4).clamp(2 * limits.part_bytes, PAGES_MAX * limits.part_bytes),
            )),
            default_owner: OnceLock::new(),
            repair: Arc::new(Semaphore::new(1)),
            limits,
        }
    }

    /// Gives the number of a new keyspace.
    pub(super) fn add_keyspace(&self) -> u64 {
        self.keyspaces.fetch_add(1, SeqCst) as u64
    }

    /// The part of `bytes` that each keyspace gets.
    pub fn share_of(&self, bytes: usize) -> usize {
        bytes / self.keyspaces.load(SeqCst)
    }

    /// Counts a watcher, unless the node has too many.
    pub fn watcher_place(&self) -> Option<OwnedSemaphorePermit> {
        self.watchers.clone().try_acquire_owned().ok()
    }

    /// Counts a call that may last for ever, unless the node has too many.
    pub fn stream_place(&self) -> Result<OwnedSemaphorePermit, Error> {
        let place = self.streams.clone().try_acquire_owned();
        place.map_err(|_| Error::unavailable("this node has too many streams (limits.watchers-max)"))
    }

    pub(super) fn repair_place(&self) -> Option<OwnedSemaphorePermit> {
        self.repair.clone().try_acquire_owned().ok()
    }

    pub(super) fn log_readers(&self) -> &Semaphore {
        &self.log_readers
    }

    pub(super) fn page_bytes(&self) -> Arc<Semaphore> {
        self.page_bytes.clone()
    }

    /// Takes memory for a response.
    pub fn memory(&self, pool: Pool, bytes: usize) -> Option<Permit<'static>> {
        let permit = self.host.memory(pool, bytes);
        if permit.is_none() {
            self.note_shortage();
        }
        permit
    }

    /// A call has found no memory, so connections which do not read are closed sooner.
    pub fn note_shortage(&self) {
        self.shortages.fetch_add(1, SeqCst);
    }

    /// The number of those calls so far.
    pub fn shortages(&self) -> u64 {
        self.shortages.load(SeqCst)
    }

    /// The user who is known to have inherited the keyspace of the time without users.
    pub fn default_owner(&self) -> Option<&Bytes> {
        self.default_owner.get()
    }

    /// The user who has inherited the keyspace of the time without users. Until there is one, each call costs a read.
    pub async fn read_default_owner(&self) -> Result<Option<&Bytes>, Error> {
        if self.default_owner.get().is_none()
            && let Some(owner) = self.storage.get(rows::default_owner()).await?
        {
            self.default_owner.get_or_init(|| Bytes::copy_from_slice(&owner));
        }
        Ok(self.default_owner.get())
    }

    /// The longest retention among the nodes that serve etcd's clients, so that it does not depend on where a sequencer
    /// runs. Zero, with which only clients compact, is the longest.
    pub fn retention(&self) -> Duration {
        let named = self.host.nodes().into_iter().filter_map(|node| node.retention);
        named.max_by_key(|retention| (retention.is_zero(), *retention)).unwrap_or(self.limits.retention)
    }

    /// Whether a client of etcd or a tool has reserved the range. It fails before the cluster knows the layer.
    pub async fn is_in_use(&self) -> Result<bool, Error> {
        self.host.demand_registered()?;
        self.host.is_reserved().await
    }

    /// The names of the keyspaces that have a row.
    pub async fn names(&self) -> Result<Vec<String>, Error> {
        let (mut names, mut rest) = (Vec::new(), rows::keyspaces());
        while self.is_in_use().await?
            && let Some(name) =
                self.first_key(rest.clone()).await?.and_then(|key| Rows::name_in(&key).map(String::from))
        {
            rest.start = Rows::of(&name).all().end;
            names.push(name);
        }
        Ok(names)
    }

    pub async fn first_key(&self, range: KeyRange) -> Result<Option<Bytes>, Error> {
        let (rows, next) = self.storage.scan(Scan::keys(range, 1, self.limits.part_bytes)).await?;
        Ok(rows.into_iter().map(|(key, _)| key).chain(next).next())
    }

    /// The header of a response at `revision`. No term means anything for a keyspace.
    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let (cluster_id, member_id) = self.host.identity();
        Some(ResponseHeader { cluster_id, member_id, revision, raft_term: 1 })
    }
}
