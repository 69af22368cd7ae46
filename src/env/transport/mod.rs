//! [`Transport`] carries messages between nodes over byte streams. The server runs this code over TCP, and the
//! simulator runs it over simulated streams.
//!
//! A node dials one connection for each channel and address that it sends to, and responds on the connection on which a
//! request arrived. A connection is dialled on demand. It stays open until it fails, or until the node finds that it
//! leads to the wrong peer.
//!
//! An envelope is queued while its peer is being dialled. A request is reported as
//! [`NetworkEvent::DroppedBeforeSending`] if dialling fails, if the connection breaks before the request is written, or
//! if the queue is full. Raft messages and responses are dropped silently, since no caller waits for them. Once an
//! envelope has been written, its delivery is unknown. [`NetworkEvent::PeerLost`] reports this when the connection
//! breaks, unless the peer says in a [`goodbye`] which requests it accepted.
//!
//! Invariants:
//! - `send` and `reply` never block, so no caller can be part of a deadlock (by construction);
//! - a dropped envelope was not written, not even in part (test `a_request_is_delivered_or_dropped_at_most_once`);
//! - `PeerLost` is the last event of a connection. It follows the `Dropped` events for the connection's queue, and
//!   precedes the next dial. An envelope that finds the queue closed may be reported later
//!   (test `a_lost_peer_comes_back_in_a_new_incarnation`);
//! - a connection's reader blocks while the node's event queue is full, which applies backpressure to the peer's
//!   writer. Writers never wait for readers of the same node, so two nodes cannot deadlock
//!   (test `a_full_queue_gives_back_and_a_slow_node_slows_its_peer`);
//! - all tasks exit when the last handle or the event receiver is dropped
//!   (test `the_tasks_end_with_the_last_handle`).
//!
//! Limits: all channels share one event queue, so a node that is slow to process snapshots is also slow to process
//! heartbeats. If a node stops consuming events, a `Dropped` may be lost, and the caller waits for its timeout. A
//! `reply` to a message from an outbound connection uses the current connection, which may lead to a later incarnation
//! of the peer. Requests are therefore sent only on outbound connections.

mod accept;
mod connection;
mod dial;
mod goodbye;
mod outbox;
mod scramble_errors;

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

use matrixkv_base::{
    log,
    types::{CallId, ClusterId, ClusterVersion, NodeToken, OFFLINE_UPGRADE_ADVICE},
    wire::{Body, JoinReply, ProphetReply, Response},
};
use outbox::Outbox;
use tokio::sync::mpsc;

use super::{
    AllowList, Channel, Identity, LinkFailure, NetworkEvent, NetworkLimits, NetworkSetup, PeerIdentityMatch, Platform,
    PortKind, ReplyPath, SharedNodeIdentity, Signal, SignalSender,
    failures::FailureTable,
    link::{CloseReason, EnvelopeSequencer},
};

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the handshake (the exchange of hellos) on a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a node that is shutting down checks whether its inbound request connections have closed.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends messages to other nodes and receives theirs, over the byte streams of a [`Platform`].
#[derive(Clone)]
pub struct Transport {
    shared: Arc<NetworkState>,
    allow_list: AllowList,
    /// Keeps the transport's background tasks running. Only the clones of this `Transport` hold it, so dropping the
    /// last clone stops those tasks.
    _alive: Arc<SignalSender>,
}

/// The state that all tasks of a [`Transport`] share.
struct NetworkState {
    env: Platform,
    identity: SharedNodeIdentity,
    limits: NetworkLimits,
    envelope_sequencer: EnvelopeSequencer,
    /// The send queues of outbound connections, by channel and address.
    outbound_send_queues: Mutex<BTreeMap<Channel, BTreeMap<String, Arc<Outbox>>>>,
    /// The send queues of inbound connections, by connection number.
    inbound_send_queues: Mutex<BTreeMap<u64, Arc<Outbox>>>,
    last_inbound_connection_number: AtomicU64,
    /// The number of open inbound connections on which other nodes may send write requests.
    inbound_write_connection_count: AtomicU64,
    /// Raised by [`Transport::stop_accepting_requests`], when the node starts to shut down.
    shutting_down: SignalSender,
    /// A foreign cluster whose next connection is inspected before it is rejected, see
    /// [`Transport::inspect_next_foreign_connection`]. Connections from all other foreign clusters are rejected at
    /// once.
    foreign_cluster_to_inspect: Mutex<Option<ClusterId>>,
    failures: Mutex<FailureTable>,
    events: mpsc::Sender<NetworkEvent>,
    /// The queue for `Dropped` events, which report messages that could not be sent. A background task forwards them to
    /// `events`, because sending a message must not block when that queue is full.
    dropped_message_events: mpsc::Sender<NetworkEvent>,
    /// Raised when the last clone of the [`Transport`] is dropped.
    stopped: Signal,
}

