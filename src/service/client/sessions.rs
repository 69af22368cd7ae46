//! The sessions of a client with retries. A session has one open write at a time, so each concurrent write leases its
//! own. A slow write then holds back no acknowledgement of the others.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use super::{
    Failure,
    http::{Answer, reason},
    nodes::Nodes,
    request::Request,
};
use crate::{env::Env, invariant::invariant, types::ClusterVersion};

/// All sessions of one client.
pub(super) struct Sessions {
    /// A random name. The name of a session adds its slot.
    client: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The version of the cluster, once a node has named one that this build supports. It never falls.
    version: Option<ClusterVersion>,
    slots: usize,
    /// The last one is leased first, so that the others expire when fewer writes run at once.
    free_slots: Vec<usize>,
    last_number: u64,
    /// Microseconds by which shards have demanded numbers ahead of this machine's clock.
    ahead: u64,
}

/// A session with an open write. Dropping it frees the session, whose next number acknowledges this one.
pub(super) struct Lease<'a> {
    sessions: &'a Sessions,
    slot: usize,
    /// The value of `Client-Session`.
    pub header: String,
}

impl Sessions {
    pub fn new(client: String) -> Sessions {
        Sessions { client, state: Mutex::default() }
    }

    /// The version of the cluster at the first call. It fails for a cluster that is too old for this build, which may
    /// ignore the header of a session and apply each retry.
    pub async fn cluster_version<E: Env>(&self, nodes: &Nodes<E>) -> Result<ClusterVersion, Failure> {
        if let Some(version) = self.state().version {
            return Ok(version);
        }
        let mut last = "no node is given".to_owned();
        for node in nodes.in_order() {
            let answer = node.ask(&nodes.env, nodes.timeout, Request::get("/version")).await;
            match answer.map_err(|error| error.to_string()).and_then(|(answer, _)| version_in(&answer)) {
                Ok(version) => {
                    version.demand_supported().map_err(|old| Failure::Invalid(old.to_string()))?;
                    self.state().version = Some(version);
                    return Ok(version);
                }
                Err(why) => last = why,
            }
        }
        Err(Failure::NotNow(last))
    }

    /// Opens a write with a number of `at_least` or more.
    pub fn lease(&self, unix_time: Duration, at_least: u64) -> Lease<'_> {
        let mut state = self.state();
        // A shard refuses the numbers that expired sessions have reached. Following the clock keeps new numbers above
        // those, so a wrong clock costs only a refusal, from which this client learns the difference.
        let micros = unix_time.as_micros() as u64;
        state.ahead = state.ahead.max(at_least.saturating_sub(micros));
        state.last_number = micros.saturating_add(state.ahead).max(state.last_number.saturating_add(1));
        let slot = state.free_slots.pop().unwrap_or(state.slots);
        state.slots = state.slots.max(slot + 1);
        Lease { sessions: self, slot, header: format!("{}-{slot} {}", self.client, state.last_number) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}

/// The version in an answer to `GET /version`. An error says that another node, or a later try, may know it.
pub fn version_in(answer: &Answer) -> Result<ClusterVersion, String> {
    let build: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    match (answer.status, build["cluster-version"].as_u64()) {
        (408 | 429 | 500.., _) => Err(reason(answer.status, &answer.body)),
        (_, Some(0)) => Err("the node is not registered with Prophet yet".into()),
        (_, Some(version)) => Ok(ClusterVersion(version.try_into().unwrap_or(u16::MAX))),
        // The first releases name their build, but no cluster version.
        (200, None) if build["wire"].is_u64() => Ok(ClusterVersion::FIRST),
        // A proxy may pass only some routes on.
        (_, None) => Ok(ClusterVersion::OLDEST),
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        invariant!(!self.sessions.state().free_slots.contains(&self.slot), "two open writes have shared a session");
        self.sessions.state().free_slots.push(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_writes_share_no_session_and_numbers_grow_when_the_clock_goes_back() {
        let sessions = Sessions::new("c".into());
        let lease = |micros, at_least| sessions.lease(Duration::from_micros(micros), at_least);
        let open = lease(50, 0);
        assert_eq!(open.header, "c-0 50");
        assert_eq!(lease(10, 0).header, "c-1 51");
        assert_eq!(lease(10, 900).header, "c-1 900");
        assert_eq!(lease(30, 0).header, "c-1 920");
    }
}
