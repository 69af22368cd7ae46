//! The production environment: tokio's timers, tasks and TCP, and the operating system's files and randomness. All
//! other modules access these through an [`Env`].

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this is the real world")]

mod cache_guess;
mod disk;
mod filter;
pub mod link_faults;
mod neighbours;
#[doc(hidden)]
pub mod os;
mod read_only;
mod resolve;
#[cfg(feature = "server")]
mod signals;
#[doc(hidden)]
pub mod simulated;
mod stream;
mod tcp;
mod tls;

use std::{
    future::Future,
    hash::{BuildHasher, RandomState},
    io,
    net::SocketAddr,
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    runtime::{Builder, Handle},
    sync::mpsc,
};

pub use disk::{RealDisk, RealFile};
#[doc(hidden)]
pub use filter::CallerFilter;
use link_faults::LinkFaults;
pub use read_only::{ReadOnlyDisk, ReadOnlyFile};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use signals::{exit_on_signal_as_init, keep_child_exit_status, stop_signal};
pub use stream::RealStream;
pub use tcp::RealListener;
#[doc(hidden)]
pub use tcp::bind_socket;
pub use tls::{Authorities, Tls, TlsFiles, is_valid_for_host};
#[doc(hidden)]
pub use tls::{IssueCertificate, read_pem};

use filter::Protocol;
use simulated::SimulatedNetwork;

use super::{DnsCache, Env, NetworkEvent, NetworkSetup, SignalSender, stream_network::StreamNetwork};
use crate::types::{Instant, Rng};

/// The production [`Env`], backed by tokio and the operating system.
#[derive(Clone, Debug)]
pub struct RealEnv {
    inner: Arc<RealEnvState>,
}

#[derive(Debug)]
struct RealEnvState {
    start: Duration,
    runtime: Handle,
    disk: RealDisk,
    dns_cache: DnsCache<Vec<SocketAddr>>,
    links: Option<LinkFaults>,
    tls: Option<Tls>,
    filter: Option<Arc<dyn CallerFilter>>,
    /// The network that replaces TCP when a user's test runs under the simulator.
    simulated: Option<Arc<dyn SimulatedNetwork>>,
    /// The name of the first task that panicked.
    panicked: OnceLock<&'static str>,
    has_panicked: SignalSender,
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

    /// Creates an environment on the current tokio runtime. Connections use `tls` if it is set, and are subject to the
    /// faults injected through `links`.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn connected(links: Option<LinkFaults>, tls: Option<Tls>) -> Self {
        Self::for_node(links, tls, None)
    }

    /// Creates the environment of a server node. This is [`Self::connected`] with an optional `filter`, which decides
    /// from which addresses the ports accept connections.
    #[doc(hidden)]
    pub fn for_node(links: Option<LinkFaults>, tls: Option<Tls>, filter: Option<Arc<dyn CallerFilter>>) -> Self {
        let runtime = Handle::current();
        let (disk, start) = (RealDisk::new(runtime.clone()), uptime());
        let (panicked, has_panicked) = (OnceLock::new(), SignalSender::new());
        Self {
            inner: Arc::new(RealEnvState {
                start,
                runtime,
                disk,
                dns_cache: DnsCache::default(),
                links,
                tls,
                filter,
                simulated: simulated::current(),
                panicked,
                has_panicked,
            }),
        }
    }

    async fn bind(&self, address: &str, protocol: Protocol) -> io::Result<RealListener> {
        RealListener::bind(address, protocol, self.inner.tls.clone(), self.inner.filter.clone()).await
    }

    /// Wraps `task` so that a panic is reported through [`Self::panicked`]. The task is boxed to save compile time,
    /// since tokio's scheduling code is instantiated for each task type.
    fn catch_panic(&self, name: &'static str, task: BoxFuture<'static, ()>) -> impl Future<Output = ()> + use<> {
        let world = Arc::downgrade(&self.inner);
        async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err()
                && let Some(world) = world.upgrade()
            {
                world.panicked.get_or_init(|| name);
                world.has_panicked.raise();
            }
        }
    }

    /// Waits until a spawned task panics, and returns the name of that task.
    pub async fn panicked(&self) -> &'static str {
        self.inner.has_panicked.signal().raised().await;
        self.inner.panicked.get().copied().unwrap_or_default()
    }
}

impl Default for RealEnv {
    fn default() -> Self {
        Self::new()
    }
}

impl Env for RealEnv {
    type Network = StreamNetwork<RealEnv>;
    type Disk = RealDisk;
    type Stream = RealStream;
    type Listener = RealListener;

