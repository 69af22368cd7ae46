//! Inbound connections. Each listen address has an accept task, and each connection has a task of its own.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use matrixkv_base::{invariant::invariant, log};

use super::{
    NetworkState,
    connection::{Connection, DisconnectReason},
    goodbye::WriteRequestTracker,
    lock,
    outbox::Outbox,
};
use crate::{ByteStream, ListenAddress, Listener, ReplyPath};

/// The delay after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections from other nodes on one listening address. If that address receives write requests, stops
/// accepting as soon as the node starts to shut down.
pub(super) async fn accept(shared: Arc<NetworkState>, mut listener: Box<dyn Listener>, listen: Arc<ListenAddress>) {
    let shutting_down = shared.shutting_down.signal();
    loop {
        tokio::select! {
            biased;
            () = shutting_down.raised(), if listen.accepts_write_requests() => return,
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => spawn_connection_task(&shared, &listen, stream, from),
                Err(error) => back_off(&shared, &listen, error).await,
            },
        }
    }
}

async fn back_off(shared: &NetworkState, listen: &ListenAddress, error: io::Error) {
    log::warn!(address = listen.address, %error, "cannot accept");
    shared.env.sleep(ACCEPT_RETRY_DELAY).await;
}

fn spawn_connection_task(
    shared: &Arc<NetworkState>,
    listen: &Arc<ListenAddress>,
    stream: Box<dyn ByteStream>,
    from: String,
) {
    let Some(slot) = ConnectionSlot::acquire(shared, listen.accepts_write_requests()) else {
        log::warn!(address = listen.address, from, "too many connections: closing a new one");
        return;
    };
    shared.spawn("accepted", serve(slot, listen.clone(), stream, from));
}

async fn serve(slot: ConnectionSlot, listen: Arc<ListenAddress>, stream: Box<dyn ByteStream>, from: String) {
    let shared = &slot.shared;
    let end = match Connection::handshake_inbound(shared, stream, &listen.channels).await {
        Ok(connection) => {
            shared.report_if_contacted_by_cluster(connection.peer()).await;
            connection
                .run(
                    shared,
                    &ReplyPath::InboundConnection(slot.connection_number),
                    &slot.outbox,
                    &WriteRequestTracker::default(),
                )
                .await
        }
        Err(end) => end,
    };
    match end {
        DisconnectReason::ClosedByProtocol(peer, close_reason) => {
            let address = format!("{}, from {from}", listen.address);
            shared.report_refused_connection(peer, &address, &listen.channels, &close_reason).await;
        }
        DisconnectReason::Broken(reason) => {
            log::debug!(address = listen.address, from, reason, "an accepted connection ended")
        }
    }
}

/// Registers an inbound connection and its response queue, and counts it against the connection limit until dropped.
struct ConnectionSlot {
    shared: Arc<NetworkState>,
    connection_number: u64,
    outbox: Arc<Outbox>,
    carries_writes: bool,
}

impl ConnectionSlot {
    fn acquire(shared: &Arc<NetworkState>, carries_writes: bool) -> Option<Self> {
        let mut queues = lock(&shared.inbound_send_queues);
        if queues.len() >= shared.limits.connections_max {
            return None;
        }
        let connection_number = shared.last_inbound_connection_number.fetch_add(1, Ordering::Relaxed) + 1;
        let outbox = Arc::new(Outbox::new(shared.limits));
        queues.insert(connection_number, outbox.clone());
        shared.inbound_write_connection_count.fetch_add(carries_writes.into(), Ordering::Relaxed);
        invariant!(
            shared.inbound_write_connection_count.load(Ordering::Relaxed) <= queues.len() as u64,
            "more write connections counted than connections are open"
        );
        Some(Self { shared: shared.clone(), connection_number, outbox, carries_writes })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        lock(&self.shared.inbound_send_queues).remove(&self.connection_number);
        self.shared.inbound_write_connection_count.fetch_sub(self.carries_writes.into(), Ordering::Relaxed);
    }
}
