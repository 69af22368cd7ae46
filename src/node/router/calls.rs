//! Typed requests to shards. Scans and lists are in [`super::scans`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use matrixkv_base::{
    types::{Instant, WriteAttemptHistory},
    wire::{ExportedPage, FoundValue, Op, OpResult, TxnOp, TxnReply, WriteResult},
};

use super::{RequestOrigin, Router};
use crate::error::Error;

impl Router {
    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>, Error>> {
        self.send(Op::get(key)).map(|response| Ok(expect_found(response?)?.map(|found| found.value)))
    }

    /// Sends a transaction operation to its shard, retrying until `deadline`. Returns the reply together with a record
    /// of the earlier attempts.
    pub(crate) fn send_txn_op(
        &self,
        op: impl Into<Arc<TxnOp>>,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnReply, WriteAttemptHistory), Error>> {
        self.send_txn_op_within(op, Duration::MAX, deadline)
    }

    /// Sends a transaction operation like [`Self::send_txn_op`], but starts no retry once `retry_time` has elapsed. An
    /// attempt in flight may still run until `deadline`.
    pub(crate) fn send_txn_op_within(
        &self,
        op: impl Into<Arc<TxnOp>>,
        retry_time: Duration,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnReply, WriteAttemptHistory), Error>> {
        self.send_with_time_limits(Op::Txn(op.into()), RequestOrigin::default(), Some(deadline), retry_time).map(
            |result| match result? {
                (OpResult::Txn(response), attempts) => Ok((response, attempts)),
                _ => Err(Error::unexpected_reply("a transaction").with_unknown_outcome()),
            },
        )
    }

    /// Sends `op` like [`Self::send`], but with an explicit `deadline`, such as that of a transaction.
    pub(crate) async fn send_until(&self, op: Op, deadline: Instant) -> Result<OpResult, Error> {
        Ok(self.send_with_time_limits(op, RequestOrigin::default(), Some(deadline), Duration::MAX).await?.0)
    }
}

/// Extracts the result of a read, and fails on any other type of response.
pub fn expect_found(response: OpResult) -> Result<Option<FoundValue>, Error> {
    if let OpResult::Found(found, _) = response { Ok(found) } else { Err(Error::unexpected_reply("a read")) }
}

/// Extracts the result of a write. Any other type of response is an error with an unknown outcome.
pub fn expect_written(response: OpResult) -> Result<WriteResult, Error> {
    let OpResult::Written(written) = response else {
        return Err(Error::unexpected_reply("a write").with_unknown_outcome());
    };
    Ok(written)
}

/// Extracts the page of an export, and fails on any other type of response.
pub fn expect_exported(response: OpResult) -> Result<ExportedPage, Error> {
    if let OpResult::Exported(page) = response { Ok(page) } else { Err(Error::unexpected_reply("an export")) }
}
