//! Runs commands atomically, using the cheapest of four methods that applies:
//! - read-only commands are evaluated on one atomic read of their keys;
//! - plain writes are compiled into a program, which the shards evaluate;
//! - a single key is read, and then written if its version is unchanged. If that loses a race, the key is locked;
//! - otherwise, the keys are locked while this node evaluates the commands.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use matrixkv_base::{
    probe::probe,
    wire::{
        Change, Edit, KeyCondition, KeyUse, ObservedKey, PROGRAM_KEYS_MAX, Program, Read, ReadDetail, Ttl, When, Write,
        WriteReplyDetail,
    },
};
use matrixkv_node::{
    budget::Reservation,
    error::{Cause, Error},
    gateway::Gateway,
};

use super::{
    batch::{CommandBatch, CommandError, ReplyWithReservation, UNCHARGED_BUFFER_BYTES_MAX},
    draft::{KeyCommand, TxnWorkingSet, is_storable},
    resp::Reply,
    script::{self, ScriptCall},
};

/// The maximum number of attempts of a transaction that reads and then writes. It is retried after losing a race, or
/// after waiting for memory.
const TXN_ATTEMPTS_MAX: usize = 64;

/// The state of a set of keys, as observed by a read.
pub(super) type ObservedKeys = BTreeMap<Bytes, ObservedKey>;

/// A command of a transaction.
#[derive(Clone)]
pub(super) enum TxnCommand {
    OnKeys(KeyCommand),
    Script(ScriptCall),
    /// A command that depends on no key, and whose reply is already known.
    PrecomputedReply(Reply),
}

impl TxnCommand {
    fn command(&self) -> Option<&KeyCommand> {
        if let TxnCommand::OnKeys(command) = self { Some(command) } else { None }
    }
}

/// Commands that take effect atomically, provided that no watched key has been written since `WATCH`.
pub(super) struct Transaction {
    pub txn_commands: Vec<TxnCommand>,
    pub watched: ObservedKeys,
    /// The maximum total size of the replies, in bytes.
    pub reply_bytes_max: usize,
}

/// The replies and changes that result from evaluating a transaction.
struct EvaluatedTransaction {
    /// The reply of each command, or `None` if a watched key was written.
    replies: Option<Vec<Reply>>,
    changes: BTreeMap<Bytes, Change>,
}

impl EvaluatedTransaction {
    const ABORTED: EvaluatedTransaction = EvaluatedTransaction { replies: None, changes: BTreeMap::new() };
}

impl Transaction {
    fn commands(&self) -> impl Iterator<Item = &KeyCommand> {
        self.txn_commands.iter().filter_map(TxnCommand::command)
    }

    fn script_calls(&self) -> impl Iterator<Item = &ScriptCall> {
        self.txn_commands
            .iter()
            .filter_map(|txn_command| if let TxnCommand::Script(call) = txn_command { Some(call) } else { None })
    }

    /// Returns the transaction's distinct keys, each with the combination of all its kinds of access.
    fn keys(&self) -> BTreeMap<Bytes, KeyUse> {
        let mut keys: BTreeMap<_, _> = self.watched.keys().map(|key| (key.clone(), KeyUse::default())).collect();
        for (key, key_use) in self
            .commands()
            .flat_map(KeyCommand::key_uses)
            .chain(self.script_calls().flat_map(ScriptCall::declared_key_uses))
        {
            keys.entry(key.clone()).and_modify(|known| *known = known.union(key_use)).or_insert(key_use);
        }
        keys
    }

    /// Returns whether an ordinary single-key read, which returns only the value, version and remaining TTL, tells the
    /// transaction all that it needs to know about a key.
    fn can_use_plain_read(&self) -> bool {
        let needs_absolute_expiry =
            self.commands().flat_map(KeyCommand::single_key_commands).any(|(_, part)| part.needs_absolute_expiry());
        self.watched.is_empty() && self.script_calls().next().is_none() && !needs_absolute_expiry
    }

