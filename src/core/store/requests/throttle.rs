//! Writes wait while the engine's flush is late, so that clients slow down to the speed of the disk. If the journal
//! filled up, the whole store would wait for the flush: reads and heartbeats too, and it would lose its leaderships.
//!
//! A leader sees only its own flush. So if a follower's flush lags further, its appends wait as well. Its leaders then
//! commit with the other followers, or slow down.
//!
//! Invariants:
//! - a write waits only for a part of the time that it has left (asserted);
//! - the end of a transaction never waits, since its keys are locked (asserted);
//! - a follower's flush is seldom overtaken (test `a_follower_slows_down_to_the_speed_of_its_flush`).

use std::collections::{BTreeSet, VecDeque};

use super::{limits::check_load, waiting::Waiting};
use crate::{
    engine::FlushLag,
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, Prefetch},
    store::Store,
    threshold::{Threshold, threshold},
    types::{Instant, ShardId},
    wire::{Op, RaftMessage, TxnOp},
};

/// A write waits for its time-out divided by this at most.
const PATIENCE: u32 = 4;
/// Bytes of waiting writes that go on in one turn, and one write more. All of them could fill the journal at once.
const RELEASE_BYTES: Threshold<usize> = threshold!("throttle-release-bytes", 1 << 20);
/// Appends get this part of those bytes: they are not limited by what clients have under way, and come back as rows.
const APPENDS_PART: usize = 8;

/// The writes that wait for a flush.
#[derive(Default)]
pub(in crate::store) struct Throttle {
    lag: FlushLag,
    /// Each with the version of its route.
    writes: Vec<(Waiting, u64)>,
    /// The oldest first.
    appends: VecDeque<RaftMessage>,
    append_bytes: usize,
    /// Followers whose next entry needs cold rows.
    followers: BTreeSet<ShardId>,
}

impl Throttle {
    pub fn writes(&self) -> impl Iterator<Item = &Waiting> {
        self.writes.iter().map(|(write, _)| write)
    }
}

impl Store {
    /// Keeps a new request if it has to wait, and otherwise gives it back.
    pub(super) fn pass_throttle(&mut self, request: Waiting, epoch_version: u64) -> Option<Waiting> {
        let must_wait = (self.throttle.lag >= FlushLag::Late || !self.throttle.writes.is_empty())
            && begins_write(&request.op)
            && self.replicas.group(request.shard).is_some_and(Group::leads)
            && check_load(&request.op, &self.waiting, &self.config).is_ok();
        if !must_wait {
            return Some(request);
        }
        probe!(Overload, "a write waits for a late flush");
        invariant!(!matches!(&request.op, Op::Txn(op) if op.is_ending()), "the end of a transaction is throttled");
        self.waiting.set_aside(&request);
        self.throttle.writes.push((request, epoch_version));
        None
    }

    /// Whether an append has to wait. Later ones wait too, since raft would reject them and send everything again.
    #[inline]
    pub(in crate::store) fn must_throttle_append(&self, has_commands: impl FnOnce() -> bool) -> bool {
        !self.throttle.appends.is_empty() || self.throttle.lag == FlushLag::Overdue && has_commands()
    }

    /// Keeps an append, or drops it if too many wait. Its leader sends it again.
    pub(in crate::store) fn throttle_append(&mut self, append: RaftMessage) {
        probe!(Overload, "an append waits for a late flush");
        let Throttle { appends, append_bytes, .. } = &mut self.throttle;
        if appends.is_empty() || *append_bytes + bytes_of(&append) <= self.config.requests_bytes_max / 2 {
            *append_bytes += bytes_of(&append);
            appends.push_back(append);
        }
    }

