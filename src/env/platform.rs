//! [`Platform`], the one handle through which a node and its clients reach the outside world.

use std::{fmt, sync::Arc, time::Duration};

use futures_util::FutureExt;
use matrixkv_base::types::{Instant, Rng, TraceEvent};
use tokio::sync::oneshot;

use super::{
    BlockingPool, ByteStream, Clock, CpuWorkAmount, Disk, Executor, IoFuture, Listener, PortKind, ProcessUsageMetric,
    Simulator, Task,
};

/// Opens and accepts byte streams. [`Transport`](super::Transport) sends the messages between nodes over these streams.
pub trait Network: Send + Sync {
    /// Starts to accept streams at `address` (`host:port`).
    fn listen<'a>(&'a self, address: &'a str, kind: PortKind) -> IoFuture<'a, Box<dyn Listener>>;

    /// Opens a stream to `address` (`host:port`). The name is resolved on each call, since containers change their
    /// addresses. The lookup runs as a task on `platform`.
    fn connect<'a>(&'a self, platform: &'a Platform, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>>;

    /// Returns whether a connection attempt to `address` is still waiting for a name server.
    fn is_resolving(&self, _address: &str) -> bool {
        false
    }

    /// Returns whether the streams are encrypted.
    fn has_tls(&self) -> bool {
        false
    }

    /// Returns the earliest expiry of any certificate in this node's chain, as the time since the Unix epoch, or `None`
    /// without TLS.
    fn certificate_expiry(&self) -> Option<Duration> {
        None
    }

    /// Returns whether the IP address `caller` is in a subnet of this machine, and is not that of a gateway.
    fn is_in_local_subnet(&self, _caller: &str) -> bool {
        false
    }

    /// Returns whether the IP address `caller` belongs to another container that shares a network with this node's
    /// container.
    fn is_neighbour_container(&self, _caller: &str) -> bool {
        false
    }

    /// Describes the callers that the ports have recently rejected because of their addresses.
    fn describe_recently_refused_callers(&self) -> Option<String> {
        None
    }
}

/// The implementations that a [`Platform`] consists of.
pub struct PlatformParts {
    /// Clocks and timers.
    pub clock: Arc<dyn Clock>,
    /// Tasks, blocking jobs and random numbers.
    pub executor: Arc<dyn Executor>,
    /// Connections to clients and other nodes, as byte streams.
    pub network: Arc<dyn Network>,
    /// Files and directories.
    pub disk: Arc<dyn Disk>,
    /// The simulator's hooks, or `None` on a real machine.
    pub simulator: Option<Arc<dyn Simulator>>,
}

/// A cheaply cloned handle to the clock, executor, network and disk of one node or client.
///
/// The parts are trait objects, so a node's code needs no type parameter for them, and the same machine code runs on
/// tokio and in the simulator.
#[derive(Clone)]
pub struct Platform(Arc<PlatformParts>);

impl Platform {
    /// Creates a handle to `parts`.
    pub fn new(parts: PlatformParts) -> Platform {
        Platform(Arc::new(parts))
    }

    /// Reads the monotonic clock, see [`Clock::now`].
    #[inline]
    pub fn now(&self) -> Instant {
        self.0.clock.now()
    }

    /// Reads the wall clock, see [`Clock::unix_time`].
    pub fn unix_time(&self) -> Duration {
        self.0.clock.unix_time()
    }

    /// Returns a future that resolves after `duration`.
    pub fn sleep(&self, duration: Duration) -> Task {
        self.0.clock.sleep(duration)
    }

