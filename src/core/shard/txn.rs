//! Applies the commands of transactions.
//!
//! Invariants:
//! - a locked key's content changes only through the committed change that carries the lock's reserved version. A
//!   duplicate of a command that evaluates no program therefore never writes twice, however late it arrives;
//! - a transaction commits only while it holds its primary lock, and an aborted transaction cannot take it again. A
//!   single raft log therefore decides the outcome;
//! - a command reads at most [`READ_BYTES_PER_COMMAND_MAX`] bytes of rows, plus one row. The same limit applies to
//!   all commands of an entry together, except for the last one;
//! - a key that the store retains is copied, because a command's key is a slice that keeps the whole log entry in
//!   memory.

use bytes::Bytes;
use serde::Serialize;
use smallvec::SmallVec;

use super::{
    KvMachine, ProposalContext, Reply, Row, RowLock, ShardStats, TxnCommandResult, VersionedValue,
    buckets::{self, OverflowBucket},
    kv::RowSummary,
};
use crate::{
    engine::{Batch, EngineError},
    probe::probe,
    threshold::{Threshold, threshold},
    types::RowChangeCause,
    wire::{
        Change, CommittedKeyChange, ConditionalWriteResult, FoundValue, KeyEvaluationState, KeysToUnlock, LockOwner,
        LockRequest, ObservedKey, Program, ProgramResult, StoredTxnResults, Ttl, TxnDedupRecord, TxnId, TxnOp,
        TxnReply, WriteId, encoded_size_bytes,
    },
};

/// The maximum bytes of rows that one transaction command reads. Once it is reached, the command leaves its remaining
/// keys unprocessed.
pub(super) const READ_BYTES_PER_COMMAND_MAX: Threshold<u64> = threshold!("command-row-bytes", 1 << 20);

/// A list with one item for each key of a command, stored inline because most commands have few keys.
type PerKeyVec<T> = SmallVec<T, 2>;

/// A decoded row that a command has read, with its key and stats.
struct LoadedRow<'k> {
    key: &'k Bytes,
    row: Row,
    stats_contribution: ShardStats,
}

impl LoadedRow<'_> {
    fn is_locked_by(&self, id: TxnId) -> bool {
        self.row.lock.as_ref().is_some_and(|lock| lock.owner.id == id)
    }

    /// Returns a `Locked` reply if any transaction holds a lock on this row.
    fn reply_if_locked(&self) -> Option<Reply> {
        self.row.lock.as_ref().map(|lock| Reply::Locked(Bytes::copy_from_slice(self.key), lock.owner.clone()))
    }
}

/// The context for applying one transaction command.
struct TxnApplier<'a> {
    machine: &'a mut KvMachine,
    batch: &'a mut Batch,
    /// The total bytes of the rows that the command has read. A row does not count if its value was not needed.
    bytes_read: u64,
    /// The encoded size in bytes of the steps of a [`TxnOp::RunStepsNonAtomically`] that have not run yet.
    remaining_txn_step_bytes: usize,
    /// The keys whose locks the command has released.
    released_keys: Vec<Bytes>,
    /// The keys that the command has written or unlocked, and whose rows contain something that expires, such as a
    /// value with a TTL. Each is paired with its expiry in shard time.
    key_expiry_times: Vec<(Bytes, u64)>,
}

