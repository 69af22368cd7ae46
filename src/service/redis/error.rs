//! The error reply for each cause. Clients decide by its first word.

use super::resp::Reply;
use crate::error::{Cause, Error, Outcome};

/// The reply to a command that has failed. It `is_alone` if its client sends nothing else before it has the reply.
pub(super) fn reply(error: &Error, is_alone: bool) -> Reply {
    if error.outcome() == Outcome::Unknown {
        return Reply::Error(format!("UNKNOWN the command may have happened: {error}"));
    }
    Reply::Error(match error.cause() {
        Cause::Invalid | Cause::StaleNumber { .. } | Cause::ReusedName => format!("ERR {error}"),
        Cause::Unauthenticated => format!("NOAUTH Authentication required: {error}"),
        Cause::Denied => format!("NOPERM {error}"),
        Cause::Starting
        | Cause::Stopping
        | Cause::NeedsVersion { .. }
        | Cause::NoMajority
        | Cause::Unavailable
        | Cause::NoProphet
        | Cause::Contended
        | Cause::KeyIsBusy { .. }
        | Cause::Overloaded
        | Cause::NoMemory
        | Cause::DiskFull { .. }
        | Cause::ValueLost
        | Cause::Internal => {
            // Clients take LOADING for a broken connection, and try again. In a pipeline they would repeat all commands.
            let word = if is_alone { "LOADING" } else { "NOTDONE" };
            format!("{word} the command did not happen, and may be tried again: {error}")
        }
    })
}
