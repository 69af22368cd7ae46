//! The error for a response that a tool or a watch cannot use.

use std::fmt::Display;

/// A node's response is missing, reports an error, or cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ResponseError(pub String);

impl ResponseError {
    /// Creates an error that displays `message`.
    pub fn new(message: impl Display) -> ResponseError {
        ResponseError(message.to_string())
    }
}
