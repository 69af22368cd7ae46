//! Retries requests for clients that have retries enabled. All attempts of a write carry the same session and sequence
//! number, so that the shard can deduplicate them.
//!
//! Invariants:
//! - once an attempt may have taken effect, a write either succeeds or fails with [`Failure::Unknown`] (test
//!   `the_outcome_of_a_retried_write_covers_all_its_tries`);
//! - a write gets a new sequence number only while none of its attempts may have taken effect (asserted);
//! - no retry is sent later than [`TOTAL_RETRY_TIME_MAX`] after the first attempt, unless a [tool](super::tool) sets a
//!   longer period (test `the_retry_period_is_capped_well_below_the_deduplication_window`).

use std::{
    ops::RangeInclusive,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use matrixkv_base::{
    invariant::invariant,
    probe::probe,
    types::{Rng, WriteAttemptHistory},
    wire::StaleSequenceNumber,
};
use matrixkv_env::{Backoff, Platform, within};

use super::{
    Failure,
    http::{Answer, ErrorFields, RequestError},
    nodes::NodePool,
    request::Request,
    sessions::{SessionLease, SessionPool},
};

/// Maximum retry period: half of the ten minutes for which a shard remembers a write. The other half allows for the
/// last attempt being delayed in transit.
const TOTAL_RETRY_TIME_MAX: Duration = Duration::from_secs(5 * 60);

/// Initial delay between attempts. The delay doubles after each attempt, up to [`BACKOFF_MAX`].
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(20);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How many times a write with a stale sequence number is resent immediately with a new number, before it backs off.
const STALE_SEQUENCE_RETRIES_MAX: u32 = 2;

/// A client's retry policy, with its sessions and retry counters.
pub(super) struct RetryPolicy {
    /// How long after the first attempt a retry may still start.
    pub retry_period: Duration,
    /// The minimum and maximum backoff between attempts.
    pub backoff_range: RangeInclusive<Duration>,
    pub sessions: SessionPool,
    rng: Mutex<Rng>,
    counts: Mutex<RetryCounts>,
}

/// Counters of retried requests, by the outcome of the preceding attempt.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryCounts {
    /// The number of retries that followed an attempt which is known to have had no effect.
    pub after_refusal: u64,
    /// Retries after an attempt with an unknown outcome.
    pub after_unknown_outcome: u64,
}

/// The state shared by all attempts of one write.
#[derive(Default)]
struct InFlightWrite<'a> {
    lease: Option<SessionLease<'a>>,
    attempts: WriteAttemptHistory,
}

impl InFlightWrite<'_> {
    async fn send(
        &self,
        nodes: &NodePool,
        request: Request<'_>,
        idempotency_key: &str,
    ) -> Result<Answer, RequestError> {
        let mut headers = request.headers.to_vec();
        // Send an idempotency key as well as the session, in case a proxy drops the unfamiliar `Client-Session` header.
        headers.push(("idempotency-key", idempotency_key));
        if let Some(lease) = &self.lease {
            headers.push(("client-session", &lease.session_header_value));
        }
        nodes.send(Request { headers: &headers, ..request }).await
    }
}

impl RetryPolicy {
    pub fn new(period: Duration, mut rng: Rng) -> RetryPolicy {
        let sessions = SessionPool::new(random_hex_id(&mut rng));
        RetryPolicy {
            retry_period: period.min(TOTAL_RETRY_TIME_MAX),
            backoff_range: BACKOFF_MIN..=BACKOFF_MAX,
            rng: Mutex::new(rng),
            sessions,
            counts: Mutex::default(),
        }
    }

    /// Returns the retry counters, and resets them to zero.
    pub fn take_retry_counts(&self) -> RetryCounts {
        std::mem::take(&mut self.counts())
    }

