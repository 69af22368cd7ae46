//! Delays writes while the engine's flush lags, so that clients slow down to the speed of the disk. If the WAL filled
//! up, the whole store would block on the flush, including reads and heartbeats, and would lose its leaderships.
//!
//! A leader sees only its own flush lag, so a follower that lags further also delays incoming appends. Its leaders then
//! commit with the other followers, or slow down.
//!
//! Invariants:
//! - a write is delayed for only a fraction of its remaining timeout (asserted);
//! - the end of a transaction is never delayed, since its keys are locked (asserted);
//! - appends rarely outrun a follower's flush (test `a_follower_slows_down_to_the_speed_of_its_flush`).

use std::collections::{BTreeSet, VecDeque};

use super::{limits::check_load, waiting::PendingDataRequest};
use crate::{
    engine::FlushLag,
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, PrefetchOutcome},
    store::Store,
    threshold::{Threshold, threshold},
    types::{Instant, ShardId},
    wire::{Op, RaftMessage, TxnOp},
};

/// While the engine's flush lags, a write is delayed for at most its timeout divided by this value.
const THROTTLE_DELAY_TIMEOUT_DIVISOR: u32 = 4;
/// The maximum total size in bytes of the throttled writes that one ready cycle lets through. The last write may exceed
/// the limit. Letting all delayed writes through at once could fill the WAL.
const RELEASED_BYTES_PER_CYCLE_MAX: Threshold<usize> = threshold!("throttle-release-bytes", 1 << 20);
/// The bytes of throttled raft appends released in one ready cycle are limited to [`RELEASED_BYTES_PER_CYCLE_MAX`]
/// divided by this. The limit is lower because appends are not bounded by the clients' requests in flight, and because
/// their data is written a second time when the entries are applied.
const RELEASED_APPEND_BYTES_DIVISOR: usize = 8;

/// The writes and raft appends that are delayed until the engine's flush catches up.
#[derive(Default)]
pub(in crate::store) struct WriteThrottle {
    lag: FlushLag,
    /// The write requests that the throttle is delaying, each with the shard epoch version that its sender expects.
    writes: Vec<(PendingDataRequest, u64)>,
    /// The delayed raft appends, oldest first.
    appends: VecDeque<RaftMessage>,
    append_bytes: usize,
    /// The shards whose follower replica must prefetch uncached rows before it can apply its next entry, and for which
    /// the write throttle is delaying that prefetch.
    delayed_prefetches: BTreeSet<ShardId>,
}

impl WriteThrottle {
    pub fn writes(&self) -> impl Iterator<Item = &PendingDataRequest> {
        self.writes.iter().map(|(write, _)| write)
    }
}

impl Store {
    /// Queues a new request if it must be throttled, and otherwise returns it.
    pub(super) fn throttle_or_pass(
        &mut self,
        request: PendingDataRequest,
        epoch_version: u64,
    ) -> Option<PendingDataRequest> {
        let must_wait = (self.disk_state.write_throttle.lag >= FlushLag::FallingBehind
            || !self.disk_state.write_throttle.writes.is_empty())
            && is_throttleable_write(&request.op)
            && self.replicas.group(request.shard).is_some_and(Group::is_leader)
            && check_load(&request.op, &self.cx.pending_requests, &self.cx.config).is_ok();
        if !must_wait {
            return Some(request);
        }
        probe!(Overload, "a write waits for a late flush");
        invariant!(!matches!(&request.op, Op::Txn(op) if op.finishes_txn()), "the end of a transaction is throttled");
        self.cx.pending_requests.count_as_waiting(&request);
        self.disk_state.write_throttle.writes.push((request, epoch_version));
        None
    }

    /// Returns whether an incoming raft append must be delayed. Once one append is delayed, all later ones must be too.
    /// Otherwise raft would reject them as out of order, and the leader would resend everything.
    #[inline]
    pub(in crate::store) fn must_throttle_append(&self, has_commands: impl FnOnce() -> bool) -> bool {
        !self.disk_state.write_throttle.appends.is_empty()
            || self.disk_state.write_throttle.lag == FlushLag::Overdue && has_commands()
    }

    /// Queues an append, or drops it if the queue is full, in which case the leader resends it.
    pub(in crate::store) fn throttle_append(&mut self, append: RaftMessage) {
        probe!(Overload, "an append waits for a late flush");
        let WriteThrottle { appends, append_bytes, .. } = &mut self.disk_state.write_throttle;
        if appends.is_empty()
            || *append_bytes + append_message_bytes(&append) <= self.cx.config.pending_request_bytes_max / 2
        {
            *append_bytes += append_message_bytes(&append);
            appends.push_back(append);
        }
    }

