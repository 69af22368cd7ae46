//! The locked keys of the shards that this store leads, and the requests that wait for them.
//!
//! The stored rows are authoritative: they decide at apply time whether a key is locked. The lock queues of a replica
//! are only the leader's cache of those rows. They let requests wait instead of filling the log, and reveal locks that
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

use super::{
    lock_queues::{KnownLock, LockQueue, ShardLockQueues, TermAndEpochVersion},
    waiting::{PendingDataRequest, RequestWaitState},
};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    probe::probe,
    raft::RejectionReason,
    shard::ShardView,
    store::{
        OverdueTxnKeys, Send, Ticket,
        context::Context,
        lifecycle::replica::{Replica, Replicas},
    },
    types::{Instant, KeyRange, ShardId},
    wire::{DataReply, LockOwner, LockRequest, LongHeldLock, Op, Refusal, RefusalCause, TxnId, TxnOp, TxnReply},
};

/// The age at which a lock is reported to the node, which then checks whether its transaction is still running.
const OVERDUE_LOCK_AGE: Duration = Duration::from_millis(200);
/// The interval at which a long-held lock is reported to the node again, which then rechecks whether its transaction is
/// still running.
const LOCK_REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// The methods of a replica that manage the key locks of its shard, and the requests that wait for them.
impl Replica {
    /// Returns the wait queues of all keys that are locked or waited for.
    pub fn lock_queues(&self) -> impl Iterator<Item = (&Bytes, &LockQueue)> {
        self.locks.iter().flat_map(|queues| &queues.by_key)
    }

    /// Returns the requests in all wait queues.
    pub fn queued_requests(&self) -> impl Iterator<Item = &PendingDataRequest> {
        self.lock_queues().flat_map(|(_, queue)| queue.writes.values().chain(&queue.reads))
    }

    /// Returns the term and epoch version for which lock wait queues are currently valid, or `None` if this replica
    /// does not lead or its shard is frozen for a merge.
    fn leading_term_and_epoch_version(&self) -> Option<TermAndEpochVersion> {
        let group = self.group().filter(|group| group.is_leader())?;
        let machine = group.machine().filter(|own| !own.is_frozen())?;
        Some(TermAndEpochVersion { term: group.leader_and_term().1, epoch_version: machine.shard().epoch.version })
    }

    /// Returns whether `key` is in the shard's range, as this replica has applied it.
    fn owns_key(&self, key: &[u8]) -> bool {
        self.machine().is_some_and(|machine| machine.shard().range.contains(key))
    }

    /// Rejects the requests that wait for keys which this replica no longer leads, after an election, a split, or the
    /// start of a merge.
    pub fn prune_stale_lock_queues(&mut self, cx: &mut Context) {
        let Some(before) = self.locks.as_ref().map(|queues| queues.leadership) else { return };
        let current = self.leading_term_and_epoch_version();
        if current == Some(before) {
            return;
        }
        let mut by_key = self.locks.take().expect("replica has lock queues").by_key;
        let current = current.filter(|current| current.term == before.term);
        let lost = by_key.extract_if(.., |key, _| current.is_none() || !self.owns_key(key));
        refuse_lock_waiters(lost, &self.to_refusal(RejectionReason::NotLeader), cx);
        self.locks = current.map(|leadership| ShardLockQueues { leadership, by_key });
    }

    /// Rejects all requests that wait for locks, because this replica is destroyed or quarantined.
    pub fn refuse_queued_requests(&mut self, cx: &mut Context) {
        if let Some(queues) = self.locks.take() {
            refuse_lock_waiters(queues.by_key, &RefusalCause::NoSuchShard(self.shard).into(), cx);
        }
    }

    /// Returns the keys in `range` that are known to be locked, in ascending order. Primary locks are skipped, since no
    /// transaction reads their value.
    pub fn locked_keys(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        let is_read =
            |key: &Bytes, queue: &LockQueue| queue.lock.as_ref().is_some_and(|lock| lock.owner.primary != *key);
        let from = (Bound::Included(&range.start[..]), Bound::Unbounded);
        let queues = self.locks.iter().flat_map(move |queues| queues.by_key.range::<[u8], _>(from));
        queues
            .take_while(|(key, _)| range.contains(key))
            .filter(move |(key, queue)| is_read(key, queue))
            .map(|(key, _)| key)
    }

