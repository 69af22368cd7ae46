//! Reads a keyspace at one revision, using current rows that may be older or newer than that revision.
//!
//! A read takes four steps, in this order: it notes the applied revision, reads the rows, reads the head, and then
//! reads the log up to that head, starting at the lower of the applied and the requested revision. A key without an
//! event in that part of the log has not changed, so its row is correct. Any other key gets the contents after its last
//! event up to the requested revision or, if there is none, the contents before its first later event.
//!
//! The rows usually come from this node's own replica, see [`super::applied_history`]. A request
//! [prefetches](super::prefetch()) them, so that one read of the head covers them all and the request needs only one
//! round trip.

use std::{
    sync::{Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use matrixkv_base::{planted, probe::probe, types::KeyRange};

use super::{
    mirror::KeyspaceMirror,
    overlay::Overlay,
    page::{Page, PageSpec},
    read_queues::PagePermit,
    stored::StoredPage,
};
use crate::{
    format::{Cause, Error, proto::KeyValue, rows::Head},
    host::{Budget, Permit, Pool, ScanQueue},
};

/// The maximum number of attempts of a read. A read is retried if the log is trimmed while it runs.
const READ_ATTEMPTS: usize = 4;

/// Is notified of each step of a sequencer's work, so that a sequencer with a long batch of writes is not mistaken for
/// a hung one.
pub(crate) trait ProgressObserver: Sync {
    fn record_progress(&self);
}

/// A consistent, read-only view of a keyspace at one revision.
pub(crate) struct View<'a> {
    pub mirror: &'a KeyspaceMirror,
    /// The keyspace head that fixes the view's revision. It is set lazily, because the first read of rows must be
    /// followed by a read of the head anyway, which then serves both purposes.
    head: OnceLock<Head>,
    /// Set if the view belongs to a sequencer. Such a view never reads the head from the cluster, because the
    /// sequencer's commit verifies that the head is unchanged.
    sequencer: Option<&'a dyn ProgressObserver>,
    /// The maximum time to wait for the memory for a page.
    memory_timeout: Duration,
    /// Rows that were prefetched before the head was read.
    prefetched: Mutex<Vec<Prefetched>>,
}

/// Rows that were read before the head, along with the permits for their memory.
struct Prefetched {
    range: KeyRange,
    want: PageSpec,
    stored: StoredPage,
    _page_permit: Option<PagePermit>,
    _memory: Vec<Permit<'static>>,
}

impl<'a> View<'a> {
    /// Returns a linearizable view, whose revision is fixed by a read of the head that begins after this call.
    pub fn new(mirror: &'a KeyspaceMirror, memory_timeout: Duration) -> View<'a> {
        View { mirror, head: OnceLock::new(), sequencer: None, memory_timeout, prefetched: Mutex::default() }
    }

    /// Returns a sequencer's view at `head`. Its results are valid only once the head is confirmed to be unchanged.
    pub fn for_sequencer(mirror: &'a KeyspaceMirror, head: Head, observer: &'a dyn ProgressObserver) -> View<'a> {
        View {
            mirror,
            head: head.into(),
            sequencer: Some(observer),
            memory_timeout: Duration::ZERO,
            prefetched: Mutex::default(),
        }
    }

    pub fn is_for_sequencer(&self) -> bool {
        self.sequencer.is_some()
    }

    /// Tells the sequencer that owns this view, if any, that a storage access has completed, so that it does not count
    /// as stalled.
    pub(super) fn record_progress(&self) {
        self.sequencer.iter().for_each(|sequencer| sequencer.record_progress());
    }

    pub async fn head(&self) -> Result<&Head, Error> {
        if let Some(head) = self.head.get() {
            return Ok(head);
        }
        let head = self.mirror.sync().await?;
        Ok(self.head.get_or_init(|| head))
    }

    /// Returns the contents of `key` at the view's revision.
    pub async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        // Read the head first only if the key is cached. A stored row must be followed by a read of the head, so for an
        // uncached key the head would be read twice.
        if self.mirror.has_cached(key)
            && let Some(kv) = self.mirror.cached_key(key, self.head().await?)
        {
            probe!(Etcd, !self.is_for_sequencer(), "a get of an etcd key is answered from its node's cache");
            return Ok(Some(kv));
        }
        let kv = Box::pin(self.page(&KeyRange::of_key(key), PageSpec::Key, None)).await?.kvs.pop();
        // Do not cache a sequencer's read: its head is not confirmed yet, so the result may be stale.
        if let Some(kv) = kv.as_ref().filter(|_| !self.is_for_sequencer()) {
            self.mirror.cache(kv, self.head().await?);
        }
        Ok(kv)
    }

    fn prefetched(&self) -> MutexGuard<'_, Vec<Prefetched>> {
        self.prefetched.lock().expect("no holder panics")
    }

    /// Prefetches the rows for a later call of [`Self::page`] with the same arguments. Returns their size and the start
    /// of the next page, or `None` if the view already holds a page and would have to wait for the memory for another.
    pub(super) async fn prefetch(
        &self,
        range: &KeyRange,
        want: PageSpec,
    ) -> Result<Option<(usize, Option<Vec<u8>>)>, Error> {
        let turn = match want {
            PageSpec::Key => None,
            _ if self.prefetched().iter().all(|early| early.want == PageSpec::Key) => {
                Some(self.mirror.read_queues().acquire_page(self.memory_timeout).await?)
            }
            _ => match self.mirror.read_queues().try_acquire_page() {
                None => return Ok(None),
                turn => turn,
            },
        };
        let early = self.read_rows(range, want, turn).await?;
        assert!(self.head.get().is_none(), "the head is read after the rows");
        let found = (early.stored.page.bytes(), early.stored.page.next.clone());
        self.prefetched().push(early);
        Ok(Some(found))
    }

    fn take_prefetched(&self, range: &KeyRange, want: PageSpec) -> Option<StoredPage> {
        let mut ahead = self.prefetched();
        let place = ahead.iter().position(|early| early.want == want && early.range == *range)?;
        // Keep a single key after use, because a compare and an operation often refer to the same key.
        Some(if want == PageSpec::Key { ahead[place].stored.clone() } else { ahead.remove(place).stored })
    }

    /// Reads the stored rows of a page, and charges them to the memory for responses. They are held during the read of
    /// the head that follows, which may be slow while other reads keep fetching pages.
    async fn read_rows(
        &self,
        range: &KeyRange,
        want: PageSpec,
        mut turn: Option<PagePermit>,
    ) -> Result<Prefetched, Error> {
        let before = match self.mirror.known() {
            Some(known) => known,
            None => self.mirror.sync().await?,
        };
        let stored = StoredPage::read(self.mirror, range, want, &before, self.mirror.read_queues().queue()).await?;
        let bytes = stored.page.bytes();
        turn.iter_mut().for_each(|turn| turn.shrink(bytes));
        let pool = if want == PageSpec::Key { Pool::Responses } else { Pool::Lists };
        let mut budget = Budget::new(self.mirror.host(), pool, usize::MAX);
        budget.charge(bytes)?;
        Ok(Prefetched { range: range.clone(), want, stored, _page_permit: turn, _memory: budget.into_permits() })
    }

    /// Returns the stored rows of a page, and a head that was read after them.
    async fn rows_and_head(&self, range: &KeyRange, want: PageSpec) -> Result<(StoredPage, Head), Error> {
        if self.is_for_sequencer() {
            let head = self.head().await?;
            let stored = StoredPage::read(self.mirror, range, want, head, ScanQueue::Node).await?;
            self.record_progress();
            return Ok((stored, head.clone()));
        }
        if !self.prefetched().is_empty() {
            let head = self.head().await?;
            if let Some(stored) = self.take_prefetched(range, want) {
                return Ok((stored, head.clone()));
            }
        }
        let mut turn = None;
        if want != PageSpec::Key {
            self.prefetched().retain(|early| early.want == PageSpec::Key);
            turn = Some(self.mirror.read_queues().acquire_page(self.memory_timeout).await?);
        }
        let early = self.read_rows(range, want, turn).await?;
        let head = self.mirror.sync().await?;
        Ok((early.stored, head))
    }

    /// Returns the first page of `range` at `revision`, or at the view's revision if that is `None`.
    pub async fn page(&self, range: &KeyRange, want: PageSpec, revision: Option<i64>) -> Result<Page, Error> {
        for _ in 0..READ_ATTEMPTS {
            let (StoredPage { mut page, generation, applied }, after) = self.rows_and_head(range, want).await?;
            let own = self.head.get_or_init(|| after.clone());
            if own.generation != after.generation {
                return Err(Cause::Compacted.into());
            }
            if generation == after.generation {
                planted!(EtcdReadWithoutLog, return Ok(page));
                let revision = revision.unwrap_or(own.revision);
                match self.correct_from_log(&mut page, range, want, revision, applied, &after).await {
                    Err(why) if why.is(Cause::Compacted) && revision >= self.mirror.sync().await?.compacted => {}
                    result => return result.map(|()| page),
                }
            }
            self.prefetched().clear();
        }
        Err(Error::corrupt("the log lacks a revision that is not compacted"))
    }

    /// Corrects a page of stored rows to their state at `revision`, using the log. Ends the page early if the log adds
    /// too much data to it.
    async fn correct_from_log(
        &self,
        page: &mut Page,
        range: &KeyRange,
        want: PageSpec,
        revision: i64,
        mark: i64,
        head: &Head,
    ) -> Result<(), Error> {
        let mirror = self.mirror;
        let after = mark.min(revision);
        let window = KeyRange { start: range.start.clone(), end: page.next.clone().unwrap_or(range.end.clone()) };
        if after >= head.revision || !window.contains(&window.start) {
            return Ok(());
        }
        let page_bytes = mirror.limits().part_bytes;
        let is_costly = !matches!(want, PageSpec::Key) && !mirror.has_in_tail(after, head);
        let for_all_pages = if is_costly { self.shared_overlay(range, revision, after, head) } else { None };
        let of_page = || Overlay::new(head, revision, window.clone(), after, page_bytes);
        let mut overlay = self.extend_overlay(for_all_pages.unwrap_or_else(of_page), head).await?;
        // New events for earlier pages have evicted this page's keys from the shared overlay, so build a separate one.
        if !overlay.range.contains(&window.start) {
            overlay = self.extend_overlay(of_page(), head).await?;
        }
        let (changes, end) = overlay.changes_in(&window, page_bytes);
        if let Some(end) = end {
            probe!(Etcd, "the log ends a page of an etcd read early");
            page.kvs.retain(|kv| kv.key < end);
            page.next = Some(end);
        }
        page.apply_changes(changes);
        if is_costly {
            mirror.with_overlays(|kept| kept.insert(overlay));
        }
        Ok(())
    }

    /// Adds the log's events up to `head` to `overlay`.
    async fn extend_overlay(&self, mut overlay: Overlay, head: &Head) -> Result<Overlay, Error> {
        let range = overlay.range.clone();
        let until = overlay.until;
        self.mirror.visit_log(&range, until, head, |event| overlay.add(event)).await?;
        overlay.until = until.max(head.revision);
        Ok(overlay)
    }

    /// Returns the overlay that an earlier page of the same range read has cached, or a new one for all of `range`.
    /// Returns `None` if there is no memory for a new one.
    fn shared_overlay(&self, range: &KeyRange, revision: i64, after: i64, head: &Head) -> Option<Overlay> {
        let mirror = self.mirror;
        if let Some(kept) = mirror.with_overlays(|kept| kept.take(head, revision, range, after)) {
            probe!(Etcd, "a page of an etcd list uses the pass over the log of an earlier page");
            return Some(kept);
        }
        let bytes_max = mirror.limits().part_bytes.max(mirror.tail_bytes() / 2);
        let permit = mirror.host().reserve_memory(Pool::Events, bytes_max)?;
        Some(Overlay::new(head, revision, range.clone(), after, bytes_max).with_memory(permit))
    }
}
