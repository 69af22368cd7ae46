//! The protocol between two nodes, as a state machine without I/O. A [`Link`] consumes received bytes and produces
//! hellos, envelopes, or a [`CloseReason`] that closes the connection. [`super::transport`] does the I/O, over TCP or
//! over the simulator's streams.
//!
//! Each side starts with a [`Hello`], the dialling side first, and envelopes follow. A side that rejects its peer sends
//! the reason in a final frame, so that both can log it. A node sends another hello when it learns its cluster or store
//! id.
//!
//! Invariants:
//! - every delivered envelope follows an accepted hello and matches it (test `nothing_comes_before_the_hello`);
//! - a frame is decoded only when it is complete and its checksum matches (test `a_flipped_bit_is_always_detected`);
//! - a frame's declared length is checked against the limit first, and memory grows only with the bytes received
//!   (test `an_announced_length_allocates_nothing`);
//! - a link that has returned a [`CloseReason`] stays closed (test `a_flipped_bit_is_always_detected`).
//!
//! The link sends no keep-alives. Raft heartbeats detect an unresponsive peer, and [`super::real`] relies on the kernel
//! to close dead connections.

pub mod frame;
mod hello;
mod stamp;

use bytes::BytesMut;
use frame::Frame;
pub use frame::{ENVELOPE_OVERHEAD_BYTES_MAX, FIRST_FRAME_BYTES_MAX, body_bytes, put_envelope, put_hello, put_refusal};
pub use hello::{DEFAULT_PROTOCOL_NUMBER, Hello, LinkRefusal, check_hello};
use matrixkv_base::wire::{Body, ShutdownNotice};
pub use stamp::{EnvelopeSequencer, check_envelope_identities};

use super::{Channel, EnvelopeSender, Identity};

/// The maximum capacity in bytes that an empty receive buffer may retain.
const IDLE_BUFFER_BYTES_MAX: usize = 1 << 20;

/// A valid frame received from the peer.
#[derive(Clone, Debug, PartialEq)]
pub enum LinkEvent {
    /// The peer sent a hello, which was accepted. A connection may carry several hellos.
    Hello(Identity, Channel),
    /// An envelope that passed all checks.
    Envelope(EnvelopeSender, Body),
}

/// The reason why a connection between two nodes was closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// This side rejects the peer, and must send it the reason.
    #[error("{0}")]
    RejectPeer(LinkRefusal),
    /// The peer rejected this side, with the given reason.
    #[error("the other side refused: {0}")]
    RejectedByPeer(String),
    /// The peer is shutting down.
    #[error("the peer is shutting down")]
    PeerShutdown(ShutdownNotice),
}

impl From<LinkRefusal> for CloseReason {
    fn from(refusal: LinkRefusal) -> Self {
        CloseReason::RejectPeer(refusal)
    }
}

/// The receiving state of one end of a connection between nodes. Decodes and validates incoming frames.
#[derive(Debug)]
pub struct Link {
    /// The channels that the peer may use. On an outbound connection, only the channel that was dialled.
    channels: Vec<Channel>,
    frame_bytes_max: u64,
    input: BytesMut,
    /// The last `Hello` handshake message that was accepted from the peer.
    peer: Option<Hello>,
    claimed_identity: Option<Identity>,
    /// The reason why the link was closed, once it has been.
    close_reason: Option<CloseReason>,
}

impl Link {
    /// Creates a link that allows `channels`: the dialled channel for an outbound connection, or all channels of the
    /// listening socket for an inbound one.
    pub fn new(channels: &[Channel], frame_bytes_max: u64) -> Self {
        let input = BytesMut::new();
        Self {
            channels: channels.to_vec(),
            frame_bytes_max,
            input,
            peer: None,
            claimed_identity: None,
            close_reason: None,
        }
    }

    /// Returns the buffer to which received bytes are appended. If a large frame has left it oversized and it is empty,
    /// its memory is released first.
    pub fn receive_buffer(&mut self) -> &mut BytesMut {
        if self.input.is_empty() && self.input.capacity() > IDLE_BUFFER_BYTES_MAX {
            self.input = BytesMut::new();
        }
        &mut self.input
    }

    /// Returns the identity from the peer's last hello, even if that hello was rejected.
    pub fn claimed_identity(&self) -> Option<Identity> {
        self.claimed_identity
    }

    /// Decodes the next event, or returns `None` if more bytes are needed. `ours` is this node's current identity.
    pub fn next_event(&mut self, ours: &Identity) -> Result<Option<LinkEvent>, CloseReason> {
        if let Some(reason) = &self.close_reason {
            return Err(reason.clone());
        }
        self.decode_next(ours).inspect_err(|reason| {
            self.close_reason = Some(reason.clone());
            self.input = BytesMut::new();
        })
    }

    fn decode_next(&mut self, ours: &Identity) -> Result<Option<LinkEvent>, CloseReason> {
        let frame = match &self.peer {
            Some(_) => frame::take_frame(&mut self.input, self.frame_bytes_max)?,
            None => frame::take_first_frame(&mut self.input)?,
        };
        match frame {
            None => Ok(None),
            Some(Frame::Hello(hello)) => self.on_hello(ours, hello).map(Some),
            Some(Frame::Refusal(reason)) => Err(CloseReason::RejectedByPeer(reason)),
            Some(Frame::Goodbye(goodbye)) => Err(CloseReason::PeerShutdown(goodbye)),
            Some(Frame::Envelope(envelope)) => {
                let peer = self.peer.as_ref().ok_or(LinkRefusal::NoHello)?;
                let sender = check_envelope_identities(ours, &peer.identity, &envelope)?;
                Ok(Some(LinkEvent::Envelope(sender, envelope.body)))
            }
        }
    }

    fn on_hello(&mut self, ours: &Identity, hello: Hello) -> Result<LinkEvent, CloseReason> {
        self.claimed_identity = Some(hello.identity);
        if self.peer.as_ref().is_some_and(|before| !hello.is_valid_update_of(before)) {
            return Err(LinkRefusal::InconsistentHello.into());
        }
        check_hello(ours, &hello, &self.channels)?;
        self.peer = Some(hello);
        Ok(LinkEvent::Hello(hello.identity, hello.channel))
    }
}

#[cfg(test)]
mod tests;