    const OBSERVES: bool = false;

    /// Yields explicitly, because tokio runs the most recently woken task ahead of all others.
    fn let_others_run(&self) -> impl Future<Output = ()> + Send {
        tokio::task::yield_now()
    }

    fn now(&self) -> Instant {
        Instant::default() + (uptime() - self.inner.start)
    }

    fn unix_time(&self) -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        tokio::time::sleep(duration)
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.runtime.spawn(self.catch_panic(name, Box::pin(task)));
    }

    fn spawn_apart(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.catch_panic(name, Box::pin(task));
        std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_time().build().expect("the system has threads");
            runtime.block_on(task);
        });
    }

    fn rng(&self) -> Rng {
        // The standard hasher's keys come from the operating system and differ on each call. Cluster ids and data
        // directory tokens are drawn from this generator, so it must differ even between machines that start
        // simultaneously.
        Rng::new(RandomState::new().hash_one("rng"))
    }

    fn disk(&self) -> &RealDisk {
        &self.inner.disk
    }

    fn memory(&self) -> u64 {
        os::resident_bytes()
    }

    fn workers(&self) -> usize {
        self.inner.runtime.metrics().num_workers()
    }

    fn thread_cpu_time(&self) -> Duration {
        rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
    }

    fn process_cpu_time(&self) -> Duration {
        rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).try_into().unwrap_or_default()
    }

    fn certificate_end(&self) -> Option<Duration> {
        self.inner.tls.as_ref()?.expires_at()
    }

    async fn listen(&self, address: &str) -> io::Result<RealListener> {
        self.bind(address, Protocol::Http).await
    }

    async fn listen_to_nodes(&self, address: &str) -> io::Result<RealListener> {
        self.bind(address, Protocol::Link).await
    }

    async fn listen_to_redis(&self, address: &str) -> io::Result<RealListener> {
        self.bind(address, Protocol::Redis).await
    }

    async fn listen_to_etcd(&self, address: &str) -> io::Result<RealListener> {
        self.bind(address, Protocol::Etcd).await
    }

    async fn listen_without_tls(&self, address: &str) -> io::Result<RealListener> {
        RealListener::bind(address, Protocol::Http, None, None).await
    }

    fn certified_name(stream: &RealStream) -> Option<String> {
        stream.peer_common_name()
    }

    fn has_tls(&self) -> bool {
        self.inner.tls.is_some()
    }

    fn is_container(&self, caller: &str) -> bool {
        let (Some(filter), Ok(caller)) = (&self.inner.filter, caller.parse()) else { return false };
        filter.is_container(caller) && neighbours::is_neighbour(caller)
    }

    fn recent_refusals(&self) -> Option<String> {
        self.inner.filter.as_ref()?.recent_refusals()
    }

    fn is_neighbour(&self, caller: &str) -> bool {
        caller.parse().is_ok_and(neighbours::is_neighbour)
    }

    async fn connect(&self, address: &str) -> io::Result<Self::Stream> {
        if let Some(network) = &self.inner.simulated {
            return network.connect(address).await.map(RealStream::simulated);
        }
        let sockets = resolve::resolve(self, &self.inner.dns_cache, address);
        tcp::connect(address, sockets, self.inner.links.as_ref(), self.inner.tls.as_ref()).await
    }

    fn awaits_name(&self, address: &str) -> bool {
        self.inner.dns_cache.is_lookup_pending(address)
    }

    async fn network(&self, setup: NetworkSetup) -> io::Result<(Self::Network, mpsc::Receiver<NetworkEvent>)> {
        StreamNetwork::start(self.clone(), setup).await
    }
}

/// Reads a monotonic clock that, unlike the standard library's, keeps running while the machine is suspended.
fn uptime() -> Duration {
    rustix::time::clock_gettime(os::UPTIME_CLOCK).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn generators_differ_and_time_grows() {
        let env = RealEnv::new();
        assert_ne!(env.rng().id(), env.rng().id());
        let before = env.now();
        env.sleep(Duration::from_millis(5)).await;
        assert!(env.now() - before >= Duration::from_millis(5));
    }

    #[tokio::test]
    async fn a_task_that_panics_is_reported() {
        let env = RealEnv::new();
        env.spawn("sound", async {});
        env.spawn("unsound", async { panic!("on purpose") });
        assert_eq!(env.panicked().await, "unsound");
    }

    #[tokio::test]
    async fn bind_error_includes_the_address() {
        let env = RealEnv::new();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        let error = env.listen(&address).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert!(error.to_string().starts_with(&format!("cannot listen on {address}: ")), "{error}");
    }
}
