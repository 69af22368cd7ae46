//! The header fields of an envelope, which the sending network fills in and the receiving network verifies.

use std::sync::atomic::{AtomicU64, Ordering};

use super::hello::{Refusal, same_cluster};
use crate::{
    env::{Identity, Sender},
    types::Incarnation,
    wire::{Body, Envelope},
};

/// Assigns sequence numbers to all envelopes that one incarnation sends. The numbers increase on each connection, but
/// envelopes on different connections may arrive in any order.
#[derive(Debug, Default)]
pub struct Stamp {
    last: AtomicU64,
}

impl Stamp {
    /// Wraps `body` in an envelope for the receiver's incarnation `to`. Sequence numbers start at 1. `durable` is the
    /// durable batch count that the sender announces.
    pub fn envelope(&self, ours: &Identity, durable: u64, to: Incarnation, body: Body) -> Envelope {
        assert!(!ours.node.is_none() && !ours.incarnation.is_none(), "a node without a name sends");
        let seq = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        Envelope {
            from: ours.node,
            from_store: ours.store,
            from_incarnation: ours.incarnation,
            to_incarnation: to,
            seq,
            durable,
            body,
        }
    }
}

/// Checks that `envelope` matches the identity `theirs` from the peer's hello, and is addressed to this incarnation.
/// The cluster ids are compared again, since this node may have learned its own after the handshake.
pub fn check(ours: &Identity, theirs: &Identity, envelope: &Envelope) -> Result<Sender, Refusal> {
    let Envelope { from, from_store, from_incarnation, to_incarnation, seq, durable, .. } = *envelope;
    if (from, from_store, from_incarnation, to_incarnation)
        != (theirs.node, theirs.store, theirs.incarnation, ours.incarnation)
    {
        return Err(Refusal::Stray { from, from_incarnation, to_incarnation });
    }
    same_cluster(ours, theirs)?;
    Ok(Sender { identity: *theirs, seq, durable })
}
