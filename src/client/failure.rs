//! The client's error type, which distinguishes requests that did not happen from those that may have.

/// The error of a failed request. The request had no effect, unless the variant is [`Failure::Unknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The request is invalid, and had no effect.
    #[error("{0}")]
    Invalid(String),
    /// The caller could not be authenticated. The request had no effect.
    #[error("{0}")]
    Unauthenticated(String),
    /// The caller lacks permission. The request had no effect.
    #[error("{0}")]
    Denied(String),
    /// A transient failure. The request had no effect, and can safely be retried.
    #[error("{0}")]
    NotNow(String),
    /// The outcome is unknown: the write or command may or may not have taken effect.
    #[error("{0}")]
    Unknown(String),
}