    fn lock_queue_mut(&mut self, key: &[u8]) -> Option<&mut LockQueue> {
        self.locks.as_mut()?.by_key.get_mut(key)
    }

    /// Returns the wait queue for `key`, and creates it if needed. Returns `None` unless this store leads the key.
    fn get_or_create_lock_queue(&mut self, key: Bytes, cx: &mut Context) -> Option<&mut LockQueue> {
        self.prune_stale_lock_queues(cx);
        let leadership = self.leading_term_and_epoch_version().filter(|_| self.owns_key(&key))?;
        let queues = self.locks.get_or_insert(ShardLockQueues { leadership, by_key: BTreeMap::new() });
        Some(queues.by_key.entry(key).or_default())
    }

    /// Records that `owner` has locked `key`.
    pub fn record_lock(&mut self, key: Bytes, owner: &LockOwner, cx: &mut Context) {
        let now = cx.now;
        if let Some(queue) = self.get_or_create_lock_queue(key, cx).filter(|queue| !queue.is_locked_by(Some(owner.id)))
        {
            queue.lock = Some(KnownLock {
                owner: owner.clone(),
                first_seen_at: now,
                next_overdue_report_at: now + OVERDUE_LOCK_AGE,
                is_releasing: false,
            });
            // Reject any queued lock request from the transaction that now owns the lock. Such a request is a retry
            // after a broken connection: its first attempt took the lock, but the response was lost. Left in the queue,
            // it would wait for its own lock. The router resends the rejected request, which then bypasses the queue
            // because it comes from the lock's owner.
            refuse_lock_requests_of(queue, owner.id, cx);
        }
    }

    /// Decides whether a write is proposed, queued behind a lock, or rejected as a conflict. If a lock request is
    /// willing to wait and only its later keys are blocked, it is shortened to the keys before the first blocked one.
    pub fn check_locks(&mut self, request: &mut PendingDataRequest, cx: &mut Context) -> WriteLockCheckResult {
        let Some(queues) = &self.locks else { return WriteLockCheckResult::Propose };
        let is_blocked = |key: &Bytes, id| {
            let was_dequeued =
                matches!(&request.wait_state, RequestWaitState::DequeuedFromLockQueue(own) if own == key);
            queues
                .by_key
                .get(key)
                .is_some_and(|queue| !queue.is_locked_by(id) && !was_dequeued && !queue.can_write_skip_queue())
        };
        let blocked_key = match &mut request.op {
            Op::Write(write) => Some(&write.key).filter(|key| is_blocked(key, None)).cloned(),
            Op::Txn(op) => match &**op {
                op @ (TxnOp::Run(..) | TxnOp::RunStepsNonAtomically(_) | TxnOp::Commit(..)) => {
                    op.keys().find(|key| is_blocked(key, None)).cloned()
                }
                TxnOp::Lock(lock_request) => {
                    match lock_request.keys.iter().position(|(key, _)| is_blocked(key, Some(lock_request.owner.id))) {
                        Some(position) if lock_request.waits_on_conflict && position > 0 => {
                            *op = Arc::new(TxnOp::Lock(LockRequest {
                                keys: lock_request.keys[..position].to_vec(),
                                ..lock_request.clone()
                            }));
                            None
                        }
                        position => position.map(|position| lock_request.keys[position].0.clone()),
                    }
                }
                TxnOp::ApplyAndUnlock(id, keys) => {
                    for (key, effect) in keys {
                        self.on_release_proposed(key, *id, cx);
                        if effect.is_none() {
                            self.refuse_coordinator_requests(key, *id, cx);
                        }
                    }
                    None
                }
                TxnOp::ApplyAndUnlockMany(keys) => {
                    keys.iter().for_each(|(key, (id, _))| self.on_release_proposed(key, *id, cx));
                    None
                }
                _ => None,
            },
            _ => None,
        };
        blocked_key.map_or(WriteLockCheckResult::Propose, |key| WriteLockCheckResult::for_locked_key(&key, request))
    }

    /// Records that transaction `id` is about to release `key`, and rejects its queued lock requests for that key.
    fn on_release_proposed(&mut self, key: &[u8], id: TxnId, cx: &mut Context) {
        let Some(queue) = self.lock_queue_mut(key) else { return };
        queue.lock.iter_mut().for_each(|lock| lock.is_releasing |= lock.owner.id == id);
        refuse_lock_requests_of(queue, id, cx);
    }

