//! The questions that watches ask stores.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::{
    client::Failure,
    env::Env,
    probe::probe,
    router::{Answer, Router, lock},
    threshold::{Threshold, threshold},
    types::{KeyRange, ShardRoute, StoreId},
    wire::{Forwarded, Found, News, Poll, Polled, RangeAnswer, RangeOp, Response, Span},
};

/// Bytes of keys and values in an answer of a store, about.
pub(crate) const PAGE_BYTES: Threshold<usize> = threshold!("watch-page-bytes", 128 << 10);
/// Spans in a poll, about. After each answer all of them are sent again.
pub(super) const POLL_SPANS: Threshold<usize> = threshold!("poll-spans", 64);
/// Shards that one watch asks for their revisions at once.
const SHARDS_AT_ONCE: Threshold<usize> = threshold!("watch-shards", 16);
/// The time for a store's answer, beyond the poll's wait and a tick.
const PATIENCE: Duration = Duration::from_millis(900);
/// The time for a follower to catch up, when the leader has forgotten changes.
const FOLLOWER_WAIT: Duration = Duration::from_millis(300);

/// A page of a list.
pub(crate) struct Page {
    pub rows: Vec<(Bytes, Found)>,
    /// The keys that it stands for, and the revision of its view.
    pub span: Span,
}

impl<E: Env> Router<E> {
    /// The first rows of `range`, from one shard.
    pub(crate) async fn list(&self, range: &KeyRange, rows_max: u32) -> Result<Page, Failure> {
        let op = RangeOp::List { range: range.clone(), rows_max, bytes_max: PAGE_BYTES.get() as u32 };
        let Answer::Range(RangeAnswer::Listed { rows, next, revision }) = self.execute(op.into()).await? else {
            return Err(Failure::NotNow("a list got a reply of an unexpected type".into()));
        };
        let end = next.map_or_else(|| range.end.clone(), Into::into);
        Ok(Page { rows, span: Span { range: KeyRange { start: range.start.clone(), end }, revision } })
    }

    /// The present positions in `range`, ascending: every write that is acknowledged by now lies before them. This also
    /// finds the leaders, and wakes shards that have none.
    pub(crate) async fn present(&self, range: &KeyRange) -> Result<Vec<Span>, Failure> {
        let pieces = lock(&self.state).cache.cut(range);
        stream::iter(pieces).map(|piece| self.present_in_turn(piece)).buffered(SHARDS_AT_ONCE.get()).try_concat().await
    }

    async fn present_in_turn(&self, mut rest: KeyRange) -> Result<Vec<Span>, Failure> {
        let mut spans = Vec::new();
        while rest.end.is_empty() || rest.start < rest.end {
            let Page { span, .. } = self.list(&rest, 0).await?;
            rest.start.clone_from(&span.range.end);
            spans.push(span);
            if rest.start.is_empty() {
                break;
            }
        }
        Ok(spans)
    }

    /// A test of whether a shard begins at a key, by the routes that this node has when it is called.
    pub(crate) fn boundary_test(&self) -> impl Fn(&[u8]) -> bool + Send + Sync + use<E> {
        let state = self.state.clone();
        move |key: &[u8]| lock(&state).cache.around(key).start == key
    }

    /// The store to ask for the changes of `key`: the leader's if it is known. Any other names the leader.
    pub(super) fn store_to_poll(&self, key: &[u8]) -> Option<StoreId> {
        let state = &mut *lock(&self.state);
        let route = state.cache.find_before(key)?;
        route.leader.or_else(|| state.rotation.next(&route.shard.peers, 0, self.env.now())).map(|peer| peer.store)
    }

    /// The changes of `spans` that `store` knows; `None` without an answer.
    pub(super) async fn poll(
        &self,
        store: StoreId,
        spans: Vec<Span>,
        wait: Duration,
        asks_followers: bool,
    ) -> Option<Vec<Polled>> {
        let address = lock(&self.address_book).stores.get(&store)?.client_address.clone();
        let poll = Poll { spans: spans.clone(), wait, bytes_max: PAGE_BYTES.get() as u32, asks_followers };
        match self
            .detours
            .call(&address, Forwarded::Poll(Box::new(poll)), wait + self.tick + self.rpc.patience(PATIENCE))
            .await
        {
            Ok(Response::Polled(Ok(mut parts))) => {
                let is_part = |part: &Polled| {
                    let is_empty = !part.range.end.is_empty() && part.range.end <= part.range.start;
                    !is_empty && spans.get(part.span as usize).is_some_and(|span| span.range.covers(&part.range))
                };
                parts.retain(is_part);
                Some(parts)
            }
            Ok(_) => None,
            Err(_) => {
                spans.iter().for_each(|span| self.doubt_leader(&span.range.start, store));
                lock(&self.state).rotation.avoid(store, self.env.now());
                None
            }
        }
    }

