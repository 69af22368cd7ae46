//! Coordinates transactions: gets their keys, lets the caller evaluate, and commits. `coordinator::txn` ends them.
//!
//! Invariant: rights and limits are checked for all keys before one is held.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{
    Front,
    gather::{Earlier, Taken, Wanted, did_not_happen},
    subject::Subject,
};
use crate::{
    client::Failure,
    coordinator::txn::Decision,
    env::Env,
    etcd_layer::rows::is_reserved_key,
    planted::{Bug, planted},
    probe::probe,
    router::txn::unexpected,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, Instant},
    wire::{
        Change, Effect, KEYS_MAX, KeyUse, Program, Ran, Remember, Replay, Seen, Settlements, Slot, Step, Test,
        TxnAnswer, TxnOp, When, Write, WriteId, encoded_bytes,
    },
};

/// Bytes of a program and of the values that it has found, up to which they are sent to the shard of its first key.
const COMMIT_BYTES_MAX: Threshold<u64> = threshold!("optimistic-commit-bytes", 64 << 10);
/// Bytes that count for each key of such a program, beside the key and its values.
const KEY_BYTES_BESIDE: usize = 64;

/// Bytes of a decision beside its settlements and the key of its anchor.
const DECISION_BYTES: usize = 128;

/// Keys that a transaction holds. Dropping it releases them.
pub struct Holding<E: Env> {
    front: Front<E>,
    taken: Taken,
    uses: Vec<(Bytes, KeyUse)>,
    seen: BTreeMap<Bytes, Seen>,
    /// When the last key was taken.
    since: Instant,
}

/// The end of a try that the shard of the first key commits. Nothing has happened unless it is done.
enum Short {
    Done(Ran),
    /// A key is held, or the shard has refused the anchor.
    Conflict,
    /// The values that it has found do not fit into the command.
    TooLong,
}

impl<E: Env> Front<E> {
    /// Runs a program. With an `id`, a copy of the request changes nothing, and gets the same results.
    pub async fn transact(&self, program: Program, id: Option<WriteId>) -> Result<Ran, Failure> {
        let id = id.map(|id| self.own_id(id));
        let in_one_shard = id.map(|id| id.keeping_results(self.router.knows(ClusterVersion::REPLAYS)));
        let run = Arc::new(TxnOp::Run(program, in_one_shard));
        let is_one_command = self.check_program(program_of(&run))?;
        let subject = Subject(run.keys().next().cloned().unwrap_or_default(), program_of(&run).bytes());
        let send =
            || self.measured_on("txn", subject, |ran: &Ran| encoded_bytes(ran), self.run(&run, id, is_one_command));
        if run.keys().any(|key| is_reserved_key(key)) {
            let may_write = program_of(&run).uses().any(|(_, key_use)| key_use.may_write);
            return self.guarded(may_write, send).await;
        }
        send().await
    }

    /// Checks rights and limits. Whether the program writes, and one shard has all its keys.
    fn check_program(&self, program: &Program) -> Result<bool, Failure> {
        let uses = program.sorted_uses();
        self.check_keys(uses.iter().map(|(key, key_use)| (*key, key_use.may_write)))?;
        program.value_lengths().try_for_each(|bytes| self.check_value(bytes))?;
        self.check_writes(program.bytes())?;
        Ok(Program::place_of_id(&uses).is_some() && self.router.is_one_shard(uses[0].0, uses[uses.len() - 1].0))
    }

    /// Reads keys at one moment. The flag of a key asks for its value.
    pub async fn look(&self, keys: BTreeMap<Bytes, bool>) -> Result<BTreeMap<Bytes, Seen>, Failure> {
        self.check_keys(keys.keys().map(|key| (key, false)))?;
        let keys = Vec::from_iter(keys);
        let subject = Subject(keys.first().map(|(key, _)| key.clone()).unwrap_or_default(), 0);
        let read = || self.measured_on("txn", subject, encoded_bytes, self.read_at_once(&keys));
        let seen = if ends_in_reserved(&keys) { self.guarded(false, read).await? } else { read().await? };
        Ok(keys.into_iter().map(|(key, _)| key).zip(seen).collect())
    }

