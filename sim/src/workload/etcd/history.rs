//! The requests of a keyspace's clients, and the responses and events that they received.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use matrixkv::etcd_layer::{
    Status,
    proto::{Event, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse},
};
pub use matrixkv_etcd_sim::is_unknown;
use matrixkv_etcd_sim::model::Keys;

use super::prefix_restore::PrefixRestore;

/// A handle to the history of all clients. Clones share the same history.
#[derive(Clone, Default)]
pub struct Shared(Arc<Mutex<History>>);

impl Shared {
    pub fn lock(&self) -> MutexGuard<'_, History> {
        self.0.lock().expect("no holder panics")
    }
}

#[derive(Default)]
pub struct History {
    /// The highest revision that any client has seen.
    pub newest: i64,
    /// The highest revision of an acknowledged compaction.
    pub compacted: i64,
    /// Each revision as first received by a watcher of all keys. Revisions compacted before that are missing.
    pub log: BTreeMap<i64, Revision>,
    pub calls: Vec<Call>,
    pub watches: Vec<Watch>,
    pub leases: BTreeMap<i64, Lease>,
    /// The compactions that may have happened: the revision, and when the request was sent.
    pub compactions: Vec<(i64, Duration)>,
    /// The revisions that a node reported as compacted, each with the time of that response.
    pub called_compacted: Vec<(i64, Duration)>,
    pub observations: Vec<Observation>,
    pub restore: Option<Restore>,
    /// Whether a restore has started and has not succeeded.
    pub is_restore_open: bool,
    pub prefix_restores: Vec<PrefixRestore>,
    /// The first response that is wrong regardless of the rest of the history.
    pub invalid_response: Option<String>,
}

pub struct Revision {
    pub events: Vec<Event>,
    pub received: Duration,
}

/// A call on keys. A range, a put and a deletion count as a transaction of that one operation.
pub struct Call {
    pub sent: Duration,
    /// [`History::newest`] when the request was sent.
    pub newest: i64,
    /// [`History::compacted`] when the request was sent.
    pub compacted: i64,
    pub request: TxnRequest,
    pub outcome: Result<TxnResponse, Status>,
}

/// What a response of the Lock or Election service implies about `key` at `revision`.
#[derive(Debug)]
pub struct Observation {
    pub key: Bytes,
    pub state: KeyState,
    pub revision: i64,
    /// [`History::newest`] when the request was sent.
    pub newest: i64,
}

#[derive(Debug)]
pub enum KeyState {
    /// The key is the oldest candidate for the lock or election with this name.
    Leads(Bytes),
    /// The key has this value, or is missing.
    Has(Option<Bytes>),
}

/// A restore that replaced the keyspace with a backup of one of the revisions `backed_up`, and continued at `revision`.
pub struct Restore {
    pub backed_up: RangeInclusive<i64>,
    pub ended: Duration,
    pub revision: i64,
    /// The keys at that revision, if they could be read.
    pub keys: Option<Keys>,
}

/// One watch on one stream.
pub struct Watch {
    pub node: usize,
    pub sent: Duration,
    pub request: WatchCreateRequest,
    /// The responses with events, and the progress notifications.
    pub responses: Vec<WatchResponse>,
}

/// A lease whose grant was acknowledged.
#[derive(Default)]
pub struct Lease {
    /// The grant and each confirmed keep-alive: when it was sent, and its TTL.
    pub renewals: Vec<(Duration, Duration)>,
    /// When a revocation that may have taken effect was sent.
    pub revoked: Option<Duration>,
    /// The revision in the response to that revocation.
    pub gone_at_revision: Option<i64>,
    /// When a node first reported that the lease does not exist.
    pub missed: Option<Duration>,
    /// The keys that nodes have listed for it, each list with its revision.
    pub listed: Vec<(i64, Vec<Bytes>)>,
}

impl History {
    /// Records that a client has seen `revision`.
    pub fn observe(&mut self, revision: i64) {
        self.newest = self.newest.max(revision);
    }

    /// Records that a node reported the lease as not found.
    pub fn miss_lease(&mut self, id: i64, now: Duration) {
        self.leases.entry(id).or_default().missed.get_or_insert(now);
    }
}

/// Returns the revision in a header. A missing header gives 0, which is never a valid revision.
pub fn revision_of(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// Returns the revision of an event.
pub fn revision_of_event(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
