//! Transactions without retries, for a caller that can split its work after a conflict, as a Redis pipeline does. An
//! attempt that takes locks never waits for one, so contention costs it little time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Prepared, Transactions,
    gather::{Looked, Wanted},
    run::Short,
    strategy::Strategy,
    unexpected,
};
use crate::{
    env::Env,
    error::Error,
    types::Instant,
    wire::{StepResult, TxnAnswer, TxnOp},
};

/// The timeout for reading or locking the keys of a single attempt. It is short, so that the caller still has time for
/// the other shards if one is down.
const GATHER_TIMEOUT: Duration = Duration::from_millis(750);

impl<E: Env> Transactions<E> {
    /// Reads sorted keys once, without locks. Fails if the values exceed `bytes_max` in total.
    pub async fn look_once(&self, keys: &[(Bytes, bool)], bytes_max: usize) -> Result<Looked, Error> {
        self.look(keys, false, bytes_max, self.gather_deadline()).await
    }

    /// Attempts a program once, and returns the results of the steps that were executed. The list is empty after a
    /// conflict or a failed condition. `is_stepwise` selects [`TxnOp::RunSteps`].
    pub async fn run_once(&self, run: Prepared, is_stepwise: bool) -> Result<Vec<StepResult>, Error> {
        let ran = match &run.strategy {
            Strategy::OneShard => {
                let op = match Arc::unwrap_or_clone(run.op) {
                    TxnOp::Run(program, _) if is_stepwise => TxnOp::RunSteps(program),
                    op => op,
                };
                match self.router.ask_shard(op, self.deadline()).await?.0 {
                    TxnAnswer::Ran(ran) => ran,
                    TxnAnswer::Conflict | TxnAnswer::Spans => return Ok(Vec::new()),
                    _ => return Err(unexpected()),
                }
            }
            Strategy::ShardCommits(own) if !is_stepwise => {
                let uses = run.program().keys();
                let may_grow = !run.program().only_removes();
                let wanted = Wanted { uses: &uses, id: None, may_grow, waits: false, deadline: self.gather_deadline() };
                match Box::pin(self.commit_in_shard(&run, wanted, own, self.deadline())).await? {
                    Short::Done(ran) => ran,
                    Short::Conflict => {
                        self.metrics.transaction("conflict");
                        return Ok(Vec::new());
                    }
                    Short::TooLong => return Ok(Vec::new()),
                }
            }
            Strategy::ShardCommits(_) | Strategy::ReadOnly | Strategy::LockAll => return Ok(Vec::new()),
        };
        if ran.is_then { ran.results.ok_or_else(unexpected) } else { Ok(Vec::new()) }
    }

    fn gather_deadline(&self) -> Instant {
        self.deadline().min(self.router.env().now() + GATHER_TIMEOUT)
    }
}