    /// Sends a write in a session, and retries it until its outcome is known or `retry_period` has elapsed. `classify`
    /// converts the response of each attempt into a result.
    pub async fn write<T>(
        &self,
        nodes: &NodePool,
        request: Request<'_>,
        classify: impl Fn(Result<Answer, RequestError>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let idempotency_key = random_hex_id(&mut self.rng());
        let in_flight = tokio::sync::Mutex::new(InFlightWrite::default());
        let try_once = || async {
            let mut in_flight = in_flight.lock().await;
            if in_flight.lease.is_none() {
                self.sessions.cluster_version(nodes).await?;
                in_flight.lease = Some(self.sessions.lease(nodes.env.unix_time(), 0));
            }
            let mut response = in_flight.send(nodes, request, &idempotency_key).await;
            let mut renumbered = 0;
            while let Some(stale) = response
                .as_ref()
                .ok()
                .and_then(parse_stale_sequence_number)
                .filter(|_| !in_flight.attempts.may_have_happened())
            {
                if renumbered == STALE_SEQUENCE_RETRIES_MAX {
                    return Err(Failure::NotNow(stale.to_string()));
                }
                renumbered += 1;
                invariant!(
                    !in_flight.attempts.may_have_happened(),
                    "a write that may have been applied must keep its sequence number"
                );
                // Return the session to the pool first, so that the next line leases the same session again, with a new
                // sequence number.
                in_flight.lease = None;
                in_flight.lease = Some(self.sessions.lease(nodes.env.unix_time(), stale.next));
                response = in_flight.send(nodes, request, &idempotency_key).await;
            }
            let result = classify(response);
            in_flight.attempts.record_attempt(matches!(result, Err(Failure::Unknown(_))));
            result
        };
        self.run(&nodes.env, try_once).await
    }

    /// Calls `try_once` until it succeeds, fails permanently, or the retry period expires.
    pub async fn run<T, F>(&self, env: &Platform, try_once: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let began = env.now();
        let began_by_wall = env.unix_time();
        // Check the wall clock too. The monotonic clock stops while this machine is suspended, but the cluster's record
        // of the write still expires.
        let elapsed = || env.now().since(began).max(env.unix_time().saturating_sub(began_by_wall));
        let mut attempts = WriteAttemptHistory::default();
        let mut backoff = Backoff::new(*self.backoff_range.start(), *self.backoff_range.end());
        let mut result = try_once().await;
        loop {
            probe!(
                Client,
                attempts.may_have_happened() && result.is_ok(),
                "the Rust client learns the outcome of a write from a copy"
            );
            let Err(failure) = result else { return result };
            let is_unknown = matches!(failure, Failure::Unknown(_));
            let is_retryable = is_unknown || matches!(failure, Failure::NotNow(_));
            let failure = if attempts.may_have_happened() { into_unknown_outcome(failure) } else { failure };
            attempts.record_attempt(is_unknown);
            if !is_retryable {
                return Err(failure);
            }
            let jittered = self.rng().jitter(backoff.next_delay());
            env.sleep(jittered.min(self.retry_period.saturating_sub(elapsed()))).await;
            let spent = elapsed();
            if spent >= self.retry_period {
                return Err(failure);
            }
            if is_unknown {
                self.counts().after_unknown_outcome += 1;
            } else {
                self.counts().after_refusal += 1;
            }
            // If an earlier attempt of the write may have taken effect, limit how long this retry may take. With a long
            // timeout, it could otherwise wait for a connection until the shard has forgotten the earlier attempt, and
            // could no longer detect the duplicate.
            result = match attempts.may_have_happened() {
                true => within(env, TOTAL_RETRY_TIME_MAX.max(self.retry_period) - spent, try_once())
                    .await
                    .unwrap_or(Err(failure)),
                false => try_once().await,
            };
        }
    }

    fn counts(&self) -> MutexGuard<'_, RetryCounts> {
        self.counts.lock().expect("lock poisoned")
    }

    fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock().expect("lock poisoned")
    }
}

/// Returns a random name of 32 hex digits that is unique in practice, to identify a write, client or lock holder.
pub(super) fn random_hex_id(rng: &mut Rng) -> String {
    format!("{:016x}{:016x}", rng.nonzero_id(), rng.nonzero_id())
}

fn parse_stale_sequence_number(response: &Answer) -> Option<StaleSequenceNumber> {
    if response.status != 409 {
        return None;
    }
    Some(StaleSequenceNumber { next: ErrorFields::parse(response)?.next_number? })
}

/// Converts `failure` to [`Failure::Unknown`]. A rejected retry does not prove that the earlier attempts had no effect.
fn into_unknown_outcome(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(_) => failure,
        refusal => {
            Failure::Unknown(format!("an earlier try may have happened, and the last one has failed: {refusal}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_period_is_capped_well_below_the_deduplication_window() {
        assert_eq!(RetryPolicy::new(Duration::MAX, Rng::new(1)).retry_period, Duration::from_secs(300));
    }
}
