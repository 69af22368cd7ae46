//! Helpers for commands that wait on the cluster: progress reports, and detection of errors that retrying cannot fix.

use std::{io::ErrorKind, time::Duration};

use matrixkv_base::{text::printable, types::Instant};
use matrixkv_client::http::{Answer, host_of};
use matrixkv_env::{Platform, within};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{TOKEN_HINT, decode, format_error_response, send_request};

/// The delay before the first progress report, so that a quick command prints none.
const FIRST_PROGRESS_REPORT_DELAY: Duration = Duration::from_secs(2);
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for the TLS handshake and the first byte of a response.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The error of a failed request for cluster state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(super) struct FetchError {
    pub message: String,
    /// Whether the node rejected the token (401), or the user lacks permission (403).
    pub is_denied: bool,
}

impl FetchError {
    pub fn transient(message: String) -> FetchError {
        FetchError { message, is_denied: false }
    }
}

/// Sends `GET path`, and decodes the JSON response.
pub(super) async fn fetch_json<T: DeserializeOwned>(
    env: &Platform,
    nodes: &[String],
    path: &str,
) -> Result<T, FetchError> {
    match send_request(env, nodes, "GET", path, &[]).await {
        Ok(Answer { status: 200, body, .. }) => {
            decode(&body).map_err(|error| FetchError::transient(format!("{error:#}")))
        }
        Ok(Answer { status: 401, body, .. }) => {
            Err(FetchError { message: format!("{}; {TOKEN_HINT}", format_error_response(401, &body)), is_denied: true })
        }
        Ok(Answer { status, body, .. }) => {
            Err(FetchError { message: format_error_response(status, &body), is_denied: status == 403 })
        }
        Err(error) => Err(FetchError::transient(error.to_string())),
    }
}

/// Returns the TLS error if all `nodes` are running but fail the handshake. Without this check, a command that waits
/// for nodes would treat them as down and keep waiting.
pub(super) async fn tls_handshake_error(env: &Platform, nodes: &[String]) -> Option<String> {
    let mut refusal = None;
    for address in nodes.iter().map(|node| host_of(node)) {
        let exchange = async {
            let mut stream = env.connect(address).await?;
            // Exchange some data: only the first response bytes reveal that the node expects TLS, or rejects the
            // client's certificate.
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

/// Periodically prints to standard error what a command is still waiting for.
pub(super) struct ProgressReporter {
    started_at: Instant,
    next_report_at: Instant,
}

impl ProgressReporter {
    pub fn new(now: Instant) -> ProgressReporter {
        ProgressReporter { started_at: now, next_report_at: now + FIRST_PROGRESS_REPORT_DELAY }
    }

    pub fn report(&mut self, now: Instant, state: &str) {
        if now >= self.next_report_at {
            self.next_report_at = now + PROGRESS_REPORT_INTERVAL;
            eprintln!("matrixkv: waiting for {}s: {}", now.since(self.started_at).as_secs(), printable(state));
        }
    }
}