    fn has_watch_conflict(&self, observed: &ObservedKeys) -> bool {
        self.watched.iter().any(|(key, earlier)| !observed[key].is_unchanged_since(earlier))
    }
}

impl CommandBatch {
    /// Runs one command as a transaction.
    pub async fn run_command_as_txn(&self, txn_command: TxnCommand) -> Result<ReplyWithReservation, CommandError> {
        let reply_bytes_max = self.gateway.resource_pools.response_bytes.size();
        let transaction =
            Transaction { txn_commands: vec![txn_command], watched: ObservedKeys::new(), reply_bytes_max };
        let ReplyWithReservation { reply, memory } = self.transact(&transaction).await?;
        let reply = if let Reply::List(mut replies) = reply { replies.pop() } else { None };
        Ok(ReplyWithReservation { reply: reply.expect("a transaction without watched keys is never aborted"), memory })
    }

    /// Runs a transaction, and returns the list of its replies. If a watched key was written, returns nil and changes
    /// nothing.
    pub async fn transact(&self, transaction: &Transaction) -> Result<ReplyWithReservation, CommandError> {
        let mut keys = transaction.keys();
        keys.iter().try_for_each(|(key, key_use)| self.gateway.caller().require_key_access(key, !key_use.may_write))?;
        keys.retain(|key, _| is_storable(key, &self.gateway.limits));
        self.check_key_count(keys.len())?;
        let is_read = keys.values().all(|key_use| !key_use.may_write);
        let _in_flight = self.acquire_request_slot(is_read).await?;
        let mut memory = Reservation::default();
        let replies = if is_read {
            let observed = self.read_keys(transaction, &keys).await?;
            self.evaluate(transaction, &observed, &mut memory).await?.replies
        } else {
            self.run_write_transaction(transaction, keys, &mut memory).await?
        };
        probe!(Transactions, replies.is_none(), "EXEC finds that its watched key has changed");
        Ok(ReplyWithReservation { reply: replies.map_or(Reply::NilList, Reply::List), memory })
    }

    /// Rejects a transaction with `count` distinct keys if that is more than can be committed atomically.
    pub fn check_key_count(&self, count: usize) -> Result<(), Error> {
        let max = self.gateway.large_transaction_keys_max();
        if count <= max {
            return Ok(());
        }
        let until = if max == PROGRAM_KEYS_MAX { " until the upgrade of the cluster is final" } else { "" };
        Err(Error::invalid(format!("nothing is done: a transaction has {count} keys; the maximum is {max}{until}")))
    }