    /// Holds keys, and reads them. It waits for those that other transactions hold.
    pub async fn hold(&self, uses: BTreeMap<Bytes, KeyUse>) -> Result<Holding<E>, Failure> {
        self.check_keys(uses.iter().map(|(key, key_use)| (key, key_use.may_write)))?;
        if uses.is_empty() {
            return Err(Failure::Invalid("a transaction locks at least one key".into()));
        }
        let (may_grow, uses) = (uses.values().any(|key_use| key_use.may_write), Vec::from_iter(uses));
        let wanted = Wanted { uses: &uses, id: None, may_grow, waits: false, deadline: self.deadline() };
        let subject = Subject(uses[0].0.clone(), 0);
        let take = || self.measured_on("hold", subject, |_| 0, self.take(wanted));
        let taken = if ends_in_reserved(&uses) { self.guarded(false, take).await? } else { take().await? };
        let (taken, seen) = taken.map_err(|_| unexpected())?;
        let seen = uses.iter().map(|(key, _)| key.clone()).zip(seen).collect();
        Ok(Holding { front: self.clone(), taken, uses, seen, since: self.env.now() })
    }

    /// As [`Self::hold`], for one row of the etcd layer that is to be written. It is no request of a client.
    pub(super) async fn hold_for_layer(&self, key: Bytes) -> Result<Holding<E>, Failure> {
        Program::check_key(&key, self.limits.key_bytes_max).map_err(Failure::Invalid)?;
        if self.router.store().is_none() {
            return Err(Failure::NotNow("this node is not registered with Prophet yet".into()));
        }
        let uses = vec![(key.clone(), KeyUse::UPDATE)];
        let wanted = Wanted { uses: &uses, id: None, may_grow: true, waits: false, deadline: self.deadline() };
        let (taken, seen) = self.take(wanted).await?.map_err(|_| unexpected())?;
        let seen = [key].into_iter().zip(seen).collect();
        Ok(Holding { front: self.clone(), taken, uses, seen, since: self.env.now() })
    }

    /// Makes the edit of `write` if its key still has the `version` that it had at `revision`, and gives whether it
    /// has. The next leader knows the outcome if the answer is lost. It needs [`ClusterVersion::SESSIONS`].
    pub(crate) async fn swap(
        &self,
        version: Option<u64>,
        revision: u64,
        Write { key, edit, lifetime, .. }: Write,
    ) -> Result<bool, Failure> {
        self.check_keys([(&key, true)].into_iter())?;
        let when = version.map_or(When::Absent, When::Version);
        let then = vec![Step::Write(key.clone(), edit, lifetime)];
        let program = Program { conditions: vec![(key.clone(), Test::When(when))], then, otherwise: Vec::new() };
        let kind = if program.only_removes() { "delete" } else { "set" };
        let subject = Subject(key.clone(), program.bytes());
        let is_guarded = is_reserved_key(&key);
        let swap = async {
            match self.transactions.swap(key, revision, program, self.limits.key_bytes_max, self.deadline()).await? {
                Decision::Committed => Ok(true),
                Decision::Aborted => Ok(false),
                Decision::Lost => Err(lost()),
            }
        };
        let send = || self.measured_on(kind, subject, |_| 0, swap);
        if is_guarded { self.guarded(true, send).await } else { send().await }
    }

    fn deadline(&self) -> Instant {
        self.env.now() + self.limits.request_deadline
    }

    /// Checks keys, each with whether it may be written.
    fn check_keys<'a>(
        &self,
        mut keys: impl ExactSizeIterator<Item = (&'a Bytes, bool)> + Clone,
    ) -> Result<(), Failure> {
        keys.clone().try_for_each(|(key, may_write)| self.caller.demand_key(key, !may_write))?;
        if keys.len() > KEYS_MAX {
            return Err(Failure::Invalid(format!("a transaction has {} keys; {KEYS_MAX} are valid", keys.len())));
        }
        keys.try_for_each(|(key, _)| Program::check_key(key, self.limits.key_bytes_max)).map_err(Failure::Invalid)?;
        self.router.demand_version(ClusterVersion::TRANSACTIONS)?;
        match self.router.store().is_none() {
            true => Err(Failure::NotNow("this node is not registered with Prophet yet".into())),
            false => Ok(()),
        }
    }

