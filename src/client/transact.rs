//! Optimistic transactions written as closures. The client records the versions that a closure reads, buffers its
//! writes, and sends both as one [`Txn`]. If a version has changed in the meantime, the closure runs again.
//!
//! Invariant: the closure's result or error is returned only if all its reads were valid at a single point in time
//! (test `a_closure_returns_nothing_that_it_has_made_of_two_moments`).

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::wire::{Versioned, When};
use matrixkv_env::{Backoff, Env, real::RealEnv};

use super::{
    Failure,
    kv::Client,
    txn::{Step, Txn},
};

/// Initial upper bound of the random backoff after a conflict. The bound doubles with each conflict, up to
/// [`CONFLICT_BACKOFF_MAX`].
const CONFLICT_BACKOFF_MIN: Duration = Duration::from_millis(2);
const CONFLICT_BACKOFF_MAX: Duration = Duration::from_secs(4);

/// How long after its first run a transaction's closure is still rerun on conflicts.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The handle through which the closure of [`Client::transact`] reads and writes keys during one run.
pub struct Transaction<'a, E: Env = RealEnv> {
    client: &'a Client<E>,
    read_write_set: Arc<Mutex<ReadWriteSet>>,
}

/// The read set and the buffered writes of one run of a transaction's closure.
#[derive(Default)]
struct ReadWriteSet {
    reads: BTreeMap<Vec<u8>, Option<Versioned>>,
    /// For each written key, its new value (`None` for a delete) and the step that performs the write.
    writes: BTreeMap<Vec<u8>, (Option<Bytes>, Step)>,
}

impl<E: Env> Transaction<'_, E> {
    /// Returns the value of `key`, including this transaction's own writes, or `None` if the key does not exist.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Failure> {
        let key = key.as_ref();
        if let Some(known) = lock(&self.read_write_set).cached_value(key) {
            return Ok(known);
        }
        let found = self.client.get(key).await?;
        let mut read_write_set = lock(&self.read_write_set);
        // Keep the value that a concurrent get of the same key may have recorded first, and return that one. The commit
        // validates only the recorded version, so all gets of the key must return its value.
        read_write_set.reads.entry(key.to_vec()).or_insert(found);
        Ok(read_write_set.cached_value(key).flatten())
    }

    /// Sets `key` to `value` at commit, and clears any TTL that the key had.
    pub fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.write(key.as_ref(), Some(value.as_ref()), Step::set(&key, &value));
    }

    /// Sets `key` to `value` at commit, and makes it expire after `ttl`.
    pub fn set_for(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) {
        self.write(key.as_ref(), Some(value.as_ref()), Step::set(&key, &value).with_lifetime(ttl));
    }

    /// Deletes `key` at commit.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.write(key.as_ref(), None, Step::delete(&key));
    }

    fn write(&self, key: &[u8], value: Option<&[u8]>, step: Step) {
        lock(&self.read_write_set).writes.insert(key.to_vec(), (value.map(Bytes::copy_from_slice), step));
    }
}

impl ReadWriteSet {
    /// Returns the value of `key` if the current attempt of the transaction has already written or read it.
    /// `Some(None)` means that the key does not exist.
    fn cached_value(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let read = || self.reads.get(key).map(|found| found.as_ref().map(|found| found.value.clone()));
        self.writes.get(key).map(|(value, _)| value.clone()).or_else(read)
    }

    /// Builds the transaction that validates the reads and applies the writes. Returns `None` if there are no writes
    /// and at most one read, which is atomic by itself.
    fn into_txn(self) -> Option<Txn> {
        if self.writes.is_empty() && self.reads.len() <= 1 {
            return None;
        }
        let when = |found: Option<Versioned>| found.map_or(When::Absent, |found| When::Version(found.version));
        let checked = self.reads.into_iter().fold(Txn::new(), |txn, (key, found)| txn.when(key, when(found)));
        Some(self.writes.into_values().fold(checked, |txn, (_, step)| txn.then(step)))
    }
}

fn lock(read_write_set: &Mutex<ReadWriteSet>) -> MutexGuard<'_, ReadWriteSet> {
    read_write_set.lock().expect("lock poisoned")
}

impl<E: Env> Client<E> {
    /// Runs `body` as a strictly serializable transaction. Its writes take effect atomically after it returns `Ok`,
    /// provided that no key it read has been written since. On a conflict, `body` runs again after a backoff, so it
    /// should have no other side effects. After a minute of conflicts, the call fails with [`Failure::NotNow`].
    ///
    /// A run may see an inconsistent mix of values. The result or error of such a run is discarded.
    ///
    /// ```no_run
    /// # mod matrixkv { pub use {matrixkv_client as client, matrixkv_env as env}; }
    /// use matrixkv::client::{Client, Failure};
    ///
    /// async fn rename(client: &Client) -> Result<bool, Failure> {
    ///     client.transact(|keys| async move {
    ///         let Some(value) = keys.get("old").await? else { return Ok(false) };
    ///         keys.set("new", value);
    ///         keys.delete("old");
    ///         Ok(true)
    ///     }).await
    /// }
    /// ```
    pub async fn transact<'a, T, X, F>(&'a self, mut body: impl FnMut(Transaction<'a, E>) -> F) -> Result<T, X>
    where
        X: From<Failure>,
        F: Future<Output = Result<T, X>>,
    {
        let env = &self.nodes.env;
        let deadline = env.now() + CONFLICT_RETRY_TIMEOUT;
        let mut rng = env.rng();
        let mut backoff = Backoff::new(CONFLICT_BACKOFF_MIN, CONFLICT_BACKOFF_MAX);
        loop {
            let shared = Arc::<Mutex<ReadWriteSet>>::default();
            let result = body(Transaction { client: self, read_write_set: shared.clone() }).await;
            let mut read_write_set = std::mem::take(&mut *lock(&shared));
            if result.is_err() {
                read_write_set.writes.clear();
            }
            let Some(txn) = read_write_set.into_txn() else { return result };
            let sent = env.now();
            if self.txn(&txn).await?.is_then {
                return result;
            }
            if env.now() >= deadline {
                let reason =
                    format!("every attempt conflicted with writes of other clients for {CONFLICT_RETRY_TIMEOUT:?}");
                return Err(Failure::NotNow(reason).into());
            }
            // Back off for longer than the commit took. Commits on the same keys queue behind each other, so after a
            // shorter delay the same transactions would conflict again.
            let pause = backoff.grow_delay_past_latency(env.now().since(sent));
            env.sleep(rng.duration(Duration::ZERO, pause)).await;
        }
    }
}
