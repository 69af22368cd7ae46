//! Evaluates a [`GuardedWrite`], with which `ctl restore` changes keys while clients use the keyspace.
//!
//! Invariant: a guarded write never changes a key that has an event after its revision. So it overwrites no concurrent
//! write, and neither a repeated nor a delayed copy undoes a later one (workload `etcd`).
//!
//! A compare could not ensure this. A key that was created and deleted again looks as if it had always been missing, so
//! a delayed put would bring it back. Only the log tells the two apart.

use std::collections::BTreeSet;

use bytes::Bytes;
use matrixkv_base::{probe::probe, types::KeyRange};

use crate::{
    format::{
        Error, ErrorCause,
        call::GuardedWrite,
        proto::{Op, TxnRequest},
    },
    mvcc::{
        UncommittedKeyspace,
        txn::{self, HasLease},
    },
};

/// Runs `write` on `draft`, which must have no uncommitted revision. Returns the skipped keys, except those that
/// already have the requested contents, as they do after an earlier copy of the same write.
pub(super) async fn run(
    draft: &mut UncommittedKeyspace<'_>,
    write: &GuardedWrite,
    has_lease: HasLease<'_>,
) -> Result<Vec<Bytes>, Error> {
    assert!(!draft.has_completed_revisions(), "the log lacks the events of uncommitted revisions");
    let changed = changed_keys(draft, write).await?;
    let mut unchanged = TxnRequest::default();
    let mut skipped = Vec::new();
    for request in &write.txn.success {
        let (key, wanted) = match request.op() {
            Some(Op::Put(put)) => (&put.key, Some((put.value.clone(), put.lease))),
            Some(Op::Delete(delete)) => (&delete.key, None),
            _ => return Err(Error::unavailable("a guarded write has an operation that this node does not support")),
        };
        if !changed.contains(key) {
            unchanged.success.push(request.clone());
        } else if draft.get(key).await?.map(|kv| (kv.value, kv.lease)) != wanted {
            skipped.push(key.clone());
        }
    }
    probe!(Etcd, !skipped.is_empty(), "a restore skips an etcd key that a client has just written");
    txn::run(draft, &unchanged, has_lease).await?;
    Ok(skipped)
}

/// Returns the keys of `write` that have an event after its revision.
async fn changed_keys(draft: &UncommittedKeyspace<'_>, write: &GuardedWrite) -> Result<BTreeSet<Bytes>, Error> {
    let head = draft.view.head_row().await?;
    if head.generation != write.generation || !(head.compacted.max(1)..=head.revision).contains(&write.revision) {
        return Err(ErrorCause::Compacted.into());
    }
    let mut keys = BTreeSet::new();
    write.txn.collect_keys(&mut keys);
    let mut changed = BTreeSet::new();
    if let Some((first, last)) = keys.first().zip(keys.last()) {
        let range = KeyRange { start: first.to_vec(), end: KeyRange::of_key(last).end };
        let cache = draft.view.cache;
        cache
            .visit_log(&range, write.revision, head, |event| changed.extend(keys.get(&event.key_value().key).cloned()))
            .await?;
    }
    Ok(changed)
}
