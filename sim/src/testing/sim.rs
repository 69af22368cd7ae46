//! The handle through which a test uses its cluster, its time and its machines.

use std::{ops::Range, sync::Arc, time::Duration};

use matrixkv::{client::Client, env::Env};

use super::env::{Shared, TestEnv};
use crate::{orders::Orders, world::World};

/// The polling interval while waiting for a machine's program to return.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One run of a test, as one of its machines sees it. Cheap to clone.
#[derive(Clone)]
pub struct Sim {
    env: TestEnv,
    shared: Arc<Shared>,
    orders: Orders<World>,
    began: Duration,
}

/// A simulated machine that runs one of the test's programs. Cheap to clone.
#[derive(Clone)]
pub struct Machine {
    world: World,
    number: usize,
}

/// Starts a machine that runs `program`. `began` is the time at which the test started.
pub(super) fn start_machine<F: Future<Output = ()> + 'static>(
    (shared, orders, began): (Arc<Shared>, Orders<World>, Duration),
    name: &str,
    program: impl Fn(Sim) -> F + Send + Sync + 'static,
) -> Machine {
    let (world, program) = (shared.world.clone(), Arc::new(program));
    let number = world.start_machine(name, move |number, env| {
        let (shared, program) = (shared.clone(), program.clone());
        let (env, runtime) = TestEnv::start(env, shared.clone(), number);
        let sim = Sim { env, shared: shared.clone(), orders: orders.clone(), began };
        // Call `program` inside the guard, since the closure can panic before it returns a future.
        runtime.host(async move { shared.guard(async { program(sim).await }).await })
    });
    Machine { world, number }
}

impl Sim {
    /// Creates a client on this machine. It is the production client, and does not retry unless you enable retries.
    pub fn client(&self) -> Client<TestEnv> {
        Client::with_env(self.env(), self.nodes())
    }

    /// Returns the clock, tasks and network of this machine, for code that is generic over [`Env`].
    pub fn env(&self) -> TestEnv {
        self.env.clone()
    }

    /// Returns the HTTP addresses of the nodes, for [`Client::new`] or [`Client::with_env`].
    pub fn nodes(&self) -> Vec<String> {
        let world = &self.shared.world;
        (0..world.knobs().nodes).map(|node| world.http_address(node)).collect()
    }

    /// Returns the seed of this run.
    pub fn seed(&self) -> u64 {
        self.shared.world.knobs().seed
    }

    /// Returns the simulated time since the test's closure started.
    pub fn now(&self) -> Duration {
        self.shared.world.now() - self.began
    }

    /// Waits for simulated time, which costs no real time.
    pub async fn sleep(&self, duration: Duration) {
        self.env.sleep(duration).await;
    }

    /// Adds a line to the report and the page of a failure, with the time and the name of this machine. Events of
    /// `tracing` become such notes too.
    pub fn note(&self, text: impl std::fmt::Display) {
        self.env.note(&text.to_string());
    }

    /// Returns a random number in `range`, determined by the seed.
    ///
    /// # Panics
    ///
    /// If the range is empty.
    #[track_caller]
    pub fn random(&self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "{range:?} has no number in it");
        self.env.rng().between(range.start, range.end - 1)
    }

    /// Starts `program` on a new machine, which faults may crash and pause. After a crash it runs again from the start,
    /// with nothing but what the closure has captured. A panic on any machine fails the test.
    pub fn machine<F: Future<Output = ()> + 'static>(
        &self,
        name: &str,
        program: impl Fn(Sim) -> F + Send + Sync + 'static,
    ) -> Machine {
        start_machine((self.shared.clone(), self.orders.clone(), self.began), name, program)
    }

    /// Injects a fault, and returns once it has started. `fault` is a name such as `"kill-leader"`, or the fields of a
    /// plan's fault without `at`, such as `"fault = 'pause', node = 'leader of key lock', lasts = '8s'"`. Returns false
    /// if the fault had no target, for example because its node is down.
    ///
    /// # Panics
    ///
    /// If there is no such fault.
    pub async fn inject(&self, fault: &str) -> bool {
        let injected = async { self.orders.inject(Orders::<World>::parse(fault)?).await };
        injected.await.unwrap_or_else(|why| panic!("cannot inject `{fault}`: {why}")).is_ok()
    }

    /// Returns whether the period of drawn or planned faults is over. The cluster may still be electing leaders and
    /// catching up.
    pub fn is_healed(&self) -> bool {
        self.orders.is_plan_over()
    }

    /// Waits until the period of drawn or planned faults is over, and then calls [`Self::heal`].
    pub async fn healed(&self) {
        self.orders.heal_after_plan().await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// Ends all faults now, including those on the test's machines, and drops the rest of the plan. Returns when every
    /// shard has its replicas and a leader.
    pub async fn heal(&self) {
        self.orders.heal().await.unwrap_or_else(|why| panic!("{why}"));
    }
}

impl Machine {
    /// Kills the machine's program, unless it has already returned.
    pub fn crash(&self) {
        if self.world.crash_machine(self.number) {
            self.report("crash-machine");
        }
    }

    /// Restarts the machine's program from the beginning, if it has crashed.
    pub fn restart(&self) {
        self.world.restart_machine(self.number);
    }

    /// Pauses the machine's program while all clocks keep running, like a long garbage collection pause.
    pub fn pause(&self) {
        if self.world.pause_machine(self.number) {
            self.report("pause-machine");
        }
    }

    /// Resumes the machine's program after a pause.
    pub fn resume(&self) {
        self.world.resume_machine(self.number);
    }

    /// Waits until the machine's program has returned.
    pub async fn join(&self) {
        while !self.world.is_machine_done(self.number) {
            madsim::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn report(&self, kind: &str) {
        self.world.record().fault(kind, self.world.now(), Duration::ZERO, &self.world.machine_name(self.number));
    }
}
