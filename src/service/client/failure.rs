//! The ends of a request that was not done: it did not happen, or it may have.

/// The reason why a request was not done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The request is wrong. It did not happen.
    #[error("{0}")]
    Invalid(String),
    /// The caller is not known. It did not happen.
    #[error("{0}")]
    Unauthenticated(String),
    /// The caller may not do it. It did not happen.
    #[error("{0}")]
    Denied(String),
    /// It did not happen now, and may be tried again.
    #[error("{0}")]
    NotNow(String),
    /// A write or a command that may or may not have happened.
    #[error("{0}")]
    Unknown(String),
}
