//! Keeps the times in a request true while it waits for a lock, a leader or a retry.

use std::{sync::Arc, time::Duration};

use super::KvMachine;
use crate::{
    planted,
    raft::Machine,
    wire::{Op, RangeOp},
};

/// Adjusts `op` after it has waited for this long: a TTL whose end a client has named is shorter now, and the time of a
/// frozen shard is later. A TTL that was given as a duration begins only with its write.
///
/// Each place that holds a request back calls this for its own wait.
#[inline]
pub fn count_wait(op: &mut Op, waited: Duration) {
    let millis = waited.as_millis() as u64;
    planted!(IgnoreWaits, let millis = 0);
    if millis == 0 {
        return;
    }
    match op {
        Op::Write(write) => write.ttl.count_wait(millis),
        Op::Txn(op) if op.has_named_end() => Arc::make_mut(op).count_wait(millis),
        Op::Range(op) => {
            // A shard with the time zero has no TTL. The receiver refuses a machine that does not decode.
            if let RangeOp::Absorb { right, .. } = &mut **op
                && let Ok(mut machine) = KvMachine::decode(&right.machine)
                && machine.time > 0
            {
                machine.advance_frozen(machine.time + millis);
                right.machine = machine.row().into();
            }
        }
        _ => {}
    }
}
