//! The locked keys of the shards that this store leads, and the requests that wait for them.
//!
//! The stored rows are authoritative: they decide at apply time whether a key is locked. The lock table is only the
//! leader's cache of those rows. It lets requests wait in a queue instead of filling the log, and detects locks that
//! are held too long.
//!
//! Invariants:
//! - a queued request has had no effect, and is rejected when its deadline passes or leadership is lost (asserted);
//! - requests leave a queue in deadline order, and none overtakes a request that is about to lock the key, so none
//!   starves (asserted).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use super::waiting::{PendingDataRequest, WaitState};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    probe::probe,
    raft::Refused,
    shard::ShardView,
    store::{Overdue, Send, Ticket, context::Context, lifecycle::replica::Replicas},
    types::{Instant, KeyRange, ShardId},
    wire::{DataReply, LockOwner, LockRequest, LongLock, Op, Refusal, RefusalCause, TxnId, TxnOp, TxnReply},
};

/// The age at which a lock is reported to the node, which then checks whether its transaction is still running.
const LOCK_REPORT_AGE: Duration = Duration::from_millis(200);
/// The interval at which a long-held lock is reported again.
const LOCK_REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// The leader's record of a lock on a key.
struct KnownLock {
    owner: LockOwner,
    /// When this leader learned of the lock.
    since: Instant,
    /// When the lock is next reported as overdue.
    report_at: Instant,
    /// Whether the release of the lock has been proposed.
    is_releasing: bool,
}

/// The wait queue for one key, and the lock that its requests wait for.
#[derive(Default)]
struct LockQueue {
    lock: Option<KnownLock>,
    /// The dequeued request that is about to lock the key. The queue is blocked until that request has a result.
    in_flight: Option<Ticket>,
    /// The waiting writes, ordered by deadline.
    writes: BTreeMap<(Instant, Ticket), PendingDataRequest>,
    reads: Vec<PendingDataRequest>,
}

impl LockQueue {
    fn is_locked_by(&self, id: Option<TxnId>) -> bool {
        self.lock.as_ref().is_some_and(|lock| Some(lock.owner.id) == id)
    }

    fn has_requests(&self) -> bool {
        self.in_flight.is_some() || !self.writes.is_empty() || !self.reads.is_empty()
    }

    /// Returns whether a new write can skip the queue: the lock's release is already proposed, and no other request is
    /// waiting.
    fn can_bypass(&self) -> bool {
        let is_opening = self.lock.as_ref().is_some_and(|lock| lock.is_releasing) && !self.has_requests();
        probe!(Transactions, is_opening, "a write follows the release of its key into the log");
        is_opening
    }

    /// Rejects the queued lock requests of transaction `id`.
    fn refuse_requests_of(&mut self, id: TxnId, cx: &mut Context) {
        let is_own = |op: &Op| matches!(op, Op::Txn(op) if matches!(&**op, TxnOp::Lock(take) if take.owner.id == id));
        for (_, request) in self.writes.extract_if(.., |_, request| is_own(&request.op)) {
            refuse(request, RefusalCause::Locked.into(), cx);
        }
    }

    fn into_requests(self) -> impl Iterator<Item = PendingDataRequest> {
        self.writes.into_values().chain(self.reads)
    }
}

/// The term and epoch version in which a shard's wait queues are valid.
#[derive(Clone, Copy, PartialEq)]
struct Leadership {
    term: u64,
    /// The shard's epoch version, which changes with its range.
    epoch_version: u64,
}

impl Leadership {
    /// Returns the current leadership, or `None` if this store does not lead `shard` or the shard is frozen.
    fn current(shard: ShardId, replicas: &Replicas) -> Option<Leadership> {
        let group = replicas.group(shard).filter(|group| group.is_leader())?;
        let machine = group.machine().filter(|own| !own.is_frozen())?;
        Some(Leadership { term: group.leadership().1, epoch_version: machine.shard().epoch.version })
    }
}

/// The wait queues of one shard.
struct ShardLockQueues {
    leadership: Leadership,
    by_key: BTreeMap<Bytes, LockQueue>,
}

