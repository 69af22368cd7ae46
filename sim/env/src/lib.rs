//! The simulated environment of a node: madsim's tasks and timers, plus our own disk, network and byte streams.
//! [`HostSetup`] starts a machine in it, and returns that machine's `Platform`.
//!
//! Invariants:
//! - Every source of randomness has its own generator, derived from the seed. Removing one fault therefore leaves the
//!   others unchanged.
//! - Everything that happens is recorded in the [`Trace`].
//!
//! madsim's network is not used, because it is too coarse. Its sleeps last at least a millisecond, its streams are
//! unbounded and never reset mid-frame, a partition refuses connections immediately, and all links have the same loss
//! and latency.
//!
//! This is a separate package so that it can be compiled with optimizations while the rest of the simulator is not.

mod bandwidth;
mod cpu;
mod disk;
mod host;
mod net;
pub mod recording;
mod thread;
mod time;
mod trace;

use std::sync::{Mutex, MutexGuard, PoisonError};

use madsim::runtime::Runtime;
use matrixkv::types::Rng;
use xxhash_rust::xxh3::Xxh3;

pub use cpu::Cpu;
pub use disk::{Among, DiskCounters, Image, SimDisk, SimFile};
pub use host::{HostSetup, Witness};
pub use net::{KillKind, NameTrouble, Net, NetCounters, Policy, SimListener, SimStream};
pub use recording::{NodeState, Recording};
pub use thread::{block_thread, run_on_thread};
pub use time::{Clock, WallClock, now, pause};
pub use trace::Trace;

/// Derives an independent generator from `seed` for the purpose identified by `name` and `numbers`.
fn rng_for(seed: u64, name: &str, numbers: &[u64]) -> Rng {
    let mut hash = Xxh3::new();
    hash.update(&seed.to_le_bytes());
    hash.update(name.as_bytes());
    numbers.iter().for_each(|number| hash.update(&number.to_le_bytes()));
    Rng::new(hash.digest())
}

/// Locks `mutex` and ignores poisoning, so that the trace stays readable and destructors work after a node panics.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The stack size of a run's thread.
const STACK_BYTES: usize = 16 << 20;

/// Runs `work` in a madsim runtime, and propagates its panics. Uses a fresh thread for determinism, because hash maps
/// draw their random keys once per thread.
pub fn run_seed<T, F>(seed: u64, work: impl FnOnce() -> F + Send + 'static) -> T
where
    F: Future<Output = T>,
    T: Send + 'static,
{
    let thread = std::thread::Builder::new().name(format!("seed-{seed}")).stack_size(STACK_BYTES);
    let run = move || {
        let runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
        runtime.block_on(async move { work().await })
    };
    let run = thread.spawn(run).expect("the system has a thread to spare");
    run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
