//! A client's byte stream whose reads time out if the client stalls in the middle of a request.
//!
//! By default, any received byte counts as part of a request and starts the timeout, which runs until the protocol
//! reports that the request is complete.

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
use matrixkv_base::config::Limits;
use matrixkv_env::{ByteStream, Platform};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// The timeout of an incomplete request restarts each time this many more bytes have arrived. A slow link can thus
/// deliver a large request, but a client that trickles single bytes cannot hold a connection.
const BYTES_TO_RESET_READ_TIMEOUT: usize = 16 << 10;
/// Maximum number of bytes that are read ahead while a response is streamed. Beyond that, the client is treated as if
/// it had half-closed the connection.
const READ_AHEAD_BYTES: usize = 4 << 10;

/// The progress of a connection's current request, shared between its stream and its protocol.
#[derive(Default)]
pub struct RequestProgress {
    /// Bytes received since the previous request ended.
    received_bytes: AtomicUsize,
    /// Whether the protocol is handling a request. The protocol reads any body under its own deadline, so the stall
    /// timeout is off.
    is_in_request: AtomicBool,
    /// Set when a request ends, and cleared when the connection resets its stall timer, so that each request gets a
    /// full timeout. That timer detects a client that stops sending in the middle of a request.
    has_ended: AtomicBool,
    /// Whether the latest response is a stream of unknown length.
    is_streaming: AtomicBool,
    /// Whether the current request must be cancelled if the client half-closes the connection.
    cancels_on_half_close: AtomicBool,
    /// Wakes the connection's task when another task has finished reading a request's body.
    connection_waker: AtomicWaker,
}

impl RequestProgress {
    /// Records that a request, or at least its headers, has arrived in full. Suspends the stall timeout.
    pub fn begin_request(&self) {
        self.is_in_request.store(true, Relaxed);
    }

    /// Records that the current request has ended, so that the next bytes belong to a new one.
    pub fn end_request(&self) {
        self.is_in_request.store(false, Relaxed);
        self.has_ended.store(true, Relaxed);
        self.received_bytes.store(0, Relaxed);
    }

    /// Ends a request whose body was read by another task after the response had begun, and wakes the connection's
    /// task.
    pub(super) fn end_streamed_request(&self) {
        self.end_request();
        self.connection_waker.wake();
    }

    /// Records that the protocol is waiting for input. `has_partial_request` is whether it has already buffered part of
    /// the next request, in which case the stall timeout applies.
    pub fn record_waiting_for_input(&self, has_partial_request: bool) {
        if self.is_in_request() || !has_partial_request {
            self.end_request();
        }
        self.received_bytes.store(self.received_bytes().max(has_partial_request.into()), Relaxed);
    }

    pub(super) fn set_streaming(&self, is_streaming: bool) {
        self.is_streaming.store(is_streaming, Relaxed);
    }

    pub(super) fn set_cancels_on_half_close(&self, cancels_on_half_close: bool) {
        self.cancels_on_half_close.store(cancels_on_half_close, Relaxed);
    }

    pub(super) fn is_in_request(&self) -> bool {
        self.is_in_request.load(Relaxed)
    }

    pub(super) fn received_bytes(&self) -> usize {
        self.received_bytes.load(Relaxed)
    }
}

/// A connection's stream, with timeouts for stalled requests and for clients that abandon a streamed response.
pub struct StallTimeoutStream {
    env: Platform,
    stream: Box<dyn ByteStream>,
    progress: Arc<RequestProgress>,
    /// How long a partial request may make no progress: `limits.header-timeout`.
    stall_timeout: Duration,
    /// The timer that fires if the client stops sending the current request. It is paired with the amount of the
    /// request that had arrived when the timer was started, in units of [`BYTES_TO_RESET_READ_TIMEOUT`].
    stall_timer: Option<(usize, BoxFuture<'static, ()>)>,
    /// How long a streamed response may be idle after the client has half-closed the connection:
    /// `limits.request-deadline`.
    half_close_timeout: Duration,
    /// Timer that aborts a streamed response after the client has half-closed the connection. Each write resets it.
    half_close_timer: Option<BoxFuture<'static, ()>>,
    /// Bytes that were read ahead and not yet returned to the protocol.
    read_ahead: Vec<u8>,
}

impl StallTimeoutStream {
    pub(super) fn new(env: Platform, stream: Box<dyn ByteStream>, limits: &Limits) -> StallTimeoutStream {
        let stall_timeout = limits.header_timeout;
        let half_close_timeout = limits.request_deadline;
        let progress = Arc::default();
        StallTimeoutStream {
            env,
            stream,
            progress,
            stall_timeout,
            stall_timer: None,
            half_close_timeout,
            half_close_timer: None,
            read_ahead: Vec::new(),
        }
    }

