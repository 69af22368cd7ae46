//! Bounds the read buffers of all connections of a port. hyper's buffer grows with a long head and after a read that
//! fills it, and stays until the connection ends.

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

/// Bytes of hyper's first buffer, which is also its smallest.
pub const BUFFER_MIN: usize = 8192;
/// Bytes of a read that does not make the buffer grow.
const SHORT_READ_BYTES: usize = BUFFER_MIN / 2;

/// The memory of a port for buffers that have grown. Cheap to clone.
#[derive(Clone)]
pub struct Buffers {
    /// Places of connections that read much at once. The others read long bodies in more steps.
    long_reads: Pool,
    /// Bytes of heads beyond [`BUFFER_MIN`].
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

/// A stream whose reads fail once there is no memory for the head that they carry.
pub(super) struct Metered<'a, S> {
    stream: &'a mut S,
    buffers: Buffers,
    progress: &'a Progress,
    long_reads: Option<Share>,
    head: Vec<Share>,
    /// The longest head that is paid for.
    head_bytes_max: usize,
    /// Whether a head was refused.
    pub is_full: bool,
    /// Whether the client of the last head should get a closed connection instead of that refusal.
    pub prefers_close: bool,
    /// Tells that by the first bytes of a head.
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

    /// hyper reads again only if the head is incomplete, so no byte of a body is counted here.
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
            // A copy of the bytes that come is cheaper than to fill the buffer with zeros before.
            let mut short = [MaybeUninit::uninit(); SHORT_READ_BYTES];
            let mut short = ReadBuf::uninit(&mut short[..out.remaining().min(SHORT_READ_BYTES)]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut short))?;
            let read = short.filled().len();
            out.put_slice(short.filled());
            if read == SHORT_READ_BYTES {
                self.long_reads = self.buffers.long_reads.take(1).ok();
            }
            if self.long_reads.is_some() {
                // A read that fills the buffer lets it grow. The next read meets an error or the end again.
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
