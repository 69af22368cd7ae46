//! Resolves host names in the background. If the first name server is down, every lookup takes seconds, which is longer
//! than any caller waits for a connection. A lookup therefore continues after its caller has timed out, and the next
//! caller uses its result.
//!
//! Invariants:
//! - every call starts a lookup, unless one is already in flight for that host: there is at most one per host
//!   (asserted);
//! - a cached result is used only while the new lookup is slow (test `the_first_name_server_is_dead`);
//! - a cached result older than a minute is evicted before a lookup starts (asserted).

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::{invariant::invariant, probe::probe, types::Instant};

use super::{Platform, Signal, SignalSender, within};

/// How long a caller waits for a fresh lookup before it falls back to the cached result.
const WAIT_BEFORE_CACHE_FALLBACK: Duration = Duration::from_millis(200);
/// The age at which a cached result is evicted.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The DNS lookups of a process, with their cached results of type `T`. Clones are cheap and share the same state.
#[derive(Clone, Debug, Default)]
pub struct DnsCache<T>(Arc<Mutex<BTreeMap<String, HostEntry<T>>>>);

#[derive(Debug)]
struct HostEntry<T> {
    /// The result of the last completed lookup, and when it completed.
    result: Option<(Instant, Result<T, Arc<io::Error>>)>,
    /// Raised when the most recently started lookup completes.
    lookup_done: Signal,
}

/// Returns the host part of `address` (`host:port`).
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

impl<T: Clone + Send + 'static> DnsCache<T> {
    /// Resolves `host` with the DNS query `look_up`. Returns the cached result if there is one and the query is slow.
    pub async fn resolve(
        &self,
        env: &Platform,
        host: &str,
        look_up: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let done_signal = self.start_lookup(env, host, look_up);
        if self.cached_result(host).is_some() {
            let is_late = within(env, WAIT_BEFORE_CACHE_FALLBACK, done_signal.raised()).await.is_none();
            probe!(Routing, is_late, "the last answer for a name is used while a name server is slow");
        } else {
            done_signal.raised().await;
        }
        let resolved =
            self.cached_result(host).unwrap_or_else(|| Err(io::Error::other("the lookup was abandoned").into()));
        // Docker and Kubernetes remove the DNS name of a stopped container, so a stopped node is more likely than a
        // wrong name.
        let describe = |reason| format!("the name does not resolve: {reason} (its container may be stopped)");
        resolved.map_err(|reason| io::Error::new(io::ErrorKind::NotFound, describe(reason)))
    }

    /// Returns whether a lookup is in flight for the host of `address` (`host:port`), with no cached result available.
    pub fn is_lookup_pending(&self, address: &str) -> bool {
        self.lock().get(host(address)).is_some_and(|entry| entry.result.is_none())
    }

    /// Starts a lookup unless one is already in flight. Returns a signal that is raised when the lookup completes.
    fn start_lookup(
        &self,
        env: &Platform,
        host: &str,
        look_up: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Signal {
        let now = env.now();
        let mut hosts = self.lock();
        hosts.retain(|_, entry| {
            entry.result.take_if(|(at, _)| now.since(*at) > CACHE_TTL);
            entry.result.is_some() || !entry.lookup_done.is_raised()
        });
        if let Some(entry) = hosts.get(host).filter(|entry| !entry.lookup_done.is_raised()) {
            return entry.lookup_done.clone();
        }
        let done_sender = SignalSender::new();
        let done_signal = done_sender.signal();
        let earlier = hosts.remove(host);
        invariant!(
            earlier.as_ref().is_none_or(|entry| entry.lookup_done.is_raised()),
            "two concurrent DNS lookups for {host}"
        );
        let result = earlier.and_then(|entry| entry.result);
        invariant!(
            result.as_ref().is_none_or(|(at, _)| now.since(*at) <= CACHE_TTL),
            "expired DNS result for {host} was not evicted"
        );
        hosts.insert(host.to_owned(), HostEntry { result, lookup_done: done_signal.clone() });
        drop(hosts);
        let cache = self.clone();
        let clock = env.clone();
        let host = host.to_owned();
        env.spawn("look up a name", async move {
            let resolved = look_up.await.map_err(Arc::new);
            cache.lock().entry(host).and_modify(|entry| entry.result = Some((clock.now(), resolved)));
            done_sender.raise();
        });
        done_signal
    }

    fn cached_result(&self, host: &str) -> Option<Result<T, Arc<io::Error>>> {
        self.lock().get(host)?.result.as_ref().map(|(_, resolved)| resolved.clone())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, HostEntry<T>>> {
        self.0.lock().expect("lock poisoned")
    }
}
