//! Tracks one watcher's position, and encodes the events that advance it.
//!
//! Invariant: each event carries a position that covers this event and all earlier ones, but no later one (asserted,
//! test `the_token_of_any_event_resumes_without_a_gap_or_a_duplicate`).

use std::{mem, sync::Arc};

use bytes::Bytes;

use super::{
    abridged::{ID_BYTES_MAX, IsBoundary, fit},
    hub::parts,
    long_values::LongValue,
    queue::{Entry, Gap, Item},
    revisions::{LOST, UNWATCHED},
};
use crate::{
    api::watch::{Event, Token},
    etcd_layer::rows::RESERVED,
    invariant::invariant,
    planted,
    probe::probe,
    threshold::{Threshold, threshold},
    types::KeyRange,
    wire::Span,
};

/// Events up to this size are copied into a watcher's output. Larger ones are shared with other watchers by reference.
const COPIED_BYTES_MAX: Threshold<usize> = threshold!("copied-event-bytes", 2 << 10);
/// Maximum number of changed ranges in a `step` (a token delta). Beyond that, the next event carries the full token.
const STEP_RANGES_MAX: Threshold<usize> = threshold!("token-step-ranges", 256);

/// One watcher's resume token, and the encoded events that have not been written yet.
pub(super) struct Cursor {
    pub token: Token,
    /// Positions that the watcher must catch up to before it takes the next entry from its queue. The next target is
    /// last.
    targets: Vec<Span>,
    /// Ranges in which the token has changed since the last event. `None` if the next event must carry the full token.
    changed: Option<Vec<KeyRange>>,
    /// Recognizes shard boundaries, in order to abridge the token. Set if the client may see only the `id` field, and
    /// may send it back in a URL or a header.
    pub is_boundary: Option<Box<IsBoundary>>,
    /// Whether the token at the previous event was short enough to be sent in full with every event.
    was_short: bool,
    pub output: Output,
}

/// Encoded events that are ready to be written to the connection.
#[derive(Default)]
pub(super) struct Output {
    pieces: Vec<Bytes>,
    tail: Vec<u8>,
    pub bytes: usize,
    /// Number of key events (changes and listed rows) in this output, for the metrics.
    pub events: u64,
    pub read_agains: u64,
}

impl Output {
    pub fn into_pieces(mut self) -> Vec<Bytes> {
        self.pieces.push(self.tail.into());
        self.pieces
    }

    fn put(&mut self, text: &[u8]) {
        self.bytes += text.len();
        self.tail.extend_from_slice(text);
    }

    fn put_line(&mut self, name: &str, text: &str) {
        for part in [name, ": ", text, "\n"] {
            self.put(part.as_bytes());
        }
    }

    fn put_item(&mut self, item: &Arc<Item>) {
        self.events += 1;
        if let Some(long) = &item.long {
            self.put_shared(Bytes::from_owner(LongText(long.clone())));
        }
        if item.lines.len() <= COPIED_BYTES_MAX.get() {
            self.tail.reserve(item.lines.len() + 128);
            return self.put(&item.lines);
        }
        self.put_shared(Bytes::from_owner(Lines(item.clone())));
    }

    fn put_shared(&mut self, text: Bytes) {
        self.bytes += text.len();
        self.pieces.extend([mem::take(&mut self.tail).into(), text]);
    }
}

/// Owns an event on behalf of a `Bytes`, so that its memory stays accounted for until its text is written.
struct Lines(Arc<Item>);

impl AsRef<[u8]> for Lines {
    fn as_ref(&self) -> &[u8] {
        &self.0.lines
    }
}

/// Owns a large value on behalf of a `Bytes`, and keeps it alive until its text is written.
struct LongText(Arc<LongValue>);

impl AsRef<[u8]> for LongText {
    fn as_ref(&self) -> &[u8] {
        self.0.text()
    }
}

impl Cursor {
    /// Creates a cursor at `token`, for a watcher whose queue receives all changes after `targets`.
    pub fn new(token: Token, mut targets: Vec<Span>) -> Cursor {
        targets.reverse();
        Cursor { token, targets, changed: None, is_boundary: None, was_short: false, output: Output::default() }
    }

    /// Returns whether the watcher must still fetch changes from the stores that are older than its queue. Drops the
    /// targets that it has reached.
    pub fn is_behind(&mut self) -> bool {
        let spans = &self.token.spans;
        let is_reached = |Span { range, revision }: &mut Span| {
            spans.within(&range.start, &range.end).all(|(.., own)| own.is_none_or(|own| own >= *revision))
        };
        while self.targets.pop_if(is_reached).is_some() {}
        if self.targets.is_empty() {
            self.targets = Vec::new();
        }
        !self.targets.is_empty()
    }

