//! Coalesces everything that a connection writes during one poll into one system call. `h2` flushes its socket after
//! each DATA frame of more than a few hundred bytes, so the responses to concurrent reads would each cost a system call
//! and a packet.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Mutex, MutexGuard},
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Maximum number of bytes that are buffered before they are written to the socket.
const BUFFER_BYTES: usize = 32 << 10;

/// A byte stream, either real or simulated.
pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

/// A buffered socket that ignores flush requests, so that small writes are combined. Only [`Self::drive`] actually
/// flushes it. It can be read and written through a shared reference.
pub(super) struct CorkedSocket(Mutex<BufWriter<Box<dyn Socket>>>);

impl CorkedSocket {
    pub fn new(socket: Box<dyn Socket>) -> CorkedSocket {
        CorkedSocket(Mutex::new(BufWriter::with_capacity(BUFFER_BYTES, socket)))
    }

    fn lock(&self) -> MutexGuard<'_, BufWriter<Box<dyn Socket>>> {
        self.0.lock().expect("lock poisoned")
    }

    /// Polls `connection` until it finishes or the socket fails, and flushes after each poll. No final flush is needed:
    /// a connection that finishes cleanly has shut down the socket, which writes the remaining bytes.
    pub async fn drive(&self, mut connection: Pin<&mut impl Future>) {
        poll_fn(|context| {
            let has_ended = connection.as_mut().poll(context).is_ready();
            // A flush that returns `Pending` needs no special handling: the socket wakes this task when it is writable
            // again, as it does for the connection's own writes.
            let has_failed = matches!(Pin::new(&mut *self.lock()).poll_flush(context), Poll::Ready(Err(_)));
            if has_ended || has_failed { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl AsyncRead for &CorkedSocket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lock()).poll_read(context, out)
    }
}

impl AsyncWrite for &CorkedSocket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.lock()).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lock()).poll_shutdown(context)
    }
}
