//! Starts a watch: determines its initial position, and subscribes it to the node's change feed.

use std::sync::Arc;

use matrixkv_base::{buggify::buggify, probe::probe, types::KeyRange, wire::RevisionSpan};
use matrixkv_client::api::watch::{Event, RangeMap, Token};

use super::{
    Subscriber, TokenFormat, WatchStart, Watches,
    admission::WatcherPermit,
    cursor::{WatchCursor, merge_adjacent},
    feed_state::matching_ranges,
    issuers::TokenIssuer,
    require_readable,
    revisions::{UNKNOWN_POSITION_REVISION, UNWATCHED_REVISION},
    watcher::Watcher,
};
use crate::{
    access::Caller,
    error::{Cause, Error},
    router::{overlaps_reserved, part_before_reserved, part_in_reserved},
};

impl Watches {
    /// Starts a watch. Every write that is sent after this method returns produces an event.
    pub async fn begin(
        self: &Arc<Self>,
        subscriber: Subscriber,
        start: WatchStart,
        token_format: TokenFormat,
    ) -> Result<Watcher, Error> {
        self.router.require_registered()?;
        let caller = &subscriber.caller;
        let is_resumed = matches!(start, WatchStart::Resume(..));
        let whole = start.range();
        // Check whether the watch overlaps the key range reserved for the etcd layer. If so, that range is excluded
        // from the watch, so that the node need not fetch its changes from the stores.
        let is_reserved =
            overlaps_reserved(&caller.readable_ranges(whole.clone())?) && self.router.is_etcd_range_reserved().await?;
        if is_reserved && part_before_reserved(&whole).is_none() {
            self.router.require_etcd_range_unreserved().await?;
        }
        let (mut token, issuer) = self.initial_token(caller, start).await?;
        for keys in self.newly_readable_ranges(caller, &token) {
            token.delivered_revisions_by_range.set(&keys.start, &keys.end, Some(UNKNOWN_POSITION_REVISION));
        }
        if is_reserved && let Some(hidden) = part_in_reserved(&whole) {
            token.delivered_revisions_by_range.set(&hidden.start, &hidden.end, Some(UNWATCHED_REVISION));
        }
        let ranges = merge_adjacent(matching_ranges(&token.delivered_revisions_by_range, &whole, |position| {
            position != Some(UNWATCHED_REVISION)
        }));
        require_readable(caller, &ranges)?;
        let mut permit = WatcherPermit::acquire(self, &subscriber)?;
        let (subscription, current, feed_positions) = self.change_feed.subscribe(ranges).await?;
        permit.reserve_resume_token_memory(
            &whole,
            token.delivered_revisions_by_range.boundary_count().max(feed_positions.len()),
        )?;
        buggify!(Watches, "watch-start-late");
        // A resume token records the node incarnation that issued it. If no node knows that incarnation, the cluster
        // was restored from earlier copies, and the token's revisions are invalid. Discard them before
        // `update_token_issuer` below makes this node the issuer. Otherwise the watch would send tokens with invalid
        // revisions that pass this check.
        if let Some(issuer) = issuer
            && !self.cluster_knows_token_issuer(issuer).await
        {
            for keys in matching_ranges(&token.delivered_revisions_by_range, &whole, |position| {
                position.is_some_and(|position| position != UNWATCHED_REVISION)
            }) {
                token.delivered_revisions_by_range.set(&keys.start, &keys.end, Some(UNKNOWN_POSITION_REVISION));
            }
        }
        let mut cursor = WatchCursor::new(token, feed_positions.clone());
        self.update_token_issuer(&mut cursor, token_format);
        if !is_resumed {
            current.iter().chain(&feed_positions).for_each(|span| cursor.advance(&span.range, span.revision));
        }
        cursor.send_with_full_resume_token(&Event::Position, true);
        if is_resumed {
            if cursor.token.has_initial_list {
                // Send a `read-again` event for the ranges whose position in the resume token is lost. A watch that
                // began by listing its keys lists such ranges again, instead of resuming from each shard's revision.
                // The revision 0 is therefore unused, and a single event can cover many shards.
                cursor.send_resync_event(&whole, 0, |position| position == UNKNOWN_POSITION_REVISION);
            }
            // Tell the watcher to read a range again if its position there is ahead of the shard's current revision.
            // That happens if a recovery from quorum loss has rolled back writes that the watcher has already seen.
            for RevisionSpan { range, revision } in &current {
                cursor.send_resync_event(range, *revision, |position| {
                    position > *revision && position != UNWATCHED_REVISION
                });
            }
            cursor.notify_if_listing_finished();
        }
        probe!(Watches, cursor.needs_catch_up(), "a watcher resumes behind the feed of its node");
        Ok(Watcher::new(self.clone(), subscriber, subscription, cursor, permit, token_format))
    }

