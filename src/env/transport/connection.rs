//! The I/O of one connection between two nodes: the exchange of hellos, then envelopes in both directions.

use std::{future::pending, io, pin::pin, sync::Arc, time::Duration};

use bytes::BytesMut;
use matrixkv_base::{
    log,
    probe::probe,
    threshold::{Threshold, threshold},
    types::ClusterId,
    wire::{Body, Envelope},
};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use super::{HELLO_TIMEOUT, NetworkState, goodbye::WriteRequestTracker, lock, outbox::Outbox};
use crate::{
    ByteStream, Channel, Identity, NetworkEvent, ReplyPath,
    failures::TIMED_OUT,
    link::{
        self, CloseReason, Hello, Link, LinkEvent,
        frame::{self, Frame},
    },
    within,
};

/// The buffer space in bytes that is reserved for each read.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// The target size in bytes of one batched write. Frames are never split, so the last one may exceed it.
const WRITE_BATCH_TARGET_BYTES: Threshold<usize> = threshold!("link-write-bytes", 256 << 10);

/// How long this side keeps reading after it has sent a refusal, waiting for the peer to close. Closing a socket with
/// unread data sends a TCP reset, which could make the peer lose the refusal.
const DRAIN_BEFORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of bytes that are read and discarded after telling a peer that its connection is rejected.
const DRAIN_BEFORE_CLOSE_BYTES_MAX: u64 = 1 << 20;

/// How long a stopping node waits until it has responded to all writes that it has accepted from a peer. This equals
/// the default request deadline, after which the peer has given up on them. The peer's later requests are stalled
/// during the wait.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long to read from a connection of another cluster before rejecting it. A raft message on it reveals that the
/// other cluster treats this node as a Prophet member. The timeout is long enough for even a leaderless Prophet member
/// to send one, a vote request.
const FOREIGN_CONNECTION_INSPECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a connection closed or could not be established.
pub(super) enum DisconnectReason {
    /// The link protocol closed the connection, usually because one side rejected the other. Includes the peer's
    /// identity, if known.
    ClosedByProtocol(Option<Identity>, CloseReason),
    /// The connection could not be established or was lost, for the given reason.
    Broken(String),
}

impl From<io::Error> for DisconnectReason {
    fn from(error: io::Error) -> Self {
        DisconnectReason::Broken(error.to_string())
    }
}

/// Returns the error for a handshake that timed out.
fn timeout_error() -> DisconnectReason {
    DisconnectReason::Broken(TIMED_OUT.into())
}

/// A connection on which both sides have sent a hello.
pub(super) struct Connection {
    reader: ReadHalf<Box<dyn ByteStream>>,
    writer: FrameWriter,
    link: Link,
    peer: Identity,
}

/// The write half of a connection, which encodes and sends frames.
struct FrameWriter {
    stream: WriteHalf<Box<dyn ByteStream>>,
    /// The last hello that this side sent.
    hello: Hello,
    frames: Vec<u8>,
    /// Whether a write to the socket was started but not completed. No further frame may then be sent, because the peer
    /// could not parse it after the partial one.
    has_partial_frame: bool,
}

impl Connection {
    /// Performs the handshake on an outbound stream for `channel`: sends a hello, then waits for the peer's.
    pub(super) async fn handshake_outbound(
        shared: &NetworkState,
        stream: Box<dyn ByteStream>,
        channel: Channel,
    ) -> Result<Self, DisconnectReason> {
        let (mut reader, stream) = tokio::io::split(stream);
        let mut writer = FrameWriter::new(stream, Hello::for_node(&shared.identity, channel));
        let mut link = Link::new(&[channel], shared.limits.frame_bytes_max);
        let handshake = async {
            writer.send_hello().await?;
            read_hello(shared, &mut reader, &mut link).await
        };
        let handshake_result =
            within(&shared.env, HELLO_TIMEOUT, handshake).await.unwrap_or_else(|| Err(timeout_error()));
        Self::finish_handshake(shared, reader, writer, link, handshake_result.map(|(peer, _)| peer)).await
    }