    /// If transaction `id` is being rolled back for holding `key` too long, rejects all queued lock requests from its
    /// coordinator's node. That node may be down, so each of its requests would take the lock and hold it until it is
    /// rolled back in turn. A live node resends the requests, which regain their positions because the queue is ordered
    /// by deadline.
    fn refuse_coordinator_requests(&mut self, key: &[u8], id: TxnId, cx: &mut Context) {
        let is_overdue = |lock: &KnownLock| lock.owner.id == id && cx.now.since(lock.first_seen_at) >= OVERDUE_LOCK_AGE;
        let Some(queue) = self.lock_queue_mut(key).filter(|queue| queue.lock.as_ref().is_some_and(is_overdue)) else {
            return;
        };
        let is_from_coordinator =
            |op: &TxnOp| matches!(op, TxnOp::Lock(lock_request) if lock_request.owner.id.store == id.store);
        for (_, request) in
            queue.writes.extract_if(.., |_, request| matches!(&request.op, Op::Txn(op) if is_from_coordinator(op)))
        {
            refuse(request, RefusalCause::Locked.into(), cx);
        }
    }

    /// Removes and returns the write with the earliest deadline among those that wait for `key`. Returns `None` if the
    /// key is locked or about to be locked. Removes the key's wait queue if no write is left in it.
    pub fn next_queued_write(&mut self, key: &Bytes) -> Option<PendingDataRequest> {
        let shard = self.shard;
        let queue =
            self.lock_queue_mut(key).filter(|queue| queue.lock.is_none() && queue.in_flight_lock_request.is_none())?;
        let Some((_, write)) = queue.writes.pop_first() else {
            self.locks.as_mut()?.by_key.remove(key);
            return None;
        };
        invariant!(
            queue.writes.values().all(|other| write.deadline <= other.deadline),
            "{shard}: dequeued a write ahead of one with an earlier deadline"
        );
        Some(PendingDataRequest { wait_state: RequestWaitState::DequeuedFromLockQueue(key.clone()), ..write })
    }

    /// Pauses the queue of requests that wait for the lock on `key`, until the write with `ticket` has a result. That
    /// write was taken from the queue by [`Self::next_queued_write`] and has been proposed, and will lock the key.
    pub fn block_queue_on(&mut self, key: &[u8], ticket: Ticket) {
        let shard = self.shard;
        if let Some(queue) = self.lock_queue_mut(key) {
            assert!(queue.in_flight_lock_request.is_none(), "{shard}: two lock requests for one key are in flight");
            queue.in_flight_lock_request = Some(ticket);
        }
    }
}

/// Schedules the work on the lock queues of all replicas, so that a ready cycle visits only the queues that need it.
#[derive(Default)]
pub struct LockScheduler {
    /// The wait queues whose requests may be able to proceed.
    ready_queues: BTreeSet<(ShardId, Bytes)>,
    /// The keys whose locks have been held for too long. Each is reported to the node if the stored row is still
    /// locked.
    overdue_locks_to_report: BTreeSet<(ShardId, Bytes)>,
}

impl LockScheduler {
    /// Records that `key` is no longer locked, and wakes its wait queue.
    fn release(&mut self, replica: &mut Replica, key: Bytes) {
        let Some(queues) = &mut replica.locks else { return };
        // Reinsert the queue under the copy of the key that the map already held, not under the `key` argument. The
        // argument may be a slice of a raft log entry, and would keep that whole entry in memory.
        if let Some((key, queue)) = queues.by_key.remove_entry(&key[..]).filter(|(_, queue)| queue.has_requests()) {
            queues.by_key.insert(key.clone(), LockQueue { lock: None, ..queue });
            self.ready_queues.insert((replica.shard, key));
        }
    }

    /// Handles a request that found `key` locked by `owner`. Returns the response, or `None` if the request is queued.
    pub fn on_lock_conflict(
        &mut self,
        replica: &mut Replica,
        request: PendingDataRequest,
        key: Bytes,
        owner: &LockOwner,
        cx: &mut Context,
    ) -> Option<Send> {
        replica.record_lock(key.clone(), owner, cx);
        match WriteLockCheckResult::for_locked_key(&key, &request) {
            WriteLockCheckResult::Wait(key) if request.op.is_read() => self.enqueue(
                replica,
                PendingDataRequest { wait_state: RequestWaitState::WaitedFor(owner.id), ..request },
                key,
                cx,
            ),
            WriteLockCheckResult::Wait(key) => self.enqueue(replica, request, key, cx),
            _ => Some(Send::Reply { ticket: request.ticket, reply: TxnReply::Conflict.into() }),
        }
    }