/// The known locks and their wait queues, for all shards that this store leads.
#[derive(Default)]
pub struct LockTable {
    shards: BTreeMap<ShardId, ShardLockQueues>,
    /// The wait queues whose requests may be able to proceed.
    ready_queues: BTreeSet<(ShardId, Bytes)>,
    /// The locks to report as overdue, if their rows still have them.
    to_report: BTreeSet<(ShardId, Bytes)>,
}

impl LockTable {
    /// Returns the number of keys that are locked or waited for.
    pub fn len(&self) -> usize {
        self.shards.values().map(|lines| lines.by_key.len()).sum()
    }

    /// Returns the requests in all wait queues.
    pub fn requests(&self) -> impl Iterator<Item = &PendingDataRequest> {
        let lines = self.shards.values().flat_map(|lines| lines.by_key.values());
        lines.flat_map(|line| line.writes.values().chain(&line.reads))
    }

    /// Returns the keys in `range` that are known to be locked, in ascending order. Primary locks are skipped, since no
    /// transaction reads their value.
    pub fn locked(&self, shard: ShardId, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        let is_read = |key: &Bytes, line: &LockQueue| line.lock.as_ref().is_some_and(|lock| lock.owner.primary != *key);
        let from = (Bound::Included(&range.start[..]), Bound::Unbounded);
        let lines = self.shards.get(&shard).into_iter().flat_map(move |lines| lines.by_key.range::<[u8], _>(from));
        lines
            .take_while(|(key, _)| range.contains(key))
            .filter(move |(key, line)| is_read(key, line))
            .map(|(key, _)| key)
    }

    fn queue_mut(&mut self, shard: ShardId, key: &[u8]) -> Option<&mut LockQueue> {
        self.shards.get_mut(&shard)?.by_key.get_mut(key)
    }

    /// Records that `key` is no longer locked, and wakes its wait queue.
    fn release(&mut self, shard: ShardId, key: Bytes) {
        let Some(lines) = self.shards.get_mut(&shard) else { return };
        // Reinsert the queue's own key: the argument may be a slice that keeps a whole log entry in memory.
        if let Some((key, line)) = lines.by_key.remove_entry(&key[..]).filter(|(_, line)| line.has_requests()) {
            lines.by_key.insert(key.clone(), LockQueue { lock: None, ..line });
            self.ready_queues.insert((shard, key));
        }
    }

