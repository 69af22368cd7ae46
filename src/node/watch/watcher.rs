//! Produces the events of one watch from three sources: its initial list, the changes that predate its subscription,
//! and its queue.

use std::{collections::VecDeque, mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use matrixkv_base::{
    buggify::buggify,
    probe::probe,
    threshold::{Threshold, threshold},
    types::{
        Instant, KeyRange,
        reserved::{RESERVED_RANGE_START, is_reserved_key},
    },
    wire::{ChangeKind, PollOutcome, RevisionSpan, SpanUpdate},
};
use matrixkv_client::api::watch::{Code, Event};
use matrixkv_env::within;

use super::{
    Subscriber, TokenFormat, Watches,
    admission::{WatchResourcePools, WatcherPermit},
    cursor::WatchCursor,
    feeds::Subscription,
    queue::{EncodedEvent, QueueEntry},
    require_readable,
};
use crate::{
    access::Caller,
    budget::Reservation,
    error::{Cause, Error},
    router::{VersionedScanPage, overlaps_reserved},
};

/// Interval between the `position` events that a watcher sends as keep-alives.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// The approximate number of bytes of encoded watch events that are sent to the client in one socket write.
const BYTES_PER_SOCKET_WRITE: Threshold<usize> = threshold!("watch-output-bytes", 16 << 10);
/// Maximum number of rows in one page of a watch's initial list.
const INITIAL_LIST_PAGE_ROWS: Threshold<u32> = threshold!("list-page-rows", 1000);
/// A page fetch that takes longer than this releases its permit from [`WatchResourcePools::page_request_permits`], so
/// that an unavailable shard does not block watchers of other shards.
const PAGE_FETCH_PERMIT_HOLD_MAX: Duration = Duration::from_millis(500);
/// Delay before a watcher retries a catch-up poll that returned nothing.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The server side of one open watch.
pub struct Watcher {
    watches: Arc<Watches>,
    subscriber: Subscriber,
    subscription: Subscription,
    cursor: WatchCursor,
    permit: WatcherPermit,
    token_format: TokenFormat,
    /// Entries that the watcher fetched directly from the stores. They are sent before the entries in its queue.
    fetched_entries: VecDeque<QueueEntry>,
    /// The memory permit for the page of events in `fetched_entries`, which the watcher has fetched directly from the
    /// stores.
    fetched_page_permit: Option<Reservation>,
    /// The bytes of memory to wait for before fetching the last page of events again, or zero if there is no such page.
    /// A page is dropped if the memory for its large values cannot be reserved.
    bytes_needed_to_refetch_page: usize,
    /// Number of queued changes to send before the next page of existing keys is listed, so that neither the changes
    /// nor the listing starve the other.
    changes_before_next_list_page: usize,
    /// When the watcher next sends a `position` event, which gives the client its current resume token.
    next_position_event_at: Instant,
    /// Whether the resume token has changed since the last `position` event.
    has_resume_token_changed: bool,
    has_ended: bool,
    /// Whether the watch overlaps the key range that the cluster can reserve for the etcd layer. Once reserved, those
    /// keys must be hidden from the watch.
    overlaps_etcd_range: bool,
}

/// Returns whether `entry` would reveal a key in the range reserved for the etcd layer. Returns false for the entries
/// of a watch's initial key listing, which are checked when they are fetched.
fn reveals_reserved_key(entry: &QueueEntry) -> bool {
    match entry {
        QueueEntry::Change(event) => is_reserved_key(&event.affected_range.start),
        QueueEntry::Progress(spans) => spans.iter().any(|span| starts_or_ends_in_reserved_range(&span.range)),
        QueueEntry::Gap(gap) => starts_or_ends_in_reserved_range(&gap.range),
        QueueEntry::ListedKey(_) | QueueEntry::ListPageEnd(_) => false,
    }
}

fn starts_or_ends_in_reserved_range(range: &KeyRange) -> bool {
    is_reserved_key(&range.start) || is_reserved_key(&range.end)
}

/// The error code and message with which a watch ends.
struct WatchCloseReason(Code, String);

impl From<Error> for WatchCloseReason {
    fn from(error: Error) -> WatchCloseReason {
        let is_forbidden = error.is(Cause::Denied) || error.is(Cause::Unauthenticated);
        WatchCloseReason(if is_forbidden { Code::Forbidden } else { Code::Unavailable }, error.to_string())
    }
}

impl Watcher {
    pub(super) fn new(
        watches: Arc<Watches>,
        subscriber: Subscriber,
        subscription: Subscription,
        cursor: WatchCursor,
        permit: WatcherPermit,
        token_format: TokenFormat,
    ) -> Watcher {
        Watcher {
            next_position_event_at: watches.router.env().now() + KEEP_ALIVE_INTERVAL,
            overlaps_etcd_range: overlaps_reserved(&subscription.ranges),
            watches,
            subscriber,
            subscription,
            cursor,
            permit,
            token_format,
            fetched_entries: VecDeque::new(),
            fetched_page_permit: None,
            bytes_needed_to_refetch_page: 0,
            changes_before_next_list_page: 0,
            has_resume_token_changed: false,
            has_ended: false,
        }
    }

    /// Waits for the next batch of events and returns it encoded. Returns `None` after the final event.
    pub async fn next(&mut self) -> Option<Vec<Bytes>> {
        if self.has_ended {
            return None;
        }
        let stop = self.watches.stop.clone();
        let result = tokio::select! {
            biased;
            result = self.fill_output(), if !stop.is_raised() => result,
            () = stop.raised() => Err(WatchCloseReason(Code::Stopping, "the node shuts down".into())),
        };
        if let Err(WatchCloseReason(code, error)) = result {
            probe!(Watches, code == Code::Stopping, "a watch ends with its node");
            self.has_ended = true;
            self.watches.metrics.record_watch_end(code.into());
            if code == Code::Stopping && self.subscription.queue.entry_count() == 0 && !self.cursor.needs_catch_up() {
                self.advance_to_feed_position();
            }
            self.cursor.send_with_full_resume_token(&Event::Error { code, error }, true);
        }
        let output = mem::take(&mut self.cursor.encoded_events);
        self.has_resume_token_changed |= output.key_event_count > 0;
        self.watches.metrics.record_watch_events(output.key_event_count, output.resync_event_count);
        Some(output.into_chunks())
    }

    /// Returns whether the memory that watchers share is exhausted. In that case a stalled connection should be closed
    /// to free its part.
    pub fn is_under_memory_pressure(&self) -> bool {
        let WatchResourcePools { unsent_page_slots: pages, large_value_bytes: large_values, .. } = &self.watches.pools;
        self.watches.change_feed.event_memory.is_over_limit() || pages.is_exhausted() || large_values.is_exhausted()
    }

    /// Records in the metrics that the connection was closed because the client stopped reading.
    pub fn record_stall(&self) {
        if !self.has_ended {
            self.watches.metrics.record_watch_end(Code::Slow.into());
        }
    }

    /// Advances the resume token to the revisions that the node's change feed has reached, before the final event. The
    /// more recent the token, the more likely a store still has the history to resume from it.
    fn advance_to_feed_position(&mut self) {
        self.subscription.request_progress_event();
        if let Some(entry @ QueueEntry::Progress(_)) =
            self.subscription.queue.pop().filter(|_| self.fetched_entries.is_empty())
        {
            self.cursor.apply_entry(&entry);
        }
    }

    /// Waits until the watcher's output buffer holds at least one encoded event that can be sent to the client.
    async fn fill_output(&mut self) -> Result<(), WatchCloseReason> {
        loop {
            self.check_permissions()?;
            if self.fetched_entries.is_empty() {
                (self.fetched_entries, self.fetched_page_permit) = (VecDeque::new(), None);
            }
            let now = self.watches.router.env().now();
            let is_position_due = now >= self.next_position_event_at;
            if is_position_due {
                self.subscription.request_progress_event();
            }
            while !self.encode_pending_entries() {
                Box::pin(self.unwatch_etcd_range_if_reserved()).await?;
                let checked = self.fetched_entries.pop_front().expect("the entry was put back");
                self.cursor.apply_entry(&checked);
            }
            if is_position_due {
                self.send_position_event(now)?;
            }
            if self.cursor.encoded_events.total_bytes > 0 {
                return Ok(());
            }
            self.fetched_page_permit = None;
            if let Some((code, reason)) = self.subscription.queue.close_reason() {
                return Err(WatchCloseReason(code, reason.to_string()));
            }
            // The futures below are boxed, so that they do not add to the size of an idle watcher's task.
            if self.cursor.needs_catch_up() {
                Box::pin(self.catch_up()).await?;
            } else if let Some(range) = self.cursor.next_unlisted_range() {
                Box::pin(self.fetch_list_page(range)).await?;
            } else {
                within(
                    self.watches.router.env(),
                    self.next_position_event_at.since(now),
                    self.subscription.queue.wait_for_change(),
                )
                .await;
                buggify!(Watches, "watcher-late");
            }
        }
    }

    /// Rechecks the user's permissions if they may have changed. Fails if the user has lost access to watched keys, or
    /// has gained access to keys that the watch skips.
    fn check_permissions(&mut self) -> Result<(), Error> {
        let caller = self.watches.access.caller(self.subscriber.token.as_ref());
        let is_same = match (&caller, &self.subscriber.caller) {
            (Caller::User(new), Caller::User(old)) => Arc::ptr_eq(new, old),
            (new, old) => matches!((new, old), (Caller::Anonymous, Caller::Anonymous)),
        };
        if !is_same {
            require_readable(&caller, &self.subscription.ranges)?;
            if !self.watches.newly_readable_ranges(&caller, &self.cursor.token).is_empty() {
                return Err(Error::new(Cause::Unavailable, "the user may read more keys of this watch now"));
            }
            self.subscriber.caller = caller;
        }
        Ok(())
    }

    /// Encodes pending entries until the output is full or none are left. Returns `false` if it stopped at an entry
    /// that needs [`Self::unwatch_etcd_range_if_reserved`] first, which it leaves at the front of `fetched_entries`.
    fn encode_pending_entries(&mut self) -> bool {
        while self.cursor.encoded_events.total_bytes < BYTES_PER_SOCKET_WRITE.get() {
            let Some(entry) = self.fetched_entries.pop_front().or_else(|| self.pop_queue()) else { break };
            if self.overlaps_etcd_range && reveals_reserved_key(&entry) {
                self.fetched_entries.push_front(entry);
                return false;
            }
            self.cursor.apply_entry(&entry);
        }
        true
    }

    /// Stops watching the etcd layer's key range if the layer has reserved it, which bars other clients from those
    /// keys. Returns whether the range is reserved.
    async fn unwatch_etcd_range_if_reserved(&mut self) -> Result<bool, Error> {
        let is_reserved = self.watches.router.is_etcd_range_reserved().await?;
        if is_reserved {
            self.overlaps_etcd_range = false;
            self.cursor.unwatch(&KeyRange::of_prefix(RESERVED_RANGE_START));
        }
        Ok(is_reserved)
    }

    fn pop_queue(&mut self) -> Option<QueueEntry> {
        if self.cursor.needs_catch_up() || self.cursor.token.is_listing && self.changes_before_next_list_page == 0 {
            return None;
        }
        self.changes_before_next_list_page = self.changes_before_next_list_page.saturating_sub(1);
        self.subscription.queue.pop()
    }

    /// Sends a `position` event, which tells the client its current resume token. The token's size depends on how many
    /// key ranges it tracks, so this also adjusts the memory reserved for it.
    fn send_position_event(&mut self, now: Instant) -> Result<(), Error> {
        self.next_position_event_at = now + KEEP_ALIVE_INTERVAL;
        self.has_resume_token_changed |= self.watches.update_token_issuer(&mut self.cursor, self.token_format);
        self.cursor.send_with_full_resume_token(&Event::Position, mem::take(&mut self.has_resume_token_changed));
        let token = &self.cursor.token;
        self.permit.reserve_resume_token_memory(
            &KeyRange { start: token.start.clone(), end: token.end.clone() },
            token.delivered_revisions_by_range.boundary_count(),
        )
    }

    /// Waits for a permit to fetch one page of events, and for memory for that page's large values. Returns the memory
    /// reservation, or `None` if a keep-alive event becomes due first.
    async fn reserve_page_memory(&mut self) -> Option<Reservation> {
        let env = self.watches.router.env();
        let pools = &self.watches.pools;
        // Reserve the memory for large values before the permit for the page. Otherwise a watcher that is waiting for
        // that memory would hold a permit that other watchers need.
        let both = async {
            (
                pools.large_value_bytes.reserve(self.bytes_needed_to_refetch_page).await,
                pools.unsent_page_slots.reserve(1).await,
            )
        };
        let (large_value_memory, page) = within(env, self.next_position_event_at.since(env.now()), both).await?;
        self.fetched_page_permit = Some(page);
        Some(large_value_memory)
    }

    /// Runs `request` under a fetch permit, which covers the response's memory until the caller has accounted for it.
    /// Returns the response and the permit, or no permit if the request outlasted [`PAGE_FETCH_PERMIT_HOLD_MAX`].
    fn fetch_with_memory_permit<F: Future>(
        &self,
        request: F,
    ) -> impl Future<Output = (F::Output, Option<Reservation>)> + use<F> {
        let watches = self.watches.clone();
        async move {
            let permit = watches.pools.page_request_permits.reserve(1).await;
            let mut request = pin!(request);
            if let Some(page) = within(watches.router.env(), PAGE_FETCH_PERMIT_HOLD_MAX, &mut request).await {
                return (page, Some(permit));
            }
            drop(permit);
            (request.await, None)
        }
    }

    /// Grows `reserved` to cover `bytes` of large values. Returns `false` if the pool lacks the memory, in which case
    /// the caller must drop the page that it has fetched.
    fn reserve_large_value_memory(&mut self, reserved: &mut Reservation, bytes: usize) -> bool {
        let pool = &self.watches.pools.large_value_bytes;
        // Cap the reservation at half the pool, so that one slow watcher cannot block all others. A page that is larger
        // than twice the pool takes the whole pool instead, because two such pages at once would use far too much
        // memory.
        self.bytes_needed_to_refetch_page =
            if bytes > 2 * pool.size() { pool.size() } else { bytes.min(pool.size() / 2) };
        if pool.resize(reserved, self.bytes_needed_to_refetch_page.max(reserved.reserved_units())).is_err() {
            return false;
        }
        self.bytes_needed_to_refetch_page = 0;
        true
    }

    /// Attaches `reserved` to the fetched large values that have no memory reservation yet, so that it is held until
    /// they are dropped.
    fn attach_reservation(&self, reserved: Reservation) {
        if reserved.reserved_units() == 0 {
            return;
        }
        let reserved = Arc::new(reserved);
        for entry in &self.fetched_entries {
            if let QueueEntry::ListedKey(event) | QueueEntry::Change(event) = entry
                && let Some(large_value) = &event.large_value
            {
                large_value.memory_reservation.get_or_init(|| reserved.clone());
            }
        }
    }

    /// Fetches the next page of the keys that already exist in `range`, which a watch lists before it streams changes.
    /// Stores the page in `fetched_entries`.
    async fn fetch_list_page(&mut self, range: KeyRange) -> Result<(), Error> {
        if let Some(mut reserved) = self.reserve_page_memory().await {
            let (page, _permit) = self
                .fetch_with_memory_permit(self.watches.router.list_first_page(&range, INITIAL_LIST_PAGE_ROWS.get()))
                .await;
            buggify!(Watches, "watch-list-late", page);
            let VersionedScanPage { rows, range_and_revision: span } = page?;
            let has_reached = starts_or_ends_in_reserved_range(&span.range)
                || rows.last().is_some_and(|(key, _)| is_reserved_key(key));
            if self.overlaps_etcd_range && has_reached && self.unwatch_etcd_range_if_reserved().await? {
                // The page may contain rows from the key range that is reserved for the etcd layer, so discard it. The
                // call above has removed that range from the watch, so the page will end before that range when it is
                // fetched again.
                return Ok(());
            }
            let memory = &self.watches.change_feed.event_memory.clone();
            let large_bytes =
                rows.iter().map(|(key, row)| memory.large_values.bytes_needed_to_encode(key, row.version, &row.value));
            if self.reserve_large_value_memory(&mut reserved, large_bytes.sum()) {
                let page = Arc::new(span.range.clone());
                let rows = rows
                    .into_iter()
                    .map(|(key, found)| EncodedEvent::from_row(key, found, &page, span.revision, memory));
                self.fetched_entries.extend(rows.map(|row| QueueEntry::ListedKey(Arc::new(row))));
                self.fetched_entries.push_back(QueueEntry::ListPageEnd(Arc::new(span)));
                self.attach_reservation(reserved);
            }
        }
        self.changes_before_next_list_page = self.subscription.queue.entry_count();
        Ok(())
    }

    /// Fetches the next changes that the watcher has missed into `fetched_entries`: those after its resume token and
    /// before the first change in its queue.
    async fn catch_up(&mut self) -> Result<(), Error> {
        let Some(mut reserved) = self.reserve_page_memory().await else { return Ok(()) };
        let deadline = self.watches.router.env().now() + self.watches.limits.request_deadline;
        loop {
            let (updates, permit) = self
                .fetch_with_memory_permit(self.watches.store_client.fetch_missed_changes(self.cursor.catch_up_spans()))
                .await;
            buggify!(Watches, "watch-catch-up-late", updates);
            let updates = updates?;
            if !updates.is_empty() {
                let large_bytes = updates.iter().map(|(_, part)| self.uncached_large_value_bytes(&part.outcome)).sum();
                if self.reserve_large_value_memory(&mut reserved, large_bytes) {
                    updates.into_iter().for_each(|(from, part)| self.enqueue_fetched(from, part));
                    self.attach_reservation(reserved);
                }
                return Ok(());
            }
            drop(permit);
            if self.watches.router.env().now() >= deadline {
                return Err(Error::new(
                    Cause::Unavailable,
                    "timed out fetching the changes that the watcher has missed",
                ));
            }
            self.watches.router.env().sleep(CATCH_UP_RETRY_DELAY).await;
        }
    }

    /// Returns the encoded size of the large values in `outcome` that no other watcher already holds.
    fn uncached_large_value_bytes(&self, outcome: &PollOutcome) -> usize {
        let PollOutcome::Changes(changes, _) = outcome else { return 0 };
        let large_values = &self.watches.change_feed.event_memory.large_values;
        let bytes = changes.iter().map(|change| match &change.kind {
            ChangeKind::Put { value, version, .. } => large_values.bytes_needed_to_encode(&change.key, *version, value),
            _ => 0,
        });
        bytes.sum()
    }

    /// Appends the changes after revision `from`, which the watcher has fetched to catch up, to `fetched_entries`. If
    /// no replica has them any more, appends entries that tell the client which revisions it has missed.
    fn enqueue_fetched(&mut self, from: u64, SpanUpdate { range, outcome, .. }: SpanUpdate) {
        let PollOutcome::Changes(changes, revision) = outcome else {
            return self
                .fetched_entries
                .extend(self.cursor.missed_revision_intervals(&range, from).map(|gap| QueueEntry::Gap(Arc::new(gap))));
        };
        let part = Arc::new(range.clone());
        let memory = &self.watches.change_feed.event_memory;
        for (index, change) in changes.iter().enumerate() {
            let event = EncodedEvent::from_change(change, changes.get(index + 1), &part, memory);
            self.fetched_entries.push_back(QueueEntry::Change(Arc::new(event)));
        }
        self.fetched_entries.push_back(QueueEntry::Progress([RevisionSpan { range, revision }].into()));
    }
}
