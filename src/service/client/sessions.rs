//! The sessions of a client with retries. A session has one open write at a time, so each concurrent write leases its
//! own. A slow write then holds back no acknowledgement of the others.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use super::{
    Failure,
    nodes::{Nodes, Request},
};
use crate::{
    env::Env,
    types::{ClusterVersion, Instant},
};

/// A cluster without sessions is asked again after this time, since it may have been upgraded.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// All sessions of one client.
pub(super) struct Sessions {
    /// A random name. The name of a session adds its slot.
    client: String,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The version of a cluster never falls, so this stays true.
    is_supported: bool,
    next_question: Instant,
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

    /// Whether all nodes know sessions. An older build would ignore the header.
    pub async fn are_supported<E: Env>(&self, nodes: &Nodes<E>) -> Result<bool, Failure> {
        let State { is_supported, next_question, .. } = *self.state();
        if is_supported || nodes.env.now() < next_question {
            return Ok(is_supported);
        }
        let answer = nodes.ask(Request::get("/version")).await.map_err(|error| Failure::NotNow(error.to_string()))?;
        let build: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        let mut state = self.state();
        state.is_supported |= build["cluster-version"].as_u64() >= Some(ClusterVersion::SESSIONS.0.into());
        state.next_question = nodes.env.now() + ASK_AGAIN_AFTER;
        Ok(state.is_supported)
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

impl Drop for Lease<'_> {
    fn drop(&mut self) {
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
