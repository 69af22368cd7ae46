//! A watcher's way through its list, the changes that it has missed, and its queue.

use std::{collections::VecDeque, mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Ids, Subscriber, Watches,
    admission::{Place, Pools},
    cursor::Cursor,
    demand_readable,
    feeds::Subscription,
    queue::{Entry, Item},
};
use crate::{
    access::Caller,
    api::watch::{Code, Event},
    budget::Share,
    buggify::buggify,
    env::{Env, within},
    error::{Cause, Error},
    etcd_layer::rows::{RESERVED, is_reserved_key},
    planted,
    probe::probe,
    router::{Listed, reaches_reserved},
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange},
    wire::{Happened, News, Polled, Span},
};

/// The time between two events `position`.
const KEEP_ALIVE: Duration = Duration::from_secs(4);
/// Bytes that are written at once, about.
const OUTPUT_BYTES: Threshold<usize> = threshold!("watch-output-bytes", 16 << 10);
/// Rows in a page of a list.
const PAGE_ROWS: Threshold<u32> = threshold!("list-page-rows", 1000);
/// A fetch that takes longer gives its place up, so that a shard which is down holds up no watcher of another one.
const FETCH_MAX: Duration = Duration::from_millis(500);
/// The pause after a poll that has brought nothing.
const PAUSE: Duration = Duration::from_millis(20);

/// A watch that has begun.
pub(crate) struct Watcher<E: Env> {
    watches: Arc<Watches<E>>,
    subscriber: Subscriber,
    subscription: Subscription<E>,
    cursor: Cursor,
    place: Place<E>,
    ids: Ids,
    /// Entries that the watcher has fetched itself. They go before those of its queue.
    fetched: VecDeque<Entry>,
    /// The memory of those.
    page: Option<Share>,
    /// The memory that was lacking for the long values of the last page, which is therefore fetched again.
    lacking: usize,
    /// Entries of the queue that go before the next page of the list, so that neither starves the other.
    before_page: usize,
    next_position: Instant,
    /// Whether the token has changed since the last event `position`.
    has_moved: bool,
    has_ended: bool,
    /// Whether it watches keys in the range of the etcd layer, which may become reserved.
    is_exposed: bool,
}

/// Whether `entry` names a key in the range of the etcd layer. The pages of a list are checked when they are fetched.
fn names_reserved(entry: &Entry) -> bool {
    match entry {
        Entry::Change(item) => is_reserved_key(&item.keys.start),
        Entry::Reached(spans) => spans.iter().any(|span| borders_on_reserved(&span.range)),
        Entry::Gap(gap) => borders_on_reserved(&gap.range),
        Entry::Row(_) | Entry::Page(_) => false,
    }
}

fn borders_on_reserved(range: &KeyRange) -> bool {
    is_reserved_key(&range.start) || is_reserved_key(&range.end)
}

/// The reason why a watch ends.
struct End(Code, String);

impl From<Error> for End {
    fn from(failure: Error) -> End {
        let is_forbidden = failure.is(Cause::Denied) || failure.is(Cause::Unauthenticated);
        End(if is_forbidden { Code::Forbidden } else { Code::Unavailable }, failure.to_string())
    }
}

impl<E: Env> Watcher<E> {
    pub(super) fn new(
        watches: Arc<Watches<E>>,
        subscriber: Subscriber,
        subscription: Subscription<E>,
        cursor: Cursor,
        place: Place<E>,
        ids: Ids,
    ) -> Watcher<E> {
        Watcher {
            next_position: watches.router.env().now() + KEEP_ALIVE,
            is_exposed: reaches_reserved(&subscription.ranges),
            watches,
            subscriber,
            subscription,
            cursor,
            place,
            ids,
            fetched: VecDeque::new(),
            page: None,
            lacking: 0,
            before_page: 0,
            has_moved: false,
            has_ended: false,
        }
    }

    /// The text of the next events; `None` after the last one.
    pub async fn next(&mut self) -> Option<Vec<Bytes>> {
        if self.has_ended {
            return None;
        }
        let stop = self.watches.stop.clone();
        let result = tokio::select! {
            biased;
            result = self.fill(), if !stop.is_raised() => result,
            () = stop.raised() => Err(End(Code::Stopping, "the node shuts down".into())),
        };
        if let Err(End(code, error)) = result {
            probe!(Watches, code == Code::Stopping, "a watch ends with its node");
            self.has_ended = true;
            self.watches.metrics.watch_ended(code.into());
            if code == Code::Stopping && self.subscription.queue.count() == 0 && !self.cursor.is_behind() {
                self.take_last_position();
            }
            self.cursor.send_with_token(&Event::Error { code, error }, true);
        }
        let output = mem::take(&mut self.cursor.output);
        self.has_moved |= output.events > 0;
        self.watches.metrics.watch_events(output.events, output.read_agains);
        Some(output.into_pieces())
    }