    fn check_value(&self, bytes: usize) -> Result<(), Failure> {
        Program::check_value(bytes, self.limits.value_bytes_max).map_err(Failure::Invalid)
    }

    fn check_writes(&self, bytes: usize) -> Result<(), Failure> {
        let max = self.router.entry_bytes_max();
        let why =
            || format!("a transaction has {bytes} bytes of keys and values; {max} are valid (raft.max-entry-bytes)");
        if bytes as u64 > max { Err(Failure::Invalid(why())) } else { Ok(()) }
    }

    pub(super) async fn run(
        &self,
        run: &Arc<TxnOp>,
        id: Option<WriteId>,
        is_one_command: bool,
    ) -> Result<Ran, Failure> {
        let deadline = self.deadline();
        let tried = if is_one_command { Some(self.router.ask_shard(run.clone(), deadline).await?) } else { None };
        match tried {
            Some((TxnAnswer::Ran(ran), _)) => Ok(ran),
            tried => Box::pin(self.run_in_steps(program_of(run), id, tried, deadline)).await,
        }
    }

    /// Runs a program that takes more than one command. `tried` is the answer to that command, if it was sent.
    async fn run_in_steps(
        &self,
        program: &Program,
        id: Option<WriteId>,
        tried: Option<(TxnAnswer, bool)>,
        deadline: Instant,
    ) -> Result<Ran, Failure> {
        let uses = program.keys();
        let Some(place_of_id) = Program::place_of_id(&uses) else {
            let keys: Vec<_> = uses.into_iter().map(|(key, key_use)| (key, key_use.needs_value)).collect();
            let seen = Box::pin(self.read_at_once(&keys)).await?;
            return Ok(self.evaluate(program, &keys, &seen)?.0);
        };
        let (may_grow, id) =
            (id.is_some_and(WriteId::is_kept_in_row) || !program.only_removes(), id.map(|id| (place_of_id, id)));
        let mut wanted = Wanted { uses: &uses, id, may_grow, waits: false, deadline };
        let mut may_be_done = false;
        if let Some(tried) = tried {
            let (answer @ (TxnAnswer::Conflict | TxnAnswer::Spans), was_sent) = tried else { return Err(unexpected()) };
            (may_be_done, wanted.waits) = (was_sent, answer == TxnAnswer::Conflict);
        } else if let Some(first) = self.first_to_hold(program, wanted) {
            let mut tried = self.commit_in_first_shard(program, wanted, first).await?;
            if let Short::Conflict = tried {
                self.metrics.transaction("conflict");
                Box::pin(self.wait_for_holders(wanted)).await;
                tried = self.commit_in_first_shard(program, wanted, first).await?;
                probe!(
                    Transactions,
                    matches!(tried, Short::Done(_)),
                    "a transaction commits after the holders of its keys"
                );
            }
            if let Short::Done(ran) = tried {
                return Ok(ran);
            }
            probe!(Transactions, "a transaction that the shard of its first key cannot commit holds all its keys");
            // Its own holds may be in the way, too.
            wanted.waits = true;
            if planted(Bug::SecondTryNoWait) {
                wanted.waits = false;
            }
        }
        let result = Box::pin(self.coordinate(program, wanted, &mut may_be_done)).await;
        result.map_err(|failure| match failure {
            Failure::Unknown(_) => failure,
            _ if may_be_done => Failure::Unknown(format!("the outcome is unknown: {failure}")),
            _ => failure,
        })
    }

    /// The place of the first key beyond the first shard, if that shard may evaluate the program. With an id the
    /// coordinator does, since it can then send each request again.
    fn first_to_hold(&self, program: &Program, wanted: Wanted<'_>) -> Option<usize> {
        let is_plain = wanted.id.is_none() && !program.may_copy() && self.is_short(program, 0, wanted);
        let parts = (is_plain && self.router.knows(TxnOp::COMMIT_SINCE)).then(|| self.router.by_shard(wanted.uses))?;
        parts.get(1).map(|second| second.start)
    }