    /// Whether the prefetch for the next entries of `shard` has to wait. A follower may have megabytes of entries that
    /// it has put off for cold rows, and that no throttle has seen.
    pub(in crate::store) fn throttle_cold_entries(&mut self, shard: ShardId) -> bool {
        let must_wait = self.throttle.lag == FlushLag::Overdue && !self.replicas.group(shard).is_some_and(Group::leads);
        if must_wait {
            self.throttle.followers.insert(shard);
        }
        must_wait
    }

    fn release_followers(&mut self, now: Instant) {
        while let Some(shard) = self.throttle.followers.pop_first() {
            self.retry_entries(shard, Prefetch::NotBegun);
        }
        let mut bytes = 0;
        while bytes <= RELEASE_BYTES.get() / APPENDS_PART
            && let Some(append) = self.throttle.appends.pop_front()
        {
            self.now = now;
            self.throttle.append_bytes -= bytes_of(&append);
            bytes += bytes_of(&append);
            self.step_throttled(append);
        }
    }

    /// Whether writes or appends wait, so that [`Self::throttle_writes`] should be called again soon.
    pub fn has_throttled_writes(&self) -> bool {
        !self.throttle.writes.is_empty() || !self.throttle.appends.is_empty() || !self.throttle.followers.is_empty()
    }

    /// Sets the throttle by the `lag` of the flush. Gives the number of writes that have waited, and go on `now`.
    pub fn throttle_writes(&mut self, now: Instant, lag: FlushLag) -> usize {
        self.throttle.lag = lag;
        planted!(OutrunFlush, self.throttle.lag = FlushLag::None);
        if self.throttle.lag < FlushLag::Overdue {
            self.release_followers(now);
        }
        let is_on = lag >= FlushLag::Late;
        let is_due = |write: &Waiting| {
            !is_on
                || now.since(write.since) >= write.until.since(write.since) / PATIENCE
                || !self.replicas.group(write.shard).is_some_and(Group::leads)
        };
        let mut bytes = 0;
        let goes_on = |(write, _): &mut (Waiting, u64)| {
            let goes_on = bytes < RELEASE_BYTES.get() && is_due(write);
            bytes += if goes_on { write.op.bytes() } else { 0 };
            goes_on
        };
        let due: Vec<_> = self.throttle.writes.extract_if(.., goes_on).collect();
        probe!(Overload, is_on && !due.is_empty(), "a write goes on although the flush is still late");
        invariant!(
            !due.is_empty() || self.throttle.writes().all(|write| is_on && now < write.until),
            "a write is throttled without need, or until its deadline"
        );
        let count = due.len();
        for (write, epoch_version) in due {
            self.now = now;
            self.waiting.take_back(&write);
            self.begin_or_refuse(write, epoch_version);
        }
        count
    }
}

fn bytes_of(append: &RaftMessage) -> usize {
    size_of::<RaftMessage>() + append.message.len()
}

fn begins_write(op: &Op) -> bool {
    matches!(op, Op::Write(_))
        || matches!(op, Op::Txn(op) if op.may_grow() && (op.is_swap() || !matches!(**op, TxnOp::Commit(..))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, StoreId},
        wire::{Edit, LockOwner, Program, Seen, Step, Ttl, TxnId},
    };

    #[test]
    fn a_program_does_not_wait_while_its_other_keys_are_locked() {
        let put = Step::Write("key".into(), Edit::Put("value".into()), Ttl::Millis(5));
        let program = Program { then: vec![put], ..Program::default() };
        let id = TxnId { number: 1, store: StoreId(2), incarnation: Incarnation(3) };
        let commit = |locked| TxnOp::Commit(LockOwner { id, primary: "anchor".into() }, program.clone(), locked);
        let seen = Seen { found: None, unix_end: None, revision: 1, removed: 0, is_in_doubt: false, unix_time: None };
        let ops = [TxnOp::Run(program.clone(), None), commit(Vec::new()), commit(vec![("other".into(), seen)])];
        assert_eq!(ops.map(|op| begins_write(&Op::Txn(op.into()))), [true, true, false]);
    }
}
