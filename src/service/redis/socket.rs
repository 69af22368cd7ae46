//! Buffered I/O for a Redis connection. Many clients send a whole pipeline before they read any reply, and would
//! deadlock if the node stopped reading. So while a write is blocked, incoming bytes are buffered, up to the memory
//! budget for pipelines.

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

/// The buffer size in bytes for one read from the socket.
const READ_BYTES: usize = 16 << 10;
/// How long a client that holds memory on the node may neither read nor send before it is disconnected.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The delay before retrying a failed memory reservation for reading ahead.
const PAUSE: Duration = Duration::from_millis(50);
/// The idle time after which a client is assumed not to be in the middle of a pipeline.
const QUIET: Duration = Duration::from_millis(100);
/// The bytes received while a write was blocked, in chunks with their memory reservations.
type Ahead = VecDeque<(BytesMut, Share)>;

pub(super) struct Socket<E: Env> {
    front: Front<E>,
    connection: Connection<E>,
    /// Raised when the port closes.
    closing: Signal,
    /// The received bytes that the parser reads next.
    pub input: BytesMut,
    ahead: Ahead,
    output: Output,
    /// The memory reservations for the replies in `output`.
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

    /// Returns whether any received bytes have not been parsed yet.
    pub fn has_input(&self) -> bool {
        !self.input.is_empty() || !self.ahead.is_empty()
    }

    /// Tells the port that the connection is waiting for input, for its stall detection. A request is partly received
    /// if some of its arguments `are_missing`, or if an incomplete line is buffered.
    pub fn await_request(&self, are_missing: bool) {
        self.connection.stream.progress().await_request(are_missing || self.has_input());
    }

    /// Tells the port that complete requests have arrived and are being processed.
    pub fn begin_request(&self) {
        self.connection.stream.progress().begin_request();
    }

    /// Reads more bytes into `input`. Returns `false` if the client has closed the connection, or the port is closing.
    pub async fn read(&mut self) -> io::Result<bool> {
        if let Some((bytes, _memory)) = self.ahead.pop_front() {
            self.input.extend_from_slice(&bytes);
            return Ok(true);
        }
        if self.input.is_empty() && self.input.capacity() > 2 * READ_BYTES {
            // Free the large buffer that a long line has left behind.
            self.input = BytesMut::new();
        }
        self.input.reserve(READ_BYTES);
        match select(pin!(self.connection.stream.read_buf(&mut self.input)), pin!(self.closing.raised())).await {
            Either::Left((read, _)) => Ok(read? > 0),
            Either::Right(_) => Ok(false),
        }
    }

    /// Reads into `input` without waiting, and returns whether any bytes were available. A closed connection is left
    /// for the next [`Self::read`] to report.
    pub fn read_now(&mut self) -> bool {
        matches!(self.read().now_or_never(), Some(Ok(true)))
    }

    /// Reads into `input` even if the port is closing, and returns whether any bytes arrived within [`QUIET`].
    pub async fn read_soon(&mut self) -> bool {
        assert!(self.ahead.is_empty(), "earlier bytes are taken first");
        self.input.reserve(READ_BYTES);
        matches!(within(&self.front.env, QUIET, self.connection.stream.read_buf(&mut self.input)).await, Some(Ok(1..)))
    }

    /// Returns whether the port is closing, because of a shutdown or an outage.
    pub fn is_closing(&self) -> bool {
        self.closing.is_raised()
    }

    /// Encodes a reply in the given RESP version, and appends it to the output buffer.
    pub fn put(&mut self, Held { reply, memory }: Held, protocol: u8) {
        reply.write(protocol, &mut self.output);
        self.held.extend(Some(memory).filter(|memory| memory.size() > 0));
    }

    /// Prepares for the next commands of `batch`, and renews their deadline. Flushes the buffered replies first if they
    /// are large, to free their memory, or if the client has been waiting for long.
    pub async fn go_on(&mut self, batch: &mut Batch<E>) -> io::Result<()> {
        if self.output.bytes() >= FREE_BYTES || self.output.bytes() > 0 && batch.is_flush_due() {
            self.flush().await?;
            batch.note_flush();
        }
        batch.go_on();
        Ok(())
    }

    /// Writes all buffered replies to the client, reading ahead while the write is blocked.
    pub async fn flush(&mut self) -> io::Result<()> {
        if !self.has_input() {
            // Check for input before sending the replies: any bytes received by now show that the client is pipelining.
            self.read_now();
        }
        let Socket { front, connection, ahead, output, .. } = self;
        let (mut from, mut to) = tokio::io::split(&mut connection.stream);
        let mut is_flushed = false;
        while !is_flushed {
            let write = async {
                match output.next() {
                    // Flush explicitly, or TLS would keep the end of a long reply buffered.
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

    /// Closes the connection.
    pub fn close(self) -> impl Future<Output = ()> {
        self.connection.close()
    }
}

/// Reads some bytes into `ahead`, after reserving memory for them. Never completes once the client has closed its side
/// of the connection.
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