    /// Whether a program and so many bytes of its keys' values make a short command.
    fn is_short(&self, program: &Program, found_bytes: usize, wanted: Wanted<'_>) -> bool {
        let keys = wanted.uses.iter().map(|(key, _)| 2 * key.len() + KEY_BYTES_BESIDE).sum::<usize>();
        (program.bytes() + found_bytes + keys) as u64 <= COMMIT_BYTES_MAX.get().min(self.router.entry_bytes_max() / 2)
    }

    /// Holds the keys from the place `first` on, and leaves the rest to one command of the first shard. That saves the
    /// holds in this shard.
    async fn commit_in_first_shard(
        &self,
        program: &Program,
        wanted: Wanted<'_>,
        first: usize,
    ) -> Result<Short, Failure> {
        let Some((taken, seen)) = self.take_later(wanted, first).await? else { return Ok(Short::Conflict) };
        if !self.is_short(program, seen.iter().map(Seen::bytes).sum(), wanted) {
            return Ok(Short::TooLong);
        }
        let held = wanted.uses[first..].iter().map(|(key, _)| key.clone()).zip(seen).collect();
        let ran = self.transactions.commit(taken.own, program.clone(), held, taken.deadline).await?;
        Ok(ran.map_or(Short::Conflict, Short::Done))
    }

    /// Holds the keys of a program, evaluates it, and commits.
    async fn coordinate(&self, program: &Program, wanted: Wanted<'_>, may_be_done: &mut bool) -> Result<Ran, Failure> {
        loop {
            let (taken, seen) = match self.take(wanted).await? {
                Ok(taken) => taken,
                Err(Earlier { is_then, replay }) => {
                    return Ok(Ran { is_then, results: replay.and_then(|replay| replay.results(program)) });
                }
            };
            let (ran, slots) = match self.evaluate(program, wanted.uses, &seen) {
                Ok(evaluated) => evaluated,
                // The error shows values, which count only if the holds have lasted.
                Err(wrong) => return Box::pin(self.end(taken, released(wanted.uses))).await.and(Err(wrong)),
            };
            let settlements = slots.into_iter().enumerate().map(|(place, slot)| {
                // Each shard that is written must learn the number of a session, or it would still execute lower ones.
                let is_wanted =
                    |(of, id): &(usize, WriteId)| *of == place || !id.is_kept_in_row() && slot.change.is_some();
                let id = wanted.id.filter(is_wanted);
                let is_changed = slot.change.is_some() || id.is_some();
                let remember = id.map_or(Remember::Nothing, |(_, id)| Remember::Branch(id, ran.is_then));
                (slot.key, is_changed.then_some(Effect { version: slot.next_version, change: slot.change, remember }))
            });
            let mut settlements: Settlements = settlements.collect();
            if let Some((place, id)) = wanted.id
                && let Some(replay) = self.replay_beside(&settlements, program, &ran)
                && let Some(effect) = &mut settlements[place].1
            {
                effect.remember = Remember::Results(id, ran.is_then, replay);
            }
            match self.decide(taken, settlements).await? {
                Decision::Committed => return Ok(ran),
                Decision::Lost if wanted.id.is_none() => return Err(lost()),
                Decision::Lost => *may_be_done = true,
                Decision::Aborted => probe!(Transactions, "a transaction that was aborted begins again"),
            }
        }
    }

    /// The results that commit with `settlements`. They never make a decision too long for its entry.
    fn replay_beside(&self, settlements: &Settlements, program: &Program, ran: &Ran) -> Option<Replay> {
        let replay = Replay::new(program, ran).filter(|_| self.router.knows(ClusterVersion::REPLAYS))?;
        let bytes = encoded_bytes(settlements) + replay.bytes() + self.limits.key_bytes_max + DECISION_BYTES;
        (bytes as u64 <= self.router.entry_bytes_max()).then_some(replay)
    }

    fn evaluate<T>(&self, program: &Program, keys: &[(Bytes, T)], seen: &[Seen]) -> Result<(Ran, Vec<Slot>), Failure> {
        let mut slots: Vec<_> = keys.iter().zip(seen).map(|((key, _), seen)| seen.slot(key)).collect();
        let ran = program.evaluate(&mut slots, self.limits.value_bytes_max as u64).map_err(Failure::Invalid)?;
        Ok((ran, slots))
    }

