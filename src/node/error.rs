//! The server's internal error for a failed request: its cause, and whether the request may have taken effect.
//!
//! Each protocol maps a [`Cause`] in one exhaustive `match`, so a new cause does not compile until every protocol
//! handles it. The message is for humans only, and no code branches on it.

use std::fmt;

use matrixkv_base::{
    types::{ClusterVersion, StoreId, WriteAttemptHistory},
    wire::{BusyKey, Refusal, RefusalCause, StaleSequenceNumber},
};

/// Whether a failed request may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureOutcome {
    /// The request did not take effect, and never will.
    NotDone,
    /// The request may have taken effect, fully or in part, or may still do so.
    Unknown,
}

/// The reason why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The request is invalid, and would be rejected every time.
    Invalid,
    /// The request's sequence number in its client session is stale: a shard may already have executed it.
    StaleSequenceNumber {
        /// The lowest sequence number that the shard would still accept from the client's session.
        next: u64,
    },
    /// The `Idempotency-Key` was already used for a different request on this key.
    IdempotencyKeyReused,
    /// The caller has no valid token.
    Unauthenticated,
    /// The caller lacks the required permission.
    Denied,
    /// This node has not joined its cluster yet, or the cluster is new and not yet replicated or restored.
    Starting,
    /// This node is shutting down.
    Stopping,
    /// Some nodes run a build that does not support the request.
    ClusterVersionTooOld {
        /// The cluster version that the request requires.
        needed: ClusterVersion,
    },
    /// This node cannot reach a quorum of the shard's replicas.
    NoMajority,
    /// No leader responded in time, for example during an election.
    Unavailable,
    /// Prophet has no reachable leader.
    ProphetUnavailable,
    /// Other requests have locked the key, or are modifying it.
    KeyContended,
    /// The key already records the maximum number of `Idempotency-Key`s.
    IdempotencyLimitReached {
        /// Seconds until the key that the request writes has room to record another `Idempotency-Key`.
        seconds: u64,
    },
    /// A limit on requests, connections or watchers has been reached.
    Overloaded,
    /// The memory pool that this request needs, which is a share of `memory-max`, is exhausted.
    MemoryPoolExhausted,
    /// The disk of this store, or of too many followers, is full.
    DiskFull {
        /// The store of the shard's leader.
        store: StoreId,
    },
    /// No replica has an intact copy of a value that the request needs.
    ValueLost,
    /// A bug: a panic, or a reply that does not match its request.
    Internal,
}

/// The error of a failed request: its outcome, its cause and a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    outcome: FailureOutcome,
    cause: Cause,
    text: Box<str>,
    /// Whether `text` already says that the request may have taken effect. If it does not and the outcome is unknown,
    /// `Display` adds a prefix that says so.
    is_outcome_in_message: bool,
}

impl Error {
    /// Creates an error for a request that did not take effect.
    pub fn new(cause: Cause, text: impl Into<Box<str>>) -> Error {
        Error { outcome: FailureOutcome::NotDone, cause, text: text.into(), is_outcome_in_message: false }
    }

    /// Creates an error for an invalid request.
    pub fn invalid(reason: impl fmt::Display) -> Error {
        Error::new(Cause::Invalid, reason.to_string())
    }

    /// Creates an error for a caller that lacks the required permission.
    pub fn denied(text: impl Into<Box<str>>) -> Error {
        Error::new(Cause::Denied, text)
    }

    /// Creates an error for a request that may have taken effect. `text` must say so, since no prefix is added.
    pub fn unknown_outcome(cause: Cause, text: impl Into<Box<str>>) -> Error {
        Error { outcome: FailureOutcome::Unknown, cause, text: text.into(), is_outcome_in_message: true }
    }

    /// Creates an internal error for a reply of the wrong type. `request` names the request, which must have no side
    /// effects, because the error reports it as not done.
    #[cold]
    pub fn unexpected_reply(request: &str) -> Error {
        Error::new(Cause::Internal, format!("{request} got a reply of an unexpected type"))
    }

    /// Converts a refusal from `store` into an error.
    pub fn refused(store: StoreId, refusal: &Refusal) -> Error {
        use RefusalCause as Refused;
        let cause = match refusal.cause {
            // The request itself is invalid, so leave the store out of the error message.
            Refused::Invalid => return Error::invalid(refusal.text.as_str()),
            Refused::OutdatedSequenceNumber(StaleSequenceNumber { next }) => {
                return Error::new(Cause::StaleSequenceNumber { next }, refusal.text.as_str());
            }
            Refused::IdempotencyKeyReused => return Error::new(Cause::IdempotencyKeyReused, refusal.to_string()),
            Refused::NotLeader(_) | Refused::StaleEpoch(_) | Refused::NoSuchShard(_) | Refused::Unavailable => {
                Cause::Unavailable
            }
            Refused::Overloaded => Cause::Overloaded,
            Refused::KeyIsBusy(Some(BusyKey { retry_after_seconds: seconds })) => {
                Cause::IdempotencyLimitReached { seconds }
            }
            Refused::KeyIsBusy(None) | Refused::Locked => Cause::KeyContended,
            Refused::DiskFull => Cause::DiskFull { store },
            Refused::ValueLost => Cause::ValueLost,
            Refused::Panicked => Cause::Internal,
        };
        Error::new(cause, format!("{store}: {refusal}"))
    }

