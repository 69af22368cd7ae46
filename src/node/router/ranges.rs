//! Operations on key ranges: range deletion, and two administrative commands. One merges shards, and the other raises
//! the generation (the high bits) of all future key versions.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use matrixkv_base::{
    mutex::lock,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, KeyRange},
    wire::{Op, ProphetRefusal, ProphetReply, ProphetRequest, RangeOp, RangeReply, ScanDetail},
};
use matrixkv_env::Backoff;

use super::{
    OpResult, RETRY_DELAY_MAX, RETRY_DELAY_MIN, RequestOrigin, Router,
    prophet_calls::{check_reply, expect_accepted},
};
use crate::error::{Cause, Error};

/// Maximum number of shards that one range operation contacts concurrently.
const CONCURRENT_SHARD_REQUESTS_MAX: Threshold<usize> = threshold!("range-deletion-shards", 32);

/// Prefix of the error message for a range deletion that failed after it may have deleted some keys.
pub(crate) const PARTIAL_DELETION_MESSAGE: &str = "some keys may have been deleted; repeat the request to finish";

/// The progress of a range deletion, shared by its concurrent per-shard requests.
#[derive(Default)]
struct DeletionProgress {
    may_have_deleted: AtomicBool,
    has_failed_request: AtomicBool,
}

impl Router {
    /// Deletes the keys in `ranges`, with one command per shard. Each command gets its own request deadline.
    pub(crate) async fn delete_ranges(&self, ranges: &[KeyRange]) -> Result<(), Error> {
        self.require_registered()?;
        let shard_ranges: Vec<_> =
            ranges.iter().flat_map(|range| lock(&self.state).route_cache.split_at_boundaries(range)).collect();
        let progress = DeletionProgress::default();
        // After a failure, start no new commands but wait for those in flight. Their outcomes decide whether the
        // deletion had no effect (HTTP 503) or may have had one (504).
        let results = stream::iter(shard_ranges).map(|piece| self.delete_range_sequentially(piece, &progress));
        let first_failure = async |first: Result<(), Error>, result| first.and(result);
        match results.buffer_unordered(CONCURRENT_SHARD_REQUESTS_MAX.get()).fold(Ok(()), first_failure).await {
            Err(error) if progress.may_have_deleted.load(Relaxed) => {
                Err(error.partially_applied(PARTIAL_DELETION_MESSAGE))
            }
            result => result,
        }
    }

    /// Deletes the keys in the range `rest`, sending one delete command at a time. Several commands may be needed: the
    /// route cache showed the range as one shard, but that shard may have split since.
    async fn delete_range_sequentially(&self, mut rest: KeyRange, progress: &DeletionProgress) -> Result<(), Error> {
        while (rest.end.is_empty() || rest.start < rest.end) && !progress.has_failed_request.load(Relaxed) {
            let result = self.delete_next_subrange(&rest, progress).await;
            progress.has_failed_request.fetch_or(result.is_err(), Relaxed);
            progress.may_have_deleted.fetch_or(result.as_ref().is_err_and(Error::is_outcome_unknown), Relaxed);
            let Some(next) = result? else { break };
            rest.start = next;
        }
        Ok(())
    }

    /// Sends one delete command for `range`. Returns the key at which to continue, or `None` if the range is done.
    async fn delete_next_subrange(
        &self,
        range: &KeyRange,
        progress: &DeletionProgress,
    ) -> Result<Option<Vec<u8>>, Error> {
        let response = self.send(RangeOp::Delete(range.clone()).into()).await?;
        progress.may_have_deleted.store(true, Relaxed);
        match response {
            OpResult::Range(RangeReply::Done) => Ok(None),
            OpResult::Range(RangeReply::ContinueAt(key)) => Ok(Some(key.into())),
            OpResult::Range(RangeReply::Locked(key)) => {
                self.send(Op::delete(key.clone())).await?;
                Ok(Some([&key[..], &[0]].concat()))
            }
            _ => Err(Error::unexpected_reply("a deletion").with_unknown_outcome()),
        }
    }

