//! Reads or locks a transaction's keys across all their shards.
//!
//! Invariants:
//! - an attempt waits for a key only if it holds no lock on a later key, so attempts cannot deadlock (asserted);
//! - an attempt takes no lock while one of its shards is known to be down (test
//!   `a_dead_shard_blocks_no_key_of_a_healthy_one`);
//! - the values that a transaction has read are charged to the memory pool for responses (asserted).

use std::{collections::VecDeque, ops::Range, pin::pin};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    future::{Either, select},
    stream::{self, FuturesUnordered},
};
use matrixkv_base::{
    buggify::buggify,
    invariant::invariant,
    probe::probe,
    types::{ClusterVersion, Instant, WriteAttemptHistory},
    wire::{
        KeyCondition, KeyUse, LockRequest, ObservedKey, PROGRAM_KEYS_MAX, Program, StoredTxnResults, TxnOp, TxnReply,
        When, WriteId,
    },
};

use super::{Transactions, commit::TxnAttempt, settle::CONCURRENT_SHARD_REQUESTS_MAX, unexpected_reply};
use crate::{budget::Reservation, error::Error};

/// The bytes of values that a transaction may read without reserving memory, so that small transactions still work when
/// the pool is exhausted.
const UNRESERVED_READ_BYTES_MAX: usize = 16 << 10;

/// The keys that a transaction needs to lock, and how to request the locks.
#[derive(Clone, Copy)]
pub(super) struct LockPlan<'a> {
    /// The keys in sorted order, each with its kind of access.
    pub key_uses: &'a [(Bytes, KeyUse)],
    /// The index of the key whose row records the transaction's write id (its idempotency key), and that id.
    pub key_index_and_write_id: Option<(usize, WriteId)>,
    /// Whether the transaction may write a value, and so needs disk space. See [`LockRequest::may_use_more_disk`].
    pub may_use_more_disk: bool,
    /// Whether to lock the keys in order, waiting for each. Set after a conflict with another transaction.
    pub waits_for_locks: bool,
    pub deadline: Instant,
}

/// The outcome of locking all keys of a transaction.
pub(super) enum LockOutcome {
    /// The attempt has locked and read all keys.
    Locked(AttemptHoldingLocks, Vec<ObservedKey>),
    /// A shard has already recorded the transaction's write id (its idempotency key), so this request is a retry.
    AlreadyExecuted(StoredTxnOutcome),
}

/// A transaction attempt that has acquired its locks, with the memory reserved for the values that it has read.
pub(super) struct AttemptHoldingLocks {
    pub attempt: TxnAttempt,
    pub deadline: Instant,
    _memory: Reservation,
}

/// The stored outcome of a transaction that has already run, returned when it is retried with the same write id
/// (idempotency key).
pub(super) struct StoredTxnOutcome {
    pub conditions_held: bool,
    pub stored_results: Option<StoredTxnResults>,
}

/// The result of reading keys once, without locks.
pub struct ReadWithoutLocks {
    /// The state of each key, in the order of the request.
    pub key_states: Vec<ObservedKey>,
    /// Whether all keys came from a single response, which makes the read atomic.
    pub is_atomic: bool,
}

/// The state of all requested keys, or the reason why reading or locking them stopped early.
type KeyFetchResult = Result<Vec<ObservedKey>, KeyFetchStopReason>;

/// The reason why a read or lock request returned no keys.
enum KeyFetchStopReason {
    /// The shard replied with something other than the states of the requested keys, such as a lock conflict.
    OtherReply(TxnReply),
    /// The request for the group of keys that starts with this key is making no progress. Meanwhile the transaction may
    /// be holding locks on other keys.
    Stalled(Bytes),
}

/// The state of reading or locking a set of keys, with one or more requests per shard.
struct KeyFetchState<'a, T> {
    keys: &'a [(Bytes, T)],
    /// The index ranges of the keys that have not been requested yet. Each range lies within one shard.
    unrequested_index_ranges: VecDeque<Range<usize>>,
    /// The maximum number of read or lock requests to shards that may be in flight at once.
    concurrency: usize,
    /// Whether to stop the whole operation as soon as the request to one shard stalls, instead of waiting for that
    /// shard.
    aborts_if_shard_stalls: bool,
    deadline: Instant,
    /// The number of requests sent so far.
    requests_sent: usize,
    /// The maximum total size of the values read, in bytes.
    bytes_max: usize,
    memory: Reservation,
}

