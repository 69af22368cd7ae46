//! Catches panics in a raft group, so that they affect only that replica and not the whole node.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::engine::EngineError;

/// A failure that affects only one replica, such as a panic or a corrupt row. The store quarantines a replica that
/// cannot continue after it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReplicaFault(pub String);

/// Runs `work`, and returns the message of a panic as an error. A raft group that panicked must not be used again.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, ReplicaFault> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| ReplicaFault(format!("panic: {}", panic_message(&*panic))))
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}

/// Runs `work` like [`catch_panic`], for work that reads rows. The inner error reports a panic or a corrupt row, which
/// affects only one shard. The outer error reports any other engine error, such as a disk failure, which makes the node
/// exit.
pub(super) fn catch_replica_fault<T>(
    work: impl FnOnce() -> Result<T, EngineError>,
) -> Result<Result<T, ReplicaFault>, EngineError> {
    match catch_panic(work) {
        Ok(Err(EngineError::CorruptRow(reason))) | Err(ReplicaFault(reason)) => Ok(Err(ReplicaFault(reason))),
        Ok(result) => result.map(Ok),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_message_becomes_the_error() {
        assert_eq!(catch_panic(|| 7), Ok(7));
        let reported = catch_panic(|| panic!("{} is not {}", 1, 2)).unwrap_err();
        assert_eq!(reported.0, "panic: 1 is not 2");
    }
}
