//! The errors of the layer. Code branches on an outcome and a cause, and only the edges see a [`Status`].

use std::{
    borrow::Cow,
    fmt::{self, Display},
};

use super::status::{Code, Status};

/// Why some work has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The revision cannot be read any more.
    Compacted,
    /// The revision has not been written yet.
    FutureRevision,
    /// A put keeps the value or the lease of a key that is missing.
    KeyNotFound,
    /// The lease was never granted, or has ended.
    LeaseNotFound,
    /// A lease has this id already.
    LeaseExists,
    /// No lease may last so long.
    TtlTooLarge,
    /// The request would change a key beyond the prefixes of its user.
    PermissionDenied,
    /// The disks are full.
    NoSpace,
    /// Other requests have the memory.
    NoMemory,
    /// The node has no sequencer, and may not start one.
    NoLeader,
    /// A tool is filling or deleting the keyspace.
    Closed,
    /// The sequencer is in a long round.
    Busy,
    /// Another sequencer or a tool has taken over.
    Deposed,
    /// Any other trouble that passes.
    Unavailable,
    /// The rows of a keyspace do not fit together.
    Torn,
    /// A refusal that a retry would meet again. Only its client needs to know more.
    Refused(Code),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    NotDone,
    Unknown,
}

/// A failure, and whether the write that has met it may have happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    outcome: Outcome,
    cause: Cause,
    /// For the causes that have no status of their own.
    text: Cow<'static, str>,
}

/// The causes whose texts clients and released nodes compare.
const STATUSES: [(Cause, Status); 13] = [
    (Cause::Compacted, Status::COMPACTED),
    (Cause::FutureRevision, Status::FUTURE_REVISION),
    (Cause::KeyNotFound, Status::KEY_NOT_FOUND),
    (Cause::LeaseNotFound, Status::LEASE_NOT_FOUND),
    (Cause::LeaseExists, Status::LEASE_EXISTS),
    (Cause::TtlTooLarge, Status::TTL_TOO_LARGE),
    (Cause::PermissionDenied, Status::PERMISSION_DENIED),
    (Cause::NoSpace, Status::NO_SPACE),
    (Cause::NoMemory, Status::TOO_MANY_REQUESTS),
    (Cause::NoLeader, Status::NO_LEADER),
    (Cause::Closed, Status::CLOSED),
    (Cause::Busy, Status::BUSY),
    (Cause::Deposed, Status::DEPOSED),
];

impl Error {
    /// No answer has come, so a write may have happened, or may still happen.
    pub const UNKNOWN: Error = Error { outcome: Outcome::Unknown, cause: Cause::Unavailable, text: Cow::Borrowed("") };

    fn new(cause: Cause, why: impl Display) -> Error {
        Error { text: format!("matrixkv: {why}").into(), ..cause.into() }
    }

    /// It did not happen, and may be tried again.
    pub fn unavailable(why: impl Display) -> Error {
        Error::new(Cause::Unavailable, why)
    }

    /// It did not happen, and a retry would be in vain.
    pub fn refused(code: Code, why: impl Display) -> Error {
        Error::new(Cause::Refused(code), why)
    }

    /// The request exceeds a limit that etcd does not have.
    pub(crate) fn exhausted(why: impl Display) -> Error {
        Error::refused(Code::RESOURCE_EXHAUSTED, why)
    }

    pub(crate) fn torn(what: &str) -> Error {
        Error::new(Cause::Torn, format_args!("{what}; restore this keyspace from a backup"))
    }

    /// Whether it has this cause.
    pub fn is(&self, cause: Cause) -> bool {
        self.cause == cause
    }

    /// Whether a write may have happened in spite of it.
    pub fn may_have_happened(&self) -> bool {
        self.outcome == Outcome::Unknown
    }

    /// Whether another try, or another node, may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self.cause, Cause::NoLeader | Cause::Closed | Cause::Busy | Cause::Deposed | Cause::Unavailable)
    }

    /// The error in the reply of another node. Released nodes send only a status, whose text tells the outcome.
    pub(crate) fn of_reply(status: Status) -> Error {
        if status == Status::TIMED_OUT {
            return Error::UNKNOWN;
        }
        if let Some((cause, _)) = STATUSES.into_iter().find(|(_, known)| *known == status) {
            return cause.into();
        }
        let cause = match status.code {
            Code::UNAVAILABLE => Cause::Unavailable,
            Code::DATA_LOSS => Cause::Torn,
            code => Cause::Refused(code),
        };
        Error { text: status.message, ..cause.into() }
    }
}

impl From<Cause> for Error {
    fn from(cause: Cause) -> Error {
        Error { outcome: Outcome::NotDone, cause, text: Cow::Borrowed("") }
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
            Cause::Refused(code) => code,
            Cause::Torn => Code::DATA_LOSS,
            _ => Code::UNAVAILABLE,
        };
        Status::new(code, error.text)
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
    fn an_error_keeps_its_outcome_and_its_cause_between_nodes() {
        let others = [Error::UNKNOWN, Error::unavailable("a"), Error::exhausted("b"), Error::torn("c")];
        for error in STATUSES.into_iter().map(|(cause, _)| cause.into()).chain(others) {
            let status = Status::from(error.clone());
            assert_eq!(error.is_transient(), status.code == Code::UNAVAILABLE, "{error}");
            assert_eq!(Error::of_reply(status), error);
        }
    }
}
