//! The [sites](crate::buggify) at which the simulator makes a router's calls fail. A server has none of this code.
//!
//! Rare requests have sites of their own, since frequent ones would take all strikes of a shared site.

use std::time::Duration;

use super::{CallError, Origin, Router, Rpc, unavailable};
use crate::{
    buggify::{Pause, buggify},
    env::{Channel, Env},
    error::Error,
    wire::{Answer, Op, ProphetReply, Request, TxnAnswer, TxnOp},
};

pub(super) const REFUSED: &str = "the simulator has refused the request";
pub(super) const DROPPED: &str = "the simulator has dropped the answer";

/// The time in which a postponed call must leave its node.
const POSTPONED_TIMEOUT: Duration = Duration::from_secs(1);

impl<E: Env> Router<E> {
    /// Fails if `op` is not to be sent now.
    #[inline(always)]
    pub(super) fn buggify_request(&self, op: &Op) -> Result<(), Error> {
        buggify!(E, Reads, "read-refused", op.is_read(), return Err(refused()));
        buggify!(E, Writes, "write-refused", !op.is_read(), return Err(refused()));
        buggify!(E, Writes, "write-postponed", !op.is_read(), |pause| return Err(self.postpone(pause, op)));
        buggify!(E, Transactions, "txn-step-refused", is_step(op), return Err(refused()));
        buggify!(E, Transactions, "txn-step-postponed", is_step(op), |pause| return Err(self.postpone(pause, op)));
        buggify!(E, Transactions, "txn-commit-refused", is_commit(op), return Err(refused()));
        buggify!(E, Transactions, "txn-commit-postponed", is_commit(op), |pause| return Err(self.postpone(pause, op)));
        buggify!(E, RangeDeletions, "range-step-refused", changes_range(op), return Err(refused()));
        Ok(())
    }

    /// Fails if the answer to `op` is to be lost.
    #[inline(always)]
    pub(super) fn buggify_answer(op: &Op) -> Result<(), Error> {
        buggify!(E, Writes, "write-answer-lost", !op.is_read(), return Err(unknown()));
        buggify!(E, Transactions, "txn-step-answer-lost", is_step(op), return Err(unknown()));
        buggify!(E, Transactions, "txn-commit-answer-lost", is_commit(op), return Err(unknown()));
        buggify!(E, SplitsAndMerges, "range-step-answer-lost", changes_range(op), return Err(unknown()));
        Ok(())
    }

    /// Sends `op` after `pause`, and gives the error that its caller hears now.
    fn postpone(&self, pause: Pause, op: &Op) -> Error {
        let router = self.clone();
        let op = op.clone();
        self.env.spawn("postponed request", async move {
            pause.await;
            // It stands for a request that was on its way, which nobody retries.
            let _ = router.send_within(op, Origin::default(), None, Duration::ZERO).await;
        });
        unknown()
    }
}

impl<E: Env> Rpc<E> {
    /// Makes a call after `pause`, and gives the error that its caller hears now.
    pub(super) fn postpone(&self, pause: Pause, channel: Channel, address: &str, request: Request) -> CallError {
        let rpc = self.clone();
        let address = address.to_owned();
        self.env.spawn("postponed call", async move {
            pause.await;
            let _ = rpc.call(channel, &address, request, POSTPONED_TIMEOUT).await;
        });
        CallError::Lost
    }
}

fn is_step(op: &Op) -> bool {
    matches!(op, Op::Txn(_)) && !op.is_read()
}

pub(super) fn is_commit(op: &Op) -> bool {
    matches!(op, Op::Txn(step) if matches!(**step, TxnOp::Decide(..) | TxnOp::Commit(..)))
}

pub(super) fn is_inquiry(op: &Op) -> bool {
    matches!(op, Op::Txn(step) if matches!(**step, TxnOp::Inquire(..)))
}

/// A shard answers an inquiry like this after a restart, a snapshot or a merge.
pub(super) fn forgotten() -> Answer {
    Answer::Txn(TxnAnswer::Outcome(None))
}

pub(super) fn dropped() -> Error {
    unavailable(DROPPED)
}

fn changes_range(op: &Op) -> bool {
    matches!(op, Op::Range(_) | Op::Split { .. }) && !op.is_read()
}

fn refused() -> Error {
    unavailable(REFUSED)
}

fn unknown() -> Error {
    dropped().may_have_happened()
}

pub(super) fn undecided() -> ProphetReply {
    ProphetReply::Unknown(DROPPED.into())
}
