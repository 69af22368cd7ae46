//! The network over byte streams. The server runs it over TCP, and the simulator runs the same code over its own
//! streams.
//!
//! A node dials one connection for each channel and address that it sends to. It answers over the connection on which a
//! request came. A connection is dialled when an envelope waits, and stays open until it fails, or until the node
//! finds that it leads to the wrong peer.
//!
//! An envelope is queued while its peer is being dialled. If that fails, or the connection breaks before the envelope
//! was written, or the queue is full, a request is reported as [`NetworkEvent::Dropped`]. Raft messages and responses
//! are lost without a report, since no caller waits for them. After a write its fate is unknown, and
//! [`NetworkEvent::PeerLost`] says so when the connection breaks, unless the other side says [`goodbye`].
//!
//! Invariants:
//! - `send` and `reply` never wait, so no caller can be part of a deadlock (by construction);
//! - a dropped envelope was not written, not even in part (test `a_request_is_delivered_or_dropped_at_most_once`);
//! - after `PeerLost` no event of that connection follows. It comes after the `Dropped` of all that the connection
//!   had queued, and before the next one is dialled. An envelope that finds the queue closed may be reported later
//!   (test `a_lost_peer_comes_back_in_a_new_incarnation`);
//! - the reader of a connection waits while the node has too many events, and so does the peer's writer behind it.
//!   Writers never wait for readers of the same node, so two nodes cannot block each other
//!   (test `a_full_queue_gives_back_and_a_slow_node_slows_its_peer`);
//! - all tasks end when the last handle or the receiver of events is dropped
//!   (test `the_tasks_end_with_the_last_handle`).
//!
//! Limits: one queue of events serves all channels, so a node that is slow to take snapshots is slow to take
//! heartbeats. If a node takes no events at all, a `Dropped` may be lost, and the caller waits for its time-out. A
//! `reply` to a message over a dialled connection goes over the present one, which may reach a later incarnation of the
//! peer. So requests are only sent over dialled connections.

mod accept;
mod connection;
mod dial;
mod goodbye;
mod outbox;
mod reworded;

use std::{
    collections::BTreeMap,
    future::Future,
    io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::mpsc;

use super::{
    Channel, Env, Identity, LinkFailure, Network, NetworkEvent, NetworkLimits, NetworkSetup, PeerVerdict, Raise,
    SharedIdentity, Signal, Via,
    failures::Failures,
    link::{Stamp, Verdict},
};
use crate::{
    log,
    types::{CallId, ClusterId, FULL_STOP, NodeToken},
    wire::Body,
};
use outbox::Outbox;

/// The time for a connection to open, and again for the other side's hello.
const CONNECT_MAX: Duration = Duration::from_secs(2);
const HELLO_MAX: Duration = Duration::from_secs(2);

/// The interval at which a node that leaves looks whether its connections have ended.
const LEAVE_POLL: Duration = Duration::from_millis(5);

/// A network over the byte streams of an [`Env`].
#[derive(Clone)]
pub struct StreamNetwork<E: Env> {
    shared: Arc<Shared<E>>,
    /// Only the handles hold this. The tasks end when it is dropped.
    _alive: Arc<Raise>,
}

/// The state that all tasks of a network share.
struct Shared<E: Env> {
    env: E,
    identity: SharedIdentity,
    limits: NetworkLimits,
    stamp: Stamp,
    dialled: Mutex<BTreeMap<Channel, BTreeMap<String, Arc<Outbox>>>>,
    accepted: Mutex<BTreeMap<u64, Arc<Outbox>>>,
    accepted_last: AtomicU64,
    /// The accepted connections on which writes may come.
    writers: AtomicU64,
    /// See [`Network::leave`].
    leaving: Raise,
    /// See [`Network::overhear`].
    overheard: Mutex<Option<ClusterId>>,
    failures: Mutex<Failures>,
    events: mpsc::Sender<NetworkEvent>,
    /// Envelopes that `send` could not queue, on their way to `events`: `send` cannot wait for space there.
    dropped: mpsc::Sender<NetworkEvent>,
    over: Signal,
}

impl<E: Env> StreamNetwork<E> {
    /// Listens at every address of `setup`; fails if one cannot be bound.
    #[allow(clippy::disallowed_methods, reason = "it is the one place that opens the ports for other nodes")]
    pub async fn start(env: E, setup: NetworkSetup) -> io::Result<(Self, mpsc::Receiver<NetworkEvent>)> {
        let Identity { node, incarnation, .. } = setup.identity.get();
        assert!(!node.is_none() && !incarnation.is_none(), "a node without a name: no peer would take its hello");
        let mut listeners = Vec::new();
        for listen in &setup.listen {
            listeners.push(env.listen_to_nodes(&listen.address).await?);
        }
        let (events, events_out) = mpsc::channel(setup.limits.events_max);
        let (dropped, dropped_out) = mpsc::channel(setup.limits.events_max);
        let keep_alive = Raise::new();
        let shared = Arc::new(Shared {
            env,
            identity: setup.identity,
            limits: setup.limits,
            stamp: Stamp::default(),
            dialled: Mutex::default(),
            accepted: Mutex::default(),
            accepted_last: AtomicU64::new(0),
            writers: AtomicU64::new(0),
            leaving: Raise::new(),
            overheard: Mutex::default(),
            failures: Mutex::default(),
            events,
            dropped,
            over: keep_alive.signal(),
        });
        shared.spawn("dropped envelopes", forward(shared.clone(), dropped_out));
        for (listener, listen) in listeners.into_iter().zip(setup.listen) {
            shared.spawn("accept", accept::accept(shared.clone(), listener, Arc::new(listen)));
        }
        Ok((Self { shared, _alive: Arc::new(keep_alive) }, events_out))
    }
}

impl<E: Env> Network for StreamNetwork<E> {
    fn send(&self, channel: Channel, address: &str, body: Body) {
        if let Some(body) = self.shared.outbox(channel, address).push(body) {
            self.shared.drop_now(channel, address, body);
        }
    }

    fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.shared.known_outbox(channel, address).is_some_and(|outbox| outbox.withdraw(call))
    }

    fn reply(&self, via: &Via, mut body: Body) {
        if E::BUGGIFY {
            reworded::at_site::<E>(&mut body);
        }
        match via {
            Via::Dialled { channel, address } => self.send(*channel, address, body),
            Via::Accepted(number) => {
                let outbox = lock(&self.shared.accepted).get(number).cloned();
                if outbox.is_none_or(|outbox| outbox.push(body).is_some()) {
                    log::debug!(number, "an answer is dropped: the connection is gone or full");
                }
            }
        }
    }

    async fn leave(&self) {
        self.shared.leaving.raise();
        while self.shared.writers.load(Ordering::Relaxed) > 0 {
            self.shared.env.sleep(LEAVE_POLL).await;
        }
    }

    fn failures(&self) -> Vec<LinkFailure> {
        lock(&self.shared.failures).list(self.shared.env.now())
    }

    fn overhear(&self, cluster: ClusterId) {
        *lock(&self.shared.overheard) = Some(cluster);
    }

    fn judge_peer(&self, channel: Channel, address: &str, node: NodeToken, verdict: PeerVerdict) {
        let must_close = lock(&self.shared.failures).judge(self.shared.env.now(), channel, address, node, verdict);
        if let Some(outbox) = self.shared.known_outbox(channel, address).filter(|_| must_close) {
            outbox.hang_up();
        }
    }
}

