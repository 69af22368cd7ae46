//! Gives the raft messages of the nodes to [`Wire`], and chooses the promises that are compared with a disk.

use std::time::Duration;

use matrixkv::{
    types::Rng,
    wire::{Body, RaftMessage},
};

use super::World;
use crate::{
    check::{
        Invariant,
        wire::{Kept, Wire},
    },
    knobs::seeded_rng,
};

/// The mean time between two looks at a disk. A look opens a copy of an engine, which costs as much as 100 messages.
const AUDIT_EVERY: Duration = Duration::from_secs(4);

/// The chance that a vote is looked at in between. Votes are too rare to come just when a look is due.
const VOTE_AUDITS: f64 = 0.02;

/// The state of the tap.
pub struct Tapped {
    /// The messages so far.
    pub wire: Wire,
    rng: Rng,
    next_audit: Duration,
}

impl Tapped {
    pub(super) fn new(seed: u64) -> Self {
        Tapped { wire: Wire::default(), rng: seeded_rng(seed, "audits"), next_audit: Duration::ZERO }
    }

    fn is_audit_due(&mut self, kept: Kept, now: Duration) -> bool {
        if now < self.next_audit {
            return matches!(kept, Kept::Vote(_)) && self.rng.chance(VOTE_AUDITS);
        }
        self.next_audit = now + self.rng.duration(Duration::ZERO, AUDIT_EVERY * 2);
        true
    }
}

impl World {
    /// `node` sends `body`.
    pub(super) fn tap(&self, node: usize, body: &Body) {
        match body {
            Body::Raft(message) | Body::Member { message, .. } => self.tap_raft(node, message),
            Body::Rafts(messages) => messages.iter().for_each(|message| self.tap_raft(node, message)),
            _ => {}
        }
    }

    fn tap_raft(&self, node: usize, message: &RaftMessage) {
        // A folder that is an old copy, or has a flipped bit, breaks these rules until its node notices.
        if self.may_have_forgotten(node) {
            return;
        }
        let sent = self.truth().tapped.wire.send(node, message);
        let (invariant, why) = match sent {
            Ok(None) => return,
            Err(why) => (Invariant::Election, why),
            Ok(Some(promise)) => {
                let is_due = self.truth().tapped.is_audit_due(promise.kept, self.now());
                if !is_due || self.record().observer.checks().quarantine.is_damaged() {
                    return;
                }
                self.record().count("promises compared with a disk", 1);
                let Err(why) = promise.judge(&self.disk(node)) else { return };
                (Invariant::Durable, why)
            }
        };
        self.record().violation(invariant, self.now(), format!("node{node}: {why}"));
    }
}
