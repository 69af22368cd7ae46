//! Tracks one watcher's position, and encodes the events that advance it.
//!
//! Invariant: each event carries a position that covers this event and all earlier ones, but no later one (asserted,
//! test `the_token_of_any_event_resumes_without_a_gap_or_a_duplicate`).

use std::{mem, sync::Arc};

use bytes::Bytes;
use matrixkv_base::{
    invariant::invariant,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{KeyRange, reserved::RESERVED_RANGE_START},
    wire::RevisionSpan,
};
use matrixkv_client::api::watch::{Event, Token};

use super::{
    abridged::{EVENT_ID_BYTES_MAX, ShardBoundaryFn, encode_length_limited_token},
    feed_state::matching_ranges,
    large_values::LargeValue,
    queue::{EncodedEvent, MissedRevisions, QueueEntry},
    revisions::{UNKNOWN_POSITION_REVISION, UNWATCHED_REVISION},
};

/// Events up to this size are copied into a watcher's output. Larger ones are shared with other watchers by reference.
const INLINE_EVENT_BYTES_MAX: Threshold<usize> = threshold!("copied-event-bytes", 2 << 10);
/// Maximum number of changed key ranges that an event reports as a delta of the resume token (its `step` field). Beyond
/// that, the event carries the full token.
const TOKEN_DELTA_RANGES_MAX: Threshold<usize> = threshold!("token-step-ranges", 256);

/// One watcher's resume token, and the encoded events that have not been written yet.
pub(super) struct WatchCursor {
    pub token: Token,
    /// The revision for each key range at which the watcher's queue of live changes begins. The watcher must fetch all
    /// earlier changes from the stores before it reads that queue. The next range to catch up is last.
    catch_up_targets: Vec<RevisionSpan>,
    /// The key ranges whose revision in the resume token has changed since the last event. `None` if the next event
    /// must carry the full token.
    ranges_advanced_since_event: Option<Vec<KeyRange>>,
    /// Tells whether a key is a shard boundary. A compressed resume token stores only the hash of such a key. Set only
    /// if long tokens must be compressed (`TokenFormat::LengthLimited`): the client may see no token other than an
    /// event's `id` field, and may have to send it back in a URL or a header, where space is limited.
    pub is_shard_boundary: Option<Box<ShardBoundaryFn>>,
    /// Whether the resume token was short enough to be sent in full, rather than as a delta, with the previous event.
    /// Used to detect the event at which the token becomes long.
    was_last_token_sent_whole: bool,
    pub encoded_events: EventBuffer,
}

/// Encoded events that are ready to be written to the connection.
#[derive(Default)]
pub(super) struct EventBuffer {
    chunks: Vec<Bytes>,
    unfinished_chunk: Vec<u8>,
    pub total_bytes: usize,
    /// Number of key events (changes and listed rows) in this output, for the metrics.
    pub key_event_count: u64,
    pub resync_event_count: u64,
}

impl EventBuffer {
    pub fn into_chunks(mut self) -> Vec<Bytes> {
        self.chunks.push(self.unfinished_chunk.into());
        self.chunks
    }

    fn append_bytes(&mut self, text: &[u8]) {
        self.total_bytes += text.len();
        self.unfinished_chunk.extend_from_slice(text);
    }

    fn put_line(&mut self, name: &str, text: &str) {
        for part in [name, ": ", text, "\n"] {
            self.append_bytes(part.as_bytes());
        }
    }

    fn put_event(&mut self, event: &Arc<EncodedEvent>) {
        self.key_event_count += 1;
        if let Some(large_value) = &event.large_value {
            self.put_without_copy(Bytes::from_owner(LargeValueBytes(large_value.clone())));
        }
        if event.lines.len() <= INLINE_EVENT_BYTES_MAX.get() {
            self.unfinished_chunk.reserve(event.lines.len() + 128);
            return self.append_bytes(&event.lines);
        }
        self.put_without_copy(Bytes::from_owner(EventBytesOwner(event.clone())));
    }

    fn put_without_copy(&mut self, text: Bytes) {
        self.total_bytes += text.len();
        self.chunks.extend([mem::take(&mut self.unfinished_chunk).into(), text]);
    }
}

/// Wraps an event so that a `Bytes` can own it. The event's memory then stays charged until its encoded text has been
/// written to the client.
struct EventBytesOwner(Arc<EncodedEvent>);

impl AsRef<[u8]> for EventBytesOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0.lines
    }
}

