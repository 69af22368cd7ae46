//! Round trips to other stores. They show a slow link, tell a frozen node from a busy one, and stretch the waits that
//! are meant for near nodes. A node answers a ping without its store, so neither disk nor shards have a part in it.

use std::{collections::BTreeMap, time::Duration};

use super::Router;
use crate::{
    env::{Channel, Env},
    metrics::Samples,
    mutex::lock,
    types::{ClusterVersion, Instant, StoreId},
    wire::{Request, StoreState},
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
    round_trips: Samples,
}

/// By store.
#[derive(Default)]
pub(super) struct Pings(BTreeMap<StoreId, Pinged>);

impl<E: Env> Router<E> {
    /// Pings `store`, unless that is under way or has just been done.
    fn begin_ping(&self, store: StoreId) {
        let address = self.address_book().stores.get(&store).map(|info| info.client_address.clone());
        let is_possible = |address: &String| self.knows(ClusterVersion::REPORTS) && !self.rpc.is_own(address);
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
            let is_answered = rpc.call(Channel::Client, &address, Request::Ping, PING_TIMEOUT).await.is_ok();
            let (now, mut state) = (env.now(), lock(&state));
            let pinged = state.pings.0.entry(store).or_default();
            pinged.last = Some((began, false));
            if is_answered {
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
        let patience = self.election_timeout + 2 * self.round_trip(store).unwrap_or_default();
        let unanswered = lock(&self.state).pings.0.get(&store).and_then(|pinged| pinged.unanswered);
        unanswered.is_some_and(|since| self.env.now().since(since) >= patience)
    }

    /// Whether `store` has answered a ping after that time.
    pub(super) fn has_answered(&self, store: StoreId, since: Instant) -> bool {
        lock(&self.state).pings.0.get(&store).is_some_and(|pinged| pinged.answered > since)
    }

    /// As [`Self::is_silent`], for the newest store at a client address.
    pub(crate) fn is_silent_at(&self, address: &str) -> bool {
        let store =
            self.address_book().stores.values().rfind(|info| info.client_address == address).map(|info| info.id);
        store.is_none_or(|store| self.is_silent(store))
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
