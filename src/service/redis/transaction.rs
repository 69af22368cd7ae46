//! Runs commands atomically, using the cheapest of four methods that applies:
//! - read-only commands are evaluated on one atomic read of their keys;
//! - plain writes are compiled into a program, which the shards evaluate;
//! - a single key is read, and then written if its version is unchanged. If that loses a race, the key is locked;
//! - otherwise, the keys are locked while this node evaluates the commands.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;

use super::{
    batch::{Batch, FREE_BYTES, Halt, Held},
    draft::{Draft, KeyCommand, is_storable},
    resp::Reply,
    script::{self, Call},
};
use crate::{
    budget::Share,
    env::Env,
    error::{Cause, Error},
    front::Front,
    planted,
    probe::probe,
    wire::{Change, Edit, KEYS_MAX, KeyUse, Program, Read, ReadDetail, Seen, Test, Ttl, When, Write, WriteDetail},
};

/// The maximum number of attempts of a transaction that reads and then writes. It is retried after losing a race, or
/// after waiting for memory.
const TRIES: usize = 64;

/// The state of a set of keys, as observed by a read.
pub(super) type Sight = BTreeMap<Bytes, Seen>;

/// A command of a transaction.
#[derive(Clone)]
pub(super) enum Job {
    OnKeys(KeyCommand),
    Script(Call),
    /// A command that depends on no key, and whose reply is already known.
    Answered(Reply),
}

impl Job {
    fn command(&self) -> Option<&KeyCommand> {
        if let Job::OnKeys(command) = self { Some(command) } else { None }
    }
}

/// Commands that take effect atomically, provided that no watched key has been written since `WATCH`.
pub(super) struct Transaction {
    pub jobs: Vec<Job>,
    pub watched: Sight,
    /// The maximum total size of the replies, in bytes.
    pub replies_max: usize,
}

/// The replies and changes that result from evaluating a transaction.
struct Outcome {
    /// The reply of each command, or `None` if a watched key was written.
    replies: Option<Vec<Reply>>,
    changes: BTreeMap<Bytes, Change>,
}

impl Outcome {
    const ABORTED: Outcome = Outcome { replies: None, changes: BTreeMap::new() };
}

impl Transaction {
    fn commands(&self) -> impl Iterator<Item = &KeyCommand> {
        self.jobs.iter().filter_map(Job::command)
    }

    fn calls(&self) -> impl Iterator<Item = &Call> {
        self.jobs.iter().filter_map(|job| if let Job::Script(call) = job { Some(call) } else { None })
    }

    /// Returns the transaction's distinct keys, each with the combination of all its kinds of access.
    fn keys(&self) -> BTreeMap<Bytes, KeyUse> {
        let mut keys: BTreeMap<_, _> = self.watched.keys().map(|key| (key.clone(), KeyUse::default())).collect();
        for (key, key_use) in self.commands().flat_map(KeyCommand::uses).chain(self.calls().flat_map(Call::uses)) {
            keys.entry(key.clone()).and_modify(|known| *known = known.and(key_use)).or_insert(key_use);
        }
        keys
    }

    /// Returns whether a plain read provides everything that the transaction needs to know about a key.
    fn takes_plain_read(&self) -> bool {
        let needs_unix_end = self.commands().flat_map(KeyCommand::parts).any(|(_, part)| part.needs_unix_end());
        self.watched.is_empty() && self.calls().next().is_none() && !needs_unix_end
    }

    fn is_disturbed(&self, seen: &Sight) -> bool {
        self.watched.iter().any(|(key, earlier)| !seen[key].is_unchanged_since(earlier))
    }
}

impl<E: Env> Batch<E> {
    /// Runs one command as a transaction.
    pub async fn transact_one(&self, job: Job) -> Result<Held, Halt> {
        let replies_max = self.front.budget.answers.size();
        let transaction = Transaction { jobs: vec![job], watched: Sight::new(), replies_max };
        let Held { reply, memory } = self.transact(&transaction).await?;
        let reply = if let Reply::List(mut replies) = reply { replies.pop() } else { None };
        Ok(Held { reply: reply.expect("a command without a watch has a reply"), memory })
    }

