//! The tokio runtime of a simulated machine, on which a user's `tokio::spawn`, `sleep` and `timeout` work unchanged.
//!
//! It is tokio's own single-threaded runtime with timers and without I/O. Its clock is `std::time::Instant`, which
//! madsim replaces. madsim's tasks drive it in turns that never block, so it stands still while its machine is paused.
//!
//! madsim-tokio is not used. It has no `JoinSet`, leaves `select!` and `watch` unseeded, and does not reach libraries
//! that depend on tokio. It also takes effect in every build with `--cfg madsim`, including the user's release build.

#![allow(unexpected_cfgs, reason = "only a user's build sets `tokio_unstable`")]

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use matrixkv::env::real::simulated::with_network;
use matrixkv_story::panic;
use tokio::{
    runtime::{Builder, Runtime},
    task::yield_now,
};

use super::env::TestEnv;
use crate::env::pause;

/// The time between two turns, which is the resolution of tokio's timers. tokio has no way to report when its next
/// timer is due, or that a task was woken from outside.
const TICK: Duration = Duration::from_millis(1);

/// The runtime of one incarnation of a machine. Only madsim's tasks own it, so a crash drops it with all its tasks.
pub(super) struct MachineRuntime {
    /// `None` only during the drop.
    tokio: Option<Runtime>,
    env: Arc<TestEnv>,
}

impl MachineRuntime {
    pub fn new(env: TestEnv) -> Self {
        let mut builder = Builder::new_current_thread();
        // Seed the generator that picks the first branch of a `select!` and orders the waiters of a `watch`. Without
        // `tokio_unstable`, tokio seeds it from a counter that all threads of the process share.
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&matrixkv::env::Env::rng(&env).id().to_le_bytes()));
        let tokio = builder.enable_time().build().expect("a runtime without I/O needs nothing of the system");
        MachineRuntime { tokio: Some(tokio), env: Arc::new(env) }
    }

    /// Runs tokio's tasks and timers until the machine crashes.
    pub async fn drive(self: Arc<Self>) {
        loop {
            pause(TICK).await;
            self.turn(|| ());
        }
    }

    /// Wraps `task`, which madsim will poll, so that it can use this runtime.
    pub fn host<F: Future>(self: Arc<Self>, task: F) -> Hosted<F> {
        Hosted { task: Some(Box::pin(task)), runtime: self }
    }

    fn tokio(&self) -> &Runtime {
        self.tokio.as_ref().expect("it is not being dropped")
    }

    /// Calls `work` inside the runtime, and then runs the tasks that are ready.
    fn turn<T>(&self, work: impl FnOnce() -> T) -> T {
        let panics = panic::count();
        let turn = async {
            let result = work();
            // During a yield tokio runs its tasks and then fires its timers. The second yield runs the tasks that those
            // timers have woken.
            yield_now().await;
            yield_now().await;
            result
        };
        let result = with_network(self.env.clone(), || self.tokio().block_on(turn));
        // Detect panics here: tokio catches a task's panic, and the program may never await the `JoinHandle`.
        if panic::count() > panics {
            self.env.end_run();
        }
        result
    }
}

impl Drop for MachineRuntime {
    fn drop(&mut self) {
        // A plain drop waits for the thread of a `spawn_blocking`, which madsim has refused to start.
        if let Some(tokio) = self.tokio.take() {
            tokio.shutdown_background();
        }
    }
}

/// A task of madsim that is polled and dropped inside its machine's runtime.
pub(super) struct Hosted<F> {
    /// `None` only during the drop.
    task: Option<Pin<Box<F>>>,
    runtime: Arc<MachineRuntime>,
}

impl<F: Future> Future for Hosted<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Hosted { task, runtime } = &mut *self;
        let task = task.as_mut().expect("it is not being dropped");
        runtime.turn(|| task.as_mut().poll(context))
    }
}

impl<F> Drop for Hosted<F> {
    fn drop(&mut self) {
        // Enter the runtime, because a user's destructor may call `tokio::spawn`, which panics outside of one.
        let _entered = self.runtime.tokio().enter();
        self.task = None;
    }
}