    /// Returns the watcher's positions in all ranges where it is behind its catch-up targets.
    pub fn missing(&self) -> impl Iterator<Item = Span> {
        self.targets.iter().rev().flat_map(|target| {
            self.token.spans.within(&target.range.start, &target.range.end).filter_map(|(start, end, own)| {
                let revision = own.filter(|own| *own < target.revision)?;
                Some(Span { range: KeyRange { start: start.to_vec(), end: end.to_vec() }, revision })
            })
        })
    }

    /// Returns the gaps between revision `from` and the catch-up targets in `range`, for use when those changes are
    /// lost.
    pub fn gaps(&self, range: &KeyRange, from: u64) -> impl Iterator<Item = Gap> {
        let targets = self.targets.iter().rev().filter(move |target| target.revision > from);
        targets.filter_map(move |Span { range: keys, revision }| {
            Some(Gap { range: keys.shared_with(range)?, from, to: *revision })
        })
    }

    /// Returns the first range that still has to be listed.
    pub fn unlisted(&self) -> Option<KeyRange> {
        let Token { start, end, is_listing: true, spans, .. } = &self.token else { return None };
        let (start, end, _) = spans.within(start, end).find(|(.., own)| own.is_none())?;
        Some(KeyRange { start: start.to_vec(), end: end.to_vec() })
    }

    /// Advances the token past `entry`, and appends the resulting events to the output.
    pub fn take(&mut self, entry: &Entry) {
        match entry {
            Entry::Change(item) => self.take_change(item),
            Entry::Row(row) => {
                self.set(KeyRange { start: row.part.start.clone(), end: row.keys.end.clone() }, Some(row.revision));
                self.output.put_item(row);
                self.end_event();
            }
            Entry::Page(page) => {
                self.set(page.range.clone(), Some(page.revision));
                self.end_list();
            }
            Entry::Reached(spans) => spans.iter().for_each(|span| self.advance(&span.range, span.revision)),
            Entry::Gap(gap) => self.take_gap(gap),
        }
    }

    /// Sends the `listed` event if a list is in progress and no keys remain to be listed.
    pub fn end_list(&mut self) {
        if self.token.is_listing && self.unlisted().is_none() {
            self.token.is_listing = false;
            self.changed = None;
            self.send(&Event::Listed);
        }
    }

    /// Stops sending events for the keys in `range`.
    pub fn unwatch(&mut self, range: &KeyRange) {
        for part in self.own_parts(range, |_| true) {
            self.set(part, Some(UNWATCHED));
        }
        self.end_list();
    }

    fn take_change(&mut self, item: &Arc<Item>) {
        let is_new = |own: Option<u64>| {
            planted!(TakeAnyAnswer, return own.is_some_and(|own| own < UNWATCHED));
            own.is_some_and(|own| own < item.revision)
        };
        if !item.is_range {
            if is_new(self.token.spans.get(&item.keys.start)) {
                self.advance_behind(item, (!item.is_last).then_some(&item.keys.end));
                invariant!(
                    self.token.spans.get(&item.keys.start) == Some(item.revision),
                    "an event carries another position than its own"
                );
                self.output.put_item(item);
                self.end_event();
            }
            return;
        }
        let deleted = joined(self.own_parts(&item.keys, is_new));
        for (place, KeyRange { start, end }) in deleted.iter().enumerate() {
            self.advance_behind(item, (!item.is_last || place + 1 < deleted.len()).then_some(end));
            self.output.events += 1;
            self.send(&Event::DeleteRange { start: start.clone().into(), end: self.shown_end(end) });
        }
    }

    /// Returns the end key to report in an event. A range that ends where the etcd layer's reserved keys begin is
    /// reported as reaching the end of the watch, because a client that compares keys as text could not use that
    /// boundary.
    fn shown_end(&self, end: &[u8]) -> Bytes {
        Bytes::copy_from_slice(if end == RESERVED { &self.token.end } else { end })
    }

    /// Advances the token past `item`. `end` is set if more events of the same revision follow, and then only the keys
    /// before it advance.
    fn advance_behind(&mut self, item: &Item, end: Option<&Vec<u8>>) {
        match end {
            None => self.advance(&item.part, item.revision),
            Some(end) => self.advance(&KeyRange { start: item.part.start.clone(), end: end.clone() }, item.revision),
        }
    }

    fn take_gap(&mut self, Gap { range, from, to }: &Gap) {
        if to < from {
            return self.read_again(range, *to, |own| own != UNWATCHED);
        }
        self.advance(range, *from);
        self.read_again(range, *to, |own| own == *from && own < *to);
        // Keys whose position lies inside the gap may still catch up: a replica may have the changes after that
        // position.
        self.targets.push(Span { range: range.clone(), revision: *to });
    }

