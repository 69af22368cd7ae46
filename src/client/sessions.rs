//! The session pool of a client with retries. A session allows one write in flight at a time, so each concurrent write
//! leases its own session. A slow write therefore never delays the acknowledgement of the others.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::{invariant::invariant, types::ClusterVersion};

use super::{
    Failure,
    http::{Answer, format_error_response},
    nodes::NodePool,
    request::Request,
    response_error::ResponseError,
};

/// The pool of all sessions of one client.
pub(super) struct SessionPool {
    /// The client's random name. A session's name is this name followed by the session's slot number.
    client_name: String,
    state: Mutex<SessionPoolState>,
}

#[derive(Default)]
struct SessionPoolState {
    /// The cluster version, cached once a node has reported one that this build supports. Caching is safe because a
    /// cluster's version never decreases.
    cluster_version: Option<ClusterVersion>,
    /// Number of sessions created so far.
    session_count: usize,
    /// The slot numbers of the idle sessions. They are reused in LIFO order, so that surplus sessions stay unused and
    /// expire when concurrency drops.
    idle_session_slots: Vec<usize>,
    last_sequence_number: u64,
    /// The sequence numbers of writes are derived from this machine's clock, in microseconds, plus this offset. The
    /// offset is raised when a shard rejects a sequence number as stale.
    clock_offset_micros: u64,
}

/// A client session that one write has borrowed from the pool. Dropping the lease returns the session. The session's
/// next write then tells the shard that it can forget the result of this one.
pub(super) struct SessionLease<'a> {
    sessions: &'a SessionPool,
    slot: usize,
    /// The value of the write's `Client-Session` header.
    pub session_header_value: String,
}

impl SessionPool {
    pub fn new(client_name: String) -> SessionPool {
        SessionPool { client_name, state: Mutex::default() }
    }

    /// Returns the cluster version, fetched on the first call and then cached. Fails if the cluster is too old for this
    /// build, because it might ignore the session header and apply every retry.
    pub async fn cluster_version(&self, nodes: &NodePool) -> Result<ClusterVersion, Failure> {
        if let Some(version) = self.state().cluster_version {
            return Ok(version);
        }
        let mut last_error = "no node address was given".to_owned();
        for node in nodes.in_priority_order() {
            let response = node.send(&nodes.env, nodes.timeout, Request::get("/version")).await;
            match response.map_err(ResponseError::new).and_then(|(response, _)| parse_cluster_version(&response)) {
                Ok(version) => {
                    version.ensure_supported().map_err(|old| Failure::Invalid(old.to_string()))?;
                    self.state().cluster_version = Some(version);
                    return Ok(version);
                }
                Err(error) => last_error = error.to_string(),
            }
        }
        Err(Failure::NotNow(last_error))
    }

    /// Takes an idle session, or a new one, for the exclusive use of one write. The write gets a sequence number of
    /// `at_least` or higher.
    pub fn lease(&self, unix_time: Duration, at_least: u64) -> SessionLease<'_> {
        let mut state = self.state();
        // Derive sequence numbers from the wall clock. A shard cannot tell a new session from one that has expired, so
        // it rejects any number that an expired session has already reached. Numbers based on the clock stay above
        // those. If this machine's clock is behind, one write is rejected, and the rejection tells the client how much
        // to add to its clock.
        let micros = unix_time.as_micros() as u64;
        state.clock_offset_micros = state.clock_offset_micros.max(at_least.saturating_sub(micros));
        state.last_sequence_number =
            micros.saturating_add(state.clock_offset_micros).max(state.last_sequence_number.saturating_add(1));
        let slot = state.idle_session_slots.pop().unwrap_or(state.session_count);
        state.session_count = state.session_count.max(slot + 1);
        SessionLease {
            sessions: self,
            slot,
            session_header_value: format!("{}-{slot} {}", self.client_name, state.last_sequence_number),
        }
    }

    fn state(&self) -> MutexGuard<'_, SessionPoolState> {
        self.state.lock().expect("lock poisoned")
    }
}

/// Parses the cluster version from a `GET /version` response. An error is transient: another node, or a retry, may
/// succeed.
pub fn parse_cluster_version(response: &Answer) -> Result<ClusterVersion, ResponseError> {
    let build: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    match (response.status, build["cluster-version"].as_u64()) {
        (408 | 429 | 500.., _) => Err(ResponseError(format_error_response(response.status, &response.body))),
        (_, Some(0)) => Err(ResponseError::new("the node is not registered with Prophet yet")),
        (_, Some(version)) => Ok(ClusterVersion(version.try_into().unwrap_or(u16::MAX))),
        // The earliest releases report their wire version, but no cluster version.
        (200, None) if build["wire"].is_u64() => Ok(ClusterVersion::FIRST),
        // A proxy may not forward `/version`. Assume the oldest supported version.
        (_, None) => Ok(ClusterVersion::OLDEST_SUPPORTED),
    }
}

impl Drop for SessionLease<'_> {
    fn drop(&mut self) {
        invariant!(
            !self.sessions.state().idle_session_slots.contains(&self.slot),
            "two in-flight writes shared a session"
        );
        self.sessions.state().idle_session_slots.push(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_get_separate_sessions_and_increasing_sequence_numbers() {
        let sessions = SessionPool::new("c".into());
        let lease = |micros, at_least| sessions.lease(Duration::from_micros(micros), at_least);
        let open = lease(50, 0);
        assert_eq!(open.session_header_value, "c-0 50");
        assert_eq!(lease(10, 0).session_header_value, "c-1 51");
        assert_eq!(lease(10, 900).session_header_value, "c-1 900");
        assert_eq!(lease(30, 0).session_header_value, "c-1 920");
    }
}
