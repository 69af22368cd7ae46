//! The reply of a store that is not MatrixKV, in any protocol.

use matrixkv::client::http::RequestError;

/// The reply of a store.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// Done; what was read, if it was a read.
    Done(Option<String>),
    /// The value was another one than the cas expected.
    Unmet,
    /// It did not happen, whatever the target file says about errors.
    Refused(String),
    /// An error. The target file says after which ones it did not happen.
    Error(String),
    /// It cannot be understood.
    Nonsense(String),
}

impl From<RequestError> for Reply {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::NotSent(_) => Reply::Refused(error.to_string()),
            RequestError::Lost(_) => Reply::Error(error.to_string()),
        }
    }
}
