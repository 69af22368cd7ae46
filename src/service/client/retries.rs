//! Repeats requests for a program that has asked for it. All copies of a write have one `Idempotency-Key`.
//!
//! Invariants:
//! - after a try that may have happened, a write ends as done or as [`Failure::Unknown`];
//! - no copy is sent later than [`PERIOD_MAX`] after the first one.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use super::Failure;
use crate::{
    env::{Backoff, Env, within},
    probe::probe,
    types::Rng,
};

/// Half of the ten minutes for which a key remembers a write. The other half is for the way of the last copy.
const PERIOD_MAX: Duration = Duration::from_secs(5 * 60);

/// The pause after a try is doubled from the shortest to the longest.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(20);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The retries of a client.
pub(super) struct Retries {
    /// No try begins later than this after the first one.
    period: Duration,
    rng: Mutex<Rng>,
}

impl Retries {
    pub fn new(period: Duration, rng: Rng) -> Retries {
        Retries { period: period.min(PERIOD_MAX), rng: Mutex::new(rng) }
    }

    /// An `Idempotency-Key` that no other write has.
    pub fn new_key(&self) -> String {
        let mut rng = self.rng();
        format!("{:016x}{:016x}", rng.id(), rng.id())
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
        let mut may_be_done = false;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let mut result = try_once().await;
        loop {
            probe!(may_be_done && result.is_ok(), "the Rust client learns the outcome of a write from a copy");
            let Err(failure) = result else { return result };
            let may_pass = matches!(failure, Failure::NotNow(_) | Failure::Unknown(_));
            let failure = if may_be_done { unknown(failure) } else { failure };
            may_be_done = matches!(failure, Failure::Unknown(_));
            if !may_pass {
                return Err(failure);
            }
            let jittered = self.rng().jitter(backoff.next_delay());
            env.sleep(jittered.min(self.period.saturating_sub(elapsed()))).await;
            let spent = elapsed();
            if spent >= self.period {
                return Err(failure);
            }
            // With a long time-out a copy could wait for its connection until the first try is forgotten.
            result = match may_be_done {
                true => within(env, PERIOD_MAX - spent, try_once()).await.unwrap_or(Err(failure)),
                false => try_once().await,
            };
        }
    }

    fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock().expect("no holder panics")
    }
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
