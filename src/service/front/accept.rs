//! Accepts connections.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::{Either, select};

use crate::{
    config::Limits,
    env::{Env, Listener, Raise, Signal, within},
    log,
};

/// The time for requests in flight when the server stops.
const GRACE: Duration = Duration::from_secs(3);
/// The pause after a failed accept, for instance without a free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which a stopping server is checked.
const POLL: Duration = Duration::from_millis(10);

/// Connections beyond the limits that an HTTP port takes for probes and scrapes.
pub const SPARE_CONNECTIONS: usize = 32;

/// The open connections of a port.
#[derive(Default)]
struct Open {
    /// Those within the limits.
    all: usize,
    /// By the address of the client.
    of_client: BTreeMap<String, usize>,
    spare: usize,
    /// Dropping one asks a spare connection to give way. Only the newest ones are here.
    evictions: VecDeque<Raise>,
}

/// Counts a connection until it ends. A spare one has no address here.
struct Counted(Arc<Mutex<Open>>, Option<String>);

impl Counted {
    /// `None` if that would be one too many. A spare connection comes with the signal that asks it to give way.
    fn new(
        open: &Arc<Mutex<Open>>,
        from: &str,
        limits: &Limits,
        spare_max: usize,
    ) -> Option<(Counted, Option<Signal>)> {
        let mut counts = lock(open);
        let of_client = counts.of_client.get(from).copied().unwrap_or_default();
        if counts.all < limits.connections_max && of_client < limits.connections_per_client_max {
            counts.all += 1;
            counts.of_client.insert(from.to_owned(), of_client + 1);
            return Some((Counted(open.clone(), Some(from.to_owned())), None));
        }
        log::warn!(from, of_client, all = counts.all, "too many connections; this one gets no data");
        // Otherwise pools that connect before they have a request would keep all spare places.
        if counts.evictions.len() >= spare_max / 2 {
            counts.evictions.pop_front();
        }
        if counts.spare >= spare_max {
            return None;
        }
        let eviction = Raise::new();
        let evicted = eviction.signal();
        counts.spare += 1;
        counts.evictions.push_back(eviction);
        Some((Counted(open.clone(), None), Some(evicted)))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut open = lock(&self.0);
        let Some(from) = self.1.take() else {
            open.spare -= 1;
            return;
        };
        open.all -= 1;
        if let Entry::Occupied(mut of_client) = open.of_client.entry(from) {
            *of_client.get_mut() -= 1;
            if *of_client.get() == 0 {
                of_client.remove();
            }
        }
    }
}

fn lock(open: &Mutex<Open>) -> MutexGuard<'_, Open> {
    open.lock().expect("no holder panics")
}

/// Runs `serve` for each connection, with its client's address, until `stop` is raised, then lets it answer the
/// requests in flight, within [`GRACE`]. Up to `spare_max` connections over the limits are served too, each with a
/// signal that asks it to give way. Further ones are closed at once.
pub async fn accept<E: Env, F: Future<Output = ()> + Send + 'static>(
    env: E,
    mut listener: E::Listener,
    limits: Limits,
    stop: Signal,
    spare_max: usize,
    serve: impl Fn(E::Stream, &str, Option<Signal>) -> F,
) {
    let open = Arc::<Mutex<Open>>::default();
    loop {
        let accepted = match select(pin!(listener.accept()), pin!(stop.raised())).await {
            Either::Left((accepted, _)) => accepted,
            Either::Right(_) => break,
        };
        let Ok((stream, from)) = accepted else {
            env.sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Some((counted, evicted)) = Counted::new(&open, &from, &limits, spare_max) else { continue };
        let connection = serve(stream, &from, evicted);
        env.spawn("connection", async move {
            connection.await;
            drop(counted);
        });
    }
    drop(listener);
    let drained = async {
        while lock(&open).all > 0 {
            env.sleep(POLL).await;
        }
    };
    within(&env, GRACE, drained).await;
}
