//! Tracks the responses that the client of a connection has not read yet. They hold memory that other clients need, and
//! because of HTTP/2 flow control, no TCP timeout detects a client that has stopped reading. Only closing the
//! connection frees the memory.
//!
//! The reads of one connection therefore get only a share of the response memory, so that a frozen client blocks only
//! itself. If several frozen clients exhaust the memory together, their connections are closed within seconds.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::types::Instant;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::{
    host::{Limits, attach_permit},
    mvcc::ResourcesSharedByKeyspaces,
};

/// The time within which a client must read a response, or its connection is closed. The node's other client ports use
/// the same timeout.
const UNREAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time within which a client must read a response while other calls are waiting for memory.
const LOW_MEMORY_UNREAD_TIMEOUT: Duration = Duration::from_secs(3);
const UNREAD_RESPONSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection's share of the node's memory for responses is that memory divided by this number.
const CONNECTION_MEMORY_SHARE_DIVISOR: usize = 4;

/// The unread responses of one connection, and the connection's share of the response memory.
pub(crate) struct ResponseBacklog {
    /// The creation time of each unread response, keyed by an ascending sequence number.
    unread_response_times: Mutex<BTreeMap<u64, Instant>>,
    unread_response_notifier: Notify,
    /// The connection's share of the response memory. One permit is one byte.
    response_memory_permits: Arc<Semaphore>,
    response_memory_bytes_max: u32,
}

/// Keeps a response on its connection's list of unread responses until the guard is dropped.
struct UnreadResponseGuard(Arc<ResponseBacklog>, u64);

impl Drop for UnreadResponseGuard {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl ResponseBacklog {
    pub fn new(limits: &Limits) -> ResponseBacklog {
        let share_bytes =
            u32::try_from(limits.read_response_bytes_max / CONNECTION_MEMORY_SHARE_DIVISOR).unwrap_or(u32::MAX);
        let response_memory_permits = Arc::new(Semaphore::new(share_bytes as usize));
        ResponseBacklog {
            unread_response_times: Mutex::default(),
            unread_response_notifier: Notify::new(),
            response_memory_permits,
            response_memory_bytes_max: share_bytes,
        }
    }

    /// Reserves `bytes` for a read response from this connection's share of the node's response memory. Returns `None`
    /// instead of waiting. A response that is larger than the share reserves all of it.
    pub fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.response_memory_permits.clone().try_acquire_many_owned(self.permits_for_bytes(bytes)).ok()
    }

    /// Reserves `bytes` of the memory that this connection may use for read responses. If too little is free, waits
    /// until the client has read enough earlier responses.
    pub async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.response_memory_permits
            .clone()
            .acquire_many_owned(self.permits_for_bytes(bytes))
            .await
            .expect("the semaphore is never closed")
    }

    fn permits_for_bytes(&self, bytes: usize) -> u32 {
        bytes.min(self.response_memory_bytes_max as usize) as u32
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.unread_response_times.lock().expect("lock poisoned")
    }

    /// Wraps `response` so that it counts as unread until it has been written to the connection.
    pub fn track_until_written(self: &Arc<Self>, response: Bytes, now: Instant) -> Bytes {
        let mut unread = self.lock();
        let sequence_number = unread.last_key_value().map_or(0, |(last, _)| last + 1);
        unread.insert(sequence_number, now);
        self.unread_response_notifier.notify_one();
        attach_permit(response, Box::new(UnreadResponseGuard(self.clone(), sequence_number)))
    }

    /// Resolves when a response has been unread for too long, so that the connection must be closed.
    pub async fn until_response_overdue(&self, shared: &ResourcesSharedByKeyspaces) {
        loop {
            if self.lock().is_empty() {
                self.unread_response_notifier.notified().await;
            }
            let shortages = shared.memory_shortage_count();
            shared.host.sleep(UNREAD_RESPONSE_CHECK_INTERVAL).await;
            let timeout = if shared.memory_shortage_count() == shortages {
                UNREAD_RESPONSE_TIMEOUT
            } else {
                LOW_MEMORY_UNREAD_TIMEOUT
            };
            if self
                .lock()
                .first_key_value()
                .is_some_and(|(_, created_at)| shared.host.now().since(*created_at) >= timeout)
            {
                return;
            }
        }
    }
}
