//! Converts between the node's errors and those of the etcd layer.

use matrixkv_etcd::{self as layer, Code, Status};
use matrixkv_node::error::{Cause, Error, FailureOutcome};

pub(super) fn to_etcd_error(error: Error) -> layer::Error {
    if error.outcome() == FailureOutcome::Unknown {
        return layer::Error::UNKNOWN;
    }
    match error.cause() {
        // These errors concern a request that the etcd layer built itself, so they are not the etcd client's fault.
        // They are permanent nonetheless: a retry would fail in the same way.
        Cause::Invalid
        | Cause::StaleSequenceNumber { .. }
        | Cause::IdempotencyKeyReused
        | Cause::Unauthenticated
        | Cause::Denied => layer::Error::refused(Code::FAILED_PRECONDITION, error),
        Cause::DiskFull { .. } => layer::ErrorCause::NoSpace.into(),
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
        | Cause::ValueLost
        | Cause::Internal => layer::Error::unavailable(error),
    }
}

/// Maps `status` to the node error under which the metrics count the failed request.
pub(super) fn to_node_error_for_metrics(status: &Status) -> Error {
    match status.code {
        _ if *status == Status::TIMED_OUT => Error::unknown_outcome(Cause::Unavailable, ""),
        Code::UNAVAILABLE | Code::DEADLINE_EXCEEDED | Code::RESOURCE_EXHAUSTED | Code::DATA_LOSS => {
            Error::new(Cause::Unavailable, "")
        }
        Code::PERMISSION_DENIED | Code::UNAUTHENTICATED => Error::denied(""),
        _ => Error::invalid(""),
    }
}
