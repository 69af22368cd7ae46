//! Measures each request for the metrics, for `ctl top` and for the list of slow requests.

use futures_util::FutureExt;
use matrixkv_base::{types::Instant, wire::SlowRequest};
use xxhash_rust::xxh3::xxh3_64;

use super::{Gateway, key_and_size::RequestKeyAndSize};
use crate::{
    access::Caller,
    error::{Cause, Error},
    router::RequestOrigin,
};

/// Records a request's metrics on drop, so that a request is also counted if its client disconnects early.
struct RequestTimer<'a> {
    gateway: &'a Gateway,
    request_kind: &'static str,
    key_and_size: RequestKeyAndSize,
    started_at: Instant,
    outcome: &'static str,
    /// Whether the request hints at an outage: it has not finished, or failed with a transient error or an unknown
    /// outcome.
    may_indicate_outage: bool,
}

impl RequestTimer<'_> {
    fn finish<T>(mut self, result: &Result<T, Error>, bytes: fn(&T) -> usize) {
        self.key_and_size.1 += result.as_ref().map_or(0, bytes);
        self.may_indicate_outage =
            result.as_ref().is_err_and(|error| error.is_transient() || error.is_outcome_unknown());
        self.outcome = match result {
            Ok(_) => "done",
            Err(error) if error.is_outcome_unknown() => "unknown",
            Err(error) if error.is_transient() => "refused",
            Err(error) if matches!(error.cause(), Cause::Unauthenticated | Cause::Denied) => "denied",
            Err(_) => "invalid",
        };
    }

    #[cold]
    fn record_slow_request(&self, now: Instant) {
        let gateway = self.gateway;
        let took = now.since(self.started_at);
        let key = &self.key_and_size.0;
        gateway.metrics.client_usage.record_slow_request(SlowRequest {
            id: 0,
            started_at: gateway.env.unix_time().saturating_sub(took),
            took,
            kind: self.request_kind.into(),
            outcome: self.outcome.into(),
            user: gateway.user().into(),
            address: gateway.client_address().into(),
            key: key.clone(),
            attempt_breakdown: gateway.router.attempts_of_last_slow_request(key, self.started_at),
        });
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        let (gateway, RequestKeyAndSize(key, bytes)) = (self.gateway, &self.key_and_size);
        let now = gateway.env.now();
        if self.may_indicate_outage {
            gateway.status.record_request_failure();
        }
        gateway.metrics.record_request(self.request_kind, self.outcome, now.since(self.started_at));
        gateway.metrics.client_usage.record_request(
            now,
            [gateway.user().as_bytes(), gateway.client_address().as_bytes(), key],
            *bytes as u64,
            || if key.is_empty() { None } else { gateway.router.routes().find(key).map(|route| route.shard.id) },
        );
        if now.since(self.started_at) >= gateway.limits.slow_request {
            self.record_slow_request(now);
        }
    }
}

impl Gateway {
    /// Runs `request`, and records its latency and outcome under the label `kind`.
    pub fn run_with_metrics<T>(
        &self,
        kind: &'static str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        self.run_with_key_metrics(kind, RequestKeyAndSize::default(), |_| 0, request)
    }

    /// Runs and measures `request` like [`Self::run_with_metrics`], and also records its key and size. `bytes` computes
    /// the size of the response.
    pub(super) fn run_with_key_metrics<T>(
        &self,
        kind: &'static str,
        mut key_and_size: RequestKeyAndSize,
        bytes: fn(&T) -> usize,
        request: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        if self.is_hidden_from_stats(&key_and_size.0) {
            key_and_size.0.clear();
        }
        let timer = RequestTimer {
            gateway: self,
            request_kind: kind,
            key_and_size,
            started_at: self.env.now(),
            outcome: "abandoned",
            may_indicate_outage: true,
        };
        // Use combinators, because the future of an `async fn` would reserve space for `request` twice.
        let request = match self.router.require_serving() {
            Ok(()) => request.left_future(),
            Err(error) => std::future::ready(Err(error)).right_future(),
        };
        request.inspect(move |result| timer.finish(result, bytes))
    }

    /// Returns the caller's user name, or an empty string if the caller is not a user.
    pub fn user(&self) -> &str {
        if let Caller::User(user) = &self.caller { &user.name } else { "" }
    }

    /// Returns the identity by which costly requests are queued fairly: the user, or the client address if there is no
    /// user.
    pub(super) fn fair_queueing_origin(&self) -> RequestOrigin {
        let name = if self.user().is_empty() { self.client_address() } else { self.user() };
        RequestOrigin(xxh3_64(name.as_bytes()))
    }

    /// Returns this node's recent slow requests, newest first.
    pub fn slow_requests(&self) -> Vec<SlowRequest> {
        self.metrics.client_usage.slow_requests()
    }

    /// Empties this node's list of slow requests.
    pub fn clear_slow_requests(&self) {
        self.audit(&"forget the slow requests");
        self.metrics.client_usage.clear_slow_requests();
    }
}
