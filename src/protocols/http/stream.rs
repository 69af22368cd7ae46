//! Streams the events of a watch over an HTTP/1 connection, for as long as the client stays connected and keeps
//! reading.

use std::{
    io::{self, IoSlice},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::log;
use matrixkv_env::{ByteStream, Platform, within};
use matrixkv_node::{port::ConnectionTakeover, watch::Watcher};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// How long a write may make no progress before the connection is closed, if the node is short of memory for watchers.
/// Without memory pressure, only the underlying stream's own timeout applies.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a response extension that takes over the connection, and streams the events of `watcher` as the body.
pub(super) fn stream_watch_events(env: Platform, watcher: Watcher) -> ConnectionTakeover {
    let watcher = Box::new(watcher);
    ConnectionTakeover::new(move |stream, encoded_headers, is_chunked| {
        Box::pin(WatchResponseWriter { encoded_headers, is_chunked, watcher }.run(env, stream))
    })
}

/// A watch response that is written directly to the connection, bypassing hyper.
struct WatchResponseWriter {
    /// The encoded status line and headers.
    encoded_headers: Vec<u8>,
    is_chunked: bool,
    watcher: Box<Watcher>,
}

impl WatchResponseWriter {
    /// Writes the response until the watch ends or the client disconnects.
    async fn run(mut self, env: Platform, mut stream: Box<dyn ByteStream>) {
        if let Err(error) = self.write_all(&env, &mut stream).await {
            log::debug!(%error, "watch stream closed with an error");
            if error.kind() == io::ErrorKind::TimedOut {
                self.watcher.record_stall();
            }
        }
    }

    async fn write_all(&mut self, env: &Platform, stream: &mut Box<dyn ByteStream>) -> io::Result<()> {
        let encoded_headers = std::mem::take(&mut self.encoded_headers);
        self.write(env, stream, &mut [IoSlice::new(&encoded_headers)]).await?;
        drop(encoded_headers);
        loop {
            let pieces = tokio::select! {
                biased;
                pieces = self.watcher.next() => pieces,
                () = wait_for_close(stream) => return Ok(()),
            };
            // When the watch has ended, this writes an empty chunk, which terminates a chunked body.
            self.write_chunk(env, stream, pieces.as_deref().unwrap_or_default()).await?;
            if pieces.is_none() {
                return within(env, WRITE_STALL_TIMEOUT, stream.shutdown()).await.unwrap_or(Ok(()));
            }
        }
    }

    async fn write_chunk(&self, env: &Platform, stream: &mut Box<dyn ByteStream>, pieces: &[Bytes]) -> io::Result<()> {
        let length = format!("{:x}\r\n", pieces.iter().map(Bytes::len).sum::<usize>());
        let [before, after] = [&length, "\r\n"].map(|text| self.is_chunked.then_some(text.as_bytes()));
        let all = before.into_iter().chain(pieces.iter().map(|piece| &piece[..])).chain(after);
        let mut slices: Vec<_> = all.filter(|bytes| !bytes.is_empty()).map(IoSlice::new).collect();
        if !stream.is_write_vectored() {
            let whole = slices.iter().map(|slice| &slice[..]).collect::<Vec<_>>().concat();
            return self.write(env, stream, &mut [IoSlice::new(&whole)]).await;
        }
        self.write(env, stream, &mut slices).await
    }

    async fn write(
        &self,
        env: &Platform,
        stream: &mut Box<dyn ByteStream>,
        mut rest: &mut [IoSlice<'_>],
    ) -> io::Result<()> {
        IoSlice::advance_slices(&mut rest, 0);
        loop {
            match within(env, WRITE_STALL_TIMEOUT, write_some(stream, rest)).await.transpose()? {
                Some(None) => return Ok(()),
                Some(Some(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Some(Some(written)) => IoSlice::advance_slices(&mut rest, written),
                None if self.watcher.is_under_memory_pressure() => return Err(io::ErrorKind::TimedOut.into()),
                None => {}
            }
        }
    }
}

/// Writes part of `rest` and returns the number of bytes written. If `rest` is empty, flushes the stream, which TLS
/// requires, and returns `None`.
async fn write_some(stream: &mut (impl AsyncWrite + Unpin), rest: &[IoSlice<'_>]) -> io::Result<Option<usize>> {
    if rest.is_empty() { stream.flush().await.map(|()| None) } else { stream.write_vectored(rest).await.map(Some) }
}

/// Resolves when the client has closed its side of the connection. Any data that it sends is discarded.
async fn wait_for_close(stream: &mut (impl AsyncRead + Unpin)) {
    while stream.read(&mut [0; 64]).await.is_ok_and(|bytes| bytes > 0) {}
}
