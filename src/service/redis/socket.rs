//! The bytes of a connection. Many clients send a whole pipeline before they read, and would never read if the node
//! did not take it. So while a write waits, the bytes that arrive are kept, as far as the memory for pipelines goes.

use std::{collections::VecDeque, io, pin::pin, time::Duration};

use bytes::BytesMut;
use futures_util::{
    FutureExt,
    future::{Either, select},
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::{
    batch::{Batch, FREE_BYTES, Held},
    output::Output,
};
use crate::{
    budget::Share,
    env::{Env, Signal, within},
    front::Front,
    port::Connection,
};

/// Bytes that one read takes.
const READ_BYTES: usize = 16 << 10;
/// A client that holds memory of the node, and neither reads nor sends for so long, is gone.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The pause after which memory for a pipeline is asked for again.
const PAUSE: Duration = Duration::from_millis(50);
/// A client that sends nothing for this long is not in the middle of a pipeline.
const QUIET: Duration = Duration::from_millis(100);
/// Bytes that arrived while a write waited, with their memory.
type Ahead = VecDeque<(BytesMut, Share)>;

pub(super) struct Socket<E: Env> {
    front: Front<E>,
    connection: Connection<E>,
    /// Raised when the port closes.
    closing: Signal,
    /// The next bytes of requests.
    pub input: BytesMut,
    ahead: Ahead,
    output: Output,
    /// The memory of the replies in `output`.
    held: Vec<Share>,
}

impl<E: Env> Socket<E> {
    pub fn new(front: Front<E>, connection: Connection<E>) -> Self {
        Socket {
            front,
            closing: connection.closing(),
            connection,
            input: BytesMut::new(),
            ahead: Ahead::new(),
            output: Output::default(),
            held: Vec::new(),
        }
    }

    /// Whether bytes have arrived that are not parsed.
    pub fn has_input(&self) -> bool {
        !self.input.is_empty() || !self.ahead.is_empty()
    }

    /// The connection has nothing to answer. It may have a request whose arguments `are_missing`, or a part of a line.
    pub fn await_request(&self, are_missing: bool) {
        self.connection.stream.progress().await_request(are_missing || self.has_input());
    }

    /// Whole requests have arrived, and are answered now.
    pub fn begin_request(&self) {
        self.connection.stream.progress().begin_request();
    }

    /// Adds bytes to `input`. False if the client has closed the connection, or the port closes.
    pub async fn read(&mut self) -> io::Result<bool> {
        if let Some((bytes, _memory)) = self.ahead.pop_front() {
            self.input.extend_from_slice(&bytes);
            return Ok(true);
        }
        if self.input.is_empty() && self.input.capacity() > 2 * READ_BYTES {
            // A long line must not stay in memory.
            self.input = BytesMut::new();
        }
        self.input.reserve(READ_BYTES);
        match select(pin!(self.connection.stream.read_buf(&mut self.input)), pin!(self.closing.raised())).await {
            Either::Left((read, _)) => Ok(read? > 0),
            Either::Right(_) => Ok(false),
        }
    }

    /// As [`Self::read`], if bytes have arrived. The next read finds the end of the connection again.
    pub fn read_now(&mut self) -> bool {
        matches!(self.read().now_or_never(), Some(Ok(true)))
    }

    /// Adds bytes to `input` if they arrive within [`QUIET`], also while the port closes.
    pub async fn read_soon(&mut self) -> bool {
        assert!(self.ahead.is_empty(), "earlier bytes are taken first");
        self.input.reserve(READ_BYTES);
        matches!(within(&self.front.env, QUIET, self.connection.stream.read_buf(&mut self.input)).await, Some(Ok(1..)))
    }

    /// Whether the port closes, for a shutdown or an outage.
    pub fn is_closing(&self) -> bool {
        self.closing.is_raised()
    }

    /// Adds a reply in this version of the protocol.
    pub fn put(&mut self, Held { reply, memory }: Held, protocol: u8) {
        reply.write(protocol, &mut self.output);
        self.held.extend(Some(memory).filter(|memory| memory.size() > 0));
    }

    /// Before further commands of `batch` run: long replies are written, which frees their memory, and so are those
    /// for which the client has waited long.
    pub async fn go_on(&mut self, batch: &mut Batch<E>) -> io::Result<()> {
        if self.output.bytes() >= FREE_BYTES || self.output.bytes() > 0 && batch.is_flush_due() {
            self.flush().await?;
            batch.note_flush();
        }
        batch.go_on();
        Ok(())
    }

    /// Writes all replies.
    pub async fn flush(&mut self) -> io::Result<()> {
        if !self.has_input() {
            // Bytes that arrive before the replies leave show a client that does not wait for them.
            self.read_now();
        }
        let Socket { front, connection, ahead, output, .. } = self;
        let (mut from, mut to) = tokio::io::split(&mut connection.stream);
        let mut is_flushed = false;
        while !is_flushed {
            let write = async {
                match output.next() {
                    // TLS keeps the end of a long answer back otherwise.
                    [] => is_flushed = to.flush().await.map(|()| true)?,
                    bytes => match to.write(bytes).await? {
                        0 => return Err(io::ErrorKind::WriteZero.into()),
                        written => output.advance(written),
                    },
                }
                Ok(())
            };
            let (write, read) = (pin!(write), pin!(read_ahead(front, &mut from, ahead)));
            let step = select(write, read).map(|either| either.factor_first().0);
            within(&front.env, SILENCE_MAX, step).await.ok_or(io::ErrorKind::TimedOut)??;
        }
        self.ahead.pop_back_if(|(bytes, _)| bytes.is_empty());
        (self.output, self.held) = (Output::default(), Vec::new());
        Ok(())
    }

    /// Ends the connection.
    pub fn close(self) -> impl Future<Output = ()> {
        self.connection.close()
    }
}

/// Reads some bytes into `ahead`. It never returns after the client has sent its last ones.
async fn read_ahead<E: Env>(
    front: &Front<E>,
    from: &mut (impl AsyncRead + Unpin),
    ahead: &mut Ahead,
) -> io::Result<()> {
    if ahead.back().is_none_or(|(bytes, _)| bytes.len() >= READ_BYTES) {
        let mut memory = Share::default();
        while front.budget.pipelines.resize(&mut memory, READ_BYTES).is_err() {
            front.env.sleep(PAUSE).await;
        }
        ahead.push_back((BytesMut::with_capacity(READ_BYTES), memory));
    }
    let (bytes, _) = ahead.back_mut().expect("there is one by now");
    if from.read_buf(bytes).await? == 0 {
        std::future::pending::<()>().await;
    }
    Ok(())
}