/// Wraps the encoded watch event of a large value as the owner of a `Bytes`. This keeps the event in memory, without
/// copying it, until it has been sent to the client.
struct LargeValueBytes(Arc<LargeValue>);

impl AsRef<[u8]> for LargeValueBytes {
    fn as_ref(&self) -> &[u8] {
        self.0.encoded_event_bytes()
    }
}

impl WatchCursor {
    /// Creates a cursor at the resume `token`. `catch_up_targets` holds, for each key range, the revision after which
    /// the watcher's queue receives all changes.
    pub fn new(token: Token, mut catch_up_targets: Vec<RevisionSpan>) -> WatchCursor {
        catch_up_targets.reverse();
        WatchCursor {
            token,
            catch_up_targets,
            ranges_advanced_since_event: None,
            is_shard_boundary: None,
            was_last_token_sent_whole: false,
            encoded_events: EventBuffer::default(),
        }
    }

    /// Returns whether the watcher still has to catch up: its queue starts at a later revision than it has reached, so
    /// it must fetch the changes in between from the stores. Also stops tracking the key ranges in which it has caught
    /// up.
    pub fn needs_catch_up(&mut self) -> bool {
        let spans = &self.token.delivered_revisions_by_range;
        let is_reached = |RevisionSpan { range, revision }: &mut RevisionSpan| {
            spans
                .within(&range.start, &range.end)
                .all(|(.., position)| position.is_none_or(|position| position >= *revision))
        };
        while self.catch_up_targets.pop_if(is_reached).is_some() {}
        if self.catch_up_targets.is_empty() {
            self.catch_up_targets = Vec::new();
        }
        !self.catch_up_targets.is_empty()
    }

    /// Returns the key ranges in which the watcher must catch up, each with the revision that it has reached there. In
    /// these ranges its queue of live changes begins at a later revision, so it must fetch the changes in between from
    /// the stores.
    pub fn catch_up_spans(&self) -> impl Iterator<Item = RevisionSpan> {
        self.catch_up_targets.iter().rev().flat_map(|target| {
            self.token.delivered_revisions_by_range.within(&target.range.start, &target.range.end).filter_map(
                |(start, end, position)| {
                    let revision = position.filter(|position| *position < target.revision)?;
                    Some(RevisionSpan { range: KeyRange { start: start.to_vec(), end: end.to_vec() }, revision })
                },
            )
        })
    }

    /// Returns the revisions that the watcher misses in `range` when no replica has the changes after revision `from`
    /// any more. There is one interval for each part of `range` that has to catch up, from `from` to the revision at
    /// which the watcher's queue of live changes begins for that part.
    pub fn missed_revision_intervals(&self, range: &KeyRange, from: u64) -> impl Iterator<Item = MissedRevisions> {
        let targets = self.catch_up_targets.iter().rev().filter(move |target| target.revision > from);
        targets.filter_map(move |RevisionSpan { range: keys, revision }| {
            Some(MissedRevisions {
                range: keys.intersection(range)?,
                last_delivered_revision: from,
                to_revision: *revision,
            })
        })
    }

    /// Returns the first key range whose existing keys the watch still has to list.
    pub fn next_unlisted_range(&self) -> Option<KeyRange> {
        let Token { start, end, is_listing: true, delivered_revisions_by_range: spans, .. } = &self.token else {
            return None;
        };
        let (start, end, _) = spans.within(start, end).find(|(.., position)| position.is_none())?;
        Some(KeyRange { start: start.to_vec(), end: end.to_vec() })
    }

    /// Processes `entry`, the next item in the watcher's queue: advances the watch's resume token past it, and appends
    /// the resulting events to the output for the client.
    pub fn apply_entry(&mut self, entry: &QueueEntry) {
        match entry {
            QueueEntry::Change(event) => self.apply_change(event),
            QueueEntry::ListedKey(row) => {
                self.set_position(
                    KeyRange { start: row.polled_key_range.start.clone(), end: row.affected_range.end.clone() },
                    Some(row.revision),
                );
                self.encoded_events.put_event(row);
                self.end_event_with_resume_token();
            }
            QueueEntry::ListPageEnd(page) => {
                self.set_position(page.range.clone(), Some(page.revision));
                self.notify_if_listing_finished();
            }
            QueueEntry::Progress(spans) => spans.iter().for_each(|span| self.advance(&span.range, span.revision)),
            QueueEntry::Gap(gap) => self.apply_gap(gap),
        }
    }

