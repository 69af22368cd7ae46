//! The production environment: tokio's timers, tasks and TCP, and the operating system's files and randomness. All
//! other modules access these through a [`Platform`].

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this is the real world")]

mod cache_guess;
mod disk;
mod filter;
mod neighbours;
#[doc(hidden)]
pub mod os;
mod read_only;
mod resolve;
#[cfg(feature = "signals")]
mod signals;
#[doc(hidden)]
pub mod simulated;
mod stream;
mod tcp;
mod tls;

use std::{
    future::Future,
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    panic::AssertUnwindSafe,
    sync::{Arc, LazyLock, OnceLock},
    time::{Duration, SystemTime},
};

pub use disk::{RealDisk, RealFile};
#[doc(hidden)]
pub use filter::{CallerFilter, UntrustedCaller};
use futures_util::FutureExt;
use matrixkv_base::types::{Instant, Rng};
pub use read_only::{ReadOnlyDisk, ReadOnlyFile};
use rustix::time::{ClockId, clock_gettime};
#[cfg(feature = "signals")]
#[doc(hidden)]
pub use signals::{exit_on_signal_as_init, keep_child_exit_status, stop_signal};
use simulated::SimulatedNetwork;
pub use tcp::RealListener;
#[doc(hidden)]
pub use tcp::bind_socket;
pub use tls::{CertificateAuthorities, Tls, TlsError, TlsFiles, is_valid_for_host};
#[doc(hidden)]
pub use tls::{IssueCertificate, read_pem};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinHandle,
};

use super::{
    BlockingPool, ByteStream, Clock, DnsCache, Env, Executor, IoFuture, Listener, Network, Platform, PlatformParts,
    PortKind, ProcessUsageMetric, SignalSender, Task,
};

/// The size of the dedicated thread pool for short reads. Under many reads, tokio's blocking pool would grow to
/// hundreds of threads, and the allocator retains megabytes for each. Capping that pool instead would let reads,
/// scripts and DNS lookups delay a sync.
const READ_THREADS_MAX: usize = 16;
static READ_POOL: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .max_blocking_threads(READ_THREADS_MAX)
        .build()
        .expect("building a runtime without I/O drivers cannot fail")
});

/// The production [`Env`], backed by tokio and the operating system.
#[derive(Clone, Debug)]
pub struct RealEnv {
    platform: Platform,
    first_panic: Arc<FirstPanic>,
}

/// Records the first task that panicked.
#[derive(Debug)]
struct FirstPanic {
    task_name: OnceLock<&'static str>,
    signal: SignalSender,
}

struct RealClock {
    /// The machine's uptime when this clock was created. The instants that the clock returns are measured from this
    /// point.
    uptime_at_creation: Duration,
}

struct RealExecutor {
    runtime: Handle,
    first_panic: Arc<FirstPanic>,
}

struct RealNetwork {
    dns_cache: DnsCache<Vec<SocketAddr>>,
    tls: Option<Tls>,
    caller_filter: Option<Arc<dyn CallerFilter>>,
    /// The network that replaces TCP when a user's test runs under the simulator.
    simulated: Option<Arc<dyn SimulatedNetwork>>,
}

