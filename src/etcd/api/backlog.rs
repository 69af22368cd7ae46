//! The responses that the client of a connection has not read. They hold memory that others need, and under HTTP/2's
//! flow control no timeout of TCP notices a client that has stopped. Only closing the connection frees them.
//!
//! So the reads of one connection get only a share of that memory, and a client that freezes holds up only itself. If
//! several together use it up, they are closed within seconds.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::types::Instant;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::{
    host::{Limits, holding},
    mvcc::Shared,
};

/// The time for a client to read a response, as on the other ports.
const PATIENCE: Duration = Duration::from_secs(60);
/// The same while calls wait for memory.
const PATIENCE_IN_NEED: Duration = Duration::from_secs(3);
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The share of a connection is the memory for answers divided by this.
const SHARES: usize = 4;

pub(crate) struct Backlog {
    /// When each response was made, by ascending numbers.
    unread: Mutex<BTreeMap<u64, Instant>>,
    has_some: Notify,
    /// One for each byte of the connection's share.
    share: Arc<Semaphore>,
    share_bytes: u32,
}

struct Unread(Arc<Backlog>, u64);

impl Drop for Unread {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl Backlog {
    pub fn new(limits: &Limits) -> Backlog {
        let share_bytes = u32::try_from(limits.answer_bytes / SHARES).unwrap_or(u32::MAX);
        let share = Arc::new(Semaphore::new(share_bytes as usize));
        Backlog { unread: Mutex::default(), has_some: Notify::new(), share, share_bytes }
    }

    /// Room for the answer to a read, if no other one waits for it. An answer that exceeds the share takes all of it.
    pub fn try_room(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.share.clone().try_acquire_many_owned(self.permits(bytes)).ok()
    }

    /// Waits until the client has read enough for that room.
    pub async fn room(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.share.clone().acquire_many_owned(self.permits(bytes)).await.expect("it is never closed")
    }

    fn permits(&self, bytes: usize) -> u32 {
        bytes.min(self.share_bytes as usize) as u32
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.unread.lock().expect("no holder panics")
    }

    /// `response`, which counts here until it is written.
    pub fn track(self: &Arc<Self>, response: Bytes, now: Instant) -> Bytes {
        let mut unread = self.lock();
        let number = unread.last_key_value().map_or(0, |(last, _)| last + 1);
        unread.insert(number, now);
        self.has_some.notify_one();
        holding(response, Box::new(Unread(self.clone(), number)))
    }

    /// Resolves when the connection must be closed.
    pub async fn overdue(&self, shared: &Shared) {
        loop {
            if self.lock().is_empty() {
                self.has_some.notified().await;
            }
            let shortages = shared.shortages();
            shared.host.sleep(CHECK_EVERY).await;
            let patience = if shared.shortages() == shortages { PATIENCE } else { PATIENCE_IN_NEED };
            if self.lock().first_key_value().is_some_and(|(_, made)| shared.host.now().since(*made) >= patience) {
                return;
            }
        }
    }
}