    /// Adds a request to the wait queue of `key`. Returns a rejection if this store does not lead the key, or if the
    /// request's deadline is too close.
    pub fn enqueue(
        &mut self,
        replica: &mut Replica,
        request: PendingDataRequest,
        key: Bytes,
        cx: &mut Context,
    ) -> Option<Send> {
        let ticket = request.ticket;
        if replica.get_or_create_lock_queue(key.clone(), cx).is_none() {
            probe!(Transactions, request.op.is_read(), "a follower refuses the read of a held key");
            return Some(Send::Reply {
                ticket,
                reply: DataReply::Refused(replica.to_refusal(RejectionReason::NotLeader)),
            });
        }
        // Reject the write now if its deadline may pass before the next tick checks the queue. Otherwise the sender
        // would time out without learning that the write had no effect.
        if !request.op.is_idempotent() && request.deadline < earliest_deadline_for_lock_wait(cx) {
            return Some(Send::Reply { ticket, reply: DataReply::Refused(RefusalCause::Locked.into()) });
        }
        probe!(Transactions, request.op.is_read(), "a read waits for a held key");
        probe!(Transactions, !request.op.is_read(), "a write waits for a held key");
        cx.pending_requests.count_as_waiting(&request);
        let queue = replica.lock_queue_mut(&key).expect("queue was just created");
        match request.op.is_read() {
            true => queue.reads.push(request),
            false => drop(queue.writes.insert((request.deadline, ticket), request)),
        }
        if queue.lock.is_none() {
            self.ready_queues.insert((replica.shard, key));
        }
        None
    }

    /// If `request` was taken from the wait queue of a locked key, lets the next request in that queue proceed. Call
    /// this when the proposal of `request` has a result.
    #[inline]
    pub fn wake_queue_of(&mut self, replica: &mut Replica, request: &PendingDataRequest) {
        let RequestWaitState::DequeuedFromLockQueue(key) = &request.wait_state else { return };
        if let Some(queue) =
            replica.lock_queue_mut(key).filter(|queue| queue.in_flight_lock_request == Some(request.ticket))
        {
            queue.in_flight_lock_request = None;
            self.ready_queues.insert((request.shard, key.clone()));
        }
    }

    /// Updates the wait queues with the locks that an applied transaction command took or released.
    pub fn on_txn_applied(
        &mut self,
        replica: &mut Replica,
        request: &PendingDataRequest,
        response: &TxnReply,
        released: Vec<Bytes>,
        cx: &mut Context,
    ) {
        if let (Op::Txn(op), TxnReply::ObservedKeys(observed)) = (&request.op, response)
            && let TxnOp::Lock(lock_request) = &**op
        {
            lock_request
                .keys
                .iter()
                .take(observed.len())
                .for_each(|(key, _)| replica.record_lock(key.clone(), &lock_request.owner, cx));
        }
        if let (Op::Txn(op), TxnReply::EvaluatedAndCommitted(_, settlements)) = (&request.op, response)
            && let TxnOp::Commit(owner, ..) = &**op
            && settlements.iter().any(|(_, effect)| effect.is_some())
        {
            replica.record_lock(owner.primary.clone(), owner, cx);
        }
        released.into_iter().for_each(|key| self.release(replica, key));
    }

    /// Rejects queued requests shortly before their deadlines, while their senders are still waiting. Also marks
    /// long-held locks to be reported to the node, which tries to resolve their transactions.
    pub fn tick(&mut self, replicas: &mut Replicas, cx: &mut Context) {
        let cutoff = earliest_deadline_for_lock_wait(cx);
        let mut expiring = Vec::new();
        for replica in replicas.iter_mut() {
            let shard = replica.shard;
            replica.prune_stale_lock_queues(cx);
            replica.locks.take_if(|queues| queues.by_key.is_empty());
            let Some(queues) = &mut replica.locks else { continue };
            for (key, queue) in &mut queues.by_key {
                assert!(
                    queue.writes.len() + queue.reads.len() <= cx.pending_requests.len(),
                    "{shard}: lock queue holds more requests than are pending"
                );
                expiring
                    .extend(queue.writes.extract_if(..(cutoff, Ticket(0)), |_, _| true).map(|(_, request)| request));
                expiring.extend(queue.reads.extract_if(.., |request| request.deadline < cutoff));
                if let Some(lock) = queue.lock.as_mut().filter(|lock| lock.next_overdue_report_at <= cx.now) {
                    lock.next_overdue_report_at = cx.now + LOCK_REPORT_INTERVAL;
                    self.overdue_locks_to_report.insert((shard, key.clone()));
                }
            }
        }
        expiring.into_iter().for_each(|request| refuse(request, RefusalCause::Locked.into(), cx));
        invariant!(
            replicas.iter().flat_map(Replica::queued_requests).all(|request| request.deadline > cx.now),
            "a request waits for a lock past its deadline"
        );
        invariant!(
            replicas.iter().all(|replica| replica.is_leader() || replica.queued_requests().next().is_none()),
            "a request waits for a lock at a replica that does not lead"
        );
    }

