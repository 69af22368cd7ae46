//! Which bug is planted, in a build with the feature `planted`.
//!
//! A bug is planted for one thread, since the simulator runs each seed on a thread of its own. In a real node it is
//! planted for the process.

use std::{
    cell::Cell,
    hash::RandomState,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use super::Bug;

thread_local!(static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) });

thread_local!(static PLANTED_AT: Cell<Duration> = const { Cell::new(Duration::ZERO) });

/// Whether any thread has planted a bug. A request passes dozens of bugs, and most processes plant none.
static IS_ANY_PLANTED: AtomicBool = AtomicBool::new(false);

/// The bug of the whole process.
static EVERYWHERE: OnceLock<Bug> = OnceLock::new();

/// Plants `bug` on this thread, in place of an earlier one. Call it before a run, since some bugs read the host's
/// state.
#[allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "what is forbidden elsewhere is what leaks")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
    IS_ANY_PLANTED.fetch_or(bug.is_some(), Ordering::Relaxed);
    match bug {
        // The standard library draws its keys once for each thread.
        Some(Bug::LeakHashOrder) => drop(RandomState::new()),
        Some(Bug::LeakClock) => PLANTED_AT.set(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()),
        _ => {}
    }
}

/// Plants the bug in `MATRIXKV_PLANT` on all threads, for a real node.
#[allow(clippy::disallowed_methods, reason = "the edge of the process, before a node runs")]
pub fn plant_from_environment() -> Result<(), String> {
    let Ok(name) = std::env::var("MATRIXKV_PLANT") else { return Ok(()) };
    let found = Bug::ALL.iter().find(|bug| bug.name() == name);
    let bug = found.ok_or_else(|| format!("MATRIXKV_PLANT: there is no bug {name:?}"))?;
    EVERYWHERE.get_or_init(|| *bug);
    IS_ANY_PLANTED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Whether `bug` is planted on this thread or in this process.
#[inline]
pub fn is_planted(bug: Bug) -> bool {
    IS_ANY_PLANTED.load(Ordering::Relaxed) && is_planted_here(bug)
}

fn is_planted_here(bug: Bug) -> bool {
    PLANTED.get() == Some(bug) || EVERYWHERE.get() == Some(&bug)
}

/// A short time that depends on the host, if such a bug is planted.
#[allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "what is forbidden elsewhere is what leaks")]
pub fn leak() -> Duration {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let nanos = if is_planted(Bug::LeakHashOrder) {
        (0..64).collect::<std::collections::HashSet<u64>>().into_iter().next().unwrap_or_default()
    } else if is_planted(Bug::LeakCounter) {
        COUNTER.fetch_add(1, Ordering::Relaxed)
    } else if is_planted(Bug::LeakClock) {
        u64::from(PLANTED_AT.get().subsec_nanos()) % 1_000_000
    } else {
        0
    };
    Duration::from_nanos(nanos)
}