    /// Whether a connection that takes nothing should be closed now.
    pub fn is_in_the_way(&self) -> bool {
        let Pools { pages, long_values, .. } = &self.watches.pools;
        self.watches.feeds.memory.is_over() || pages.is_used_up() || long_values.is_used_up()
    }

    /// The connection is closed because it takes nothing.
    pub fn count_stall(&self) {
        if !self.has_ended {
            self.watches.metrics.watch_ended(Code::Slow.into());
        }
    }

    /// The closer the token is to the present, the surer it is that a store remembers the rest.
    fn take_last_position(&mut self) {
        self.subscription.ask_for_position();
        if let Some(entry @ Entry::Reached(_)) = self.subscription.queue.pop().filter(|_| self.fetched.is_empty()) {
            self.cursor.take(&entry);
        }
    }

    /// Makes at least one event.
    async fn fill(&mut self) -> Result<(), End> {
        loop {
            self.check_rights()?;
            if self.fetched.is_empty() {
                (self.fetched, self.page) = (VecDeque::new(), None);
            }
            let now = self.watches.router.env().now();
            let is_position_due = now >= self.next_position;
            if is_position_due {
                self.subscription.ask_for_position();
            }
            while !self.take_entries() {
                Box::pin(self.hide_reserved()).await?;
                let checked = self.fetched.pop_front().expect("the entry was put back");
                self.cursor.take(&checked);
            }
            if is_position_due {
                self.send_position(now)?;
            }
            if self.cursor.output.bytes > 0 {
                return Ok(());
            }
            self.page = None;
            if let Some((code, why)) = self.subscription.queue.ending() {
                return Err(End(code, why.to_string()));
            }
            // Boxed, so that the task of an idle watcher stays small.
            if self.cursor.is_behind() {
                Box::pin(self.catch_up()).await?;
            } else if let Some(range) = self.cursor.unlisted() {
                Box::pin(self.list(range)).await?;
            } else {
                within(self.watches.router.env(), self.next_position.since(now), self.subscription.queue.news()).await;
                buggify!(E, Watches, "watcher-late");
            }
        }
    }

    fn check_rights(&mut self) -> Result<(), Error> {
        let caller = self.watches.access.caller(self.subscriber.token.as_ref());
        let is_same = match (&caller, &self.subscriber.caller) {
            (Caller::User(new), Caller::User(old)) => Arc::ptr_eq(new, old),
            (new, old) => matches!((new, old), (Caller::Anonymous, Caller::Anonymous)),
        };
        planted!(KeepStreamWithoutRights, return Ok(()));
        if !is_same {
            demand_readable(&caller, &self.subscription.ranges)?;
            if !self.watches.gained(&caller, &self.cursor.token).is_empty() {
                return Err(Error::new(Cause::Unavailable, "the user may read more keys of this watch now"));
            }
            self.subscriber.caller = caller;
        }
        Ok(())
    }

    /// False if it has stopped before the first of `fetched`, which needs [`Self::hide_reserved`].
    fn take_entries(&mut self) -> bool {
        while self.cursor.output.bytes < OUTPUT_BYTES.get() {
            let Some(entry) = self.fetched.pop_front().or_else(|| self.pop_queue()) else { break };
            if self.is_exposed && names_reserved(&entry) {
                self.fetched.push_front(entry);
                return false;
            }
            self.cursor.take(&entry);
        }
        true
    }

    /// Stops watching the range of the etcd layer if that is reserved by now, and returns whether it is.
    async fn hide_reserved(&mut self) -> Result<bool, Error> {
        let is_reserved = self.watches.router.is_reserved().await?;
        if is_reserved {
            self.is_exposed = false;
            self.cursor.unwatch(&KeyRange::of_prefix(RESERVED));
        }
        Ok(is_reserved)
    }

    fn pop_queue(&mut self) -> Option<Entry> {
        if self.cursor.is_behind() || self.cursor.token.is_listing && self.before_page == 0 {
            return None;
        }
        self.before_page = self.before_page.saturating_sub(1);
        self.subscription.queue.pop()
    }

    fn send_position(&mut self, now: Instant) -> Result<(), Error> {
        self.next_position = now + KEEP_ALIVE;
        // The version of the cluster may have risen since the watch began.
        self.has_moved |= self.watches.sign(&mut self.cursor, self.ids);
        self.cursor.send_with_token(&Event::Position, mem::take(&mut self.has_moved));
        let token = &self.cursor.token;
        self.place
            .count_spans(&KeyRange { start: token.start.clone(), end: token.end.clone() }, token.spans.boundaries())
    }

    /// Waits for the memory of a page, and returns that for its long values. `None` if a keep-alive is due first.
    async fn reserve_page(&mut self) -> Option<Share> {
        let (env, pools) = (self.watches.router.env(), &self.watches.pools);
        // In this order, a watcher that waits with a long value keeps no page from other watchers.
        let both = async { (pools.long_values.wait_for(self.lacking).await, pools.pages.wait_for(1).await) };
        let (for_long_values, page) = within(env, self.next_position.since(env.now()), both).await?;
        self.page = Some(page);
        Some(for_long_values)
    }

