//! Routes the commands of transactions, and groups their keys by shard.

use std::{ops::Range, sync::Arc, time::Duration};

use futures_util::FutureExt;

use super::{Origin, Router};
use crate::{
    client::Failure,
    env::Env,
    mutex::lock,
    types::{Instant, ShardId},
    wire::{Answer, Op, TxnAnswer, TxnOp},
};

impl<E: Env> Router<E> {
    /// Sends `op` until `deadline`. The flag says whether a copy before the answered one may have happened.
    pub(crate) fn ask_shard(
        &self,
        op: impl Into<Arc<TxnOp>>,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnAnswer, bool), Failure>> {
        self.ask_shard_briefly(op, Duration::MAX, deadline)
    }

    /// As [`Self::ask_shard`], but no retry begins after `retry_time`. A try under way has until `deadline`.
    pub(crate) fn ask_shard_briefly(
        &self,
        op: impl Into<Arc<TxnOp>>,
        retry_time: Duration,
        deadline: Instant,
    ) -> impl Future<Output = Result<(TxnAnswer, bool), Failure>> {
        self.execute_within(Op::Txn(op.into()), Origin::default(), Some(deadline), retry_time).map(|result| {
            match result? {
                (Answer::Txn(answer), may_be_done) => Ok((answer, may_be_done)),
                _ => Err(unexpected()),
            }
        })
    }

    /// As [`Self::execute`], with the deadline of a transaction.
    pub(crate) async fn execute_until(&self, op: Op, deadline: Instant) -> Result<Answer, Failure> {
        Ok(self.execute_within(op, Origin::default(), Some(deadline), Duration::MAX).await?.0)
    }

    /// The shard of `key`, as far as the routes are known.
    pub(crate) fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        lock(&self.state).cache.find_before(key).map(|route| route.shard.id)
    }

    /// Whether one shard has both keys, as far as the routes are known.
    pub(crate) fn is_one_shard(&self, first: &[u8], last: &[u8]) -> bool {
        lock(&self.state).cache.find_before(last).is_none_or(|route| *route.shard.range.start <= *first)
    }

    /// The places of ascending keys, in one range for each shard, as far as the routes are known.
    pub(crate) fn by_shard<K: AsRef<[u8]>, T>(&self, keys: &[(K, T)]) -> Vec<Range<usize>> {
        let state = lock(&self.state);
        let shard = |key: &K| state.cache.find_before(key.as_ref()).map(|route| route.shard.id);
        let mut end = 0;
        let places = keys.chunk_by(|(a, _), (b, _)| shard(a) == shard(b)).map(|same| {
            end += same.len();
            end - same.len()..end
        });
        places.collect()
    }
}

/// The failure of a request whose reply does not fit it.
pub(crate) fn unexpected() -> Failure {
    Failure::Unknown("a transaction got a reply of an unexpected type".into())
}
