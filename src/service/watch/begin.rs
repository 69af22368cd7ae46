//! Starts a watch: determines its initial position, and subscribes it to the feed.

use std::sync::Arc;

use super::{
    Ids, Start, Subscriber, Watches,
    admission::Place,
    cursor::{Cursor, joined},
    demand_readable,
    hub::parts,
    issuers::Issuer,
    revisions::{LOST, UNWATCHED},
    watcher::Watcher,
};
use crate::{
    access::Caller,
    api::watch::{Event, RangeMap, Token},
    buggify::buggify,
    env::Env,
    error::{Cause, Error},
    probe::probe,
    router::{part_before, part_inside, reaches_reserved},
    types::KeyRange,
    wire::Span,
};

impl<E: Env> Watches<E> {
    /// Starts a watch. Every write that is sent after this method returns produces an event.
    pub async fn begin(self: &Arc<Self>, subscriber: Subscriber, start: Start, ids: Ids) -> Result<Watcher<E>, Error> {
        self.router.demand_registered()?;
        let caller = &subscriber.caller;
        let is_resumed = matches!(start, Start::Resume(..));
        let whole = start.range();
        // If the etcd layer's range is reserved, leave it out, so that the feed need not fetch its changes.
        let is_reserved = reaches_reserved(&caller.readable(whole.clone())?) && self.router.is_reserved().await?;
        if is_reserved && part_before(&whole).is_none() {
            self.router.demand_unreserved().await?;
        }
        let (mut token, issuer) = self.first_token(caller, start).await?;
        for keys in self.gained(caller, &token) {
            token.spans.set(&keys.start, &keys.end, Some(LOST));
        }
        if is_reserved && let Some(hidden) = part_inside(&whole) {
            token.spans.set(&hidden.start, &hidden.end, Some(UNWATCHED));
        }
        let ranges = joined(parts(&token.spans, &whole, |own| own != Some(UNWATCHED)));
        demand_readable(caller, &ranges)?;
        let mut place = Place::take(self, &subscriber)?;
        let (subscription, now, fed) = self.feeds.subscribe(ranges).await?;
        place.count_spans(&whole, token.spans.boundaries().max(fed.len()))?;
        buggify!(E, Watches, "watch-start-late");
        // Verify the old issuer before this node signs the token as its own. The client may disconnect after the first
        // event and resume from its `id`, which would then be trusted.
        if let Some(issuer) = issuer
            && !self.find_issuer(issuer).await
        {
            for keys in parts(&token.spans, &whole, |own| own.is_some_and(|own| own != UNWATCHED)) {
                token.spans.set(&keys.start, &keys.end, Some(LOST));
            }
        }
        let mut cursor = Cursor::new(token, fed.clone());
        self.sign(&mut cursor, ids);
        if !is_resumed {
            now.iter().chain(&fed).for_each(|span| cursor.advance(&span.range, span.revision));
        }
        cursor.send_with_token(&Event::Position, true);
        if is_resumed {
            if cursor.token.lists {
                // Keys that are listed again need no revision to resume from, so one event can cover many shards.
                cursor.read_again(&whole, 0, |own| own == LOST);
            }
            // A recovery from quorum loss may have rolled back writes that the watcher has already seen.
            for Span { range, revision } in &now {
                cursor.read_again(range, *revision, |own| own > *revision && own != UNWATCHED);
            }
            cursor.end_list();
        }
        probe!(Watches, cursor.is_behind(), "a watcher resumes behind the feed of its node");
        Ok(Watcher::new(self.clone(), subscriber, subscription, cursor, place, ids))
    }

    /// Makes this node the issuer of the cursor's tokens, and enables abridging if `ids` requires it. Returns whether
    /// the token changed.
    pub(super) fn sign(&self, cursor: &mut Cursor, ids: Ids) -> bool {
        let cluster = self.cluster_with_issuer();
        if ids == Ids::Bounded && cursor.is_boundary.is_none() {
            let router = self.router.clone();
            cursor.is_boundary = Some(Box::new(move |key| router.routes().around(key).start == key));
        }
        std::mem::replace(&mut cursor.token.cluster, cluster) != cluster
    }

    /// Returns the token at which a watch starts and, for a resumed watch, the issuer of the client's token.
    async fn first_token(&self, caller: &Caller, start: Start) -> Result<(Token, Option<Issuer>), Error> {
        let cluster = self.router.cluster();
        if cluster.is_none() {
            return Err(Error::new(Cause::Starting, "this node has not joined its cluster yet"));
        }
        let (range, lists) = match start {
            Start::Now(range) => (range, false),
            Start::List(range) => (range, true),
            Start::Resume(mut token, abridged) => {
                let issuer = Issuer::in_token(token.cluster, cluster).map_err(Error::invalid)?;
                if let Some(abridged) = abridged {
                    let mut now = Vec::new();
                    for range in
                        self.readable(caller, KeyRange { start: token.start.clone(), end: token.end.clone() })?
                    {
                        now.extend(self.stores.present(&range).await?);
                    }
                    token.spans = abridged.expand(&token, &now);
                }
                return Ok((token, issuer));
            }
        };
        let mut spans = RangeMap::default();
        spans.set(&range.start, &range.end, Some(UNWATCHED));
        for readable in self.readable(caller, range.clone())? {
            spans.set(&readable.start, &readable.end, (!lists).then_some(0));
        }
        Ok((Token { cluster: cluster.0, start: range.start, end: range.end, lists, is_listing: lists, spans }, None))
    }

    /// Returns the parts of `range` that `caller` may watch, in ascending order.
    fn readable(&self, caller: &Caller, range: KeyRange) -> Result<Vec<KeyRange>, Error> {
        Ok(self.router.without_reserved(caller.readable(range)?))
    }

    /// Returns the ranges of a watch that `caller` may read now, but could not read when the watch began.
    pub(super) fn gained(&self, caller: &Caller, token: &Token) -> Vec<KeyRange> {
        let whole = KeyRange { start: token.start.clone(), end: token.end.clone() };
        let unwatched = parts(&token.spans, &whole, |own| own == Some(UNWATCHED));
        self.router.without_reserved(
            unwatched.into_iter().flat_map(|range| caller.readable(range).unwrap_or_default()).collect(),
        )
    }
}
