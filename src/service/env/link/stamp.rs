//! The sender's fields of an envelope: set by the sender's network, checked by the receiver's.

use std::sync::atomic::{AtomicU64, Ordering};

use super::hello::{Refusal, same_cluster};
use crate::{
    env::{Identity, Sender},
    types::Incarnation,
    wire::{Body, Envelope},
};

/// Numbers all envelopes of an incarnation. They ascend on each connection; between connections they may arrive in any
/// order.
#[derive(Debug, Default)]
pub struct Stamp {
    last: AtomicU64,
}

impl Stamp {
    /// Makes an envelope for the incarnation `to` of the receiver. Numbers start at 1. `durable` is the sender's last
    /// durable batch.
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

/// Checks that an envelope fits the hello `theirs`, and is for this incarnation. The
/// clusters are compared again, since this node may have learnt its own after the hello.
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
