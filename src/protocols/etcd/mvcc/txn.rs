//! Evaluates an etcd transaction on an [`UncommittedKeyspace`], a view of the keyspace that collects uncommitted
//! changes. A single range, put or delete request is treated as a transaction with one operation.
//!
//! As in etcd, all compares, including those of nested transactions, see the keyspace as it was before the transaction.
//! All selected operations are validated before the first one runs.

use std::{cmp::Ordering, collections::BTreeSet};

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::types::KeyRange;

use super::{
    draft::UncommittedKeyspace,
    range::{self, key_value_memory_bytes, page_mode_with_values},
};
use crate::{
    format::{Error, ErrorCause, proto::*},
    host::{MemoryBudget, MemoryPoolKind, ResultFuture},
};

const COMPARE_VALUE: i32 = 3;

/// A callback that returns whether a lease exists, used to validate puts.
pub(crate) type HasLease<'a> = &'a (dyn Fn(i64) -> bool + Sync);

impl TxnRequest {
    pub(crate) fn may_write(&self) -> bool {
        self.any_op(|op| !matches!(op, Op::Range(_)))
    }

    /// Returns whether any range operation in the transaction specifies an explicit revision.
    pub(crate) fn has_explicit_revision(&self) -> bool {
        self.any_op(|op| matches!(op, Op::Range(range) if range.revision > 0))
    }

    /// Adds the individual keys that the transaction may read or write to `keys`. Key ranges are skipped.
    pub(crate) fn collect_keys(&self, keys: &mut BTreeSet<Bytes>) {
        let compared = self.compare.iter().filter(|compare| compare.range_end.is_empty());
        keys.extend(compared.map(|compare| compare.key.clone()));
        for op in self.ops() {
            match op {
                Op::Range(range) if range.range_end.is_empty() => drop(keys.insert(range.key.clone())),
                Op::Delete(delete) if delete.range_end.is_empty() => drop(keys.insert(delete.key.clone())),
                Op::Put(put) => drop(keys.insert(put.key.clone())),
                Op::Txn(nested) => nested.collect_keys(keys),
                Op::Range(_) | Op::Delete(_) => {}
            }
        }
    }

    /// Returns the transaction's first key, to which the metrics attribute the request.
    pub(crate) fn first_key(&self) -> Bytes {
        let of_op = |op| match op {
            Op::Range(range) => range.key.clone(),
            Op::Put(put) => put.key.clone(),
            Op::Delete(delete) => delete.key.clone(),
            Op::Txn(nested) => nested.first_key(),
        };
        self.compare
            .first()
            .map(|compare| compare.key.clone())
            .or_else(|| self.ops().next().map(of_op))
            .unwrap_or_default()
    }

    fn branch(&self, succeeded: bool) -> impl Iterator<Item = Op<'_>> {
        if succeeded { &self.success } else { &self.failure }.iter().filter_map(RequestOp::op)
    }
}

/// Runs a validated transaction, which creates at most one revision. If it fails after making some of its changes, the
/// caller must discard `draft`.
pub(crate) async fn run(
    draft: &mut UncommittedKeyspace<'_>,
    txn: &TxnRequest,
    has_lease: HasLease<'_>,
) -> Result<TxnResponse, Error> {
    let cache = draft.view.cache;
    let mut outcomes = Vec::new();
    let mut chosen = Vec::new();
    select_branches(draft, txn, &mut outcomes, &mut chosen).await?;
    // Validate the puts first, because etcd reports an invalid put before an invalid range.
    for op in &chosen {
        if let Op::Put(put) = op {
            if (put.ignore_value || put.ignore_lease) && draft.get(&put.key).await?.is_none() {
                return Err(ErrorCause::KeyNotFound.into());
            }
            if put.lease != 0 && !has_lease(put.lease) {
                return Err(ErrorCause::LeaseNotFound.into());
            }
        }
    }
    for op in &chosen {
        if let Op::Range(range) = op {
            range.check_revision(&draft.view).await?;
        }
    }
    let limits = cache.limits();
    let bytes_max =
        if draft.view.is_for_sequencer() { limits.write_response_bytes_max } else { limits.read_response_bytes_max };
    let mut budget = MemoryBudget::new(cache.host(), MemoryPoolKind::Responses, bytes_max);
    outcomes.reverse();
    let response = execute(draft, txn, &mut outcomes, &mut budget).await?;
    draft.complete_revision();
    Ok(TxnResponse { header: ResponseHeader::with_revision(draft.revision().await?), ..response })
}

/// Evaluates the compares of `txn` and of the nested transactions in the selected branches. Appends the results to
/// `outcomes`, and the selected operations other than transactions to `chosen`.
fn select_branches<'a, 't: 'a>(
    draft: &'a UncommittedKeyspace<'_>,
    txn: &'t TxnRequest,
    outcomes: &'a mut Vec<bool>,
    chosen: &'a mut Vec<Op<'t>>,
) -> ResultFuture<'a, ()> {
    async move {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && compare_holds(draft, compare).await?;
        }
        outcomes.push(succeeded);
        for op in txn.branch(succeeded) {
            match op {
                Op::Txn(nested) => select_branches(draft, nested, outcomes, chosen).await?,
                op => chosen.push(op),
            }
        }
        Ok(())
    }
    .boxed()
}

