//! Adjusts a request's TTLs and clock readings for the time that it has waited for a lock, a leader or a retry.

use std::{sync::Arc, time::Duration};

use super::KvMachine;
use crate::{
    raft::Machine,
    wire::{Op, RangeOp},
};

/// Adjusts `op` after it has waited for `waited`. A TTL with an absolute deadline gets shorter. A TTL that was given as
/// a duration is unchanged, since it starts only when the write is applied. If `op` is a merge request, which carries
/// the shard to be absorbed, that shard's TTL clock advances.
///
/// Every component that delays a request must call this for its own part of the delay.
#[inline]
pub fn deduct_wait_from_ttls(op: &mut Op, waited: Duration) {
    let millis = waited.as_millis() as u64;
    if millis == 0 {
        return;
    }
    match op {
        Op::Write(write) => write.ttl.deduct_elapsed_millis(millis),
        Op::Txn(op) if op.has_absolute_expiry() => Arc::make_mut(op).deduct_elapsed_millis(millis),
        Op::Range(op) => {
            // A merge request carries the state of the right-hand shard, including its shard time (the clock by which
            // TTLs expire). Advance that clock by the time that the request has waited. A time of zero stays zero,
            // because it means that the shard has no TTLs. A decoding error can be ignored here, since the receiver
            // will reject the request.
            if let RangeOp::AbsorbRightNeighbour { right, .. } = &mut **op
                && let Ok(mut machine) = KvMachine::decode(&right.encoded_state_machine)
                && machine.shard_time_millis > 0
            {
                machine.advance_clock_while_frozen(machine.shard_time_millis + millis);
                right.encoded_state_machine = machine.encode_metadata().into();
            }
        }
        _ => {}
    }
}
