//! Runs clients' transactions.
//!
//! Invariant: permissions and limits are checked for all keys before any is locked (test
//! `bad_input_is_refused_and_locks_no_key`).

use std::collections::BTreeMap;

use bytes::Bytes;
use matrixkv_base::{
    types::{ClusterVersion, reserved::is_reserved_key},
    wire::{
        Change, KeyCondition, KeyUse, ObservedKey, PROGRAM_KEYS_MAX, Program, ProgramResult, REDIS_TXN_KEYS_MAX, Step,
        When, Write, WriteId, check_key_size, encoded_size_bytes,
    },
};

use super::{Gateway, key_and_size::RequestKeyAndSize};
use crate::{
    error::Error,
    txn::{FastPathSizeLimit, HeldLocks},
};

/// The maximum size in bytes of an admin tool's transaction on the etcd layer's rows that may still write to a full
/// disk, by using the disk's reserved space.
const DISK_RESERVE_TXN_BYTES_MAX: usize = 1 << 10;

/// Keys that a transaction has locked. Dropping this value releases the locks.
pub struct LockedKeys {
    gateway: Gateway,
    locks: HeldLocks,
}

impl Gateway {
    /// Runs `program` as a transaction. With an `id`, a retry of the request changes nothing and returns the same
    /// results.
    pub fn transact(
        &self,
        program: Program,
        id: Option<WriteId>,
    ) -> impl Future<Output = Result<ProgramResult, Error>> {
        self.transact_with_key_limit(program, id, PROGRAM_KEYS_MAX)
    }

    /// Runs `program` as a transaction with up to [`Self::large_transaction_keys_max`] keys.
    pub fn transact_large(&self, program: Program) -> impl Future<Output = Result<ProgramResult, Error>> {
        self.transact_with_key_limit(program, None, self.large_transaction_keys_max())
    }

    /// Returns the maximum number of keys in a Redis transaction. From `ClusterVersion::RELEASE_0_2_0` on, it exceeds
    /// the `PROGRAM_KEYS_MAX` of other transactions, because a Redis client cannot split a command without losing
    /// atomicity.
    pub fn large_transaction_keys_max(&self) -> usize {
        if self.router.is_cluster_version_below(ClusterVersion::RELEASE_0_2_0) {
            PROGRAM_KEYS_MAX
        } else {
            REDIS_TXN_KEYS_MAX
        }
    }

    async fn transact_with_key_limit(
        &self,
        program: Program,
        id: Option<WriteId>,
        keys_max: usize,
    ) -> Result<ProgramResult, Error> {
        let id = id.map(|id| {
            self.scope_write_id_to_caller(id, program.key_accesses().map(|(key, _)| key.len()).max().unwrap_or(0))
        });
        if self.has_etcd_access && program.key_accesses().any(|(key, _)| is_reserved_key(key)) {
            return Box::pin(self.transact_for_admin_tool(program, id)).await;
        }
        let txn = self.transactions.prepare(program, id, FastPathSizeLimit::Standard, |program, uses| {
            self.check_program(program, uses, keys_max)
        })?;
        let key_and_size = RequestKeyAndSize(txn.keys().next().cloned().unwrap_or_default(), txn.program().bytes());
        let may_write = || txn.program().key_accesses().any(|(_, key_use)| key_use.may_write);
        let send = || {
            self.run_with_key_metrics(
                "txn",
                key_and_size,
                |result: &ProgramResult| encoded_size_bytes(result),
                self.transactions.run(&txn),
            )
        };
        if txn.keys().any(|key| is_reserved_key(key)) {
            return self.guard_etcd_range(may_write(), send).await;
        }
        send().await
    }

    /// Runs a transaction on the rows of the etcd layer for an administrative tool, such as `matrixkv ctl`.
    async fn transact_for_admin_tool(&self, program: Program, id: Option<WriteId>) -> Result<ProgramResult, Error> {
        // Let small transactions use the disk's reserved space. An administrator who deletes an etcd keyspace to free a
        // full disk must first write that keyspace's metadata row.
        let may_use_reserve = program.bytes() <= DISK_RESERVE_TXN_BYTES_MAX;
        let steps = program.then.len();
        let program = match self.router.keyspaces() {
            Some(keyspaces) => keyspaces.with_etcd_write_fence(program),
            None => program,
        };
        let txn = self.transactions.prepare(program, id, FastPathSizeLimit::Standard, |program, uses| {
            self.check_program(program, uses, PROGRAM_KEYS_MAX)
        })?;
        let key_and_size = RequestKeyAndSize(txn.keys().next().cloned().unwrap_or_default(), txn.program().bytes());
        let may_write = txn.program().key_accesses().any(|(_, key_use)| key_use.may_write);
        let request = async {
            if may_use_reserve {
                self.transactions.run_with_disk_reserve(&txn).await
            } else {
                self.transactions.run(&txn).await
            }
        };
        let mut result = self
            .guard_etcd_range(may_write, || self.run_with_key_metrics("txn", key_and_size, encoded_size_bytes, request))
            .await?;
        // Drop the results of the steps that `with_etcd_write_fence` appended to the program. The client did not send
        // those steps, and expects no results for them.
        if let Some(results) = result.results.as_mut().filter(|_| result.conditions_held) {
            results.truncate(steps);
        }
        Ok(result)
    }

    pub(super) fn check_program(
        &self,
        program: &Program,
        uses: &[(&Bytes, KeyUse)],
        keys_max: usize,
    ) -> Result<(), Error> {
        self.check_key_access_and_limits(uses.iter().map(|(key, key_use)| (*key, key_use.may_write)), keys_max)?;
        program.value_lengths().try_for_each(|bytes| self.transactions.check_value_size(bytes))?;
        self.transactions.check_write_size(program.bytes())
    }