    /// Returns the wait queue for `key`, and creates it if needed. Returns `None` unless this store leads the key.
    fn queue_or_insert(
        &mut self,
        shard: ShardId,
        key: Bytes,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Option<&mut LockQueue> {
        self.revalidate_queues(shard, replicas, cx);
        let leadership = Leadership::current(shard, replicas)
            .filter(|_| replicas.descriptor(shard).is_some_and(|own| own.range.contains(&key)))?;
        let lines = self.shards.entry(shard).or_insert(ShardLockQueues { leadership, by_key: BTreeMap::new() });
        Some(lines.by_key.entry(key).or_default())
    }

    /// Records that `owner` has locked `key`.
    pub fn record_lock(
        &mut self,
        shard: ShardId,
        key: Bytes,
        owner: &LockOwner,
        replicas: &Replicas,
        cx: &mut Context,
    ) {
        let now = cx.now;
        if let Some(line) =
            self.queue_or_insert(shard, key, replicas, cx).filter(|line| !line.is_locked_by(Some(owner.id)))
        {
            line.lock = Some(KnownLock {
                owner: owner.clone(),
                since: now,
                report_at: now + LOCK_REPORT_AGE,
                is_releasing: false,
            });
            // After a broken connection, a retry may be queued behind its first attempt, whose response is lost, and
            // would then wait for its own lock. Reject it: the router resends it, and it then bypasses the queue.
            line.refuse_requests_of(owner.id, cx);
        }
    }

    /// Decides whether a write is proposed, queued behind a lock, or rejected as a conflict. A lock request that may
    /// wait is truncated before its first key that has a wait queue.
    pub fn check_write(&mut self, request: &mut PendingDataRequest, cx: &mut Context) -> LockDecision {
        let Some(lines) = self.shards.get(&request.shard) else { return LockDecision::Propose };
        let is_closed = |key: &Bytes, id| {
            let is_its_turn = matches!(&request.wait_state, WaitState::DequeuedFrom(own) if own == key);
            lines.by_key.get(key).is_some_and(|line| !line.is_locked_by(id) && !is_its_turn && !line.can_bypass())
        };
        let closed = match &mut request.op {
            Op::Write(write) => Some(&write.key).filter(|key| is_closed(key, None)).cloned(),
            Op::Txn(op) => match &**op {
                op @ (TxnOp::Run(..) | TxnOp::RunSteps(_) | TxnOp::Commit(..)) => {
                    op.keys().find(|key| is_closed(key, None)).cloned()
                }
                TxnOp::Lock(take) => match take.keys.iter().position(|(key, _)| is_closed(key, Some(take.owner.id))) {
                    Some(place) if take.waits && place > 0 => {
                        *op = Arc::new(TxnOp::Lock(LockRequest { keys: take.keys[..place].to_vec(), ..take.clone() }));
                        None
                    }
                    place => place.map(|place| take.keys[place].0.clone()),
                },
                TxnOp::Settle(id, keys) => {
                    for (key, effect) in keys {
                        self.on_release_proposed(request.shard, key, *id, cx);
                        if effect.is_none() {
                            self.refuse_coordinator_requests(request.shard, key, *id, cx);
                        }
                    }
                    None
                }
                TxnOp::SettleMany(keys) => {
                    keys.iter().for_each(|(key, (id, _))| self.on_release_proposed(request.shard, key, *id, cx));
                    None
                }
                _ => None,
            },
            _ => None,
        };
        closed.map_or(LockDecision::Propose, |key| LockDecision::for_locked_key(&key, request))
    }

    /// Records that transaction `id` is about to release `key`, and rejects its queued lock requests for that key.
    fn on_release_proposed(&mut self, shard: ShardId, key: &[u8], id: TxnId, cx: &mut Context) {
        let Some(line) = self.queue_mut(shard, key) else { return };
        line.lock.iter_mut().for_each(|lock| lock.is_releasing |= lock.owner.id == id);
        line.refuse_requests_of(id, cx);
    }

    /// Rejects the queued lock requests from the node that coordinates `id`, if its overdue lock is released without a
    /// write. That node may be down, and each of its requests would hold the key for just as long. A live coordinator
    /// resends them, and their deadlines restore their positions in the queue.
    fn refuse_coordinator_requests(&mut self, shard: ShardId, key: &[u8], id: TxnId, cx: &mut Context) {
        let is_overdue = |lock: &KnownLock| lock.owner.id == id && cx.now.since(lock.since) >= LOCK_REPORT_AGE;
        let Some(line) = self.queue_mut(shard, key).filter(|line| line.lock.as_ref().is_some_and(is_overdue)) else {
            return;
        };
        let is_its = |op: &TxnOp| matches!(op, TxnOp::Lock(take) if take.owner.id.store == id.store);
        for (_, request) in line.writes.extract_if(.., |_, request| matches!(&request.op, Op::Txn(op) if is_its(op))) {
            refuse(request, RefusalCause::Locked.into(), cx);
        }
    }

    /// Handles a request that found `key` locked by `owner`. Returns the response, or `None` if the request is queued.
    pub fn on_lock_conflict(
        &mut self,
        request: PendingDataRequest,
        key: Bytes,
        owner: &LockOwner,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Option<Send> {
        self.record_lock(request.shard, key.clone(), owner, replicas, cx);
        match LockDecision::for_locked_key(&key, &request) {
            LockDecision::Wait(key) if request.op.is_read() => self.enqueue(
                PendingDataRequest { wait_state: WaitState::WaitedFor(owner.id), ..request },
                key,
                replicas,
                cx,
            ),
            LockDecision::Wait(key) => self.enqueue(request, key, replicas, cx),
            _ => Some(Send::Reply { ticket: request.ticket, reply: TxnReply::Conflict.into() }),
        }
    }

    /// Adds a request to the wait queue of `key`. Returns a rejection if this store does not lead the key, or if the
    /// request's deadline is too close.
    pub fn enqueue(
        &mut self,
        request: PendingDataRequest,
        key: Bytes,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Option<Send> {
        let (ticket, shard) = (request.ticket, request.shard);
        if self.queue_or_insert(shard, key.clone(), replicas, cx).is_none() {
            probe!(Transactions, request.op.is_read(), "a follower refuses the read of a held key");
            return Some(Send::Reply {
                ticket,
                reply: DataReply::Refused(replicas.to_refusal(shard, Refused::NotLeader)),
            });
        }
        // Reject now if the next tick would be too late: the sender would time out without knowing that the write had
        // no effect.
        if !request.op.is_idempotent() && request.deadline < refusal_cutoff(cx) {
            return Some(Send::Reply { ticket, reply: DataReply::Refused(RefusalCause::Locked.into()) });
        }
        probe!(Transactions, request.op.is_read(), "a read waits for a held key");
        probe!(Transactions, !request.op.is_read(), "a write waits for a held key");
        cx.waiting.park(&request);
        let line = self.queue_mut(shard, &key).expect("made just now");
        match request.op.is_read() {
            true => line.reads.push(request),
            false => drop(line.writes.insert((request.deadline, ticket), request)),
        }
        if line.lock.is_none() {
            self.ready_queues.insert((shard, key));
        }
        None
    }

    /// Unblocks the wait queue that `request` came from, because its proposal has a result.
    #[inline]
    pub fn wake_queue_of(&mut self, request: &PendingDataRequest) {
        let WaitState::DequeuedFrom(key) = &request.wait_state else { return };
        if let Some(line) = self.queue_mut(request.shard, key).filter(|line| line.in_flight == Some(request.ticket)) {
            line.in_flight = None;
            self.ready_queues.insert((request.shard, key.clone()));
        }
    }

    /// Updates the lock table with the locks that an applied transaction command took or released.
    pub fn on_txn_applied(
        &mut self,
        request: &PendingDataRequest,
        answer: &TxnReply,
        released: Vec<Bytes>,
        replicas: &Replicas,
        cx: &mut Context,
    ) {
        let shard = request.shard;
        if let (Op::Txn(op), TxnReply::Observed(seen)) = (&request.op, answer)
            && let TxnOp::Lock(take) = &**op
        {
            take.keys
                .iter()
                .take(seen.len())
                .for_each(|(key, _)| self.record_lock(shard, key.clone(), &take.owner, replicas, cx));
        }
        if let (Op::Txn(op), TxnReply::Concluded(_, settlements)) = (&request.op, answer)
            && let TxnOp::Commit(owner, ..) = &**op
            && settlements.iter().any(|(_, effect)| effect.is_some())
        {
            self.record_lock(shard, owner.primary.clone(), owner, replicas, cx);
        }
        released.into_iter().for_each(|key| self.release(shard, key));
    }

    /// Rejects the requests that wait for keys which this store no longer leads, after an election, a split or a
    /// freeze.
    pub fn revalidate_queues(&mut self, shard: ShardId, replicas: &Replicas, cx: &mut Context) {
        let Some(of) = self.shards.get(&shard).map(|lines| lines.leadership) else { return };
        let led = Leadership::current(shard, replicas);
        if led == Some(of) {
            return;
        }
        let mut lines = self.shards.remove(&shard).expect("looked at just now");
        let led = led.filter(|led| led.term == of.term).zip(replicas.descriptor(shard));
        let is_lost = |key: &Bytes| led.is_none_or(|(_, own)| !own.range.contains(key));
        let lost: Vec<_> = lines.by_key.extract_if(.., |key, _| is_lost(key)).collect();
        self.shards.extend(led.map(|(leadership, _)| (shard, ShardLockQueues { leadership, ..lines })));
        for request in lost.into_iter().flat_map(|(_, line)| line.into_requests()) {
            probe!(Transactions, "a split or an election refuses a request that waits for a held key");
            refuse(request, replicas.to_refusal(shard, Refused::NotLeader), cx);
        }
    }

    /// Rejects queued requests shortly before their deadlines, while their senders are still waiting, and marks overdue
    /// locks for reporting.
    pub fn tick(&mut self, replicas: &Replicas, cx: &mut Context) {
        self.shards
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|shard| self.revalidate_queues(shard, replicas, cx));
        self.shards.retain(|_, lines| !lines.by_key.is_empty());
        let (mut late, soon) = (Vec::new(), refusal_cutoff(cx));
        for (shard, lines) in &mut self.shards {
            for (key, line) in &mut lines.by_key {
                assert!(line.writes.len() + line.reads.len() <= cx.waiting.len(), "{shard}: a line is not counted");
                late.extend(line.writes.extract_if(..(soon, Ticket(0)), |_, _| true).map(|(_, request)| request));
                late.extend(line.reads.extract_if(.., |request| request.deadline < soon));
                if let Some(lock) = line.lock.as_mut().filter(|lock| lock.report_at <= cx.now) {
                    lock.report_at = cx.now + LOCK_REPORT_INTERVAL;
                    self.to_report.insert((*shard, key.clone()));
                }
            }
        }
        late.into_iter().for_each(|request| refuse(request, RefusalCause::Locked.into(), cx));
        invariant!(
            self.requests().all(|request| request.deadline > cx.now),
            "a request waits for a lock past its deadline"
        );
        invariant!(
            self.requests().all(|request| replicas.group(request.shard).is_some_and(|group| group.is_leader())),
            "a request waits for a lock at a replica that does not lead"
        );
    }

    /// Returns the next wait queue that may proceed, with all of its reads, which the caller must restart.
    pub fn next_ready_queue(
        &mut self,
        replicas: &Replicas,
        cx: &mut Context,
    ) -> Option<(ShardId, Bytes, Vec<PendingDataRequest>)> {
        while let Some((shard, key)) = self.ready_queues.pop_first() {
            self.revalidate_queues(shard, replicas, cx);
            if let Some(line) = self.queue_mut(shard, &key) {
                return Some((shard, key, std::mem::take(&mut line.reads)));
            }
        }
        None
    }

    /// Dequeues the write with the earliest deadline, if the key is free. Drops the queue if it has no writes left.
    pub fn next_write(&mut self, shard: ShardId, key: &Bytes) -> Option<PendingDataRequest> {
        let line = self.queue_mut(shard, key).filter(|line| line.lock.is_none() && line.in_flight.is_none())?;
        let Some((_, write)) = line.writes.pop_first() else {
            self.shards.get_mut(&shard)?.by_key.remove(key);
            return None;
        };
        invariant!(
            line.writes.values().all(|other| write.deadline <= other.deadline),
            "{shard}: a write passes one with an earlier deadline"
        );
        Some(PendingDataRequest { wait_state: WaitState::DequeuedFrom(key.clone()), ..write })
    }

    /// Blocks the wait queue until the write from [`Self::next_write`], which was proposed and will lock the key, has a
    /// result.
    pub fn block_queue_on(&mut self, shard: ShardId, key: &[u8], ticket: Ticket) {
        if let Some(line) = self.queue_mut(shard, key) {
            assert!(line.in_flight.is_none(), "{shard}: two requests have left a line to lock one key");
            line.in_flight = Some(ticket);
        }
    }

    /// Returns reports for the overdue locks that still exist in `view`. Adds shards with a corrupt row to `broken`.
    pub fn take_overdue(
        &mut self,
        view: &View,
        now: Instant,
        broken: &mut Vec<(ShardId, String)>,
    ) -> Result<Vec<Send>, EngineError> {
        if self.to_report.is_empty() {
            return Ok(Vec::new());
        }
        let mut overdue = BTreeMap::<(ShardId, LockOwner), Overdue>::new();
        for (shard, key) in std::mem::take(&mut self.to_report) {
            if broken.last().is_some_and(|(damaged, _)| *damaged == shard) {
                continue;
            }
            let Some(lock) = self.queue_mut(shard, &key).and_then(|line| line.lock.as_ref()) else { continue };
            let (owner, age) = (lock.owner.clone(), now.since(lock.since));
            match ShardView::new(view, shard).row(&key) {
                Err(EngineError::CorruptRow(why)) => broken.push((shard, why)),
                // Skip a corrupt value: the lock will soon be checked again.
                Err(EngineError::CorruptValue(_)) => {}
                Err(error) => return Err(error),
                Ok(Ok(row)) if row.lock().is_some_and(|lock| lock.owner == owner) => {
                    let lock = LongLock { id: owner.id, shard, age };
                    let new = Overdue { lock, owner: owner.clone(), keys: Vec::new() };
                    overdue.entry((shard, owner)).or_insert(new).keys.push(key);
                }
                Ok(_) => self.release(shard, key),
            }
        }
        Ok(overdue.into_values().map(|overdue| Send::Overdue(Box::new(overdue))).collect())
    }

    /// Returns whether the next turn has a wait queue to wake or a lock to report, provided that writes are not paused.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.ready_queues.is_empty() || !self.to_report.is_empty()
    }

    /// Asserts that each wait queue has an event that will wake it.
    pub fn check_invariants(&self, cx: &Context) {
        for (shard, lines) in &self.shards {
            for (key, line) in &lines.by_key {
                match line.in_flight {
                    Some(ticket) => invariant!(
                        cx.waiting.in_raft_groups().any(|request| request.ticket == ticket),
                        "{shard}: the queue of {key:?} waits behind a request that has its result"
                    ),
                    None => invariant!(
                        line.lock.is_some() || self.ready_queues.contains(&(*shard, key.clone())),
                        "{shard}: nothing will wake the queue of the free key {key:?}"
                    ),
                }
            }
        }
    }
}

/// What happens to a new write after it is checked against the lock table.
pub enum LockDecision {
    /// The write is proposed.
    Propose,
    /// The write waits in the queue of this key.
    Wait(Bytes),
    /// The write is rejected with [`TxnReply::Conflict`].
    Conflict,
}

impl LockDecision {
    /// Decides whether a request that found `key` locked waits or conflicts. A program waits only once, since its other
    /// keys may be locked by then.
    fn for_locked_key(key: &Bytes, request: &PendingDataRequest) -> LockDecision {
        let waits = match &request.op {
            Op::Txn(op) => match &**op {
                TxnOp::Lock(take) => take.waits,
                // A commit never waits: its transaction may already hold locks on later keys, so waiting could
                // deadlock.
                TxnOp::Commit(..) => false,
                _ => request.wait_state == WaitState::New,
            },
            _ => true,
        };
        if waits { LockDecision::Wait(key.clone()) } else { LockDecision::Conflict }
    }
}

/// Returns the cutoff for queued requests. Those with an earlier deadline are rejected now, since the next tick could
/// be too late.
fn refusal_cutoff(cx: &Context) -> Instant {
    cx.now + 2 * cx.config.group.tick
}

/// Rejects a request that was removed from a wait queue.
fn refuse(request: PendingDataRequest, refusal: Refusal, cx: &mut Context) {
    cx.waiting.unpark(&request);
    cx.out.reply(request.ticket, DataReply::Refused(refusal));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_dequeue_by_deadline_and_wait_for_a_proposed_lock() {
        let (shard, key) = (ShardId(1), Bytes::from_static(b"k"));
        let mut line = LockQueue::default();
        for (ticket, deadline) in [(Ticket(1), Instant(9)), (Ticket(2), Instant(5))] {
            let op = Op::Split { key: key.clone(), pins_boundary: true };
            line.writes.insert(
                (deadline, ticket),
                PendingDataRequest { ticket, shard, op, accepted_at: Instant(0), deadline, wait_state: WaitState::New },
            );
        }
        let lines = ShardLockQueues {
            leadership: Leadership { term: 1, epoch_version: 1 },
            by_key: [(key.clone(), line)].into(),
        };
        let mut locks = LockTable { shards: [(shard, lines)].into(), ..LockTable::default() };

        let first = locks.next_write(shard, &key).unwrap();
        assert_eq!(first.ticket, Ticket(2));
        locks.block_queue_on(shard, &key, first.ticket);
        assert!(locks.next_write(shard, &key).is_none());
        locks.wake_queue_of(&first);
        assert_eq!(locks.next_write(shard, &key).unwrap().ticket, Ticket(1));
        assert!(locks.next_write(shard, &key).is_none());
        assert_eq!(locks.len(), 0);
    }
}
