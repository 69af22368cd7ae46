//! Distributed locks. A lock is a key with a TTL, whose value starts with a random name that identifies the holder. A
//! background task renews the TTL.
//!
//! Invariants:
//! - each attempt to acquire a lock uses a new holder name and a client session, so no value is granted twice, however
//!   late a request arrives (workload `locks`);
//! - a holder measures the TTL from before it first sent the request, so it considers the lock lost before the cluster
//!   expires it (test `a_holder_with_late_answers_gives_up_before_its_successor`).

use std::{
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{Either, select};
use matrixkv_base::{buggify::buggify, probe::probe, types::Instant};
use matrixkv_env::{Env, Signal, SignalSender, within};
use tokio::sync::oneshot;

use super::{Client, Event, Failure, Keys, Start, Step, Txn, When, retries::random_hex_id};

/// A lock is renewed after its TTL divided by this number.
const RENEWALS_PER_TTL: u32 = 3;
/// The holder of a lock considers it lost some time before its TTL ends, because a node's clock may run faster than the
/// holder's. That safety margin is the TTL divided by this number.
const SAFETY_MARGIN_TTL_DIVISOR: u32 = 10;
/// The per-node timeout of lock requests is the TTL divided by this number, which leaves time to fail over to another
/// node.
const REQUEST_TIMEOUT_TTL_DIVISOR: u32 = 5;
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long a failed lock request keeps being retried, if the client has no retries configured.
const DEFAULT_RETRY_PERIOD: Duration = Duration::from_secs(30);
/// Delay before the next attempt, when a waiter could not open a watch or a renewal returned an error.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A distributed lock that this program holds. It is renewed automatically until it is lost, unlocked or dropped.
/// Dropping it releases it in the background. If the program exits first, the lock expires with its TTL.
///
/// A program that was paused may act on a lock that it has already lost. To be safe, guard writes with
/// [`Txn::when_held`], and pass the [fencing token](Self::token) to other systems.
///
/// ```no_run
/// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
/// use std::time::Duration;
///
/// use matrixkv::client::{Client, Failure, Step, Txn};
///
/// async fn publish(client: &Client, report: &str) -> Result<bool, Failure> {
///     let lock = client.lock("locks/report", Duration::from_secs(10)).await?;
///     let is_done = client.txn(&Txn::new().when_held(&lock).then(Step::set("report", report))).await?.is_then;
///     lock.unlock().await?;
///     Ok(is_done)
/// }
/// ```
#[must_use = "a lock is released when it is dropped"]
pub struct Lock {
    key: Bytes,
    holder: Bytes,
    token: u64,
    lost: Signal,
    /// Returns whether the lock is still valid according to the clock. The `lost` signal alone is not enough, because
    /// the renewal task that raises it may not have run for a long time.
    is_before_deadline: Box<dyn Fn() -> bool + Send + Sync>,
    release_request_sender: oneshot::Sender<ReleaseResultSender>,
}

/// The channel on which the renewal task reports the result of releasing a lock.
type ReleaseResultSender = oneshot::Sender<Result<bool, Failure>>;

impl Lock {
    /// Returns the fencing token, which is higher than the token of every earlier holder of this lock.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the value that the lock's key has while this lock is held. No later holder has the same value.
    pub fn holder(&self) -> &[u8] {
        &self.holder
    }

    /// Returns whether the lock is still held, as far as this program knows.
    pub fn is_held(&self) -> bool {
        !self.lost.is_raised() && (self.is_before_deadline)()
    }

    /// Resolves when the lock is lost: either nine tenths of the TTL have passed since the last successful renewal was
    /// first sent, or a renewal found the key deleted or changed.
    pub async fn lost(&self) {
        self.lost.raised().await;
    }

    /// Releases the lock. Returns `false` if it was no longer held. If the request fails, the lock expires with its
    /// TTL.
    pub async fn unlock(self) -> Result<bool, Failure> {
        let (released, result) = oneshot::channel();
        // Ask the lock's renewal task to release the lock. Ignore a send error: it means that the task's runtime has
        // shut down, and awaiting `result` below reports that.
        let _ = self.release_request_sender.send(released);
        result.await.unwrap_or_else(|_| Err(runtime_shut_down_error()))
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Lock").field("key", &self.key).field("token", &self.token).finish_non_exhaustive()
    }
}

impl Txn {
    /// Adds the condition that `lock` is still held.
    pub fn when_held(self, lock: &Lock) -> Txn {
        self.when_value(&lock.key, &lock.holder)
    }
}

impl<E: Env> Client<E> {
    /// Acquires the lock stored in `key`. While another program holds it, waits by watching the key. Waiters are not
    /// served in order. If the holder crashes, the lock becomes free after `ttl`. The TTL must be longer than a
    /// failover, and ten seconds is a good choice.
    ///
    /// Lock requests are [retried](Self::with_retries) for the client's retry period, or for 30 seconds if it has none.
    /// Drop the future to stop waiting.
    pub async fn lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, Failure> {
        self.wait_for_lock(key.as_ref(), None, ttl).await
    }

    /// Tries to acquire the lock like [`Self::lock`], but returns `None` instead of waiting if another program holds
    /// it.
    pub async fn try_lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>, Failure> {
        self.clone_with_lock_timeouts(ttl).attempt_lock(key.as_ref(), None, ttl).await
    }

    /// Waits until the lock is acquired. A `label` is stored in the key's value, after the holder's name and a space.
    pub(super) async fn wait_for_lock(&self, key: &[u8], label: Option<&[u8]>, ttl: Duration) -> Result<Lock, Failure> {
        let client = self.clone_with_lock_timeouts(ttl);
        let mut watch = None;
        loop {
            if let Some(lock) = client.attempt_lock(key, label, ttl).await? {
                return Ok(lock);
            }
            let Some(changes) = &mut watch else {
                // Watch the lock's key, and then try to acquire the lock once more before waiting. Otherwise a release
                // just before the watch began would be missed.
                watch = Client { retries: None, ..self.clone() }.watch(Keys::one(key), Start::Now).await.ok();
                if watch.is_none() {
                    self.nodes.env.sleep(LOCK_RETRY_DELAY).await;
                }
                continue;
            };
            probe!(Client, "a waiter for a lock follows its key");
            while matches!(changes.event().await?, Event::Put { .. } | Event::Position | Event::Interrupted(_)) {}
        }
    }

    /// Returns a clone of this client with the timeout and retries that suit a lock with this `ttl`.
    fn clone_with_lock_timeouts(&self, ttl: Duration) -> Client<E> {
        let client = self
            .clone()
            .with_timeout(self.nodes.timeout.min(REQUEST_TIMEOUT_MIN.max(ttl / REQUEST_TIMEOUT_TTL_DIVISOR)));
        if self.retries.is_some() { client } else { client.with_retries(DEFAULT_RETRY_PERIOD) }
    }

    /// Makes one attempt to acquire the lock. The attempt runs in its own task, which releases the lock if this future
    /// has been dropped in the meantime.
    async fn attempt_lock(&self, key: &[u8], label: Option<&[u8]>, ttl: Duration) -> Result<Option<Lock>, Failure> {
        let mut holder_value = random_hex_id(&mut self.nodes.env.rng()).into_bytes();
        if let Some(label) = label {
            holder_value.extend([b" ", label].concat());
        }
        let valid_until = Arc::new(Mutex::new(Instant::default()));
        let task = LockTask {
            client: self.clone(),
            key: Bytes::copy_from_slice(key),
            holder_value: holder_value.into(),
            ttl,
            valid_until,
        };
        let (grant, granted) = oneshot::channel();
        self.nodes.env.spawn("lock", task.run(grant));
        match granted.await.unwrap_or_else(|_| Err(runtime_shut_down_error()))? {
            Some(lock) if !lock.is_held() => {
                Err(Failure::NotNow("responses take longer than the TTL of the lock".into()))
            }
            lock => Ok(lock),
        }
    }
}

fn runtime_shut_down_error() -> Failure {
    Failure::Unknown("the lock's async runtime has shut down".into())
}

/// The background task that makes one attempt to acquire a lock, and then renews and releases it.
struct LockTask<E: Env> {
    client: Client<E>,
    key: Bytes,
    holder_value: Bytes,
    ttl: Duration,
    /// The time until which the lock is certain not to expire. Another client can still overwrite or delete the key.
    valid_until: Arc<Mutex<Instant>>,
}

impl<E: Env> LockTask<E> {
    async fn run(self, grant: oneshot::Sender<Result<Option<Lock>, Failure>>) {
        let token = match self.acquire().await {
            Ok(Some(token)) => token,
            other => return drop(grant.send(other.map(|_| None))),
        };
        let (lost, (release, mut is_released)) = (SignalSender::new(), oneshot::channel());
        let env = self.client.nodes.env.clone();
        let until = self.valid_until.clone();
        let is_before_deadline = Box::new(move || env.now() < *until.lock().expect("lock poisoned"));
        let key = self.key.clone();
        let holder = self.holder_value.clone();
        // If the caller has stopped waiting, the send fails and drops the `Lock`, which makes this task release it.
        drop(grant.send(Ok(Some(Lock {
            key,
            holder,
            token,
            lost: lost.signal(),
            is_before_deadline,
            release_request_sender: release,
        }))));
        let released = match select(&mut is_released, pin!(self.keep_alive())).await {
            Either::Left((released, _)) => released,
            // The lock could not be kept alive. Signal that it is lost, but do not delete the key until the program
            // unlocks, because the program may need the rest of the TTL to finish its work.
            Either::Right(((), is_released)) => {
                probe!(Client, "a holder learns that its lock is lost");
                lost.raise();
                is_released.await
            }
        };
        let result = self.client.txn(&self.txn_conditional_on_lock().then(Step::delete(&self.key))).await;
        if let Ok(released) = released {
            let _ = released.send(result.map(|result| result.is_then));
        }
    }

    /// Acquires the lock if it is free, and returns the fencing token.
    async fn acquire(&self) -> Result<Option<u64>, Failure> {
        let sent = self.now();
        let set = Step::set(&self.key, &self.holder_value).with_lifetime(self.ttl);
        let take = Txn::new().when(&self.key, When::Absent).then(set).otherwise(Step::get(&self.key));
        let taken = self.client.txn(&take).await?;
        let token = match (taken.is_then, taken.results.as_deref()) {
            (true, Some([set])) => set.version,
            // The transaction was retried. An earlier attempt took the lock, but the response lacks that attempt's step
            // results, and so the fencing token. Read it from the lock's key: the token is the version with which the
            // key was created, and no renewal has changed that version yet.
            (true, _) => {
                self.client.get(&self.key).await?.filter(|own| own.value == self.holder_value).map(|own| own.version)
            }
            (false, Some([other])) if other.lifetime.is_none() => {
                return Err(Failure::Invalid("the key has a value without a TTL, so it is no lock".into()));
            }
            (false, _) => None,
        };
        self.extend_lock_validity(sent);
        if token.is_some() && self.now().since(sent) > self.ttl / RENEWALS_PER_TTL {
            probe!(Client, "a lock is granted so late that it is renewed first");
            return Ok(if self.renew().await? { token } else { None });
        }
        Ok(token)
    }

    /// Renews the lock until it is lost.
    async fn keep_alive(&self) {
        let env = &self.client.nodes.env;
        let left_at_renewal = self.ttl - self.ttl / SAFETY_MARGIN_TTL_DIVISOR - self.ttl / RENEWALS_PER_TTL;
        loop {
            env.sleep(self.time_left().saturating_sub(left_at_renewal)).await;
            let left = self.time_left();
            let renewed = if left.is_zero() { None } else { within(env, left, self.renew()).await };
            match renewed {
                Some(Ok(true)) => {}
                Some(Ok(false)) | None => return,
                Some(Err(_)) => env.sleep(LOCK_RETRY_DELAY.min(self.time_left())).await,
            }
        }
    }

    /// Extends the lock's TTL. Returns `false` if the key no longer has this holder.
    async fn renew(&self) -> Result<bool, Failure> {
        let sent = self.now();
        buggify!(Client, "client-lock-renewal-late");
        let is_held = self
            .client
            .txn(&self.txn_conditional_on_lock().then(Step::expire(&self.key, Some(self.ttl))))
            .await?
            .is_then;
        if is_held {
            self.extend_lock_validity(sent);
        }
        Ok(is_held)
    }

    /// Sets the time until which this program considers the lock held: the time at which the request was `sent`, plus
    /// the TTL, minus a safety margin.
    fn extend_lock_validity(&self, sent: Instant) {
        *self.valid_until.lock().expect("lock poisoned") = sent + (self.ttl - self.ttl / SAFETY_MARGIN_TTL_DIVISOR);
    }

    fn time_left(&self) -> Duration {
        self.valid_until.lock().expect("lock poisoned").since(self.now())
    }

    fn txn_conditional_on_lock(&self) -> Txn {
        Txn::new().when_value(&self.key, &self.holder_value)
    }

    fn now(&self) -> Instant {
        self.client.nodes.env.now()
    }
}
