//! A lock is a key with a TTL, whose value begins with a random name of its holder. A task renews it.
//!
//! Invariants:
//! - each attempt has a name of its own and a session, so no value is granted twice, however late a request arrives
//!   (workload `locks`);
//! - a holder counts a TTL from before the first try of its request, so it gives a lock up before the cluster does
//!   (test `a_holder_with_late_answers_gives_up_before_its_successor`).

use std::{
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{Either, select};
use tokio::sync::oneshot;

use super::{Client, Event, Failure, Keys, Start, Step, Txn, When, retries::random_name};
use crate::{
    buggify::buggify,
    env::{Env, Raise, Signal, within},
    planted,
    probe::probe,
    types::Instant,
};

/// A lock is renewed after this part of its TTL.
const RENEWAL_PART: u32 = 3;
/// A holder gives up this part of the TTL early, since the clock of a node may run faster than its own.
const MARGIN_PART: u32 = 10;
/// A request waits for one node for this part of the TTL, so that another node can be asked in time.
const TIMEOUT_PART: u32 = 5;
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The period of retries for a client that has none.
const RETRIES: Duration = Duration::from_secs(30);
/// The pause of a waiter that has no watch, and after a renewal that was refused for good.
const PAUSE: Duration = Duration::from_millis(500);

/// A lock that this program holds. It is renewed until it is lost, unlocked or dropped. A dropped lock is released in
/// the background, or by its TTL if the program ends first.
///
/// A program that was paused may act on a lock that it has lost. So guard writes with [`Txn::when_held`], and send the
/// [fencing token](Self::token) to other systems.
///
/// ```no_run
/// # use matrixkv_service as matrixkv;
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
    /// Asks the clock, since the task that renews may not have run for long.
    is_in_time: Box<dyn Fn() -> bool + Send + Sync>,
    release: oneshot::Sender<Released>,
}

/// Gets the result of a release.
type Released = oneshot::Sender<Result<bool, Failure>>;

impl Lock {
    /// The fencing token. It is higher than that of each earlier holder of this key.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// The value that the key has while this lock is held, and never afterwards.
    pub fn holder(&self) -> &[u8] {
        &self.holder
    }

    /// Whether it is still held, as far as this program knows.
    pub fn is_held(&self) -> bool {
        !self.lost.is_raised() && (self.is_in_time)()
    }

    /// Resolves when it is lost: nine tenths of the TTL have passed since the first try of its last renewal, or a
    /// renewal has found the key deleted or changed.
    pub async fn lost(&self) {
        self.lost.raised().await;
    }