    /// The page that `request` fetches, and the place that stands for its memory until that is counted.
    fn fetched_by<F: Future>(&self, request: F) -> impl Future<Output = (F::Output, Option<Share>)> + use<E, F> {
        let watches = self.watches.clone();
        async move {
            let place = watches.pools.fetches.wait_for(1).await;
            let mut request = pin!(request);
            if let Some(page) = within(watches.router.env(), FETCH_MAX, &mut request).await {
                return (page, Some(place));
            }
            drop(place);
            (request.await, None)
        }
    }

    /// Enlarges `reserved` for so many bytes of long values. If that fails, their page must be dropped.
    fn reserve_long_values(&mut self, reserved: &mut Share, bytes: usize) -> bool {
        let pool = &self.watches.pools.long_values;
        // One slow watcher does not take all, unless two such texts would take several times the pool.
        self.lacking = if bytes > 2 * pool.size() { pool.size() } else { bytes.min(pool.size() / 2) };
        if pool.resize(reserved, self.lacking.max(reserved.size())).is_err() {
            return false;
        }
        self.lacking = 0;
        true
    }

    /// Leaves `reserved` to the fetched long values that have no reservation yet.
    fn keep_reserved(&self, reserved: Share) {
        if reserved.size() == 0 {
            return;
        }
        let reserved = Arc::new(reserved);
        for entry in &self.fetched {
            if let Entry::Row(item) | Entry::Change(item) = entry
                && let Some(long) = &item.long
            {
                long.reserved.get_or_init(|| reserved.clone());
            }
        }
    }

    async fn list(&mut self, range: KeyRange) -> Result<(), Error> {
        if let Some(mut reserved) = self.reserve_page().await {
            let (page, _place) = self.fetched_by(self.watches.router.list(&range, PAGE_ROWS.get())).await;
            buggify!(E, Watches, "watch-list-late", page);
            let Listed { rows, span } = page?;
            let has_reached =
                borders_on_reserved(&span.range) || rows.last().is_some_and(|(key, _)| is_reserved_key(key));
            if self.is_exposed && has_reached && self.hide_reserved().await? {
                // The next page ends before that range.
                return Ok(());
            }
            let memory = &self.watches.feeds.memory.clone();
            let long = rows.iter().map(|(key, row)| memory.long_values.unshared_bytes(key, row.version, &row.value));
            if self.reserve_long_values(&mut reserved, long.sum()) {
                let page = Arc::new(span.range.clone());
                let rows = rows.into_iter().map(|(key, found)| Item::of_row(key, found, &page, span.revision, memory));
                self.fetched.extend(rows.map(|row| Entry::Row(Arc::new(row))));
                self.fetched.push_back(Entry::Page(Arc::new(span)));
                self.keep_reserved(reserved);
            }
        }
        self.before_page = self.subscription.queue.count();
        Ok(())
    }

    async fn catch_up(&mut self) -> Result<(), Error> {
        let Some(mut reserved) = self.reserve_page().await else { return Ok(()) };
        let deadline = self.watches.router.env().now() + self.watches.limits.request_deadline;
        loop {
            let (news, place) = self.fetched_by(self.watches.stores.catch_up(self.cursor.missing())).await;
            buggify!(E, Watches, "watch-catch-up-late", news);
            let news = news?;
            if !news.is_empty() {
                let long_bytes = news.iter().map(|(_, part)| self.unshared_bytes(&part.news)).sum();
                if self.reserve_long_values(&mut reserved, long_bytes) {
                    news.into_iter().for_each(|(from, part)| self.fetch(from, part));
                    self.keep_reserved(reserved);
                }
                return Ok(());
            }
            drop(place);
            if self.watches.router.env().now() >= deadline {
                return Err(Error::new(
                    Cause::Unavailable,
                    "no store has sent the changes that the watcher has missed",
                ));
            }
            self.watches.router.env().sleep(PAUSE).await;
        }
    }

    /// Bytes of the long values in `news` that no other watcher holds.
    fn unshared_bytes(&self, news: &News) -> usize {
        let News::Changes(changes, _) = news else { return 0 };
        let long_values = &self.watches.feeds.memory.long_values;
        let bytes = changes.iter().map(|change| match &change.happened {
            Happened::Put { value, version, .. } => long_values.unshared_bytes(&change.key, *version, value),
            _ => 0,
        });
        bytes.sum()
    }

    fn fetch(&mut self, from: u64, Polled { range, news, .. }: Polled) {
        let News::Changes(changes, revision) = news else {
            return self.fetched.extend(self.cursor.gaps(&range, from).map(|gap| Entry::Gap(Arc::new(gap))));
        };
        let (part, memory) = (Arc::new(range.clone()), &self.watches.feeds.memory);
        for (place, change) in changes.iter().enumerate() {
            let item = Item::of_change(change, changes.get(place + 1), &part, memory);
            self.fetched.push_back(Entry::Change(Arc::new(item)));
        }
        self.fetched.push_back(Entry::Reached([Span { range, revision }].into()));
    }
}
