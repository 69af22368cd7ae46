//! Outbound connections. One task runs for each channel and address that this node sends to.

use std::{sync::Arc, time::Duration};

use matrixkv_base::log;

use super::{
    CONNECT_TIMEOUT, NetworkState,
    connection::{Connection, DisconnectReason},
    dropped_request_event,
    goodbye::WriteRequestTracker,
    lock,
    outbox::Outbox,
};
use crate::{
    Backoff, Channel, NetworkEvent, ReplyPath,
    failures::{DNS_TIMED_OUT, TIMED_OUT, describe_connect_error},
    within,
};

/// The initial delay before reconnecting, which grows with each failure up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How long a disconnected peer may have nothing to send before its task and queue are removed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The task that maintains the outbound connection to one address on one channel.
pub(super) struct Dialer {
    pub(super) shared: Arc<NetworkState>,
    pub(super) channel: Channel,
    pub(super) address: String,
    pub(super) outbox: Arc<Outbox>,
}

impl Dialer {
    /// Connects whenever an envelope is queued, until the peer is removed for being idle. After losing a connection,
    /// reconnects even with an empty queue, to find out whether the peer is still running.
    pub(super) async fn run(self) {
        let mut rng = self.shared.env.rng();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut was_up = false;
        while was_up || self.wait_for_envelope().await {
            let backs_off = match self.connect().await {
                Ok(connection) => {
                    was_up = self.serve_until_closed(connection).await;
                    false
                }
                Err(end) => {
                    // The first attempt after a lost connection is only a liveness check, so its failure does not
                    // increase the backoff.
                    let was_liveness_check = std::mem::take(&mut was_up);
                    let is_gone = was_liveness_check && matches!(end, DisconnectReason::Broken(_));
                    if !was_liveness_check {
                        self.record_failure(&end);
                    }
                    self.close_and_report_failure(end).await;
                    if is_gone {
                        let channel = self.channel;
                        let address = self.address.clone();
                        self.shared.report_event(NetworkEvent::PeerGone { channel, address }).await;
                    }
                    !was_liveness_check
                }
            };
            let delay = if backs_off {
                backoff.next_delay()
            } else {
                backoff.reset();
                BACKOFF_MIN
            };
            self.shared.env.sleep(rng.jitter(delay)).await;
            self.outbox.open();
        }
    }

    /// Waits for an envelope to be queued and returns true. Returns false if the peer was removed for being idle.
    async fn wait_for_envelope(&self) -> bool {
        loop {
            if within(&self.shared.env, IDLE_TIMEOUT, self.outbox.wait_for_message_or_close()).await.is_some() {
                return true;
            }
            if self.remove_peer_if_idle() {
                return false;
            }
        }
    }

    /// Closes the queue and removes this peer from the transport. Returns false, and does neither, if an envelope has
    /// been queued in the meantime.
    fn remove_peer_if_idle(&self) -> bool {
        let mut queues = lock(&self.shared.outbound_send_queues);
        if !self.outbox.close_if_empty() {
            return false;
        }
        queues.get_mut(&self.channel).and_then(|peers| peers.remove(&self.address));
        true
    }

    async fn connect(&self) -> Result<Connection, DisconnectReason> {
        let connect = within(&self.shared.env, CONNECT_TIMEOUT, self.shared.env.connect(&self.address));
        let timeout_reason =
            || if self.shared.env.network().is_resolving(&self.address) { DNS_TIMED_OUT } else { TIMED_OUT };
        let stream = connect.await.ok_or_else(|| DisconnectReason::Broken(timeout_reason().into()))?;
        let stream = stream.map_err(|error| DisconnectReason::Broken(describe_connect_error(&self.address, &error)))?;
        Connection::handshake_outbound(&self.shared, stream, self.channel).await
    }

    fn record_failure(&self, end: &DisconnectReason) {
        let reason = match end {
            DisconnectReason::ClosedByProtocol(_, close_reason) => self.shared.describe_close_reason(close_reason),
            DisconnectReason::Broken(reason) => reason.clone(),
        };
        lock(&self.shared.failures).record_failure(self.shared.env.now(), self.channel, &self.address, reason);
    }

    /// Runs the connection until it closes. Returns true if it was lost, and false if this node closed it deliberately.
    async fn serve_until_closed(&self, connection: Connection) -> bool {
        let channel = self.channel;
        let address = self.address.clone();
        let peer = connection.peer();
        lock(&self.shared.failures).record_connected(channel, &address, peer.node);
        self.shared.report_event(NetworkEvent::PeerUp { channel, address: address.clone(), peer }).await;
        self.shared.report_if_contacted_by_cluster(peer).await;
        let via = ReplyPath::OutboundConnection { channel, address: address.clone() };
        let writes = WriteRequestTracker::default();
        let end = connection.run(&self.shared, &via, &self.outbox, &writes).await;
        let has_broken = !self.outbox.is_close_requested();
        self.close_and_report_failure(end).await;
        self.shared.report_event(NetworkEvent::PeerLost { channel, address, writes: writes.sent_writes() }).await;
        has_broken
    }

    /// Cleans up after a connection has ended or could not be established. Closes the send queue, and reports each
    /// request that was still in it as dropped. If one side rejected the other, also reports that.
    async fn close_and_report_failure(&self, end: DisconnectReason) {
        for event in
            self.outbox.close().into_iter().filter_map(|body| dropped_request_event(self.channel, &self.address, body))
        {
            self.shared.report_event(event).await;
        }
        match end {
            DisconnectReason::ClosedByProtocol(peer, close_reason) => {
                self.shared.report_refused_connection(peer, &self.address, &[], &close_reason).await
            }
            DisconnectReason::Broken(reason) => {
                log::debug!(channel = ?self.channel, address = self.address, reason, "not connected");
            }
        }
    }
}
