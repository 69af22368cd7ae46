//! Ends a long-lived call when its login becomes invalid, its deadline expires, or its node loses contact with the
//! leader.

use std::{pin::pin, time::Duration};

use matrixkv_base::types::Instant;

use super::session::Session;
use crate::{
    format::{Status, schema::Field},
    mvcc::KeyspaceCache,
};

/// The interval at which a stream checks its login, and its node's contact with the cluster.
const STREAM_HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A stream with the `hasleader` header checks that its node can still reach the cluster by reading the keyspace's head
/// (metadata) row. It does so once the node has not read that row for this long.
const CLUSTER_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);
/// How long a stream that requires a leader waits for the cluster before it fails, so that its client tries another
/// node. etcd uses the same timeout.
pub(crate) const REQUIRE_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// The options that a client has set in the headers of a call.
#[derive(Clone, Copy)]
pub(crate) struct CallOptions {
    /// Whether the call must fail on a node that cannot reach the cluster, so that its client tries another node. Set
    /// by the `hasleader` header.
    pub needs_leader: bool,
    /// The time at which the client gives up.
    pub deadline: Option<Instant>,
    /// The fields of the response message if the client uses JSON, or `None` for gRPC.
    pub json_response_schema: Option<&'static [Field]>,
}

/// Runs until a stream must end, and returns the reason. It runs beside the stream's work, so it also ends a stream
/// that is busy, idle or blocked on its client.
pub(crate) async fn wait_for_stream_termination(session: &Session, options: CallOptions) -> Result<(), Status> {
    let host = session.cache().host();
    loop {
        let remaining = options.deadline.map(|deadline| deadline.since(host.now()));
        if remaining == Some(Duration::ZERO) {
            return Err(Status::DEADLINE_EXCEEDED);
        }
        host.sleep(remaining.unwrap_or(STREAM_HEALTH_CHECK_INTERVAL).min(STREAM_HEALTH_CHECK_INTERVAL)).await;
        session.require_valid_login()?;
        if options.needs_leader {
            let cache = session.cache();
            if host.now().since(cache.head_confirmed_at()) > CLUSTER_CONTACT_AGE_MAX {
                let mut sync = pin!(cache.read_linearizable_head());
                while host.with_timeout(STREAM_HEALTH_CHECK_INTERVAL, &mut sync).await.is_none() {
                    require_leader(cache)?;
                }
            }
            require_leader(cache)?;
        }
    }
}

/// Fails if this node has lost contact with the cluster, as judged by its reads of the keyspace's head (metadata) row.
/// Reads that fail fast, such as under overload, count only if the failures persist. This check both ends open streams
/// and rejects new calls, so that a client whose stream was ended does not reconnect to this node and hang.
pub(crate) fn require_leader(cache: &KeyspaceCache) -> Result<(), Status> {
    let host = cache.host();
    let unreachable_for = cache.unreachable_for();
    let is_isolated = host.is_isolated();
    if unreachable_for < STREAM_HEALTH_CHECK_INTERVAL && !is_isolated {
        return Ok(());
    }
    let timeout = host.add_round_trip_margin(REQUIRE_LEADER_TIMEOUT);
    // Do not tell the client to try another node if the keyspace's head row is unreadable because a quorum's disks are
    // stalled: no other node could read it either. Detecting a stall takes time, so call `is_quorum_stalled` even
    // before the timeout has expired.
    let is_stall = host.is_quorum_stalled(&cache.row_keys.head_row_key(), timeout);
    if (is_isolated || unreachable_for >= timeout) && !is_stall { Err(Status::NO_LEADER) } else { Ok(()) }
}
