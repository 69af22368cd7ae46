//! The link: one end of a connection between two nodes, as a value. It takes bytes, and gives hellos, envelopes and
//! verdicts. [`super::stream_network`] moves the bytes, over TCP or over the simulator's streams.
//!
//! Each side begins with a [`Hello`], first the dialling one. Envelopes follow. A side that refuses the other sends the
//! reason in a last frame, so that both can log it. A node sends another hello when it learns its cluster or store.
//!
//! Invariants:
//! - no envelope passes before an accepted hello, and none that contradicts it (test `nothing_comes_before_the_hello`);
//! - a frame is decoded only when it is complete and its checksum is right (test `a_flipped_bit_never_passes`);
//! - an announced length is compared with the limit first, and memory grows only with received bytes
//!   (test `an_announced_length_allocates_nothing`);
//! - a verdict ends the link for good (test `a_flipped_bit_never_passes`).
//!
//! The link sends no keep-alive. raft's heartbeats notice a silent peer, and [`super::real`] leaves dead connections to
//! the kernel.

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

/// Bytes of memory that an idle connection may keep.
const IDLE_BYTES_MAX: usize = 1 << 20;

/// An event of a connection.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The other side introduced itself, once more perhaps, and is accepted.
    Hello(Identity, Channel),
    /// An envelope that passed all checks.
    Envelope(Sender, Body),
}

/// The reason why a connection ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Verdict {
    /// This side refuses the other, and must say so.
    #[error("{0}")]
    Refuse(Refusal),
    /// The other side refused this one, for this reason.
    #[error("the other side refused: {0}")]
    Refused(String),
    /// The other side stops.
    #[error("the other side stops")]
    Left(Goodbye),
}

impl From<Refusal> for Verdict {
    fn from(refusal: Refusal) -> Self {
        Verdict::Refuse(refusal)
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct Link {
    /// The channels that the other side may use. For a dialling end that is the one that it dialled for.
    channels: Vec<Channel>,
    frame_bytes_max: u64,
    input: BytesMut,
    peer: Option<Hello>,
    claimed: Option<Identity>,
    over: Option<Verdict>,
}

impl Link {
    /// An end that dialled for a channel, or that accepted at a socket for several.
    pub fn new(channels: &[Channel], frame_bytes_max: u64) -> Self {
        let input = BytesMut::new();
        Self { channels: channels.to_vec(), frame_bytes_max, input, peer: None, claimed: None, over: None }
    }

    /// Received bytes are appended here. Memory that one large frame needed is returned.
    pub fn input(&mut self) -> &mut BytesMut {
        if self.input.is_empty() && self.input.capacity() > IDLE_BYTES_MAX {
            self.input = BytesMut::new();
        }
        &mut self.input
    }

    /// The identity in the other side's last hello, accepted or not.
    pub fn claimed(&self) -> Option<Identity> {
        self.claimed
    }

    /// The next event; `None` until more bytes arrive. `ours` is this node's present identity.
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
