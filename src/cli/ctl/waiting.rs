//! The parts of commands that wait: they report their progress, and give up at a refusal that cannot change.

use std::{io::ErrorKind, time::Duration};

use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{TOKEN_HINT, ask, decode, reason};
use crate::{
    client::http::{Answer, host_of},
    env::{Env, within},
    text::printable,
    types::Instant,
};

/// A command that ends sooner reports no progress.
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(2);
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// The time for a handshake and the first byte of an answer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a look at the cluster has failed.
pub(super) struct Unseen {
    pub why: String,
    /// Whether the node does not accept the token, or its user lacks the right.
    pub is_denied: bool,
}

impl Unseen {
    pub fn for_now(why: String) -> Unseen {
        Unseen { why, is_denied: false }
    }
}

/// The JSON of `GET path`.
pub(super) async fn look<E: Env, T: DeserializeOwned>(env: &E, nodes: &[String], path: &str) -> Result<T, Unseen> {
    match ask(env, nodes, "GET", path, &[]).await {
        Ok(Answer { status: 200, body, .. }) => decode(&body).map_err(Unseen::for_now),
        Ok(Answer { status: 401, body, .. }) => {
            Err(Unseen { why: format!("{}; {TOKEN_HINT}", reason(401, &body)), is_denied: true })
        }
        Ok(Answer { status, body, .. }) => Err(Unseen { why: reason(status, &body), is_denied: status == 403 }),
        Err(error) => Err(Unseen::for_now(error.to_string())),
    }
}

/// The reason why the handshake of TLS fails, if each of `nodes` runs and has such a reason. A command that waits for
/// nodes would take them for nodes that are down.
pub(super) async fn refused_handshake<E: Env>(env: &E, nodes: &[String]) -> Option<String> {
    let mut refusal = None;
    for address in nodes.iter().map(|node| host_of(node)) {
        let exchange = async {
            let mut stream = env.connect(address).await?;
            // A client learns only from the first bytes that the node speaks TLS, or refuses its certificate.
            stream.write_all(format!("GET /health HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes()).await?;
            stream.flush().await?;
            stream.read(&mut [0; 8]).await
        };
        let error = within(env, HANDSHAKE_TIMEOUT, exchange).await?.err()?;
        if !matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::PermissionDenied) {
            return None;
        }
        refusal = Some(error.to_string());
    }
    refusal
}

/// Says on standard error for what a command still waits.
pub(super) struct Progress {
    began: Instant,
    due: Instant,
}

impl Progress {
    pub fn new(now: Instant) -> Progress {
        Progress { began: now, due: now + FIRST_REPORT_AFTER }
    }

    pub fn report(&mut self, now: Instant, state: &str) {
        if now >= self.due {
            self.due = now + REPORT_EVERY;
            eprintln!("matrixkv: waiting for {}s: {}", now.since(self.began).as_secs(), printable(state));
        }
    }
}
