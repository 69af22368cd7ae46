//! The byte streams of the production environment: TCP, with optional [TLS](super::tls).

use std::{
    fmt,
    future::Future,
    io::{self, IoSlice},
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use matrixkv_base::log;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf, copy, sink},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{Accept, TlsStream};

use super::tls::{cause, optional::OptionalCertVerifier, subject};
use crate::ByteStream;

/// The timeout for the TLS handshake of an inbound connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a rejected client has to read the TLS alert and close the connection.
const ALERT_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection of the production environment: plain TCP or TLS.
#[derive(Debug)]
pub struct RealStream {
    transport: StreamState,
    /// Whether nothing has been read yet. The first bytes reveal whether only one of the two sides uses TLS.
    is_before_first_read: bool,
    /// `Some` on an outbound TLS stream until its first write. Reads are blocked until that write, see
    /// [`Self::poll_first_read`]. The inner option holds the waker of a blocked reader.
    reader_awaiting_first_write: Option<Option<Waker>>,
    /// Set only on a port whose TLS handshake succeeds even with an invalid client certificate. The certificate then
    /// identifies a user only if this verifier reports it as valid.
    verifier: Option<Arc<OptionalCertVerifier>>,
}

#[derive(Debug)]
enum StreamState {
    Plain(TcpStream),
    Handshaking(TlsHandshake),
    Encrypted(Box<TlsStream<TcpStream>>),
    /// The TLS handshake failed, and its error has already been returned.
    Failed,
}

/// A server-side TLS handshake in progress. It is driven by reads and writes on the stream rather than by `accept`, so
/// that a slow client does not delay the next one.
struct TlsHandshake {
    outcome: Pin<Box<dyn Future<Output = io::Result<TlsStream<TcpStream>>> + Send>>,
    /// The wakers of the reading and writing tasks. Both are kept because the socket wakes only the task that polled
    /// last.
    wakers: Vec<Waker>,
}

impl fmt::Debug for TlsHandshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handshake").finish_non_exhaustive()
    }
}

/// Completes the server handshake. On failure, waits for the client to close the connection after the alert, because a
/// browser does not show the reason if the server closes first.
async fn finish_handshake(accept: Accept<TcpStream>) -> io::Result<TlsStream<TcpStream>> {
    let from = accept.get_ref().map(peer_ip).unwrap_or_default();
    match accept.into_fallible().await {
        Ok(stream) => Ok(stream.into()),
        Err((error, mut tcp)) => {
            // Log only TLS errors. A client that just connects and disconnects is a health check.
            if let Some(cause) = cause::describe_tls_error(&error) {
                log::warn!(from, "the TLS handshake of a caller fails: {cause}");
            }
            let _ = timeout(ALERT_READ_TIMEOUT, copy(&mut tcp, &mut sink())).await;
            Err(error)
        }
    }
}

