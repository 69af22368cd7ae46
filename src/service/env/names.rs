//! Looks up host names. If the first name server is dead, each look-up takes seconds, which is longer than any caller
//! waits for a connection. So a look-up runs on when its caller has given up, and the next caller gets its answer.
//!
//! Invariants:
//! - each call asks the name servers, unless a look-up of that host is under way: there is one at a time
//!   (asserted);
//! - an earlier answer is used only while the new one is late (test `the_first_name_server_is_dead`);
//! - no look-up begins with an answer that is older than a minute (asserted).

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use super::{Env, Raise, Signal, within};
use crate::{invariant::invariant, planted, probe::probe, types::Instant};

/// With an earlier answer at hand, a caller waits this long for the new one.
const PATIENCE: Duration = Duration::from_millis(200);
/// The age at which an answer is forgotten.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The look-ups of a process, whose answers are `T`. Cheap to clone; all clones are one.
#[derive(Clone, Debug, Default)]
pub struct Names<T>(Arc<Mutex<BTreeMap<String, Host<T>>>>);

#[derive(Debug)]
struct Host<T> {
    /// The last answer, and its time.
    answer: Option<(Instant, Result<T, String>)>,
    /// Raised when the latest look-up is over.
    looked_up: Signal,
}

/// The host of `address` (`host:port`).
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

impl<T: Clone + Send + 'static> Names<T> {
    /// The answer for `host`. `look_up` asks the name servers.
    pub async fn resolve<E: Env>(
        &self,
        env: &E,
        host: &str,
        look_up: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        planted!(WaitForSlowName, return look_up.await);
        let looked_up = self.begin(env, host, look_up);
        if self.answer(host).is_some() {
            let is_late = within(env, PATIENCE, looked_up.raised()).await.is_none();
            probe!(Routing, is_late, "the last answer for a name is used while a name server is slow");
        } else {
            looked_up.raised().await;
        }
        let answer = self.answer(host).unwrap_or_else(|| Err("the look-up was given up".into()));
        // Docker and Kubernetes take the name of a stopped node away, so the name is more often right than wrong.
        let cause = |why| format!("the name does not resolve: {why} (its container may be stopped)");
        answer.map_err(|why| io::Error::new(io::ErrorKind::NotFound, cause(why)))
    }

    /// Whether the host of `address` (`host:port`) is being looked up, and has no answer yet.
    pub fn is_awaited(&self, address: &str) -> bool {
        self.lock().get(host(address)).is_some_and(|known| known.answer.is_none())
    }

    /// Begins a look-up unless one is under way. The signal is raised when it is over.
    fn begin<E: Env>(
        &self,
        env: &E,
        host: &str,
        look_up: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Signal {
        let now = env.now();
        let mut hosts = self.lock();
        hosts.retain(|_, known| {
            known.answer.take_if(|(at, _)| now.since(*at) > AGE_MAX);
            known.answer.is_some() || !known.looked_up.is_raised()
        });
        if let Some(known) = hosts.get(host).filter(|known| !known.looked_up.is_raised()) {
            return known.looked_up.clone();
        }
        let over = Raise::new();
        let looked_up = over.signal();
        let earlier = hosts.remove(host);
        invariant!(earlier.as_ref().is_none_or(|known| known.looked_up.is_raised()), "{host} has two look-ups");
        let answer = earlier.and_then(|known| known.answer);
        invariant!(answer.as_ref().is_none_or(|(at, _)| now.since(*at) <= AGE_MAX), "{host} keeps an old answer");
        hosts.insert(host.to_owned(), Host { answer, looked_up: looked_up.clone() });
        drop(hosts);
        let (names, clock, host) = (self.clone(), env.clone(), host.to_owned());
        env.spawn("look up a name", async move {
            let answer = look_up.await.map_err(|error| error.to_string());
            names.lock().entry(host).and_modify(|known| known.answer = Some((clock.now(), answer)));
            over.raise();
        });
        looked_up
    }

    fn answer(&self, host: &str) -> Option<Result<T, String>> {
        self.lock().get(host)?.answer.as_ref().map(|(_, answer)| answer.clone())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Host<T>>> {
        self.0.lock().expect("no holder panics")
    }
}
