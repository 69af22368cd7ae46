//! Checks which keys a user who is restricted to key prefixes may use in a shared keyspace. As in etcd, a request that
//! refers to any other key is rejected as a whole, never filtered. Locks and elections run as transactions, so they
//! need no separate rules.

use std::collections::BTreeSet;

use bytes::Bytes;
use matrixkv_base::types::{KeyRange, User};

use super::session::Session;
use crate::{
    format::{
        Status,
        call::{Command, LimitedRevoke},
        proto::{Op, TxnRequest, WatchCreateRequest, key_range},
    },
    mvcc::{KeyspaceView, LeasedKeys, UncommittedKeyspace},
};

/// A set of keys, stored as ranges that neither overlap nor touch.
struct KeySet(Vec<KeyRange>);

impl KeySet {
    fn readable(user: &User) -> KeySet {
        KeySet(KeyRange::union(user.readable_ranges(&KeyRange::all())))
    }

    fn writable(user: &User) -> KeySet {
        KeySet(KeyRange::union(user.writable_prefixes().iter().map(|prefix| KeyRange::of_prefix(prefix)).collect()))
    }

    /// Returns whether the set contains all keys in the range given by `key` and `range_end`. An empty range is treated
    /// as its start key.
    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let wanted = key_range(key, range_end).unwrap_or_else(|| KeyRange::of_key(key));
        self.0.iter().any(|range| range.covers(&wanted))
    }
}

/// Returns whether all compares, and the operations of both branches, are permitted, including those of nested
/// transactions. A writable key is always readable, so `prev_kv` needs no separate check.
fn is_txn_permitted(txn: &TxnRequest, readable: &KeySet, writable: &KeySet) -> bool {
    txn.compare.iter().all(|compare| readable.covers(&compare.key, &compare.range_end))
        && txn.ops().all(|op| match op {
            Op::Range(range) => readable.covers(&range.key, &range.range_end),
            Op::Put(put) => writable.covers(&put.key, &[]),
            Op::Delete(delete) => writable.covers(&delete.key, &delete.range_end),
            Op::Txn(nested) => is_txn_permitted(nested, readable, writable),
        })
}

/// Adds the ids of the leases to which `txn` may attach a key to `leases`.
fn collect_attached_lease_ids(txn: &TxnRequest, leases: &mut BTreeSet<i64>) {
    for op in txn.ops() {
        match op {
            Op::Put(put) if put.lease != 0 => _ = leases.insert(put.lease),
            Op::Txn(nested) => collect_attached_lease_ids(nested, leases),
            _ => {}
        }
    }
}

fn require_allowed(is_allowed: bool) -> Result<(), Status> {
    if is_allowed { Ok(()) } else { Err(Status::PERMISSION_DENIED) }
}

impl Session {
    /// Rejects a transaction that refers to a key outside the caller's prefixes.
    pub fn require_key_permissions(&self, txn: &TxnRequest) -> Result<(), Status> {
        require_allowed(
            self.caller
                .restricted_user()
                .is_none_or(|user| is_txn_permitted(txn, &KeySet::readable(&user), &KeySet::writable(&user))),
        )
    }

    /// Rejects a watch on keys that the caller may not read.
    pub fn require_watchable(&self, request: &WatchCreateRequest) -> Result<(), Status> {
        let key = if request.key.is_empty() { &[0][..] } else { &request.key };
        require_allowed(
            self.caller.restricted_user().is_none_or(|user| KeySet::readable(&user).covers(key, &request.range_end)),
        )
    }

    /// Fails unless the caller may read all of `keys`. Called before their names are revealed.
    pub fn require_readable(&self, keys: &[Bytes]) -> Result<(), Status> {
        require_allowed(self.caller.restricted_user().is_none_or(|user| keys.iter().all(|key| user.may_read(key))))
    }

    /// Fails unless the caller may write all keys. A compaction requires this, because it removes the history of every
    /// key.
    pub fn require_whole_keyspace(&self) -> Result<(), Status> {
        require_allowed(self.writable_prefixes().is_none())
    }

    /// Returns the command that revokes the lease `id` with the caller's permissions. The sequencer (the task that
    /// orders a keyspace's writes) checks the attached keys, so that no key can be attached between the check and the
    /// deletion.
    pub fn revoke_command(&self, id: i64) -> Command {
        match self.writable_prefixes() {
            Some(prefixes) => Command::RevokeLeaseWithinPrefixes(LimitedRevoke { id, prefixes }),
            None => Command::RevokeLease(id),
        }
    }

    /// Checks each lease to which `txn` may attach a key, and fails if the lease already has a key that the caller may
    /// not write. See [`Self::require_lease_permission`].
    pub async fn require_txn_lease_permissions(&self, txn: &TxnRequest) -> Result<(), Status> {
        let mut leases = BTreeSet::new();
        collect_attached_lease_ids(txn, &mut leases);
        for lease in leases {
            self.require_lease_permission(lease).await?;
        }
        Ok(())
    }

    /// Rejects the use of a lease that is attached to a key which the caller may not write. This node reads the keys
    /// itself, so that a keep-alive does not have to queue behind writes at the keyspace's sequencer (the task that
    /// orders its writes).
    pub async fn require_lease_permission(&self, lease: i64) -> Result<(), Status> {
        // Skip the check for the lease id zero. It means "no lease", and so would match every key without a lease.
        let Some(prefixes) = self.writable_prefixes().filter(|_| lease != 0) else { return Ok(()) };
        let read = || async {
            let mut draft = UncommittedKeyspace::new(KeyspaceView::new(self.cache(), self.memory_wait_timeout));
            LeasedKeys::all_have_prefix(&mut draft, lease, &prefixes).await
        };
        require_allowed(Box::pin(self.read_with_retries(&TxnRequest::default(), read)).await?)
    }

    /// Returns the key prefixes that the caller may write, or `None` if its writes are not restricted to prefixes.
    fn writable_prefixes(&self) -> Option<Vec<Bytes>> {
        let prefixes = self.caller.restricted_user()?.writable_prefixes();
        (!prefixes.iter().any(Bytes::is_empty)).then_some(prefixes)
    }
}