    /// Reads ascending keys at one moment. It holds them if they change meanwhile.
    async fn read_at_once(&self, keys: &[(Bytes, bool)]) -> Result<Vec<Seen>, Failure> {
        let deadline = self.deadline();
        if let Some(seen) = self.read_unchanged(keys, deadline).await? {
            return Ok(seen);
        }
        probe!(Transactions, "a transaction that only reads takes holds");
        let read =
            |(key, needs_value): &(Bytes, bool)| (key.clone(), KeyUse { may_write: false, needs_value: *needs_value });
        let uses: Vec<_> = keys.iter().map(read).collect();
        loop {
            let wanted = Wanted { uses: &uses, id: None, may_grow: false, waits: false, deadline };
            let (taken, seen) = Box::pin(self.take(wanted)).await?.map_err(|_| unexpected())?;
            if let Decision::Committed = self.decide(taken, released(keys)).await.map_err(did_not_happen)? {
                return Ok(seen);
            }
        }
    }

    async fn decide(&self, taken: Taken, settlements: Settlements) -> Result<Decision, Failure> {
        let mut bytes = 0;
        for (key, effect) in &settlements {
            self.check_value(effect.as_ref().and_then(|effect| effect.change.as_ref()).map_or(0, Change::bytes))?;
            bytes += key.len() + effect.as_ref().map_or(0, Effect::bytes);
        }
        self.check_writes(bytes)?;
        self.transactions.decide(taken.own, settlements, taken.deadline).await
    }

    /// As [`Self::decide`], for a transaction that is not tried again.
    async fn end(&self, taken: Taken, settlements: Settlements) -> Result<(), Failure> {
        let is_read = settlements.iter().all(|(_, effect)| effect.is_none());
        let result = self.decide(taken, settlements).await.and_then(|decision| match decision {
            Decision::Committed => Ok(()),
            Decision::Aborted => Err(Failure::NotNow("the transaction took too long, and was aborted".into())),
            Decision::Lost => Err(lost()),
        });
        result.map_err(|failure| if is_read { did_not_happen(failure) } else { failure })
    }
}

impl<E: Env> Holding<E> {
    /// The keys as they were when they were taken. No client may learn of them before [`Self::commit`] has succeeded.
    pub fn seen(&self) -> &BTreeMap<Bytes, Seen> {
        &self.seen
    }

    /// Makes the changes, and releases all keys. Success also shows that the holds have lasted until now. Lifetimes
    /// count from the moment of [`Self::seen`], so that a slow script lengthens none that it copies.
    pub async fn commit(self, mut changes: BTreeMap<Bytes, Change>) -> Result<(), Failure> {
        let Holding { front, taken, uses, seen, since } = self;
        let passed = front.env.now().since(since).as_millis() as u64;
        let settlements = uses.into_iter().zip(seen.into_values()).map(|((key, key_use), seen)| {
            let change = key_use.may_write.then(|| changes.remove(&key)).flatten().map(|change| change.after(passed));
            (key, change.map(|change| Effect::of(seen.revision, change)))
        });
        let settlements = settlements.collect();
        if !changes.is_empty() {
            return Err(Failure::Invalid("a transaction writes a key that it has not locked for that".into()));
        }
        front.measured("txn", front.end(taken, settlements)).await
    }
}

/// Whether one of these ascending keys lies in the range of the etcd layer.
fn ends_in_reserved<T>(keys: &[(Bytes, T)]) -> bool {
    keys.last().is_some_and(|(key, _)| is_reserved_key(key))
}

fn program_of(run: &TxnOp) -> &Program {
    run.program().expect("it was made of one")
}

/// These keys, without effects.
fn released<T>(keys: &[(Bytes, T)]) -> Settlements {
    keys.iter().map(|(key, _)| (key.clone(), None)).collect()
}

fn lost() -> Failure {
    Failure::Unknown("the outcome is unknown: the answer to the commit was lost".into())
}
