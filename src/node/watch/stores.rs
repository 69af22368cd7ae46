//! The requests that watches send to stores.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use matrixkv_base::{
    buggify::buggify,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, StoreId},
    wire::{ForwardedRequest, PollOutcome, Response, RevisionSpan, SpanUpdate, WatchPoll},
};

use crate::{
    error::Error,
    router::{Router, VersionedScanPage, WATCH_LIST_PAGE_BYTES},
};

/// Approximate maximum number of spans (key ranges with a revision) in one poll for changes. Kept small, because all of
/// them are sent again after each response.
pub(super) const POLL_SPANS_MAX: Threshold<usize> = threshold!("poll-spans", 64);
/// Maximum number of shards whose current revisions one watch requests concurrently.
const CONCURRENT_SHARD_REQUESTS_MAX: Threshold<usize> = threshold!("watch-shards", 16);
/// Time allowed for a store's response to a poll, in addition to the poll's wait time and one tick.
const POLL_RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// How long a follower may take to catch up when it is polled for changes that the leader no longer has.
const FOLLOWER_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);

/// A client for the watch requests to stores.
#[derive(Clone)]
pub(super) struct WatchStoreClient {
    router: Router,
}

impl WatchStoreClient {
    pub fn new(router: Router) -> WatchStoreClient {
        WatchStoreClient { router }
    }

    /// Returns the current revision of each shard in `range`, in key order. They cover every write that was
    /// acknowledged before the call. As a side effect, this discovers the leaders and wakes up shards that have none.
    pub async fn current_positions(&self, range: &KeyRange) -> Result<Vec<RevisionSpan>, Error> {
        let pieces = self.router.routes().split_at_boundaries(range);
        stream::iter(pieces)
            .map(|piece| self.read_positions_sequentially(piece))
            .buffered(CONCURRENT_SHARD_REQUESTS_MAX.get())
            .try_concat()
            .await
    }

    async fn read_positions_sequentially(&self, mut rest: KeyRange) -> Result<Vec<RevisionSpan>, Error> {
        let mut spans = Vec::new();
        while rest.end.is_empty() || rest.start < rest.end {
            let VersionedScanPage { range_and_revision: span, .. } = self.router.list_first_page(&rest, 0).await?;
            rest.start.clone_from(&span.range.end);
            spans.push(span);
            if rest.start.is_empty() {
                break;
            }
        }
        Ok(spans)
    }

    /// Polls `store` for key changes. Each of `spans` is a key range with the revision after which its changes are
    /// wanted. Returns `None` if the store does not respond or rejects the request.
    pub async fn poll(
        &self,
        store: StoreId,
        spans: Vec<RevisionSpan>,
        wait: Duration,
        allows_followers: bool,
    ) -> Option<Vec<SpanUpdate>> {
        if !self.router.address_book().stores.contains_key(&store) {
            return None;
        }
        buggify!(Watches, "watch-poll-refused", return None);
        buggify!(Watches, "watch-poll-late");
        let poll = WatchPoll {
            spans: spans.clone(),
            wait_timeout: wait,
            response_bytes_max: WATCH_LIST_PAGE_BYTES.get() as u32,
            allows_followers,
        };
        let timeout =
            wait + self.router.tick_interval() + self.router.rpc().add_round_trip_margin(POLL_RESPONSE_TIMEOUT);
        match self.router.call_store(store, ForwardedRequest::Poll(Box::new(poll)), timeout).await {
            Ok(Response::WatchUpdates(Ok(mut parts))) => {
                let is_part = |part: &SpanUpdate| {
                    let is_empty = !part.range.end.is_empty() && part.range.end <= part.range.start;
                    !is_empty && spans.get(part.span_index as usize).is_some_and(|span| span.range.covers(&part.range))
                };
                parts.retain(is_part);
                Some(parts)
            }
            Ok(_) => None,
            Err(_) => {
                spans.iter().for_each(|span| self.router.invalidate_leader(&span.range.start, store));
                self.router.avoid_store(store);
                None
            }
        }
    }

    /// Polls all replicas of a shard for the changes to the keys of `span` after its revision, because one replica has
    /// already discarded them from its history. Returns the first response that advances the revision of any part of
    /// `span`. If there is none, returns the parts that a replica reported as discarded, whose changes are lost.
    pub async fn poll_all_replicas(&self, span: &RevisionSpan) -> Vec<SpanUpdate> {
        let route = self.router.routes().find_before(&span.range.start).cloned();
        let peers = route.map(|route| route.shard.peers).unwrap_or_default();
        let polls = peers.iter().map(|peer| self.poll(peer.store, vec![span.clone()], FOLLOWER_CATCH_UP_TIMEOUT, true));
        let mut responses: stream::FuturesUnordered<_> = polls.collect();
        let mut lost: Option<Vec<SpanUpdate>> = None;
        while let Some(parts) = responses.next().await {
            let advances =
                |part: &SpanUpdate| matches!(part.outcome, PollOutcome::Changes(_, to) if to > span.revision);
            let (found, mut others): (Vec<_>, Vec<_>) = parts.into_iter().flatten().partition(advances);
            if !found.is_empty() {
                probe!(Watches, "a watch gets changes from another replica than the one that has forgotten them");
                return found;
            }
            others.retain(|part| part.outcome == PollOutcome::Compacted);
            lost = lost.or((!others.is_empty()).then_some(others));
        }
        lost.unwrap_or_default()
    }

    /// Fetches past changes for a watcher that lags behind the node's shared change feed. Queries only the first few of
    /// the key ranges in `spans`, and does not wait for new changes. Each update is paired with the revision that it
    /// continues from. [`PollOutcome::Compacted`] means that the requested changes are lost. The result is empty while
    /// the shard's leadership is changing.
    pub async fn fetch_missed_changes(
        &self,
        spans: impl Iterator<Item = RevisionSpan>,
    ) -> Result<Vec<(u64, SpanUpdate)>, Error> {
        let pieces = spans.flat_map(|RevisionSpan { range, revision }| {
            let pieces = self.router.routes().split_at_boundaries(&range);
            pieces.into_iter().map(move |range| RevisionSpan { range, revision })
        });
        let mut spans: Vec<_> = pieces.take(POLL_SPANS_MAX.get()).collect();
        let first = spans.first().expect("the watcher is behind").range.clone();
        let mut updates = Vec::new();
        if let Some(store) = self.router.likely_leader(&first.start) {
            spans.retain(|span| span.range == first || self.router.likely_leader(&span.range.start) == Some(store));
            let mut compacted = None;
            for part in self.poll(store, spans.clone(), Duration::ZERO, false).await.into_iter().flatten() {
                let from = spans[part.span_index as usize].revision;
                match part.outcome {
                    PollOutcome::Changes(_, to) if to > from => updates.push((from, part)),
                    PollOutcome::Changes(..) => {}
                    PollOutcome::Compacted => {
                        compacted = compacted.or(Some(RevisionSpan { range: part.range, revision: from }))
                    }
                    PollOutcome::NotServedHere(route) => {
                        _ = self.router.record_redirect(&part.range.start, store, route.as_deref())
                    }
                }
            }
            if let Some(span) = compacted.filter(|_| updates.is_empty()) {
                updates.extend(self.poll_all_replicas(&span).await.into_iter().map(|part| (span.revision, part)));
            }
        }
        if updates.is_empty() {
            self.router.list_first_page(&first, 0).await?;
        }
        Ok(updates)
    }
}
