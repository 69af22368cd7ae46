//! Inbound connections. Each listen address has an accept task, and each connection has a task of its own.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    Shared,
    connection::{Connection, End},
    goodbye::Writes,
    lock,
    outbox::Outbox,
};
use crate::{
    env::{Env, Listen, Listener, Via},
    invariant::invariant,
    log,
};

/// The delay after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections at one address. A port that carries writes is closed when the node starts to shut down.
pub(super) async fn accept<E: Env>(shared: Arc<Shared<E>>, mut listener: E::Listener, listen: Arc<Listen>) {
    let leaving = shared.leaving.signal();
    loop {
        tokio::select! {
            biased;
            () = leaving.raised(), if listen.has_writes() => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => start(&shared, &listen, stream, from),
                Err(error) => pause(&shared, &listen, error).await,
            },
        }
    }
}

async fn pause<E: Env>(shared: &Shared<E>, listen: &Listen, error: io::Error) {
    log::warn!(address = listen.address, %error, "cannot accept");
    shared.env.sleep(ACCEPT_PAUSE).await;
}

fn start<E: Env>(shared: &Arc<Shared<E>>, listen: &Arc<Listen>, stream: E::Stream, from: String) {
    let Some(slot) = Slot::take(shared, listen.has_writes()) else {
        log::warn!(address = listen.address, from, "too many connections: one more is closed");
        return;
    };
    shared.spawn("accepted", serve(slot, listen.clone(), stream, from));
}

async fn serve<E: Env>(slot: Slot<E>, listen: Arc<Listen>, stream: E::Stream, from: String) {
    let shared = &slot.shared;
    let end = match Connection::accepted(shared, stream, &listen.channels).await {
        Ok(connection) => {
            shared.report_contact(connection.peer()).await;
            connection.run(shared, &Via::Accepted(slot.number), &slot.outbox, &Writes::default()).await
        }
        Err(end) => end,
    };
    match end {
        End::Verdict(peer, verdict) => {
            let address = format!("{}, from {from}", listen.address);
            shared.report_refused(peer, &address, &listen.channels, &verdict).await;
        }
        End::Broken(why) => log::debug!(address = listen.address, from, why, "an accepted connection ended"),
    }
}

/// Registers an inbound connection and its response queue, and counts it against the connection limit until dropped.
struct Slot<E: Env> {
    shared: Arc<Shared<E>>,
    number: u64,
    outbox: Arc<Outbox>,
    has_writes: bool,
}

impl<E: Env> Slot<E> {
    fn take(shared: &Arc<Shared<E>>, has_writes: bool) -> Option<Self> {
        let mut accepted = lock(&shared.accepted);
        if accepted.len() >= shared.limits.connections_max {
            return None;
        }
        let number = shared.accepted_last.fetch_add(1, Ordering::Relaxed) + 1;
        let outbox = Arc::new(Outbox::new(shared.limits));
        accepted.insert(number, outbox.clone());
        shared.writers.fetch_add(has_writes.into(), Ordering::Relaxed);
        invariant!(
            shared.writers.load(Ordering::Relaxed) <= accepted.len() as u64,
            "closed connections count as writers"
        );
        Some(Self { shared: shared.clone(), number, outbox, has_writes })
    }
}

impl<E: Env> Drop for Slot<E> {
    fn drop(&mut self) {
        lock(&self.shared.accepted).remove(&self.number);
        self.shared.writers.fetch_sub(self.has_writes.into(), Ordering::Relaxed);
    }
}
