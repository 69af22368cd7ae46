//! Repeats requests for a program that has asked for it. All copies of a write have one number in a session.
//!
//! Invariants:
//! - after a try that may have happened, a write ends as done or as [`Failure::Unknown`]
//!   (test `the_outcome_of_a_retried_write_covers_all_its_tries`);
//! - a write gets a new number only while none of its tries may have happened (asserted);
//! - no copy is sent later than [`PERIOD_MAX`] after the first one, unless a [tool](super::tool) has a longer period
//!   (test `no_period_comes_near_the_time_for_which_a_key_remembers`).

use std::{
    ops::RangeInclusive,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use super::{
    Failure,
    http::{Answer, Refused, RequestError},
    nodes::Nodes,
    request::Request,
    sessions::{Lease, Sessions},
};
use crate::{
    env::{Backoff, Env, within},
    invariant::invariant,
    probe::probe,
    types::{Attempts, Rng},
    wire::StaleNumber,
};

/// Half of the ten minutes for which a key remembers a write. The other half is for the way of the last copy.
const PERIOD_MAX: Duration = Duration::from_secs(5 * 60);

/// The pause after a try is doubled from the shortest to the longest.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(20);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(1);

/// New numbers that a write tries at once, without a backoff.
const RENUMBERINGS_MAX: u32 = 2;

/// The retries of a client.
pub(super) struct Retries {
    /// No try begins later than this after the first one.
    pub period: Duration,
    /// The shortest and the longest pause between two tries.
    pub pauses: RangeInclusive<Duration>,
    pub sessions: Sessions,
    rng: Mutex<Rng>,
    retried: Mutex<Retried>,
}

/// Counts of retries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retried {
    /// Retries after a try that did not happen.
    pub after_refusal: u64,
    /// Retries after a try with an unknown outcome.
    pub after_unknown: u64,
    /// Writes that had no session, and were answered after a try with an unknown outcome. That try may still take
    /// effect: at any time, or once the key has forgotten its `Idempotency-Key`.
    pub without_session: u64,
}

/// The state that the tries of one write share.
#[derive(Default)]
struct OpenWrite<'a> {
    lease: Option<Lease<'a>>,
    attempts: Attempts,
}

impl OpenWrite<'_> {
    async fn send<E: Env>(&self, nodes: &Nodes<E>, request: Request<'_>, key: &str) -> Result<Answer, RequestError> {
        let mut headers = request.headers.to_vec();
        // The key goes along with the session, in case a proxy drops the header that it does not know.
        headers.push(("idempotency-key", key));
        if let Some(lease) = &self.lease {
            headers.push(("client-session", &lease.header));
        }
        nodes.ask(Request { headers: &headers, ..request }).await
    }
}

impl Retries {
    pub fn new(period: Duration, mut rng: Rng) -> Retries {
        let sessions = Sessions::new(random_name(&mut rng));
        Retries {
            period: period.min(PERIOD_MAX),
            pauses: PAUSE_MIN..=PAUSE_MAX,
            rng: Mutex::new(rng),
            sessions,
            retried: Mutex::default(),
        }
    }

    /// The retries since the last call.
    pub fn take_retried(&self) -> Retried {
        std::mem::take(&mut self.retried())
    }

    /// Sends a write until its outcome is known. `judge` reads the end of each try.
    pub async fn write<E: Env, T>(
        &self,
        nodes: &Nodes<E>,
        request: Request<'_>,
        judge: impl Fn(Result<Answer, RequestError>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let key = random_name(&mut self.rng());
        let open = tokio::sync::Mutex::new(OpenWrite::default());
        let try_once = || async {
            let mut open = open.lock().await;
            if open.lease.is_none() {
                self.sessions.cluster_version(nodes).await?;
                open.lease = Some(self.sessions.lease(nodes.env.unix_time(), 0));
            }
            let mut answer = open.send(nodes, request, &key).await;
            let mut renumbered = 0;
            while let Some(stale) =
                answer.as_ref().ok().and_then(stale_number).filter(|_| !open.attempts.may_have_happened())
            {
                if renumbered == RENUMBERINGS_MAX {
                    return Err(Failure::NotNow(stale.to_string()));
                }
                renumbered += 1;
                invariant!(!open.attempts.may_have_happened(), "a write that may have happened gets a new number");
                // Freed first, so that the write stays in its session.
                open.lease = None;
                open.lease = Some(self.sessions.lease(nodes.env.unix_time(), stale.next));
                answer = open.send(nodes, request, &key).await;
            }
            let result = judge(answer);
            open.attempts.note(matches!(result, Err(Failure::Unknown(_))));
            result
        };
        self.run(&nodes.env, try_once).await
    }

    /// Calls `try_once` until it succeeds, is refused for good, or the period is over.
    pub async fn run<E: Env, T, F>(&self, env: &E, try_once: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let began = env.now();
        let began_by_wall = env.unix_time();
        // The monotonic clock stands still while this machine is suspended, and the cluster forgets meanwhile.
        let elapsed = || env.now().since(began).max(env.unix_time().saturating_sub(began_by_wall));
        let mut attempts = Attempts::default();
        let mut backoff = Backoff::new(*self.pauses.start(), *self.pauses.end());
        let mut result = try_once().await;
        loop {
            probe!(
                Client,
                attempts.may_have_happened() && result.is_ok(),
                "the Rust client learns the outcome of a write from a copy"
            );
            let Err(failure) = result else { return result };
            let is_unknown = matches!(failure, Failure::Unknown(_));
            let may_pass = is_unknown || matches!(failure, Failure::NotNow(_));
            let failure = if attempts.may_have_happened() { unknown(failure) } else { failure };
            attempts.note(is_unknown);
            if !may_pass {
                return Err(failure);
            }
            let jittered = self.rng().jitter(backoff.next_delay());
            env.sleep(jittered.min(self.period.saturating_sub(elapsed()))).await;
            let spent = elapsed();
            if spent >= self.period {
                return Err(failure);
            }
            if is_unknown {
                self.retried().after_unknown += 1;
            } else {
                self.retried().after_refusal += 1;
            }
            // With a long time-out a copy could wait for its connection until the first try is forgotten.
            result = match attempts.may_have_happened() {
                true => within(env, PERIOD_MAX.max(self.period) - spent, try_once()).await.unwrap_or(Err(failure)),
                false => try_once().await,
            };
        }
    }

    fn retried(&self) -> MutexGuard<'_, Retried> {
        self.retried.lock().expect("no holder panics")
    }

    fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock().expect("no holder panics")
    }
}

/// A name that no other write or client has.
pub(super) fn random_name(rng: &mut Rng) -> String {
    format!("{:016x}{:016x}", rng.id(), rng.id())
}

fn stale_number(answer: &Answer) -> Option<StaleNumber> {
    if answer.status != 409 {
        return None;
    }
    Some(StaleNumber { next: Refused::of(answer)?.next_number? })
}

/// The refusal of a copy says nothing of the tries before it.
fn unknown(failure: Failure) -> Failure {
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
    fn no_period_comes_near_the_time_for_which_a_key_remembers() {
        assert_eq!(Retries::new(Duration::MAX, Rng::new(1)).period, Duration::from_secs(300));
    }
}
