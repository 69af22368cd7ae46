//! Tracks which bug is planted, in builds with the feature `planted`.
//!
//! The simulator plants a bug per thread, since it runs each seed on its own thread. A real node plants it for the
//! whole process.

use std::{
    cell::Cell,
    hash::RandomState,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{Bug, UnknownBugError};

thread_local!(static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) });

/// Whether any thread has planted a bug. This is the fast path: a request passes dozens of `planted!` statements, and
/// most processes plant nothing.
static IS_ANY_BUG_PLANTED: AtomicBool = AtomicBool::new(false);

static PROCESS_WIDE_PLANTED_BUG: OnceLock<Bug> = OnceLock::new();

/// Plants `bug` on this thread, replacing any earlier one. Call this before a simulation starts, because one bug reads
/// real randomness here, which the simulator would intercept.
#[allow(clippy::disallowed_types, reason = "what is forbidden elsewhere is what leaks")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
    IS_ANY_BUG_PLANTED.fetch_or(bug.is_some(), Ordering::Relaxed);
    if bug == Some(Bug::LeakHashOrder) {
        // Make the standard library seed its hash tables now, from the host's randomness, before the simulator
        // intercepts `getrandom`. It draws that seed only once per thread.
        drop(RandomState::new());
    }
}

/// Plants the bug that the environment variable `MATRIXKV_PLANT` specifies, on all threads. Used by real nodes.
#[allow(clippy::disallowed_methods, reason = "the edge of the process, before a node runs")]
pub fn plant_from_environment() -> Result<(), UnknownBugError> {
    let Ok(name) = std::env::var("MATRIXKV_PLANT") else { return Ok(()) };
    let bug = Bug::ALL.iter().find(|bug| bug.name() == name).ok_or(UnknownBugError(name))?;
    PROCESS_WIDE_PLANTED_BUG.get_or_init(|| *bug);
    IS_ANY_BUG_PLANTED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns whether `bug` is planted on this thread or for the whole process.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    IS_ANY_BUG_PLANTED.load(Ordering::Relaxed) && is_planted_in_thread_or_process(bug)
}

fn is_planted_in_thread_or_process(bug: Bug) -> bool {
    PLANTED.get() == Some(bug) || PROCESS_WIDE_PLANTED_BUG.get() == Some(&bug)
}

/// Returns a short, nondeterministic duration if one of the `Leak*` bugs is planted, and zero otherwise.
#[allow(clippy::disallowed_types, reason = "what is forbidden elsewhere is what leaks")]
pub fn nondeterministic_delay() -> Duration {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let nanos = if is_planted(Bug::LeakHashOrder) {
        (0..64).collect::<std::collections::HashSet<u64>>().into_iter().next().unwrap_or_default()
    } else if is_planted(Bug::LeakCounter) {
        COUNTER.fetch_add(1, Ordering::Relaxed)
    } else {
        0
    };
    Duration::from_nanos(nanos)
}
