//! Deduplication: a request is proposed once, however often the network delivers its envelope.
//!
//! Invariants:
//! - each sequence number of a sender's incarnation is accepted at most once (simulator check `Linearizable`);
//! - an envelope from an earlier incarnation of its sender is never accepted (asserted);
//! - memory is bounded: all sequence numbers up to a floor count as seen. A very late request may thus be mistaken for
//!   a duplicate and get no response, but a write is never repeated (asserted).

use std::collections::{BTreeMap, BTreeSet};

use matrixkv_base::{
    invariant::invariant,
    threshold::{Threshold, threshold},
    types::{Incarnation, NodeToken},
};

/// The number of sequence numbers that are remembered per sender.
const DEDUP_WINDOW_SIZE: Threshold<usize> = threshold!("duplicate-window", 4096);
/// The maximum number of tracked senders, which is far more than a cluster has nodes.
const TRACKED_SENDERS_MAX: usize = 1024;

/// Identifies the envelope that carried a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EnvelopeId {
    /// The token of the sender's data directory.
    pub node: NodeToken,
    /// The sender's incarnation, which increases with each start of the sender.
    pub incarnation: Incarnation,
    /// The envelope's sequence number.
    pub seq: u64,
}

#[derive(Default)]
struct DedupWindow {
    incarnation: Incarnation,
    /// All sequence numbers up to and including this one count as seen.
    all_seen_through_seq: u64,
    seen_sequence_numbers: BTreeSet<u64>,
}

/// Detects duplicate envelopes by tracking each sender's recent sequence numbers.
#[derive(Default)]
pub(crate) struct EnvelopeDeduplicator {
    senders: BTreeMap<NodeToken, DedupWindow>,
}

impl EnvelopeDeduplicator {
    /// Returns whether this envelope arrives for the first time, and records it as seen.
    pub(super) fn is_new(&mut self, envelope_id: EnvelopeId) -> bool {
        if !self.senders.contains_key(&envelope_id.node) && self.senders.len() >= TRACKED_SENDERS_MAX {
            return false;
        }
        let window = self.senders.entry(envelope_id.node).or_default();
        if envelope_id.incarnation < window.incarnation {
            return false;
        }
        if envelope_id.incarnation > window.incarnation {
            *window = DedupWindow { incarnation: envelope_id.incarnation, ..DedupWindow::default() };
        }
        if envelope_id.seq <= window.all_seen_through_seq || !window.seen_sequence_numbers.insert(envelope_id.seq) {
            return false;
        }
        if window.seen_sequence_numbers.len() > DEDUP_WINDOW_SIZE.get() {
            window.all_seen_through_seq = window.seen_sequence_numbers.pop_first().expect("the window is not empty");
        }
        invariant!(
            window.incarnation == envelope_id.incarnation
                && (envelope_id.seq <= window.all_seen_through_seq
                    || window.seen_sequence_numbers.contains(&envelope_id.seq)),
            "an accepted envelope was not recorded as seen"
        );
        invariant!(
            window.seen_sequence_numbers.len() <= DEDUP_WINDOW_SIZE.get()
                && window.seen_sequence_numbers.first().is_none_or(|first| window.all_seen_through_seq < *first),
            "the window of seen envelopes is too long, or reaches below its floor"
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn envelope_id(incarnation: u64, seq: u64) -> EnvelopeId {
        EnvelopeId { node: NodeToken(1), incarnation: Incarnation(incarnation), seq }
    }

    #[test]
    fn sequence_number_is_accepted_once_in_any_order() {
        let mut dedup = EnvelopeDeduplicator::default();
        assert!(dedup.is_new(envelope_id(1, 5)) && dedup.is_new(envelope_id(1, 3)));
        assert!(!dedup.is_new(envelope_id(1, 5)) && !dedup.is_new(envelope_id(1, 3)));
    }

    #[test]
    fn envelope_from_before_sender_restart_is_rejected() {
        let mut dedup = EnvelopeDeduplicator::default();
        assert!(dedup.is_new(envelope_id(2, 1)));
        assert!(!dedup.is_new(envelope_id(1, 9)));
        assert!(dedup.is_new(envelope_id(3, 1)));
    }

    #[test]
    fn memory_is_bounded_and_evicted_numbers_count_as_seen() {
        let mut dedup = EnvelopeDeduplicator::default();
        for seq in 10..10 + 2 * DEDUP_WINDOW_SIZE.get() as u64 {
            assert!(dedup.is_new(envelope_id(1, seq)));
        }
        assert!(!dedup.is_new(envelope_id(1, 1)) && !dedup.is_new(envelope_id(1, 11)));
        assert!(dedup.senders[&NodeToken(1)].seen_sequence_numbers.len() <= DEDUP_WINDOW_SIZE.get());
    }
}
