//! A connection as its protocol gets it, and the way in which it ends.

use std::{future::pending, io, time::Duration};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::guarded::Guarded;
use crate::{
    config::Limits,
    env::{Env, Signal, within},
};

/// While a port closes, a client that sends nothing for this long is not in the midst of a request.
const QUIET: Duration = Duration::from_millis(100);
/// While a port closes, this is the longest wait for a client to stop sending.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// An accepted connection.
pub(crate) struct Connection<E: Env> {
    pub stream: Guarded<E>,
    /// The host of its client.
    pub client: String,
    pub(super) env: E,
    pub(super) ends: Ends,
    /// `limits.request-deadline`.
    linger_max: Duration,
}

/// The signals that end a connection.
pub(super) struct Ends {
    pub closing: Signal,
    /// On a connection beyond the limits: a newer one needs its place.
    pub evicted: Option<Signal>,
}

impl Ends {
    pub async fn evicted(&self) {
        match &self.evicted {
            Some(evicted) => evicted.raised().await,
            None => pending().await,
        }
    }
}

impl<E: Env> Connection<E> {
    pub(super) fn new(
        env: E,
        stream: E::Stream,
        client: String,
        limits: &Limits,
        closing: Signal,
        evicted: Option<Signal>,
    ) -> Connection<E> {
        let (stream, ends) = (Guarded::new(env.clone(), stream, limits), Ends { closing, evicted });
        Connection { stream, client, env, ends, linger_max: limits.request_deadline }
    }

    /// Raised when the port closes, for a shutdown or an outage. The protocol then answers what it has begun, and ends.
    pub fn closing(&self) -> Signal {
        self.ends.closing.clone()
    }

    /// Ends the connection, and drops what its client still sends. The kernel resets a connection that is closed with
    /// unread bytes, and a client that sends all before it reads would then never see its last answers.
    pub async fn close(self) {
        let Connection { stream, env, ends, linger_max, .. } = self;
        let mut stream = stream.into_inner();
        let mut dropped = vec![0; 8 << 10];
        let until_closed = async {
            stream.shutdown().await?;
            while stream.read(&mut dropped).await? > 0 {}
            Ok::<_, io::Error>(())
        };
        tokio::select! {
            biased;
            _ = within(&env, linger_max, until_closed) => return,
            () = ends.evicted() => return,
            () = ends.closing.raised() => {}
        }
        let until_quiet = async { while let Some(Ok(1..)) = within(&env, QUIET, stream.read(&mut dropped)).await {} };
        within(&env, LINGER_MAX, until_quiet).await;
    }
}
