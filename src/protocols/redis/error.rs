//! Maps errors to Redis error replies. Clients act on the first word of the reply.

use matrixkv_node::error::{Cause, Error, Outcome};

use super::resp::Reply;

/// Returns the error reply for a failed command. `is_unpipelined` is whether the client waits for this reply before it
/// sends anything else.
pub(super) fn to_error_reply(error: &Error, is_unpipelined: bool) -> Reply {
    if error.outcome() == Outcome::Unknown {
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
        | Cause::Contended
        | Cause::IdempotencyLimitReached { .. }
        | Cause::Overloaded
        | Cause::NoMemory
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
