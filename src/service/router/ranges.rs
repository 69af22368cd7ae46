//! Deletes ranges, and merges shards for an administrator.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::{StreamExt, stream};

use super::{Answer, PAUSE_MAX, PAUSE_MIN, Router};
use crate::{
    client::Failure,
    env::{Backoff, Env},
    mutex::lock,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, KeyRange},
    wire::{MergeRefusal, Op, ProphetRequest, RangeAnswer, RangeOp},
};

/// Shards that one request asks at once.
const SHARDS_AT_ONCE: Threshold<usize> = threshold!("range-deletion-shards", 32);

/// The state of a deletion, for all its shards.
#[derive(Default)]
struct Progress {
    may_have_deleted: AtomicBool,
    has_failed: AtomicBool,
}

impl<E: Env> Router<E> {
    /// Deletes the keys of `ranges`, with one command for each shard. Each command has the deadline of a request.
    pub(crate) async fn delete_ranges(&self, ranges: &[KeyRange]) -> Result<(), Failure> {
        self.demand_version(ClusterVersion::RANGES)?;
        let pieces: Vec<_> = ranges.iter().flat_map(|range| lock(&self.state).cache.cut(range)).collect();
        let progress = Progress::default();
        // After a failure no command begins, but those under way end: their outcomes decide between 503 and 504.
        let results = stream::iter(pieces).map(|piece| self.delete_in_turn(piece, &progress));
        let first_failure = async |first: Result<(), Failure>, result| first.and(result);
        match results.buffer_unordered(SHARDS_AT_ONCE.get()).fold(Ok(()), first_failure).await {
            Err(failure) if progress.may_have_deleted.load(Relaxed) => {
                Err(Failure::Unknown(format!("a part of the keys may be deleted; a repetition finishes it: {failure}")))
            }
            result => result,
        }
    }

    /// Deletes keys that were in one shard when its route was learnt.
    async fn delete_in_turn(&self, mut rest: KeyRange, progress: &Progress) -> Result<(), Failure> {
        while (rest.end.is_empty() || rest.start < rest.end) && !progress.has_failed.load(Relaxed) {
            let result = self.delete_part(&rest, progress).await;
            progress.has_failed.fetch_or(result.is_err(), Relaxed);
            progress.may_have_deleted.fetch_or(matches!(result, Err(Failure::Unknown(_))), Relaxed);
            let Some(next) = result? else { break };
            rest.start = next;
        }
        Ok(())
    }

    /// Returns the key at which the deletion goes on.
    async fn delete_part(&self, range: &KeyRange, progress: &Progress) -> Result<Option<Vec<u8>>, Failure> {
        let answer = self.execute(RangeOp::Delete(range.clone()).into()).await?;
        progress.may_have_deleted.store(true, Relaxed);
        match answer {
            Answer::Range(RangeAnswer::Done) => Ok(None),
            Answer::Range(RangeAnswer::Next(key)) => Ok(Some(key.into())),
            Answer::Range(RangeAnswer::Held(key)) => {
                self.execute(Op::delete(key.clone())).await?;
                Ok(Some([&key[..], &[0]].concat()))
            }
            _ => Err(Failure::Unknown("a deletion got a reply of an unexpected type".into())),
        }
    }

    /// Merges the shard that begins at `key` into the one before it.
    pub(crate) async fn merge(&self, key: Bytes) -> Result<(), Failure> {
        self.demand_version(ClusterVersion::RANGES)?;
        // Prophet hears of a split or a deletion one heartbeat later. Half of the deadline is enough to wait for that.
        let deadline = self.env.now() + self.deadline / 2;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            match self.may_merge(&key).await {
                Ok(()) => return self.execute(RangeOp::Merge(key).into()).await.map(drop),
                Err(Failure::NotNow(_)) if self.env.now() < deadline => self.env.sleep(backoff.next_delay()).await,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Asks Prophet for leave to merge at `key`. Its refusal is final only if the shard does not show it to be stale.
    async fn may_merge(&self, key: &[u8]) -> Result<(), Failure> {
        let why = match self.command_prophet(ProphetRequest::MayMerge(key.to_vec())).await {
            Ok(()) => return Ok(()),
            Err(Failure::Invalid(why)) => why,
            Err(failure) => return Err(failure),
        };
        let range = KeyRange { start: key.to_vec(), end: Vec::new() };
        let page = self.execute(Op::scan(range, 1, 1)).await?;
        // Only the present owner of the key answers a scan, so the cache has its route now.
        let is_inside = lock(&self.state).cache.find(key).is_some_and(|route| route.shard.range.start != key);
        let is_empty = matches!(page, Answer::Rows { rows, .. } if rows.is_empty());
        // Prophet's other refusal is of the size, and no empty shard is too large.
        if !is_inside && (MergeRefusal::parse(&why) == MergeRefusal::NoBoundary || is_empty) {
            return Err(Failure::NotNow("Prophet waits for the next heartbeat of the shard at this key".into()));
        }
        Err(Failure::Invalid(why))
    }
}