    /// Sends the `listed` event if the watch was listing its existing keys and has finished.
    pub fn notify_if_listing_finished(&mut self) {
        if self.token.is_listing && self.next_unlisted_range().is_none() {
            self.token.is_listing = false;
            self.ranges_advanced_since_event = None;
            self.send_event(&Event::Listed);
        }
    }

    /// Stops sending events for the keys in `range`.
    pub fn unwatch(&mut self, range: &KeyRange) {
        for part in self.watched_ranges_where(range, |_| true) {
            self.set_position(part, Some(UNWATCHED_REVISION));
        }
        self.notify_if_listing_finished();
    }

    fn apply_change(&mut self, event: &Arc<EncodedEvent>) {
        let is_new = |position: Option<u64>| position.is_some_and(|position| position < event.revision);
        if !event.is_range_delete {
            if is_new(self.token.delivered_revisions_by_range.get(&event.affected_range.start)) {
                self.advance_past_event(event, (!event.is_last_of_revision).then_some(&event.affected_range.end));
                invariant!(
                    self.token.delivered_revisions_by_range.get(&event.affected_range.start) == Some(event.revision),
                    "the resume token does not match the event's revision"
                );
                self.encoded_events.put_event(event);
                self.end_event_with_resume_token();
            }
            return;
        }
        let deleted = merge_adjacent(self.watched_ranges_where(&event.affected_range, is_new));
        for (index, KeyRange { start, end }) in deleted.iter().enumerate() {
            self.advance_past_event(event, (!event.is_last_of_revision || index + 1 < deleted.len()).then_some(end));
            self.encoded_events.key_event_count += 1;
            self.send_event(&Event::DeleteRange { start: start.clone().into(), end: self.reported_end_key(end) });
        }
    }

    /// Returns the end key to report in an event: `end`, or the end of the watch if `end` is the start of the etcd
    /// layer's reserved key range. That key is not valid UTF-8, so a client that compares keys as text could not use
    /// it.
    fn reported_end_key(&self, end: &[u8]) -> Bytes {
        Bytes::copy_from_slice(if end == RESERVED_RANGE_START { &self.token.end } else { end })
    }

    /// Advances the resume token to the revision of `event`. If more events of that revision follow, `end` is set, and
    /// the token advances only for the keys before `end`.
    fn advance_past_event(&mut self, event: &EncodedEvent, end: Option<&Vec<u8>>) {
        match end {
            None => self.advance(&event.polled_key_range, event.revision),
            Some(end) => self
                .advance(&KeyRange { start: event.polled_key_range.start.clone(), end: end.clone() }, event.revision),
        }
    }

    fn apply_gap(
        &mut self,
        MissedRevisions { range, last_delivered_revision: from, to_revision: to }: &MissedRevisions,
    ) {
        if to < from {
            return self.send_resync_event(range, *to, |position| position != UNWATCHED_REVISION);
        }
        self.advance(range, *from);
        self.send_resync_event(range, *to, |position| position == *from && position < *to);
        // The change feed has skipped the revisions between `from` and `to`. Keys that this watcher had delivered
        // exactly up to `from` were handled above. For keys that it has delivered past `from` but not up to `to`, a
        // replica may still have the remaining changes. Try to fetch those, instead of sending a `read-again` event
        // that makes the client read the keys anew.
        self.catch_up_targets.push(RevisionSpan { range: range.clone(), revision: *to });
    }

    /// Sends a `read-again` event for the keys in `range` whose changes can no longer be delivered: those for which
    /// `is_lost` returns true, given their revision in the resume token. The watch then continues from `revision` for
    /// those keys, or lists them again if it began with a listing.
    pub fn send_resync_event(&mut self, range: &KeyRange, revision: u64, is_lost: impl Fn(u64) -> bool) {
        for lost in merge_adjacent(self.watched_ranges_where(range, |position| position.is_some_and(&is_lost))) {
            probe!(Watches, "a watcher is told to read again");
            self.token.is_listing = self.token.has_initial_list;
            self.set_position(lost.clone(), (!self.token.has_initial_list).then_some(revision));
            self.encoded_events.resync_event_count += 1;
            self.send_event(&Event::ReadAgain { start: lost.start.into(), end: self.reported_end_key(&lost.end) });
        }
    }

    /// Records that all changes to `range` up to `revision` have been delivered.
    pub fn advance(&mut self, range: &KeyRange, revision: u64) {
        let is_behind = |position| position < revision;
        for behind in self.watched_ranges_where(range, |position| position.is_some_and(is_behind)) {
            invariant!(
                self.token.delivered_revisions_by_range.get(&behind.start) <= Some(revision),
                "a watcher's revision moved backwards"
            );
            self.set_position(behind, Some(revision));
        }
    }

