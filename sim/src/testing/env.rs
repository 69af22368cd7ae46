//! The environment of a user's program. It wraps the simulator's, with connections that record requests and can lose
//! responses.

use std::{
    io,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::FutureExt;
use matrixkv::{
    env::{
        BlockingPool, ByteStream, Clock, Env, Executor, IoFuture, Listener, Network, Platform, PlatformParts, PortKind,
        Task, real::simulated::SimulatedNetwork,
    },
    types::{Instant, Rng},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Notify,
};

use super::runtime::MachineRuntime;
use crate::{
    record::{Conversation, Transcript},
    world::World,
};

/// The state that all machines of a run share.
pub(super) struct Shared {
    pub world: World,
    pub transcript: Transcript,
    /// Notified to end the run.
    pub end: Notify,
}

impl Shared {
    /// Runs user code, and ends the run cleanly if it panics. The panic hook records the message.
    pub async fn guard(&self, work: impl Future<Output = ()>) {
        if AssertUnwindSafe(work).catch_unwind().await.is_err() {
            self.end.notify_one();
        }
    }
}

/// The clock, tasks, random numbers and network of one simulated machine. It takes the place of `RealEnv`, so code that
/// is generic over [`Env`] runs with both.
#[derive(Clone)]
pub struct TestEnv {
    platform: Platform,
    host: TestHost,
}

/// Wraps a simulated machine, so that the user's tasks run on its tokio runtime and their connections are recorded.
#[derive(Clone)]
struct TestHost {
    inner: Platform,
    shared: Arc<Shared>,
    machine: usize,
    /// Weak to avoid a cycle, since the runtime's tasks hold a `TestEnv`. A crash drops the runtime.
    runtime: Weak<MachineRuntime>,
}

impl TestEnv {
    /// Starts the tokio runtime of a new incarnation of `machine`.
    pub(super) fn start(inner: Platform, shared: Arc<Shared>, machine: usize) -> (Self, Arc<MachineRuntime>) {
        let mut started = None;
        let runtime = Arc::new_cyclic(|runtime| {
            let host = TestHost { inner: inner.clone(), shared, machine, runtime: runtime.clone() };
            MachineRuntime::new(started.insert(TestEnv::new(host)).clone())
        });
        inner.spawn("tokio", runtime.clone().drive());
        (started.expect("the runtime was created with it"), runtime)
    }

    fn new(host: TestHost) -> TestEnv {
        let parts = Arc::new(host.clone());
        let platform = Platform::new(PlatformParts {
            clock: parts.clone(),
            executor: parts.clone(),
            network: parts,
            disk: host.inner.shared_disk(),
            simulator: None,
        });
        TestEnv { platform, host }
    }

    pub(super) fn end_run(&self) {
        self.host.shared.end.notify_one();
    }

    pub(super) fn note(&self, text: &str) {
        let TestHost { shared, machine, .. } = &self.host;
        shared.transcript.note(*machine, shared.world.now(), text);
    }
}

impl Env for TestEnv {
    fn platform(&self) -> &Platform {
        &self.platform
    }
}

impl SimulatedNetwork for TestEnv {
    fn connect<'a>(&'a self, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>> {
        self.platform.connect(address)
    }
}

impl Clock for TestHost {
    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn unix_time(&self) -> Duration {
        // Use the world's time: the monotonic clocks of two machines can be years apart, but their wall clocks must
        // agree.
        Duration::from_secs(1_780_000_000) + self.shared.world.now()
    }

    fn sleep(&self, duration: Duration) -> Task {
        self.inner.sleep(duration)
    }
}

impl Executor for TestHost {
    fn spawn(&self, name: &'static str, task: Task) {
        let Some(runtime) = self.runtime.upgrade() else { return };
        let shared = self.shared.clone();
        self.inner.spawn(name, runtime.host(async move { shared.guard(task).await }));
    }

    fn run_blocking(&self, pool: BlockingPool, job: Box<dyn FnOnce() + Send>) -> Task {
        Box::pin(self.inner.offload_to(pool, job))
    }

    fn yield_now(&self) -> Task {
        self.inner.yield_now()
    }

    fn rng(&self) -> Rng {
        self.inner.rng()
    }
}

impl Network for TestHost {
    fn listen<'a>(&'a self, address: &'a str, kind: PortKind) -> IoFuture<'a, Box<dyn Listener>> {
        self.inner.listen(address, kind)
    }

    fn connect<'a>(&'a self, _: &'a Platform, address: &'a str) -> IoFuture<'a, Box<dyn ByteStream>> {
        Box::pin(async move {
            let inner = self.inner.connect(address).await?;
            let node = address.strip_prefix("node").and_then(|rest| rest.split(':').next()?.parse().ok());
            let conversation = self.shared.transcript.connection(self.machine, node);
            let (shared, rng) = (self.shared.clone(), self.rng());
            Ok(Box::new(TestStream { inner, shared, conversation, rng, is_asked: false, is_broken: false }) as _)
        })
    }
}

/// A connection that the user's program has opened. It records its traffic, and decides which responses are lost.
struct TestStream {
    inner: Box<dyn ByteStream>,
    shared: Arc<Shared>,
    conversation: Conversation,
    rng: Rng,
    /// Whether the next bytes that arrive start a response.
    is_asked: bool,
    is_broken: bool,
}

impl ByteStream for TestStream {}

impl TestStream {
    fn check(&self) -> io::Result<()> {
        if self.is_broken { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }

    /// Records received bytes. At the start of a response, decides whether to break the connection instead.
    fn note_response(&mut self, bytes: &[u8]) {
        let world = &self.shared.world;
        if std::mem::take(&mut self.is_asked) {
            self.is_broken = !bytes.is_empty() && self.rng.chance(world.response_loss());
        }
        self.conversation.received(world.now(), bytes, self.is_broken);
    }
}

impl Drop for TestStream {
    fn drop(&mut self) {
        // A stream may be dropped after the run, when the simulated clock no longer exists.
        if crate::env::now().is_some() {
            self.conversation.closed(self.shared.world.now());
        }
    }
}

impl AsyncRead for TestStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        let before = out.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, out))?;
        self.note_response(&out.filled()[before..]);
        Poll::Ready(self.check().inspect_err(|_| out.set_filled(before)))
    }
}

impl AsyncWrite for TestStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check()?;
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes))?;
        self.is_asked = true;
        let now = self.shared.world.now();
        self.conversation.sent(now, &bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
