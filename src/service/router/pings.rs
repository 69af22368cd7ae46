//! Round trips to other stores. They show a slow link, tell a frozen node from a busy one, and stretch the waits that
//! are meant for near nodes. A node answers a ping without its store, so neither disk nor shards have a part in that time.
//!
//! The answer says whether the store is *stalled*, as on a hung disk. A store that is stalled, or whose node is silent,
//! is *unresponsive*: it has lost its leaderships or soon will, so this one fact spares the wait at each of its shards.

use std::{collections::BTreeMap, time::Duration};

use super::{Router, State, silence::Heard};
use crate::{
    env::{Channel, Env},
    metrics::Samples,
    mutex::lock,
    types::{Instant, StoreId},
    wire::{Request, Response, StoreState},
};

/// The stores that a node measures all the time: those with the next ids.
const MEASURED_MAX: usize = 8;
/// The least time between two pings to a store.
const PING_EVERY: Duration = Duration::from_millis(200);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Pinged {
    /// The beginning of the last ping, and whether it is under way.
    last: Option<(Instant, bool)>,
    /// The beginning of the first one without an answer.
    unanswered: Option<Instant>,
    answered: Instant,
    /// The time of the last [`Response::Stalled`].
    stalled: Option<Instant>,
    round_trips: Samples,
}

/// By store.
#[derive(Default)]
pub(super) struct Pings(BTreeMap<StoreId, Pinged>);

impl Pinged {
    fn is_stalled(&self) -> bool {
        self.stalled == Some(self.answered)
    }

    fn is_silent(&self, election_timeout: Duration, now: Instant) -> bool {
        let patience = || election_timeout + 2 * self.round_trips.median(now).unwrap_or_default();
        self.unanswered.is_some_and(|since| now.since(since) >= patience())
    }
}