impl KvMachine {
    pub(super) fn apply_txn(
        &mut self,
        op: TxnOp,
        proposal: ProposalContext,
        batch: &mut Batch,
    ) -> Result<Reply, EngineError> {
        if !self.accepts_write(proposal.epoch_version, op.key()) {
            probe!(Transactions, "a command of a transaction is applied after a split that overtook it");
            return Ok(Reply::StaleEpoch(self.shard.clone()));
        }
        if self.txn_bytes_read_in_entry >= READ_BYTES_PER_COMMAND_MAX.get() {
            return Ok(Reply::EntryRowBudgetExceeded);
        }
        self.advance_time(proposal.shard_time_millis);
        let mut applier = TxnApplier {
            machine: self,
            batch,
            bytes_read: 0,
            remaining_txn_step_bytes: 0,
            released_keys: Vec::new(),
            key_expiry_times: Vec::new(),
        };
        let outcome = match op {
            TxnOp::Run(program, id) => applier.run_txn_program(&program, id, &[], proposal.value_bytes_max)?,
            TxnOp::RunStepsNonAtomically(program) => {
                applier.run_steps_as_separate_writes(program, proposal.value_bytes_max)?
            }
            TxnOp::Commit(owner, program, locked) => {
                applier.commit(owner, &program, &locked, proposal.value_bytes_max)?
            }
            TxnOp::Lock(request) => applier.lock(request)?,
            TxnOp::CommitPrimary(owner, keys_to_unlock) => Ok(applier.commit_at_primary(owner, keys_to_unlock)?),
            TxnOp::ApplyAndUnlock(id, keys_to_unlock) => Ok(TxnReply::KeysSettled(
                applier.apply_and_unlock(&keys_to_unlock, |key_change| (id, key_change.as_ref()))?,
            )),
            TxnOp::ApplyAndUnlockMany(keys) => Ok(TxnReply::KeysSettled(
                applier.apply_and_unlock(&keys, |(id, key_change)| (*id, key_change.as_ref()))?,
            )),
            TxnOp::Resolve(owner) => Ok(applier.resolve_primary_lock(owner)?),
            TxnOp::QueryOutcomeOrAbort(owner, revision) => Ok(applier.resolve_txn_outcome(owner, revision)?),
            TxnOp::RemovePrimaryLocks(primaries) => {
                Ok(TxnReply::KeysSettled(applier.apply_and_unlock(&primaries, |id| (*id, None))?))
            }
            TxnOp::Read(_) | TxnOp::ReadWithUnixTime(_) => {
                Err(Reply::Invalid("a read cannot be applied as a raft command".into()))
            }
        };
        let TxnApplier { released_keys, key_expiry_times: expiries, bytes_read, .. } = applier;
        self.txn_bytes_read_in_entry += bytes_read;
        Ok(outcome.map_or_else(
            |reply| reply,
            |response| Reply::TxnResult(Box::new(TxnCommandResult { response, released_keys, expiries })),
        ))
    }
}

