//! The error of all backup and restore operations.

use std::{fmt::Display, io};

use matrixkv_client::{
    Failure, ResponseError,
    api::ErrorCode,
    http::{Answer, ErrorFields, RequestError},
    tool::parse_json_response,
};
use serde::de::DeserializeOwned;

/// The result of a backup or restore operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The cause of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A file or directory of a backup does not exist.
    NotFound,
    /// A file has the wrong content.
    Corrupt,
    /// A file is encrypted, and none of the given identities opens it.
    NoKey,
    /// The storage has no room left.
    StorageFull,
    /// The storage does not accept the credentials at all. Only a restart can supply new ones.
    CredentialsRefused,
    /// The storage refuses access to one path until an administrator acts, as for an archived object.
    AccessDenied,
    /// Another process holds a lock.
    Locked,
    /// The object store has dropped an upload, and will accept the file if it is written again.
    UploadDropped,
    /// Any other failure of the storage. It says nothing about the files themselves.
    Storage,
    /// The cluster has not served a request, and another attempt may succeed.
    Unavailable,
    /// The cluster does not accept the token, or its user lacks a permission.
    Unauthorized,
    /// The stores no longer have the consistent snapshot that was being read.
    SnapshotExpired,
    /// The operation cannot be done as it was requested, so repeating it is pointless.
    Refused,
}

/// An error with a message for the administrator. Code must branch on [`Error::kind`], not on the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

impl Error {
    /// Creates an error of the given kind.
    pub fn new(kind: ErrorKind, message: impl Display) -> Error {
        Error { kind, message: message.to_string() }
    }

    pub(crate) fn refused(message: impl Display) -> Error {
        Error::new(ErrorKind::Refused, message)
    }

    pub(crate) fn corrupt(message: impl Display) -> Error {
        Error::new(ErrorKind::Corrupt, message)
    }

    pub(crate) fn unavailable(message: impl Display) -> Error {
        Error::new(ErrorKind::Unavailable, message)
    }

    /// Returns the cause.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns an error of the same kind with another message, which usually quotes this one.
    pub(crate) fn with_message(&self, message: impl Display) -> Error {
        Error::new(self.kind, message)
    }

    /// Puts `context` and a colon before the message.
    pub(crate) fn context(self, context: impl Display) -> Error {
        self.with_message(format_args!("{context}: {self}"))
    }

    /// Returns whether the error proves that a backup is incomplete or corrupt. A read that merely failed does not.
    pub(crate) fn proves_loss(&self) -> bool {
        matches!(self.kind, ErrorKind::NotFound | ErrorKind::Corrupt)
    }

    /// Returns whether a failed read of the storage will fail again, however often the command is restarted.
    pub(crate) fn is_permanent(&self) -> bool {
        self.proves_loss() || matches!(self.kind, ErrorKind::NoKey | ErrorKind::AccessDenied)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => ErrorKind::NotFound,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::StorageFull,
            io::ErrorKind::PermissionDenied => ErrorKind::AccessDenied,
            io::ErrorKind::WouldBlock => ErrorKind::Locked,
            _ => ErrorKind::Storage,
        };
        Error::new(kind, error)
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        Error::unavailable(error)
    }
}

impl From<ResponseError> for Error {
    fn from(error: ResponseError) -> Error {
        Error::unavailable(error)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        let kind = match failure {
            Failure::NotNow(_) | Failure::Unknown(_) => ErrorKind::Unavailable,
            Failure::Unauthenticated(_) => ErrorKind::Unauthorized,
            _ => ErrorKind::Refused,
        };
        Error::new(kind, failure)
    }
}

/// Parses the JSON body of a successful response, or classifies the node's refusal.
pub(crate) fn parse_response<T: DeserializeOwned>(response: &Answer) -> Result<T> {
    parse_json_response(response).map_err(|ResponseError(message)| {
        let code = ErrorFields::parse(response).and_then(|fields| fields.code);
        match response.status {
            401 | 403 => Error::new(ErrorKind::Unauthorized, format_args!("the backup is refused: {message}")),
            _ if code.as_deref() == Some(ErrorCode::ValueLost.into()) => Error::refused(message),
            _ => Error::unavailable(message),
        }
    })
}

/// Parses the response to a read from a consistent snapshot, which has the status 400 once the snapshot has expired.
pub(crate) fn parse_snapshot_response<T: DeserializeOwned>(response: &Answer) -> Result<T> {
    match parse_response(response) {
        Err(error) if response.status == 400 => Err(Error::new(ErrorKind::SnapshotExpired, error)),
        parsed => parsed,
    }
}
