//! The protocol between two nodes, as a state machine without I/O. A [`Link`] consumes received bytes and produces
//! hellos, envelopes, or a [`Verdict`] that closes the connection. [`super::stream_network`] does the I/O, over TCP or
//! over the simulator's streams.
//!
//! Each side starts with a [`Hello`], the dialling side first, and envelopes follow. A side that rejects its peer sends
//! the reason in a final frame, so that both can log it. A node sends another hello when it learns its cluster or store
//! id.
//!
//! Invariants:
//! - every delivered envelope follows an accepted hello and matches it (test `nothing_comes_before_the_hello`);
//! - a frame is decoded only when it is complete and its checksum matches (test `a_flipped_bit_never_passes`);
//! - a frame's declared length is checked against the limit first, and memory grows only with the bytes received
//!   (test `an_announced_length_allocates_nothing`);
//! - a verdict closes the link permanently (test `a_flipped_bit_never_passes`).
//!
//! The link sends no keep-alives. Raft heartbeats detect an unresponsive peer, and [`super::real`] relies on the kernel
//! to close dead connections.

pub mod frame;
mod hello;
mod stamp;

use bytes::BytesMut;

pub use frame::{ENVELOPE_OVERHEAD_BYTES_MAX, FIRST_FRAME_BYTES_MAX, body_bytes, put_envelope, put_hello, put_refusal};
pub use hello::{Hello, PROTOCOL, Refusal, judge};
pub use stamp::{Stamp, check};

use super::{Channel, Identity, Sender};
use crate::wire::{Body, Goodbye};
use frame::Frame;

/// The maximum capacity in bytes that an empty receive buffer may retain.
const IDLE_BYTES_MAX: usize = 1 << 20;

/// A valid frame received from the peer.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The peer sent a hello, which was accepted. A connection may carry several hellos.
    Hello(Identity, Channel),
    /// An envelope that passed all checks.
    Envelope(Sender, Body),
}

/// The reason why a link was closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Verdict {
    /// This side rejects the peer, and must send it the reason.
    #[error("{0}")]
    Refuse(Refusal),
    /// The peer rejected this side, with the given reason.
    #[error("the other side refused: {0}")]
    Refused(String),
    /// The peer is shutting down.
    #[error("the other side stops")]
    Left(Goodbye),
}

impl From<Refusal> for Verdict {
    fn from(refusal: Refusal) -> Self {
        Verdict::Refuse(refusal)
    }
}

/// The receiving state of one end of a connection between nodes. Decodes and validates incoming frames.
#[derive(Debug)]
pub struct Link {
    /// The channels that the peer may use. On an outbound connection, only the channel that was dialled.
    channels: Vec<Channel>,
    frame_bytes_max: u64,
    input: BytesMut,
    /// The peer's last accepted hello.
    peer: Option<Hello>,
    claimed: Option<Identity>,
    /// The reason why the link was closed, once it has been.
    over: Option<Verdict>,
}

impl Link {
    /// Creates a link that allows `channels`: the dialled channel for an outbound connection, or all channels of the
    /// listening socket for an inbound one.
    pub fn new(channels: &[Channel], frame_bytes_max: u64) -> Self {
        let input = BytesMut::new();
        Self { channels: channels.to_vec(), frame_bytes_max, input, peer: None, claimed: None, over: None }
    }

    /// Returns the buffer to which received bytes are appended. If a large frame has left it oversized and it is empty,
    /// its memory is released first.
    pub fn input(&mut self) -> &mut BytesMut {
        if self.input.is_empty() && self.input.capacity() > IDLE_BYTES_MAX {
            self.input = BytesMut::new();
        }
        &mut self.input
    }

    /// Returns the identity from the peer's last hello, even if that hello was rejected.
    pub fn claimed(&self) -> Option<Identity> {
        self.claimed
    }

    /// Decodes the next event, or returns `None` if more bytes are needed. `ours` is this node's current identity.
    pub fn next(&mut self, ours: &Identity) -> Result<Option<Event>, Verdict> {
        if let Some(verdict) = &self.over {
            return Err(verdict.clone());
        }
        self.take(ours).inspect_err(|verdict| {
            self.over = Some(verdict.clone());
            self.input = BytesMut::new();
        })
    }

    fn take(&mut self, ours: &Identity) -> Result<Option<Event>, Verdict> {
        let frame = match &self.peer {
            Some(_) => frame::take(&mut self.input, self.frame_bytes_max)?,
            None => frame::take_first(&mut self.input)?,
        };
        match frame {
            None => Ok(None),
            Some(Frame::Hello(hello)) => self.meet(ours, hello).map(Some),
            Some(Frame::Refusal(why)) => Err(Verdict::Refused(why)),
            Some(Frame::Goodbye(goodbye)) => Err(Verdict::Left(goodbye)),
            Some(Frame::Envelope(envelope)) => {
                let peer = self.peer.as_ref().ok_or(Refusal::NoHello)?;
                let sender = check(ours, &peer.identity, &envelope)?;
                Ok(Some(Event::Envelope(sender, envelope.body)))
            }
        }
    }

    fn meet(&mut self, ours: &Identity, hello: Hello) -> Result<Event, Verdict> {
        self.claimed = Some(hello.identity);
        if self.peer.as_ref().is_some_and(|before| !hello.may_follow(before)) {
            return Err(Refusal::Changed.into());
        }
        judge(ours, &hello, &self.channels)?;
        self.peer = Some(hello);
        Ok(Event::Hello(hello.identity, hello.channel))
    }
}

#[cfg(test)]
mod tests;
