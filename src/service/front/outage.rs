//! Decides when the Redis port closes because this node can serve nothing, and when it opens again.
//!
//! A client of Sentinel asks for the master only when its connection breaks, so errors alone keep it on such a node for
//! ever. Lettuce and node-redis then ask only the first sentinel that takes their connection.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};

use super::Front;
use crate::env::{Env, within};

/// The interval between two looks for signs of an outage, and between the reads that test for one.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Such a read has as much time as a command, so that a slow node keeps its clients.
const READ_TIMEOUT: Duration = Duration::from_millis(2500);
/// The port closes after this many election timeouts. An election takes up to two, and may be repeated.
const ELECTION_TIMEOUTS: u32 = 5;
/// The least such time, in which a slow read can still succeed.
const OUTAGE_MIN: Duration = Duration::from_secs(3);

/// Detects outages. A healthy node sends nothing for that, so its shards can become quiet.
#[derive(Default)]
pub(crate) struct OutageDetector {
    /// Whether a command has failed for lack of service since the last look.
    has_failed: AtomicBool,
    /// Whether a shard has answered a command since the last look.
    has_served: AtomicBool,
}

impl OutageDetector {
    pub fn note_failure(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    pub fn note_success(&self) {
        self.has_served.store(true, Ordering::Relaxed);
    }

    /// Resolves when no shard has answered for longer than an election takes.
    pub async fn wait_for_outage<E: Env>(&self, front: &Front<E>) {
        let router = &front.router;
        let timeout = OUTAGE_MIN.max(router.election_timeout() * ELECTION_TIMEOUTS);
        loop {
            router.env().sleep(CHECK_EVERY).await;
            let is_suspect = self.has_failed.swap(false, Ordering::Relaxed) || router.seems_isolated();
            let has_served = self.has_served.swap(false, Ordering::Relaxed);
            if is_suspect && !has_served && within(router.env(), timeout, self.wait_for_service(front)).await.is_none()
            {
                return;
            }
        }
    }

    /// Resolves when a shard answers.
    pub async fn wait_for_service<E: Env>(&self, front: &Front<E>) {
        let router = &front.router;
        // Reads overlap, so that a lost one delays nothing. Their timeout limits their number.
        let mut reads = FuturesUnordered::new();
        while !self.has_served.swap(false, Ordering::Relaxed) {
            reads.push(within(router.env(), READ_TIMEOUT, router.can_read_some_shard()));
            let success = async {
                while let Some(result) = reads.next().await {
                    if result == Some(true) {
                        return;
                    }
                }
                std::future::pending().await
            };
            if within(router.env(), CHECK_EVERY, success).await.is_some() {
                return;
            }
        }
    }
}
