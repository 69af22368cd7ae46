//! Lets background writes wait for the node's next request, so that both share one sync.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::sync::Notify;

use crate::env::{Env, within};

/// The signal that a request begins. One task at a time waits for it.
#[derive(Default)]
pub(crate) struct Piggyback {
    awaits_request: AtomicBool,
    request: Notify,
}

impl Piggyback {
    /// Resolves when the next request begins, or after `timeout`.
    pub async fn wait<E: Env>(&self, env: &E, timeout: Duration) {
        // The listener exists before the flag is set, so a request that sees the flag wakes this task.
        let request = self.request.notified();
        self.awaits_request.store(true, Ordering::Release);
        within(env, timeout, request).await;
        self.awaits_request.store(false, Ordering::Relaxed);
    }

    /// A request begins. Whether writes have waited for it, which should go first: it may need their keys.
    pub(super) fn hurry(&self) -> bool {
        let is_awaited =
            self.awaits_request.load(Ordering::Relaxed) && self.awaits_request.swap(false, Ordering::AcqRel);
        if is_awaited {
            self.request.notify_waiters();
        }
        is_awaited
    }
}
