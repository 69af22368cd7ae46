//! The requests that transaction coordinators send to shards. See src/node/txn/README.md.
//!
//! The keys of a request are sorted, and the request is routed to the shard of the first key. The shard processes as
//! many keys as it owns and as fit into one command, and reports how many. Senders therefore do not need exact routes.

use std::{fmt, ops::Range, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Change, ConditionalWriteResult, FoundValue, KeyEvaluationState, KeyUse, PROGRAM_KEYS_MAX, Program, ProgramResult,
    Step, StoredTxnResults, TxnDedupRecord, WriteId, shared,
};
use crate::types::{ClusterVersion, Incarnation, ShardId, StoreId};

/// The maximum number of steps that copy a whole value in a transaction that still counts as cheap. With more,
/// [`TxnOp::may_copy_many_values`] is true, since the transaction may produce far more bytes than its request contains.
const CHEAP_TXN_VALUE_COPIES_MAX: usize = 4;

/// Identifies one attempt of a transaction, and the node that coordinates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TxnId {
    /// A counter that increases with each transaction attempt on the coordinating node.
    pub number: u64,
    /// The store of the coordinating node.
    pub store: StoreId,
    /// Identifies the current run of the coordinating node, since the counter restarts with each run.
    pub incarnation: Incarnation,
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}.{:x}", self.store.0, self.incarnation.0, self.number)
    }
}

/// The transaction that owns the lock on a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockOwner {
    /// The id of the transaction.
    pub id: TxnId,
    /// The key of the transaction's primary lock, an internal row that determines whether the transaction has
    /// committed.
    #[serde(deserialize_with = "shared::deserialize_shared_bytes")]
    pub primary: Bytes,
}

/// The state of a key as observed by a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedKey {
    /// The key's value, version and TTL, or `None` if the key does not exist.
    pub found_value: Option<FoundValue>,
    /// The key's expiry as Unix time in milliseconds, if a client specified it as an absolute time.
    pub expires_at_ms: Option<u64>,
    /// The revision of the key's shard. If the key is locked for a write, this is the version reserved for that write.
    pub revision: u64,
    /// An upper bound on the revision at which the key was last deleted.
    pub last_removal_revision: u64,
    /// Whether the observed state may be stale, because a transaction may have a write to the key that is not visible
    /// yet, or because the key's TTL has expired. Never set for the transaction that holds the lock.
    pub may_be_stale: bool,
    /// The current Unix time according to the shard, in milliseconds. Set in responses to [`TxnOp::ReadWithUnixTime`]
    /// and [`TxnOp::Lock`], from the cluster version [`ClusterVersion::RELEASE_0_2_0`] on. The field is not serialized
    /// with each key: a response carries the time once for all its keys, and it is never written to the raft log.
    #[serde(skip)]
    pub unix_time_millis: Option<u64>,
}

impl ObservedKey {
    /// Returns the size of the observed value in bytes.
    pub fn value_bytes(&self) -> usize {
        self.found_value.as_ref().map_or(0, |found| found.value.len())
    }

    /// Converts the observed state of `key` into the initial state against which a transaction's program is evaluated.
    pub fn to_evaluation_state(&self, key: &Bytes) -> KeyEvaluationState {
        KeyEvaluationState {
            key: key.clone(),
            current_value: self.found_value.clone(),
            next_version: self.revision,
            change: None,
        }
    }

    /// Returns whether the key has not been written since the `earlier` observation. A missing key may be falsely
    /// reported as changed after many deletes in its shard, a split, or a restart of the leader's node.
    pub fn is_unchanged_since(&self, earlier: &ObservedKey) -> bool {
        match (&earlier.found_value, &self.found_value) {
            (Some(earlier), Some(found)) => earlier.version == found.version,
            (None, None) => self.last_removal_revision <= earlier.revision,
            _ => false,
        }
    }
}

/// The effect of a committed transaction on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedKeyChange {
    /// The version that the transaction's lock has reserved for the key.
    pub reserved_version: u64,
    /// The change to the key, if any.
    pub change: Option<Change>,
    /// What the shard must record to recognise retries of the transaction.
    pub retry_record: TxnDedupRecord,
}

impl CommittedKeyChange {
    /// Creates a committed write that applies `change` to a key at its `reserved_version`, and records nothing to
    /// recognise retries.
    pub fn from_change(reserved_version: u64, change: Change) -> CommittedKeyChange {
        CommittedKeyChange { reserved_version, change: Some(change), retry_record: TxnDedupRecord::NoRecord }
    }

    /// Returns the total size of the written value and the recorded results, in bytes.
    pub fn bytes(&self) -> usize {
        self.change.as_ref().map_or(0, Change::written_value_bytes)
            + self.retry_record.stored_results().map_or(0, StoredTxnResults::encoded_len)
    }
}

