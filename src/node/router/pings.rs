//! Pings other stores to measure round-trip times. The results reveal a slow link, distinguish a frozen node from a
//! busy one, and extend timeouts that assume nearby nodes. A node responds to a ping without involving its store, so
//! disk and shard load do not affect the time.
//!
//! The response also reports whether the store is *stalled*, for example on a hung disk. A store is *unresponsive* if
//! it is stalled or its node is *silent*, meaning that pings get no response. Such a store has lost its leaderships or
//! soon will, so requests can skip it instead of timing out once per shard.

use std::{collections::BTreeMap, time::Duration};

use matrixkv_base::{
    mutex::lock,
    types::{Instant, StoreId},
    wire::{Request, Response, StoreState},
};
use matrixkv_env::Channel;

use super::{Router, RouterState, liveness::LastResponseAge};
use crate::metrics::DelaySamples;

/// Maximum number of peers that a node pings continuously. It picks the stores whose ids follow its own.
const PINGED_PEERS_MAX: usize = 8;
/// Minimum interval between two pings to the same store.
const PING_INTERVAL_MIN: Duration = Duration::from_millis(200);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct PingState {
    /// When the last ping was sent, and whether it is still in flight.
    last_ping: Option<(Instant, bool)>,
    /// When the oldest of the unanswered pings to the store was sent, or `None` if the store has responded since the
    /// last ping.
    no_response_since: Option<Instant>,
    last_response_at: Instant,
    /// When the store last responded with [`Response::StoreStalled`].
    last_stalled_at: Option<Instant>,
    round_trips: DelaySamples,
}

/// The ping results for each store.
#[derive(Default)]
pub(super) struct PingTracker(BTreeMap<StoreId, PingState>);

impl PingState {
    fn is_stalled(&self) -> bool {
        self.last_stalled_at == Some(self.last_response_at)
    }

    fn is_silent(&self, election_timeout: Duration, now: Instant) -> bool {
        let timeout = || election_timeout + 2 * self.round_trips.median(now).unwrap_or_default();
        self.no_response_since.is_some_and(|since| now.since(since) >= timeout())
    }
}

impl Router {
    /// Returns whether the local store has not ticked for longer than an election timeout, after which its leaders get
    /// replaced.
    #[inline]
    pub(super) fn is_local_store_stalled(&self, now: Instant) -> bool {
        self.node_status.last_store_tick.age(now) >= self.election_timeout + self.tick_interval
    }

    /// Returns this node's response to a ping, which reports whether its store is stalled.
    pub(crate) fn ping_response(&self) -> Response {
        let is_stalled = self.is_local_store_stalled(self.env.now()) && self.known_cluster_version().is_some();
        if is_stalled { Response::StoreStalled } else { Response::Pong }
    }

    /// Pings `store` in the background, unless a ping is in flight or was sent very recently.
    fn begin_ping(&self, store: StoreId) {
        let address = self.address_book().stores.get(&store).map(|info| info.client_address.clone());
        let is_remote = |address: &String| !self.rpc.is_own_address(address);
        let (Some(address), started_at) = (address.filter(is_remote), self.env.now()) else { return };
        {
            let mut state = lock(&self.state);
            let ping_state = state.pings.0.entry(store).or_default();
            if ping_state
                .last_ping
                .is_some_and(|(last, is_in_flight)| is_in_flight || started_at.since(last) < PING_INTERVAL_MIN)
            {
                return;
            }
            ping_state.last_ping = Some((started_at, true));
            ping_state.no_response_since.get_or_insert(started_at);
        }
        let env = self.env.clone();
        let rpc = self.rpc.clone();
        let state = self.state.clone();
        self.env.spawn("ping", async move {
            let response = rpc.call(Channel::Client, &address, Request::Ping, PING_TIMEOUT).await;
            let (now, mut state) = (env.now(), lock(&state));
            let ping_state = state.pings.0.entry(store).or_default();
            ping_state.last_ping = Some((started_at, false));
            if let Ok(response) = response {
                ping_state.last_stalled_at =
                    if response == Response::StoreStalled { Some(now) } else { ping_state.last_stalled_at };
                (ping_state.no_response_since, ping_state.last_response_at) = (None, now);
                ping_state.round_trips.add(now, now.since(started_at));
            }
        });
    }

    /// Returns the median round-trip time to `store`, if there are recent samples.
    pub(crate) fn median_round_trip(&self, store: StoreId) -> Option<Duration> {
        lock(&self.state).pings.0.get(&store)?.round_trips.median(self.env.now())
    }

