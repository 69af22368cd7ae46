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

use super::{Transactions, commit::Try, settle::SHARDS_AT_ONCE, unexpected};
use crate::{
    budget::Share,
    buggify::buggify,
    env::Env,
    error::Error,
    invariant::invariant,
    planted,
    probe::probe,
    types::{Attempts, ClusterVersion, Instant},
    wire::{KEYS_MAX, KeyUse, Program, Replay, Seen, Take, Test, TxnAnswer, TxnOp, When, WriteId},
};

/// The bytes of values that a transaction may read without reserving memory, so that small transactions still work when
/// the pool is exhausted.
const FREE_BYTES: usize = 16 << 10;

/// The keys that a transaction needs to lock, and how to request the locks.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    /// The keys in sorted order, each with its kind of access.
    pub uses: &'a [(Bytes, KeyUse)],
    /// The transaction's write id, preceded by the index of the key whose row records it.
    pub id: Option<(usize, WriteId)>,
    /// Whether the transaction may use more disk space. See [`Take::may_grow`].
    pub may_grow: bool,
    /// Whether to lock the keys in order, waiting for each. Set after a conflict with another transaction.
    pub waits: bool,
    pub deadline: Instant,
}

/// The outcome of locking all keys of a transaction.
pub(super) enum Took {
    /// The attempt has locked and read all keys.
    Locks(Taken, Vec<Seen>),
    /// A shard has already recorded the transaction's write id, so this request is a retry.
    Retry(Earlier),
}

/// An attempt that holds its locks, with the memory reserved for the values that it has read.
pub(super) struct Taken {
    pub own: Try,
    pub deadline: Instant,
    _memory: Share,
}

/// The recorded result of an earlier execution with the same write id.
pub(super) struct Earlier {
    pub is_then: bool,
    pub replay: Option<Replay>,
}

/// The result of reading keys once, without locks.
pub(crate) struct Looked {
    pub seen: Vec<Seen>,
    /// Whether all keys came from a single response, which makes the read atomic.
    pub is_one_moment: bool,
}

/// The state of all requested keys, or the reason why reading or locking them stopped early.
type Gathered = Result<Vec<Seen>, Stop>;

/// The reason why a read or lock request returned no keys.
enum Stop {
    /// The shard returned something other than the keys, such as a conflict.
    Answer(TxnAnswer),
    /// The request that starts at this key is making no progress, while the attempt may hold locks on other keys.
    Stalled(Bytes),
}

/// The state of reading or locking a set of keys, with one or more requests per shard.
struct Gathering<'a, T> {
    keys: &'a [(Bytes, T)],
    /// The index ranges of the keys that have not been requested yet. Each range lies within one shard.
    parts: VecDeque<Range<usize>>,
    /// The maximum number of concurrent requests.
    at_once: usize,
    /// Whether to give up as soon as one request stalls.
    yields: bool,
    deadline: Instant,
    /// The number of requests sent so far.
    requests: usize,
    /// The maximum total size of the values read, in bytes.
    bytes_max: usize,
    memory: Share,
}

impl<E: Env> Transactions<E> {
    /// Reads sorted keys once, without locks. Fails if the values exceed `bytes_max` in total.
    pub(super) async fn look(
        &self,
        keys: &[(Bytes, bool)],
        wants_time: bool,
        bytes_max: usize,
        deadline: Instant,
    ) -> Result<Looked, Error> {
        let mut reading = self.gathering(keys, SHARDS_AT_ONCE.get(), deadline);
        reading.bytes_max = reading.bytes_max.min(bytes_max);
        let has_time = wants_time && self.router.knows(ClusterVersion::SAFE_DEFAULTS);
        let op = if has_time { TxnOp::LookWithTime } else { TxnOp::Look };
        let seen = self.gather(&mut reading, op, |_, _| {}).await?.map_err(|_| unexpected().without_effect())?;
        Ok(Looked { seen, is_one_moment: reading.requests <= 1 })
    }

