//! Defines the connection that a port passes to a protocol after accepting it, and closes such a connection gracefully.

use std::{future::pending, io, time::Duration};

use matrixkv_base::config::Limits;
use matrixkv_env::{ByteStream, Platform, Signal, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::guarded::StallTimeoutStream;

/// While a port is closing, a client that sends nothing for this long is assumed not to be in the middle of a request.
const CLOSING_PORT_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// While a port is closing, the maximum time to wait for a client to stop sending.
const CLOSING_PORT_WAIT_MAX: Duration = Duration::from_secs(1);

/// An accepted connection.
pub struct Connection {
    /// The socket, with the port's timeouts applied to it.
    pub stream: StallTimeoutStream,
    /// The client's host address.
    pub client_host: String,
    pub(super) env: Platform,
    pub(super) signals: CloseSignals,
    /// Maximum time to wait for the client to close its side: `limits.request-deadline`.
    client_close_timeout: Duration,
}

/// The signals that tell a connection to close.
pub(super) struct CloseSignals {
    pub closing: Signal,
    /// Raised when this connection must close to make room for a newer one. Set only on a connection that was accepted
    /// beyond the port's connection limits, to serve health probes.
    pub evicted: Option<Signal>,
}

impl CloseSignals {
    pub async fn evicted(&self) {
        match &self.evicted {
            Some(evicted) => evicted.raised().await,
            None => pending().await,
        }
    }
}

impl Connection {
    pub(super) fn new(
        env: Platform,
        stream: Box<dyn ByteStream>,
        client_host: String,
        limits: &Limits,
        closing: Signal,
        evicted: Option<Signal>,
    ) -> Connection {
        let stream = StallTimeoutStream::new(env.clone(), stream, limits);
        let signals = CloseSignals { closing, evicted };
        Connection { stream, client_host, env, signals, client_close_timeout: limits.request_deadline }
    }

    /// Returns the signal that is raised when the port closes for a shutdown or an outage. The protocol should then
    /// finish the requests in flight and return.
    pub fn port_closing_signal(&self) -> Signal {
        self.signals.closing.clone()
    }

    /// Closes the connection, and discards whatever the client still sends. The kernel resets a connection that is
    /// closed with unread bytes, so a client that sends everything before it reads would never see its last responses.
    pub async fn close(self) {
        let Connection { stream, env, signals, client_close_timeout, .. } = self;
        let mut stream = stream.into_inner();
        let mut dropped = vec![0; 8 << 10];
        let until_closed = async {
            stream.shutdown().await?;
            while stream.read(&mut dropped).await? > 0 {}
            Ok::<_, io::Error>(())
        };
        tokio::select! {
            biased;
            _ = within(&env, client_close_timeout, until_closed) => return,
            () = signals.evicted() => return,
            () = signals.closing.raised() => {}
        }
        let until_quiet = async {
            while let Some(Ok(1..)) = within(&env, CLOSING_PORT_IDLE_TIMEOUT, stream.read(&mut dropped)).await {}
        };
        within(&env, CLOSING_PORT_WAIT_MAX, until_quiet).await;
    }
}