    /// Marks the outcome as unknown, and keeps the cause.
    #[must_use]
    pub fn with_unknown_outcome(self) -> Error {
        Error { outcome: FailureOutcome::Unknown, ..self }
    }

    /// Accounts for the `earlier` attempts of a retried request: the outcome becomes unknown if any of them may have
    /// taken effect.
    #[must_use]
    pub fn with_earlier_attempts(self, earlier: WriteAttemptHistory) -> Error {
        if earlier.may_have_happened() { self.with_unknown_outcome() } else { self }
    }

    /// Marks the outcome as unknown because the request was, or may have been, partly applied. `part` describes that
    /// part, and is prepended to the message.
    #[must_use]
    pub fn partially_applied(self, part: impl fmt::Display) -> Error {
        Error::unknown_outcome(self.cause, format!("{part}: {self}"))
    }

    /// Marks the failed request as having had no effect. Use this for a step that changes no value even if it was
    /// applied, such as taking a lock.
    #[must_use]
    pub fn mark_not_done(self) -> Error {
        match (self.outcome, self.is_permanent()) {
            // The router retried the request, and the retry was rejected permanently. The first attempt may have been
            // applied, and may be the very cause of that rejection. Report a transient error, since the client's own
            // retry can still succeed.
            (FailureOutcome::Unknown, true) => Error::new(Cause::Unavailable, self.text),
            _ => Error { outcome: FailureOutcome::NotDone, ..self },
        }
    }

    /// Returns whether the request may have taken effect.
    pub fn outcome(&self) -> FailureOutcome {
        self.outcome
    }

    /// Returns the cause of the failure. It does not tell whether the request took effect; see [`Self::outcome`] for
    /// that.
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// Returns whether the outcome is unknown.
    pub fn is_outcome_unknown(&self) -> bool {
        self.outcome == FailureOutcome::Unknown
    }

    /// Returns whether the request failed with `cause` and certainly did not take effect.
    pub fn is(&self, cause: Cause) -> bool {
        self.outcome == FailureOutcome::NotDone && self.cause == cause
    }

    /// Returns whether the request did not take effect and may succeed if it is retried.
    pub fn is_transient(&self) -> bool {
        self.outcome == FailureOutcome::NotDone && !self.is_permanent()
    }

    /// Returns whether the request or the caller's credentials must change before a retry can succeed.
    fn is_permanent(&self) -> bool {
        match self.cause {
            Cause::Invalid
            | Cause::StaleSequenceNumber { .. }
            | Cause::IdempotencyKeyReused
            | Cause::Unauthenticated
            | Cause::Denied => true,
            Cause::Starting
            | Cause::Stopping
            | Cause::ClusterVersionTooOld { .. }
            | Cause::NoMajority
            | Cause::Unavailable
            | Cause::ProphetUnavailable
            | Cause::KeyContended
            | Cause::IdempotencyLimitReached { .. }
            | Cause::Overloaded
            | Cause::MemoryPoolExhausted
            | Cause::DiskFull { .. }
            | Cause::ValueLost
            | Cause::Internal => false,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_outcome_unknown() && !self.is_outcome_in_message {
            out.write_str("the outcome is unknown: ")?;
        }
        out.write_str(&self.text)
    }
}

impl std::error::Error for Error {}

/// Creates an error with [`Cause::Unavailable`] for a request that did not take effect.
pub(crate) fn unavailable(reason: impl Into<Box<str>>) -> Error {
    Error::new(Cause::Unavailable, reason)
}

/// Creates an error with [`Cause::ProphetUnavailable`] for a request that did not take effect.
pub(crate) fn prophet_unavailable(reason: impl Into<Box<str>>) -> Error {
    Error::new(Cause::ProphetUnavailable, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_after_an_unknown_attempt_is_unknown_and_keeps_its_cause() {
        let full = Error::refused(StoreId(3), &Refusal::disk_full(StoreId(3), 0, 1));
        let mut attempts = WriteAttemptHistory::default();
        assert!(full.clone().with_earlier_attempts(attempts).is_transient());
        attempts.record_attempt(true);
        attempts.record_attempt(false);
        let error = full.clone().with_earlier_attempts(attempts).with_earlier_attempts(attempts);
        assert_eq!((error.outcome(), error.cause()), (FailureOutcome::Unknown, Cause::DiskFull { store: StoreId(3) }));
        assert_eq!(error.to_string(), format!("the outcome is unknown: {full}"));
        assert!(!error.is(error.cause()) && !error.is_transient());
        assert_eq!(error.mark_not_done(), full);
    }
}