impl RealEnv {
    /// Creates an environment on the current tokio runtime.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn new() -> Self {
        Self::connected(None, None)
    }

    /// Creates an environment on the current tokio runtime. Connections use `tls` if it is set. The first parameter is
    /// unused, and can only be `None`.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn connected(_unused: Option<!>, tls: Option<Tls>) -> Self {
        Self::for_node(tls, None)
    }

    /// Creates the environment of a server node. This is [`Self::connected`] with an optional `filter`, which decides
    /// from which addresses the ports accept connections.
    #[doc(hidden)]
    pub fn for_node(tls: Option<Tls>, filter: Option<Arc<dyn CallerFilter>>) -> Self {
        let first_panic = Arc::new(FirstPanic { task_name: OnceLock::new(), signal: SignalSender::new() });
        let network = RealNetwork {
            dns_cache: DnsCache::default(),
            tls,
            caller_filter: filter,
            simulated: simulated::current_network(),
        };
        let platform = Platform::new(PlatformParts {
            clock: Arc::new(RealClock { uptime_at_creation: uptime() }),
            executor: Arc::new(RealExecutor { runtime: Handle::current(), first_panic: first_panic.clone() }),
            network: Arc::new(network),
            disk: Arc::new(RealDisk),
            simulator: None,
        });
        RealEnv { platform, first_panic }
    }

    /// Returns this environment's [`Platform`], on which a node or a command-line tool runs.
    #[doc(hidden)]
    pub fn into_platform(self) -> Platform {
        self.platform
    }

    /// Waits until a spawned task panics, and returns the name of that task.
    pub async fn wait_for_task_panic(&self) -> &'static str {
        self.first_panic.signal.signal().raised().await;
        self.first_panic.task_name.get().copied().unwrap_or_default()
    }
}

impl Default for RealEnv {
    fn default() -> Self {
        Self::new()
    }
}

impl Env for RealEnv {
    fn platform(&self) -> &Platform {
        &self.platform
    }
}

impl Clock for RealClock {
    fn now(&self) -> Instant {
        Instant::default() + (uptime() - self.uptime_at_creation)
    }

    fn unix_time(&self) -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn sleep(&self, duration: Duration) -> Task {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl RealExecutor {
    /// Wraps `task` so that a panic is reported through [`RealEnv::wait_for_task_panic`].
    fn catch_panic(&self, name: &'static str, task: Task) -> impl Future<Output = ()> + use<> {
        let first_panic = self.first_panic.clone();
        async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err() {
                first_panic.task_name.get_or_init(|| name);
                first_panic.signal.raise();
            }
        }
    }
}

impl Executor for RealExecutor {
    fn spawn(&self, name: &'static str, task: Task) {
        self.runtime.spawn(self.catch_panic(name, task));
    }

    fn spawn_isolated(&self, name: &'static str, task: Task) {
        let task = self.catch_panic(name, task);
        std::thread::spawn(move || {
            let runtime = Builder::new_current_thread()
                .enable_time()
                .build()
                .expect("failed to build the runtime of an isolated task");
            runtime.block_on(task);
        });
    }

    fn spawn_thread(&self, name: &'static str, task: Task) {
        let task = self.catch_panic(name, task);
        let runtime = self.runtime.clone();
        std::thread::spawn(move || runtime.block_on(task));
    }

    fn run_blocking(&self, pool: BlockingPool, job: Box<dyn FnOnce() + Send>) -> Task {
        match pool {
            BlockingPool::General => Box::pin(join_blocking(self.runtime.spawn_blocking(job))),
            BlockingPool::Reads => Box::pin(join_blocking(READ_POOL.spawn_blocking(job))),
            BlockingPool::Inline => Box::pin(async {
                // Yield before blocking this thread, so that queued messages are sent first.
                tokio::task::yield_now().await;
                job();
            }),
        }
    }

    /// Yields explicitly, because tokio runs the most recently woken task ahead of all others.
    fn yield_now(&self) -> Task {
        Box::pin(tokio::task::yield_now())
    }

    fn rng(&self) -> Rng {
        // The standard hasher's keys come from the operating system and differ on each call. Cluster ids and data
        // directory tokens are drawn from this generator, so it must differ even between machines that start
        // simultaneously.
        Rng::new(RandomState::new().hash_one("rng"))
    }

    fn parallelism(&self) -> usize {
        self.runtime.metrics().num_workers()
    }

