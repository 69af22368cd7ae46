//! Gathers what a connection writes in one poll into one system call. `h2` flushes its socket after each DATA frame of
//! more than a few hundred bytes, so the responses to concurrent reads would each cost a call and a packet.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Mutex, MutexGuard},
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// Bytes that are gathered at most.
const BUFFER_BYTES: usize = 32 << 10;

/// A byte stream of any world.
pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

/// A socket that only [`Self::drive`] flushes. A reference to it reads and writes.
pub(super) struct Corked(Mutex<BufWriter<Box<dyn Socket>>>);

impl Corked {
    pub fn new(socket: Box<dyn Socket>) -> Corked {
        Corked(Mutex::new(BufWriter::with_capacity(BUFFER_BYTES, socket)))
    }

    fn lock(&self) -> MutexGuard<'_, BufWriter<Box<dyn Socket>>> {
        self.0.lock().expect("no holder panics")
    }

    /// Runs `connection` until it ends or the socket fails, and flushes after each poll. A connection that ends well
    /// has shut the socket down, which writes the rest.
    pub async fn drive(&self, mut connection: Pin<&mut impl Future>) {
        poll_fn(|context| {
            let has_ended = connection.as_mut().poll(context).is_ready();
            // A flush that is pending wakes this task, as the connection's own writes do.
            let has_failed = matches!(Pin::new(&mut *self.lock()).poll_flush(context), Poll::Ready(Err(_)));
            if has_ended || has_failed { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl AsyncRead for &Corked {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.lock()).poll_read(context, out)
    }
}

impl AsyncWrite for &Corked {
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