impl Transport {
    /// Starts the transport, listening at every address in `setup`. Fails if an address cannot be bound.
    #[allow(clippy::disallowed_methods, reason = "it is the one place that opens the ports for other nodes")]
    pub async fn start(env: Platform, setup: NetworkSetup) -> io::Result<(Self, mpsc::Receiver<NetworkEvent>)> {
        let Identity { node, incarnation, .. } = setup.identity.get();
        assert!(!node.is_none() && !incarnation.is_none(), "the transport needs a node token and an incarnation");
        let mut listeners = Vec::new();
        for listen in &setup.listen_addresses {
            listeners.push(env.listen(&listen.address, PortKind::Peers).await?);
        }
        let (events, events_out) = mpsc::channel(setup.limits.queued_events_max);
        let (dropped, dropped_out) = mpsc::channel(setup.limits.queued_events_max);
        let keep_alive = SignalSender::new();
        let shared = Arc::new(NetworkState {
            env,
            identity: setup.identity,
            limits: setup.limits,
            envelope_sequencer: EnvelopeSequencer::default(),
            outbound_send_queues: Mutex::default(),
            inbound_send_queues: Mutex::default(),
            last_inbound_connection_number: AtomicU64::new(0),
            inbound_write_connection_count: AtomicU64::new(0),
            shutting_down: SignalSender::new(),
            foreign_cluster_to_inspect: Mutex::default(),
            failures: Mutex::default(),
            events,
            dropped_message_events: dropped,
            stopped: keep_alive.signal(),
        });
        shared.spawn("dropped envelopes", report_dropped_requests(shared.clone(), dropped_out));
        for (listener, listen) in listeners.into_iter().zip(setup.listen_addresses) {
            shared.spawn("accept", accept::accept(shared.clone(), listener, Arc::new(listen)));
        }
        let events = match shared.env.simulator() {
            Some(simulator) => simulator.intercept(shared.identity.clone(), events_out),
            None => events_out,
        };
        Ok((Self { shared, allow_list: AllowList::default(), _alive: Arc::new(keep_alive) }, events))
    }

    /// Returns the list of addresses that this transport may dial. All addresses are allowed initially.
    pub fn allow_list(&self) -> &AllowList {
        &self.allow_list
    }

    /// Sends `body` to the node at `address`, over the outbound connection for `channel`. The transport connects and
    /// reconnects automatically, and resolves the host name each time.
    ///
    /// A message to an address that is not [allowed](Self::allow_list) is dropped silently, so a caller that expects a
    /// response must check the list first.
    pub fn send(&self, channel: Channel, address: &str, body: Body) {
        if !self.allow_list.allows(address) {
            return;
        }
        if let Some(simulator) = self.shared.env.simulator() {
            simulator.on_send(address, &body);
        }
        self.enqueue(channel, address, body);
    }

    fn enqueue(&self, channel: Channel, address: &str, body: Body) {
        if let Some(body) = self.shared.outbox(channel, address).push(body) {
            self.shared.try_report_dropped_request(channel, address, body);
        }
    }

    /// Cancels the request `call`, which was passed to [`Self::send`] with the same channel and address. Returns true
    /// if it was still queued. In that case it will never be sent, and no [`NetworkEvent::DroppedBeforeSending`] is
    /// reported.
    pub fn withdraw(&self, channel: Channel, address: &str, call: CallId) -> bool {
        self.shared.existing_outbox(channel, address).is_some_and(|outbox| outbox.withdraw(call))
    }

    /// Sends `body` back to the sender of an envelope. The message is lost if that connection has closed.
    pub fn reply(&self, via: &ReplyPath, mut body: Body) {
        // Drop the leader hint if this node's allow list forbids dialling its address. After this node has moved,
        // Prophet's metadata may still contain the leader's old address, and the hint would send the requester there.
        if let Body::Response { response, .. } = &mut body
            && let Response::Prophet(ProphetReply::NotLeader(leader)) | Response::Join(JoinReply::NotLeader(leader)) =
                response
        {
            leader.take_if(|leader| !self.allow_list.allows(leader));
        }
        if self.shared.env.is_simulated() {
            scramble_errors::maybe_scramble_errors(&mut body);
        }
        match via {
            ReplyPath::OutboundConnection { channel, address } => self.enqueue(*channel, address, body),
            ReplyPath::InboundConnection(number) => {
                let outbox = lock(&self.shared.inbound_send_queues).get(number).cloned();
                if outbox.is_none_or(|outbox| outbox.push(body).is_some()) {
                    log::debug!(number, "dropped a response: the connection is closed or its queue is full");
                }
            }
        }
    }

