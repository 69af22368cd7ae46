//! Assertions that fail a simulated run at the first invalid state, but never crash a production node.
//!
//! Invariants are compiled into every build, but only evaluated on a thread that is inside
//! [`run_with_invariant_checks`]. Elsewhere each one costs a single load. A failure does not unwind, so it is safe in a
//! destructor or under a lock, and cannot be masked by a replica quarantine. Use `assert!` instead where continuing
//! would corrupt data.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fmt,
    panic::Location,
};

/// Asserts a condition in simulations: `invariant!(sum == self.bytes, "{shard}: the queue has {sum} bytes")`. The
/// condition must have no side effects, and must not read from disk or draw a random number.
#[macro_export]
macro_rules! assert_invariant {
    ($condition:expr, $($message:tt)+) => {
        if $crate::invariant::are_invariants_enabled() {
            let holds: bool = $condition;
            if !holds {
                $crate::invariant::fail(format_args!($($message)+));
            }
        }
    };
}
pub use assert_invariant as invariant;

/// The invariant failures collected during one call of [`run_with_invariant_checks`], at most one for each source
/// location.
struct InvariantFailures {
    locations: BTreeSet<&'static Location<'static>>,
    messages: Vec<String>,
    on_failure: Box<dyn Fn(&str)>,
}

thread_local! {
    static ARE_INVARIANTS_ENABLED: Cell<bool> = const { Cell::new(false) };
    static FAILURES: RefCell<Option<InvariantFailures>> = const { RefCell::new(None) };
}

/// Runs `work` with invariant checks enabled. Returns its result and the first failure of each invariant, with file and
/// line.
///
/// `on_failure` receives the same failures as they occur. It may be called from a destructor, and must not call code
/// that checks invariants.
pub fn run_with_invariant_checks<T>(on_failure: impl Fn(&str) + 'static, work: impl FnOnce() -> T) -> (T, Vec<String>) {
    FAILURES.set(Some(InvariantFailures {
        locations: BTreeSet::new(),
        messages: Vec::new(),
        on_failure: Box::new(on_failure),
    }));
    ARE_INVARIANTS_ENABLED.set(true);
    let result = work();
    ARE_INVARIANTS_ENABLED.set(false);
    (result, FAILURES.take().expect("calls of run_with_invariant_checks must not be nested").messages)
}

/// Returns whether this thread evaluates invariants. Use it to guard a check that needs several statements.
#[inline]
pub fn are_invariants_enabled() -> bool {
    ARE_INVARIANTS_ENABLED.get()
}

#[cold]
#[doc(hidden)]
#[track_caller]
pub fn fail(message: fmt::Arguments) {
    let location = Location::caller();
    FAILURES.with_borrow_mut(|failures| {
        if let Some(failures) = failures
            && failures.locations.insert(location)
        {
            let message = format!("{message} ({}:{})", location.file(), location.line());
            (failures.on_failure)(&message);
            failures.messages.push(message);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invariant_is_evaluated_only_while_checked_and_reports_its_first_failure() {
        let last = Cell::new(0);
        let rise = |number: u32| invariant!(last.replace(number) < number, "{number} is no rise");
        let expected = [format!("2 is no rise ({}:{})", file!(), line!() - 1)];
        let (sender, reported) = std::sync::mpsc::channel();
        let report = move |message: &str| sender.send(message.to_owned()).unwrap();
        let ((), failures) = run_with_invariant_checks(report, || [3, 2, 1].into_iter().for_each(rise));
        assert_eq!(failures, expected);
        assert_eq!(Vec::from_iter(reported), expected);
        rise(9);
        assert_eq!(last.get(), 1);
    }
}
