//! Catches the panics of a group, so that they concern its replica alone.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::engine::EngineError;

/// Runs `work` on a group, and catches a panic. The group must not be used after one.
pub(super) fn contained<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| format!("panic: {}", message(&*panic)))
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}

/// As [`contained`], for work that reads rows. A damaged row concerns this shard alone; an error of the disk ends the
/// node.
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
