//! The error of a request inside the server: whether it may have happened, and its cause.
//!
//! Each protocol maps a [`Cause`] in one exhaustive `match`, so a new cause does not compile until all of them answer
//! it. The text is for people, and no decision reads it.

use std::fmt;

use crate::{
    types::{Attempts, ClusterVersion, StoreId},
    wire::{BusyKey, Refusal, RefusalCause, StaleNumber},
};

/// What a failed request has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It did not happen, and never will.
    NotDone,
    /// It may have happened, wholly or in part, or may still happen.
    Unknown,
}

/// The reason why a request has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The request is wrong, and would be refused every time.
    Invalid,
    /// A shard may have executed this number of a client session before.
    StaleNumber {
        /// The lowest number that the shard would have executed.
        next: u64,
    },
    /// The key remembers another request with this `Idempotency-Key`.
    ReusedName,
    /// The caller has no valid token.
    Unauthenticated,
    /// The caller lacks the right.
    Denied,
    /// This node has not joined its cluster yet, or the cluster is new and not yet replicated.
    Starting,
    /// This node shuts down.
    Stopping,
    /// Some nodes run a build that does not know the request.
    NeedsVersion {
        /// The version that the cluster must have.
        needed: ClusterVersion,
    },
    /// Most replicas of the shard cannot be reached from this node.
    NoMajority,
    /// No leader has answered in time, for example during an election.
    Unavailable,
    /// Prophet has no leader that answers.
    NoProphet,
    /// Other requests have locked the key, or are changing it.
    Contended,
    /// The key cannot remember a further `Idempotency-Key`.
    KeyIsBusy {
        /// The wait until it can.
        seconds: u64,
    },
    /// A limit on requests, connections or watchers is reached.
    Overloaded,
    /// This node's share of `memory-max` for such requests is in use.
    NoMemory,
    /// The disk of this store, or of too many followers, is full.
    DiskFull {
        /// The store of the shard's leader.
        store: StoreId,
    },
    /// No replica has a sound copy of a value that the request needs.
    ValueLost,
    /// A bug: a panic, or a reply that does not fit its request.
    Internal,
}

/// The error of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    outcome: Outcome,
    cause: Cause,
    text: Box<str>,
    /// Whether the text itself says what may have happened. Otherwise an unknown outcome is named before it.
    is_explained: bool,
}

impl Error {
    /// The request did not happen.
    pub fn new(cause: Cause, text: impl Into<Box<str>>) -> Error {
        Error { outcome: Outcome::NotDone, cause, text: text.into(), is_explained: false }
    }

    /// The request is wrong.
    pub fn invalid(text: impl Into<Box<str>>) -> Error {
        Error::new(Cause::Invalid, text)
    }

    /// The caller lacks the right.
    pub fn denied(text: impl Into<Box<str>>) -> Error {
        Error::new(Cause::Denied, text)
    }

    /// The request may have happened, and `text` says so in its own words.
    pub fn unknown(cause: Cause, text: impl Into<Box<str>>) -> Error {
        Error { outcome: Outcome::Unknown, cause, text: text.into(), is_explained: true }
    }

    /// The reply to `request`, which changes nothing, is of another kind than it asks for.
    #[cold]
    pub fn unexpected_reply(request: &str) -> Error {
        Error::new(Cause::Internal, format!("{request} got a reply of an unexpected type"))
    }

    /// `store` has refused a request.
    pub fn refused(store: StoreId, refusal: &Refusal) -> Error {
        use RefusalCause as Refused;
        let cause = match refusal.cause {
            // The mistake is the client's, so the store is not named.
            Refused::Invalid => return Error::invalid(refusal.text.as_str()),
            Refused::StaleNumber(StaleNumber { next }) => {
                return Error::new(Cause::StaleNumber { next }, refusal.text.as_str());
            }
            Refused::ReusedName => return Error::new(Cause::ReusedName, refusal.to_string()),
            Refused::NotLeader(_) | Refused::StaleEpoch(_) | Refused::NoSuchShard(_) | Refused::Unavailable => {
                Cause::Unavailable
            }
            Refused::Overloaded => Cause::Overloaded,
            Refused::KeyIsBusy(Some(BusyKey { seconds })) => Cause::KeyIsBusy { seconds },
            Refused::KeyIsBusy(None) | Refused::Locked => Cause::Contended,
            Refused::DiskFull => Cause::DiskFull { store },
            Refused::Lost => Cause::ValueLost,
            Refused::Panicked => Cause::Internal,
        };
        Error::new(cause, format!("{store}: {refusal}"))
    }

    /// The same cause, for a request that may have happened.
    #[must_use]
    pub fn may_have_happened(self) -> Error {
        Error { outcome: Outcome::Unknown, ..self }
    }

    /// The error of a request whose last try has ended with this one, after these `earlier` tries.
    #[must_use]
    pub fn after(self, earlier: Attempts) -> Error {
        if earlier.may_have_happened() { self.may_have_happened() } else { self }
    }

    /// The same cause, for a request of which `part` has happened or may have.
    #[must_use]
    pub fn after_part(self, part: impl fmt::Display) -> Error {
        Error::unknown(self.cause, format!("{part}: {self}"))
    }

    /// The same cause, for a step that changes no value even if it has happened, such as taking a lock.
    #[must_use]
    pub fn without_effect(self) -> Error {
        match (self.outcome, self.is_final()) {
            // The refusal of a retry may be due to the first try, so the client's own retry can still succeed.
            (Outcome::Unknown, true) => Error::new(Cause::Unavailable, self.text),
            _ => Error { outcome: Outcome::NotDone, ..self },
        }
    }

    /// Whether it may have happened.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// The cause, which says nothing about the outcome.
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// Whether the outcome is unknown.
    pub fn is_unknown(&self) -> bool {
        self.outcome == Outcome::Unknown
    }

    /// Whether it did not happen, because of `cause`.
    pub fn is(&self, cause: Cause) -> bool {
        self.outcome == Outcome::NotDone && self.cause == cause
    }

    /// Whether it did not happen, and the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        self.outcome == Outcome::NotDone && !self.is_final()
    }

    /// Whether the request or its caller must change before it can succeed.
    fn is_final(&self) -> bool {
        match self.cause {
            Cause::Invalid | Cause::StaleNumber { .. } | Cause::ReusedName | Cause::Unauthenticated | Cause::Denied => {
                true
            }
            Cause::Starting
            | Cause::Stopping
            | Cause::NeedsVersion { .. }
            | Cause::NoMajority
            | Cause::Unavailable
            | Cause::NoProphet
            | Cause::Contended
            | Cause::KeyIsBusy { .. }
            | Cause::Overloaded
            | Cause::NoMemory
            | Cause::DiskFull { .. }
            | Cause::ValueLost
            | Cause::Internal => false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_unknown() && !self.is_explained {
            out.write_str("the outcome is unknown: ")?;
        }
        out.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_an_unknown_try_is_unknown_and_keeps_its_cause() {
        let full = Error::refused(StoreId(3), &Refusal::disk_full(StoreId(3), 0, 1));
        let mut attempts = Attempts::default();
        assert!(full.clone().after(attempts).is_transient());
        attempts.note(true);
        attempts.note(false);
        let error = full.clone().after(attempts).after(attempts);
        assert_eq!((error.outcome(), error.cause()), (Outcome::Unknown, Cause::DiskFull { store: StoreId(3) }));
        assert_eq!(error.to_string(), format!("the outcome is unknown: {full}"));
        assert!(!error.is(error.cause()) && !error.is_transient());
        assert_eq!(error.without_effect(), full);
    }
}