    /// Runs a transaction that may write. The replies are charged to `memory`.
    async fn run_write_transaction(
        &self,
        transaction: &Transaction,
        keys: BTreeMap<Bytes, KeyUse>,
        memory: &mut Reservation,
    ) -> Result<Option<Vec<Reply>>, CommandError> {
        if let Some(program) = self.compile_txn_program(transaction) {
            match self.run_program(transaction, program, memory).await {
                // The shards have rejected the transaction, so evaluate it on this node instead. On a shard, one
                // invalid step aborts all the others, whereas in Redis the other commands still take effect.
                Err(CommandError::Failed(error)) if error.is(Cause::Invalid) => {}
                result => return result,
            }
        }
        let mut values = Reservation::default();
        // Watched keys need locks: a version check would miss a watched key that was created and deleted again.
        let mut is_optimistic = keys.len() <= 1 && transaction.watched.is_empty();
        for _ in 0..TXN_ATTEMPTS_MAX {
            if is_optimistic {
                let mut observed = self.with_precommit_deadline(Box::pin(self.read_keys(transaction, &keys))).await?;
                let outcome = self.evaluate(transaction, &observed, memory).await?;
                if let Err(bytes) = self.reserve_memory_for_generated_values(transaction, &outcome, &mut values) {
                    drop((observed, outcome));
                    self.wait_to_reserve_memory(&self.gateway.resource_pools.request_body_bytes, &mut values, bytes)
                        .await?;
                    continue;
                }
                let Some((key, change)) = outcome.changes.into_iter().next() else { return Ok(outcome.replies) };
                let ObservedKey { found_value, revision, .. } =
                    observed.remove(&key).expect("every changed key was read first");
                let version = found_value.map(|found| found.version);
                // The commands created the key and then deleted it. Committing only their net effect, the deletion of a
                // missing key, would change nothing, and a client that `WATCH`es the key would not notice the write.
                // Run the transaction again with the key locked instead.
                if version.is_none() && change == Change::Remove {
                    is_optimistic = false;
                    continue;
                }
                let write = to_write(key, change);
                // If the transaction runs a script, write with `compare_and_swap`, which can determine whether the
                // write took effect even after a lost response. An unknown outcome must be avoided here, because some
                // clients react to it by repeating the script's write, see
                // `Session::reject_exists_after_uncertain_script`.
                let is_done = if transaction.script_calls().next().is_some() {
                    self.with_deadline(false, Box::pin(self.gateway.compare_and_swap(version, revision, write))).await?
                } else {
                    self.with_deadline(false, self.write_if_version(version, write)).await?
                };
                if is_done {
                    return Ok(outcome.replies);
                }
                probe!(Transactions, "a Redis command that reads and then writes loses a race and begins again");
                is_optimistic = false;
            } else {
                let locked = Box::pin(self.with_deadline(true, self.gateway.lock(keys.clone())));
                let locked = self
                    .with_precommit_deadline(locked)
                    .await
                    .map_err(|error| self.make_memory_error_retryable(error))?;
                let outcome = self.evaluate(transaction, locked.observed_key_states(), memory).await?;
                if let Err(bytes) = self.reserve_memory_for_generated_values(transaction, &outcome, &mut values) {
                    drop((locked, outcome));
                    self.wait_to_reserve_memory(&self.gateway.resource_pools.request_body_bytes, &mut values, bytes)
                        .await?;
                    continue;
                }
                self.with_deadline(outcome.changes.is_empty(), locked.commit(outcome.changes)).await?;
                return Ok(outcome.replies);
            }
        }
        Err(Error::new(Cause::KeyContended, "too many conflicts with concurrent writes to this key").into())
    }

    /// Compiles all commands into one `Program` (a conditional transaction that the shards evaluate themselves).
    /// Returns `None` if any command or watched key cannot be expressed that way.
    fn compile_txn_program(&self, transaction: &Transaction) -> Option<Program> {
        let clock = self.clock();
        let mut program = Program::default();
        for (key, observed) in &transaction.watched {
            program.conditions.push((
                key.clone(),
                KeyCondition::ExistenceOrVersion(When::Version(observed.found_value.as_ref()?.version)),
            ));
        }
        for txn_command in &transaction.txn_commands {
            let parts = match txn_command {
                TxnCommand::OnKeys(KeyCommand::PerKey((parts, _))) => parts,
                TxnCommand::PrecomputedReply(_) => continue,
                _ => return None,
            };
            for (key, command) in parts {
                program.then.push(command.to_txn_step(key, clock)?);
            }
        }
        Some(program)
    }

    async fn run_program(
        &self,
        transaction: &Transaction,
        program: Program,
        memory: &mut Reservation,
    ) -> Result<Option<Vec<Reply>>, CommandError> {
        let known = |txn_command: &TxnCommand| {
            if let TxnCommand::PrecomputedReply(reply) = txn_command { reply.bytes() } else { 0 }
        };
        self.try_reserve_reply(memory, transaction.txn_commands.iter().map(known).sum())?;
        let ran = self.with_deadline(false, self.gateway.transact_large(program)).await?;
        let mut results = ran.results.into_iter().flatten();
        let reply = |txn_command: &TxnCommand| match txn_command {
            TxnCommand::OnKeys(KeyCommand::PerKey((parts, combiner))) => {
                combiner.merge(parts.iter().map(|(_, command)| command.step_result_to_reply(results.next())).collect())
            }
            TxnCommand::PrecomputedReply(reply) => reply.clone(),
            _ => unreachable!("compile_txn_program rejects this kind of command"),
        };
        Ok(ran.conditions_held.then(|| transaction.txn_commands.iter().map(reply).collect()))
    }