/// Returns whether `compare` holds for all keys in its range.
async fn compare_holds(draft: &UncommittedKeyspace<'_>, compare: &Compare) -> Result<bool, Error> {
    let mut rest = key_range(&compare.key, &compare.range_end);
    let mut has_keys = false;
    while let Some(range) = rest {
        let page = draft.read_page(&range, page_mode_with_values(&compare.range_end), None).await?;
        if !page.kvs.iter().all(|kv| kv_matches(kv, compare)) {
            return Ok(false);
        }
        has_keys |= !page.kvs.is_empty();
        rest = page.next_page_start.map(|start| KeyRange { start, end: range.end });
    }
    // For a missing key, numeric targets compare as zero, while a comparison of the value always fails.
    Ok(has_keys || compare.target != COMPARE_VALUE && kv_matches(&KeyValue::default(), compare))
}

fn kv_matches(kv: &KeyValue, compare: &Compare) -> bool {
    let order = match compare.target {
        0 => kv.version.cmp(&compare.version.unwrap_or_default()),
        1 => kv.create_revision.cmp(&compare.create_revision.unwrap_or_default()),
        2 => kv.mod_revision.cmp(&compare.mod_revision.unwrap_or_default()),
        COMPARE_VALUE => kv.value[..].cmp(compare.value.as_deref().unwrap_or_default()),
        _ => kv.lease.cmp(&compare.lease.unwrap_or_default()),
    };
    match compare.result {
        0 => order == Ordering::Equal,
        1 => order == Ordering::Greater,
        2 => order == Ordering::Less,
        _ => order != Ordering::Equal,
    }
}

/// Executes the success or the failure branch of `txn`. `outcomes` says, for `txn` and each nested transaction, whether
/// its comparisons held. It is the result of [`select_branches`] in reverse order, so that the next outcome can be
/// popped.
fn execute<'a>(
    draft: &'a mut UncommittedKeyspace<'_>,
    txn: &'a TxnRequest,
    outcomes: &'a mut Vec<bool>,
    budget: &'a mut MemoryBudget<'_>,
) -> ResultFuture<'a, TxnResponse> {
    async move {
        let succeeded = outcomes.pop().expect("select_branches recorded an outcome for each executed transaction");
        let mut responses = Vec::with_capacity(txn.branch(succeeded).count());
        for op in txn.branch(succeeded) {
            let mut response = ResponseOp::default();
            match op {
                Op::Range(request) => response.response_range = Some(range::read(draft, request, budget).await?),
                Op::Put(request) => response.response_put = Some(put(draft, request, budget).await?),
                Op::Delete(request) => {
                    response.response_delete_range = Some(Box::pin(delete(draft, request, budget)).await?);
                }
                Op::Txn(nested) => response.response_txn = Some(execute(draft, nested, outcomes, budget).await?),
            }
            responses.push(response);
        }
        Ok(TxnResponse { header: ResponseHeader::with_revision(0), succeeded, responses })
    }
    .boxed()
}

async fn put(
    draft: &mut UncommittedKeyspace<'_>,
    request: &PutRequest,
    budget: &mut MemoryBudget<'_>,
) -> Result<PutResponse, Error> {
    let before = draft.get(&request.key).await?;
    let kept = || before.as_ref().ok_or(ErrorCause::KeyNotFound);
    let value = if request.ignore_value { kept()?.value.clone() } else { request.value.clone() };
    let lease = if request.ignore_lease { kept()?.lease } else { request.lease };
    let prev_kv = before.clone().filter(|_| request.prev_kv);
    budget.charge(prev_kv.as_ref().map_or(0, key_value_memory_bytes))?;
    draft.put(request.key.clone(), value, lease, before).await?;
    Ok(PutResponse { header: ResponseHeader::with_revision(draft.revision().await?), prev_kv })
}

async fn delete(
    draft: &mut UncommittedKeyspace<'_>,
    request: &DeleteRangeRequest,
    budget: &mut MemoryBudget<'_>,
) -> Result<DeleteRangeResponse, Error> {
    let mut deleted = 0;
    let mut prev_kvs = Vec::new();
    if let Some(range) = key_range(&request.key, &request.range_end) {
        let visit = |kv: &KeyValue| {
            deleted += 1;
            if request.prev_kv {
                budget.charge(key_value_memory_bytes(kv))?;
                prev_kvs.push(kv.clone());
            }
            Ok(())
        };
        draft.delete(&range, page_mode_with_values(&request.range_end), visit).await?;
    }
    Ok(DeleteRangeResponse { header: ResponseHeader::with_revision(draft.revision().await?), deleted, prev_kvs })
}
