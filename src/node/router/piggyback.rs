//! Lets background writes wait for the node's next request, so that both share one disk sync.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use matrixkv_env::{Platform, within};
use tokio::sync::Notify;

/// Wakes the task that writes the secondary keys of committed transactions when the node's next request starts, so that
/// its writes share a disk sync with that request. Only one task may wait at a time.
#[derive(Default)]
pub(crate) struct RequestStartNotifier {
    has_waiter: AtomicBool,
    request_started: Notify,
}

impl RequestStartNotifier {
    /// Resolves when the next request begins, or after `timeout`.
    pub async fn wait_for_next_request(&self, env: &Platform, timeout: Duration) {
        // Create the listener before setting the flag, so that a request that sees the flag wakes this task.
        let request = self.request_started.notified();
        self.has_waiter.store(true, Ordering::Release);
        within(env, timeout, request).await;
        self.has_waiter.store(false, Ordering::Relaxed);
    }

    /// Signals that a request is starting, and returns whether background writes were waiting to share its disk sync.
    /// If so, the caller should let those writes run first, because the request may need the same keys.
    pub(super) fn wake_waiting_background_writes(&self) -> bool {
        let is_awaited = self.has_waiter.load(Ordering::Relaxed) && self.has_waiter.swap(false, Ordering::AcqRel);
        if is_awaited {
            self.request_started.notify_waiters();
        }
        is_awaited
    }
}
