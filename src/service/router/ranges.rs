//! Deletes ranges. For an administrator it also merges shards, and raises the versions of all keys.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{
    Answer, Origin, PAUSE_MAX, PAUSE_MIN, Router,
    prophet_calls::{accepted, judge},
};
use crate::{
    env::{Backoff, Env},
    error::{Cause, Error},
    mutex::lock,
    threshold::{Threshold, threshold},
    types::{ClusterVersion, KeyRange},
    wire::{Op, ProphetRefusal, ProphetReply, ProphetRequest, RangeAnswer, RangeOp, ScanDetail},
};

/// Shards that one request asks at once.
const SHARDS_AT_ONCE: Threshold<usize> = threshold!("range-deletion-shards", 32);

/// The beginning of the error of a deletion that has failed in its midst.
pub(crate) const PARTLY_DELETED: &str = "a part of the keys may be deleted; a repetition finishes it";

/// The state of a deletion, for all its shards.
#[derive(Default)]
struct Progress {
    may_have_deleted: AtomicBool,
    has_failed: AtomicBool,
}

impl<E: Env> Router<E> {
    /// Deletes the keys of `ranges`, with one command for each shard. Each command has the deadline of a request.
    pub(crate) async fn delete_ranges(&self, ranges: &[KeyRange]) -> Result<(), Error> {
        self.demand_registered()?;
        let pieces: Vec<_> = ranges.iter().flat_map(|range| lock(&self.state).cache.cut(range)).collect();
        let progress = Progress::default();
        // After a failure no command begins, but those under way end: their outcomes decide between 503 and 504.
        let results = stream::iter(pieces).map(|piece| self.delete_in_turn(piece, &progress));
        let first_failure = async |first: Result<(), Error>, result| first.and(result);
        match results.buffer_unordered(SHARDS_AT_ONCE.get()).fold(Ok(()), first_failure).await {
            Err(failure) if progress.may_have_deleted.load(Relaxed) => Err(failure.after_part(PARTLY_DELETED)),
            result => result,
        }
    }

    /// Deletes keys that were in one shard when its route was learnt.
    async fn delete_in_turn(&self, mut rest: KeyRange, progress: &Progress) -> Result<(), Error> {
        while (rest.end.is_empty() || rest.start < rest.end) && !progress.has_failed.load(Relaxed) {
            let result = self.delete_part(&rest, progress).await;
            progress.has_failed.fetch_or(result.is_err(), Relaxed);
            progress.may_have_deleted.fetch_or(result.as_ref().is_err_and(Error::is_unknown), Relaxed);
            let Some(next) = result? else { break };
            rest.start = next;
        }
        Ok(())
    }

    /// Returns the key at which the deletion goes on.
    async fn delete_part(&self, range: &KeyRange, progress: &Progress) -> Result<Option<Vec<u8>>, Error> {
        let answer = self.send(RangeOp::Delete(range.clone()).into()).await?;
        progress.may_have_deleted.store(true, Relaxed);
        match answer {
            Answer::Range(RangeAnswer::Done) => Ok(None),
            Answer::Range(RangeAnswer::Next(key)) => Ok(Some(key.into())),
            Answer::Range(RangeAnswer::Locked(key)) => {
                self.send(Op::delete(key.clone())).await?;
                Ok(Some([&key[..], &[0]].concat()))
            }
            _ => Err(Error::unexpected_reply("a deletion").may_have_happened()),
        }
    }

    /// Makes each later version in the cluster belong to `generation` or a later one. A repetition changes nothing.
    pub(crate) async fn raise_generation(&self, generation: u64) -> Result<(), Error> {
        self.demand_version(ClusterVersion::SAFE_DEFAULTS)?;
        // Prophet first, or the recovery of a shard that is already raised would turn its versions back.
        self.command_prophet(ProphetRequest::RaiseGeneration(generation)).await?;
        let pieces = lock(&self.state).cache.cut(&KeyRange::all());
        let results = stream::iter(pieces).map(|piece| self.raise_generation_in(piece, generation));
        results.buffer_unordered(SHARDS_AT_ONCE.get()).try_collect().await
    }

    /// Splits and merges pass a generation on, so each key needs to be covered only once.
    async fn raise_generation_in(&self, range: KeyRange, generation: u64) -> Result<(), Error> {
        let mut key = Bytes::from(range.start.clone());
        while range.contains(&key) {
            match self.send(RangeOp::RaiseGeneration { key, generation }.into()).await? {
                Answer::Range(RangeAnswer::Done) => break,
                Answer::Range(RangeAnswer::Next(next)) => key = next,
                _ => return Err(Error::unexpected_reply("a new generation").may_have_happened()),
            }
        }
        Ok(())
    }

    /// Merges the shard that begins at `key` into the one before it.
    pub(crate) async fn merge(&self, key: Bytes) -> Result<(), Error> {
        self.demand_registered()?;
        // Prophet hears of a split or a deletion one heartbeat later. Half of the deadline is enough to wait for that.
        let deadline = self.env.now() + self.deadline / 2;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            match self.may_merge(&key).await {
                Ok(()) => return self.send(RangeOp::Merge(key).into()).await.map(drop),
                Err(error) if error.is_transient() && self.env.now() < deadline => {
                    self.env.sleep(backoff.next_delay()).await
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Asks Prophet for leave to merge at `key`. Its refusal is final only if the shard does not show it to be stale.
    async fn may_merge(&self, key: &[u8]) -> Result<(), Error> {
        let (sees_no_boundary, why) = match self.prophet.ask(ProphetRequest::MayMerge(key.to_vec())).await {
            Ok(ProphetReply::RefusedFor(ProphetRefusal::NoBoundary, why)) => (true, why),
            Ok(ProphetReply::Refused(why)) => (false, why),
            reply => return accepted(judge(reply)?),
        };
        let range = KeyRange { start: key.to_vec(), end: Vec::new() };
        let page = self.page(Origin::default(), range, 1, 1, ScanDetail::Values).await?;
        // Only the present owner of the key answers a scan, so the cache has its route now.
        let is_inside = lock(&self.state).cache.find(key).is_some_and(|route| route.shard.range.start != key);
        // Prophet's other refusal is of the size, and no empty shard is too large.
        if !is_inside && (sees_no_boundary || page.rows.is_empty()) {
            return Err(Error::new(Cause::NoProphet, "Prophet waits for the next heartbeat of the shard at this key"));
        }
        Err(Error::invalid(why))
    }
}