    /// Finds the next key whose waiting requests may proceed, for example because its lock was released. Returns the
    /// key's shard, the key, and all reads that were waiting for it, which the caller must restart.
    pub fn next_ready_queue(
        &mut self,
        replicas: &mut Replicas,
        cx: &mut Context,
    ) -> Option<(ShardId, Bytes, Vec<PendingDataRequest>)> {
        while let Some((shard, key)) = self.ready_queues.pop_first() {
            let Some(replica) = replicas.get_mut(shard) else { continue };
            replica.prune_stale_lock_queues(cx);
            if let Some(queue) = replica.lock_queue_mut(&key) {
                return Some((shard, key, std::mem::take(&mut queue.reads)));
            }
        }
        None
    }

    /// Returns reports for the long-held locks that still exist in `view`. Adds shards with a corrupt row to `failed`.
    pub fn take_overdue_lock_reports(
        &mut self,
        replicas: &mut Replicas,
        view: &View,
        now: Instant,
        failed: &mut Vec<(ShardId, String)>,
    ) -> Result<Vec<Send>, EngineError> {
        if self.overdue_locks_to_report.is_empty() {
            return Ok(Vec::new());
        }
        let mut overdue = BTreeMap::<(ShardId, LockOwner), OverdueTxnKeys>::new();
        for (shard, key) in std::mem::take(&mut self.overdue_locks_to_report) {
            if failed.last().is_some_and(|(failed_shard, _)| *failed_shard == shard) {
                continue;
            }
            let Some(replica) = replicas.get_mut(shard) else { continue };
            let Some(lock) = replica.lock_queue_mut(&key).and_then(|queue| queue.lock.as_ref()) else { continue };
            let owner = lock.owner.clone();
            let age = now.since(lock.first_seen_at);
            match ShardView::new(view, shard).row(&key) {
                Err(EngineError::CorruptRow(reason)) => failed.push((shard, reason)),
                // Skip a locked key whose value is corrupt. Its lock will soon be checked again.
                Err(EngineError::CorruptValue(_)) => {}
                Err(error) => return Err(error),
                Ok(Ok(row)) if row.txn_lock().is_some_and(|lock| lock.owner == owner) => {
                    let lock = LongHeldLock { txn_id: owner.id, shard, age };
                    let new = OverdueTxnKeys { lock, owner: owner.clone(), keys: Vec::new() };
                    overdue.entry((shard, owner)).or_insert(new).keys.push(key);
                }
                Ok(_) => self.release(replica, key),
            }
        }
        Ok(overdue.into_values().map(|overdue| Send::OverdueLocks(Box::new(overdue))).collect())
    }

    /// Returns whether the next ready cycle must wake requests that wait for a key, or report an overdue lock to the
    /// node. Assumes that writes are not paused.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.ready_queues.is_empty() || !self.overdue_locks_to_report.is_empty()
    }

    /// Asserts that no request waits for a lock forever: for each key's queue of waiting requests, some future event
    /// must be certain to wake the queue.
    pub fn check_invariants(&self, replicas: &Replicas, cx: &Context) {
        for replica in replicas.iter() {
            let shard = replica.shard;
            for (key, queue) in replica.lock_queues() {
                match queue.in_flight_lock_request {
                    Some(ticket) => invariant!(
                        cx.pending_requests.in_raft_groups().any(|request| request.ticket == ticket),
                        "{shard}: the queue of {key:?} waits behind a request that has its result"
                    ),
                    None => invariant!(
                        queue.lock.is_some() || self.ready_queues.contains(&(shard, key.clone())),
                        "{shard}: nothing will wake the queue of the free key {key:?}"
                    ),
                }
            }
        }
    }
}