    /// Returns the name and round-trip time of each responding peer. Also starts a ping to each peer, so that the next
    /// call has data for those that are not pinged continuously.
    pub(crate) fn round_trips(&self) -> Vec<(String, Duration)> {
        let mut peers: Vec<_> = self.address_book().stores.values().cloned().collect();
        peers.retain(|info| !info.state.is_lost_or_removed() && !self.is_silent(info.id));
        let latest = |store| lock(&self.state).pings.0.get(&store)?.round_trips.latest();
        let measured = peers.into_iter().filter_map(|info| {
            let time = self.median_round_trip(info.id).or_else(|| latest(info.id))?;
            Some((info.name, time))
        });
        measured.collect()
    }

    /// Returns whether pings to `store` have had no response for an election timeout. Each call also starts a ping if
    /// one is due.
    pub(crate) fn is_silent(&self, store: StoreId) -> bool {
        self.begin_ping(store);
        let now = self.env.now();
        lock(&self.state).pings.0.get(&store).is_some_and(|ping_state| ping_state.is_silent(self.election_timeout, now))
    }

    /// Returns whether `store` does not respond to pings or is stalled. Each call also starts a ping if one is due.
    pub(super) fn is_unresponsive(&self, store: StoreId) -> bool {
        self.begin_ping(store);
        self.seems_unresponsive(&lock(&self.state), store, self.env.now())
    }

    /// Returns whether `store` is unresponsive according to earlier pings, without starting a new one.
    pub(super) fn seems_unresponsive(&self, state: &RouterState, store: StoreId, now: Instant) -> bool {
        // A store that has just responded to a request is responsive, whatever the pings show. If the direct link is
        // broken, the store misses the pings but still serves requests that another node relays.
        if state.last_responses.last_response_age(store, now) == LastResponseAge::JustNow {
            return false;
        }
        if store == state.local_store_id {
            return self.is_local_store_stalled(now);
        }
        state
            .pings
            .0
            .get(&store)
            .is_some_and(|ping_state| ping_state.is_stalled() || ping_state.is_silent(self.election_timeout, now))
    }

    /// Returns whether the shard of `key` lacks a quorum only because of stores that were stalled (running but not
    /// making progress, as on a hung disk) within the last `period`. Each call also starts any due pings to the shard's
    /// voters.
    pub fn is_quorum_stalled(&self, key: &[u8], period: Duration) -> bool {
        let Some(route) = lock(&self.state).route_cache.find_arc_at_or_before(key).cloned() else { return false };
        route.shard.voters().for_each(|peer| self.begin_ping(peer.store));
        let (now, state) = (self.env.now(), &mut *lock(&self.state));
        if self.is_local_store_stalled(now) {
            state.pings.0.entry(state.local_store_id).or_default().last_stalled_at = Some(now);
        }
        let mut working = 0;
        let mut stalled = 0;
        for peer in route.shard.voters() {
            match state.pings.0.get(&peer.store) {
                Some(ping_state) if ping_state.is_silent(self.election_timeout, now) => {}
                Some(ping_state) if ping_state.last_stalled_at.is_some_and(|at| now.since(at) < period) => stalled += 1,
                _ => working += 1,
            }
        }
        let majority = route.shard.voters().count() / 2 + 1;
        working < majority && working + stalled >= majority
    }

    /// Returns whether `store` has responded to a ping after `since`.
    pub(super) fn has_responded_since(&self, store: StoreId, since: Instant) -> bool {
        lock(&self.state).pings.0.get(&store).is_some_and(|ping_state| ping_state.last_response_at > since)
    }

    /// Returns whether the newest store with this client address [is unresponsive](Self::is_unresponsive).
    pub(crate) fn is_address_unresponsive(&self, address: &str) -> bool {
        let store =
            self.address_book().stores.values().rfind(|info| info.client_address == address).map(|info| info.id);
        store.is_some_and(|store| self.is_unresponsive(store))
    }

    /// Pings up to [`PINGED_PEERS_MAX`] peers, and returns the lower median of their typical round-trip times. A high
    /// value means that this node is far from most of its peers.
    pub(crate) fn measure_median_round_trip(&self) -> Duration {
        let own = self.own_store_id();
        let address_book = self.address_book();
        let ring = address_book.stores.range(own..).chain(address_book.stores.range(..own)).map(|(_, info)| info);
        let peers = ring.filter(|info| info.id != own && matches!(info.state, StoreState::Up | StoreState::Draining));
        let peers: Vec<_> = peers.map(|info| info.id).take(PINGED_PEERS_MAX).collect();
        drop(address_book);
        peers.iter().for_each(|store| self.begin_ping(*store));
        let mut times: Vec<_> = peers.into_iter().filter_map(|store| self.median_round_trip(store)).collect();
        times.sort_unstable();
        self.rpc.set_farthest_peer_round_trip(times.last().copied().unwrap_or_default());
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}
