//! Bounds the total size of the read buffers of a port's connections. hyper grows its buffer for long request headers
//! and after any read that fills it, and does not shrink it until the connection closes.

use std::{
    io::{self, IoSlice},
    mem::MaybeUninit,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::guarded::Progress;
use crate::{
    budget::{Pool, Share},
    config::Limits,
};

/// Initial and minimum size of hyper's read buffer, in bytes.
pub const BUFFER_MIN: usize = 8192;
/// A read of at most this many bytes does not make hyper grow its buffer.
const SHORT_READ_BYTES: usize = BUFFER_MIN / 2;

/// A port's memory pools for read buffers that have grown beyond their initial size. Cheap to clone.
#[derive(Clone)]
pub struct Buffers {
    /// One permit for each connection that may read in large chunks. Other connections read large bodies in small
    /// chunks.
    long_reads: Pool,
    /// Bytes of request headers beyond [`BUFFER_MIN`].
    heads: Pool,
}

impl Buffers {
    pub fn new(limits: &Limits) -> Buffers {
        let bytes = limits.bodies_bytes_max() / 2;
        Buffers {
            long_reads: Pool::new("long read buffers", (bytes / (2 * limits.header_bytes_max)).max(1)),
            heads: Pool::new("bytes of heads", bytes),
        }
    }
}

/// A stream that charges hyper's read buffer to the port's pools. Reads fail if there is no memory for the request
/// headers.
pub(super) struct Metered<'a, S> {
    stream: &'a mut S,
    buffers: Buffers,
    progress: &'a Progress,
    long_reads: Option<Share>,
    head: Vec<Share>,
    /// The largest header size in bytes for which memory is reserved.
    head_bytes_max: usize,
    /// Whether a request was rejected because there was no memory for its headers.
    pub is_full: bool,
    /// Whether the client of the latest request should see a closed connection instead of a 503 if memory runs out.
    pub prefers_close: bool,
    /// Computes `prefers_close` from the first bytes of a request.
    judge_head: fn(&[u8]) -> bool,
}

impl<'a, S> Metered<'a, S> {
    pub fn new(stream: &'a mut S, buffers: Buffers, progress: &'a Progress, judge_head: fn(&[u8]) -> bool) -> Self {
        let head = Vec::new();
        Metered {
            stream,
            buffers,
            progress,
            long_reads: None,
            head,
            head_bytes_max: BUFFER_MIN,
            is_full: false,
            prefers_close: false,
            judge_head,
        }
    }

    /// Reserves memory for the header bytes received so far. Body bytes are never charged, because before a request
    /// begins hyper reads again only if its headers are incomplete.
    fn count_head(&mut self) -> io::Result<()> {
        let bytes = self.progress.bytes();
        if !self.progress.is_in_request() && bytes > self.head_bytes_max {
            let more = (bytes - self.head_bytes_max).next_multiple_of(SHORT_READ_BYTES);
            let taken = self.buffers.heads.take_or_all(more).inspect_err(|_| self.is_full = true);
            self.head.push(taken.map_err(io::Error::other)?);
            self.head_bytes_max += more;
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<'_, S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.count_head()?;
        let (before, begins_head) = (out.filled().len(), self.progress.bytes() == 0);
        if self.long_reads.is_some() {
            ready!(Pin::new(&mut self.stream).poll_read(context, out))?;
        } else {
            // Read into a small stack buffer: copying the received bytes is cheaper than zeroing hyper's buffer first.
            let mut short = [MaybeUninit::uninit(); SHORT_READ_BYTES];
            let mut short = ReadBuf::uninit(&mut short[..out.remaining().min(SHORT_READ_BYTES)]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut short))?;
            let read = short.filled().len();
            out.put_slice(short.filled());
            if read == SHORT_READ_BYTES {
                self.long_reads = self.buffers.long_reads.take(1).ok();
            }
            if self.long_reads.is_some() {
                // Fill hyper's buffer, so that it grows. Ignoring the result is safe, since the next read sees the same
                // error or EOF.
                let _ = Pin::new(&mut self.stream).poll_read(context, out);
            }
        }
        if begins_head {
            self.prefers_close = (self.judge_head)(&out.filled()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<'_, S> {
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