    /// Reads sorted keys atomically without locks, by reading them twice and comparing. One read suffices if a single
    /// response covers all keys. Returns `None` if a key may have changed.
    pub(super) async fn read_unchanged(
        &self,
        keys: &[(Bytes, bool)],
        wants_time: bool,
        deadline: Instant,
    ) -> Result<Option<Vec<Seen>>, Error> {
        let Looked { seen: first, is_one_moment } = self.look(keys, wants_time, usize::MAX, deadline).await?;
        buggify!(E, Transactions, "txn-second-read-late");
        let mut is_moment = !first.iter().any(|seen| seen.is_in_doubt);
        planted!(ReadOnce, return Ok(is_moment.then_some(first)));
        if is_moment && !is_one_moment {
            let again: Vec<_> = keys.iter().map(|(key, _)| (key.clone(), false)).collect();
            let second = self.look(&again, false, usize::MAX, deadline).await?.seen;
            let is_same = |(second, first): (&Seen, &Seen)| !second.is_in_doubt && second.is_unchanged_since(first);
            is_moment = second.iter().zip(&first).all(is_same);
        }
        Ok(is_moment.then_some(first))
    }

    /// Locks and reads all keys like [`Self::take`], for a transaction without a write id, which cannot be a retry.
    pub(super) async fn take_once(&self, wanted: Wanted<'_>) -> Result<(Taken, Vec<Seen>), Error> {
        assert!(wanted.id.is_none(), "a transaction with an id may be a retry");
        match self.take(wanted).await? {
            Took::Locks(taken, seen) => Ok((taken, seen)),
            Took::Retry(_) => Err(unexpected()),
        }
    }

    /// Locks and reads all keys. After a conflict, releases the locks and takes them again in key order, waiting for
    /// each.
    pub(super) async fn take(&self, wanted: Wanted<'_>) -> Result<Took, Error> {
        let Wanted { uses, id, mut waits, deadline, .. } = wanted;
        let mut yields = true;
        loop {
            let mut own = self.begin_try(uses, 0, self.limits.key_bytes_max);
            let primary = &own.owner.primary;
            let (before, after) = uses.split_at(uses.partition_point(|(key, _)| key < primary));
            let keys = [before, &[(primary.clone(), KeyUse::default())], after].concat();
            let (gathered, memory) = self.try_to_lock(&mut own, &keys, Wanted { waits, ..wanted }, yields).await?;
            match gathered {
                Ok(mut seen) => {
                    own.revision = seen.remove(before.len()).revision;
                    return Ok(Took::Locks(Taken { own, deadline, _memory: memory }, seen));
                }
                // Every written shard records a session's sequence number, but only the first stores the results. Retry
                // in key order to reach that shard first.
                Err(Stop::Answer(TxnAnswer::Remembered(_)))
                    if !waits && id.is_some_and(|(_, id)| !id.is_kept_in_row()) =>
                {
                    waits = true;
                }
                Err(Stop::Answer(TxnAnswer::Remembered(judged))) => {
                    return Ok(Took::Retry(Earlier { is_then: judged.is_done, replay: None }));
                }
                Err(Stop::Answer(TxnAnswer::Replayed(is_then, replay))) => {
                    probe!(Transactions, "the retry of a transaction meets the result of its first try");
                    return Ok(Took::Retry(Earlier { is_then, replay: Some(replay) }));
                }
                Err(Stop::Answer(TxnAnswer::Fenced(fence))) => self.pass_fence(fence),
                Err(Stop::Answer(TxnAnswer::Conflict)) => {
                    probe!(Transactions, "a transaction meets another one and takes its keys in order");
                    self.metrics.transaction("conflict");
                    waits = true;
                    planted!(SecondTryNoWait, waits = false);
                }
                Err(Stop::Stalled(key)) => {
                    drop((own, memory));
                    Box::pin(self.stalls.wait_for_key(&key, self.end_of_waiting(deadline))).await?;
                    // Disable stall detection, since over very slow links every attempt would look stalled. Wait for
                    // locks, since the abandoned attempt's locks may not have been released yet.
                    (yields, waits) = (false, true);
                }
                Err(_) => return Err(unexpected().without_effect()),
            }
        }
    }

    /// Locks and reads the keys in `others` for the fast path. Does not create the primary lock, whose key sorts
    /// directly after the key at index `place`. Returns `None` if the keys could not be locked, as after a conflict.
    pub(super) async fn take_others(
        &self,
        wanted: Wanted<'_>,
        place: usize,
        others: &[(Bytes, KeyUse)],
    ) -> Result<Option<(Taken, Vec<Seen>)>, Error> {
        let mut own = self.begin_try(wanted.uses, place, self.limits.key_bytes_max);
        let (gathered, memory) = self.try_to_lock(&mut own, others, wanted, true).await?;
        Ok(gathered.ok().map(|seen| (Taken { own, deadline: wanted.deadline, _memory: memory }, seen)))
    }

