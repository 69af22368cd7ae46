//! Accepts connections.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::{Either, select};

use crate::{
    config::Limits,
    env::{Env, Listener, Signal, within},
    log,
};

/// The time for requests in flight when the server stops.
const GRACE: Duration = Duration::from_secs(3);
/// The pause after a failed accept, for instance without a free file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which a stopping server is checked.
const POLL: Duration = Duration::from_millis(10);

/// The open connections of a port.
#[derive(Default)]
struct Open {
    all: usize,
    /// By the address of the client.
    of_client: BTreeMap<String, usize>,
}

/// Counts a connection until it ends.
struct Counted(Arc<Mutex<Open>>, String);

impl Counted {
    /// `None` if that would be one too many.
    fn new(open: &Arc<Mutex<Open>>, from: String, limits: &Limits) -> Option<Counted> {
        let mut counts = lock(open);
        let is_full = counts.all >= limits.connections_max;
        let of_client = counts.of_client.get(&from).copied().unwrap_or_default();
        if is_full || of_client >= limits.connections_per_client_max {
            log::warn!(from, of_client, all = counts.all, "too many connections; this one is closed");
            return None;
        }
        counts.all += 1;
        counts.of_client.insert(from.clone(), of_client + 1);
        Some(Counted(open.clone(), from))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut open = lock(&self.0);
        open.all -= 1;
        if let Entry::Occupied(mut of_client) = open.of_client.entry(std::mem::take(&mut self.1)) {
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
/// requests in flight, within [`GRACE`]. A connection over the limits is closed at once.
pub async fn accept<E: Env, F: Future<Output = ()> + Send + 'static>(
    env: E,
    mut listener: E::Listener,
    limits: Limits,
    stop: Signal,
    serve: impl Fn(E::Stream, &str) -> F,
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
        let Some(counted) = Counted::new(&open, from, &limits) else { continue };
        let connection = serve(stream, &counted.1);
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