impl<E: Env> Router<E> {
    /// Whether this node's store has missed its ticks for as long as its leaders would last.
    #[inline]
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.node.store_tick.age(now) >= self.election_timeout + self.tick
    }

    /// This node's answer to a ping of its store.
    pub(crate) fn answer_ping(&self) -> Response {
        let is_stalled = self.is_stalled(self.env.now()) && self.known_version().is_some();
        if is_stalled { Response::Stalled } else { Response::Pong }
    }

    /// Pings `store`, unless that is under way or has just been done.
    fn begin_ping(&self, store: StoreId) {
        let address = self.address_book().stores.get(&store).map(|info| info.client_address.clone());
        let is_possible = |address: &String| !self.rpc.is_own(address);
        let (Some(address), began) = (address.filter(is_possible), self.env.now()) else { return };
        {
            let mut state = lock(&self.state);
            let pinged = state.pings.0.entry(store).or_default();
            if pinged.last.is_some_and(|(last, is_under_way)| is_under_way || began.since(last) < PING_EVERY) {
                return;
            }
            pinged.last = Some((began, true));
            pinged.unanswered.get_or_insert(began);
        }
        let (env, rpc, state) = (self.env.clone(), self.rpc.clone(), self.state.clone());
        self.env.spawn("ping", async move {
            let answer = rpc.call(Channel::Client, &address, Request::Ping, PING_TIMEOUT).await;
            let (now, mut state) = (env.now(), lock(&state));
            let pinged = state.pings.0.entry(store).or_default();
            pinged.last = Some((began, false));
            if let Ok(answer) = answer {
                pinged.stalled = if answer == Response::Stalled { Some(now) } else { pinged.stalled };
                (pinged.unanswered, pinged.answered) = (None, now);
                pinged.round_trips.add(now, now.since(began));
            }
        });
    }

    /// The typical round trip to `store`, if it was measured lately.
    pub(crate) fn round_trip(&self, store: StoreId) -> Option<Duration> {
        lock(&self.state).pings.0.get(&store)?.round_trips.median(self.env.now())
    }

    /// The round trip to each peer that answers, with its name. The peers that are not measured all the time are pinged
    /// now, for the next call.
    pub(crate) fn round_trips(&self) -> Vec<(String, Duration)> {
        let mut peers: Vec<_> = self.address_book().stores.values().cloned().collect();
        peers.retain(|info| !info.state.is_gone() && !self.is_silent(info.id));
        let latest = |store| lock(&self.state).pings.0.get(&store)?.round_trips.latest();
        let measured = peers.into_iter().filter_map(|info| {
            let time = self.round_trip(info.id).or_else(|| latest(info.id))?;
            Some((info.name, time))
        });
        measured.collect()
    }

    /// Whether `store` has left pings unanswered for as long as its leaders would last. Each call keeps them going.
    pub(crate) fn is_silent(&self, store: StoreId) -> bool {
        self.begin_ping(store);
        let now = self.env.now();
        lock(&self.state).pings.0.get(&store).is_some_and(|pinged| pinged.is_silent(self.election_timeout, now))
    }

    /// Whether `store` is silent or stalled. Each call keeps the pings going.
    pub(super) fn is_unresponsive(&self, store: StoreId) -> bool {
        self.begin_ping(store);
        self.seems_unresponsive(&lock(&self.state), store, self.env.now())
    }

    /// As [`Self::is_unresponsive`], by the pings so far.
    pub(super) fn seems_unresponsive(&self, state: &State, store: StoreId, now: Instant) -> bool {
        // A store behind a cut link answers no ping, but the requests that take a detour.
        if state.answers.heard(store, now) == Heard::JustNow {
            return false;
        }
        if store == state.store {
            return self.is_stalled(now);
        }
        state
            .pings
            .0
            .get(&store)
            .is_some_and(|pinged| pinged.is_stalled() || pinged.is_silent(self.election_timeout, now))
    }

    /// Whether the shard of `key` has no majority without the stores that were stalled within `period`, and has one with
    /// them. Each call keeps the pings of its voters going.
    pub(crate) fn has_waited_for_disks(&self, key: &[u8], period: Duration) -> bool {
        let Some(route) = lock(&self.state).cache.share_before(key).cloned() else { return false };
        route.shard.voters().for_each(|peer| self.begin_ping(peer.store));
        let (now, state) = (self.env.now(), &mut *lock(&self.state));
        if self.is_stalled(now) {
            state.pings.0.entry(state.store).or_default().stalled = Some(now);
        }
        let mut working = 0;
        let mut stalled = 0;
        for peer in route.shard.voters() {
            match state.pings.0.get(&peer.store) {
                Some(pinged) if pinged.is_silent(self.election_timeout, now) => {}
                Some(pinged) if pinged.stalled.is_some_and(|at| now.since(at) < period) => stalled += 1,
                _ => working += 1,
            }
        }
        let majority = route.shard.voters().count() / 2 + 1;
        working < majority && working + stalled >= majority
    }

    /// Whether `store` has answered a ping after that time.
    pub(super) fn has_answered(&self, store: StoreId, since: Instant) -> bool {
        lock(&self.state).pings.0.get(&store).is_some_and(|pinged| pinged.answered > since)
    }

    /// As [`Self::is_unresponsive`], for the newest store at a client address.
    pub(crate) fn is_unresponsive_at(&self, address: &str) -> bool {
        let store =
            self.address_book().stores.values().rfind(|info| info.client_address == address).map(|info| info.id);
        store.is_some_and(|store| self.is_unresponsive(store))
    }

    /// Pings some peers. Gives the lower median of the typical round trips to them: if that is long, this node is the
    /// distant one.
    pub(crate) fn measure_peers(&self) -> Duration {
        let (own, book) = (self.store(), self.address_book());
        let ring = book.stores.range(own..).chain(book.stores.range(..own)).map(|(_, info)| info);
        let peers = ring.filter(|info| info.id != own && matches!(info.state, StoreState::Up | StoreState::Draining));
        let peers: Vec<_> = peers.map(|info| info.id).take(MEASURED_MAX).collect();
        drop(book);
        peers.iter().for_each(|store| self.begin_ping(*store));
        let mut times: Vec<_> = peers.into_iter().filter_map(|store| self.round_trip(store)).collect();
        times.sort_unstable();
        self.rpc.set_longest_round_trip(times.last().copied().unwrap_or_default());
        times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}
