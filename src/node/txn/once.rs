//! Transactions without retries, for a caller that can split its work after a conflict, as a Redis pipeline does. A
//! multi-shard transaction gives up at a locked key instead of waiting, so contention costs it little time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use matrixkv_base::{
    types::Instant,
    wire::{StepResult, TxnOp, TxnReply},
};

use super::{
    PreparedTxn, Transactions,
    gather::{LockPlan, ReadWithoutLocks},
    run::FastPathOutcome,
    strategy::CommitStrategy,
    unexpected_reply,
};
use crate::error::Error;

/// The timeout for reading or locking the keys of a transaction that is attempted only once. It is short, so that if
/// one shard is down, the caller (a Redis pipeline) still has time for its commands on other shards.
const SINGLE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(750);

impl Transactions {
    /// Reads the sorted `keys` in a single attempt, without locks. Each flag specifies whether to return that key's
    /// value. Fails if the values exceed `bytes_max` in total.
    pub fn read_keys_without_locks<'a>(
        &'a self,
        keys: &'a [(Bytes, bool)],
        bytes_max: usize,
    ) -> BoxFuture<'a, Result<ReadWithoutLocks, Error>> {
        Box::pin(async move { self.read_without_locking(keys, false, bytes_max, self.single_attempt_deadline()).await })
    }

    /// Attempts a transaction once, without retries, and returns the results of the steps that were executed. The list
    /// is empty after a conflict or a failed condition. If `is_stepwise` is set, a single-shard transaction applies
    /// each step as a separate write ([`TxnOp::RunStepsNonAtomically`]).
    pub fn run_without_retries(
        &self,
        txn: PreparedTxn,
        is_stepwise: bool,
    ) -> BoxFuture<'_, Result<Vec<StepResult>, Error>> {
        Box::pin(async move {
            let result = match &txn.strategy {
                CommitStrategy::OneShard => {
                    let op = match Arc::unwrap_or_clone(txn.op) {
                        TxnOp::Run(program, _) if is_stepwise => TxnOp::RunStepsNonAtomically(program),
                        op => op,
                    };
                    match self.router.send_txn_op(op, self.deadline()).await?.0 {
                        TxnReply::ProgramEvaluated(result) => result,
                        TxnReply::Conflict | TxnReply::NeedsMultipleRaftCommands => return Ok(Vec::new()),
                        _ => return Err(unexpected_reply()),
                    }
                }
                CommitStrategy::MultiShardFastPath(commit_range) if !is_stepwise => {
                    let key_uses = txn.program().keys();
                    let may_use_more_disk = !txn.program().only_deletes_keys();
                    let plan = LockPlan {
                        key_uses: &key_uses,
                        key_index_and_write_id: None,
                        may_use_more_disk,
                        waits_for_locks: false,
                        deadline: self.single_attempt_deadline(),
                    };
                    match Box::pin(self.run_fast_path(&txn, plan, commit_range, self.deadline())).await? {
                        FastPathOutcome::Done(result) => result,
                        FastPathOutcome::Conflict => {
                            self.metrics.record_transaction_event("conflict");
                            return Ok(Vec::new());
                        }
                        FastPathOutcome::CommitTooLarge => return Ok(Vec::new()),
                    }
                }
                CommitStrategy::MultiShardFastPath(_) | CommitStrategy::ReadOnly | CommitStrategy::LockAll => {
                    return Ok(Vec::new());
                }
            };
            if result.conditions_held { result.results.ok_or_else(unexpected_reply) } else { Ok(Vec::new()) }
        })
    }

    fn single_attempt_deadline(&self) -> Instant {
        self.deadline().min(self.router.env().now() + SINGLE_ATTEMPT_TIMEOUT)
    }
}