    /// Reads the keys atomically, without holding locks afterwards.
    async fn read_keys(
        &self,
        transaction: &Transaction,
        keys: &BTreeMap<Bytes, KeyUse>,
    ) -> Result<ObservedKeys, CommandError> {
        let Some((key, _)) = keys.first_key_value() else { return Ok(ObservedKeys::new()) };
        // If the transaction needs only one key, prefer an ordinary read to a transactional one, because a follower can
        // serve it.
        if keys.len() == 1 && transaction.can_use_plain_read() {
            let observed = self.with_deadline(true, read_without_shard_revision(&self.gateway, key)).await?;
            // The plain read returns only the remaining TTL, which the store caps. If that TTL is very long, the real
            // expiry may be later, so use `read_atomic` below, which also returns the absolute expiry time.
            let is_far =
                observed.found_value.as_ref().and_then(|found| found.remaining_ttl_millis) > Some(Ttl::MILLIS_MAX / 2);
            if !is_far {
                return Ok(ObservedKeys::from([(key.clone(), observed)]));
            }
        }
        let keys = keys.iter().map(|(key, key_use)| (key.clone(), key_use.needs_value));
        let has_script = transaction.script_calls().next().is_some();
        self.with_deadline(true, self.gateway.read_atomic(keys.collect(), has_script))
            .await
            .map_err(|error| self.make_memory_error_retryable(error))
    }

    /// Converts an out-of-memory error from reading a transaction's keys into [`CommandError::NeedsMemory`]. The
    /// command is then retried once there is enough memory for the largest read that a transaction may make.
    fn make_memory_error_retryable(&self, error: CommandError) -> CommandError {
        match error {
            CommandError::Failed(failure) if failure.is(Cause::MemoryPoolExhausted) => {
                CommandError::NeedsMemory(self.gateway.resource_pools.response_bytes.size() / 2)
            }
            other => other,
        }
    }

    /// Evaluates the commands on the keys in `observed`, without committing. The replies are charged to `memory` now,
    /// since a write could not be undone if memory ran out later.
    async fn evaluate(
        &self,
        transaction: &Transaction,
        observed: &ObservedKeys,
        memory: &mut Reservation,
    ) -> Result<EvaluatedTransaction, CommandError> {
        if transaction.has_watch_conflict(observed) {
            return Ok(EvaluatedTransaction::ABORTED);
        }
        let working_set = TxnWorkingSet::new(observed, self.clock(), &self.gateway.limits);
        let reply_bytes_max = transaction.reply_bytes_max;
        let outcome = match transaction.script_calls().next() {
            None => evaluate_commands(&transaction.txn_commands, working_set, reply_bytes_max, |_, _| {
                unreachable!("there is no script")
            })?,
            Some(call) => {
                let txn_commands = transaction.txn_commands.clone();
                // Give scripts the time reported by the keys' shards rather than this node's clock. Scripts such as
                // rate limiters compare timestamps across calls, and those calls may run on nodes whose clocks differ.
                let unix_time = observed.values().filter_map(|observed| observed.unix_time_millis).max();
                let unix_time = unix_time.unwrap_or(working_set.clock.unix_millis);
                let work = move |budget| {
                    let budget = Rc::new(budget);
                    evaluate_commands(&txn_commands, working_set, reply_bytes_max, |call, working_set| {
                        working_set
                            .with_clock_set_to(unix_time, |working_set| script::run(&call.script, working_set, &budget))
                    })
                };
                call.threads.run(self, work).await??
            }
        };
        self.try_reserve_reply(memory, outcome.replies.iter().flatten().map(Reply::bytes).sum())?;
        Ok(outcome)
    }

