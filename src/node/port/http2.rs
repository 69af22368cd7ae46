//! Serves HTTP/2 on a connection.

use std::{
    convert::Infallible,
    io,
    ops::RangeInclusive,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use axum_core::{body::Body, extract::Request};
use futures_util::{FutureExt, future::BoxFuture};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use matrixkv_base::config::Limits;
use matrixkv_env::Signal;
use pin_project_lite::pin_project;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    cork::{CorkedSocket, Socket},
    frames::FrameTracker,
    guarded::RequestProgress,
    handler::DynHandler,
};

/// The range from which the HTTP/2 flow-control window of one call is chosen, depending on the node's memory limit. The
/// window caps the bytes that a client can send before the node has reserved memory for them. A large request takes one
/// round trip per window.
const STREAM_WINDOW_BYTES: RangeInclusive<usize> = 64 << 10..=512 << 10;
/// Size of a connection's flow-control window, as a multiple of one call's window. The factor is large because `h2`
/// counts each unread frame as 256 bytes, and closes the connection if they exceed half of its window. A single call
/// can fill its own window with tiny frames, such as 7-byte lease keep-alives.
const CONNECTION_TO_STREAM_WINDOW_RATIO: usize = 128;
/// The number of unsent response bytes that may be buffered for one HTTP/2 stream, not counting the response message
/// that was queued last.
const SEND_BUFFER_BYTES: usize = 16 << 10;

/// A function that spawns a future as a task.
pub(super) type Spawn = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

/// Serves an HTTP/2 connection until it closes. Once `closing` is raised, finishes the calls in flight and shuts down.
pub(super) async fn serve(
    socket: Box<dyn Socket>,
    progress: Arc<RequestProgress>,
    handler: Arc<dyn DynHandler>,
    spawn: Spawn,
    limits: &Limits,
    closing: Signal,
) {
    let is_broken = Arc::<AtomicBool>::default();
    let socket = CorkedSocket::new(Box::new(FrameTrackingSocket {
        socket,
        progress,
        frames: FrameTracker::new(),
        is_broken: is_broken.clone(),
    }));
    let service = service_fn(|request: Request<Incoming>| {
        // Browsers use HTTP/2 on a TLS port, so responses need the headers that forbid embedding them in a web page.
        // Add those only for `GET`: a page cannot embed any other response, and gRPC never uses that method.
        let is_page = request.method() == http::Method::GET;
        handler.clone().handle(request.map(Body::new)).map(move |mut response| {
            if is_page {
                super::browsers::forbid_embedding(response.headers_mut());
            }
            Ok::<_, Infallible>(response)
        })
    });
    let window = (limits.request_bodies_bytes_max() / (2 * CONNECTION_TO_STREAM_WINDOW_RATIO))
        .clamp(*STREAM_WINDOW_BYTES.start(), *STREAM_WINDOW_BYTES.end());
    let calls_max = u32::try_from(limits.requests_in_flight_max).unwrap_or(u32::MAX);
    let mut builder = http2::Builder::new(CallExecutor { spawn_task: spawn, is_connection_broken: is_broken });
    builder
        .auto_date_header(false)
        .max_concurrent_streams(calls_max)
        // Allow as many reset streams as calls: a client cancels all its calls at once if their deadlines expire
        // together.
        .max_pending_accept_reset_streams(calls_max as usize)
        .max_header_list_size(limits.header_bytes_max as u32)
        .initial_connection_window_size((window * CONNECTION_TO_STREAM_WINDOW_RATIO) as u32)
        .initial_stream_window_size(window as u32)
        .max_send_buf_size(SEND_BUFFER_BYTES);
    let mut served = pin!(builder.serve_connection(TokioIo::new(&socket), service));
    tokio::select! {
        biased;
        () = socket.drive(served.as_mut()) => {}
        () = handler.close_requested() => {}
        () = closing.raised() => {
            served.as_mut().graceful_shutdown();
            socket.drive(served).await;
        }
    }
}

