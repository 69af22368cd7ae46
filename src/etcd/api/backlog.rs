//! The responses that the client of a connection has not read. They hold memory that others need, and under HTTP/2's
//! flow control no timeout of TCP notices a client that has stopped. Only closing the connection frees them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::types::Instant;
use tokio::sync::Notify;

use crate::{host::holding, mvcc::Shared};

/// The time for a client to read a response, as on the other ports.
const PATIENCE: Duration = Duration::from_secs(60);
/// The same while watchers wait for memory.
const PATIENCE_IN_NEED: Duration = Duration::from_secs(3);
const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Backlog {
    /// When each response was made, by ascending numbers.
    unread: Mutex<BTreeMap<u64, Instant>>,
    has_some: Notify,
}

struct Unread(Arc<Backlog>, u64);

impl Drop for Unread {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl Backlog {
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
            let refusals = shared.refused_events();
            shared.host.sleep(CHECK_EVERY).await;
            let patience = if shared.refused_events() == refusals { PATIENCE } else { PATIENCE_IN_NEED };
            if self.lock().first_key_value().is_some_and(|(_, made)| shared.host.now().since(*made) >= patience) {
                return;
            }
        }
    }
}