    /// Delays the prefetch for a follower's next entries while the memtable flush is far behind, and returns whether it
    /// did. A follower may have megabytes of committed entries that wait for uncached rows. They are already in its
    /// log, so throttling appends would not stop them from filling the memtable.
    pub(in crate::store) fn delay_prefetch_if_flush_overdue(&mut self, shard: ShardId) -> bool {
        let must_wait = self.disk_state.write_throttle.lag == FlushLag::Overdue
            && !self.replicas.group(shard).is_some_and(Group::is_leader);
        if must_wait {
            self.disk_state.write_throttle.delayed_prefetches.insert(shard);
        }
        must_wait
    }

    fn resume_throttled_follower_work(&mut self, now: Instant) {
        while let Some(shard) = self.disk_state.write_throttle.delayed_prefetches.pop_first() {
            self.resume_after_prefetch(shard, PrefetchOutcome::NotStarted);
        }
        let mut bytes = 0;
        while bytes <= RELEASED_BYTES_PER_CYCLE_MAX.get() / RELEASED_APPEND_BYTES_DIVISOR
            && let Some(append) = self.disk_state.write_throttle.appends.pop_front()
        {
            self.cx.now = now;
            self.disk_state.write_throttle.append_bytes -= append_message_bytes(&append);
            bytes += append_message_bytes(&append);
            self.step_throttled_append(append);
        }
    }

    /// Returns whether any writes or appends are delayed, so that [`Self::throttle_writes`] should be called again
    /// soon.
    pub fn has_throttled_writes(&self) -> bool {
        !self.disk_state.write_throttle.writes.is_empty()
            || !self.disk_state.write_throttle.appends.is_empty()
            || !self.disk_state.write_throttle.delayed_prefetches.is_empty()
    }

    /// Updates the throttle with the current flush `lag`, and releases the writes that may proceed. Returns how many
    /// were released.
    pub fn throttle_writes(&mut self, now: Instant, lag: FlushLag) -> usize {
        self.disk_state.write_throttle.lag = lag;
        planted!(SkipWriteThrottling, self.disk_state.write_throttle.lag = FlushLag::None);
        if self.disk_state.write_throttle.lag < FlushLag::Overdue {
            self.resume_throttled_follower_work(now);
        }
        let is_throttling = lag >= FlushLag::FallingBehind;
        let is_due = |write: &PendingDataRequest| {
            !is_throttling
                || now.since(write.accepted_at)
                    >= write.deadline.since(write.accepted_at) / THROTTLE_DELAY_TIMEOUT_DIVISOR
                || !self.replicas.group(write.shard).is_some_and(Group::is_leader)
        };
        let mut bytes = 0;
        let should_release = |(write, _): &mut (PendingDataRequest, u64)| {
            let should_release = bytes < RELEASED_BYTES_PER_CYCLE_MAX.get() && is_due(write);
            bytes += if should_release { write.op.bytes() } else { 0 };
            should_release
        };
        let released: Vec<_> = self.disk_state.write_throttle.writes.extract_if(.., should_release).collect();
        probe!(Overload, is_throttling && !released.is_empty(), "a write goes on although the flush is still late");
        invariant!(
            !released.is_empty()
                || self.disk_state.write_throttle.writes().all(|write| is_throttling && now < write.deadline),
            "a write is throttled without need, or until its deadline"
        );
        let count = released.len();
        for (write, epoch_version) in released {
            self.cx.now = now;
            self.cx.pending_requests.stop_counting_as_waiting(&write);
            self.begin_or_refuse_request(write, epoch_version);
        }
        count
    }
}

fn append_message_bytes(append: &RaftMessage) -> usize {
    size_of::<RaftMessage>() + append.message.len()
}

fn is_throttleable_write(op: &Op) -> bool {
    matches!(op, Op::Write(_))
        || matches!(op, Op::Txn(op) if op.may_use_more_disk() && (op.is_commit_without_locks() || !matches!(**op, TxnOp::Commit(..))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, StoreId},
        wire::{Edit, LockOwner, ObservedKey, Program, Step, Ttl, TxnId},
    };

    #[test]
    fn commit_holding_locks_is_not_throttled() {
        let put = Step::Write("key".into(), Edit::Put("value".into()), Ttl::Millis(5));
        let program = Program { then: vec![put], ..Program::default() };
        let id = TxnId { number: 1, store: StoreId(2), incarnation: Incarnation(3) };
        let commit = |locked| TxnOp::Commit(LockOwner { id, primary: "anchor".into() }, program.clone(), locked);
        let observed = ObservedKey {
            found_value: None,
            expires_at_ms: None,
            revision: 1,
            last_removal_revision: 0,
            may_be_stale: false,
            unix_time_millis: None,
        };
        let ops = [TxnOp::Run(program.clone(), None), commit(Vec::new()), commit(vec![("other".into(), observed)])];
        assert_eq!(ops.map(|op| is_throttleable_write(&Op::Txn(op.into()))), [true, true, false]);
    }
}