impl Transactions {
    /// Reads sorted keys once, without locks. Fails if the values exceed `bytes_max` in total.
    pub(super) async fn read_without_locking(
        &self,
        keys: &[(Bytes, bool)],
        wants_time: bool,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<ReadWithoutLocks, Error> {
        let mut reading = self.new_key_fetch_state(keys, CONCURRENT_SHARD_REQUESTS_MAX.get(), deadline);
        reading.bytes_max = reading.bytes_max.min(bytes_max);
        let has_time = wants_time && self.router.supports_version(ClusterVersion::RELEASE_0_2_0);
        let op = if has_time { TxnOp::ReadWithUnixTime } else { TxnOp::Read };
        let observed =
            self.scatter_gather(&mut reading, op, |_, _| {}).await?.map_err(|_| unexpected_reply().mark_not_done())?;
        Ok(ReadWithoutLocks { key_states: observed, is_atomic: reading.requests_sent <= 1 })
    }

    /// Reads sorted keys atomically without locks, by reading them twice and comparing. One read suffices if a single
    /// response covers all keys. Returns `None` if a key may have changed.
    pub(super) async fn read_optimistically(
        &self,
        keys: &[(Bytes, bool)],
        wants_time: bool,
        deadline: Instant,
    ) -> Result<Option<Vec<ObservedKey>>, Error> {
        let ReadWithoutLocks { key_states: first, is_atomic } =
            self.read_without_locking(keys, wants_time, usize::MAX, deadline).await?;
        buggify!(Transactions, "txn-second-read-late");
        let mut is_consistent = !first.iter().any(|observed| observed.may_be_stale);
        if is_consistent && !is_atomic {
            let again: Vec<_> = keys.iter().map(|(key, _)| (key.clone(), false)).collect();
            let second = self.read_without_locking(&again, false, usize::MAX, deadline).await?.key_states;
            let is_same = |(second, first): (&ObservedKey, &ObservedKey)| {
                !second.may_be_stale && second.is_unchanged_since(first)
            };
            is_consistent = second.iter().zip(&first).all(is_same);
        }
        Ok(is_consistent.then_some(first))
    }

    /// Locks and reads all keys like [`Self::lock_all`], for a transaction without a write id, which cannot be a retry.
    pub(super) async fn lock_all_without_write_id(
        &self,
        plan: LockPlan<'_>,
    ) -> Result<(AttemptHoldingLocks, Vec<ObservedKey>), Error> {
        assert!(plan.key_index_and_write_id.is_none(), "a transaction with an id may be a retry");
        match self.lock_all(plan).await? {
            LockOutcome::Locked(locked, observed) => Ok((locked, observed)),
            LockOutcome::AlreadyExecuted(_) => Err(unexpected_reply()),
        }
    }

    /// Locks and reads all keys. After a conflict, releases the locks and takes them again in key order, waiting for
    /// each.
    pub(super) async fn lock_all(&self, plan: LockPlan<'_>) -> Result<LockOutcome, Error> {
        let LockPlan { key_uses, key_index_and_write_id: id, mut waits_for_locks, deadline, .. } = plan;
        let mut aborts_if_shard_stalls = true;
        loop {
            let mut attempt = self.begin_attempt(key_uses, 0, self.limits.key_bytes_max);
            let primary = &attempt.owner.primary;
            let (before, after) = key_uses.split_at(key_uses.partition_point(|(key, _)| key < primary));
            let keys = [before, &[(primary.clone(), KeyUse::default())], after].concat();
            let (gathered, memory) = self
                .try_to_lock(&mut attempt, &keys, LockPlan { waits_for_locks, ..plan }, aborts_if_shard_stalls)
                .await?;
            match gathered {
                Ok(mut observed) => {
                    attempt.revision = observed.remove(before.len()).revision;
                    return Ok(LockOutcome::Locked(
                        AttemptHoldingLocks { attempt, deadline, _memory: memory },
                        observed,
                    ));
                }
                // The request is a retry: a shard has already seen its session sequence number. All shards that the
                // transaction wrote have recorded the number, but only the first in key order has stored the results.
                // Retake the locks in key order, so that the shard with the results responds first.
                Err(KeyFetchStopReason::OtherReply(TxnReply::AlreadyExecuted(_)))
                    if !waits_for_locks && id.is_some_and(|(_, id)| !id.is_stored_in_key_row()) =>
                {
                    waits_for_locks = true;
                }
                Err(KeyFetchStopReason::OtherReply(TxnReply::AlreadyExecuted(recorded))) => {
                    return Ok(LockOutcome::AlreadyExecuted(StoredTxnOutcome {
                        conditions_held: recorded.is_applied,
                        stored_results: None,
                    }));
                }
                Err(KeyFetchStopReason::OtherReply(TxnReply::AlreadyExecutedWithResults(
                    conditions_held,
                    stored_results,
                ))) => {
                    probe!(Transactions, "the retry of a transaction meets the result of its first try");
                    return Ok(LockOutcome::AlreadyExecuted(StoredTxnOutcome {
                        conditions_held,
                        stored_results: Some(stored_results),
                    }));
                }
                Err(KeyFetchStopReason::OtherReply(TxnReply::TxnNumberTooLow(fence))) => {
                    self.skip_attempt_numbers_through(fence)
                }
                Err(KeyFetchStopReason::OtherReply(TxnReply::Conflict)) => {
                    probe!(Transactions, "a transaction meets another one and takes its keys in order");
                    self.metrics.record_transaction_event("conflict");
                    waits_for_locks = true;
                }
                Err(KeyFetchStopReason::Stalled(key)) => {
                    drop((attempt, memory));
                    Box::pin(self.stall_detector.wait_until_key_is_readable(&key, self.lock_wait_deadline(deadline)))
                        .await?;
                    // Retry with two changes. Disable stall detection, since over very slow links every attempt would
                    // look stalled. Also wait for locked keys instead of failing with a conflict, since the locks of
                    // the attempt that was just abandoned may not have been released yet.
                    (aborts_if_shard_stalls, waits_for_locks) = (false, true);
                }
                Err(_) => return Err(unexpected_reply().mark_not_done()),
            }
        }
    }

    /// Locks and reads the keys in `others`, which lie outside the shard that will evaluate and commit the transaction
    /// in a single command (the fast path). `plan.key_uses[index]` is the first key in that shard. The locks name a
    /// primary lock directly after that key, but this call does not create it. Returns `None` if the keys could not be
    /// locked, as after a conflict.
    pub(super) async fn lock_secondary_keys(
        &self,
        plan: LockPlan<'_>,
        index: usize,
        others: &[(Bytes, KeyUse)],
    ) -> Result<Option<(AttemptHoldingLocks, Vec<ObservedKey>)>, Error> {
        let mut attempt = self.begin_attempt(plan.key_uses, index, self.limits.key_bytes_max);
        let (gathered, memory) = self.try_to_lock(&mut attempt, others, plan, true).await?;
        Ok(gathered
            .ok()
            .map(|observed| (AttemptHoldingLocks { attempt, deadline: plan.deadline, _memory: memory }, observed)))
    }

    /// Waits until the transactions that currently lock any of the keys have finished. To do so, it sends each shard a
    /// transaction that writes nothing and queues behind those locks.
    ///
    /// This deliberately takes no locks. Locks taken here would conflict with the next transaction, which would then
    /// take locks too, and so on. Transactions on a hot key would then never return to the lock-free path that batches
    /// them into one raft entry.
    pub(super) async fn wait_for_lock_owners(&self, LockPlan { key_uses, deadline, .. }: LockPlan<'_>) {
        let until = self.lock_wait_deadline(deadline);
        let wait = |part: Range<usize>| {
            let conditions = key_uses[part]
                .iter()
                .map(|(key, _)| (key.clone(), KeyCondition::ExistenceOrVersion(When::Present)))
                .collect();
            let program = Program { conditions, then: Vec::new(), otherwise: Vec::new() };
            // Ignore errors, because this request only waits for locks to be released. If an error persists, the
            // transaction's next attempt reports it.
            self.router.send_txn_op(TxnOp::Run(program, None), until).map(drop)
        };
        stream::iter(self.router.group_by_shard(key_uses))
            .for_each_concurrent(CONCURRENT_SHARD_REQUESTS_MAX.get(), wait)
            .await;
    }

    /// Returns the deadline for a request that may wait for a lock, which also determines its position in the wait
    /// queue. The last tenth of the remaining time is kept for the commit.
    fn lock_wait_deadline(&self, deadline: Instant) -> Instant {
        let env = self.router.env();
        env.now() + (deadline - env.now()) * 9 / 10
    }

    /// Sends one round of lock requests for `keys`. Returns the result, and the memory reserved for the values read.
    async fn try_to_lock(
        &self,
        attempt: &mut TxnAttempt,
        keys: &[(Bytes, KeyUse)],
        LockPlan { key_uses, key_index_and_write_id: id, may_use_more_disk, waits_for_locks, deadline }: LockPlan<'_>,
        aborts_if_shard_stalls: bool,
    ) -> Result<(KeyFetchResult, Reservation), Error> {
        if self.stall_detector.has_down_shards() {
            Box::pin(self.stall_detector.wait_for_down_shards(key_uses, self.lock_wait_deadline(deadline))).await?;
        }
        let owner = &attempt.owner;
        attempt.keys_with_lock_flags = keys.iter().map(|(key, _)| (key.clone(), false)).collect();
        let mut locking = self.new_key_fetch_state(
            keys,
            if waits_for_locks { 1 } else { CONCURRENT_SHARD_REQUESTS_MAX.get() },
            self.lock_wait_deadline(deadline),
        );
        locking.aborts_if_shard_stalls = aborts_if_shard_stalls;
        let op = |keys: Vec<(Bytes, KeyUse)>| {
            // If the write id is a client session's sequence number, send it to every shard that may be written. Any of
            // them may have recorded a later write of that session, which makes this one stale.
            let write_id = id.and_then(|(index, id)| match id.is_stored_in_key_row() {
                true => Some((key_uses[index].0.clone(), id)),
                false => Program::write_id_key_index(&keys).map(|first| (keys[first].0.clone(), id)),
            });
            TxnOp::Lock(LockRequest {
                owner: owner.clone(),
                keys,
                waits_on_conflict: waits_for_locks,
                key_and_write_id: write_id,
                may_use_more_disk,
            })
        };
        let mark_locked = |part: Range<usize>, is_requested| {
            invariant!(
                !waits_for_locks
                    || attempt.keys_with_lock_flags[part.end..].iter().all(|(_, may_be_locked)| !may_be_locked),
                "an attempt waits for a lock while it may hold one on a later key"
            );
            attempt.keys_with_lock_flags[part].iter_mut().for_each(|(_, may_be_locked)| *may_be_locked = is_requested)
        };
        let gathered = self.scatter_gather(&mut locking, op, mark_locked).await.map_err(Error::mark_not_done)?;
        Ok((gathered, locking.memory))
    }

    fn new_key_fetch_state<'a, T>(
        &self,
        keys: &'a [(Bytes, T)],
        concurrency: usize,
        deadline: Instant,
    ) -> KeyFetchState<'a, T> {
        invariant!(keys.is_sorted_by(|(a, _), (b, _)| a < b), "transaction keys are not sorted");
        let mut unrequested_index_ranges = VecDeque::new();
        for shard in self.router.group_by_shard(keys) {
            // Split each shard's keys into requests. A request may carry `PROGRAM_KEYS_MAX` keys plus the key of the
            // transaction's primary lock.
            for start in shard.clone().step_by(PROGRAM_KEYS_MAX + 1) {
                unrequested_index_ranges.push_back(start..shard.end.min(start + PROGRAM_KEYS_MAX + 1));
            }
        }
        // Limit the fetched values to half of `response_pool`. The other half is left for the response that the caller
        // builds from them.
        let bytes_max = (self.response_pool.size() / 2).max(self.limits.value_bytes_max);
        KeyFetchState {
            keys,
            unrequested_index_ranges,
            concurrency,
            aborts_if_shard_stalls: false,
            deadline,
            requests_sent: 0,
            bytes_max,
            memory: Reservation::default(),
        }
    }

    /// Sends each shard the request that `op` builds from that shard's keys, and collects the responses. Calls
    /// `mark_locked` with a range of key indices and whether those keys may now be locked. If one request fails or
    /// returns no keys, still waits for the others in flight, so that a later unlock cannot overtake them.
    async fn scatter_gather<T: Clone>(
        &self,
        gathering: &mut KeyFetchState<'_, T>,
        op: impl Fn(Vec<(Bytes, T)>) -> TxnOp,
        mut mark_locked: impl FnMut(Range<usize>, bool),
    ) -> Result<KeyFetchResult, Error> {
        let keys = gathering.keys;
        let deadline = gathering.deadline;
        let mut all = vec![None; keys.len()];
        let mut bytes = 0;
        let mut stop = None;
        let mut running = None::<FuturesUnordered<_>>;
        loop {
            let mut send = |part: Range<usize>| {
                gathering.requests_sent += 1;
                mark_locked(part.clone(), true);
                let may_lock_others = part.start > 0 || gathering.concurrency > 1 && part.end < keys.len();
                let watched = (gathering.aborts_if_shard_stalls && may_lock_others).then(|| &keys[part.start].0);
                self.send_unless_stalled(op(keys[part.clone()].to_vec()), watched, deadline)
                    .map(|response| (part, response))
            };
            let is_alone = running.is_none() && gathering.unrequested_index_ranges.len() <= 1;
            let mut parts =
                std::iter::from_fn(|| gathering.unrequested_index_ranges.pop_front().filter(|_| stop.is_none()));
            // Await a lone request directly: a `FuturesUnordered` would cost more than the request itself.
            let (part, response) = if is_alone {
                let Some(part) = parts.next() else { break };
                send(part).await
            } else {
                let running = running.get_or_insert_default();
                running.extend(parts.take(gathering.concurrency - running.len()).map(send));
                let Some(completed) = running.next().await else { break };
                completed
            };
            let stop_reason = match response {
                Ok(Some((TxnReply::ObservedKeys(observed), _))) if (1..=part.len()).contains(&observed.len()) => {
                    let rest = part.start + observed.len()..part.end;
                    (!rest.is_empty()).then(|| gathering.unrequested_index_ranges.push_front(rest));
                    bytes += observed.iter().map(ObservedKey::value_bytes).sum::<usize>();
                    let counted = self.reserve_for_values(&mut gathering.memory, bytes, gathering.bytes_max);
                    all[part]
                        .iter_mut()
                        .zip(observed)
                        .filter(|_| counted.is_ok())
                        .for_each(|(slot, observed)| *slot = Some(observed));
                    counted.err().map(Err)
                }
                Ok(Some((other, earlier))) => {
                    mark_locked(part, earlier.may_have_happened());
                    Some(Ok(Err(KeyFetchStopReason::OtherReply(other))))
                }
                Ok(None) => Some(Ok(Err(KeyFetchStopReason::Stalled(keys[part.start].0.clone())))),
                Err(error) => Some(Err(error)),
            };
            stop = stop.or(stop_reason);
        }
        invariant!(
            stop.is_some() || all.iter().all(Option::is_some),
            "a transaction continues without having read all its keys"
        );
        invariant!(
            stop.is_some()
                || gathering.memory.reserved_units() + UNRESERVED_READ_BYTES_MAX
                    >= all
                        .iter()
                        .flatten()
                        .map(ObservedKey::value_bytes)
                        .sum::<usize>()
                        .min(self.response_pool.size() / 2),
            "a transaction has not reserved memory for the values that it read"
        );
        stop.unwrap_or_else(|| Ok(Ok(all.into_iter().flatten().collect())))
    }

    /// Sends `op`, and returns `None` if the request stops making progress because the shard of the `watched` key is
    /// down or that key's lock is stuck. Any locks that the abandoned request takes later are removed by lock
    /// resolution.
    async fn send_unless_stalled(
        &self,
        op: TxnOp,
        watched: Option<&Bytes>,
        deadline: Instant,
    ) -> Result<Option<(TxnReply, WriteAttemptHistory)>, Error> {
        let stalls = &self.stall_detector;
        let response = pin!(self.router.send_txn_op(op, deadline));
        match watched {
            None => response.await.map(Some),
            Some(key) if stalls.is_shard_down(key) => Ok(None),
            Some(key) => match select(response, pin!(stalls.wait_until_stalled(key, deadline))).await {
                Either::Left((response, _)) => response.map(Some),
                Either::Right(_) => Ok(None),
            },
        }
    }

    /// Reserves memory for `bytes` of values read. Fails if they exceed `max`, or if the pool is exhausted.
    fn reserve_for_values(&self, memory: &mut Reservation, bytes: usize, max: usize) -> Result<(), Error> {
        if bytes > max {
            return Err(Error::invalid(format!(
                "a transaction reads more than {max} bytes of values (limits.memory-max)"
            )));
        }
        let counted = bytes.saturating_sub(UNRESERVED_READ_BYTES_MAX).min(self.response_pool.size() / 2);
        self.response_pool.resize(memory, counted).map_err(Error::from)
    }
}
