//! The keys that a user with prefixes may use in a shared keyspace. As in etcd, a request that names any other key is
//! refused as a whole, and never filtered. Locks and elections run as transactions, so they need no rule of their own.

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
    mvcc::{Draft, LeasedKeys, View},
};

/// Ranges of keys that do not touch each other.
struct Keys(Vec<KeyRange>);

impl Keys {
    fn readable(user: &User) -> Keys {
        Keys(KeyRange::union(user.readable(&KeyRange::all())))
    }

    fn writable(user: &User) -> Keys {
        Keys(KeyRange::union(user.writable_prefixes().iter().map(|prefix| KeyRange::of_prefix(prefix)).collect()))
    }

    /// Whether they include all keys that `key` and `range_end` stand for. An empty range counts as its first key.
    fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
        let wanted = key_range(key, range_end).unwrap_or_else(|| KeyRange::of_key(key));
        self.0.iter().any(|range| range.covers(&wanted))
    }
}

/// Whether all compares and the operations of both branches are allowed, at any depth. A writable key is also readable,
/// so `prev_kv` needs no check.
fn allows(txn: &TxnRequest, readable: &Keys, writable: &Keys) -> bool {
    txn.compare.iter().all(|compare| readable.cover(&compare.key, &compare.range_end))
        && txn.ops().all(|op| match op {
            Op::Range(range) => readable.cover(&range.key, &range.range_end),
            Op::Put(put) => writable.cover(&put.key, &[]),
            Op::Delete(delete) => writable.cover(&delete.key, &delete.range_end),
            Op::Txn(nested) => allows(nested, readable, writable),
        })
}

/// Adds the leases to which `txn` may attach a key.
fn add_leases(txn: &TxnRequest, leases: &mut BTreeSet<i64>) {
    for op in txn.ops() {
        match op {
            Op::Put(put) if put.lease != 0 => _ = leases.insert(put.lease),
            Op::Txn(nested) => add_leases(nested, leases),
            _ => {}
        }
    }
}

fn demand(is_allowed: bool) -> Result<(), Status> {
    if is_allowed { Ok(()) } else { Err(Status::PERMISSION_DENIED) }
}

impl Session {
    /// Refuses a transaction that names a key beyond the caller's prefixes.
    pub fn demand_keys(&self, txn: &TxnRequest) -> Result<(), Status> {
        demand(
            self.caller.limited_user().is_none_or(|user| allows(txn, &Keys::readable(&user), &Keys::writable(&user))),
        )
    }

    /// Refuses a watch of keys that the caller may not read.
    pub fn demand_watch(&self, request: &WatchCreateRequest) -> Result<(), Status> {
        let key = if request.key.is_empty() { &[0][..] } else { &request.key };
        demand(self.caller.limited_user().is_none_or(|user| Keys::readable(&user).cover(key, &request.range_end)))
    }

    /// Refuses to show the names of `keys` unless the caller may read them all.
    pub fn demand_readable(&self, keys: &[Bytes]) -> Result<(), Status> {
        demand(self.caller.limited_user().is_none_or(|user| keys.iter().all(|key| user.may_read(key))))
    }

    /// Refuses a compaction unless the caller may write all keys, since it removes the history of all.
    pub fn demand_whole_keyspace(&self) -> Result<(), Status> {
        demand(self.write_limit().is_none())
    }

    /// The command that revokes a lease for the caller. The sequencer checks the keys, so none can be attached between the
    /// check and their deletion.
    pub fn revocation(&self, id: i64) -> Command {
        match self.write_limit() {
            Some(prefixes) => Command::LimitedRevoke(LimitedRevoke { id, prefixes }),
            None => Command::Revoke(id),
        }
    }

    /// As [`Self::demand_lease`], for each lease to which `txn` may attach a key.
    pub async fn demand_leases(&self, txn: &TxnRequest) -> Result<(), Status> {
        let mut leases = BTreeSet::new();
        add_leases(txn, &mut leases);
        for lease in leases {
            self.demand_lease(lease).await?;
        }
        Ok(())
    }

    /// Refuses the use of a lease that has a key which the caller may not write. This node reads the keys itself, so
    /// that a keep-alive does not wait for a round of the sequencer.
    pub async fn demand_lease(&self, lease: i64) -> Result<(), Status> {
        // The id zero would match all keys without a lease.
        let Some(prefixes) = self.write_limit().filter(|_| lease != 0) else { return Ok(()) };
        let read = || async {
            let mut draft = Draft::new(View::new(self.mirror(), self.patience));
            LeasedKeys::are_within(&mut draft, lease, &prefixes).await
        };
        demand(Box::pin(self.reread(&TxnRequest::default(), read)).await?)
    }

    /// The prefixes of the keys that the caller may write; `None` if no prefix limits that.
    fn write_limit(&self) -> Option<Vec<Bytes>> {
        let prefixes = self.caller.limited_user()?.writable_prefixes();
        (!prefixes.iter().any(Bytes::is_empty)).then_some(prefixes)
    }
}
