//! Watches: admits a watcher, fixes its position, and turns the node's feed into its events.
//!
//! Invariants:
//! - no event leaves after this node has heard that the user may no longer read the keys;
//! - a watcher takes the next changes only when its connection has taken the last ones.

mod cursor;
mod places;
#[cfg(test)]
mod tests;
mod watcher;

pub(super) use places::Watches;
pub(crate) use watcher::Watcher;

use self::cursor::{Cursor, UNWATCHED, joined};
use super::{Caller, Front};
use crate::{
    api::watch::{Event, RangeMap, Token},
    client::Failure,
    env::Env,
    probe::probe,
    router::watch::parts,
    types::{ClusterVersion, KeyRange},
    wire::Span,
};

/// The beginning of a watch.
pub(crate) enum Start {
    /// The changes of these keys from now on.
    Now(KeyRange),
    /// The keys that are there, and their changes.
    List(KeyRange),
    /// The rest of an earlier watch.
    Resume(Token),
}

impl<E: Env> Front<E> {
    /// Begins a watch. Every write that is sent after this has returned becomes an event.
    pub(crate) async fn watch(&self, start: Start) -> Result<Watcher<E>, Failure> {
        self.router.demand_version(ClusterVersion::RANGES)?;
        let is_resumed = matches!(start, Start::Resume(_));
        let mut token = self.first_token(start)?;
        // No shard has such a revision, so the watcher has to read these keys again.
        gained(&self.caller, &token)
            .iter()
            .for_each(|keys| token.spans.set(&keys.start, &keys.end, Some(UNWATCHED - 1)));
        let whole = KeyRange { start: token.start.clone(), end: token.end.clone() };
        let ranges = joined(parts(&token.spans, &whole, |own| own != Some(UNWATCHED)));
        demand_readable(&self.caller, &ranges)?;
        let mut place = self.watches.admit(&self.client, &self.metrics)?;
        let (subscription, now, fed) = self.watches.feeds.subscribe(ranges).await?;
        place.count_spans(&whole, token.spans.borders().max(fed.len()))?;
        let mut cursor = Cursor::new(token, fed.clone());
        if !is_resumed {
            now.iter().chain(&fed).for_each(|span| cursor.advance(&span.range, span.revision));
        }
        cursor.send_with_token(&Event::Position, true);
        if is_resumed {
            // A recovery from a lost majority may have taken back writes that the watcher has seen.
            for Span { range, revision } in &now {
                cursor.read_again(range, *revision, |own| own > *revision && own != UNWATCHED);
            }
            cursor.end_list();
        }
        probe!(cursor.is_behind(), "a watcher resumes behind the feed of its node");
        Ok(Watcher::new(self.clone(), subscription, cursor, place))
    }

    fn first_token(&self, start: Start) -> Result<Token, Failure> {
        let cluster = self.router.cluster();
        if cluster.is_none() {
            return Err(Failure::NotNow("this node has not joined its cluster yet".into()));
        }
        let (range, lists) = match start {
            Start::Now(range) => (range, false),
            Start::List(range) => (range, true),
            Start::Resume(token) if token.cluster == cluster.0 => return Ok(token),
            Start::Resume(token) => {
                let why = format!("the token is of cluster {}, and this is cluster {}", token.cluster, cluster.0);
                return Err(Failure::Invalid(why));
            }
        };
        let mut spans = RangeMap::default();
        spans.set(&range.start, &range.end, Some(UNWATCHED));
        for readable in self.caller.readable(range.clone())? {
            spans.set(&readable.start, &readable.end, (!lists).then_some(0));
        }
        Ok(Token { cluster: cluster.0, start: range.start, end: range.end, lists, is_listing: lists, spans })
    }
}

/// The keys of a watch that `caller` may read, and its user could not when it began.
fn gained(caller: &Caller, token: &Token) -> Vec<KeyRange> {
    let whole = KeyRange { start: token.start.clone(), end: token.end.clone() };
    let unwatched = parts(&token.spans, &whole, |own| own == Some(UNWATCHED));
    unwatched.into_iter().flat_map(|range| caller.readable(range).unwrap_or_default()).collect()
}

fn demand_readable(caller: &Caller, ranges: &[KeyRange]) -> Result<(), Failure> {
    let denied = |why| Failure::Denied(format!("{why}, by the user {:?}", caller.name()));
    for range in ranges {
        if !range.without(caller.readable(range.clone())?).is_empty() {
            return Err(denied("not all keys of this watch may be read"));
        }
    }
    if ranges.is_empty() { Err(denied("none of these keys may be read")) } else { Ok(()) }
}
