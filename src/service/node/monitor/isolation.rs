//! Decides when this node counts as cut off because it can serve nothing, and when it no longer does. A healthy node
//! sends nothing for that, so its shards can become quiet.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};

use crate::{
    env::{Env, within},
    router::Router,
};

/// The interval between two looks for signs of an outage, and between the reads that test for one.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Such a read has as much time as a command, so that a slow node keeps its clients.
const READ_TIMEOUT: Duration = Duration::from_millis(2500);
/// The node counts as cut off after this many election timeouts. An election takes up to two, and may be repeated.
const ELECTION_TIMEOUTS: u32 = 5;
/// The least such time, in which a slow read can still succeed.
const OUTAGE_MIN: Duration = Duration::from_secs(3);

/// Keeps the status of the node up to date.
pub(in crate::node) async fn watch<E: Env>(router: Router<E>) {
    let (env, status) = (router.env(), router.node());
    let timeout = OUTAGE_MIN.max(router.election_timeout() * ELECTION_TIMEOUTS);
    loop {
        env.sleep(CHECK_EVERY).await;
        let is_suspect = status.take_failure() || router.seems_isolated();
        let has_served = status.take_success();
        if is_suspect && !has_served && within(env, timeout, wait_for_service(&router)).await.is_none() {
            status.set_cut_off(true);
            wait_for_service(&router).await;
            status.set_cut_off(false);
        }
    }
}

/// Resolves when a shard answers.
async fn wait_for_service<E: Env>(router: &Router<E>) {
    // Reads overlap, so that a lost one delays nothing. Their timeout limits their number.
    let mut reads = FuturesUnordered::new();
    while !router.node().take_success() {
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
