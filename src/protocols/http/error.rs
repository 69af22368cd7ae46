//! Maps each cause of error to an HTTP status and an API error code.

use http::StatusCode;
use matrixkv_client::api::ErrorCode;
use matrixkv_node::error::{Cause, Error, FailureOutcome};

/// A failed HTTP request, with everything that its error response reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The machine-readable cause of the error.
    pub code: ErrorCode,
    /// The key of the request. Empty if there is none or it is unknown.
    pub key: String,
    /// The error message: what went wrong and, for invalid input, what would be valid.
    pub message: String,
    /// The next valid sequence number of the client's session, if the request had a stale one.
    pub next_sequence_number: Option<u64>,
    /// Seconds until a retry can succeed, if known. Sent as the `Retry-After` header.
    pub retry_after_secs: Option<u64>,
}

impl ApiError {
    /// Creates an error from an HTTP status, and derives the error code from that status.
    pub(super) fn new(status: StatusCode, key: &str, error: impl Into<String>) -> ApiError {
        let code = match status {
            StatusCode::NOT_FOUND => ErrorCode::NotFound,
            StatusCode::REQUEST_TIMEOUT => ErrorCode::SlowClient,
            StatusCode::PRECONDITION_FAILED => ErrorCode::ConditionFailed,
            StatusCode::PAYLOAD_TOO_LARGE => ErrorCode::TooLarge,
            StatusCode::METHOD_NOT_ALLOWED
            | StatusCode::UNSUPPORTED_MEDIA_TYPE
            | StatusCode::EXPECTATION_FAILED
            | StatusCode::NOT_IMPLEMENTED => ErrorCode::Unsupported,
            _ => ErrorCode::Invalid,
        };
        ApiError {
            status,
            code,
            key: key.to_owned(),
            message: error.into(),
            next_sequence_number: None,
            retry_after_secs: None,
        }
    }

    /// Creates a 400 Bad Request error.
    pub(super) fn bad_request(key: &str, error: impl Into<String>) -> ApiError {
        Self::new(StatusCode::BAD_REQUEST, key, error)
    }

    /// Creates the error for a route that not all nodes support yet. The status is 404, which is also what a node of
    /// the previous release returns. A 503 would make clients retry until the upgrade has finished.
    pub(super) fn needs_newer_cluster_version(error: impl Into<String>) -> ApiError {
        ApiError { code: ErrorCode::NeedsVersion, ..Self::new(StatusCode::NOT_FOUND, "", error) }
    }

    /// Converts the internal `error` of a request for `key`. The status is 504 whenever the request may have taken
    /// effect.
    pub(super) fn for_key(key: &str, error: impl Into<Error>) -> ApiError {
        const UNAVAILABLE: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
        let error = error.into();
        let (status, code) = match error.cause() {
            Cause::Invalid => (StatusCode::BAD_REQUEST, ErrorCode::Invalid),
            Cause::StaleSequenceNumber { .. } => (StatusCode::CONFLICT, ErrorCode::StaleNumber),
            Cause::IdempotencyKeyReused => (StatusCode::UNPROCESSABLE_ENTITY, ErrorCode::IdempotencyKeyReused),
            Cause::Unauthenticated => (StatusCode::UNAUTHORIZED, ErrorCode::Unauthenticated),
            Cause::Denied => (StatusCode::FORBIDDEN, ErrorCode::Denied),
            Cause::Starting => (UNAVAILABLE, ErrorCode::Starting),
            Cause::Stopping => (UNAVAILABLE, ErrorCode::Stopping),
            Cause::ClusterVersionTooOld { .. } => (UNAVAILABLE, ErrorCode::NeedsVersion),
            Cause::NoMajority => (UNAVAILABLE, ErrorCode::NoMajority),
            Cause::Unavailable => (UNAVAILABLE, ErrorCode::Unavailable),
            Cause::ProphetUnavailable => (UNAVAILABLE, ErrorCode::NoProphet),
            Cause::KeyContended | Cause::IdempotencyLimitReached { .. } => (UNAVAILABLE, ErrorCode::Contended),
            Cause::Overloaded => (UNAVAILABLE, ErrorCode::Overloaded),
            Cause::MemoryPoolExhausted => (UNAVAILABLE, ErrorCode::NoMemory),
            Cause::DiskFull { .. } => (UNAVAILABLE, ErrorCode::DiskFull),
            Cause::ValueLost => (UNAVAILABLE, ErrorCode::ValueLost),
            Cause::Internal => (UNAVAILABLE, ErrorCode::Internal),
        };
        let (status, next_sequence_number) = match (error.outcome(), error.cause()) {
            // If the outcome is unknown, leave the session's next sequence number out of the response. The client would
            // resend the write under that number, and so might apply it twice.
            (FailureOutcome::Unknown, _) => (StatusCode::GATEWAY_TIMEOUT, None),
            (FailureOutcome::NotDone, Cause::StaleSequenceNumber { next }) => (status, Some(next)),
            (FailureOutcome::NotDone, _) => (status, None),
        };
        let retry_after =
            if let Cause::IdempotencyLimitReached { seconds } = error.cause() { Some(seconds) } else { None };
        ApiError {
            status,
            code,
            key: key.to_owned(),
            message: error.to_string(),
            next_sequence_number,
            retry_after_secs: retry_after,
        }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        ApiError::for_key("", error)
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::{
        types::StoreId,
        wire::{RefusalCause, StaleSequenceNumber},
    };

    use super::*;

    #[test]
    fn stale_sequence_number_is_409_unless_the_outcome_is_unknown() {
        let stale =
            Error::refused(StoreId(1), &RefusalCause::OutdatedSequenceNumber(StaleSequenceNumber { next: 7 }).into());
        let parts = |ApiError { status, code, next_sequence_number, .. }| (status.as_u16(), code, next_sequence_number);
        assert_eq!(parts(stale.clone().into()), (409, ErrorCode::StaleNumber, Some(7)));
        assert_eq!(parts(stale.clone().with_unknown_outcome().into()), (504, ErrorCode::StaleNumber, None));
        assert_eq!(parts(Error::invalid(stale.to_string()).into()), (400, ErrorCode::Invalid, None));
    }
}
