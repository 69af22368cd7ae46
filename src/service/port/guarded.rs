//! A client's byte stream, whose reads fail when the client stalls in the midst of a request.
//!
//! The rule is strict by default: any byte begins a request, until the protocol says that the request is whole.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture, task::AtomicWaker};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::{config::Limits, env::Env};

/// A request that is not whole gets more time whenever so many more bytes have arrived. A slow link so carries a long
/// request, and a client that sends a byte now and then keeps no connection.
const PROGRESS_BYTES: usize = 16 << 10;
/// Bytes that are read ahead while an answer is streamed. After them the client counts as one that has closed its side.
const READ_AHEAD_BYTES: usize = 4 << 10;

/// How far the present request of a connection has come, as its stream and its protocol share it.
#[derive(Default)]
pub(crate) struct Progress {
    /// Bytes that have arrived since the last request has ended.
    bytes: AtomicUsize,
    /// Whether the protocol works on a request. It reads the body, if there is one, under a deadline of its own.
    is_in_request: AtomicBool,
    /// Whether a request has ended since the stream has last started its timer.
    has_ended: AtomicBool,
    /// Whether the last answer has no known end.
    is_streaming: AtomicBool,
    /// Whether the present request must end when its client closes its side.
    needs_listener: AtomicBool,
    /// Wakes the connection when another task has read the end of a request.
    connection: AtomicWaker,
}

impl Progress {
    /// The request, or its head, is whole.
    pub fn begin_request(&self) {
        self.is_in_request.store(true, Relaxed);
    }

    /// The next bytes begin another request.
    pub fn end_request(&self) {
        self.is_in_request.store(false, Relaxed);
        self.has_ended.store(true, Relaxed);
        self.bytes.store(0, Relaxed);
    }

    /// As [`Self::end_request`], for the task of a stream whose answer has begun.
    pub(super) fn end_streamed_request(&self) {
        self.end_request();
        self.connection.wake();
    }

    /// The protocol waits for bytes, and has a part of the next request or not.
    pub fn await_request(&self, has_part: bool) {
        if self.is_in_request() || !has_part {
            self.end_request();
        }
        self.bytes.store(self.bytes().max(has_part.into()), Relaxed);
    }

    pub(super) fn set_streaming(&self, is_streaming: bool) {
        self.is_streaming.store(is_streaming, Relaxed);
    }

    pub(super) fn set_needs_listener(&self, needs_listener: bool) {
        self.needs_listener.store(needs_listener, Relaxed);
    }

    pub(super) fn is_in_request(&self) -> bool {
        self.is_in_request.load(Relaxed)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }
}

/// The stream of a connection.
pub(crate) struct Guarded<E: Env> {
    env: E,
    stream: E::Stream,
    progress: Arc<Progress>,
    /// `limits.header-timeout`.
    stall_max: Duration,
    /// Ends the wait for a request. It was started when the request had so many times [`PROGRESS_BYTES`].
    stall: Option<(usize, BoxFuture<'static, ()>)>,
    /// `limits.request-deadline`.
    silence_max: Duration,
    /// Ends a streamed answer whose client has closed its side. Each write stops it.
    silence: Option<BoxFuture<'static, ()>>,
    /// Bytes that were read ahead of the protocol.
    unread: Vec<u8>,
}

impl<E: Env> Guarded<E> {
    pub(super) fn new(env: E, stream: E::Stream, limits: &Limits) -> Guarded<E> {
        let (stall_max, silence_max) = (limits.header_timeout, limits.request_deadline);
        let progress = Arc::default();
        Guarded { env, stream, progress, stall_max, stall: None, silence_max, silence: None, unread: Vec::new() }
    }

    pub fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    /// The first `N` bytes of the connection, which later reads return again.
    pub(super) async fn peek<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut first = [0; N];
        self.stream.read_exact(&mut first).await?;
        self.unread = first.into();
        Ok(first)
    }

    /// The common name in the client's certificate, once a byte was read.
    pub(super) fn certified_name(&self) -> Option<String> {
        E::certified_name(&self.stream)
    }

    /// The stream without the guard, for an answer that watches its client itself.
    pub(super) fn into_inner(self) -> E::Stream {
        self.stream
    }

    /// Fails if the request that has begun has not come further in time.
    fn poll_stall(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let bytes = self.progress.bytes();
        if bytes == 0 || self.progress.is_in_request() {
            self.stall = None;
            return Poll::Pending;
        }
        let (step, has_ended) = (bytes / PROGRESS_BYTES, self.progress.has_ended.swap(false, Relaxed));
        self.stall.take_if(|(started_at, _)| has_ended || *started_at != step);
        let (_, timer) = self.stall.get_or_insert_with(|| (step, self.env.sleep(self.stall_max).boxed()));
        ready!(timer.poll_unpin(context));
        self.stall = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "a request did not end (limits.header-timeout)")))
    }

    /// Reads ahead of the protocol, to find the end of the client's bytes.
    fn has_client_closed(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut bytes = [0; 512];
        let mut ahead = ReadBuf::new(&mut bytes);
        if Pin::new(&mut self.stream).poll_read(context, &mut ahead)?.is_pending() {
            return Ok(false);
        }
        if !ahead.filled().is_empty() {
            self.unread.extend(ahead.filled());
            // The protocol may wait for these very bytes.
            context.waker().wake_by_ref();
        }
        Ok(ahead.filled().is_empty())
    }

    /// Fails if the client of a streamed answer has closed its side, and the answer has been silent for as long as any
    /// request may take. A client that is gone looks the same as one that waits, and hyper reads nothing meanwhile.
    fn check_listener(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.silence.is_none() && self.unread.len() < READ_AHEAD_BYTES && !self.has_client_closed(context)? {
            return Ok(());
        }
        let timer = self.silence.get_or_insert_with(|| self.env.sleep(self.silence_max).boxed());
        if timer.poll_unpin(context).is_pending() {
            return Ok(());
        }
        self.silence = None;
        Err(io::ErrorKind::BrokenPipe.into())
    }
}

/// No field is pinned: the timers are boxed, and each stream is `Unpin`.
impl<E: Env> Unpin for Guarded<E> {}

impl<E: Env> AsyncRead for Guarded<E> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        if !self.unread.is_empty() {
            let count = self.unread.len().min(out.remaining());
            out.put_slice(self.unread.drain(..count).as_slice());
        } else if Pin::new(&mut self.stream).poll_read(context, out)?.is_pending() {
            return self.poll_stall(context);
        }
        // Only the task of the connection changes it.
        self.progress.bytes.store(self.progress.bytes() + out.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<E: Env> AsyncWrite for Guarded<E> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.silence = None;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.silence = None;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper flushes in each poll of a connection, also if it has written nothing.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        if self.progress.needs_listener.load(Relaxed) {
            if self.unread.len() < READ_AHEAD_BYTES && self.has_client_closed(context)? {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
        } else if self.progress.is_streaming.load(Relaxed) {
            self.progress.connection.register(context.waker());
            if !self.progress.is_in_request() {
                self.check_listener(context)?;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