impl TxnApplier<'_> {
    /// Returns whether this transaction command may process `key`: the key is in this shard, and the command has not
    /// yet reached its limit on the bytes of rows that it reads.
    fn can_process_key(&self, key: &[u8]) -> bool {
        self.bytes_read < READ_BYTES_PER_COMMAND_MAX.get() && self.machine.shard.range.contains(key)
    }

    /// Reads the row of `key`. Unless `needs_value` is set, the value may be omitted, and the row must then not be
    /// written back.
    fn load_row<'k>(&mut self, key: &'k Bytes, needs_value: bool) -> Result<LoadedRow<'k>, EngineError> {
        let (row, stats) = self.machine.load_row(key, needs_value, self.batch)?;
        self.bytes_read += if needs_value { stats.bytes } else { 0 };
        Ok(LoadedRow { key, row, stats_contribution: stats })
    }

    fn update_row(&mut self, loaded: &mut LoadedRow, cause: RowChangeCause, change: impl FnOnce(&mut Row)) {
        let before = RowSummary::from_known_stats(loaded.stats_contribution, loaded.row.content.as_ref());
        change(&mut loaded.row);
        loaded.stats_contribution =
            self.machine.replace_row(loaded.key.clone(), before, &loaded.row, cause, self.batch);
    }

    /// Removes the row's value if its TTL has expired. Merely hiding the value from this transaction would not be
    /// enough, since a later request could then still read it.
    fn remove_if_expired(&mut self, loaded: &mut LoadedRow) {
        let expiry = loaded.row.content.as_ref().and_then(|content| content.expiry);
        if expiry.is_some_and(|expiry| expiry < self.machine.shard_time_millis) {
            probe!(Transactions, "a transaction removes a value that has expired");
            self.machine.revision += 1;
            self.update_row(loaded, RowChangeCause::Expiry, |row| row.content = None);
        }
    }

    fn read_result(&self, loaded: &LoadedRow, needs_value: bool) -> Option<FoundValue> {
        loaded.row.content.as_ref().map(|content| content.to_read_result(self.machine.shard_time_millis, needs_value))
    }

    /// Evaluates a transaction's conditions and steps (its program) and applies its writes, except to the keys in
    /// `locked`, which the transaction has already locked and read.
    fn run_txn_program(
        &mut self,
        program: &Program,
        id: Option<WriteId>,
        locked: &[(Bytes, ObservedKey)],
        value_bytes_max: u64,
    ) -> Result<Result<TxnReply, Reply>, EngineError> {
        let mut keys = program.sorted_key_accesses();
        if !locked.is_empty() {
            keys.retain(|(key, _)| locked.binary_search_by_key(key, |(locked, _)| locked).is_err());
        }
        let (before, after) =
            locked.split_at(locked.partition_point(|(locked, _)| keys.first().is_some_and(|(own, _)| locked < *own)));
        // Store the write id without its `stores_txn_results` flag. A retry may come through a node with an older
        // cluster version, which does not set the flag, and the ids must still match.
        let stores_results = id.is_some_and(WriteId::stores_txn_results);
        let id = id
            .map(|id| id.with_stored_results(false))
            .zip(Program::write_id_key_index(&keys).map(|index| keys[index].0));
        let mut rows = PerKeyVec::with_capacity(keys.len());
        for &(key, key_use) in &keys {
            if !self.can_process_key(key) {
                probe!(Transactions, "a program does not fit the shard of its first key");
                return Ok(Ok(TxnReply::NeedsMultipleRaftCommands));
            }
            let loaded = self.load_row(
                key,
                key_use.needs_value || id.is_some_and(|(id, id_key)| id_key == key && id.is_stored_in_key_row()),
            )?;
            if let Some(locked) = loaded.reply_if_locked() {
                return Ok(Err(locked));
            }
            let own_id = id.filter(|(_, id_key)| *id_key == key).map(|(id, _)| id);
            match self.machine.find_earlier_attempt(key, own_id, &loaded.row.recent_writes, self.batch)? {
                Ok(None) => rows.push(loaded),
                Ok(Some((id, result))) => {
                    let results = self
                        .machine
                        .find_stored_txn_results(id, self.batch)?
                        .and_then(|stored_results| stored_results.results(program));
                    return Ok(Ok(TxnReply::ProgramEvaluated(ProgramResult {
                        conditions_held: result.is_applied,
                        results,
                    })));
                }
                Err(rejection) => return Ok(Err(rejection)),
            }
        }
        rows.iter_mut().for_each(|loaded| self.remove_if_expired(loaded));
        let version = self.machine.revision + 1;
        let slots = rows.iter().zip(&keys).map(|(loaded, &(key, key_use))| KeyEvaluationState {
            key: key.clone(),
            current_value: self.read_result(loaded, key_use.needs_value),
            next_version: version,
            change: None,
        });
        let locked_slot = |(key, observed): &(Bytes, ObservedKey)| observed.to_evaluation_state(key);
        let mut slots: PerKeyVec<_> =
            before.iter().map(locked_slot).chain(slots).chain(after.iter().map(locked_slot)).collect();
        let evaluated = match program.evaluate(&mut slots, value_bytes_max) {
            Ok(evaluated) => evaluated,
            Err(error) => return Ok(Err(Reply::Invalid(error.to_string()))),
        };
        self.machine.revision = version;
        if let Some((id, _)) = id {
            let stored_results = if stores_results { StoredTxnResults::new(program, &evaluated) } else { None };
            self.machine.record_executed_write(
                id,
                ConditionalWriteResult { is_applied: evaluated.conditions_held, version: None },
                stored_results,
                self.batch,
            )?;
        }
        let own_slots = slots.drain(before.len()..before.len() + rows.len());
        let bytes_after = program.bytes_after_last_writes(evaluated.conditions_held, &keys);
        let locked_bytes = locked.iter().map(encoded_size_bytes).sum::<usize>();
        for ((loaded, later_bytes), KeyEvaluationState { change, .. }) in
            rows.iter_mut().zip(bytes_after).zip(own_slots)
        {
            let own_id = id.filter(|(_, id_key)| *id_key == loaded.key).map(|(id, _)| id);
            if change.is_some() || own_id.is_some_and(WriteId::is_stored_in_key_row) {
                let retry_record = own_id.map_or(TxnDedupRecord::NoRecord, |id| {
                    TxnDedupRecord::ConditionOutcome(id, evaluated.conditions_held)
                });
                self.batch.set_remaining_command_bytes(later_bytes + locked_bytes + self.remaining_txn_step_bytes);
                self.write(loaded, Some(CommittedKeyChange { reserved_version: version, change, retry_record }))?;
            }
        }
        let key_to_unlock = |KeyEvaluationState { key, next_version, change, .. }| {
            (key, change.map(|change| CommittedKeyChange::from_change(next_version, change)))
        };
        Ok(Ok(if locked.is_empty() {
            TxnReply::ProgramEvaluated(evaluated)
        } else {
            TxnReply::EvaluatedAndCommitted(evaluated, slots.into_iter().map(key_to_unlock).collect())
        }))
    }

    /// Runs a `TxnOp::RunStepsNonAtomically` program: if its conditions hold, applies each step as a separate write.
    /// Each step gets its own revision, so that watches see every one.
    fn run_steps_as_separate_writes(
        &mut self,
        program: Program,
        value_bytes_max: u64,
    ) -> Result<Result<TxnReply, Reply>, EngineError> {
        let Program { conditions, then: steps, .. } = program;
        if !conditions.is_empty() {
            let tested =
                self.run_txn_program(&Program { conditions, ..Program::default() }, None, &[], value_bytes_max)?;
            if !matches!(tested, Ok(TxnReply::ProgramEvaluated(ProgramResult { conditions_held: true, .. }))) {
                return Ok(tested);
            }
        }
        let mut results = Vec::with_capacity(steps.len());
        self.remaining_txn_step_bytes = steps.iter().map(encoded_size_bytes).sum();
        for step in steps {
            self.remaining_txn_step_bytes -= encoded_size_bytes(&step);
            match self.run_txn_program(
                &Program { then: vec![step], ..Program::default() },
                None,
                &[],
                value_bytes_max,
            )? {
                Ok(TxnReply::ProgramEvaluated(evaluated)) => results.extend(evaluated.results.into_iter().flatten()),
                refused if results.is_empty() => return Ok(refused),
                _ => break,
            }
        }
        Ok(Ok(TxnReply::ProgramEvaluated(ProgramResult { conditions_held: true, results: Some(results) })))
    }

    /// Applies [`TxnOp::Commit`], which does the work of [`Self::lock`] and [`Self::commit_at_primary`] in one command.
    /// `locked` lists the keys that the transaction has already locked. The command evaluates the transaction and
    /// writes all other keys directly. The writes to the `locked` keys are stored in the transaction's primary lock, to
    /// be applied later.
    fn commit(
        &mut self,
        owner: LockOwner,
        program: &Program,
        locked: &[(Bytes, ObservedKey)],
        value_bytes_max: u64,
    ) -> Result<Result<TxnReply, Reply>, EngineError> {
        let mut primary = self.load_row(&owner.primary, true)?;
        // The key generated for the transaction's primary lock collides with a client's key. Make the coordinator fall
        // back to an explicit lock request, which tells the leader about the lock in advance. Otherwise the leader
        // could allow a range deletion that covers the locked key.
        if primary.row != Row::default() {
            return Ok(Ok(TxnReply::NeedsMultipleRaftCommands));
        }
        if self.may_have_been_aborted(owner.id) {
            return Ok(Ok(TxnReply::TxnNumberTooLow(self.machine.fenced_txn_number_max)));
        }
        let outcome = self.run_txn_program(program, None, locked, value_bytes_max)?;
        if let Ok(TxnReply::ProgramEvaluated(ProgramResult { conditions_held: true, .. })) = outcome {
            self.record_commit(owner.id);
        }
        if let Ok(TxnReply::EvaluatedAndCommitted(_, keys_to_unlock)) = &outcome {
            let unapplied_writes: KeysToUnlock =
                keys_to_unlock.iter().filter(|(_, key_change)| key_change.is_some()).cloned().collect();
            if !unapplied_writes.is_empty() {
                let lock = RowLock {
                    owner: owner.clone(),
                    reserved_version: None,
                    unapplied_secondary_writes: Some(unapplied_writes),
                };
                self.update_row(&mut primary, RowChangeCause::Lock, |row| row.lock = Some(Box::new(lock)));
            }
        }
        Ok(outcome)
    }

    /// Returns whether the transaction `id` must be denied a primary lock, because it may already have been aborted by
    /// a node that found and resolved its other locks.
    fn may_have_been_aborted(&self, id: TxnId) -> bool {
        let is_fenced = id.number <= self.machine.fenced_txn_number_max;
        probe!(Transactions, is_fenced, "an anchor is refused by the fence of its shard");
        is_fenced
    }

    fn lock(
        &mut self,
        LockRequest { owner, keys, waits_on_conflict, key_and_write_id: write_id, .. }: LockRequest,
    ) -> Result<Result<TxnReply, Reply>, EngineError> {
        let mut rows = PerKeyVec::with_capacity(keys.len());
        for (key, _) in &keys {
            if !self.can_process_key(key) {
                break;
            }
            let loaded = self.load_row(key, true)?;
            if loaded.is_locked_by(owner.id) {
                probe!(Transactions, "a copy of a hold meets the first one");
            } else if let Some(locked) = loaded.reply_if_locked() {
                if waits_on_conflict && !rows.is_empty() {
                    break;
                }
                return Ok(Err(locked));
            } else if *key == owner.primary && self.may_have_been_aborted(owner.id) {
                return Ok(Ok(TxnReply::TxnNumberTooLow(self.machine.fenced_txn_number_max)));
            }
            let own_id = write_id.iter().find(|(id_key, _)| id_key == key).map(|(_, id)| *id);
            match self.machine.find_earlier_attempt(key, own_id, &loaded.row.recent_writes, self.batch)? {
                Ok(None) => rows.push(loaded),
                Ok(Some((id, result))) => {
                    let replayed = self
                        .machine
                        .find_stored_txn_results(id, self.batch)?
                        .map(|stored_results| TxnReply::AlreadyExecutedWithResults(result.is_applied, stored_results));
                    return Ok(Ok(replayed.unwrap_or(TxnReply::AlreadyExecuted(result))));
                }
                Err(rejection) => return Ok(Err(rejection)),
            }
        }
        rows.iter_mut().filter(|loaded| loaded.row.lock.is_none()).for_each(|loaded| self.remove_if_expired(loaded));
        self.machine.revision += 1;
        let revision = self.machine.revision;
        let mut observed = Vec::with_capacity(rows.len());
        for (loaded, (_, key_use)) in rows.iter_mut().zip(&keys) {
            if loaded.row.lock.is_none() {
                let lock = RowLock {
                    owner: owner.clone(),
                    reserved_version: key_use.may_write.then_some(revision),
                    unapplied_secondary_writes: None,
                };
                self.update_row(loaded, RowChangeCause::Lock, |row| row.lock = Some(Box::new(lock)));
            }
            observed.push(ObservedKey {
                found_value: self.read_result(loaded, key_use.needs_value),
                expires_at_ms: loaded.row.absolute_expiry_unix_millis(),
                revision: loaded.row.lock.as_ref().and_then(|lock| lock.reserved_version).unwrap_or(revision),
                last_removal_revision: self.machine.last_removal_revision(loaded.key),
                may_be_stale: false,
                unix_time_millis: None,
            });
        }
        Ok(Ok(TxnReply::ObservedKeys(observed)))
    }

    fn commit_at_primary(&mut self, owner: LockOwner, keys_to_unlock: KeysToUnlock) -> Result<TxnReply, EngineError> {
        let mut primary = self.load_row(&owner.primary, true)?;
        if !primary.is_locked_by(owner.id) {
            probe!(Transactions, "a decision finds no anchor");
            return Ok(TxnReply::NoPrimaryLock);
        }
        if primary.row.lock.as_ref().is_some_and(|lock| lock.unapplied_secondary_writes.is_some()) {
            probe!(Transactions, "a copy of a decision meets the first one");
            return Ok(TxnReply::CommitDecided { settled: 0..0, has_primary: true });
        }
        let first = keys_to_unlock.partition_point(|(key, _)| **key < *self.machine.shard.range.start);
        let settled_count =
            self.apply_and_unlock(&keys_to_unlock[first..], |key_change| (owner.id, key_change.as_ref()))?;
        let settled = first..first + settled_count;
        let others = keys_to_unlock.into_iter().enumerate().filter(|(index, _)| !settled.contains(index));
        let unapplied_writes: KeysToUnlock =
            others.map(|(_, other)| other).filter(|(_, key_change)| key_change.is_some()).collect();
        let has_primary = !unapplied_writes.is_empty();
        if has_primary {
            let lock = RowLock {
                owner: owner.clone(),
                reserved_version: None,
                unapplied_secondary_writes: Some(unapplied_writes),
            };
            self.update_row(&mut primary, RowChangeCause::Lock, |row| row.lock = Some(Box::new(lock)));
        } else {
            self.unlock_row(primary, None)?;
        }
        self.record_commit(owner.id);
        Ok(TxnReply::CommitDecided { settled, has_primary })
    }

    fn record_commit(&mut self, id: TxnId) {
        self.machine.recent_commits.add(id, self.machine.revision, self.machine.time_excluding_outages());
    }

    fn resolve_txn_outcome(&mut self, owner: LockOwner, revision: u64) -> Result<TxnReply, EngineError> {
        let remembered = self.machine.recent_commits.has_txn_committed(owner.id, revision);
        // Abort the transaction unless it has committed, and bar it from taking its primary lock again. Otherwise a
        // commit that is still in flight could succeed after this response has reported the transaction as not
        // committed.
        let has_primary = matches!(self.resolve_primary_lock(owner)?, TxnReply::Committed(_));
        Ok(TxnReply::CommitStatus(if has_primary { Some(true) } else { remembered }))
    }

    /// Releases the locks on `keys` in order, applying their committed changes. Stops at the first key outside the
    /// shard, or once the command has read `READ_BYTES_PER_COMMAND_MAX` bytes of rows. Returns the number of keys
    /// processed.
    fn apply_and_unlock<T: Serialize>(
        &mut self,
        keys: &[(Bytes, T)],
        txn_and_change: impl Fn(&T) -> (TxnId, Option<&CommittedKeyChange>),
    ) -> Result<usize, EngineError> {
        let mut later_bytes: usize = keys.iter().map(encoded_size_bytes).sum();
        self.released_keys.reserve(keys.len());
        for (index, listed @ (key, rest)) in keys.iter().enumerate() {
            if !self.can_process_key(key) {
                return Ok(index);
            }
            later_bytes -= encoded_size_bytes(listed);
            self.batch.set_remaining_command_bytes(later_bytes);
            let ((id, key_change), loaded) = (txn_and_change(rest), self.load_row(key, true)?);
            let Some(lock) = loaded.row.lock.as_ref().filter(|lock| lock.owner.id == id) else { continue };
            let reserved = key_change.filter(|key_change| lock.reserved_version == Some(key_change.reserved_version));
            if let Some(CommittedKeyChange { retry_record, .. }) = reserved
                && let Some((id, is_applied)) = retry_record.id_and_branch_taken()
            {
                let stored_results = retry_record.stored_results().cloned();
                self.machine.record_executed_write(
                    id,
                    ConditionalWriteResult { is_applied, version: None },
                    stored_results,
                    self.batch,
                )?;
            }
            self.unlock_row(loaded, reserved)?;
        }
        Ok(keys.len())
    }

    fn resolve_primary_lock(&mut self, owner: LockOwner) -> Result<TxnReply, EngineError> {
        let primary = self.load_row(&owner.primary, true)?;
        if primary.is_locked_by(owner.id) {
            if let Some(unapplied_writes) =
                primary.row.lock.as_ref().and_then(|lock| lock.unapplied_secondary_writes.clone())
            {
                probe!(Transactions, "a resolver finds a committed transaction");
                return Ok(TxnReply::Committed(unapplied_writes));
            }
            probe!(Transactions, "a resolver aborts a transaction");
            self.unlock_row(primary, None)?;
        }
        self.machine.fenced_txn_number_max = self.machine.fenced_txn_number_max.max(owner.id.number);
        Ok(TxnReply::NoPrimaryLock)
    }

    fn unlock_row(
        &mut self,
        mut loaded: LoadedRow,
        key_change: Option<&CommittedKeyChange>,
    ) -> Result<(), EngineError> {
        // Raise the shard's revision if the transaction writes the key. Readers depend on this for a deletion: a
        // deleted key has no version to compare, so they can detect the change only by the higher revision.
        self.machine.revision += u64::from(key_change.is_some());
        loaded.row.lock = None;
        self.released_keys.push(loaded.key.clone());
        self.write(&mut loaded, key_change.cloned())
    }

    /// Applies `key_change`, if any, to the row in `loaded`, and writes that row to the batch.
    fn write(&mut self, loaded: &mut LoadedRow, key_change: Option<CommittedKeyChange>) -> Result<(), EngineError> {
        let time = self.machine.shard_time_millis;
        let service_time = self.machine.time_excluding_outages();
        let id =
            key_change.as_ref().and_then(|key_change| key_change.retry_record.id_and_branch_taken()).map(|(id, _)| id);
        let mut bucket = match id {
            Some(id) => self.machine.overflow_bucket_for(loaded.key, id, &loaded.row.recent_writes, self.batch)?,
            None => None,
        };
        let id = id.map(WriteId::request_hash);
        let change = key_change.as_ref().and_then(|key_change| key_change.change.as_ref());
        if matches!(change, Some(Change::Remove)) && loaded.row.content.is_none() {
            probe!(Transactions, "a key comes and goes within one transaction");
            self.machine.recent_key_removals.add(loaded.key, self.machine.revision);
        }
        let cause = match change {
            Some(_) => RowChangeCause::Transaction { id },
            None if id.is_some() => RowChangeCause::Write { id, is_done: false },
            None => RowChangeCause::Lock,
        };
        self.update_row(loaded, cause, |row| {
            key_change
                .into_iter()
                .for_each(|key_change| apply_committed_change(key_change, row, bucket.as_mut(), time, service_time))
        });
        self.key_expiry_times.extend(
            loaded
                .row
                .next_expiry(self.machine.outage_millis())
                .map(|expires_at| (Bytes::copy_from_slice(loaded.key), expires_at)),
        );
        self.key_expiry_times.extend(bucket.map(|bucket| self.machine.write_overflow_bucket(bucket, self.batch)));
        Ok(())
    }
}