    /// Records in the watcher's resume token that this node's current incarnation issued it. Also enables the
    /// compression of long tokens if `token_format` requires it. Returns whether the token changed.
    pub(super) fn update_token_issuer(&self, cursor: &mut WatchCursor, token_format: TokenFormat) -> bool {
        let cluster = self.cluster_id_with_issuer_hash();
        if token_format == TokenFormat::LengthLimited && cursor.is_shard_boundary.is_none() {
            let router = self.router.clone();
            cursor.is_shard_boundary =
                Some(Box::new(move |key| router.routes().enclosing_shard_or_gap(key).start == key));
        }
        std::mem::replace(&mut cursor.token.cluster, cluster) != cluster
    }

    /// Returns the resume token that describes the starting position of a watch. If the client is resuming a watch,
    /// also returns the incarnation (one run of a node) that issued the client's token.
    async fn initial_token(&self, caller: &Caller, start: WatchStart) -> Result<(Token, Option<TokenIssuer>), Error> {
        let cluster = self.router.cluster_id();
        if cluster.is_none() {
            return Err(Error::new(Cause::Starting, "this node has not joined its cluster yet"));
        }
        let (range, has_initial_list) = match start {
            WatchStart::ChangesFromNow(range) => (range, false),
            WatchStart::ListThenChanges(range) => (range, true),
            WatchStart::Resume(mut token, compressed) => {
                let issuer = TokenIssuer::from_token_cluster_field(token.cluster, cluster)?;
                if let Some(compressed) = compressed {
                    let mut current = Vec::new();
                    for range in
                        self.readable_ranges(caller, KeyRange { start: token.start.clone(), end: token.end.clone() })?
                    {
                        current.extend(self.store_client.current_positions(&range).await?);
                    }
                    token.delivered_revisions_by_range = compressed.reconstruct_range_revisions(&token, &current);
                }
                return Ok((token, issuer));
            }
        };
        let mut spans = RangeMap::default();
        spans.set(&range.start, &range.end, Some(UNWATCHED_REVISION));
        for readable in self.readable_ranges(caller, range.clone())? {
            spans.set(&readable.start, &readable.end, (!has_initial_list).then_some(0));
        }
        Ok((
            Token {
                cluster: cluster.0,
                start: range.start,
                end: range.end,
                has_initial_list,
                is_listing: has_initial_list,
                delivered_revisions_by_range: spans,
            },
            None,
        ))
    }

    /// Returns the parts of `range` that `caller` may watch, in ascending order.
    fn readable_ranges(&self, caller: &Caller, range: KeyRange) -> Result<Vec<KeyRange>, Error> {
        Ok(self.router.exclude_reserved_range(caller.readable_ranges(range)?))
    }

    /// Returns the ranges of a watch that `caller` may read now, but could not read when the watch began.
    pub(super) fn newly_readable_ranges(&self, caller: &Caller, token: &Token) -> Vec<KeyRange> {
        let whole = KeyRange { start: token.start.clone(), end: token.end.clone() };
        let unwatched = matching_ranges(&token.delivered_revisions_by_range, &whole, |position| {
            position == Some(UNWATCHED_REVISION)
        });
        self.router.exclude_reserved_range(
            unwatched.into_iter().flat_map(|range| caller.readable_ranges(range).unwrap_or_default()).collect(),
        )
    }
}
