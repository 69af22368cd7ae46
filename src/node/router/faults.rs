//! The [fault injection sites](matrixkv_base::buggify) at which the simulator fails a router's calls. None of this code
//! is active in a real server.
//!
//! Rare request types have their own sites, because frequent types would use up all injections at a shared one.

use std::time::Duration;

use matrixkv_base::{
    buggify::{InjectedDelay, buggify},
    wire::{Op, OpResult, ProphetReply, Request, TxnOp, TxnReply},
};
use matrixkv_env::Channel;

use super::{CallError, RequestOrigin, Router, RpcClient, unavailable};
use crate::error::Error;

pub(super) const REFUSED_MESSAGE: &str = "the simulator has refused the request";
pub(super) const DROPPED_RESPONSE_MESSAGE: &str = "the simulator has dropped the answer";

/// The timeout for sending a postponed request. Fault injection postpones a request by reporting a failure to its
/// caller, and then sending it anyway after a delay.
const POSTPONED_CALL_TIMEOUT: Duration = Duration::from_secs(1);

impl Router {
    /// Injects a fault before `op` is sent, by refusing or postponing it.
    #[inline(always)]
    pub(super) fn buggify_request(&self, op: &Op) -> Result<(), Error> {
        buggify!(Reads, "read-refused", op.is_read(), return Err(injected_refusal_error()));
        buggify!(Writes, "write-refused", !op.is_read(), return Err(injected_refusal_error()));
        buggify!(Writes, "write-postponed", !op.is_read(), |pause| return Err(self.fail_now_send_later(pause, op)));
        buggify!(Transactions, "txn-step-refused", is_txn_write(op), return Err(injected_refusal_error()));
        buggify!(Transactions, "txn-step-postponed", is_txn_write(op), |pause| return Err(
            self.fail_now_send_later(pause, op)
        ));
        buggify!(Transactions, "txn-commit-refused", is_commit(op), return Err(injected_refusal_error()));
        buggify!(Transactions, "txn-commit-postponed", is_commit(op), |pause| return Err(
            self.fail_now_send_later(pause, op)
        ));
        buggify!(RangeDeletions, "range-step-refused", is_range_mutation(op), return Err(injected_refusal_error()));
        Ok(())
    }

    /// A fault injection site that may return an unknown-outcome error, as if the response to `op` had been lost.
    #[inline(always)]
    pub(super) fn buggify_response(op: &Op) -> Result<(), Error> {
        buggify!(Writes, "write-answer-lost", !op.is_read(), return Err(unknown_outcome_error()));
        buggify!(Transactions, "txn-step-answer-lost", is_txn_write(op), return Err(unknown_outcome_error()));
        buggify!(Transactions, "txn-commit-answer-lost", is_commit(op), return Err(unknown_outcome_error()));
        buggify!(SplitsAndMerges, "range-step-answer-lost", is_range_mutation(op), return Err(unknown_outcome_error()));
        Ok(())
    }

    /// Sends `op` in the background after `pause`, and returns an unknown-outcome error for the caller.
    fn fail_now_send_later(&self, pause: InjectedDelay, op: &Op) -> Error {
        let router = self.clone();
        let op = op.clone();
        self.env.spawn("postponed request", async move {
            pause.await;
            // No retries, because this simulates a single request that was delayed in the network.
            let _ = router.send_with_time_limits(op, RequestOrigin::default(), None, Duration::ZERO).await;
        });
        unknown_outcome_error()
    }
}

impl RpcClient {
    /// Makes the call in the background after `pause`, and returns [`CallError::NoResponse`] for the caller.
    pub(super) fn inject_call_after_timeout(
        &self,
        pause: InjectedDelay,
        channel: Channel,
        address: &str,
        request: Request,
    ) -> CallError {
        let rpc = self.clone();
        let address = address.to_owned();
        self.env.spawn("postponed call", async move {
            pause.await;
            let _ = rpc.call(channel, &address, request, POSTPONED_CALL_TIMEOUT).await;
        });
        CallError::NoResponse
    }
}

fn is_txn_write(op: &Op) -> bool {
    matches!(op, Op::Txn(_)) && !op.is_read()
}

pub(super) fn is_commit(op: &Op) -> bool {
    matches!(op, Op::Txn(step) if matches!(**step, TxnOp::CommitPrimary(..) | TxnOp::Commit(..)))
}

pub(super) fn is_txn_outcome_query(op: &Op) -> bool {
    matches!(op, Op::Txn(step) if matches!(**step, TxnOp::QueryOutcomeOrAbort(..)))
}

/// Returns the response that a shard gives if it no longer knows whether a transaction has committed. That happens
/// after a restart, a raft snapshot or a merge.
pub(super) fn unknown_commit_status_response() -> OpResult {
    OpResult::Txn(TxnReply::CommitStatus(None))
}

pub(super) fn injected_dropped_response_error() -> Error {
    unavailable(DROPPED_RESPONSE_MESSAGE)
}

fn is_range_mutation(op: &Op) -> bool {
    matches!(op, Op::Range(_) | Op::Split { .. }) && !op.is_read()
}

fn injected_refusal_error() -> Error {
    unavailable(REFUSED_MESSAGE)
}

fn unknown_outcome_error() -> Error {
    injected_dropped_response_error().with_unknown_outcome()
}

pub(super) fn unknown_outcome_reply() -> ProphetReply {
    ProphetReply::OutcomeUnknown(DROPPED_RESPONSE_MESSAGE.into())
}