    /// Runs a transaction, and returns the list of its replies. If a watched key was written, returns nil and changes
    /// nothing.
    pub async fn transact(&self, transaction: &Transaction) -> Result<Held, Halt> {
        let mut keys = transaction.keys();
        keys.iter().try_for_each(|(key, key_use)| self.front.caller().demand_key(key, !key_use.may_write))?;
        keys.retain(|key, _| is_storable(key, &self.front.limits));
        self.check_key_count(keys.len())?;
        let is_read = keys.values().all(|key_use| !key_use.may_write);
        let _in_flight = self.admit(is_read).await?;
        let mut memory = Share::default();
        let replies = if is_read {
            let seen = self.see(transaction, &keys).await?;
            self.evaluate(transaction, &seen, &mut memory).await?.replies
        } else {
            self.change(transaction, keys, &mut memory).await?
        };
        probe!(Transactions, replies.is_none(), "EXEC finds that its watched key has changed");
        Ok(Held { reply: replies.map_or(Reply::NilList, Reply::List), memory })
    }

    /// Rejects a transaction with `count` distinct keys if that is more than can be committed atomically.
    pub fn check_key_count(&self, count: usize) -> Result<(), Error> {
        let max = self.front.large_transaction_keys_max();
        if count <= max {
            return Ok(());
        }
        let until = if max == KEYS_MAX { " until the upgrade of the cluster is final" } else { "" };
        Err(Error::invalid(format!("nothing is done: a transaction has {count} keys; {max} are valid{until}")))
    }

    /// Runs a transaction that may write. The replies are charged to `memory`.
    async fn change(
        &self,
        transaction: &Transaction,
        keys: BTreeMap<Bytes, KeyUse>,
        memory: &mut Share,
    ) -> Result<Option<Vec<Reply>>, Halt> {
        if let Some(program) = self.program(transaction) {
            match self.run_program(transaction, program, memory).await {
                // Fall back to local evaluation: a failing step aborts the whole program, whereas in Redis the other
                // commands still take effect.
                Err(Halt::Failed(error)) if error.is(Cause::Invalid) => {}
                result => return result,
            }
        }
        let mut values = Share::default();
        // Watched keys need locks: a version check would miss a watched key that was created and deleted again.
        let mut may_race = keys.len() <= 1 && transaction.watched.is_empty();
        for _ in 0..TRIES {
            if may_race {
                let mut seen = self.before_commit(Box::pin(self.see(transaction, &keys))).await?;
                let outcome = self.evaluate(transaction, &seen, memory).await?;
                if let Err(bytes) = self.count_values(transaction, &outcome, &mut values) {
                    drop((seen, outcome));
                    self.reserve(&self.front.budget.requests, &mut values, bytes).await?;
                    continue;
                }
                let Some((key, change)) = outcome.changes.into_iter().next() else { return Ok(outcome.replies) };
                let Seen { found, revision, .. } = seen.remove(&key).expect("only a key that was read is changed");
                let version = found.map(|found| found.version);
                // The commands created the key and deleted it again. Take the lock, since a plain delete of a missing
                // key would leave no trace for `WATCH`.
                if version.is_none() && change == Change::Remove {
                    may_race = false;
                    continue;
                }
                let write = write_of(key, change);
                // Use a swap for scripts, since its outcome can be recovered after a lost response. Clients handle an
                // unknown outcome badly, see `Session::stop_fallback`.
                let is_done = if transaction.calls().next().is_some() {
                    self.in_time(false, Box::pin(self.front.swap(version, revision, write))).await?
                } else {
                    self.in_time(false, self.write_if(version, write)).await?
                };
                if is_done {
                    return Ok(outcome.replies);
                }
                probe!(Transactions, "a Redis command that reads and then writes loses a race and begins again");
                may_race = false;
            } else {
                let locked = Box::pin(self.in_time(true, self.front.lock(keys.clone())));
                let locked = self.before_commit(locked).await.map_err(|halt| self.for_values(halt))?;
                let outcome = self.evaluate(transaction, locked.seen(), memory).await?;
                if let Err(bytes) = self.count_values(transaction, &outcome, &mut values) {
                    drop((locked, outcome));
                    self.reserve(&self.front.budget.requests, &mut values, bytes).await?;
                    continue;
                }
                self.in_time(outcome.changes.is_empty(), locked.commit(outcome.changes)).await?;
                return Ok(outcome.replies);
            }
        }
        Err(Error::new(Cause::Contended, "other clients write to this key all the time").into())
    }

