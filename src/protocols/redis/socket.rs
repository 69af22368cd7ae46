//! Buffered I/O for a Redis connection. Many clients send a whole pipeline before they read any reply, and would
//! deadlock if the node stopped reading. So while a write is blocked, incoming bytes are buffered, up to the memory
//! budget for pipelines.

use std::{collections::VecDeque, io, pin::pin, time::Duration};

use bytes::BytesMut;
use futures_util::{
    FutureExt,
    future::{Either, select},
};
use matrixkv_env::{Signal, within};
use matrixkv_node::{budget::Reservation, gateway::Gateway, port::Connection};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::{
    batch::{CommandBatch, ReplyWithReservation, UNCHARGED_BUFFER_BYTES_MAX},
    output::ReplyBuffer,
};

/// The buffer size in bytes for one read from the socket.
const READ_BUFFER_BYTES: usize = 16 << 10;
/// How long a client that holds memory on the node may neither read nor send before it is disconnected.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// While a write to the socket is blocked, the node keeps reading the client's requests into extra buffers. This is the
/// delay before it tries again to reserve memory for such a buffer.
const MEMORY_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The idle time after which a client is assumed not to be in the middle of a pipeline.
const PIPELINE_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// The bytes received from the client while sending replies to it was blocked. They are kept in chunks, each with its
/// memory reservation.
type ReadAheadChunks = VecDeque<(BytesMut, Reservation)>;

pub(super) struct Socket {
    gateway: Gateway,
    connection: Connection,
    /// Raised when the port closes.
    closing: Signal,
    /// The received bytes that the parser reads next.
    pub input: BytesMut,
    read_ahead_chunks: ReadAheadChunks,
    output: ReplyBuffer,
    /// The memory reservations for the replies in `output`.
    reply_memory: Vec<Reservation>,
}

impl Socket {
    pub fn new(gateway: Gateway, connection: Connection) -> Self {
        Socket {
            gateway,
            closing: connection.port_closing_signal(),
            connection,
            input: BytesMut::new(),
            read_ahead_chunks: ReadAheadChunks::new(),
            output: ReplyBuffer::default(),
            reply_memory: Vec::new(),
        }
    }

    /// Returns whether any received bytes have not been parsed yet.
    pub fn has_input(&self) -> bool {
        !self.input.is_empty() || !self.read_ahead_chunks.is_empty()
    }

    /// Tells the port that the connection is waiting for input, so that the port can detect a client that stalls in the
    /// middle of a request. A request is incomplete if `has_missing_args` is set, or if a partial line is buffered.
    pub fn mark_waiting_for_request(&self, has_missing_args: bool) {
        self.connection.stream.progress().record_waiting_for_input(has_missing_args || self.has_input());
    }

    /// Records that the connection has received complete requests and is processing them, so that it no longer counts
    /// as waiting for the client's input.
    pub fn begin_request(&self) {
        self.connection.stream.progress().begin_request();
    }

    /// Reads more bytes into `input`. Returns `false` if the client has closed the connection, or the port is closing.
    pub async fn read(&mut self) -> io::Result<bool> {
        if let Some((bytes, _memory)) = self.read_ahead_chunks.pop_front() {
            self.input.extend_from_slice(&bytes);
            return Ok(true);
        }
        if self.input.is_empty() && self.input.capacity() > 2 * READ_BUFFER_BYTES {
            // The input buffer is empty, but has grown to hold an earlier long line. Replace it to free that memory.
            self.input = BytesMut::new();
        }
        self.input.reserve(READ_BUFFER_BYTES);
        match select(pin!(self.connection.stream.read_buf(&mut self.input)), pin!(self.closing.raised())).await {
            Either::Left((read, _)) => Ok(read? > 0),
            Either::Right(_) => Ok(false),
        }
    }

    /// Reads into `input` without waiting, and returns whether any bytes were available. A closed connection is left
    /// for the next [`Self::read`] to report.
    pub fn try_read(&mut self) -> bool {
        matches!(self.read().now_or_never(), Some(Ok(true)))
    }

