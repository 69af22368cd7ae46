//! The exceptions for builds before [`ClusterVersion::ADMISSION`], which neither challenge nor prove. Such a build asks
//! for the last version of its own folder when it starts, compares by itself, and then sends [`Request::NewVersion`].
//! It says what it remembers only at its client address.

use std::time::Duration;

use super::{Admission, Caller, Contact, Opinion, Standing, memory::Last};
use crate::{
    probe::probe,
    released::greeting::challenge_of,
    types::ClusterVersion,
    wire::{Body, ProphetRequest, Request},
};

/// The time for which a node of a cluster that has moved waits for the opinion of an older build.
const OPINION_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for a proof, after which the sender counts as an older build.
const PROOF_TIMEOUT: Duration = Duration::from_millis(500);
/// An older build that still has to ask this node does so within this time: its longest backoff, with jitter.
const ASKS_WITHIN: Duration = Duration::from_secs(100);
/// The versions that an older build lists. It takes any version that it has forgotten for its own.
const LIST_LENGTH: u32 = 256;
/// The starts of another node between two saves of the address book, at most.
const UNSAVED_STARTS: u32 = 4;

impl Standing {
    pub(super) fn may_be_older_build(&self) -> bool {
        self.version < ClusterVersion::ADMISSION
    }
}

impl Admission {
    /// Fills in the proof and the opinion that an older build would never send.
    pub(super) fn excuse_older_build(&self, caller: &Caller, standing: &Standing, body: &Body, contact: &mut Contact) {
        // Nodes that have all moved learn each other's client addresses only by talking.
        let cannot_be_asked = !standing.has_address || standing.has_moved && contact.waited() > OPINION_TIMEOUT;
        if cannot_be_asked {
            contact.opinion.accept();
        }
        let Some(Last { version, is_from_disk }) = self.memory.last(caller.node) else { return };
        let starts = caller.incarnation.number().saturating_sub(version.incarnation.number());
        let has_compared = matches!(body, Body::Request { request: Request::NewVersion, .. });
        if has_compared && (1..LIST_LENGTH).contains(&starts) {
            contact.proven = Some(version);
        }
        // An earlier run of this node may have admitted the caller, and ended before it saved that. An older build never
        // asks again. The memory stays, so that a copy which asks later is still refused.
        let numbers_fit = (1..=UNSAVED_STARTS).contains(&starts) && caller.durable >= version.batch;
        // A rolling upgrade must not stall. A moment ago this node ran a build that listened to the caller anyway.
        let timeout = if self.own.follows_older_build { PROOF_TIMEOUT } else { ASKS_WITHIN };
        contact.is_tolerated = is_from_disk && numbers_fit && (contact.is_tolerated || contact.waited() > timeout);
    }

    /// Whether this message passes although its sender is not admitted.
    pub(super) fn is_needed_by_older_build(
        &self,
        caller: &Caller,
        standing: &Standing,
        body: &Body,
        contact: &Contact,
    ) -> bool {
        match body {
            // An older build that runs already exits only on Prophet's refusal of these.
            Body::Request {
                request: Request::Prophet(ProphetRequest::StoreHeartbeat(_) | ProphetRequest::Register(_)),
                ..
            } => standing.is_gone,
            // The question for the caller's opinion may need its new address.
            Body::Addresses(_) => contact.opinion == Opinion::Unknown && self.trusts(caller, standing, contact),
            _ => false,
        }
    }

    pub(super) fn question_for_older_build(&self) -> Body {
        probe!(Admission, "a restarted node asks one that calls it, and may run an older build, about its own folder");
        Body::Request { call: challenge_of(self.own.node), request: Request::LastVersion }
    }
}
