//! The header fields of an envelope, which the sender's transport fills in and the receiver's transport verifies.

use std::sync::atomic::{AtomicU64, Ordering};

use matrixkv_base::{
    types::Incarnation,
    wire::{Body, Envelope},
};

use super::hello::{LinkRefusal, check_same_cluster};
use crate::{EnvelopeSender, Identity};

/// Assigns sequence numbers to all envelopes that a node sends between its start and its exit. The numbers increase on
/// each connection, but envelopes on different connections may arrive in any order.
#[derive(Debug, Default)]
pub struct EnvelopeSequencer {
    last_seq: AtomicU64,
}

impl EnvelopeSequencer {
    /// Wraps `body` in an envelope for the receiver's process run `to_incarnation`. Sequence numbers start at 1.
    /// `durable_batch_count` is the number of durable write batches in the sender's data directory, from which peers
    /// detect a stale copy of it.
    pub fn wrap_in_envelope(
        &self,
        ours: &Identity,
        durable_batch_count: u64,
        to_incarnation: Incarnation,
        body: Body,
    ) -> Envelope {
        assert!(
            !ours.node.is_none() && !ours.incarnation.is_none(),
            "cannot send without a node token and an incarnation"
        );
        let seq = self.last_seq.fetch_add(1, Ordering::Relaxed) + 1;
        Envelope {
            from: ours.node,
            from_store: ours.store,
            from_incarnation: ours.incarnation,
            to_incarnation,
            seq,
            sender_last_durable_batch: durable_batch_count,
            body,
        }
    }
}

/// Checks that `envelope` matches the identity `theirs` from the peer's hello, and is addressed to the current
/// incarnation (process run) of this node. The cluster ids are compared again, since this node may have learned its own
/// after the handshake.
pub fn check_envelope_identities(
    ours: &Identity,
    theirs: &Identity,
    envelope: &Envelope,
) -> Result<EnvelopeSender, LinkRefusal> {
    let Envelope {
        from,
        from_store,
        from_incarnation,
        to_incarnation,
        seq,
        sender_last_durable_batch: durable_batch_count,
        ..
    } = *envelope;
    if (from, from_store, from_incarnation, to_incarnation)
        != (theirs.node, theirs.store, theirs.incarnation, ours.incarnation)
    {
        return Err(LinkRefusal::MisdirectedEnvelope { from, from_incarnation, to_incarnation });
    }
    check_same_cluster(ours, theirs)?;
    Ok(EnvelopeSender { identity: *theirs, seq, durable_batch_count })
}