    pub fn progress(&self) -> &Arc<RequestProgress> {
        &self.progress
    }

    /// Returns the first `N` bytes of the connection without consuming them.
    pub(super) async fn peek<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut first = [0; N];
        self.stream.read_exact(&mut first).await?;
        self.read_ahead = first.into();
        Ok(first)
    }

    /// Returns the common name in the client's certificate. Available only after the first byte has been read.
    pub(super) fn peer_common_name(&self) -> Option<String> {
        self.stream.certified_name()
    }

    /// Returns the underlying stream without this wrapper's timeouts. The caller must then detect a stalled or
    /// disconnected client on its own.
    pub(super) fn into_inner(self) -> Box<dyn ByteStream> {
        self.stream
    }

    /// Returns a timeout error if a partial request has made no progress in time. Otherwise stays pending.
    fn poll_stall_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let bytes = self.progress.received_bytes();
        if bytes == 0 || self.progress.is_in_request() {
            self.stall_timer = None;
            return Poll::Pending;
        }
        let step = bytes / BYTES_TO_RESET_READ_TIMEOUT;
        let has_ended = self.progress.has_ended.swap(false, Relaxed);
        self.stall_timer.take_if(|(timer_step, _)| has_ended || *timer_step != step);
        let (_, timer) = self.stall_timer.get_or_insert_with(|| (step, self.env.sleep(self.stall_timeout).boxed()));
        ready!(timer.poll_unpin(context));
        self.stall_timer = None;
        Poll::Ready(Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "timed out waiting for the rest of a request (limits.header-timeout)",
        )))
    }

    /// Returns whether the client has closed its side. Reads ahead of the protocol to detect the EOF.
    fn has_client_closed(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        let mut bytes = [0; 512];
        let mut ahead = ReadBuf::new(&mut bytes);
        if Pin::new(&mut self.stream).poll_read(context, &mut ahead)?.is_pending() {
            return Ok(false);
        }
        if !ahead.filled().is_empty() {
            self.read_ahead.extend(ahead.filled());
            // The read above has moved bytes from the socket into `read_ahead`, so the socket no longer signals them.
            // Wake the task, because the protocol handler may be waiting for those bytes.
            context.waker().wake_by_ref();
        }
        Ok(ahead.filled().is_empty())
    }

    /// Fails if the client of a streamed response has half-closed the connection, and nothing has been written for a
    /// full request deadline. A client that has disconnected looks the same as one that is still waiting, and hyper
    /// does not read during the response.
    fn check_half_close_timeout(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.half_close_timer.is_none()
            && self.read_ahead.len() < READ_AHEAD_BYTES
            && !self.has_client_closed(context)?
        {
            return Ok(());
        }
        let timer = self.half_close_timer.get_or_insert_with(|| self.env.sleep(self.half_close_timeout).boxed());
        if timer.poll_unpin(context).is_pending() {
            return Ok(());
        }
        self.half_close_timer = None;
        Err(io::ErrorKind::BrokenPipe.into())
    }
}

/// No field is pinned: the timers are boxed, and each stream is `Unpin`.
impl Unpin for StallTimeoutStream {}

impl AsyncRead for StallTimeoutStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        if !self.read_ahead.is_empty() {
            let count = self.read_ahead.len().min(out.remaining());
            out.put_slice(self.read_ahead.drain(..count).as_slice());
        } else if Pin::new(&mut self.stream).poll_read(context, out)?.is_pending() {
            return self.poll_stall_timeout(context);
        }
        // A separate load and store is safe, because only the connection's task modifies the counter.
        self.progress.received_bytes.store(self.progress.received_bytes() + out.filled().len() - before, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for StallTimeoutStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.half_close_timer = None;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.half_close_timer = None;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Flushes, and checks whether the client has disconnected. The check is here because hyper flushes on every poll
    /// of a connection, even if it wrote nothing.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        if self.progress.cancels_on_half_close.load(Relaxed) {
            if self.read_ahead.len() < READ_AHEAD_BYTES && self.has_client_closed(context)? {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
        } else if self.progress.is_streaming.load(Relaxed) {
            self.progress.connection_waker.register(context.waker());
            if !self.progress.is_in_request() {
                self.check_half_close_timeout(context)?;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