    /// `store` does not lead the shard of `key`. Returns whether another leader is known.
    pub(super) fn redirect(&self, key: &[u8], store: StoreId, route: Option<&ShardRoute>) -> bool {
        self.learn(route.map(std::slice::from_ref).unwrap_or_default());
        self.doubt_leader(key, store);
        lock(&self.state).cache.find(key).is_some_and(|route| route.leader.is_some())
    }

    fn doubt_leader(&self, key: &[u8], store: StoreId) {
        let cache = &mut lock(&self.state).cache;
        let led = cache.find(key).filter(|route| route.leader.is_some_and(|leader| leader.store == store));
        if let Some(shard) = led.map(|route| route.shard.id) {
            cache.forget_leader(shard);
        }
    }

    /// Asks all replicas for changes that one has forgotten. Returns the first answer that advances a part of `span`.
    /// If there is none, it returns the parts that one of them has forgotten, which are lost.
    pub(super) async fn ask_replicas(&self, span: &Span) -> Vec<Polled> {
        let route = lock(&self.state).cache.find_before(&span.range.start).cloned();
        let peers = route.map(|route| route.shard.peers).unwrap_or_default();
        let polls = peers.iter().map(|peer| self.poll(peer.store, vec![span.clone()], FOLLOWER_WAIT, true));
        let mut answers: stream::FuturesUnordered<_> = polls.collect();
        let mut lost: Option<Vec<Polled>> = None;
        while let Some(parts) = answers.next().await {
            let advances = |part: &Polled| matches!(part.news, News::Changes(_, to) if to > span.revision);
            let (found, mut others): (Vec<_>, Vec<_>) = parts.into_iter().flatten().partition(advances);
            if !found.is_empty() {
                probe!(Watches, "a watch gets changes from another replica than the one that has forgotten them");
                return found;
            }
            others.retain(|part| part.news == News::Forgotten);
            lost = lost.or((!others.is_empty()).then_some(others));
        }
        lost.unwrap_or_default()
    }

    /// The next changes of the first few `spans`, without a wait, for a watcher that is behind the feed. Each part
    /// comes with the revision that it goes on from. Forgotten changes are lost. Nothing comes while leaders change.
    pub(crate) async fn catch_up(&self, spans: impl Iterator<Item = Span>) -> Result<Vec<(u64, Polled)>, Failure> {
        let pieces = spans.flat_map(|Span { range, revision }| {
            let pieces = lock(&self.state).cache.cut(&range);
            pieces.into_iter().map(move |range| Span { range, revision })
        });
        let mut spans: Vec<_> = pieces.take(POLL_SPANS.get()).collect();
        let first = spans.first().expect("the watcher is behind").range.clone();
        let mut news = Vec::new();
        if let Some(store) = self.store_to_poll(&first.start) {
            spans.retain(|span| span.range == first || self.store_to_poll(&span.range.start) == Some(store));
            let mut forgotten = None;
            for part in self.poll(store, spans.clone(), Duration::ZERO, false).await.into_iter().flatten() {
                let from = spans[part.span as usize].revision;
                match part.news {
                    News::Changes(_, to) if to > from => news.push((from, part)),
                    News::Changes(..) => {}
                    News::Forgotten => forgotten = forgotten.or(Some(Span { range: part.range, revision: from })),
                    News::Elsewhere(route) => _ = self.redirect(&part.range.start, store, route.as_deref()),
                }
            }
            if let Some(span) = forgotten.filter(|_| news.is_empty()) {
                news.extend(self.ask_replicas(&span).await.into_iter().map(|part| (span.revision, part)));
            }
        }
        if news.is_empty() {
            self.list(&first, 0).await?;
        }
        Ok(news)
    }
}