fn apply_committed_change(
    CommittedKeyChange { reserved_version: version, change, retry_record }: CommittedKeyChange,
    row: &mut Row,
    bucket: Option<&mut OverflowBucket>,
    time: u64,
    service_time: u64,
) {
    let mut put = |value: Option<Bytes>, ttl: Ttl| {
        let expiry = ttl.expiry_after_write(row.content.as_ref().and_then(|old| old.expiry), time);
        let value = value.or_else(|| row.content.take().map(|old| old.value));
        row.content = value.map(|value| VersionedValue { version, expiry, value });
        row.absolute_expiry = ttl.absolute_expiry(row.absolute_expiry);
    };
    match change {
        Some(Change::Put(value, ttl)) => put(Some(value), ttl),
        Some(Change::KeepValue(ttl)) => put(None, ttl),
        Some(Change::Remove) => row.content = None,
        None => {}
    }
    row.recent_writes.remove_expired(service_time);
    if let Some((id, is_applied)) = retry_record.id_and_branch_taken().filter(|(id, _)| id.is_stored_in_key_row()) {
        let result =
            ConditionalWriteResult { is_applied, version: row.content.as_ref().map(|content| content.version) };
        buckets::record_write_id(&mut row.recent_writes, bucket, id, result, service_time);
    }
}

#[cfg(test)]
mod tests;