    /// Performs the handshake on an inbound stream: waits for the peer's hello, then sends ours.
    pub(super) async fn handshake_inbound(
        shared: &NetworkState,
        stream: Box<dyn ByteStream>,
        channels: &[Channel],
    ) -> Result<Self, DisconnectReason> {
        let (mut reader, stream) = tokio::io::split(stream);
        // `Channel::Raft` is a placeholder. The peer's hello names the real channel, and our hello is replaced with one
        // for that channel before it is sent.
        let mut writer = FrameWriter::new(stream, Hello::for_node(&shared.identity, Channel::Raft));
        let mut link = Link::new(channels, shared.limits.frame_bytes_max);
        let handshake = async {
            let (peer, channel) = read_hello(shared, &mut reader, &mut link).await?;
            writer.hello = Hello::for_node(&shared.identity, channel);
            writer.send_hello().await?;
            Ok(peer)
        };
        let handshake_result =
            within(&shared.env, HELLO_TIMEOUT, handshake).await.unwrap_or_else(|| Err(timeout_error()));
        if let Err(
            end @ DisconnectReason::ClosedByProtocol(
                Some(peer),
                CloseReason::RejectPeer(link::LinkRefusal::ClusterMismatch { .. }),
            ),
        ) = &handshake_result
            && channels == [Channel::Member]
            && lock(&shared.foreign_cluster_to_inspect).take_if(|cluster| *cluster == peer.cluster).is_some()
        {
            if within(
                &shared.env,
                FOREIGN_CONNECTION_INSPECTION_TIMEOUT,
                wait_for_other_cluster_prophet(shared, &mut reader, &mut writer),
            )
            .await
            .flatten()
            .is_some()
            {
                shared.report_event(NetworkEvent::RaftMessageFromOtherCluster { peer: *peer }).await;
            }
            writer.send_refusal(shared, &mut reader, end).await;
            // Report a broken connection instead of `NetworkEvent::ConnectionRejected`. That event makes the node ask
            // the transport to check the other cluster's next connection for raft messages, as was just done for this
            // one, so the check would repeat forever.
            return Err(DisconnectReason::Broken("the peer belongs to another cluster".into()));
        }
        Self::finish_handshake(shared, reader, writer, link, handshake_result).await
    }

    /// Builds the connection if the handshake succeeded. Otherwise sends this side's refusal, if any, and fails.
    async fn finish_handshake(
        shared: &NetworkState,
        mut reader: ReadHalf<Box<dyn ByteStream>>,
        writer: FrameWriter,
        link: Link,
        handshake_result: Result<Identity, DisconnectReason>,
    ) -> Result<Self, DisconnectReason> {
        match handshake_result {
            Ok(peer) => Ok(Self { reader, writer, link, peer }),
            Err(end) => {
                writer.send_refusal(shared, &mut reader, &end).await;
                Err(end)
            }
        }
    }

    /// Returns the peer's identity.
    pub(super) fn peer(&self) -> Identity {
        self.peer
    }

    /// Sends and receives envelopes until the connection closes or one side rejects the other. The two directions do
    /// not block each other.
    pub(super) async fn run(
        self,
        shared: &Arc<NetworkState>,
        via: &ReplyPath,
        outbox: &Outbox,
        writes: &WriteRequestTracker,
    ) -> DisconnectReason {
        let Self { mut reader, mut writer, mut link, peer } = self;
        let channel = writer.hello.channel;
        let end = {
            let mut reading = pin!(run_read_loop(shared, &mut reader, &mut link, via, channel, writes));
            let draining = async {
                if matches!(via, ReplyPath::InboundConnection(_)) && channel.carries_writes() {
                    drain_on_shutdown(shared, writes, outbox).await;
                }
                pending().await
            };
            tokio::select! {
                biased;
                end = draining => end,
                // Poll the writer before the reader. The writer yields when the socket is full, whereas a busy reader
                // could starve it. If the writer fails, keep reading briefly, since the peer may have sent the reason.
                end = writer.run(shared, peer, outbox, writes) => {
                    within(&shared.env, DRAIN_BEFORE_CLOSE_TIMEOUT, reading).await.unwrap_or(end)
                }
                end = &mut reading => end,
            }
        };
        if let DisconnectReason::ClosedByProtocol(_, close_reason @ CloseReason::PeerShutdown(goodbye)) = &end {
            let calls = writes.unaccepted_call_ids(*goodbye);
            probe!(Routing, !calls.is_empty(), "a node that stops has not taken a write that was sent to it");
            shared.report_event(NetworkEvent::RequestsNotAccepted { calls }).await;
            return DisconnectReason::Broken(close_reason.to_string());
        }
        writer.send_refusal(shared, &mut reader, &end).await;
        end
    }
}