impl<E: Env> Shared<E> {
    /// Runs `task` until it ends, or until the network does.
    fn spawn(self: &Arc<Self>, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let (over, events) = (self.over.clone(), self.events.clone());
        self.env.spawn(name, async move {
            tokio::select! {
                biased;
                // Raised when the last handle is gone.
                () = over.raised() => {}
                () = events.closed() => {}
                () = task => {}
            }
        });
    }

    /// The queue for a peer, if it has one.
    fn known_outbox(&self, channel: Channel, address: &str) -> Option<Arc<Outbox>> {
        lock(&self.dialled).get(&channel).and_then(|peers| peers.get(address)).cloned()
    }

    /// The queue for a peer, and the task that empties it.
    fn outbox(self: &Arc<Self>, channel: Channel, address: &str) -> Arc<Outbox> {
        let mut dialled = lock(&self.dialled);
        let peers = dialled.entry(channel).or_default();
        if let Some(outbox) = peers.get(address) {
            return outbox.clone();
        }
        let outbox = Arc::new(Outbox::new(self.limits));
        peers.insert(address.to_owned(), outbox.clone());
        drop(dialled);
        let peer = dial::Peer { shared: self.clone(), channel, address: address.to_owned(), outbox: outbox.clone() };
        self.spawn("dial", peer.run());
        outbox
    }

    /// Reports an event. Waits until the node takes it.
    async fn report(&self, event: NetworkEvent) {
        let _ = self.events.send(event).await;
    }

    /// Reports a dropped envelope, from a place that cannot wait.
    fn drop_now(&self, channel: Channel, address: &str, body: Body) {
        if let Some(event) = dropped(channel, address, body)
            && self.dropped.try_send(event).is_err()
        {
            log::warn!(?channel, address, "a request is dropped, and the node's inbox has no space for the report");
        }
    }

    /// Reports another node's cluster, while this one has none.
    async fn report_contact(&self, peer: Identity) {
        if !peer.cluster.is_none() && self.identity.get().cluster.is_none() {
            self.report(NetworkEvent::Contact { peer }).await;
        }
    }

    /// Reports a refusal by either side.
    async fn report_refused(&self, peer: Option<Identity>, address: &str, channels: &[Channel], verdict: &Verdict) {
        let (address, channels, why) = (address.to_owned(), channels.to_vec(), self.explain(verdict));
        self.report(NetworkEvent::Refused { peer, address, channels, why }).await;
    }

    /// The `verdict` in words. An older build knows no remedy for the hello that it refuses, so this side adds it.
    fn explain(&self, verdict: &Verdict) -> String {
        if matches!(verdict, Verdict::Refused(_)) && self.identity.shuts_out_old_builds() {
            return format!("{verdict}. If that node runs a release before 0.1.7, {FULL_STOP}");
        }
        verdict.to_string()
    }
}

/// The event for a dropped envelope, if a caller waits for an answer.
fn dropped(channel: Channel, address: &str, body: Body) -> Option<NetworkEvent> {
    match body {
        Body::Request { .. } => Some(NetworkEvent::Dropped { channel, address: address.to_owned(), body }),
        _ => None,
    }
}

async fn forward<E: Env>(shared: Arc<Shared<E>>, mut dropped: mpsc::Receiver<NetworkEvent>) {
    while let Some(event) = dropped.recv().await {
        shared.report(event).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}
