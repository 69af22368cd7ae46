//! Transactions as closures. The client notes the versions that a closure reads, keeps its writes, and sends both as
//! one [`Txn`]. If a version has changed meanwhile, the closure runs again.
//!
//! Invariant: a result or an error of the closure is returned only if all that it has read was there at one moment
//! (test `a_closure_returns_nothing_that_it_has_made_of_two_moments`).

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;

use super::{
    Failure,
    program::Client,
    txn::{Step, Txn},
};
use crate::{
    env::{Backoff, Env, real::RealEnv},
    wire::{Versioned, When},
};

/// The pause after a conflict is random, below a limit that is doubled from the shortest to the longest.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The closure does not run again later than this after its first run.
const CONFLICTS_PERIOD: Duration = Duration::from_secs(60);

/// The keys as one run of the closure of [`Client::transact`] sees them.
pub struct Transaction<'a, E: Env = RealEnv> {
    client: &'a Client<E>,
    notes: Arc<Mutex<Notes>>,
}

#[derive(Default)]
struct Notes {
    reads: BTreeMap<Vec<u8>, Option<Versioned>>,
    /// The value of each written key, unless it is removed, and the step that writes it.
    writes: BTreeMap<Vec<u8>, (Option<Bytes>, Step)>,
}

impl<E: Env> Transaction<'_, E> {
    /// The value of `key`, with the writes of this transaction; `None` if the key is missing.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Failure> {
        let key = key.as_ref();
        if let Some(known) = lock(&self.notes).known(key) {
            return Ok(known);
        }
        let found = self.client.get(key).await?;
        let mut notes = lock(&self.notes);
        // Of two gets at once, only the first one's version is checked, so both give its value.
        notes.reads.entry(key.to_vec()).or_insert(found);
        Ok(notes.known(key).flatten())
    }

    /// Writes `value` at the commit, and removes the TTL that the key may have had.
    pub fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.write(key.as_ref(), Some(value.as_ref()), Step::set(&key, &value));
    }

    /// Writes `value` at the commit, for a limited time.
    pub fn set_for(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) {
        self.write(key.as_ref(), Some(value.as_ref()), Step::set(&key, &value).with_lifetime(ttl));
    }

    /// Removes `key` at the commit.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.write(key.as_ref(), None, Step::delete(&key));
    }

    fn write(&self, key: &[u8], value: Option<&[u8]>, step: Step) {
        lock(&self.notes).writes.insert(key.to_vec(), (value.map(Bytes::copy_from_slice), step));
    }
}

impl Notes {
    /// The content of a key that was written or read.
    fn known(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let read = || self.reads.get(key).map(|found| found.as_ref().map(|found| found.value.clone()));
        self.writes.get(key).map(|(value, _)| value.clone()).or_else(read)
    }

    /// The transaction that checks the reads and does the writes. `None` for a single read, which is of one moment.
    fn into_txn(self) -> Option<Txn> {
        if self.writes.is_empty() && self.reads.len() <= 1 {
            return None;
        }
        let when = |found: Option<Versioned>| found.map_or(When::Absent, |found| When::Version(found.version));
        let checked = self.reads.into_iter().fold(Txn::new(), |txn, (key, found)| txn.when(key, when(found)));
        Some(self.writes.into_values().fold(checked, |txn, (_, step)| txn.then(step)))
    }
}

fn lock(notes: &Mutex<Notes>) -> MutexGuard<'_, Notes> {
    notes.lock().expect("no holder panics")
}

impl<E: Env> Client<E> {
    /// Runs `body` as a strictly serializable transaction. Its writes take effect together after it has returned `Ok`,
    /// and only if no key that it has read was written meanwhile. Otherwise it runs again after a pause, so it should
    /// have no other effects. After a minute of conflicts the result is [`Failure::NotNow`].
    ///
    /// A run may read keys of different moments. Its result, or its error, is then dropped.
    ///
    /// ```no_run
    /// # use matrixkv_service as matrixkv;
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
        let deadline = env.now() + CONFLICTS_PERIOD;
        let mut rng = env.rng();
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let shared = Arc::<Mutex<Notes>>::default();
            let result = body(Transaction { client: self, notes: shared.clone() }).await;
            let mut notes = std::mem::take(&mut *lock(&shared));
            if result.is_err() {
                notes.writes.clear();
            }
            let Some(txn) = notes.into_txn() else { return result };
            let sent = env.now();
            if self.txn(&txn).await?.is_then {
                return result;
            }
            if env.now() >= deadline {
                let why = format!("other clients have written the keys of each try for {CONFLICTS_PERIOD:?}");
                return Err(Failure::NotNow(why).into());
            }
            // A commit waits in line behind those of its rivals. After a shorter pause they would all meet there again.
            let pause = backoff.grow_past(env.now().since(sent));
            env.sleep(rng.duration(Duration::ZERO, pause)).await;
        }
    }
}
