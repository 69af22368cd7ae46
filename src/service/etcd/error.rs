//! The status of gRPC for each cause.

use matrixkv_etcd::{Code, Status};

use crate::error::{Cause, Error, Outcome};

pub(super) fn status_of(error: Error) -> Status {
    if error.outcome() == Outcome::Unknown {
        return Status::TIMED_OUT;
    }
    match error.cause() {
        // The layer makes its own requests, so its client has done nothing wrong. A retry would be in vain all the same.
        Cause::Invalid | Cause::StaleNumber { .. } | Cause::Unauthenticated | Cause::Denied => {
            Status::new(Code::FAILED_PRECONDITION, format!("matrixkv: {error}"))
        }
        Cause::DiskFull { .. } => Status::NO_SPACE,
        Cause::Starting
        | Cause::Stopping
        | Cause::NeedsVersion { .. }
        | Cause::NoMajority
        | Cause::Unavailable
        | Cause::NoProphet
        | Cause::Contended
        | Cause::Overloaded
        | Cause::NoMemory
        | Cause::ValueLost
        | Cause::Internal => Status::unavailable(error),
    }
}

/// The error as which the metrics count `status`.
pub(super) fn error_of(status: &Status) -> Error {
    match status.code {
        _ if *status == Status::TIMED_OUT => Error::unknown(Cause::Unavailable, ""),
        Code::UNAVAILABLE | Code::DEADLINE_EXCEEDED | Code::RESOURCE_EXHAUSTED | Code::DATA_LOSS => {
            Error::new(Cause::Unavailable, "")
        }
        Code::PERMISSION_DENIED | Code::UNAUTHENTICATED => Error::denied(""),
        _ => Error::invalid(""),
    }
}
