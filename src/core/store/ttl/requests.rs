//! Keeps requests from seeing expired keys. A replica cannot simply hide such a key, because the next leader's clock
//! may lag, and the key would then reappear. The leader therefore proposes the key's removal first, and the request
//! follows that removal in the log.
//!
//! A consistent snapshot or an export cannot wait for removals once its read view is pinned. So before pinning the
//! view, the leader writes its current time to the raft log, and no later leader's clock can fall behind that time. The
//! view then hides the keys that are past their expiry and its grace period at that time.

use super::TtlScheduler;
use crate::{
    invariant::invariant,
    probe::probe,
    raft::RejectionReason,
    shard::{EXPIRY_GRACE_MILLIS, KvMachine},
    store::{
        context::Context,
        lifecycle::replica::Replica,
        requests::{read::TtlReadTimestamps, waiting::PendingDataRequest},
    },
    types::Instant,
    wire::{Op, RangeOp, Ttl, TxnOp, Write},
};

impl Replica {
    /// Returns whether the command for `op` must carry a timestamp from the shard's TTL clock.
    pub fn needs_ttl_timestamp(&self, op: &Op) -> bool {
        match op {
            // A write that keeps the key's existing TTL also needs a timestamp, because its watch event reports how
            // much of that TTL is left.
            Op::Write(write) => write.needs_shard_time() || write.ttl == Ttl::Keep && self.ttl.has_ttl_clock(),
            // A transaction needs a timestamp because it removes the expired keys that it touches. A lock request gets
            // one even in a shard without TTLs, because the first timestamp starts the shard's TTL clock. Without that
            // clock, a new leader would not scan the rows, and would miss the locks taken under earlier leaders.
            Op::Txn(op) => {
                !matches!(&**op, TxnOp::Run(program, None) | TxnOp::RunStepsNonAtomically(program) if !program.needs_shard_time())
                    || self.ttl.has_ttl_clock()
            }
            Op::Range(op) => matches!(&**op, RangeOp::AbsorbRightNeighbour { right, .. }
                if KvMachine::decode(&right.encoded_state_machine).is_ok_and(|right| right.shard_time_millis() > 0)),
            _ => false,
        }
    }
}

impl TtlScheduler {
    /// Returns the expiry time of the key of `write` if the key has expired, or the current time on the shard's TTL
    /// clock if the leader cannot rule that out. In both cases the key's removal must be proposed before the write, so
    /// that a write that depends on the old value does not see an expired one.
    #[inline]
    pub fn expiry_blocking_write(
        &mut self,
        replica: &mut Replica,
        write: &Write,
        cx: &Context,
    ) -> Result<Option<u64>, RejectionReason> {
        if !write.needs_shard_time() && (write.is_blind() || !replica.ttl.has_ttl_clock()) {
            return Ok(None);
        }
        if replica.is_leader() && !replica.is_leader_with_valid_clock() {
            probe!(Ttls, "a write needs the time of a leader that has not applied its term yet");
            return Err(RejectionReason::TransferringLeadership);
        }
        let shard = replica.shard;
        let is_scanning = self.scan_cursors.contains_key(&shard);
        let Some((expiries, _)) = self.leader_expiry_state(replica, cx) else { return Ok(None) };
        let time = expiries.ttl_clock_millis;
        let may_be_unknown =
            is_scanning || expiries.needs_initial_scan || expiries.queue.may_have_evicted_expired_key(time);
        let expiry = expiries.queue.take_if_expired(&write.key, time).or(may_be_unknown.then_some(time));
        invariant!(
            expiry.is_some() || self.first_key_awaiting_ttl_scan(replica).is_none_or(|next| *write.key < *next),
            "{shard}: a write counts its key as not expired, and the leader's scan for TTLs has not reached it"
        );
        Ok(expiry)
    }

    /// Returns the time on the shard's TTL clock up to which `replica` must apply its log, so that a point-in-time view
    /// of it hides the keys that had expired when the request came in, at `arrived`. Returns zero if the leader knows
    /// that no key had been expired for longer than the grace period by then.
    fn required_shard_time(&self, replica: &Replica, arrived: Instant) -> u64 {
        let time = replica.ttl.time_at(arrived);
        let overdue = time.saturating_sub(EXPIRY_GRACE_MILLIS);
        let has_none =
            self.first_key_awaiting_ttl_scan(replica).is_none()
                && replica.ttl.expiry_state.as_ref().is_none_or(|own| {
                    !own.has_expiry_before(overdue) && !own.queue.may_have_evicted_expired_key(overdue)
                });
        if has_none { 0 } else { time }
    }

    /// Returns whether a view of the applied state of `replica` may show an overdue key. A key is overdue if both its
    /// TTL and the grace period after it had run out at `arrived`, the time at which a consistent snapshot was
    /// requested.
    pub fn may_show_expired_keys(&self, replica: &Replica, arrived: Instant) -> bool {
        let is_behind = |time| time < self.required_shard_time(replica, arrived);
        replica.ttl.clock_may_have_missed_time() || replica.last_applied_timestamp().is_some_and(is_behind)
    }

    /// Returns the times on the shard's TTL clock that `read` needs to evaluate TTLs. On a follower, `leader_time`
    /// returns the reading of that clock which the leader sent together with the read index.
    #[inline]
    pub fn ttl_timestamps_for_read(
        &self,
        replica: &Replica,
        read: &PendingDataRequest,
        leader_time: impl FnOnce() -> Option<u64>,
        is_disk_full: bool,
        now: Instant,
    ) -> TtlReadTimestamps {
        let arrived = read.accepted_at;
        let Some(mut clock) = replica.ttl.clock else { return TtlReadTimestamps::default() };
        let leader_time = leader_time();
        let leads = replica.is_leader();
        if clock.may_have_missed_downtime && leader_time.is_none() {
            // The shard's TTL clock may have missed a period of downtime, during which any key with a TTL may have
            // expired. Set `expiry_cutoff` to the maximum, so that a read that finds such a key must be retried.
            // Likewise, require a time that no replica has reached before an export may start.
            let export_ttl_clock_millis_min = if matches!(read.op, Op::Export { .. }) { u64::MAX } else { 0 };
            return TtlReadTimestamps {
                ttl_clock_millis: None,
                expiry_cutoff: u64::MAX,
                export_start_millis_min: export_ttl_clock_millis_min,
            };
        }
        let now = if leads { Some(clock.millis_at(now)) } else { leader_time };
        let expiry_cutoff = clock.millis_at(arrived).max(leader_time.unwrap_or(0)).saturating_sub(EXPIRY_GRACE_MILLIS);
        // Expired keys are removed through the raft log, which a leader with a full disk cannot append to. It must
        // still serve reads, so it treats no key as expired.
        if leads && is_disk_full {
            return TtlReadTimestamps { ttl_clock_millis: now, ..TtlReadTimestamps::default() };
        }
        let is_export = matches!(read.op, Op::Export { .. });
        TtlReadTimestamps {
            ttl_clock_millis: now,
            expiry_cutoff,
            export_start_millis_min: if is_export { self.required_shard_time(replica, arrived) } else { 0 },
        }
    }
}