/// Waits for the node to start shutting down, then stops accepting envelopes. After the last pending write has its
/// response, or after a timeout, tells the writer to send the [goodbye frame](super::goodbye).
async fn drain_on_shutdown(shared: &NetworkState, writes: &WriteRequestTracker, outbox: &Outbox) {
    shared.shutting_down.signal().raised().await;
    writes.stop_accepting_envelopes();
    let drained = async {
        while !writes.all_responded() {
            shared.env.sleep(WRITE_DRAIN_POLL_INTERVAL).await;
        }
    };
    within(&shared.env, DRAIN_TIMEOUT, drained).await;
    outbox.request_close();
}

/// Reads until the peer's first hello arrives, and returns its identity and channel.
async fn read_hello(
    shared: &NetworkState,
    reader: &mut ReadHalf<Box<dyn ByteStream>>,
    link: &mut Link,
) -> Result<(Identity, Channel), DisconnectReason> {
    loop {
        match shared.next_event(link)? {
            Some(LinkEvent::Hello(peer, channel)) => return Ok((peer, channel)),
            Some(LinkEvent::Envelope(..)) => unreachable!("a link yields no envelope before the hello"),
            None => fill_input(reader, link).await?,
        }
    }
}

/// Checks whether a node of another cluster treats this node as a Prophet member. Sends a hello without a cluster id,
/// so that the peer accepts it, and returns `Some` once a Prophet raft message arrives. Returns `None` if the
/// connection closes first. All messages are discarded.
async fn wait_for_other_cluster_prophet(
    shared: &NetworkState,
    reader: &mut ReadHalf<Box<dyn ByteStream>>,
    writer: &mut FrameWriter,
) -> Option<()> {
    let ours = Identity { cluster: ClusterId::NONE, ..shared.identity.get() };
    writer.hello = Hello::new(ours, Channel::Member);
    writer.send_hello().await.ok()?;
    let mut input = BytesMut::new();
    loop {
        match frame::take_frame(&mut input, shared.limits.frame_bytes_max).ok()? {
            Some(Frame::Envelope(Envelope { body: Body::MemberRaft { .. }, .. })) => return Some(()),
            Some(_) => {}
            None if reader.read_buf(&mut input).await.ok()? == 0 => return None,
            None => {}
        }
    }
}

/// Reads frames and reports them to the node until the connection closes.
async fn run_read_loop(
    shared: &NetworkState,
    reader: &mut ReadHalf<Box<dyn ByteStream>>,
    link: &mut Link,
    via: &ReplyPath,
    channel: Channel,
    writes: &WriteRequestTracker,
) -> DisconnectReason {
    loop {
        let result = match shared.next_event(link) {
            Ok(Some(LinkEvent::Envelope(sender, body))) => {
                if writes.try_accept(sender.seq, &body) {
                    shared.report_event(NetworkEvent::Message { channel, sender, via: via.clone(), body }).await;
                }
                Ok(())
            }
            Ok(Some(LinkEvent::Hello(peer, _))) => {
                shared.report_if_contacted_by_cluster(peer).await;
                Ok(())
            }
            Ok(None) => fill_input(reader, link).await,
            Err(end) => Err(end),
        };
        if let Err(end) = result {
            return end;
        }
    }
}

async fn fill_input<S: tokio::io::AsyncRead + Unpin>(reader: &mut S, link: &mut Link) -> Result<(), DisconnectReason> {
    let input = link.receive_buffer();
    input.reserve(READ_BUFFER_BYTES);
    match reader.read_buf(input).await? {
        0 => Err(DisconnectReason::Broken("the other side closed".into())),
        _ => Ok(()),
    }
}