/// What happens to a new write after it is checked against the known locks.
pub enum WriteLockCheckResult {
    /// The write does not have to wait, and is proposed to the shard's raft group.
    Propose,
    /// The write waits in the queue of this key.
    Wait(Bytes),
    /// The write is rejected with [`TxnReply::Conflict`].
    Conflict,
}

impl WriteLockCheckResult {
    /// Decides whether a request that found `key` locked waits for the lock or fails with a conflict. A transaction
    /// that runs in a single command waits at most once, because its other keys may have been locked by the time `key`
    /// is released.
    fn for_locked_key(key: &Bytes, request: &PendingDataRequest) -> WriteLockCheckResult {
        let waits = match &request.op {
            Op::Txn(op) => match &**op {
                TxnOp::Lock(lock_request) => lock_request.waits_on_conflict,
                // Do not let a commit command wait for a locked key. Waiting is free of deadlocks only if locks are
                // taken in key order, and this command's transaction may already hold locks on later keys.
                TxnOp::Commit(..) => false,
                _ => request.wait_state == RequestWaitState::New,
            },
            _ => true,
        };
        if waits { WriteLockCheckResult::Wait(key.clone()) } else { WriteLockCheckResult::Conflict }
    }
}

/// Returns the earliest deadline that a request waiting for a lock may have in order to keep waiting. Requests with an
/// earlier deadline are rejected now, since they could time out before the next tick.
fn earliest_deadline_for_lock_wait(cx: &Context) -> Instant {
    cx.now + 2 * cx.config.group.tick
}

/// Rejects the lock requests of transaction `id` in `queue`.
fn refuse_lock_requests_of(queue: &mut LockQueue, id: TxnId, cx: &mut Context) {
    let is_own = |op: &Op| matches!(op, Op::Txn(op) if matches!(&**op, TxnOp::Lock(lock_request) if lock_request.owner.id == id));
    for (_, request) in queue.writes.extract_if(.., |_, request| is_own(&request.op)) {
        refuse(request, RefusalCause::Locked.into(), cx);
    }
}

/// Rejects all requests in the given lock wait queues with `refusal`. Called when the replica no longer serves their
/// keys, for example after a split or an election.
fn refuse_lock_waiters(queues: impl IntoIterator<Item = (Bytes, LockQueue)>, refusal: &Refusal, cx: &mut Context) {
    for request in queues.into_iter().flat_map(|(_, queue)| queue.into_requests()) {
        probe!(Transactions, "a split or an election refuses a request that waits for a held key");
        refuse(request, refusal.clone(), cx);
    }
}

/// Rejects a request that was removed from a wait queue.
fn refuse(request: PendingDataRequest, refusal: Refusal, cx: &mut Context) {
    cx.pending_requests.stop_counting_as_waiting(&request);
    cx.pending_output.reply(request.ticket, DataReply::Refused(refusal));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::lifecycle::replica::ReplicaState;

    #[test]
    fn writes_dequeue_by_deadline_and_wait_for_a_proposed_lock() {
        let shard = ShardId(1);
        let key = Bytes::from_static(b"k");
        let mut queue = LockQueue::default();
        for (ticket, deadline) in [(Ticket(1), Instant(9)), (Ticket(2), Instant(5))] {
            let op = Op::Split { key: key.clone(), pins_boundary: true };
            queue.writes.insert(
                (deadline, ticket),
                PendingDataRequest {
                    ticket,
                    shard,
                    op,
                    accepted_at: Instant(0),
                    deadline,
                    wait_state: RequestWaitState::New,
                },
            );
        }
        let queues = ShardLockQueues {
            leadership: TermAndEpochVersion { term: 1, epoch_version: 1 },
            by_key: [(key.clone(), queue)].into(),
        };
        let mut replica = Replica::new(shard, ReplicaState::Creating(Box::default()));
        replica.locks = Some(queues);

        let first = replica.next_queued_write(&key).unwrap();
        assert_eq!(first.ticket, Ticket(2));
        replica.block_queue_on(&key, first.ticket);
        assert!(replica.next_queued_write(&key).is_none());
        LockScheduler::default().wake_queue_of(&mut replica, &first);
        assert_eq!(replica.next_queued_write(&key).unwrap().ticket, Ticket(1));
        assert!(replica.next_queued_write(&key).is_none());
        assert_eq!(replica.lock_queues().count(), 0);
    }
}