    /// Ensures that all future key versions in the cluster belong to `generation` or a later one. The generation is the
    /// high part of a key's version, which a recovery or a restore raises so that no version is reused. Idempotent.
    pub(crate) async fn raise_key_version_generation(&self, generation: u64) -> Result<(), Error> {
        self.require_version(ClusterVersion::RELEASE_0_2_0)?;
        // Update Prophet before the shards, because Prophet chooses the key version generation of a shard that is
        // recovered from quorum loss. If Prophet still had the old generation, recovering an already raised shard could
        // move its key versions backwards.
        self.send_prophet_command(ProphetRequest::RaiseKeyVersionGeneration(generation)).await?;
        let shard_ranges = lock(&self.state).route_cache.split_at_boundaries(&KeyRange::all());
        let results = stream::iter(shard_ranges).map(|range| self.raise_key_version_generation_in(range, generation));
        results.buffer_unordered(CONCURRENT_SHARD_REQUESTS_MAX.get()).try_collect().await
    }

    /// Raises the key version generation of each shard in `range`. One pass over the range is enough even if shards
    /// split or merge meanwhile, because splits and merges preserve the generation.
    async fn raise_key_version_generation_in(&self, range: KeyRange, generation: u64) -> Result<(), Error> {
        let mut key = Bytes::from(range.start.clone());
        while range.contains(&key) {
            match self.send(RangeOp::RaiseKeyVersionGeneration { key, generation }.into()).await? {
                OpResult::Range(RangeReply::Done) => break,
                OpResult::Range(RangeReply::ContinueAt(next)) => key = next,
                _ => return Err(Error::unexpected_reply("a new generation").with_unknown_outcome()),
            }
        }
        Ok(())
    }

    /// Merges the shard that begins at `key` into the one before it.
    pub(crate) async fn merge(&self, key: Bytes) -> Result<(), Error> {
        self.require_registered()?;
        // Prophet may reject the merge based on outdated information, because it learns of a recent split or deletion
        // of keys only from the shard's next heartbeat. So retry for up to half of the request timeout.
        let deadline = self.env.now() + self.request_timeout / 2;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            match self.check_merge_allowed(&key).await {
                Ok(()) => return self.send(RangeOp::MergeIntoLeftNeighbour(key).into()).await.map(drop),
                Err(error) if error.is_transient() && self.env.now() < deadline => {
                    self.env.sleep(backoff.next_delay()).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Requests Prophet's permission to merge at `key`. If Prophet refuses, but a read shows that it missed a recent
    /// split or deletion of keys, returns a transient error so that the caller retries.
    async fn check_merge_allowed(&self, key: &[u8]) -> Result<(), Error> {
        let (sees_no_boundary, reason) = match self.prophet.call(ProphetRequest::CheckMergeAllowed(key.to_vec())).await
        {
            Ok(ProphetReply::RefusedWithCause(ProphetRefusal::KeyIsNotShardBoundary, reason)) => (true, reason),
            Ok(ProphetReply::Refused(reason)) => (false, reason),
            reply => return expect_accepted(check_reply(reply?)?),
        };
        let range = KeyRange { start: key.to_vec(), end: Vec::new() };
        let page = self.scan_first_shard_page(RequestOrigin::default(), range, 1, 1, ScanDetail::Values).await?;
        // Check whether `key` lies inside a shard rather than at its start. The route cache is current, because the
        // shard that owns `key` has just served the scan above.
        let is_inside = lock(&self.state).route_cache.find(key).is_some_and(|route| route.shard.range.start != key);
        // Return a retryable error if Prophet refused the merge because its information is stale. That is the case if a
        // shard does start at `key`, but Prophet either knew no boundary there, or found the shards too large although
        // that shard is empty.
        if !is_inside && (sees_no_boundary || page.rows.is_empty()) {
            return Err(Error::new(
                Cause::ProphetUnavailable,
                "Prophet is waiting for the next heartbeat from the shard at this key",
            ));
        }
        Err(Error::invalid(reason))
    }
}
