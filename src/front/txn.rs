//! Coordinates transactions: reads or holds their keys, lets the caller evaluate, and commits. `router::txn` ends them.
//!
//! Invariants:
//! - rights and limits are checked for all keys before one is held;
//! - a try waits for a key only if it holds none after it, so no two tries wait for each other;
//! - the values that a transaction has read count as the memory of answers.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};

use super::{Front, Pool, Tally};
use crate::{
    client::Failure,
    env::Env,
    planted::{Bug, planted},
    probe::probe,
    router::txn::{Decision, SHARDS_AT_ONCE, Try, unexpected},
    types::{ClusterVersion, Instant},
    wire::{Change, Effect, KEYS_MAX, KeyUse, Program, Ran, Seen, Slot, Take, TxnAnswer, TxnOp, WriteId},
};

/// Bytes of values that a transaction reads without counting them, so that short ones work while the memory is full.
const FREE_BYTES: usize = 16 << 10;

/// Keys that a transaction holds. Dropping it releases them.
pub struct Holding<E: Env> {
    front: Front<E>,
    own: Try,
    uses: BTreeMap<Bytes, KeyUse>,
    seen: BTreeMap<Bytes, Seen>,
    deadline: Instant,
    _memory: Tally,
}

/// The answers of all shards, or the answer that has ended the requests.
type Gathered = Result<Vec<Seen>, TxnAnswer>;

/// The requests for some keys.
struct Gathering<'a, T> {
    keys: &'a [(Bytes, T)],
    /// The places of the keys that no request is on its way for, by shard.
    parts: VecDeque<Range<usize>>,
    at_once: usize,
    deadline: Instant,
    /// The number of requests so far.
    requests: usize,
    memory: Tally,
}

impl<E: Env> Front<E> {
    /// Runs a program. With a `name`, a copy of the request changes nothing.
    pub async fn transact(&self, program: Program, name: Option<&[u8]>) -> Result<Ran, Failure> {
        let uses = program.keys();
        self.check_keys(uses.iter().map(|(key, key_use)| (key, key_use.may_write)))?;
        program.value_lengths().try_for_each(|bytes| self.check_value(bytes))?;
        self.check_writes(program.bytes())?;
        let id = name.map(|name| program.id(name));
        self.measured("txn", self.run(program, uses, id)).await
    }

    /// Reads keys at one moment. The flag of a key asks for its value.
    pub async fn look(&self, keys: BTreeMap<Bytes, bool>) -> Result<BTreeMap<Bytes, Seen>, Failure> {
        self.check_keys(keys.keys().map(|key| (key, false)))?;
        self.measured("txn", self.read_at_once(keys)).await
    }

    /// Holds keys, and reads them. It waits for those that other transactions hold.
    pub async fn hold(&self, uses: BTreeMap<Bytes, KeyUse>) -> Result<Holding<E>, Failure> {
        self.check_keys(uses.iter().map(|(key, key_use)| (key, key_use.may_write)))?;
        if uses.is_empty() {
            return Err(Failure::Invalid("a transaction holds at least one key".into()));
        }
        let may_grow = uses.values().any(|key_use| key_use.may_write);
        let held = self.measured("hold", self.take(uses, None, may_grow, false, self.deadline())).await?;
        held.map_err(|_| unexpected())
    }

    fn deadline(&self) -> Instant {
        self.env.now() + self.limits.request_deadline
    }