    /// Compiles all commands into one program for the shards to evaluate, if possible.
    fn program(&self, transaction: &Transaction) -> Option<Program> {
        let clock = self.clock();
        let mut program = Program::default();
        for (key, seen) in &transaction.watched {
            program.conditions.push((key.clone(), Test::When(When::Version(seen.found.as_ref()?.version))));
        }
        for job in &transaction.jobs {
            let parts = match job {
                Job::OnKeys(KeyCommand::Each((parts, _))) => parts,
                Job::Answered(_) => continue,
                _ => return None,
            };
            for (key, command) in parts {
                program.then.push(command.step(key, clock)?);
            }
        }
        Some(program)
    }

    async fn run_program(
        &self,
        transaction: &Transaction,
        program: Program,
        memory: &mut Share,
    ) -> Result<Option<Vec<Reply>>, Halt> {
        let known = |job: &Job| if let Job::Answered(reply) = job { reply.bytes() } else { 0 };
        self.count(memory, transaction.jobs.iter().map(known).sum())?;
        let ran = self.in_time(false, self.front.transact_large(program)).await?;
        let mut results = ran.results.into_iter().flatten();
        let reply = |job: &Job| match job {
            Job::OnKeys(KeyCommand::Each((parts, combine))) => {
                combine.replies(parts.iter().map(|(_, command)| command.step_reply(results.next())).collect())
            }
            Job::Answered(reply) => reply.clone(),
            _ => unreachable!("no program has such a command"),
        };
        Ok(ran.is_then.then(|| transaction.jobs.iter().map(reply).collect()))
    }

    /// Reads the keys atomically, without holding locks afterwards.
    async fn see(&self, transaction: &Transaction, keys: &BTreeMap<Bytes, KeyUse>) -> Result<Sight, Halt> {
        let Some((key, _)) = keys.first_key_value() else { return Ok(Sight::new()) };
        // Prefer a plain read, which a follower can serve.
        if keys.len() == 1 && transaction.takes_plain_read() {
            let seen = self.in_time(true, fetch(&self.front, key)).await?;
            // Read a very long TTL again with its absolute expiry, which may lie beyond the longest TTL that the store
            // supports.
            let is_far = seen.found.as_ref().and_then(|found| found.millis_left) > Some(Ttl::MILLIS_MAX / 2);
            if !is_far {
                return Ok(Sight::from([(key.clone(), seen)]));
            }
        }
        let keys = keys.iter().map(|(key, key_use)| (key.clone(), key_use.needs_value));
        let has_script = transaction.calls().next().is_some();
        self.in_time(true, self.front.look(keys.collect(), has_script)).await.map_err(|halt| self.for_values(halt))
    }

    /// Converts a lack of memory for the values read into a retry, which waits for as much memory as a transaction may
    /// read.
    fn for_values(&self, halt: Halt) -> Halt {
        match halt {
            Halt::Failed(failure) if failure.is(Cause::NoMemory) => Halt::Lacks(self.front.budget.answers.size() / 2),
            other => other,
        }
    }

