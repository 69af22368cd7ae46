//! The errors of the etcd layer. Each has a cause, and records whether the failed write may have been applied. An error
//! is converted to a gRPC [`Status`] only when it is sent.

use std::{
    borrow::Cow,
    fmt::{self, Display},
};

use super::status::{Code, Status};

/// The reason why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorCause {
    /// The revision has been compacted.
    Compacted,
    /// The revision has not been written yet.
    FutureRevision,
    /// A put with `ignore_value` or `ignore_lease` refers to a missing key.
    KeyNotFound,
    /// The lease was never granted, has expired, or was revoked.
    LeaseNotFound,
    /// A lease with this id already exists.
    LeaseExists,
    /// The requested lease TTL exceeds the maximum.
    TtlTooLarge,
    /// The request would change a key outside the user's prefixes.
    PermissionDenied,
    /// The disks are full.
    NoSpace,
    /// The memory pool is exhausted by other requests.
    NoMemory,
    /// No sequencer (the task that orders a keyspace's writes) runs on the node, and the node may not start one.
    NoLeader,
    /// A restore, an import or a deletion of the keyspace is in progress.
    KeyspaceClosed,
    /// The sequencer is occupied with a long-running batch of writes.
    Busy,
    /// Another sequencer or an admin tool has taken over the keyspace.
    SequencerReplaced,
    /// Any other transient failure.
    Unavailable,
    /// The rows of a keyspace are malformed or inconsistent with each other.
    Corrupt,
    /// A permanent rejection with the given gRPC code. Only the client needs to know the exact reason.
    Refused(Code),
}

/// Whether a failed write certainly had no effect, or may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailedWriteOutcome {
    NotApplied,
    Unknown,
}

/// An error of the etcd layer, which also records whether the failed write may have been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    outcome: FailedWriteOutcome,
    cause: ErrorCause,
    /// The error message, for causes that have no fixed status in `STATUSES`.
    message: Cow<'static, str>,
}

/// The causes that map to a fixed gRPC status. The messages must not change, because clients and nodes of earlier
/// releases match on them.
const STATUSES: [(ErrorCause, Status); 13] = [
    (ErrorCause::Compacted, Status::COMPACTED),
    (ErrorCause::FutureRevision, Status::FUTURE_REVISION),
    (ErrorCause::KeyNotFound, Status::KEY_NOT_FOUND),
    (ErrorCause::LeaseNotFound, Status::LEASE_NOT_FOUND),
    (ErrorCause::LeaseExists, Status::LEASE_EXISTS),
    (ErrorCause::TtlTooLarge, Status::TTL_TOO_LARGE),
    (ErrorCause::PermissionDenied, Status::PERMISSION_DENIED),
    (ErrorCause::NoSpace, Status::NO_SPACE),
    (ErrorCause::NoMemory, Status::TOO_MANY_REQUESTS),
    (ErrorCause::NoLeader, Status::NO_LEADER),
    (ErrorCause::KeyspaceClosed, Status::CLOSED),
    (ErrorCause::Busy, Status::BUSY),
    (ErrorCause::SequencerReplaced, Status::DEPOSED),
];

impl Error {
    /// The error for a missing response. A write may have been applied, or may still be applied later.
    pub const UNKNOWN: Error =
        Error { outcome: FailedWriteOutcome::Unknown, cause: ErrorCause::Unavailable, message: Cow::Borrowed("") };

    fn new(cause: ErrorCause, reason: impl Display) -> Error {
        Error { message: format!("matrixkv: {reason}").into(), ..cause.into() }
    }

    /// Returns a transient error: the operation had no effect, and may be retried.
    pub fn unavailable(reason: impl Display) -> Error {
        Error::new(ErrorCause::Unavailable, reason)
    }

    /// Returns a permanent error: the operation had no effect, and a retry would fail too.
    pub fn refused(code: Code, reason: impl Display) -> Error {
        Error::new(ErrorCause::Refused(code), reason)
    }

    /// Returns a `RESOURCE_EXHAUSTED` error, for a request that exceeds a limit that is specific to MatrixKV and has no
    /// error of its own in etcd.
    pub(crate) fn exhausted(reason: impl Display) -> Error {
        Error::refused(Code::RESOURCE_EXHAUSTED, reason)
    }

    pub(crate) fn corrupt(what: &str) -> Error {
        Error::new(ErrorCause::Corrupt, format_args!("{what}; restore this keyspace from a backup"))
    }

    /// Returns whether the error has the given cause.
    pub fn is(&self, cause: ErrorCause) -> bool {
        self.cause == cause
    }

    /// Returns whether the write may have been applied despite the error.
    pub fn may_have_happened(&self) -> bool {
        self.outcome == FailedWriteOutcome::Unknown
    }

    /// Returns whether a retry, possibly on another node, may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(
            self.cause,
            ErrorCause::NoLeader
                | ErrorCause::KeyspaceClosed
                | ErrorCause::Busy
                | ErrorCause::SequencerReplaced
                | ErrorCause::Unavailable
        )
    }

    /// Converts the status in another node's reply back into an error. Released versions send only a status, so its
    /// code and message must tell whether the request may have taken effect.
    pub(crate) fn from_status(status: Status) -> Error {
        if status == Status::TIMED_OUT {
            return Error::UNKNOWN;
        }
        if let Some((cause, _)) = STATUSES.into_iter().find(|(_, known)| *known == status) {
            return cause.into();
        }
        let cause = match status.code {
            Code::UNAVAILABLE => ErrorCause::Unavailable,
            Code::DATA_LOSS => ErrorCause::Corrupt,
            code => ErrorCause::Refused(code),
        };
        Error { message: status.message, ..cause.into() }
    }
}

impl From<ErrorCause> for Error {
    fn from(cause: ErrorCause) -> Error {
        Error { outcome: FailedWriteOutcome::NotApplied, cause, message: Cow::Borrowed("") }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        if error.may_have_happened() {
            return Status::TIMED_OUT;
        }
        if let Some((_, status)) = STATUSES.into_iter().find(|(cause, _)| error.is(*cause)) {
            return status;
        }
        let code = match error.cause {
            ErrorCause::Refused(code) => code,
            ErrorCause::Corrupt => Code::DATA_LOSS,
            _ => Code::UNAVAILABLE,
        };
        Status::new(code, error.message)
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Status::from(self.clone()).fmt(f)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_round_trips_through_status() {
        let others = [Error::UNKNOWN, Error::unavailable("a"), Error::exhausted("b"), Error::corrupt("c")];
        for error in STATUSES.into_iter().map(|(cause, _)| cause.into()).chain(others) {
            let status = Status::from(error.clone());
            assert_eq!(error.is_transient(), status.code == Code::UNAVAILABLE, "{error}");
            assert_eq!(Error::from_status(status), error);
        }
    }
}
