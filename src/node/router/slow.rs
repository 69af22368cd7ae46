//! Logs slow requests, showing whether the time went into retries or into the last attempt.

use std::{collections::VecDeque, time::Duration};

use matrixkv_base::{
    log,
    mutex::lock,
    types::{Instant, StoreId, WriteAttemptHistory},
    wire::{Op, SlowAttempts},
};
use tracing::field::display;
use xxhash_rust::xxh3::xxh3_64;

use super::{RequestOrigin, Router};
use crate::error::Error;

/// Minimum interval between two log lines about slow requests. Under overload, every request is slow.
const SLOW_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Number of recent slow requests whose attempt summaries are kept for [`Router::attempts_of_last_slow_request`].
const RECENT_SLOW_REQUESTS_MAX: usize = 64;

/// The retry state of one request.
pub(super) struct RetryState {
    pub attempts: WriteAttemptHistory,
    pub started_at: Instant,
    /// When the last attempt started.
    pub last_attempt_at: Instant,
    pub retry_count: u32,
    /// The error that caused the last retry.
    pub last_error: Option<Error>,
    pub origin: RequestOrigin,
    /// Whether this read is served from the local replica's applied state without a read index; see
    /// [`matrixkv_base::wire::DataRequest::is_stale_local_read`].
    pub is_local_read: bool,
    /// For a hedged read, the store at which the original attempt is still in flight.
    pub original_attempt_store: Option<StoreId>,
    /// For a hedged read, the number of earlier attempts that are still in flight.
    pub hedged_attempts: u8,
    /// How long the last attempt waited in the admission queue.
    pub queue_time: Duration,
    /// The store that the last attempt was sent to.
    pub last_attempt_store: StoreId,
}

impl RetryState {
    pub fn new(origin: RequestOrigin, started_at: Instant) -> RetryState {
        let attempts = WriteAttemptHistory::default();
        let queue_time = Duration::ZERO;
        let store = StoreId::NONE;
        RetryState {
            attempts,
            started_at,
            last_attempt_at: started_at,
            retry_count: 0,
            last_error: None,
            origin,
            is_local_read: false,
            original_attempt_store: None,
            hedged_attempts: 0,
            queue_time,
            last_attempt_store: store,
        }
    }

    /// Returns the retry state for a hedged attempt, which duplicates the current attempt because that one is slow, and
    /// runs in parallel with it. `error` is recorded as the reason for the retry.
    pub fn for_hedged_attempt(&self, error: Error) -> RetryState {
        RetryState {
            retry_count: self.retry_count + 1,
            last_error: Some(error),
            is_local_read: false,
            hedged_attempts: self.hedged_attempts + 1,
            ..*self
        }
    }

    fn summary(&self, now: Instant) -> SlowAttempts {
        SlowAttempts {
            queue_time: self.queue_time,
            earlier_attempts: (self.retry_count, self.last_attempt_at.since(self.started_at)),
            retry_reason: self.last_error.as_ref().map(Error::to_string).unwrap_or_default(),
            last_attempt: (self.last_attempt_store, now.since(self.last_attempt_at).saturating_sub(self.queue_time)),
        }
    }
}

/// The state of the slow request log: its rate limit and the most recent slow requests.
#[derive(Default)]
pub(super) struct SlowRequestLog {
    /// The earliest time at which the rate limit allows another slow request to be logged.
    next_log_at: Instant,
    /// The number of slow requests that the rate limit has kept out of the log since the last logged one.
    suppressed_count: u64,
    /// The most recent slow requests, newest first: key hash, finish time and attempt summary.
    recent_slow_requests: VecDeque<(u64, Instant, SlowAttempts)>,
}

impl Router {
    /// Returns the summary of the attempts and retries of the latest slow request for `key`, if that request finished
    /// at `since` or later.
    pub(crate) fn attempts_of_last_slow_request(&self, key: &[u8], since: Instant) -> Option<SlowAttempts> {
        let (hash, state) = (xxh3_64(key), lock(&self.state));
        let found = state.slow_log.recent_slow_requests.iter().find(|(own, ended, _)| *own == hash && *ended >= since);
        found.map(|(.., attempts)| attempts.clone())
    }

    /// Logs the request if it was slow.
    pub(super) fn log_if_slow(&self, op: &Op, retry_state: &RetryState) {
        let now = self.env.now();
        let took = now.since(retry_state.started_at);
        if took < self.slow_request_threshold {
            return;
        }
        let (shard, term, suppressed) = {
            let mut state = lock(&self.state);
            state.slow_log.recent_slow_requests.truncate(RECENT_SLOW_REQUESTS_MAX - 1);
            state.slow_log.recent_slow_requests.push_front((xxh3_64(op.key()), now, retry_state.summary(now)));
            if now < state.slow_log.next_log_at {
                state.slow_log.suppressed_count += 1;
                return;
            }
            state.slow_log.next_log_at = now + SLOW_LOG_INTERVAL;
            let suppressed = std::mem::take(&mut state.slow_log.suppressed_count);
            let route = state.route_cache.find(op.key());
            (route.map(|route| display(route.shard.id)), route.map(|route| route.term), suppressed)
        };
        let kind = op.name();
        let last_try = now.since(retry_state.last_attempt_at);
        let RetryState { retry_count, last_error, .. } = retry_state;
        let last_error = last_error.as_ref().map(Error::to_string).unwrap_or_default();
        log::warn!(
            kind,
            shard,
            term,
            ?took,
            ?last_try,
            earlier_tries = retry_count,
            last_error,
            suppressed,
            "a slow request"
        );
    }
}