    /// Waits for the current lock holders of the transaction's keys, by queueing programs that write nothing. Waiting
    /// by taking the locks would make the next transaction conflict and do the same, so transactions on a hot key could
    /// never again be batched into one raft entry.
    pub(super) async fn wait_for_lock_owners(&self, Wanted { uses, deadline, .. }: Wanted<'_>) {
        let until = self.end_of_waiting(deadline);
        let wait = |part: Range<usize>| {
            let conditions = uses[part].iter().map(|(key, _)| (key.clone(), Test::When(When::Present))).collect();
            let program = Program { conditions, then: Vec::new(), otherwise: Vec::new() };
            // Ignore errors: the next attempt will run into the same error.
            self.router.ask_shard(TxnOp::Run(program, None), until).map(drop)
        };
        stream::iter(self.router.by_shard(uses)).for_each_concurrent(SHARDS_AT_ONCE.get(), wait).await;
    }

    /// Returns the deadline for a request that may wait for a lock, which also determines its position in the wait
    /// queue. The last tenth of the remaining time is kept for the commit.
    fn end_of_waiting(&self, deadline: Instant) -> Instant {
        let env = self.router.env();
        env.now() + (deadline - env.now()) * 9 / 10
    }

    /// Sends one round of lock requests for `keys`. Returns the result, and the memory reserved for the values read.
    async fn try_to_lock(
        &self,
        own: &mut Try,
        keys: &[(Bytes, KeyUse)],
        Wanted { uses, id, may_grow, waits, deadline }: Wanted<'_>,
        yields: bool,
    ) -> Result<(Gathered, Share), Error> {
        if self.stalls.has_any() {
            Box::pin(self.stalls.wait_for_shards(uses, self.end_of_waiting(deadline))).await?;
        }
        let owner = &own.owner;
        own.keys = keys.iter().map(|(key, _)| (key.clone(), false)).collect();
        let mut locking =
            self.gathering(keys, if waits { 1 } else { SHARDS_AT_ONCE.get() }, self.end_of_waiting(deadline));
        locking.yields = yields;
        planted!(HoldOutOfOrder if waits && owner.id.number % 2 == 1, locking.parts.make_contiguous().reverse());
        let op = |keys: Vec<(Bytes, KeyUse)>| {
            // Check a session's sequence number in every shard that may be written, since any of them may have recorded
            // a higher one.
            let write_id = id.and_then(|(place, id)| match id.is_kept_in_row() {
                true => Some((uses[place].0.clone(), id)),
                false => Program::place_of_id(&keys).map(|first| (keys[first].0.clone(), id)),
            });
            TxnOp::Lock(Take { owner: owner.clone(), keys, waits, write_id, may_grow })
        };
        let note = |part: Range<usize>, is_asked| {
            invariant!(
                !waits || own.keys[part.end..].iter().all(|(_, may_be_locked)| !may_be_locked),
                "a try waits for a key while it may hold a later one"
            );
            own.keys[part].iter_mut().for_each(|(_, may_be_locked)| *may_be_locked = is_asked)
        };
        let gathered = self.gather(&mut locking, op, note).await.map_err(Error::without_effect)?;
        Ok((gathered, locking.memory))
    }

