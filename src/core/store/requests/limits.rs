//! The limits on the size of a request, and on the requests that wait in a store.

use super::waiting::WaitingRequests;
use crate::{
    store::StoreConfig,
    wire::{Op, Program, RangeOp, Refusal, TxnOp},
};

/// A write is short if it has at most this part of the bytes that may wait.
const SHORT_PART: usize = 1024;
/// Short writes may take this part more.
const SPARE_PART: usize = 8;

pub fn check_load(op: &Op, waiting: &WaitingRequests, config: &StoreConfig) -> Result<(), Refusal> {
    let bytes = waiting.bytes();
    // The requests that fill the store may wait for just this one, or for a transaction that needs the frozen shard.
    let is_ending = matches!(op, Op::Txn(op) if op.is_ending())
        || matches!(op, Op::Range(op) if matches!(**op, RangeOp::Absorb { .. }));
    // Long writes must not keep short ones out.
    let most = config.requests_bytes_max;
    let most = if op.bytes() <= most / SHORT_PART { most + most / SPARE_PART } else { most };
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
        // The start of a range may lie just behind the longest key.
        let is_empty = matches!(&**op, RangeOp::Merge(key) if key.is_empty())
            || matches!(&**op, RangeOp::List { range, .. } | RangeOp::Delete(range) if !range.contains(&range.start));
        return if is_empty { Err(Refusal::invalid("the range or the key is empty".into())) } else { Ok(()) };
    }
    let key_bytes = op.key().len();
    // A page begins where the last one ended: behind the longest key, or at a key from before the limit was lowered.
    let is_page = matches!(op, Op::Scan { .. } | Op::Export { .. });
    if !is_page && !(1..=config.key_bytes_max).contains(&key_bytes) {
        let max = config.key_bytes_max;
        return Err(Refusal::invalid(format!("key: {key_bytes} bytes; 1 to {max} are valid")));
    }
    let (value_bytes, max) = (op.value_bytes(), config.value_bytes_max);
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

/// The nodes may be configured differently. The end of a transaction is never refused, since its keys are locked.
fn check_transaction(op: &TxnOp, config: &StoreConfig) -> Result<(), Refusal> {
    let primary = if let TxnOp::Lock(take) = op { Some(&take.owner.primary) } else { None };
    let (key_max, value_max) = (config.key_bytes_max, config.value_bytes_max);
    let mut keys = op.keys().filter(|key| Some(*key) != primary && !op.is_ending());
    keys.try_for_each(|key| Program::check_key(key, key_max)).map_err(Refusal::invalid)?;
    let Some(program) = op.program() else { return Ok(()) };
    program.value_lengths().try_for_each(|bytes| Program::check_value(bytes, value_max)).map_err(Refusal::invalid)
}