    fn resource_usage(&self, resource: ProcessUsageMetric) -> u64 {
        let nanos = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default().as_nanos() as u64;
        match resource {
            ProcessUsageMetric::ResidentBytes => os::resident_bytes(),
            ProcessUsageMetric::ThreadCpuNanos => nanos(ClockId::ThreadCPUTime),
            ProcessUsageMetric::ProcessCpuNanos => nanos(ClockId::ProcessCPUTime),
        }
    }
}

async fn join_blocking(job: JoinHandle<()>) {
    match job.await {
        Ok(()) => {}
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The job was cancelled because the runtime is shutting down, which will drop the caller too.
        Err(_) => std::future::pending().await,
    }
}

impl Network for RealNetwork {
    fn listen<'a>(&'a self, address: &'a str, kind: PortKind) -> IoFuture<'a, Box<dyn Listener>> {
        let is_protected = kind != PortKind::Monitor;
        let tls = self.tls.clone().filter(|_| is_protected);
        let filter = self.caller_filter.clone().filter(|_| is_protected);
        Box::pin(async move { Ok(Box::new(RealListener::bind(address, kind, tls, filter).await?) as _) })
    }

    fn connect<'a>(&'a self, platform: &'a Platform, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>> {
        if let Some(network) = &self.simulated {
            return network.connect(address);
        }
        Box::pin(async move {
            let sockets = resolve::resolve(platform, &self.dns_cache, address);
            Ok(Box::new(tcp::connect(address, sockets, self.tls.as_ref()).await?) as _)
        })
    }

    fn is_resolving(&self, address: &str) -> bool {
        self.dns_cache.is_lookup_pending(address)
    }

    fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    fn certificate_expiry(&self) -> Option<Duration> {
        self.tls.as_ref()?.expires_at()
    }

    fn is_in_local_subnet(&self, caller: &str) -> bool {
        caller.parse().is_ok_and(neighbours::is_in_local_subnet)
    }

    fn is_neighbour_container(&self, caller: &str) -> bool {
        let (Some(filter), Ok(caller)) = (&self.caller_filter, caller.parse()) else { return false };
        filter.is_from_another_container(caller) && neighbours::is_in_local_subnet(caller)
    }

    fn describe_recently_refused_callers(&self) -> Option<String> {
        self.caller_filter.as_ref()?.recent_refusals()
    }
}

/// Reads a monotonic clock that, unlike the standard library's, keeps running while the machine is suspended.
fn uptime() -> Duration {
    clock_gettime(os::UPTIME_CLOCK).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rngs_differ_and_clock_advances() {
        let env = RealEnv::new();
        assert_ne!(env.rng().nonzero_id(), env.rng().nonzero_id());
        let before = env.now();
        env.sleep(Duration::from_millis(5)).await;
        assert!(env.now() - before >= Duration::from_millis(5));
    }

    #[tokio::test]
    async fn a_task_that_panics_is_reported() {
        let env = RealEnv::new();
        env.spawn("sound", async {});
        env.spawn("unsound", async { panic!("on purpose") });
        assert_eq!(env.wait_for_task_panic().await, "unsound");
    }

    #[tokio::test]
    async fn bind_error_includes_the_address() {
        let env = RealEnv::new().into_platform();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        let error = env.listen(&address, PortKind::Http).await.err().unwrap();
        assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
        assert!(error.to_string().starts_with(&format!("cannot listen on {address}: ")), "{error}");
    }

    #[tokio::test]
    async fn offloaded_work_runs_on_another_thread() {
        let here = std::thread::current().id();
        let there = RealEnv::new().into_platform().offload(|| std::thread::current().id()).await;
        assert_ne!(here, there);
    }

    #[tokio::test]
    async fn stalled_reads_use_few_threads_and_delay_no_sync() {
        static READS_UNBLOCKED: std::sync::OnceLock<()> = std::sync::OnceLock::new();
        let env = RealEnv::new().into_platform();
        let read = || {
            READS_UNBLOCKED.wait();
            std::thread::current().id()
        };
        let reads: Vec<_> = (0..8 * READ_THREADS_MAX).map(|_| env.offload_to(BlockingPool::Reads, read)).collect();
        env.offload(|| READS_UNBLOCKED.set(())).await.unwrap();
        let threads: std::collections::HashSet<_> = futures_util::future::join_all(reads).await.into_iter().collect();
        assert!(threads.len() <= READ_THREADS_MAX, "{} threads", threads.len());
    }
}