    fn gathering<'a, T>(&self, keys: &'a [(Bytes, T)], at_once: usize, deadline: Instant) -> Gathering<'a, T> {
        invariant!(keys.is_sorted_by(|(a, _), (b, _)| a < b), "the keys of a transaction do not ascend");
        let mut parts = VecDeque::new();
        for shard in self.router.by_shard(keys) {
            // Allow one more than `KEYS_MAX`, for the primary key.
            for start in shard.clone().step_by(KEYS_MAX + 1) {
                parts.push_back(start..shard.end.min(start + KEYS_MAX + 1));
            }
        }
        // Use only half of the pool, leaving the rest for the response that the caller builds from the values.
        let bytes_max = (self.answers.size() / 2).max(self.limits.value_bytes_max);
        Gathering { keys, parts, at_once, yields: false, deadline, requests: 0, bytes_max, memory: Share::default() }
    }

    /// Sends `op` to each shard for its keys, and collects the responses. Calls `note` with an index range and whether
    /// a request may have locked those keys. After an error or a response without keys, still waits for the requests in
    /// flight, so that a later unlock cannot overtake them.
    async fn gather<T: Clone>(
        &self,
        gathering: &mut Gathering<'_, T>,
        op: impl Fn(Vec<(Bytes, T)>) -> TxnOp,
        mut note: impl FnMut(Range<usize>, bool),
    ) -> Result<Gathered, Error> {
        let (keys, deadline) = (gathering.keys, gathering.deadline);
        let (mut all, mut bytes, mut stop) = (vec![None; keys.len()], 0, None);
        let mut running = None::<FuturesUnordered<_>>;
        loop {
            let mut ask = |part: Range<usize>| {
                gathering.requests += 1;
                note(part.clone(), true);
                let may_lock_others = part.start > 0 || gathering.at_once > 1 && part.end < keys.len();
                let watched = (gathering.yields && may_lock_others).then(|| &keys[part.start].0);
                self.ask_unless_stalled(op(keys[part.clone()].to_vec()), watched, deadline).map(|answer| (part, answer))
            };
            let is_alone = running.is_none() && gathering.parts.len() <= 1;
            let mut parts = std::iter::from_fn(|| gathering.parts.pop_front().filter(|_| stop.is_none()));
            // Await a lone request directly: a `FuturesUnordered` would cost more than the request itself.
            let (part, answer) = if is_alone {
                let Some(part) = parts.next() else { break };
                ask(part).await
            } else {
                let running = running.get_or_insert_default();
                running.extend(parts.take(gathering.at_once - running.len()).map(ask));
                let Some(answered) = running.next().await else { break };
                answered
            };
            let end = match answer {
                Ok(Some((TxnAnswer::Seen(seen), _))) if (1..=part.len()).contains(&seen.len()) => {
                    let rest = part.start + seen.len()..part.end;
                    (!rest.is_empty()).then(|| gathering.parts.push_front(rest));
                    bytes += seen.iter().map(Seen::bytes).sum::<usize>();
                    let counted = self.count_read(&mut gathering.memory, bytes, gathering.bytes_max);
                    all[part]
                        .iter_mut()
                        .zip(seen)
                        .filter(|_| counted.is_ok())
                        .for_each(|(place, seen)| *place = Some(seen));
                    counted.err().map(Err)
                }
                Ok(Some((other, earlier))) => {
                    note(part, earlier.may_have_happened());
                    Some(Ok(Err(Stop::Answer(other))))
                }
                Ok(None) => Some(Ok(Err(Stop::Stalled(keys[part.start].0.clone())))),
                Err(failure) => Some(Err(failure)),
            };
            stop = stop.or(end);
        }
        invariant!(stop.is_some() || all.iter().all(Option::is_some), "a transaction goes on without one of its keys");
        invariant!(
            stop.is_some()
                || gathering.memory.size() + FREE_BYTES
                    >= all.iter().flatten().map(Seen::bytes).sum::<usize>().min(self.answers.size() / 2),
            "the values that a transaction has read are not counted"
        );
        stop.unwrap_or_else(|| Ok(Ok(all.into_iter().flatten().collect())))
    }

    /// Sends `op`, and returns `None` if it stalls at the `watched` key. Any locks that the abandoned request takes
    /// later are removed by lock resolution.
    async fn ask_unless_stalled(
        &self,
        op: TxnOp,
        watched: Option<&Bytes>,
        deadline: Instant,
    ) -> Result<Option<(TxnAnswer, Attempts)>, Error> {
        let stalls = &self.stalls;
        let answer = pin!(self.router.ask_shard(op, deadline));
        match watched {
            None => answer.await.map(Some),
            Some(key) if stalls.is_down(key) => Ok(None),
            Some(key) => match select(answer, pin!(stalls.detect(key, deadline))).await {
                Either::Left((answer, _)) => answer.map(Some),
                Either::Right(_) => Ok(None),
            },
        }
    }

    /// Reserves memory for `bytes` of values read. Fails if they exceed `max`, or if the pool is exhausted.
    fn count_read(&self, memory: &mut Share, bytes: usize, max: usize) -> Result<(), Error> {
        if bytes > max {
            return Err(Error::invalid(format!(
                "a transaction reads more than {max} bytes of values (limits.memory-max)"
            )));
        }
        let counted = bytes.saturating_sub(FREE_BYTES).min(self.answers.size() / 2);
        self.answers.resize(memory, counted).map_err(Error::from)
    }
}