    /// Returns the parts of `range` that lie within the watch and whose revision in the resume token satisfies `fits`.
    /// The revision is `None` for keys that the initial listing has not reached yet.
    fn watched_ranges_where(&self, range: &KeyRange, fits: impl Fn(Option<u64>) -> bool) -> Vec<KeyRange> {
        let watched = KeyRange { start: self.token.start.clone(), end: self.token.end.clone() };
        watched
            .intersection(range)
            .map(|shared| matching_ranges(&self.token.delivered_revisions_by_range, &shared, fits))
            .unwrap_or_default()
    }

    fn set_position(&mut self, range: KeyRange, revision: Option<u64>) {
        self.token.delivered_revisions_by_range.set(&range.start, &range.end, revision);
        self.ranges_advanced_since_event.take_if(|changed| changed.len() == TOKEN_DELTA_RANGES_MAX.get());
        if let Some(changed) = &mut self.ranges_advanced_since_event {
            changed.push(range);
        }
    }

    /// Sends `event` with the full resume token in its `id` field, for clients that read only that field. A long token
    /// is omitted if its revisions have not advanced since the last event and `has_moved` is false. The caller must set
    /// `has_moved` if the token has changed in another way, and for the last event of a stream.
    pub fn send_with_full_resume_token(&mut self, event: &Event, has_moved: bool) {
        self.ranges_advanced_since_event.take_if(|changed| has_moved || !changed.is_empty());
        self.send_event(event);
    }

    fn send_event(&mut self, event: &Event) {
        self.encoded_events.append_bytes(&event.lines());
        self.end_event_with_resume_token();
    }

    /// Ends the server-sent event that is being written, by appending the watch's resume token. The token is sent
    /// either in full, in the `id` field, or as the difference from the previous token, in the `step` field.
    fn end_event_with_resume_token(&mut self) {
        let is_short = self.token.fits_in_event_id();
        let was_short = mem::replace(&mut self.was_last_token_sent_whole, is_short);
        // Decide whether this event carries the full resume token in its `id` field, or only a delta. A short token is
        // always sent in full. A token that has just become long is sent in full once more if the watch is still
        // listing its existing keys. The rest of the listing carries no `id`, so `append_resume_token_lines` marks the
        // unlisted ranges as lost in this one. A client that resumes from it then discards its rows for those ranges.
        let needs_id = is_short || was_short && self.token.is_listing && self.is_shard_boundary.is_some();
        match self.ranges_advanced_since_event.replace(Vec::new()).filter(|_| !needs_id) {
            None => self.append_resume_token_lines(is_short),
            Some(changed) if changed.is_empty() => {}
            Some(changed) => {
                let step = self.token.encode_delta(changed.iter().map(|range| (&*range.start, &*range.end)));
                self.encoded_events.put_line("step", &step);
            }
        }
        self.encoded_events.append_bytes(b"\n");
    }

    fn append_resume_token_lines(&mut self, is_short: bool) {
        let whole = self.token.encode();
        let is_long_list = self.token.is_listing && !is_short;
        let Some(is_shard_boundary) =
            self.is_shard_boundary.as_deref().filter(|_| is_long_list || whole.len() > EVENT_ID_BYTES_MAX)
        else {
            return self.encoded_events.put_line("id", &whole);
        };
        let mut token = self.token.clone();
        if is_long_list {
            // The watch is still listing its existing keys, and the remaining keys are sent without an event `id`. A
            // client that reconnects meanwhile resumes from this `id`, although it may already have some of those keys.
            // So mark the unlisted ranges as lost in this `id`, which makes the client discard its rows in them.
            // Listing them again is not enough, since that would not reveal which keys have been deleted.
            for unlisted in self.watched_ranges_where(&KeyRange::all(), |position| position.is_none()) {
                token.delivered_revisions_by_range.set(&unlisted.start, &unlisted.end, Some(UNKNOWN_POSITION_REVISION));
            }
        }
        self.encoded_events.put_line("id", &encode_length_limited_token(&token, is_shard_boundary));
        self.encoded_events.put_line("token", &whole);
    }
}

/// Merges adjacent ranges. The input must be sorted.
pub(super) fn merge_adjacent(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.dedup_by(|next, before| {
        let touches = before.end == next.start;
        if touches {
            before.end = mem::take(&mut next.end);
        }
        touches
    });
    ranges
}