    /// Checks keys, each with whether it may be written.
    fn check_keys<'a>(&self, keys: impl ExactSizeIterator<Item = (&'a Bytes, bool)> + Clone) -> Result<(), Failure> {
        keys.clone().try_for_each(|(key, may_write)| self.caller.demand_key(key, !may_write))?;
        if keys.len() > KEYS_MAX {
            return Err(Failure::Invalid(format!("a transaction has {} keys; {KEYS_MAX} are valid", keys.len())));
        }
        let max = self.limits.key_bytes_max;
        if let Some(bytes) = keys.map(|(key, _)| key.len()).find(|bytes| !(1..=max).contains(bytes)) {
            return Err(Failure::Invalid(format!("key: {bytes} bytes; 1 to {max} are valid")));
        }
        self.router.demand_version(ClusterVersion::TRANSACTIONS)?;
        match self.router.store().is_none() {
            true => Err(Failure::NotNow("this node is not registered with Prophet yet".into())),
            false => Ok(()),
        }
    }

    fn check_value(&self, bytes: usize) -> Result<(), Failure> {
        let max = self.limits.value_bytes_max;
        if bytes > max { Err(Failure::Invalid(format!("value: {bytes} bytes; 0 to {max} are valid"))) } else { Ok(()) }
    }

    fn check_writes(&self, bytes: usize) -> Result<(), Failure> {
        let max = self.router.entry_bytes_max();
        let why =
            || format!("a transaction has {bytes} bytes of keys and values; {max} are valid (raft.max-entry-bytes)");
        if bytes as u64 > max { Err(Failure::Invalid(why())) } else { Ok(()) }
    }

    async fn run(&self, program: Program, uses: BTreeMap<Bytes, KeyUse>, id: Option<WriteId>) -> Result<Ran, Failure> {
        let Some(key_of_id) = Program::key_of_id(&uses).cloned() else {
            let keys = uses.into_iter().map(|(key, key_use)| (key, key_use.needs_value));
            return Ok(self.evaluate(&program, &self.read_at_once(keys.collect()).await?)?.0);
        };
        let (deadline, mut may_be_done, mut has_conflict) = (self.deadline(), false, false);
        let ends = uses.keys().take(1).chain(uses.keys().next_back()).map(|key| (key.clone(), ()));
        if self.router.by_shard(&ends.collect::<Vec<_>>()).len() == 1 {
            match self.router.ask_shard(TxnOp::Run(program.clone(), id), deadline).await? {
                (TxnAnswer::Ran(ran), _) => return Ok(ran),
                (answer @ (TxnAnswer::Conflict | TxnAnswer::Spans), was_sent) => {
                    (may_be_done, has_conflict) = (was_sent, answer == TxnAnswer::Conflict);
                }
                _ => return Err(unexpected()),
            }
        }
        let (id, may_grow) = (id.map(|id| (key_of_id, id)), id.is_some() || !program.only_removes());
        let tries = async {
            loop {
                let holding = match self.take(uses.clone(), id.clone(), may_grow, has_conflict, deadline).await? {
                    Ok(holding) => holding,
                    Err(is_then) => return Ok(Ran { is_then, results: None }),
                };
                let (ran, changes) = match self.evaluate(&program, &holding.seen) {
                    Ok(evaluated) => evaluated,
                    // The error tells of values, which count only if the holds have lasted.
                    Err(wrong) => return holding.end(BTreeMap::new()).await.and(Err(wrong)),
                };
                match holding.decide(changes, id.clone().map(|(key, id)| (key, id, ran.is_then))).await? {
                    Decision::Committed => return Ok(ran),
                    Decision::Lost if id.is_none() => return Err(lost()),
                    Decision::Lost => may_be_done = true,
                    Decision::Aborted => probe!("a transaction that was aborted begins again"),
                }
            }
        };
        let result = Box::pin(tries).await;
        result.map_err(|failure| match failure {
            Failure::Unknown(_) => failure,
            _ if may_be_done => Failure::Unknown(format!("the outcome is unknown: {failure}")),
            _ => failure,
        })
    }

    fn evaluate(
        &self,
        program: &Program,
        seen: &BTreeMap<Bytes, Seen>,
    ) -> Result<(Ran, BTreeMap<Bytes, Change>), Failure> {
        let slot = |seen: &Seen| Slot { found: seen.found.clone(), next_version: seen.revision };
        let slots = seen.iter().map(|(key, seen)| (key.clone(), slot(seen))).collect();
        program.evaluate(slots, self.limits.value_bytes_max as u64).map_err(Failure::Invalid)
    }

    /// Reads all keys twice, or once if one shard has answered for all. If they have changed, it holds them.
    async fn read_at_once(&self, keys: BTreeMap<Bytes, bool>) -> Result<BTreeMap<Bytes, Seen>, Failure> {
        let (deadline, keys) = (self.deadline(), Vec::from_iter(keys));
        let mut reading = self.gathering(&keys, SHARDS_AT_ONCE, deadline);
        let first = self.gather(&mut reading, TxnOp::Look, |_, _| {}).await?.map_err(|_| unexpected())?;
        let mut is_moment = !first.iter().any(|seen| seen.is_in_doubt);
        if is_moment && reading.requests > 1 && !planted(Bug::ReadOnce) {
            let again: Vec<_> = keys.iter().map(|(key, _)| (key.clone(), false)).collect();
            let second =
                self.gather(&mut self.gathering(&again, SHARDS_AT_ONCE, deadline), TxnOp::Look, |_, _| {}).await?;
            let is_same = |(second, first): (&Seen, &Seen)| !second.is_in_doubt && second.is_unchanged_since(first);
            is_moment = second.is_ok_and(|second| second.iter().zip(&first).all(is_same));
        }
        if is_moment {
            return Ok(keys.iter().map(|(key, _)| key.clone()).zip(first).collect());
        }
        probe!("a transaction that only reads takes holds");
        drop((first, reading));
        let uses: BTreeMap<_, _> =
            keys.into_iter().map(|(key, needs_value)| (key, KeyUse { may_write: false, needs_value })).collect();
        loop {
            let holding =
                Box::pin(self.take(uses.clone(), None, false, false, deadline)).await?.map_err(|_| unexpected())?;
            let seen = holding.seen.clone();
            if let Decision::Committed = holding.decide(BTreeMap::new(), None).await.map_err(did_not_happen)? {
                return Ok(seen);
            }
        }
    }

    /// Holds all keys. If one of them remembers `write_id`, it gives whether the conditions of that request held.
    async fn take(
        &self,
        uses: BTreeMap<Bytes, KeyUse>,
        write_id: Option<(Bytes, WriteId)>,
        may_grow: bool,
        mut waits: bool,
        deadline: Instant,
    ) -> Result<Result<Holding<E>, bool>, Failure> {
        loop {
            let mut own = self.router.begin_try(&uses, self.limits.key_bytes_max);
            let holder = own.holder.clone();
            let mut keys = Vec::from_iter(uses.clone());
            let anchor = keys.partition_point(|(key, _)| *key < holder.anchor);
            keys.insert(anchor, (holder.anchor.clone(), KeyUse::default()));
            // The rest of the time is for the decision.
            let until = self.env.now() + (deadline - self.env.now()) * 9 / 10;
            let mut holding = self.gathering(&keys, if waits { 1 } else { SHARDS_AT_ONCE }, until);
            if waits && planted(Bug::HoldOutOfOrder) && holder.id.number % 2 == 1 {
                holding.parts.make_contiguous().reverse();
            }
            let op =
                |keys| TxnOp::Hold(Take { holder: holder.clone(), keys, waits, write_id: write_id.clone(), may_grow });
            let note = |part: &[(Bytes, KeyUse)], may_be_held: bool| {
                for (key, _) in part {
                    if may_be_held {
                        own.keys.insert(key.clone())
                    } else {
                        own.keys.remove(key)
                    };
                }
            };
            match self.gather(&mut holding, op, note).await.map_err(did_not_happen)? {
                Ok(mut seen) => {
                    seen.remove(anchor);
                    let (seen, _memory) = (uses.keys().cloned().zip(seen).collect(), holding.memory);
                    return Ok(Ok(Holding { front: self.clone(), own, uses, seen, deadline, _memory }));
                }
                Err(TxnAnswer::Remembered(judged)) => {
                    probe!("the retry of a transaction meets the result of its first try");
                    return Ok(Err(judged.is_done));
                }
                Err(TxnAnswer::Fenced(fence)) => self.router.pass_fence(fence),
                Err(TxnAnswer::Conflict) => {
                    probe!("a transaction meets another one and takes its keys in order");
                    self.metrics.transaction("conflict");
                    waits = !planted(Bug::SecondTryNoWait);
                }
                Err(_) => return Err(did_not_happen(unexpected())),
            }
        }
    }

    fn gathering<'a, T>(&self, keys: &'a [(Bytes, T)], at_once: usize, deadline: Instant) -> Gathering<'a, T> {
        let parts = self.router.by_shard(keys).into();
        Gathering { keys, parts, at_once, deadline, requests: 0, memory: Tally::default() }
    }

    /// Sends `op` for the keys of each shard. `note` hears of the keys that a request may hold, and that it has not.
    /// After another answer or a failure it waits for the requests under way, so that no release overtakes them.
    async fn gather<T: Clone>(
        &self,
        gathering: &mut Gathering<'_, T>,
        op: impl Fn(Vec<(Bytes, T)>) -> TxnOp,
        mut note: impl FnMut(&[(Bytes, T)], bool),
    ) -> Result<Gathered, Failure> {
        let (keys, deadline) = (gathering.keys, gathering.deadline);
        let (mut all, mut bytes, mut stop) = (vec![None; keys.len()], 0, None);
        let mut running = FuturesUnordered::new();
        loop {
            while stop.is_none()
                && running.len() < gathering.at_once
                && let Some(part) = gathering.parts.pop_front()
            {
                gathering.requests += 1;
                note(&keys[part.clone()], true);
                let asked = self.router.ask_shard(op(keys[part.clone()].to_vec()), deadline);
                running.push(async move { (part, asked.await) });
            }
            let Some((part, answer)) = running.next().await else { break };
            let end = match answer {
                Ok((TxnAnswer::Seen(seen), _)) if (1..=part.len()).contains(&seen.len()) => {
                    let rest = part.start + seen.len()..part.end;
                    (!rest.is_empty()).then(|| gathering.parts.push_front(rest));
                    bytes += seen.iter().filter_map(|seen| Some(seen.found.as_ref()?.value.len())).sum::<usize>();
                    let counted = self.count_read(&mut gathering.memory, bytes);
                    all[part]
                        .iter_mut()
                        .zip(seen)
                        .filter(|_| counted.is_ok())
                        .for_each(|(place, seen)| *place = Some(seen));
                    counted.err().map(Err)
                }
                Ok((other, was_sent_before)) => {
                    note(&keys[part], was_sent_before);
                    Some(Ok(Err(other)))
                }
                Err(failure) => Some(Err(failure)),
            };
            stop = stop.or(end);
        }
        stop.unwrap_or_else(|| Ok(Ok(all.into_iter().flatten().collect())))
    }

    fn count_read(&self, memory: &mut Tally, bytes: usize) -> Result<(), Failure> {
        // The other half is for the answer that the caller makes of the values.
        let max = (self.memory.capacity(Pool::Answers) / 2).max(self.limits.value_bytes_max);
        if bytes > max {
            return Err(Failure::Invalid(format!(
                "a transaction reads more than {max} bytes of values (limits.memory-max)"
            )));
        }
        let counted = bytes.saturating_sub(FREE_BYTES).min(self.memory.capacity(Pool::Answers) / 2);
        self.memory.resize(Pool::Answers, memory, counted).map_err(|full| Failure::NotNow(full.to_string()))
    }
}