    /// Runs `task` until it ends or the node dies. `name` appears in logs.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.0.executor.spawn(name, Box::pin(task));
    }

    /// Spawns a task that keeps running even if all other tasks are stuck in system calls.
    pub fn spawn_isolated(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.0.executor.spawn_isolated(name, Box::pin(task));
    }

    /// Starts a task that makes blocking calls between its awaits, on a thread of its own. The returned future resolves
    /// to its result. Dropping that future does not stop the task.
    pub fn spawn_thread<T, F>(&self, name: &'static str, task: F) -> impl Future<Output = T> + Send + Unpin + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        self.0.executor.spawn_thread(name, Box::pin(async move { drop(sender.send(task.await)) }));
        result.map(move |result| result.unwrap_or_else(|_| panic!("the task `{name}` has panicked")))
    }

    /// Runs blocking `work`, such as a call to the [`Disk`], on a thread of its own. In the simulator it takes virtual
    /// time.
    pub fn offload<T, W>(&self, work: W) -> impl Future<Output = T> + Send + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        self.offload_to(BlockingPool::General, work)
    }

    /// Runs blocking `work` in the given thread pool, and returns its result.
    pub fn offload_to<T, W>(&self, pool: BlockingPool, work: W) -> impl Future<Output = T> + Send + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        let (sender, mut result) = oneshot::channel();
        // Ignore an error from sending the result: it only means that the caller has stopped waiting for it.
        let job = self.0.executor.run_blocking(pool, Box::new(move || drop(sender.send(work()))));
        async move {
            job.await;
            result.try_recv().expect("the executor has run the job")
        }
    }

    /// Lets the other ready tasks run first, see [`Executor::yield_now`].
    pub fn yield_now(&self) -> Task {
        self.0.executor.yield_now()
    }

    /// Creates a new random number generator.
    pub fn rng(&self) -> Rng {
        self.0.executor.rng()
    }

    /// Returns the number of tasks that can run in parallel.
    pub fn parallelism(&self) -> usize {
        self.0.executor.parallelism()
    }

    /// Returns the bytes of this process that are in RAM, or zero if that is not known.
    pub fn resident_bytes(&self) -> u64 {
        self.0.executor.resource_usage(ProcessUsageMetric::ResidentBytes)
    }

    /// Returns the CPU time that the calling thread has used, or zero if that is not known.
    pub fn thread_cpu_time(&self) -> Duration {
        Duration::from_nanos(self.0.executor.resource_usage(ProcessUsageMetric::ThreadCpuNanos))
    }

    /// Returns the CPU time that the whole process has used, or zero if that is not known.
    pub fn process_cpu_time(&self) -> Duration {
        Duration::from_nanos(self.0.executor.resource_usage(ProcessUsageMetric::ProcessCpuNanos))
    }

    /// Returns the disk. Its calls block, so make them inside [`Self::offload`].
    pub fn disk(&self) -> &dyn Disk {
        &*self.0.disk
    }

    /// Returns an owned handle to the disk, which a blocking job can take with it.
    pub fn shared_disk(&self) -> Arc<dyn Disk> {
        self.0.disk.clone()
    }

    /// Returns the network, which reports the state of TLS and classifies the addresses of callers.
    pub fn network(&self) -> &dyn Network {
        &*self.0.network
    }

    /// Starts to accept streams at `address` (`host:port`).
    #[allow(clippy::disallowed_methods, reason = "the callers of this method are checked instead")]
    pub fn listen<'a>(&'a self, address: &'a str, kind: PortKind) -> IoFuture<'a, Box<dyn Listener>> {
        self.0.network.listen(address, kind)
    }

    /// Opens a stream to `address` (`host:port`).
    pub fn connect<'a>(&'a self, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>> {
        self.0.network.connect(self, address)
    }

    /// Returns the simulator's hooks, or `None` on a real machine.
    pub fn simulator(&self) -> Option<&dyn Simulator> {
        self.0.simulator.as_deref()
    }

    /// Returns whether this is a simulated machine. A real node can skip work that only the simulator's checks need,
    /// such as building trace events.
    pub fn is_simulated(&self) -> bool {
        self.0.simulator.is_some()
    }

    /// Passes a trace event to the simulator, if there is one.
    pub fn observe(&self, event: &TraceEvent) {
        if let Some(simulator) = self.simulator() {
            simulator.observe(event);
        }
    }

    /// Waits until a simulated CPU would have finished `work`. A real node has spent that time already.
    pub async fn simulate_cpu_work(&self, work: CpuWorkAmount) {
        if let Some(simulator) = self.simulator() {
            simulator.simulate_cpu_work(work).await;
        }
    }
}

impl fmt::Debug for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Platform").field("is_simulated", &self.is_simulated()).finish_non_exhaustive()
    }
}

/// The environment of a user's program. A program that is generic over this trait runs both on a real machine, with
/// [`RealEnv`](super::real::RealEnv), and in the simulator, with `matrixkv_sim::testing::TestEnv`.
pub trait Env: Clone + Send + Sync + 'static {
    /// Returns the [`Platform`] to which the other methods delegate.
    #[doc(hidden)]
    fn platform(&self) -> &Platform;

    /// Reads the monotonic clock.
    fn now(&self) -> Instant {
        self.platform().now()
    }

    /// Reads the wall clock, as the time since the Unix epoch.
    fn unix_time(&self) -> Duration {
        self.platform().unix_time()
    }

    /// Returns a future that resolves after `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        self.platform().sleep(duration)
    }

    /// Runs `task` in the background. `name` appears in logs.
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.platform().spawn(name, task);
    }

    /// Creates a new random number generator.
    fn rng(&self) -> Rng {
        self.platform().rng()
    }
}

impl Env for Platform {
    fn platform(&self) -> &Platform {
        self
    }
}