impl NetworkState {
    /// Decodes the next event of `link`, validating it against this node's current identity.
    fn next_event(&self, link: &mut Link) -> Result<Option<LinkEvent>, DisconnectReason> {
        let event = link.next_event(&self.identity.get());
        event.map_err(|reason| DisconnectReason::ClosedByProtocol(link.claimed_identity(), reason))
    }
}

impl FrameWriter {
    fn new(stream: WriteHalf<Box<dyn ByteStream>>, hello: Hello) -> Self {
        Self { stream, hello, frames: Vec::new(), has_partial_frame: false }
    }

    async fn send_hello(&mut self) -> io::Result<()> {
        link::put_hello(&mut self.frames, &self.hello);
        self.write().await
    }

    /// Writes queued envelopes until the connection closes.
    async fn run(
        &mut self,
        shared: &NetworkState,
        peer: Identity,
        outbox: &Outbox,
        writes: &WriteRequestTracker,
    ) -> DisconnectReason {
        loop {
            outbox.wait_for_message_or_close().await;
            // Yield so that more messages can join the batch. Otherwise each forwarded request would cost a system call
            // on both nodes.
            shared.env.yield_now().await;
            let bodies = outbox.take(WRITE_BATCH_TARGET_BYTES.get() as u64);
            if bodies.is_empty() && outbox.is_close_requested() {
                if let Some(goodbye) = writes.shutdown_notice() {
                    frame::put_goodbye(&mut self.frames, goodbye);
                    let _ = self.write().await;
                }
                // The peer closes its side when it reads EOF, which in turn stops our reader.
                let _ = self.stream.shutdown().await;
                return DisconnectReason::Broken("this side closed".into());
            }
            self.encode_envelopes(shared, peer, bodies, writes);
            if let Err(error) = self.write().await {
                return error.into();
            }
        }
    }

    /// Encodes `bodies` into the write buffer. If this node's cluster id, store id or protocol number has changed since
    /// its last hello (handshake frame), a new hello goes first.
    fn encode_envelopes(
        &mut self,
        shared: &NetworkState,
        peer: Identity,
        bodies: Vec<Body>,
        writes: &WriteRequestTracker,
    ) {
        let hello = Hello::for_node(&shared.identity, self.hello.channel);
        let ours = hello.identity;
        let batch_count = shared.identity.announced_batch_count();
        if hello != self.hello {
            self.hello = hello;
            link::put_hello(&mut self.frames, &self.hello);
        }
        for body in bodies {
            let envelope = shared.envelope_sequencer.wrap_in_envelope(&ours, batch_count, peer.incarnation, body);
            writes.record_sent(envelope.seq, &envelope.body);
            link::put_envelope(&mut self.frames, &envelope);
        }
    }

    async fn write(&mut self) -> io::Result<()> {
        self.has_partial_frame = true;
        self.stream.write_all(&self.frames).await?;
        self.stream.flush().await?;
        self.has_partial_frame = false;
        self.frames.clear();
        // Release the memory that a large frame needed.
        self.frames.shrink_to(2 * WRITE_BATCH_TARGET_BYTES.get());
        Ok(())
    }

    /// If this side rejected the peer, sends the reason and gives the peer time to read it before the connection
    /// closes.
    async fn send_refusal(
        mut self,
        shared: &NetworkState,
        reader: &mut ReadHalf<Box<dyn ByteStream>>,
        end: &DisconnectReason,
    ) {
        let DisconnectReason::ClosedByProtocol(_, CloseReason::RejectPeer(refusal)) = end else { return };
        if self.has_partial_frame {
            return;
        }
        let send_and_drain = async {
            self.frames.clear();
            link::put_refusal(&mut self.frames, &refusal.to_string());
            self.write().await?;
            self.stream.shutdown().await?;
            tokio::io::copy(&mut reader.take(DRAIN_BEFORE_CLOSE_BYTES_MAX), &mut tokio::io::sink()).await
        };
        if within(&shared.env, DRAIN_BEFORE_CLOSE_TIMEOUT, send_and_drain).await.is_none() {
            log::debug!(%refusal, "rejected peer did not close the connection in time");
        }
    }
}
