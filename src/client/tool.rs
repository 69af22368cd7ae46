//! The client for the bundled tools `ctl load`, `ctl restore` and `ctl bench`. It offers the failover, retries and
//! sessions of [`super::Client`] for arbitrary routes.
//!
//! An attempt that got no response may sit in a paused node, and arrive long after the tool has exited. Invariants:
//! - once a write has a response, none of its attempts can take effect later (test
//!   `no_write_of_a_load_or_a_bench_arrives_late`);
//! - a command, which has no session, is never resent after an attempt that may have taken effect (test
//!   `a_single_command_is_sent_once_and_reports_its_unknown_outcome`).

use std::{sync::Mutex, time::Duration};

use matrixkv_base::{
    buggify::buggify,
    mutex::lock,
    planted,
    types::{ClusterVersion, WriteAttemptHistory},
};
use matrixkv_env::Platform;
use serde::de::DeserializeOwned;

use super::{
    Client, Failure,
    api::export::RESTORING_HEADER,
    http::{Answer, RequestError, format_error_response},
    kv::failure_from_response,
    nodes::NodePool,
    response_error::ResponseError,
    retries::RetryPolicy,
};
pub use super::{request::Request, retries::RetryCounts};

/// Fixed delay between a benchmark's attempts. An exponential backoff would inflate the failover times that it
/// measures.
const BENCH_RETRY_DELAY: Duration = Duration::from_millis(2);

/// A cluster client for command-line tools, with failover and retries on any route. Any number of tasks may use it
/// concurrently.
pub struct ToolClient {
    nodes: NodePool,
    retries: RetryPolicy,
}

impl ToolClient {
    /// Creates a client that retries each request for up to `timeout`.
    pub fn new(env: &Platform, addresses: &[String], timeout: Duration) -> Self {
        let mut retries = RetryPolicy::new(timeout, env.rng());
        // Bypass the usual cap on the retry period. The cap keeps retries within the time for which a shard remembers
        // an `Idempotency-Key`, but writes in a client session are deduplicated without such a limit.
        retries.retry_period = timeout;
        // Use round-robin instead of route hints. A bulk load has sorted keys, so hints would send all its requests to
        // one leader at a time.
        ToolClient { nodes: Client::with_env(env.clone(), addresses).nodes.round_robin(), retries }
    }

    /// Creates a client for a restore. With an administrator's token, it also reaches the keys of a cluster that is
    /// closed to clients (`await-restore`).
    pub fn for_restore(env: &Platform, addresses: &[String], timeout: Duration) -> Self {
        let ToolClient { nodes, retries } = ToolClient::new(env, addresses, timeout);
        ToolClient { nodes: nodes.with_header(RESTORING_HEADER), retries }
    }

    /// Creates a client for benchmarks, which retries after a short fixed delay instead of backing off.
    pub fn for_bench(env: &Platform, addresses: &[String], timeout: Duration) -> Self {
        let mut tool = ToolClient::new(env, addresses, timeout);
        tool.retries.backoff_range = BENCH_RETRY_DELAY..=BENCH_RETRY_DELAY;
        tool
    }

    /// Returns the client's environment.
    pub fn env(&self) -> &Platform {
        &self.nodes.env
    }

    /// Checks that at least one node responds. Does not retry, because the addresses may simply be wrong.
    pub async fn check_reachable(&self) -> Result<(), RequestError> {
        self.nodes.send(Request::get("/health")).await.map(drop)
    }

    /// Sends a read-only request, and retries it until it succeeds or fails permanently.
    pub async fn send_read_with_retries(&self, request: Request<'_>) -> Result<Answer, Failure> {
        buggify!(Backups, "tool-read-late");
        let try_once = || async {
            fail_if_retryable(self.nodes.send(request).await).map_err(|failure| Failure::NotNow(failure.to_string()))
        };
        self.retries.run(self.env(), try_once).await
    }

    /// Returns the cluster version. Fails if it is too old for this build.
    pub async fn cluster_version(&self) -> Result<ClusterVersion, Failure> {
        self.retries.sessions.cluster_version(&self.nodes).await
    }

    /// Sends a best-effort request, without retries.
    pub async fn try_once(&self, request: Request<'_>) -> Result<Answer, RequestError> {
        self.nodes.send(request).await
    }

    /// Sends a `GET` with retries, and parses the JSON response. Any status other than 200 is an error.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ResponseError> {
        parse_json_response(&self.send_read_with_retries(Request::get(path)).await.map_err(ResponseError::new)?)
    }

    /// Sends a single-key write in a client session, which deduplicates retries, and retries it until it succeeds or
    /// fails permanently. The result describes the outcome of all attempts together, not just that of the last one.
    pub async fn write(&self, request: Request<'_>) -> Result<Answer, Failure> {
        buggify!(Backups, "tool-write-late");
        let attempts = Mutex::new(WriteAttemptHistory::default());
        let classify = |response| match fail_if_retryable(response) {
            // An earlier attempt of this write has an unknown outcome, and may still be applied. Only a result from the
            // shard itself (200 or 412) is final, because the shard records it in the client's session and then skips
            // any other attempt. Report any other status as a failure.
            Ok(refusal) if lock(&attempts).may_have_happened() && !matches!(refusal.status, 200 | 412) => {
                Err(failure_from_response(&refusal))
            }
            result => {
                lock(&attempts).record_attempt(matches!(result, Err(Failure::Unknown(_))));
                result
            }
        };
        planted!(RestoreWithoutSession, {
            return self.retries.run(self.env(), || async { classify(self.nodes.send(request).await) }).await;
        });
        self.retries.write(&self.nodes, request, classify).await
    }

    /// Sends a `POST` request that the server cannot deduplicate through a client session. To avoid executing it twice,
    /// it is retried only after attempts that certainly had no effect.
    pub async fn command(&self, path: &str, body: &[u8]) -> Result<Answer, Failure> {
        let request = Request { method: "POST", body, ..Request::get(path) };
        planted!(RestoreWithoutSession, return self.send_read_with_retries(request).await);
        let try_once = || async {
            match fail_if_retryable(self.nodes.send(request).await) {
                Err(refusal @ Failure::NotNow(_)) => Err(refusal),
                last => Ok(last),
            }
        };
        self.retries.run(self.env(), try_once).await?
    }

    /// Returns the retry counters, and resets them to zero.
    pub fn take_retry_counts(&self) -> RetryCounts {
        self.retries.take_retry_counts()
    }
}

/// Returns the response if it is final, or a [`Failure`] if a retry may do better.
fn fail_if_retryable(response: Result<Answer, RequestError>) -> Result<Answer, Failure> {
    match response {
        // 408 is retryable: a large value may have arrived too slowly only because of the other requests in flight.
        Ok(response @ Answer { status: 408 | 502..=504, .. }) => Err(failure_from_response(&response)),
        Ok(response) => Ok(response),
        Err(error @ RequestError::NotSent(_)) => Err(Failure::NotNow(error.to_string())),
        Err(error @ RequestError::Lost(_)) => Err(Failure::Unknown(error.to_string())),
    }
}

/// Parses the JSON body of a 200 response. For any other status, returns the node's error message.
pub fn parse_json_response<T: DeserializeOwned>(Answer { status, body, .. }: &Answer) -> Result<T, ResponseError> {
    if *status != 200 {
        return Err(ResponseError(format_error_response(*status, body)));
    }
    serde_json::from_slice(body).map_err(|error| ResponseError(format!("invalid response: {error}")))
}
