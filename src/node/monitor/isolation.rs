//! Detects when this node is isolated, which means that it can serve no request, and when it recovers. A healthy node
//! sends no messages for this check, so its shards can quiesce.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use matrixkv_env::within;

use crate::router::Router;

/// The interval between two checks for signs of an outage, and between the test reads that confirm one.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of a read that tests whether the node is isolated. It is as long as that of a client command, so that a
/// node that is slow but still serves its clients does not count as isolated.
const PROBE_READ_TIMEOUT: Duration = Duration::from_millis(2500);
/// The node counts as isolated once it has failed to serve any request for this many election timeouts. An election
/// takes up to two of them, and may be repeated.
const ELECTION_TIMEOUTS_BEFORE_ISOLATION: u32 = 5;
/// The minimum time for which a node must fail to serve any request before it counts as isolated. It is long enough for
/// a slow read to succeed.
const OUTAGE_BEFORE_ISOLATION_MIN: Duration = Duration::from_secs(3);

/// Keeps the flag `is_isolated` in the node's status up to date.
pub(crate) async fn monitor_isolation(router: Router) {
    let env = router.env();
    let status = router.node_status();
    let timeout = OUTAGE_BEFORE_ISOLATION_MIN.max(router.election_timeout() * ELECTION_TIMEOUTS_BEFORE_ISOLATION);
    loop {
        env.sleep(OUTAGE_CHECK_INTERVAL).await;
        let is_suspect = status.take_has_recent_request_failure() || router.seems_isolated();
        let has_served = status.take_has_recent_shard_response();
        if is_suspect && !has_served && within(env, timeout, wait_for_successful_request(&router)).await.is_none() {
            status.set_isolated(true);
            wait_for_successful_request(&router).await;
            status.set_isolated(false);
        }
    }
}

/// Resolves once a client request or a test read of some shard succeeds.
async fn wait_for_successful_request(router: &Router) {
    // Start each test read without waiting for the earlier ones, so that a read that gets no response delays nothing.
    // Each read times out after `PROBE_READ_TIMEOUT`, which bounds how many are in flight.
    let mut reads = FuturesUnordered::new();
    while !router.node_status().take_has_recent_shard_response() {
        reads.push(within(router.env(), PROBE_READ_TIMEOUT, router.can_read_some_shard()));
        let success = async {
            while let Some(result) = reads.next().await {
                if result == Some(true) {
                    return;
                }
            }
            std::future::pending().await
        };
        if within(router.env(), OUTAGE_CHECK_INTERVAL, success).await.is_some() {
            return;
        }
    }
}