/// A hyper executor that runs each call of a connection in its own task.
#[derive(Clone)]
struct CallExecutor {
    spawn_task: Spawn,
    /// Set if a call was dropped before it completed, as happens when the node exits.
    is_connection_broken: Arc<AtomicBool>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        (self.spawn_task)(Box::pin(GuardedCall {
            guard: BreakConnectionOnDrop(Some(self.is_connection_broken.clone())),
            call,
        }));
    }
}

pin_project! {
    /// A call that breaks its connection if it is dropped unfinished. Otherwise `h2` would reset it with CANCEL, and
    /// etcd's Go client would retry it, even a write that was already applied. That client does not retry after a
    /// broken connection.
    struct GuardedCall<F> {
        // Must be declared before `call`. Fields are dropped in order, so this guard then breaks the connection before
        // `h2` can reset the unfinished call.
        guard: BreakConnectionOnDrop,
        #[pin]
        call: F,
    }
}

/// Marks the connection as broken when dropped. Disarmed with `None` once the call has completed.
struct BreakConnectionOnDrop(Option<Arc<AtomicBool>>);

impl Drop for BreakConnectionOnDrop {
    fn drop(&mut self) {
        if let Some(is_broken) = &self.0 {
            is_broken.store(true, SeqCst);
        }
    }
}

impl<F: Future<Output = ()>> Future for GuardedCall<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        this.call.poll(context).map(|()| this.guard.0 = None)
    }
}

/// A socket wrapper that tracks where HTTP/2 frames end, so that a client which stalls in the middle of a frame can be
/// timed out. It also fails all writes once the connection is marked broken.
struct FrameTrackingSocket {
    socket: Box<dyn Socket>,
    progress: Arc<RequestProgress>,
    frames: FrameTracker,
    is_broken: Arc<AtomicBool>,
}

impl AsyncRead for FrameTrackingSocket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, out))?;
        if self.frames.consume(&mut out.filled_mut()[before..]) {
            self.progress.end_request();
        }
        self.progress.record_waiting_for_input(self.frames.has_partial_frame());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for FrameTrackingSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_broken.load(SeqCst) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use axum_core::response::Response;
    use matrixkv_base::{config::Config, mutex::lock};
    use matrixkv_env::SignalSender;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::error::Error;

    struct NeverResponds;

    impl DynHandler for NeverResponds {
        fn handle(self: Arc<Self>, _: Request) -> BoxFuture<'static, Response> {
            pending().boxed()
        }

        fn reject_unless_health_probe(&self, _: &Request, _: Error) -> Option<Response> {
            None
        }

        fn close_requested(&self) -> BoxFuture<'_, ()> {
            pending().boxed()
        }
    }

    /// An exiting node drops its tasks in any order. This test drops the call before its connection.
    #[test]
    fn a_call_that_is_dropped_breaks_its_connection_and_is_not_reset() {
        const RST_STREAM_FRAME_TYPE: u8 = 3;
        // The preface, an empty SETTINGS frame, and the headers of `POST /` on stream 1.
        let request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x03\x01\x05\0\0\0\x01\x83\x86\x84";
        let (mut client, server) = duplex(4096);
        let limits = Config::default().limits;
        let closing = SignalSender::new();
        let calls = Arc::<std::sync::Mutex<Vec<_>>>::default();
        let spawned = calls.clone();
        let spawn = Arc::new(move |call| lock(&spawned).push(call));
        let handler = Arc::new(NeverResponds);
        let mut served = Box::pin(serve(Box::new(server), Arc::default(), handler, spawn, &limits, closing.signal()));
        client.write_all(request).now_or_never().unwrap().unwrap();
        assert!(served.as_mut().now_or_never().is_none());
        assert_eq!(std::mem::take(&mut *lock(&calls)).len(), 1);
        assert!(served.now_or_never().is_some(), "the connection goes on");

        let mut sent = Vec::new();
        client.read_to_end(&mut sent).now_or_never().unwrap().unwrap();
        let mut frames = &sent[..];
        while let [_, high, low, kind, ..] = *frames {
            assert_ne!(kind, RST_STREAM_FRAME_TYPE);
            frames = &frames[9 + usize::from(u16::from_be_bytes([high, low]))..];
        }
    }
}