    /// Reserves memory in the node's request pool for the values that the commands have generated, as if the client had
    /// sent them, since a small command can produce a large value. `values` holds the reservation. If the pool lacks
    /// the memory, returns the number of bytes that are needed.
    fn reserve_memory_for_generated_values(
        &self,
        transaction: &Transaction,
        outcome: &EvaluatedTransaction,
        values: &mut Reservation,
    ) -> Result<(), usize> {
        let sent = UNCHARGED_BUFFER_BYTES_MAX / self.parallel_lane_count
            + transaction.commands().map(KeyCommand::key_and_value_bytes).sum::<usize>();
        let generated_bytes =
            outcome.changes.values().map(Change::written_value_bytes).sum::<usize>().saturating_sub(sent);
        self.gateway.resource_pools.request_body_bytes.resize(values, generated_bytes).map_err(|_| {
            *values = Reservation::default();
            generated_bytes
        })
    }

    /// Performs `write` only if the key still has `version`, or is still missing if that is `None`. Returns whether the
    /// key was written.
    pub async fn write_if_version(&self, version: Option<u64>, write: Write) -> Result<bool, Error> {
        let when = version.map_or(When::Absent, When::Version);
        Ok(self
            .gateway
            .write(Write { precondition: when, reply_detail: WriteReplyDetail::NumericResult, ..write })
            .await?
            .condition_result
            .is_applied)
    }
}

fn evaluate_commands(
    txn_commands: &[TxnCommand],
    mut working_set: TxnWorkingSet,
    reply_bytes_max: usize,
    run_script: impl Fn(&ScriptCall, &mut TxnWorkingSet) -> Result<Reply, Error>,
) -> Result<EvaluatedTransaction, Error> {
    let mut replies = Vec::with_capacity(txn_commands.len());
    let mut bytes = 0;
    for txn_command in txn_commands {
        let reply = match txn_command {
            TxnCommand::OnKeys(command) => working_set.run(command)?,
            TxnCommand::Script(call) => run_script(call, &mut working_set)?,
            TxnCommand::PrecomputedReply(reply) => reply.clone(),
        };
        bytes += reply.bytes();
        if bytes > reply_bytes_max {
            return Err(replies_too_long_error(reply_bytes_max));
        }
        replies.push(reply);
    }
    Ok(EvaluatedTransaction { replies: Some(replies), changes: working_set.into_changes() })
}

pub(super) fn replies_too_long_error(bytes_max: usize) -> Error {
    Error::invalid(format!("the replies would be too long: the maximum is {bytes_max} bytes"))
}

/// Converts a change into the equivalent edit and TTL.
pub(super) fn to_edit_and_ttl(change: Change) -> (Edit, Ttl) {
    match change {
        Change::Put(value, ttl) => (Edit::Put(value), ttl),
        Change::KeepValue(ttl) => (Edit::Keep, ttl),
        Change::Remove => (Edit::Remove, Ttl::Forever),
    }
}

fn to_write(key: Bytes, change: Change) -> Write {
    let (edit, ttl) = to_edit_and_ttl(change);
    Write { ttl, ..Write::unconditional(key, edit) }
}

/// Reads `key` with an ordinary single-key read. The result has the key's version and remaining TTL, but no information
/// about its shard, such as the revision.
pub(super) async fn read_without_shard_revision(gateway: &Gateway, key: &Bytes) -> Result<ObservedKey, Error> {
    let found_value = gateway.read(Read { key: key.clone(), requested_fields: ReadDetail::VersionAndTtl }).await?;
    Ok(ObservedKey {
        found_value,
        expires_at_ms: None,
        revision: 0,
        last_removal_revision: 0,
        may_be_stale: false,
        unix_time_millis: None,
    })
}
