//! The requests to shards, each with the type of its answer. Those for ranges are in [`super::scans`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;

use super::{Origin, Router};
use crate::{
    env::Env,
    error::Error,
    types::{Attempts, Instant},
    wire::{Answer, Exported, Found, Op, TxnAnswer, TxnOp, Written},
};

impl<E: Env> Router<E> {
    /// The value of a key, if it is there.
    pub(crate) fn get(&self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>, Error>> {
        self.send(Op::get(key)).map(|answer| Ok(found(answer?)?.map(|found| found.value)))
    }

    /// Sends `op` until `deadline`. It also returns the tries before the answered one.
    pub(crate) fn ask_shard(
        &self,
        op: impl Into<Arc<TxnOp>>,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnAnswer, Attempts), Error>> {
        self.ask_shard_briefly(op, Duration::MAX, deadline)
    }

    /// As [`Self::ask_shard`], but no retry begins after `retry_time`. A try under way has until `deadline`.
    pub(crate) fn ask_shard_briefly(
        &self,
        op: impl Into<Arc<TxnOp>>,
        retry_time: Duration,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnAnswer, Attempts), Error>> {
        self.send_within(Op::Txn(op.into()), Origin::default(), Some(deadline), retry_time).map(
            |result| match result? {
                (Answer::Txn(answer), attempts) => Ok((answer, attempts)),
                _ => Err(Error::unexpected_reply("a transaction").may_have_happened()),
            },
        )
    }

    /// As [`Self::send`], with the deadline of a transaction.
    pub(crate) async fn send_until(&self, op: Op, deadline: Instant) -> Result<Answer, Error> {
        Ok(self.send_within(op, Origin::default(), Some(deadline), Duration::MAX).await?.0)
    }
}

/// The answer to a read.
pub(crate) fn found(answer: Answer) -> Result<Option<Found>, Error> {
    if let Answer::Found(found, _) = answer { Ok(found) } else { Err(Error::unexpected_reply("a read")) }
}

/// The answer to a write.
pub(crate) fn written(answer: Answer) -> Result<Written, Error> {
    let Answer::Written(written) = answer else { return Err(Error::unexpected_reply("a write").may_have_happened()) };
    Ok(written)
}

/// The answer to an export.
pub(crate) fn exported(answer: Answer) -> Result<Exported, Error> {
    if let Answer::Exported(page) = answer { Ok(page) } else { Err(Error::unexpected_reply("an export")) }
}
