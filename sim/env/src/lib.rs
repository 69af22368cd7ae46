//! The simulated world of a node: madsim's tasks and timers, and a disk, network and byte streams of our own.
//! [`HostSetup`] starts a machine in it, and returns that machine's `Platform`.
//!
//! Invariants:
//! - everything that is drawn here is drawn from the seed, by a generator of its own: removing one fault leaves
//!   the others as they were;
//! - whatever happens goes through the [`Trace`].
//!
//! madsim's network is not used. Its sleep is never shorter than a millisecond, its streams have no bound and no reset
//! in mid-frame, a cut refuses at once, and loss and latency are the same on all links.
//!
//! This is a package of its own, so that it is optimized while the rest of the simulator is not.

mod bandwidth;
mod cpu;
mod disk;
mod host;
mod net;
pub mod recording;
#[cfg(test)]
mod stack;
mod time;
mod trace;

use madsim::runtime::Runtime;
use matrixkv::types::Rng;
use xxhash_rust::xxh3::Xxh3;

pub use cpu::Cpu;
pub use disk::{Among, DiskCounters, Image, SimDisk, SimFile};
pub use host::{HostSetup, Witness};
pub use net::{KillKind, NameTrouble, Net, NetCounters, Policy, SimListener, SimStream};
pub use recording::{NodeState, Recording};
pub use time::{Clock, WallClock, now, pause};
pub use trace::Trace;

/// A generator for one purpose: `name` and `numbers` say which.
fn rng_for(seed: u64, name: &str, numbers: &[u64]) -> Rng {
    let mut hash = Xxh3::new();
    hash.update(&seed.to_le_bytes());
    hash.update(name.as_bytes());
    numbers.iter().for_each(|number| hash.update(&number.to_le_bytes()));
    Rng::new(hash.digest())
}

/// Bytes of the stack of a run's thread.
const STACK_BYTES: usize = 16 << 20;

/// Runs `work` in a madsim runtime on a fresh thread: hash maps draw their keys once a thread. Panics as `work` does.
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