impl<E: Env> Holding<E> {
    /// The keys as they were when they were taken. No client may learn of them before [`Self::commit`] has succeeded.
    pub fn seen(&self) -> &BTreeMap<Bytes, Seen> {
        &self.seen
    }

    /// Makes the changes, and releases all keys. Success also shows that the holds have lasted until now.
    pub async fn commit(self, changes: BTreeMap<Bytes, Change>) -> Result<(), Failure> {
        let front = self.front.clone();
        front.measured("txn", self.end(changes)).await
    }

    async fn end(self, changes: BTreeMap<Bytes, Change>) -> Result<(), Failure> {
        let is_read = changes.is_empty();
        let result = self.decide(changes, None).await.and_then(|decision| match decision {
            Decision::Committed => Ok(()),
            Decision::Aborted => Err(Failure::NotNow("the transaction took too long, and was aborted".into())),
            Decision::Lost => Err(lost()),
        });
        result.map_err(|failure| if is_read { did_not_happen(failure) } else { failure })
    }

    /// `remember` is a key with the id that it is to remember, and whether the conditions held.
    async fn decide(
        self,
        mut changes: BTreeMap<Bytes, Change>,
        remember: Option<(Bytes, WriteId, bool)>,
    ) -> Result<Decision, Failure> {
        let Holding { front, own, uses, seen, deadline, _memory } = self;
        if changes.keys().any(|key| uses.get(key).is_none_or(|key_use| !key_use.may_write)) {
            return Err(Failure::Invalid("a transaction writes a key that it has not held for that".into()));
        }
        changes.values().try_for_each(|change| front.check_value(change.bytes()))?;
        front.check_writes(changes.values().map(Change::bytes).chain(uses.keys().map(Bytes::len)).sum())?;
        let settlements = seen.into_iter().map(|(key, seen)| {
            let remember = remember.as_ref().filter(|(of, ..)| *of == key).map(|(_, id, is_then)| (*id, *is_then));
            let effect = Effect { version: seen.revision, change: changes.remove(&key), remember };
            (key, (effect.change.is_some() || remember.is_some()).then_some(effect))
        });
        front.router.decide(own, settlements.collect(), deadline).await
    }
}

fn lost() -> Failure {
    Failure::Unknown("the outcome is unknown: the answer to the commit was lost".into())
}

/// The failure of a step that changes no value.
fn did_not_happen(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(why) => Failure::NotNow(why.trim_start_matches("the outcome is unknown: ").into()),
        other => other,
    }
}
