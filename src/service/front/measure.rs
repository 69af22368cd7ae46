//! Measures each request for the metrics, for `ctl top` and for the list of slow requests.

use futures_util::FutureExt;
use xxhash_rust::xxh3::xxh3_64;

use super::{Front, subject::Subject};
use crate::{
    access::Caller,
    env::Env,
    error::{Cause, Error},
    router::Origin,
    types::Instant,
    wire::SlowRequest,
};

/// Records a request's metrics on drop, so that a request is also counted if its client disconnects early.
struct Timed<'a, E: Env> {
    front: &'a Front<E>,
    kind: &'static str,
    subject: Subject,
    began: Instant,
    outcome: &'static str,
    /// Whether the request hints at an outage: it has not finished, or failed with a transient error or an unknown
    /// outcome.
    may_show_outage: bool,
}

impl<E: Env> Timed<'_, E> {
    fn end<T>(mut self, result: &Result<T, Error>, bytes: fn(&T) -> usize) {
        self.subject.1 += result.as_ref().map_or(0, bytes);
        self.may_show_outage = result.as_ref().is_err_and(|error| error.is_transient() || error.is_unknown());
        self.outcome = match result {
            Ok(_) => "done",
            Err(error) if error.is_unknown() => "unknown",
            Err(error) if error.is_transient() => "refused",
            Err(error) if matches!(error.cause(), Cause::Unauthenticated | Cause::Denied) => "denied",
            Err(_) => "invalid",
        };
    }

    #[cold]
    fn keep_as_slow(&self, now: Instant) {
        let (front, took, key) = (self.front, now.since(self.began), &self.subject.0);
        front.metrics.usage.add_slow(SlowRequest {
            id: 0,
            began: front.env.unix_time().saturating_sub(took),
            took,
            kind: self.kind.into(),
            outcome: self.outcome.into(),
            user: front.user().into(),
            address: front.client_address().into(),
            key: key.clone(),
            tries: front.router.slow_tries(key, self.began),
        });
    }
}

impl<E: Env> Drop for Timed<'_, E> {
    fn drop(&mut self) {
        let (front, Subject(key, bytes)) = (self.front, &self.subject);
        let now = front.env.now();
        if self.may_show_outage {
            front.status.note_failure();
        }
        front.metrics.request(self.kind, self.outcome, now.since(self.began));
        front.metrics.usage.count(
            now,
            [front.user().as_bytes(), front.client_address().as_bytes(), key],
            *bytes as u64,
            || if key.is_empty() { None } else { front.router.routes().find(key).map(|route| route.shard.id) },
        );
        if now.since(self.began) >= front.limits.slow_request {
            self.keep_as_slow(now);
        }
    }
}

impl<E: Env> Front<E> {
    /// Runs `request`, and records its latency and outcome under the label `kind`.
    pub fn measured<T>(
        &self,
        kind: &'static str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        self.measured_on(kind, Subject::default(), |_| 0, request)
    }

    /// Runs and measures `request` like [`Self::measured`], and also records its key and size. `bytes` computes the
    /// size of the response.
    pub(super) fn measured_on<T>(
        &self,
        kind: &'static str,
        mut subject: Subject,
        bytes: fn(&T) -> usize,
        request: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        if self.is_secret(&subject.0) {
            subject.0.clear();
        }
        let timed =
            Timed { front: self, kind, subject, began: self.env.now(), outcome: "abandoned", may_show_outage: true };
        // Use combinators, because the future of an `async fn` would reserve space for `request` twice.
        let request = match self.router.demand_serving() {
            Ok(()) => request.left_future(),
            Err(error) => std::future::ready(Err(error)).right_future(),
        };
        request.inspect(move |result| timed.end(result, bytes))
    }

    /// Returns the caller's user name, or an empty string if the caller is not a user.
    pub(crate) fn user(&self) -> &str {
        if let Caller::User(user) = &self.caller { &user.name } else { "" }
    }

    /// Returns the identity by which costly requests are queued fairly: the user, or the client address if there is no
    /// user.
    pub(super) fn origin(&self) -> Origin {
        let name = if self.user().is_empty() { self.client_address() } else { self.user() };
        Origin(xxh3_64(name.as_bytes()))
    }

    /// Returns this node's recent slow requests, newest first.
    pub(crate) fn slow_requests(&self) -> Vec<SlowRequest> {
        self.metrics.usage.slow()
    }

    pub(crate) fn forget_slow_requests(&self) {
        self.audit(&"forget the slow requests");
        self.metrics.usage.forget_slow();
    }
}