    /// Stops accepting requests, and resolves once their senders have been told which ones were accepted. Raft messages
    /// are still delivered, so that the last writes can commit.
    pub async fn stop_accepting_requests(&self) {
        self.shared.shutting_down.raise();
        while self.shared.inbound_write_connection_count.load(Ordering::Relaxed) > 0 {
            self.shared.env.sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Returns the addresses that this node is trying and failing to reach, ordered by channel and address.
    pub fn link_failures(&self) -> Vec<LinkFailure> {
        lock(&self.shared.failures).list(self.shared.env.now())
    }

    /// Delays the rejection of the next [`Channel::Member`] connection from the foreign cluster `cluster`, to see
    /// whether the peer sends a raft message. If it does, [`NetworkEvent::RaftMessageFromOtherCluster`] is reported.
    pub fn inspect_next_foreign_connection(&self, cluster: ClusterId) {
        *lock(&self.shared.foreign_cluster_to_inspect) = Some(cluster);
    }

    /// Records whether `node`, which is at the other end of the outbound connection to `address`, is the expected peer.
    /// If not, the connection is closed, so that the host name is resolved again for the next envelope.
    pub fn record_peer_identity_match(
        &self,
        channel: Channel,
        address: &str,
        node: NodeToken,
        verdict: PeerIdentityMatch,
    ) {
        let must_close =
            lock(&self.shared.failures).record_identity_check(self.shared.env.now(), channel, address, node, verdict);
        if let Some(outbox) = self.shared.existing_outbox(channel, address).filter(|_| must_close) {
            outbox.request_close();
        }
    }
}

impl NetworkState {
    /// Spawns `task`, and cancels it when the transport shuts down.
    fn spawn(self: &Arc<Self>, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.stopped.clone();
        let events = self.events.clone();
        self.env.spawn(name, async move {
            tokio::select! {
                biased;
                () = stopped.raised() => {}
                () = events.closed() => {}
                () = task => {}
            }
        });
    }

    /// Returns the send queue for a peer, if one exists.
    fn existing_outbox(&self, channel: Channel, address: &str) -> Option<Arc<Outbox>> {
        lock(&self.outbound_send_queues).get(&channel).and_then(|peers| peers.get(address)).cloned()
    }

    /// Returns the send queue for a peer. On first use, creates the queue and spawns the task that dials and drains it.
    fn outbox(self: &Arc<Self>, channel: Channel, address: &str) -> Arc<Outbox> {
        let mut queues = lock(&self.outbound_send_queues);
        let peers = queues.entry(channel).or_default();
        if let Some(outbox) = peers.get(address) {
            return outbox.clone();
        }
        let outbox = Arc::new(Outbox::new(self.limits));
        peers.insert(address.to_owned(), outbox.clone());
        drop(queues);
        let dialer =
            dial::Dialer { shared: self.clone(), channel, address: address.to_owned(), outbox: outbox.clone() };
        self.spawn("dial", dialer.run());
        outbox
    }

    /// Reports an event to the node. Waits while the event queue is full.
    async fn report_event(&self, event: NetworkEvent) {
        let _ = self.events.send(event).await;
    }

    /// Reports a dropped envelope without blocking.
    fn try_report_dropped_request(&self, channel: Channel, address: &str, body: Body) {
        if let Some(event) = dropped_request_event(channel, address, body)
            && self.dropped_message_events.try_send(event).is_err()
        {
            log::warn!(?channel, address, "dropped a request, and cannot notify its caller: the event queue is full");
        }
    }

    /// Reports [`NetworkEvent::ContactedByCluster`] if `peer` belongs to a cluster and this node does not yet.
    async fn report_if_contacted_by_cluster(&self, peer: Identity) {
        if !peer.cluster.is_none() && self.identity.get().cluster.is_none() {
            self.report_event(NetworkEvent::ContactedByCluster { peer }).await;
        }
    }

    /// Reports that this node or the peer rejected a connection.
    async fn report_refused_connection(
        &self,
        peer: Option<Identity>,
        address: &str,
        channels: &[Channel],
        close_reason: &CloseReason,
    ) {
        let address = address.to_owned();
        let channels = channels.to_vec();
        let reason = self.describe_close_reason(close_reason);
        self.report_event(NetworkEvent::ConnectionRejected { peer, address, channels, reason }).await;
    }

    /// Formats the reason for a closed connection for the log. A peer that runs a release before 0.1.7 rejects our
    /// handshake without suggesting a fix, so this node appends the upgrade instructions.
    fn describe_close_reason(&self, verdict: &CloseReason) -> String {
        if matches!(verdict, CloseReason::RejectedByPeer(_)) && self.identity.locks_out_old_builds() {
            return format!(
                "{verdict}. That node may have a cluster version below {}. If most nodes are migrated already, restart it \
                 with this build. Otherwise {OFFLINE_UPGRADE_ADVICE}",
                ClusterVersion::OLDEST_SUPPORTED.0
            );
        }
        verdict.to_string()
    }
}

/// Returns the `Dropped` event for `body` if it is a request. No caller waits for other messages.
fn dropped_request_event(channel: Channel, address: &str, body: Body) -> Option<NetworkEvent> {
    match body {
        Body::Request { .. } => Some(NetworkEvent::DroppedBeforeSending { channel, address: address.to_owned(), body }),
        _ => None,
    }
}

async fn report_dropped_requests(shared: Arc<NetworkState>, mut dropped: mpsc::Receiver<NetworkEvent>) {
    while let Some(event) = dropped.recv().await {
        shared.report_event(event).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock poisoned")
}