    /// Evaluates the commands on the keys in `seen`, without committing. The replies are charged to `memory` now, since
    /// a write could not be undone if memory ran out later.
    async fn evaluate(&self, transaction: &Transaction, seen: &Sight, memory: &mut Share) -> Result<Outcome, Halt> {
        if transaction.is_disturbed(seen) {
            return Ok(Outcome::ABORTED);
        }
        let draft = Draft::new(seen, self.clock(), &self.front.limits);
        let replies_max = transaction.replies_max;
        let outcome = match transaction.calls().next() {
            None => run_jobs(&transaction.jobs, draft, replies_max, |_, _| unreachable!("there is no script"))?,
            Some(call) => {
                let jobs = transaction.jobs.clone();
                // Use the shards' time rather than this node's: node clocks differ, and scripts on the same key compare
                // the times of their calls.
                let unix_time = seen.values().filter_map(|seen| seen.unix_time).max();
                planted!(ScriptTimeOfNode, let unix_time = None::<u64>);
                let unix_time = unix_time.unwrap_or(draft.clock.unix);
                let work = move |budget| {
                    let budget = Rc::new(budget);
                    run_jobs(&jobs, draft, replies_max, |call, draft| {
                        draft.at_time(unix_time, |draft| script::run(&call.script, draft, &budget))
                    })
                };
                call.turns.run(self, work).await??
            }
        };
        self.count(memory, outcome.replies.iter().flatten().map(Reply::bytes).sum())?;
        Ok(outcome)
    }

    /// Charges the values that the commands have generated to the request pool, as if the client had sent them, since a
    /// small command can produce a large value. On failure, returns the number of bytes that `values` has to reserve.
    fn count_values(&self, transaction: &Transaction, outcome: &Outcome, values: &mut Share) -> Result<(), usize> {
        let sent = FREE_BYTES / self.running + transaction.commands().map(KeyCommand::bytes).sum::<usize>();
        let made = outcome.changes.values().map(Change::bytes).sum::<usize>().saturating_sub(sent);
        self.front.budget.requests.resize(values, made).map_err(|_| {
            *values = Share::default();
            made
        })
    }

    /// Performs `write` only if the key still has `version`, or is still missing if that is `None`. Returns whether the
    /// key was written.
    pub async fn write_if(&self, version: Option<u64>, write: Write) -> Result<bool, Error> {
        let when = version.map_or(When::Absent, When::Version);
        Ok(self.front.write(Write { when, detail: WriteDetail::Number, ..write }).await?.judged.is_done)
    }
}

fn run_jobs(
    jobs: &[Job],
    mut draft: Draft,
    replies_max: usize,
    run_script: impl Fn(&Call, &mut Draft) -> Result<Reply, Error>,
) -> Result<Outcome, Error> {
    let (mut replies, mut bytes) = (Vec::with_capacity(jobs.len()), 0);
    for job in jobs {
        let reply = match job {
            Job::OnKeys(command) => draft.run(command)?,
            Job::Script(call) => run_script(call, &mut draft)?,
            Job::Answered(reply) => reply.clone(),
        };
        bytes += reply.bytes();
        if bytes > replies_max {
            return Err(replies_too_long(replies_max));
        }
        replies.push(reply);
    }
    Ok(Outcome { replies: Some(replies), changes: draft.changes() })
}

pub(super) fn replies_too_long(bytes_max: usize) -> Error {
    Error::invalid(format!("the replies would be too long: {bytes_max} bytes are valid"))
}

/// Converts a change into the equivalent edit and TTL.
pub(super) fn edit_of(change: Change) -> (Edit, Ttl) {
    match change {
        Change::Put(value, ttl) => (Edit::Put(value), ttl),
        Change::Keep(ttl) => (Edit::Keep, ttl),
        Change::Remove => (Edit::Remove, Ttl::Forever),
    }
}

fn write_of(key: Bytes, change: Change) -> Write {
    let (edit, ttl) = edit_of(change);
    Write { ttl, ..Write::plain(key, edit) }
}

/// Reads `key` with a plain read. The result has the key's version and remaining TTL, but no information about its
/// shard, such as the revision.
pub(super) async fn fetch<E: Env>(front: &Front<E>, key: &Bytes) -> Result<Seen, Error> {
    let found = front.read(Read { key: key.clone(), detail: ReadDetail::Ttl }).await?;
    Ok(Seen { found, unix_end: None, revision: 0, removed: 0, is_in_doubt: false, unix_time: None })
}
