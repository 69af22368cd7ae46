//! Enforces the limits on the size of a request, and on the pending requests of a store.

use super::waiting::PendingDataRequests;
use crate::{
    store::StoreConfig,
    wire::{Op, RangeOp, Refusal, TxnOp, check_key_size, check_value_size},
};

/// A write counts as small, and gets extra headroom under overload, if its size is at most
/// [`StoreConfig::pending_request_bytes_max`] divided by this.
const SMALL_WRITES_PER_PENDING_LIMIT: usize = 1024;
/// Small writes may exceed [`StoreConfig::pending_request_bytes_max`] by that limit divided by this value.
const SMALL_WRITE_HEADROOM_DIVISOR: usize = 8;

/// Rejects `op` as overloaded if the store has too many pending requests or bytes.
pub fn check_load(op: &Op, pending: &PendingDataRequests, config: &StoreConfig) -> Result<(), Refusal> {
    let bytes = pending.bytes();
    // Never reject a request that finishes a transaction or a merge. The pending requests may be waiting for the locks
    // that it releases, or for a transaction that needs the keys of the shard being merged.
    let is_exempt = matches!(op, Op::Txn(op) if op.finishes_txn())
        || matches!(op, Op::Range(op) if matches!(**op, RangeOp::AbsorbRightNeighbour { .. }));
    // Raise the limit on pending bytes a little if this is a small write, so that large writes cannot fill the whole
    // limit and starve small ones.
    let limit = config.pending_request_bytes_max;
    let limit = if op.bytes() <= limit / SMALL_WRITES_PER_PENDING_LIMIT {
        limit + limit / SMALL_WRITE_HEADROOM_DIVISOR
    } else {
        limit
    };
    if !op.is_read() && !is_exempt && bytes > 0 && bytes + op.bytes() > limit {
        let reason = "too many bytes of writes are pending in this store (limits.memory-max)";
        return Err(Refusal::overloaded(reason.into()));
    }
    if pending.len() >= config.pending_requests_max && !is_exempt {
        return Err(Refusal::overloaded("too many requests wait in this store".into()));
    }
    Ok(())
}

pub fn check_limits(op: &Op, config: &StoreConfig) -> Result<(), Refusal> {
    if let Op::Txn(op) = op {
        return check_transaction(op, config);
    }
    if let Op::Range(op) = op {
        // Do not apply the key length limit to range operations. A range may start just after a key of the maximum
        // length, which makes its start key one byte longer than the limit.
        let is_empty = matches!(&**op, RangeOp::MergeIntoLeftNeighbour(key) if key.is_empty())
            || matches!(&**op, RangeOp::ListForWatch { range, .. } | RangeOp::Delete(range) if !range.contains(&range.start));
        return if is_empty { Err(Refusal::invalid("the range or the key is empty".into())) } else { Ok(()) };
    }
    // Do not apply the key length limit to the start key of a scan or export. Each page starts where the previous one
    // ended, which may be just after a key of the maximum length, or at a key that was written before the limit was
    // lowered.
    let is_page = matches!(op, Op::Scan { .. } | Op::Export { .. });
    if !is_page {
        check_key_size(op.key(), config.key_bytes_max)?;
    }
    check_value_size(op.value_bytes(), config.value_bytes_max)?;
    match op {
        Op::Scan { range, .. } if !range.end.is_empty() && range.end < range.start => {
            Err(Refusal::invalid("the end of the scan is before its start".into()))
        }
        _ => Ok(()),
    }
}

/// Checks a transaction's keys and values against this node's limits, since nodes may be configured differently. A
/// request that finishes a transaction is never rejected, because it has to release the locks.
fn check_transaction(op: &TxnOp, config: &StoreConfig) -> Result<(), Refusal> {
    let primary = if let TxnOp::Lock(lock) = op { Some(&lock.owner.primary) } else { None };
    let key_max = config.key_bytes_max;
    let value_max = config.value_bytes_max;
    let mut keys = op.keys().filter(|key| Some(*key) != primary && !op.finishes_txn());
    keys.try_for_each(|key| check_key_size(key, key_max))?;
    let Some(program) = op.program() else { return Ok(()) };
    program.value_lengths().try_for_each(|bytes| check_value_size(bytes, value_max)).map_err(Refusal::from)
}
