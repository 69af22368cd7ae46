//! Writes wait while the engine's flush is late, so that clients slow down to the speed of the disk. If the journal
//! filled up, the whole store would wait for the flush: reads and heartbeats too, and it would lose its leaderships.
//!
//! Invariants:
//! - a write waits only for a part of the time that it has left (asserted);
//! - the end of a transaction never waits, since its keys are held (asserted).

use super::{limits::check_load, waiting::Waiting};
use crate::{
    invariant::invariant,
    planted,
    probe::probe,
    raft::Group,
    store::Store,
    threshold::{Threshold, threshold},
    types::Instant,
    wire::{Op, TxnOp},
};

/// A write waits for its time-out divided by this at most.
const PATIENCE: u32 = 4;
/// Bytes of waiting writes that go on in one turn, and one write more. All of them could fill the journal at once.
const RELEASE_BYTES: Threshold<usize> = threshold!("throttle-release-bytes", 1 << 20);

/// The writes that wait for a flush.
#[derive(Default)]
pub(in crate::store) struct Throttle {
    is_on: bool,
    /// Each with the version of its route.
    writes: Vec<(Waiting, u64)>,
}

impl Throttle {
    pub fn writes(&self) -> impl Iterator<Item = &Waiting> {
        self.writes.iter().map(|(write, _)| write)
    }
}

impl Store {
    /// Keeps a new request if it has to wait, and otherwise gives it back.
    pub(super) fn pass_throttle(&mut self, request: Waiting, epoch_version: u64) -> Option<Waiting> {
        let must_wait = (self.throttle.is_on || self.has_throttled_writes())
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

    /// Whether writes wait, so that [`Self::throttle_writes`] should be called again soon.
    pub fn has_throttled_writes(&self) -> bool {
        !self.throttle.writes.is_empty()
    }

    /// Turns the throttle on or off. Gives the number of writes that have waited, and go on `now`.
    pub fn throttle_writes(&mut self, now: Instant, is_on: bool) -> usize {
        self.throttle.is_on = is_on;
        planted!(OutrunFlush, self.throttle.is_on = false);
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

fn begins_write(op: &Op) -> bool {
    matches!(op, Op::Write(_))
        || matches!(op, Op::Txn(op) if op.may_grow() && (op.is_swap() || !matches!(**op, TxnOp::Commit(..))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        types::{Incarnation, StoreId},
        wire::{Edit, Holder, Lifetime, Program, Seen, Step, TxnId},
    };

    #[test]
    fn a_program_does_not_wait_while_its_other_keys_are_held() {
        let put = Step::Write("key".into(), Edit::Put("value".into()), Lifetime::Millis(5));
        let program = Program { then: vec![put], ..Program::default() };
        let id = TxnId { number: 1, store: StoreId(2), incarnation: Incarnation(3) };
        let commit = |held| TxnOp::Commit(Holder { id, anchor: "anchor".into() }, program.clone(), held);
        let seen = Seen { found: None, unix_end: None, revision: 1, removed: 0, is_in_doubt: false };
        let ops = [TxnOp::Run(program.clone(), None), commit(Vec::new()), commit(vec![("other".into(), seen)])];
        assert_eq!(ops.map(|op| begins_write(&Op::Txn(op.into()))), [true, true, false]);
    }
}
