//! The world of a user's program: that of the simulator, with connections that note their requests and lose answers.

use std::{
    io,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use matrixkv::{
    env::{
        Env, Listener, NetworkEvent, NetworkSetup,
        real::simulated::{SimulatedNetwork, SimulatedStream},
    },
    types::{Instant, Rng},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{Notify, mpsc},
};

use super::runtime::MachineRuntime;
use crate::{
    env::{SimDisk, SimEnv, SimListener, SimStream, TappedNetwork},
    record::{Conversation, Transcript},
    world::World,
};

/// The state that all machines of a run share.
pub(super) struct Shared {
    pub world: World,
    pub transcript: Transcript,
    /// Ends the run.
    pub end: Notify,
}

impl Shared {
    /// Runs code of the user. Its panic ends the run in order, and the panic hook keeps the message.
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
    inner: SimEnv,
    shared: Arc<Shared>,
    machine: usize,
    /// Weak, since the runtime's tasks hold a `TestEnv`. It is gone after a crash.
    runtime: Weak<MachineRuntime>,
}

impl TestEnv {
    /// Starts the tokio runtime of a new incarnation of `machine`.
    pub(super) fn start(inner: SimEnv, shared: Arc<Shared>, machine: usize) -> (Self, Arc<MachineRuntime>) {
        let mut env = TestEnv { inner, shared, machine, runtime: Weak::new() };
        let runtime = Arc::new_cyclic(|runtime| {
            env.runtime = runtime.clone();
            MachineRuntime::new(env.clone())
        });
        env.inner.spawn("tokio", runtime.clone().drive());
        (env, runtime)
    }

    pub(super) fn end_run(&self) {
        self.shared.end.notify_one();
    }

    pub(super) fn note(&self, text: &str) {
        self.shared.transcript.note(self.machine, self.shared.world.now(), text);
    }
}

impl SimulatedNetwork for TestEnv {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn SimulatedStream>>> {
        Box::pin(async move { Ok(Box::new(Env::connect(self, address).await?) as Box<dyn SimulatedStream>) })
    }
}

impl Env for TestEnv {
    type Network = TappedNetwork;
    type Disk = SimDisk;
    type Stream = TestStream;
    type Listener = TestListener;

    const BUGGIFY: bool = true;

    fn let_others_run(&self) -> impl Future<Output = ()> + Send {
        self.inner.let_others_run()
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn unix_time(&self) -> Duration {
        // The monotonic clocks of two machines lie years apart, and their wall clocks must not.
        Duration::from_secs(1_780_000_000) + self.shared.world.now()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        self.inner.sleep(duration)
    }

    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let Some(runtime) = self.runtime.upgrade() else { return };
        let shared = self.shared.clone();
        self.inner.spawn(name, runtime.host(async move { shared.guard(task).await }));
    }

    fn rng(&self) -> Rng {
        self.inner.rng()
    }

    fn disk(&self) -> &SimDisk {
        self.inner.disk()
    }

    async fn listen(&self, address: &str) -> io::Result<TestListener> {
        self.inner.listen(address).await.map(TestListener)
    }

    async fn connect(&self, address: &str) -> io::Result<TestStream> {
        let inner = self.inner.connect(address).await?;
        let node = address.strip_prefix("node").and_then(|rest| rest.split(':').next()?.parse().ok());
        let conversation = self.shared.transcript.connection(self.machine, node);
        let tap = Tap { env: self.clone(), conversation, rng: self.rng(), is_asked: false, is_broken: false };
        Ok(TestStream { inner, tap: Some(tap) })
    }

    async fn network(&self, setup: NetworkSetup) -> io::Result<(TappedNetwork, mpsc::Receiver<NetworkEvent>)> {
        self.inner.network(setup).await
    }
}

/// The listener of a [`TestEnv`].
#[doc(hidden)]
pub struct TestListener(SimListener);

impl Listener for TestListener {
    type Stream = TestStream;

    async fn accept(&mut self) -> io::Result<(TestStream, String)> {
        self.0.accept().await.map(|(inner, from)| (TestStream { inner, tap: None }, from))
    }
}

/// A connection of a [`TestEnv`].
#[doc(hidden)]
pub struct TestStream {
    inner: SimStream,
    tap: Option<Tap>,
}

/// The view of a connection that the program has opened.
struct Tap {
    env: TestEnv,
    conversation: Conversation,
    rng: Rng,
    /// Whether the next bytes that arrive begin an answer.
    is_asked: bool,
    is_broken: bool,
}

impl Tap {
    fn note_request(&mut self, bytes: &[u8]) {
        self.is_asked = true;
        self.conversation.sent(self.env.shared.world.now(), bytes);
    }

    /// These bytes have arrived. If they begin an answer, decides whether the connection breaks instead.
    fn note_answer(&mut self, bytes: &[u8]) {
        let world = &self.env.shared.world;
        if std::mem::take(&mut self.is_asked) {
            self.is_broken = !bytes.is_empty() && self.rng.chance(world.answer_loss());
        }
        self.conversation.received(world.now(), bytes, self.is_broken);
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        // A stream may be dropped after the run, when there is no time any more.
        if crate::env::now().is_some() {
            self.conversation.closed(self.env.shared.world.now());
        }
    }
}

impl TestStream {
    fn check(&self) -> io::Result<()> {
        match &self.tap {
            Some(tap) if tap.is_broken => Err(io::ErrorKind::ConnectionReset.into()),
            _ => Ok(()),
        }
    }
}

impl AsyncRead for TestStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        let before = out.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, out))?;
        if let Some(tap) = &mut self.tap {
            tap.note_answer(&out.filled()[before..]);
        }
        Poll::Ready(self.check().inspect_err(|_| out.set_filled(before)))
    }
}

impl AsyncWrite for TestStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check()?;
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, bytes))?;
        if let Some(tap) = &mut self.tap {
            tap.note_request(&bytes[..written]);
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
