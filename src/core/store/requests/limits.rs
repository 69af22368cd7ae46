//! Enforces the limits on the size of a request, and on the pending requests of a store.

use super::waiting::PendingDataRequests;
use crate::{
    store::StoreConfig,
    wire::{Op, Program, RangeOp, Refusal, TxnOp},
};

/// A write counts as small if its size is at most the limit for pending bytes divided by this.
const SMALL_WRITE_DIVISOR: usize = 1024;
/// Small writes may exceed the limit for pending bytes by that limit divided by this.
const HEADROOM_DIVISOR: usize = 8;

/// Rejects `op` as overloaded if the store has too many pending requests or bytes.
pub fn check_load(op: &Op, waiting: &PendingDataRequests, config: &StoreConfig) -> Result<(), Refusal> {
    let bytes = waiting.bytes();
    // Never reject the end of a transaction or an `Absorb`. The pending requests may be waiting for exactly this one,
    // or for a transaction that needs the frozen shard.
    let is_ending = matches!(op, Op::Txn(op) if op.finishes_txn())
        || matches!(op, Op::Range(op) if matches!(**op, RangeOp::Absorb { .. }));
    // Give small writes extra room, so that large ones cannot starve them.
    let most = config.requests_bytes_max;
    let most = if op.bytes() <= most / SMALL_WRITE_DIVISOR { most + most / HEADROOM_DIVISOR } else { most };
    if !op.is_read() && !is_ending && bytes > 0 && bytes + op.bytes() > most {
        let why = "too many bytes wait in this store (limits.memory-max)";
        return Err(Refusal::overloaded(why.into()));
    }
    if waiting.len() >= config.requests_max && !is_ending {
        return Err(Refusal::overloaded("too many requests wait in this store".into()));
    }
    Ok(())
}

pub fn check_limits(op: &Op, config: &StoreConfig) -> Result<(), Refusal> {
    if let Op::Txn(op) = op {
        return check_transaction(op, config);
    }
    if let Op::Range(op) = op {
        // Check no key length here: a range may start just after a key of the maximum length.
        let is_empty = matches!(&**op, RangeOp::Merge(key) if key.is_empty())
            || matches!(&**op, RangeOp::List { range, .. } | RangeOp::Delete(range) if !range.contains(&range.start));
        return if is_empty { Err(Refusal::invalid("the range or the key is empty".into())) } else { Ok(()) };
    }
    let key_bytes = op.key().len();
    // Exempt pages from the key limit. A page starts where the last one ended, which may be just after a key of the
    // maximum length, or at a key from before the limit was lowered.
    let is_page = matches!(op, Op::Scan { .. } | Op::Export { .. });
    if !is_page && !(1..=config.key_bytes_max).contains(&key_bytes) {
        let max = config.key_bytes_max;
        return Err(Refusal::invalid(format!("key: {key_bytes} bytes; 1 to {max} are valid")));
    }
    let value_bytes = op.value_bytes();
    let max = config.value_bytes_max;
    if value_bytes > max {
        return Err(Refusal::invalid(format!("value: {value_bytes} bytes; 0 to {max} are valid")));
    }
    match op {
        Op::Scan { range, .. } if !range.end.is_empty() && range.end < range.start => {
            Err(Refusal::invalid("a scan that ends before it begins".into()))
        }
        _ => Ok(()),
    }
}

/// Checks a transaction's keys and values against this node's limits, since nodes may be configured differently. The
/// end of a transaction is never rejected, because its keys are locked.
fn check_transaction(op: &TxnOp, config: &StoreConfig) -> Result<(), Refusal> {
    let primary = if let TxnOp::Lock(take) = op { Some(&take.owner.primary) } else { None };
    let key_max = config.key_bytes_max;
    let value_max = config.value_bytes_max;
    let mut keys = op.keys().filter(|key| Some(*key) != primary && !op.finishes_txn());
    keys.try_for_each(|key| Program::check_key(key, key_max)).map_err(Refusal::invalid)?;
    let Some(program) = op.program() else { return Ok(()) };
    program.value_lengths().try_for_each(|bytes| Program::check_value(bytes, value_max)).map_err(Refusal::invalid)
}
