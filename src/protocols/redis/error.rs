//! The errors of commands, and their Redis error replies. Clients act on the first word of a reply.

use matrixkv_node::error::{Cause, Error, FailureOutcome};

use super::resp::Reply;

/// The reason why a command is rejected before it runs. It displays as the text of the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidCommand {
    #[error("ERR syntax error")]
    Syntax,
    /// The command names a database other than 0.
    #[error("ERR DB index is out of range")]
    DbIndexOutOfRange,
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// Any other reason. The text starts with an error code, such as `ERR`.
    #[error("{0}")]
    Other(String),
}

impl From<&str> for InvalidCommand {
    fn from(text: &str) -> InvalidCommand {
        InvalidCommand::Other(text.to_owned())
    }
}

impl From<InvalidCommand> for Reply {
    fn from(error: InvalidCommand) -> Reply {
        Reply::Error(error.to_string())
    }
}

/// Returns the error reply for a failed command. `is_unpipelined` is whether the client waits for this reply before it
/// sends anything else.
pub(super) fn to_error_reply(error: &Error, is_unpipelined: bool) -> Reply {
    if error.outcome() == FailureOutcome::Unknown {
        return Reply::Error(format!("UNKNOWN the command may have happened: {error}"));
    }
    Reply::Error(match error.cause() {
        Cause::Invalid | Cause::StaleSequenceNumber { .. } | Cause::IdempotencyKeyReused => format!("ERR {error}"),
        Cause::Unauthenticated => format!("NOAUTH Authentication required: {error}"),
        Cause::Denied => format!("NOPERM {error}"),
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
        | Cause::DiskFull { .. }
        | Cause::ValueLost
        | Cause::Internal => {
            // Redis clients treat the error `LOADING` like a broken connection, and retry. That suits a single command,
            // but in a pipeline they would resend all commands, so use the error `NOTDONE` there.
            let word = if is_unpipelined { "LOADING" } else { "NOTDONE" };
            format!("{word} the command did not happen, and may be tried again: {error}")
        }
    })
}