/// The keys that a transaction unlocks, each with the committed write to apply first, if any.
pub type KeysToUnlock = Vec<(Bytes, Option<CommittedKeyChange>)>;

/// A transaction's request to lock keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRequest {
    /// The transaction that requests the locks.
    pub owner: LockOwner,
    /// The keys to lock, each with its kind of access. May include the key of the primary lock.
    #[serde(deserialize_with = "shared::deserialize_shared_key_pairs")]
    pub keys: Vec<(Bytes, KeyUse)>,
    /// What to do if another transaction has locked one of `keys`. If set, the request locks only the keys that precede
    /// that key, and waits for the lock if it is the first key. If not set, the request fails and locks nothing.
    pub waits_on_conflict: bool,
    /// A key, and the transaction's idempotency id, which is to be recorded in that key's row. If the row already
    /// contains the id, this request is a retry of a transaction that has been executed.
    pub key_and_write_id: Option<(Bytes, WriteId)>,
    /// Whether the transaction may write a value, in which case a store with a nearly full disk rejects the request.
    pub may_use_more_disk: bool,
}

/// An operation of the transaction protocol, executed by one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    /// Evaluates a program whose keys are all in this shard. With an id, retries are deduplicated.
    Run(Program, Option<WriteId>),
    /// Reads keys atomically, without locking them. Each flag specifies whether to return that key's value.
    Read(Vec<(Bytes, bool)>),
    /// Locks keys and reads them.
    Lock(LockRequest),
    /// Commits the transaction by storing all its writes in its primary lock, the row that decides the transaction's
    /// outcome. The keys in the same shard as that row are written and unlocked immediately.
    CommitPrimary(LockOwner, #[serde(deserialize_with = "shared::deserialize_shared_key_pairs")] KeysToUnlock),
    /// Applies a transaction's committed writes to the given keys, if it has any for them, and unlocks the keys.
    ApplyAndUnlock(TxnId, #[serde(deserialize_with = "shared::deserialize_shared_key_pairs")] KeysToUnlock),
    /// Aborts the transaction, unless it has already committed.
    Resolve(LockOwner),
    /// Removes the primary locks of transactions whose writes have all been applied.
    RemovePrimaryLocks(#[serde(deserialize_with = "shared::deserialize_shared_key_pairs")] Vec<(Bytes, TxnId)>),
    /// Takes the primary lock, locks a contiguous run of the program's keys, evaluates the program and commits, all in
    /// one command. The transaction has already locked the other keys, and sends their observed state. The command is
    /// never retried, because a retry would evaluate the program again.
    Commit(
        LockOwner,
        Program,
        #[serde(deserialize_with = "shared::deserialize_shared_key_pairs")] Vec<(Bytes, ObservedKey)>,
    ),
    /// Applies the writes of committed transactions and unlocks their keys, like [`TxnOp::ApplyAndUnlock`] but for
    /// several transactions in one command. The same key may occur for more than one of them.
    ApplyAndUnlockMany(
        #[serde(deserialize_with = "shared::deserialize_shared_key_pairs")]
        Vec<(Bytes, (TxnId, Option<CommittedKeyChange>))>,
    ),
    /// Reports whether a transaction has committed, and aborts it if it has not, like [`TxnOp::Resolve`]. The shard
    /// remembers recent commits by [`TxnOp::CommitPrimary`], or by a [`TxnOp::Commit`] [without earlier
    /// locks](TxnOp::is_commit_without_locks), so it can report those even if the primary lock is gone. The `u64` is a
    /// lower bound on the shard's revision after the commit, and tells the shard whether its record reaches back far
    /// enough.
    QueryOutcomeOrAbort(LockOwner, u64),
    /// If the program's conditions hold, runs its steps in order, each as a separate write. If the first step fails,
    /// its error is returned. If a later one fails, execution stops, and the response has the results of the steps
    /// before it. The program must have no `otherwise` branch, and may have conditions only from cluster version
    /// [`ClusterVersion::RELEASE_0_2_0`] on.
    RunStepsNonAtomically(Program),
    /// Reads keys like [`TxnOp::Read`], and also returns [`ObservedKey::unix_time_millis`]. Each flag specifies whether
    /// to return that key's value. Served only by the leader.
    ReadWithUnixTime(Vec<(Bytes, bool)>),
}

impl TxnOp {
    /// Returns the lowest cluster version at which the operation may be sent, because all nodes then support it. It is
    /// never below [`ClusterVersion::OLDEST_SUPPORTED`].
    pub fn min_version(&self) -> ClusterVersion {
        match self {
            TxnOp::ReadWithUnixTime(_) => ClusterVersion::RELEASE_0_2_0,
            TxnOp::RunStepsNonAtomically(program) if !program.conditions.is_empty() => ClusterVersion::RELEASE_0_2_0,
            TxnOp::CommitPrimary(_, keys) if keys.len() > PROGRAM_KEYS_MAX + 1 => ClusterVersion::RELEASE_0_2_0,
            // A write id that includes the hash of its `Idempotency-Key` requires `RELEASE_0_2_0`. `CommitPrimary` and
            // `ApplyAndUnlock` can carry such an id too, but are not listed, since the transaction's `Lock` has already
            // required that version for the same id.
            TxnOp::Run(_, Some(id)) | TxnOp::Lock(LockRequest { key_and_write_id: Some((_, id)), .. })
                if id.has_idempotency_key_hash() =>
            {
                ClusterVersion::RELEASE_0_2_0
            }
            _ => ClusterVersion::OLDEST_SUPPORTED,
        }
    }

    /// Returns whether this is a [`TxnOp::Commit`] of a transaction that has not locked any keys beforehand, as in a
    /// compare-and-swap. Such a transaction counts as committed if its conditions hold.
    pub fn is_commit_without_locks(&self) -> bool {
        matches!(self, TxnOp::Commit(.., locked) if locked.is_empty())
    }

    /// Returns the program that the shard evaluates for this operation, if any.
    pub fn program(&self) -> Option<&Program> {
        match self {
            TxnOp::Run(program, _) | TxnOp::RunStepsNonAtomically(program) | TxnOp::Commit(_, program, _) => {
                Some(program)
            }
            _ => None,
        }
    }

    /// Returns the key by which the operation is routed.
    pub fn key(&self) -> &[u8] {
        let first = match self {
            TxnOp::CommitPrimary(owner, _)
            | TxnOp::Resolve(owner)
            | TxnOp::QueryOutcomeOrAbort(owner, _)
            | TxnOp::Commit(owner, ..) => Some(&owner.primary),
            TxnOp::Run(program, _) | TxnOp::RunStepsNonAtomically(program) => program.referenced_keys().min(),
            _ => self.key_at_index(0),
        };
        first.map_or(&[], |key| key)
    }

    /// Returns the key at `index` in the operation's explicit key list, if it has such a list.
    fn key_at_index(&self, index: usize) -> Option<&Bytes> {
        match self {
            TxnOp::Read(keys) | TxnOp::ReadWithUnixTime(keys) => keys.get(index).map(|(key, _)| key),
            TxnOp::Lock(request) => request.keys.get(index).map(|(key, _)| key),
            TxnOp::CommitPrimary(_, keys) | TxnOp::ApplyAndUnlock(_, keys) => keys.get(index).map(|(key, _)| key),
            TxnOp::ApplyAndUnlockMany(keys) => keys.get(index).map(|(key, _)| key),
            TxnOp::RemovePrimaryLocks(primaries) => primaries.get(index).map(|(key, _)| key),
            TxnOp::Run(..)
            | TxnOp::RunStepsNonAtomically(_)
            | TxnOp::Resolve(_)
            | TxnOp::QueryOutcomeOrAbort(..)
            | TxnOp::Commit(..) => None,
        }
    }

    /// Returns the keys that the operation accesses. Excludes the key of the primary lock in its [`LockOwner`], and the
    /// keys that a [`TxnOp::Commit`] has locked beforehand.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let locked = if let TxnOp::Commit(.., locked) = self { &locked[..] } else { &[] };
        let program_keys = self.program().into_iter().flat_map(Program::referenced_keys);
        let program_keys =
            program_keys.filter(move |key| locked.binary_search_by_key(key, |(locked, _)| locked).is_err());
        (0..).map_while(|index| self.key_at_index(index)).chain(program_keys)
    }

    /// Returns the total size of the operation's keys and values, in bytes.
    pub fn key_and_value_bytes(&self) -> usize {
        let values = match self {
            TxnOp::Run(program, _) | TxnOp::RunStepsNonAtomically(program) => return program.bytes(),
            TxnOp::Commit(_, program, locked) => {
                return program.bytes()
                    + locked.iter().map(|(key, observed)| key.len() + observed.value_bytes()).sum::<usize>();
            }
            TxnOp::CommitPrimary(_, keys) | TxnOp::ApplyAndUnlock(_, keys) => {
                keys.iter().filter_map(|(_, committed)| committed.as_ref()).map(CommittedKeyChange::bytes).sum()
            }
            TxnOp::ApplyAndUnlockMany(keys) => {
                keys.iter().filter_map(|(_, (_, committed))| committed.as_ref()).map(CommittedKeyChange::bytes).sum()
            }
            _ => 0,
        };
        values + self.keys().map(Bytes::len).sum::<usize>()
    }

    /// Returns whether the operation may write or return far more bytes than the request and the rows that it reads
    /// contain, such as by copying one large value many times.
    pub fn may_copy_many_values(&self) -> bool {
        match self {
            TxnOp::Run(program, _) | TxnOp::Commit(_, program, _) => {
                program.steps().filter_map(Step::key_needing_whole_value).nth(CHEAP_TXN_VALUE_COPIES_MAX).is_some()
            }
            TxnOp::Resolve(_) => true,
            _ => false,
        }
    }

    /// Returns whether the operation commits, aborts or cleans up a transaction that has already taken its locks.
    pub fn finishes_txn(&self) -> bool {
        matches!(
            self,
            TxnOp::CommitPrimary(..)
                | TxnOp::ApplyAndUnlock(..)
                | TxnOp::ApplyAndUnlockMany(_)
                | TxnOp::Resolve(_)
                | TxnOp::RemovePrimaryLocks(_)
                | TxnOp::QueryOutcomeOrAbort(..)
        )
    }

    /// Returns whether the operation starts a transaction that may use more disk space. These are the only transaction
    /// operations that a store with a nearly full disk rejects, so that keys can still be deleted and no key stays
    /// locked.
    pub fn may_use_more_disk(&self) -> bool {
        match self {
            TxnOp::Run(program, id) => id.is_some_and(WriteId::is_stored_in_key_row) || !program.only_deletes_keys(),
            TxnOp::Lock(request) => request.may_use_more_disk,
            TxnOp::RunStepsNonAtomically(program) | TxnOp::Commit(_, program, _) => !program.only_deletes_keys(),
            _ => false,
        }
    }
}

/// The result of a [`TxnOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnReply {
    /// The transaction's conditions and steps were evaluated, with this result.
    ProgramEvaluated(ProgramResult),
    /// The state of each requested key, in request order. The shard may handle only a prefix of the requested keys, so
    /// the list may be shorter than the request. For [`TxnOp::Lock`], the listed keys are the ones that were locked.
    ObservedKeys(Vec<ObservedKey>),
    /// An earlier request with the same id was already executed, with this result. No key was locked.
    AlreadyExecuted(ConditionalWriteResult),
    /// The request had no effect, because another transaction holds a lock on one of the keys.
    Conflict,
    /// The request had no effect, because this shard cannot process all of its keys in a single raft command.
    NeedsMultipleRaftCommands,
    /// The request had no effect, because the shard rejects primary locks of transactions whose [`TxnId::number`] is at
    /// most this value. That keeps an aborted transaction from taking its primary lock again.
    TxnNumberTooLow(u64),
    /// The transaction is committed.
    CommitDecided {
        /// The keys that the commit has already written and unlocked, as a range of indexes into the request's key
        /// list.
        settled: Range<usize>,
        /// Whether the transaction's primary lock still exists. If so, it is kept until the remaining keys have been
        /// written and unlocked.
        has_primary: bool,
    },
    /// The number of keys, from the start of the request, that were written and unlocked.
    KeysSettled(usize),
    /// The transaction is committed. Holds the keys that it has locked, with their writes, which may not have been
    /// applied yet.
    Committed(KeysToUnlock),
    /// The transaction's primary lock does not exist and can no longer be created, because the transaction has been
    /// aborted or has finished.
    NoPrimaryLock,
    /// The shard has evaluated the transaction's program (its conditions and steps), and committed the transaction. The
    /// coordinator must still write and unlock the listed keys, which the transaction had locked in earlier requests. A
    /// primary lock exists only if the transaction writes any of those keys.
    EvaluatedAndCommitted(ProgramResult, KeysToUnlock),
    /// Whether the transaction has committed, or `None` if the shard's leader no longer remembers the outcome. The
    /// request aborts a transaction that has not committed, so it cannot commit later.
    CommitStatus(Option<bool>),
    /// An earlier request with the same id was already executed, as with [`TxnReply::AlreadyExecuted`]. Contains
    /// whether its conditions held, and its stored results.
    AlreadyExecutedWithResults(bool, StoredTxnResults),
}

impl TxnReply {
    /// If this response lists the observed state of keys, stamps each of them with `unix_time_millis`, the Unix time
    /// according to the shard's clock.
    pub fn set_unix_time(&mut self, unix_time: u64) {
        if let TxnReply::ObservedKeys(keys) = self {
            for observed in keys {
                observed.unix_time_millis = Some(unix_time);
            }
        }
    }
}

/// A transaction that has held locks in one shard for longer than it should need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongHeldLock {
    /// The transaction that holds the locks.
    pub txn_id: TxnId,
    /// The shard that contains the locked keys.
    pub shard: ShardId,
    /// How long the shard's leader has known about the locks.
    pub age: Duration,
}
