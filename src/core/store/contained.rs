//! Catches panics in a raft group, so that they affect only that replica and not the whole node.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::engine::EngineError;

/// Runs `work`, and returns the message of a panic as an error. A raft group that panicked must not be used again.
pub(super) fn contained<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| format!("panic: {}", message(&*panic)))
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}

/// Runs `work` like [`contained`], for work that reads rows. The inner error reports a panic or a corrupt row, which
/// affects only one shard. The outer error reports any other engine error, such as a disk failure, which makes the node
/// exit.
pub(super) fn contained_rows<T>(
    work: impl FnOnce() -> Result<T, EngineError>,
) -> Result<Result<T, String>, EngineError> {
    match contained(work) {
        Ok(Err(EngineError::Damaged(why))) | Err(why) => Ok(Err(why)),
        Ok(done) => done.map(Ok),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_of_a_panic_is_the_reason() {
        assert_eq!(contained(|| 7), Ok(7));
        let reported = contained(|| panic!("{} is not {}", 1, 2)).unwrap_err();
        assert_eq!(reported, "panic: 1 is not 2");
    }
}