/// Detects a TLS peer from the first bytes read on a plaintext stream. A TLS server sends an alert record, which is an
/// error. A TLS client sends a handshake record, which is only logged, since the port's protocol will reject it.
fn detect_unexpected_tls_peer(tcp: &TcpStream, first: &[u8]) -> io::Result<()> {
    const TLS_ALERT_RECORD_TYPE: u8 = 21;
    const TLS_HANDSHAKE_RECORD_TYPE: u8 = 22;
    match first {
        [TLS_ALERT_RECORD_TYPE, 3, 1..=4, ..] => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the other side speaks TLS, and this side does not: `ctl` needs --ca or --secret, and a node needs \
             --secret or certificates",
        )),
        [TLS_HANDSHAKE_RECORD_TYPE, 3, 1..=4, ..] => {
            log::warn!(
                from = peer_ip(tcp),
                "a caller speaks TLS, and this node has no certificates in [security] and no --secret"
            );
            Ok(())
        }
        _ => Ok(()),
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl RealStream {
    fn new(transport: StreamState) -> Self {
        Self { transport, is_before_first_read: true, reader_awaiting_first_write: None, verifier: None }
    }

    pub(super) fn plain(tcp: TcpStream) -> Self {
        Self::new(StreamState::Plain(tcp))
    }

    pub(super) fn from_tls_accept((accept, verifier): (Accept<TcpStream>, Option<Arc<OptionalCertVerifier>>)) -> Self {
        let outcome = async move { timeout(HANDSHAKE_TIMEOUT, finish_handshake(accept)).await? };
        Self {
            verifier,
            ..Self::new(StreamState::Handshaking(TlsHandshake { outcome: Box::pin(outcome), wakers: Vec::new() }))
        }
    }

    pub(super) fn dialled(stream: TlsStream<TcpStream>) -> Self {
        Self { reader_awaiting_first_write: Some(None), ..Self::new(StreamState::Encrypted(Box::new(stream))) }
    }

    /// Returns the common name in the peer's certificate, if the certificate is valid.
    pub(super) fn peer_common_name(&self) -> Option<String> {
        let StreamState::Encrypted(stream) = &self.transport else { return None };
        let chain = stream.get_ref().1.peer_certificates()?;
        if self.verifier.as_ref().is_some_and(|verifier| !verifier.is_valid(chain)) {
            return None;
        }
        subject::common_name(chain.first()?)
    }

    /// Performs the first read, and explains a TLS mismatch or a rejected certificate. An outbound TLS stream does not
    /// read before its first write, because of hyper: if the server's rejection of our certificate arrived before the
    /// request was sent, hyper would discard it and report only a closed connection.
    fn poll_first_read(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(reader) = &mut self.reader_awaiting_first_write {
            *reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = ready!(ready!(self.poll_handshake(context))?.poll_read(context, buffer));
        self.is_before_first_read = false;
        Poll::Ready(match (read, &self.transport) {
            (Ok(()), StreamState::Plain(tcp)) => detect_unexpected_tls_peer(tcp, &buffer.filled()[before..]),
            (read, _) => read.map_err(|error| cause::certificate_rejection(&error).unwrap_or(error)),
        })
    }

    /// Returns the stream for writing once its handshake is complete. Reads on an outbound TLS stream are blocked until
    /// the first write, so this also wakes any blocked reader.
    fn poll_writable(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        self.reader_awaiting_first_write.take().flatten().into_iter().for_each(Waker::wake);
        self.poll_handshake(context)
    }

    /// Drives a pending handshake, and returns the underlying stream once it is complete.
    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        if let StreamState::Handshaking(TlsHandshake { outcome, wakers }) = &mut self.transport {
            if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
                wakers.push(context.waker().clone());
            }
            let outcome = ready!(outcome.as_mut().poll(context));
            mem::take(wakers).into_iter().for_each(Waker::wake);
            self.transport = StreamState::Failed;
            self.transport = StreamState::Encrypted(Box::new(outcome?));
        }
        Poll::Ready(match &mut self.transport {
            StreamState::Plain(tcp) => Ok(Pin::new(tcp)),
            StreamState::Encrypted(stream) => Ok(Pin::new(&mut **stream)),
            StreamState::Handshaking(_) | StreamState::Failed => Err(io::ErrorKind::NotConnected.into()),
        })
    }

    fn is_open(&self) -> bool {
        matches!(self.transport, StreamState::Plain(_) | StreamState::Encrypted(_))
    }
}

impl ByteStream for RealStream {
    fn certified_name(&self) -> Option<String> {
        self.peer_common_name()
    }
}

impl AsyncRead for RealStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_before_first_read {
            return self.poll_first_read(context, buffer);
        }
        ready!(self.poll_handshake(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for RealStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_writable(context))?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_writable(context))?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_open() {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_handshake(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_open() {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_handshake(context))?.poll_shutdown(context)
    }
}

/// Returns the IP address of the other side of `tcp`, for logging.
fn peer_ip(tcp: &TcpStream) -> String {
    tcp.peer_addr().map(|address| address.ip().to_canonical().to_string()).unwrap_or_default()
}