    /// Sends `read-again` for the keys in `range` whose position satisfies `is_lost`. Those keys then skip to
    /// `revision`, or are listed again if the watch began with a list.
    pub fn read_again(&mut self, range: &KeyRange, revision: u64, is_lost: impl Fn(u64) -> bool) {
        for lost in joined(self.own_parts(range, |own| own.is_some_and(&is_lost))) {
            planted!(SkipForgotten, {
                self.set(lost, Some(revision));
                continue;
            });
            probe!(Watches, "a watcher is told to read again");
            self.token.is_listing = self.token.lists;
            self.set(lost.clone(), (!self.token.lists).then_some(revision));
            self.output.read_agains += 1;
            self.send(&Event::ReadAgain { start: lost.start.into(), end: self.shown_end(&lost.end) });
        }
    }

    /// Records that all changes to `range` up to `revision` have been delivered.
    pub fn advance(&mut self, range: &KeyRange, revision: u64) {
        let is_behind = |own| {
            planted!(SpanGoesBack, return own != UNWATCHED);
            own < revision
        };
        for behind in self.own_parts(range, |own| own.is_some_and(is_behind)) {
            invariant!(self.token.spans.get(&behind.start) <= Some(revision), "the position of a watcher goes back");
            self.set(behind, Some(revision));
        }
    }

    /// Returns the parts of `range` that lie within the watch and whose position satisfies `fits`.
    fn own_parts(&self, range: &KeyRange, fits: impl Fn(Option<u64>) -> bool) -> Vec<KeyRange> {
        let own = KeyRange { start: self.token.start.clone(), end: self.token.end.clone() };
        own.shared_with(range).map(|shared| parts(&self.token.spans, &shared, fits)).unwrap_or_default()
    }

    fn set(&mut self, range: KeyRange, revision: Option<u64>) {
        self.token.spans.set(&range.start, &range.end, revision);
        self.changed.take_if(|changed| changed.len() == STEP_RANGES_MAX.get());
        if let Some(changed) = &mut self.changed {
            changed.push(range);
        }
    }

    /// Sends `event` with the full token, for clients that read only the `id` field. A long token that has not changed
    /// is omitted, unless `has_moved` forces it, as it must for the last event of a stream.
    pub fn send_with_token(&mut self, event: &Event, has_moved: bool) {
        self.changed.take_if(|changed| has_moved || !changed.is_empty());
        self.send(event);
    }

    fn send(&mut self, event: &Event) {
        self.output.put(&event.lines());
        self.end_event();
    }

    /// Terminates the current event with its position: the full token in `id`, or a delta in `step`.
    fn end_event(&mut self) {
        let is_short = self.token.is_short();
        let was_short = mem::replace(&mut self.was_short, is_short);
        // When the token becomes long during a list, send one more `id` before switching to steps. That `id` marks the
        // unlisted keys as lost, see `put_id`.
        let needs_id = is_short || was_short && self.token.is_listing && self.is_boundary.is_some();
        match self.changed.replace(Vec::new()).filter(|_| !needs_id) {
            None => self.put_id(is_short),
            Some(changed) if changed.is_empty() => {}
            Some(changed) => {
                let step = self.token.step(changed.iter().map(|range| (&*range.start, &*range.end)));
                self.output.put_line("step", &step);
            }
        }
        self.output.put(b"\n");
    }

    fn put_id(&mut self, is_short: bool) {
        let whole = self.token.encode();
        let is_long_list = self.token.is_listing && !is_short;
        let Some(is_boundary) = self.is_boundary.as_deref().filter(|_| is_long_list || whole.len() > ID_BYTES_MAX)
        else {
            return self.output.put_line("id", &whole);
        };
        let mut token = self.token.clone();
        if is_long_list {
            // The following rows carry no `id`. Mark their keys as lost, so that a client that resumes from here
            // discards them: the repeated list would not mention rows that were deleted in the meantime.
            for unlisted in self.own_parts(&KeyRange::all(), |own| own.is_none()) {
                token.spans.set(&unlisted.start, &unlisted.end, Some(LOST));
            }
        }
        self.output.put_line("id", &fit(&token, is_boundary));
        self.output.put_line("token", &whole);
    }
}

/// Merges adjacent ranges. The input must be sorted.
pub(super) fn joined(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.dedup_by(|next, before| {
        let touches = before.end == next.start;
        if touches {
            before.end = mem::take(&mut next.end);
        }
        touches
    });
    ranges
}