    /// Reads `keys` atomically, and locks them only if they change during the read. Each key's flag requests its value,
    /// and `wants_time` requests [`ObservedKey::unix_time_millis`].
    pub async fn read_atomic(
        &self,
        keys: BTreeMap<Bytes, bool>,
        wants_time: bool,
    ) -> Result<BTreeMap<Bytes, ObservedKey>, Error> {
        self.check_key_access_and_limits(keys.keys().map(|key| (key, false)), self.large_transaction_keys_max())?;
        let keys = Vec::from_iter(keys);
        let key_and_size = RequestKeyAndSize(keys.first().map(|(key, _)| key.clone()).unwrap_or_default(), 0);
        let read = || {
            self.run_with_key_metrics(
                "txn",
                key_and_size,
                encoded_size_bytes,
                self.transactions.read_atomically(&keys, wants_time),
            )
        };
        let observed = if has_reserved_key(&keys) { self.guard_etcd_range(false, read).await? } else { read().await? };
        Ok(keys.into_iter().map(|(key, _)| key).zip(observed).collect())
    }

    /// Locks and reads the keys in `uses`. Waits for keys that other transactions have locked.
    pub async fn lock(&self, uses: BTreeMap<Bytes, KeyUse>) -> Result<LockedKeys, Error> {
        self.check_key_access_and_limits(
            uses.iter().map(|(key, key_use)| (key, key_use.may_write)),
            self.large_transaction_keys_max(),
        )?;
        if uses.is_empty() {
            return Err(Error::invalid("a transaction must lock at least one key"));
        }
        let uses = Vec::from_iter(uses);
        let key_and_size = RequestKeyAndSize(uses[0].0.clone(), 0);
        let is_guarded = has_reserved_key(&uses);
        let deadline = self.transactions.deadline();
        let lock = || self.run_with_key_metrics("hold", key_and_size, |_| 0, self.transactions.lock(uses, deadline));
        let locks = if is_guarded { self.guard_etcd_range(false, lock).await? } else { lock().await? };
        Ok(LockedKeys { gateway: self.clone(), locks })
    }

    /// Locks one row of the etcd layer for writing. Unlike [`Self::lock`], this is an internal request, so it is
    /// neither authorized nor measured.
    pub(super) async fn lock_etcd_row(&self, key: Bytes) -> Result<LockedKeys, Error> {
        check_key_size(&key, self.limits.key_bytes_max).map_err(Error::invalid)?;
        self.router.require_store_registered()?;
        let locks = self.transactions.lock(vec![(key, KeyUse::UPDATE)], self.transactions.deadline()).await?;
        Ok(LockedKeys { gateway: self.clone(), locks })
    }

    /// Compare-and-swap: applies the write if its key still has `version`, and returns whether it did. `revision` is
    /// the shard's revision at which the caller read that version. Unlike a plain write, this one has a transaction id,
    /// so its outcome can be looked up if the response is lost, even after a leader change.
    pub async fn compare_and_swap(
        &self,
        version: Option<u64>,
        revision: u64,
        Write { key, edit, ttl, .. }: Write,
    ) -> Result<bool, Error> {
        self.check_key_access_and_limits([(&key, true)].into_iter(), PROGRAM_KEYS_MAX)?;
        let when = version.map_or(When::Absent, When::Version);
        let then = vec![Step::Write(key.clone(), edit, ttl)];
        let program = Program {
            conditions: vec![(key.clone(), KeyCondition::ExistenceOrVersion(when))],
            then,
            otherwise: Vec::new(),
        };
        let kind = if program.only_deletes_keys() { "delete" } else { "set" };
        let key_and_size = RequestKeyAndSize(key.clone(), program.bytes());
        let is_guarded = is_reserved_key(&key);
        let swap = self.transactions.compare_and_swap(key, revision, program);
        let send = || self.run_with_key_metrics(kind, key_and_size, |_| 0, swap);
        if is_guarded { self.guard_etcd_range(true, send).await } else { send().await }
    }

    /// Checks the caller's permissions and the limits on key count and length. Each key is paired with whether it may
    /// be written.
    pub(super) fn check_key_access_and_limits<'a>(
        &self,
        mut keys: impl ExactSizeIterator<Item = (&'a Bytes, bool)> + Clone,
        keys_max: usize,
    ) -> Result<(), Error> {
        keys.clone().try_for_each(|(key, may_write)| self.caller.require_key_access(key, !may_write))?;
        if keys.len() > keys_max {
            return Err(Error::invalid(format!("a transaction has {} keys; the limit is {keys_max}", keys.len())));
        }
        keys.try_for_each(|(key, _)| check_key_size(key, self.limits.key_bytes_max)).map_err(Error::invalid)?;
        self.router.require_registered()?;
        self.router.require_store_registered()
    }
}

impl LockedKeys {
    /// Returns the state of the keys at the time they were locked. It must not be shown to a client until
    /// [`Self::commit`] has succeeded, because only that proves that the locks were held throughout.
    pub fn observed_key_states(&self) -> &BTreeMap<Bytes, ObservedKey> {
        &self.locks.observed_key_states
    }

    /// Commits the transaction: applies `changes` and releases all its locks. The commit succeeds only if none of the
    /// locks was lost in the meantime.
    pub async fn commit(self, changes: BTreeMap<Bytes, Change>) -> Result<(), Error> {
        self.gateway.run_with_metrics("txn", self.gateway.transactions.commit(self.locks, changes)).await
    }
}

/// Returns whether any of the ascending `keys` lies in the etcd layer's range.
fn has_reserved_key<T>(keys: &[(Bytes, T)]) -> bool {
    keys.last().is_some_and(|(key, _)| is_reserved_key(key))
}