    /// Releases it. `false` if the key was not this lock's any more. After a failure its TTL releases it.
    pub async fn unlock(self) -> Result<bool, Failure> {
        let (released, result) = oneshot::channel();
        // The task ends only with its runtime, and then `result` fails.
        let _ = self.release.send(released);
        result.await.unwrap_or_else(|_| Err(runtime_is_gone()))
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
    /// Takes the lock in `key`, and waits on a watch while another program holds it. Waiters have no order. If the
    /// holder dies, the lock is free after `ttl`, which must outlast a failover: ten seconds are a good choice.
    ///
    /// Its requests are [retried](Self::with_retries), for 30 seconds unless the client has another period. Drop the
    /// future to stop waiting.
    pub async fn lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Lock, Failure> {
        self.wait_for_lock(key.as_ref(), None, ttl).await
    }

    /// As [`Self::lock`], without waiting. `None` if another program holds it.
    pub async fn try_lock(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Option<Lock>, Failure> {
        self.for_lock(ttl).attempt_lock(key.as_ref(), None, ttl).await
    }

    /// A `label` follows the holder's name in the value, after a space.
    pub(super) async fn wait_for_lock(&self, key: &[u8], label: Option<&[u8]>, ttl: Duration) -> Result<Lock, Failure> {
        let (client, mut watch) = (self.for_lock(ttl), None);
        loop {
            if let Some(lock) = client.attempt_lock(key, label, ttl).await? {
                return Ok(lock);
            }
            let Some(changes) = &mut watch else {
                // The next attempt follows the beginning of the watch, so no release is missed between them.
                watch = Client { retries: None, ..self.clone() }.watch(Keys::one(key), Start::Now).await.ok();
                if watch.is_none() {
                    self.nodes.env.sleep(PAUSE).await;
                }
                continue;
            };
            probe!(Client, "a waiter for a lock follows its key");
            while matches!(changes.event().await?, Event::Put { .. } | Event::Position | Event::Interrupted(_)) {}
        }
    }

    fn for_lock(&self, ttl: Duration) -> Client<E> {
        let client = self.clone().with_timeout(self.nodes.timeout.min(TIMEOUT_MIN.max(ttl / TIMEOUT_PART)));
        if self.retries.is_some() { client } else { client.with_retries(RETRIES) }
    }

    /// The attempt runs in a task, which releases the lock if this future was dropped meanwhile.
    async fn attempt_lock(&self, key: &[u8], label: Option<&[u8]>, ttl: Duration) -> Result<Option<Lock>, Failure> {
        let mut holder = random_name(&mut self.nodes.env.rng()).into_bytes();
        if let Some(label) = label {
            holder.extend([b" ", label].concat());
        }
        let until = Arc::new(Mutex::new(Instant::default()));
        let claim = Claim { client: self.clone(), key: Bytes::copy_from_slice(key), holder: holder.into(), ttl, until };
        let (grant, granted) = oneshot::channel();
        self.nodes.env.spawn("lock", claim.run(grant));
        match granted.await.unwrap_or_else(|_| Err(runtime_is_gone()))? {
            Some(lock) if !lock.is_held() => {
                Err(Failure::NotNow("the answers take longer than the TTL of the lock".into()))
            }
            lock => Ok(lock),
        }
    }
}

fn runtime_is_gone() -> Failure {
    Failure::Unknown("the runtime of the lock has ended".into())
}

/// One attempt to hold a lock.
struct Claim<E: Env> {
    client: Client<E>,
    key: Bytes,
    holder: Bytes,
    ttl: Duration,
    /// The key has this holder at least until then, unless a client changes it.
    until: Arc<Mutex<Instant>>,
}

impl<E: Env> Claim<E> {
    async fn run(self, grant: oneshot::Sender<Result<Option<Lock>, Failure>>) {
        let token = match self.take().await {
            Ok(Some(token)) => token,
            other => return drop(grant.send(other.map(|_| None))),
        };
        let (lost, (release, mut is_released)) = (Raise::new(), oneshot::channel());
        let (env, until) = (self.client.nodes.env.clone(), self.until.clone());
        let is_in_time = Box::new(move || env.now() < *until.lock().expect("no holder panics"));
        let (key, holder) = (self.key.clone(), self.holder.clone());
        // If the caller has left, this drops the lock.
        drop(grant.send(Ok(Some(Lock { key, holder, token, lost: lost.signal(), is_in_time, release }))));
        let released = match select(&mut is_released, pin!(self.keep())).await {
            Either::Left((released, _)) => released,
            // The program may need the rest of the TTL to end its work, so only it releases the key.
            Either::Right(((), is_released)) => {
                probe!(Client, "a holder learns that its lock is lost");
                lost.raise();
                is_released.await
            }
        };
        let result = self.client.txn(&self.when_held().then(Step::delete(&self.key))).await;
        if let Ok(released) = released {
            let _ = released.send(result.map(|result| result.is_then));
        }
    }

    /// The fencing token, if the lock was free.
    async fn take(&self) -> Result<Option<u64>, Failure> {
        let (sent, set) = (self.now(), Step::set(&self.key, &self.holder).with_lifetime(self.ttl));
        let take = Txn::new().when(&self.key, When::Absent).then(set).otherwise(Step::get(&self.key));
        let taken = self.client.txn(&take).await?;
        let token = match (taken.is_then, taken.results.as_deref()) {
            (true, Some([set])) => set.version,
            // The cluster has not kept the results of the first try. No renewal has changed the version yet.
            (true, _) => {
                self.client.get(&self.key).await?.filter(|own| own.value == self.holder).map(|own| own.version)
            }
            (false, Some([other])) if other.lifetime.is_none() => {
                return Err(Failure::Invalid("the key has a value without a TTL, so it is no lock".into()));
            }
            (false, _) => None,
        };
        self.count_from(sent);
        if token.is_some() && self.now().since(sent) > self.ttl / RENEWAL_PART {
            probe!(Client, "a lock is granted so late that it is renewed first");
            return Ok(if self.renew().await? { token } else { None });
        }
        Ok(token)
    }

    /// Renews the lock until it is lost.
    async fn keep(&self) {
        let env = &self.client.nodes.env;
        let left_at_renewal = self.ttl - self.ttl / MARGIN_PART - self.ttl / RENEWAL_PART;
        loop {
            env.sleep(self.left().saturating_sub(left_at_renewal)).await;
            let left = self.left();
            let renewed = if left.is_zero() { None } else { within(env, left, self.renew()).await };
            match renewed {
                Some(Ok(true)) => {}
                Some(Ok(false)) | None => return,
                Some(Err(_)) => env.sleep(PAUSE.min(self.left())).await,
            }
        }
    }

    /// Whether the key still had this holder.
    async fn renew(&self) -> Result<bool, Failure> {
        let sent = self.now();
        buggify!(E, Client, "client-lock-renewal-late");
        let is_held = self.client.txn(&self.when_held().then(Step::expire(&self.key, Some(self.ttl)))).await?.is_then;
        if is_held {
            self.count_from(sent);
        }
        Ok(is_held)
    }

    fn count_from(&self, sent: Instant) {
        planted!(LockFromAnswer, let sent = self.now());
        let until = sent + (self.ttl - self.ttl / MARGIN_PART);
        planted!(OverstayLock, let until = until + self.ttl);
        *self.until.lock().expect("no holder panics") = until;
    }

    fn left(&self) -> Duration {
        self.until.lock().expect("no holder panics").since(self.now())
    }

    fn when_held(&self) -> Txn {
        Txn::new().when_value(&self.key, &self.holder)
    }

    fn now(&self) -> Instant {
        self.client.nodes.env.now()
    }
}