    /// Reads from the socket into `input`, even if the Redis port is shutting down. Returns whether any bytes arrived
    /// within [`PIPELINE_IDLE_TIMEOUT`].
    pub async fn read_with_short_timeout(&mut self) -> bool {
        assert!(self.read_ahead_chunks.is_empty(), "read-ahead chunks must be consumed before reading from the socket");
        self.input.reserve(READ_BUFFER_BYTES);
        matches!(
            within(&self.gateway.env, PIPELINE_IDLE_TIMEOUT, self.connection.stream.read_buf(&mut self.input)).await,
            Some(Ok(1..))
        )
    }

    /// Returns whether the port is closing, because of a shutdown or an outage.
    pub fn is_closing(&self) -> bool {
        self.closing.is_raised()
    }

    /// Encodes a reply in the given RESP version, and appends it to the output buffer.
    pub fn push_reply(&mut self, ReplyWithReservation { reply, memory }: ReplyWithReservation, resp_version: u8) {
        reply.write(resp_version, &mut self.output);
        self.reply_memory.extend(Some(memory).filter(|memory| memory.reserved_units() > 0));
    }

    /// Prepares for the next commands of `batch`, and renews their deadline. Flushes the buffered replies first if they
    /// are large, to free their memory, or if the client has been waiting for long.
    pub async fn flush_if_due(&mut self, batch: &mut CommandBatch) -> io::Result<()> {
        if self.output.bytes() >= UNCHARGED_BUFFER_BYTES_MAX || self.output.bytes() > 0 && batch.is_flush_due() {
            self.flush().await?;
            batch.record_reply_flush();
        }
        batch.renew_deadline();
        Ok(())
    }

    /// Writes all buffered replies to the client, reading ahead while the write is blocked.
    pub async fn flush(&mut self) -> io::Result<()> {
        if !self.has_input() {
            // Check for input before sending the replies: any bytes received by now show that the client is pipelining.
            self.try_read();
        }
        let Socket { gateway, connection, read_ahead_chunks, output, .. } = self;
        let (mut from, mut to) = tokio::io::split(&mut connection.stream);
        let mut is_flushed = false;
        while !is_flushed {
            let write = async {
                match output.next_chunk() {
                    // Flush explicitly, or TLS would keep the end of a long reply buffered.
                    [] => is_flushed = to.flush().await.map(|()| true)?,
                    bytes => match to.write(bytes).await? {
                        0 => return Err(io::ErrorKind::WriteZero.into()),
                        written => output.advance(written),
                    },
                }
                Ok(())
            };
            let write = pin!(write);
            let read = pin!(read_ahead(gateway, &mut from, read_ahead_chunks));
            let step = select(write, read).map(|either| either.factor_first().0);
            within(&gateway.env, IDLE_TIMEOUT, step).await.ok_or(io::ErrorKind::TimedOut)??;
        }
        self.read_ahead_chunks.pop_back_if(|(bytes, _)| bytes.is_empty());
        (self.output, self.reply_memory) = (ReplyBuffer::default(), Vec::new());
        Ok(())
    }

    /// Closes the connection.
    pub fn close(self) -> impl Future<Output = ()> {
        self.connection.close()
    }
}

/// Reads some bytes into `chunks`, after reserving memory for them. Never completes once the client has closed its side
/// of the connection.
async fn read_ahead(
    gateway: &Gateway,
    from: &mut (impl AsyncRead + Unpin),
    chunks: &mut ReadAheadChunks,
) -> io::Result<()> {
    if chunks.back().is_none_or(|(bytes, _)| bytes.len() >= READ_BUFFER_BYTES) {
        let mut memory = Reservation::default();
        while gateway.resource_pools.queued_response_bytes.resize(&mut memory, READ_BUFFER_BYTES).is_err() {
            gateway.env.sleep(MEMORY_RETRY_DELAY).await;
        }
        chunks.push_back((BytesMut::with_capacity(READ_BUFFER_BYTES), memory));
    }
    let (bytes, _) = chunks.back_mut().expect("a chunk was pushed above");
    if from.read_buf(bytes).await? == 0 {
        std::future::pending::<()>().await;
    }
    Ok(())
}
