//! Bounds the total size of the read buffers of a port's connections. hyper grows its buffer for long request headers
//! and after any read that fills it, and does not shrink it until the connection closes.

use std::{
    io::{self, IoSlice},
    mem::MaybeUninit,
    pin::Pin,
    task::{Context, Poll, ready},
};

use matrixkv_base::config::Limits;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::guarded::RequestProgress;
use crate::budget::{PermitPool, Reservation};

/// Initial and minimum size of hyper's read buffer, in bytes.
pub const READ_BUFFER_BYTES_MIN: usize = 8192;
/// A read of at most this many bytes does not make hyper grow its buffer.
const SMALL_READ_BYTES_MAX: usize = READ_BUFFER_BYTES_MIN / 2;

/// The pools from which a port's connections reserve memory when their HTTP read buffers grow beyond the initial size.
/// Cheap to clone.
#[derive(Clone)]
pub struct ReadBufferPools {
    /// Limits how many connections may read from their sockets in large chunks. Each such connection holds one permit.
    /// A connection without a permit reads even a large request body in small chunks.
    large_read_permits: PermitPool,
    /// The memory pool, in bytes, for request headers that do not fit into a connection's first
    /// [`READ_BUFFER_BYTES_MIN`] bytes of buffer.
    header_bytes: PermitPool,
}

impl ReadBufferPools {
    pub fn new(limits: &Limits) -> ReadBufferPools {
        let bytes = limits.request_bodies_bytes_max() / 2;
        ReadBufferPools {
            large_read_permits: PermitPool::new("long read buffers", (bytes / (2 * limits.header_bytes_max)).max(1)),
            header_bytes: PermitPool::new("bytes of heads", bytes),
        }
    }
}

/// A stream that reserves memory for hyper's read buffer from the port's memory pools. Reads fail if no memory can be
/// reserved for the request headers.
pub(super) struct MemoryAccountedStream<'a, S> {
    stream: &'a mut S,
    buffers: ReadBufferPools,
    progress: &'a RequestProgress,
    large_read_reservation: Option<Reservation>,
    header_reservations: Vec<Reservation>,
    /// The number of bytes of request headers for which memory has been reserved so far.
    reserved_header_bytes: usize,
    /// Whether a request was rejected because there was no memory for its headers.
    pub is_out_of_memory: bool,
    /// Whether to close the connection instead of responding with 503, if there is no memory for the current request's
    /// headers.
    pub closes_on_out_of_memory: bool,
    /// Decides, from the first bytes of a request, whether to close the connection instead of responding with 503 if
    /// memory runs out. A browser's `EventSource` needs this, because it does not reconnect after a 503.
    should_close_on_out_of_memory: fn(&[u8]) -> bool,
}

impl<'a, S> MemoryAccountedStream<'a, S> {
    pub fn new(
        stream: &'a mut S,
        buffers: ReadBufferPools,
        progress: &'a RequestProgress,
        should_close_on_out_of_memory: fn(&[u8]) -> bool,
    ) -> Self {
        let header_reservations = Vec::new();
        MemoryAccountedStream {
            stream,
            buffers,
            progress,
            large_read_reservation: None,
            header_reservations,
            reserved_header_bytes: READ_BUFFER_BYTES_MIN,
            is_out_of_memory: false,
            closes_on_out_of_memory: false,
            should_close_on_out_of_memory,
        }
    }

    /// Reserves memory for the request header bytes received so far. This never charges for reads of the body: before
    /// hyper passes a request to its handler, it reads more bytes only while the headers are incomplete.
    fn reserve_header_memory(&mut self) -> io::Result<()> {
        let bytes = self.progress.received_bytes();
        if !self.progress.is_in_request() && bytes > self.reserved_header_bytes {
            let more = (bytes - self.reserved_header_bytes).next_multiple_of(SMALL_READ_BYTES_MAX);
            let reservation =
                self.buffers.header_bytes.try_reserve_capped(more).inspect_err(|_| self.is_out_of_memory = true);
            self.header_reservations.push(reservation.map_err(io::Error::other)?);
            self.reserved_header_bytes += more;
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MemoryAccountedStream<'_, S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.reserve_header_memory()?;
        let before = out.filled().len();
        let begins_head = self.progress.received_bytes() == 0;
        if self.large_read_reservation.is_some() {
            ready!(Pin::new(&mut self.stream).poll_read(context, out))?;
        } else {
            // Read into a small stack buffer: copying the received bytes is cheaper than zeroing hyper's buffer first.
            let mut short = [MaybeUninit::uninit(); SMALL_READ_BYTES_MAX];
            let mut short = ReadBuf::uninit(&mut short[..out.remaining().min(SMALL_READ_BYTES_MAX)]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut short))?;
            let read = short.filled().len();
            out.put_slice(short.filled());
            if read == SMALL_READ_BYTES_MAX {
                self.large_read_reservation = self.buffers.large_read_permits.try_reserve(1).ok();
            }
            if self.large_read_reservation.is_some() {
                // Read again to fill hyper's buffer, because hyper grows its buffer only after a read that fills it.
                // Ignoring the result is safe, since the next read sees the same error or EOF.
                let _ = Pin::new(&mut self.stream).poll_read(context, out);
            }
        }
        if begins_head {
            self.closes_on_out_of_memory = (self.should_close_on_out_of_memory)(&out.filled()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MemoryAccountedStream<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
