//! The transaction coordinator. Each transaction is coordinated by the node that received it from the client. The
//! protocol is described in src/node/txn/README.md.
//!
//! [`strategy`] chooses how a program commits, and [`run`] executes that choice: [`gather`] locks and reads the keys,
//! [`commit`] sends the command that commits the transaction, and [`settle`] writes the secondary keys afterwards.
//! [`resolve`] cleans up transactions that their coordinators have abandoned. [`once`] makes a single attempt, without
//! retries or fallbacks.
//!
//! This module does not check permissions. [`crate::gateway`] checks them for all keys before any key is locked.

mod active;
mod commit;
mod gather;
mod hot_keys;
mod locks;
mod once;
mod overdue;
mod resolve;
mod run;
mod settle;
mod stalls;
mod strategy;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use matrixkv_base::{
    config::Limits,
    mutex::lock,
    types::{Incarnation, Instant},
    wire::{KeyUse, Program, TxnOp, WriteId, check_value_size},
};

pub use self::gather::ReadWithoutLocks;
use self::{
    active::ActiveAttempts,
    hot_keys::HotKeys,
    overdue::OverdueLocks,
    settle::TxnCleanupWorker,
    stalls::LockStallDetector,
    strategy::{CommitStrategy, CommitStrategyInputs},
};
pub(crate) use self::{locks::HeldLocks, strategy::FastPathSizeLimit};
use crate::{budget::PermitPool, error::Error, metrics::Metrics, router::Router};

/// A node's transaction coordinator. There must be exactly one per node, because it issues the transaction ids.
pub(crate) struct Transactions {
    router: Router,
    /// The transaction attempts in progress. Shared with the background [`TxnCleanupWorker`], which removes each
    /// attempt after releasing its locks.
    active_attempts: Arc<Mutex<ActiveAttempts>>,
    cleanup_worker: Arc<TxnCleanupWorker>,
    overdue_locks: Mutex<OverdueLocks>,
    hot_keys: Mutex<HotKeys>,
    stall_detector: LockStallDetector,
    limits: Limits,
    /// The memory pool for responses, to which the values read by transactions are charged.
    response_pool: PermitPool,
    metrics: Arc<Metrics>,
}

/// A validated transaction, together with the strategy chosen for committing it.
pub(crate) struct PreparedTxn {
    /// The transaction's conditions and steps, stored as the shard operation that is sent if all of its keys lie in a
    /// single shard.
    op: Arc<TxnOp>,
    write_id: Option<WriteId>,
    strategy: CommitStrategy,
    /// The size limit in bytes for the multi-shard fast path, in which one of the transaction's shards evaluates and
    /// commits it in a single raft command. See [`FastPathSizeLimit`].
    commit_command_bytes_max: u64,
    /// Whether the transaction may use the space that a full disk keeps in reserve, as deletes may.
    uses_disk_reserve: bool,
    /// When the program was prepared. Time elapsed since then is deducted from TTLs with an absolute expiry.
    prepared_at: Instant,
}

impl PreparedTxn {
    pub fn program(&self) -> &Program {
        self.op.program().expect("a prepared transaction contains a program")
    }

    /// Returns a copy of this transaction that may use the disk reserve when a disk is full. Use it only for a program
    /// that is small, or that helps to free space.
    fn with_disk_reserve_allowed(&self) -> PreparedTxn {
        // Use two-phase commit, even within one shard, because its lock request has a flag with which the coordinator
        // can declare that the transaction needs no disk space. If the transaction were a single command, a shard with
        // a full disk would inspect its steps instead, see that they need space, and reject it.
        PreparedTxn { op: self.op.clone(), strategy: CommitStrategy::LockAll, uses_disk_reserve: true, ..*self }
    }

    /// Returns the program's keys, possibly with duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.op.keys()
    }
}

impl Transactions {
    pub fn new(router: Router, limits: &Limits, response_pool: PermitPool, metrics: Arc<Metrics>) -> Transactions {
        let active_attempts = Arc::<Mutex<ActiveAttempts>>::default();
        Transactions {
            cleanup_worker: Arc::new(TxnCleanupWorker::new(router.clone(), active_attempts.clone())),
            stall_detector: LockStallDetector::new(router.clone()),
            overdue_locks: Mutex::default(),
            hot_keys: Mutex::default(),
            limits: limits.clone(),
            router,
            active_attempts,
            response_pool,
            metrics,
        }
    }

    /// Sets the node's incarnation, which becomes part of each transaction id.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        lock(&self.active_attempts).incarnation = incarnation;
    }

    /// Validates a program and its sorted keys with `check`, and chooses the commit strategy.
    pub fn prepare(
        &self,
        program: Program,
        id: Option<WriteId>,
        size_limit: FastPathSizeLimit,
        check: impl FnOnce(&Program, &[(&Bytes, KeyUse)]) -> Result<(), Error>,
    ) -> Result<PreparedTxn, Error> {
        let commit_bytes_max = size_limit.bytes_max(self.router.entry_bytes_max());
        let strategy = {
            let uses = program.sorted_key_accesses();
            check(&program, &uses)?;
            let ends = uses.first().zip(uses.last());
            let find_committing_shard = || {
                let shards = self.router.group_by_shard(&uses);
                let may_be_any = !matches!(size_limit, FastPathSizeLimit::WholeRaftEntry);
                match &shards[..] {
                    [] | [_] => None,
                    _ if may_be_any => Some(lock(&self.hot_keys).choose_commit_shard(&uses, &shards)),
                    [first, ..] => Some(first.clone()),
                }
            };
            let inputs = CommitStrategyInputs {
                has_write_id: id.is_some(),
                is_one_shard: ends.is_some_and(|((first, _), (last, _))| self.router.are_in_same_shard(first, last)),
                find_committing_shard,
                commit_bytes_max,
            };
            CommitStrategy::choose(&program, &uses, inputs)
        };
        let in_one_shard = id.map(|id| id.with_stored_results(true));
        Ok(PreparedTxn {
            op: Arc::new(TxnOp::Run(program, in_one_shard)),
            write_id: id,
            strategy,
            commit_command_bytes_max: commit_bytes_max,
            uses_disk_reserve: false,
            prepared_at: self.router.env().now(),
        })
    }

    /// Returns the number of transaction attempts that this node is coordinating, cleaning up after, or resolving for
    /// another coordinator.
    pub fn unfinished_count(&self) -> usize {
        lock(&self.active_attempts).count()
            + self.cleanup_worker.queued_count()
            + lock(&self.overdue_locks).resolving_count()
    }

    /// Returns the deadline for a transaction that starts now.
    pub fn deadline(&self) -> Instant {
        self.router.env().now() + self.limits.request_deadline
    }

    /// Returns an error if a value of `bytes` bytes exceeds the value size limit.
    pub fn check_value_size(&self, bytes: usize) -> Result<(), Error> {
        check_value_size(bytes, self.limits.value_bytes_max).map_err(Error::invalid)
    }

    /// Returns an error if `bytes` bytes of keys and values do not fit into one raft entry.
    pub fn check_write_size(&self, bytes: usize) -> Result<(), Error> {
        let max = self.router.entry_bytes_max();
        let reason =
            || format!("a transaction has {bytes} bytes of keys and values; the limit is {max} (raft.max-entry-bytes)");
        if bytes as u64 > max { Err(Error::invalid(reason())) } else { Ok(()) }
    }
}

/// Returns the error for a response that does not match its request. The outcome is reported as unknown.
fn unexpected_reply() -> Error {
    Error::unexpected_reply("a transaction").with_unknown_outcome()
}
