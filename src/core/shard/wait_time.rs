//! Adjusts the times in a request for how long it has waited for a lock, a leader or a retry.

use std::{sync::Arc, time::Duration};

use super::KvMachine;
use crate::{
    planted,
    raft::Machine,
    wire::{Op, RangeOp},
};

/// Adjusts `op` after it has waited for `waited`. A TTL with an absolute deadline gets shorter, and the time of a
/// frozen shard advances. A TTL that was given as a duration is unchanged, since it starts only when the write is
/// applied.
///
/// Every component that delays a request must call this for its own part of the delay.
#[inline]
pub fn deduct_wait(op: &mut Op, waited: Duration) {
    let millis = waited.as_millis() as u64;
    planted!(IgnoreWaits, let millis = 0);
    if millis == 0 {
        return;
    }
    match op {
        Op::Write(write) => write.ttl.deduct_wait(millis),
        Op::Txn(op) if op.has_absolute_expiry() => Arc::make_mut(op).deduct_wait(millis),
        Op::Range(op) => {
            // A shard time of zero means that there are no TTLs. If decoding fails, the receiver rejects the request.
            if let RangeOp::Absorb { right, .. } = &mut **op
                && let Ok(mut machine) = KvMachine::decode(&right.machine)
                && machine.time > 0
            {
                machine.advance_frozen(machine.time + millis);
                right.machine = machine.encode_metadata().into();
            }
        }
        _ => {}
    }
}
