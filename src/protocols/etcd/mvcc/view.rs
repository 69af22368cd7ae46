//! Reads a keyspace at one revision, using per-key rows that may be older or newer than that revision.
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

use matrixkv_base::{probe::probe, types::KeyRange};

use super::{
    keyspace_cache::KeyspaceCache,
    overlay::RevisionOverlay,
    page::{KeyValuePage, PageReadMode},
    read_queues::PageMemoryPermit,
    stored::StoredPage,
};
use crate::{
    format::{Error, ErrorCause, proto::KeyValue, rows::Head},
    host::{MemoryBudget, MemoryPoolKind, Permit, ScanQueueChoice},
};

/// The maximum number of attempts of a read. A read is retried if the log is trimmed while it runs.
const READ_ATTEMPTS: usize = 4;

/// An observer that is notified each time the sequencer (the task that orders a keyspace's writes) completes a storage
/// access. This keeps a long batch of writes from being mistaken for a hang.
pub(crate) trait SequencerProgressObserver: Sync {
    fn record_progress(&self);
}

/// A consistent, read-only view of a keyspace at one revision.
pub(crate) struct KeyspaceView<'a> {
    pub cache: &'a KeyspaceCache,
    /// The keyspace's head (metadata) row, which fixes the revision that this view reads at. It is set by the view's
    /// first read of key rows, which must read the head afterwards anyway, to find the log events that may have changed
    /// those rows.
    head_row: OnceLock<Head>,
    /// The observer to notify after each storage access. Set only if the view belongs to a write sequencer (the task
    /// that orders a keyspace's writes). Such a view never reads `head_row` from the cluster, because the sequencer's
    /// commit verifies that the row is unchanged.
    sequencer_progress_observer: Option<&'a dyn SequencerProgressObserver>,
    page_memory_timeout: Duration,
    /// Rows that were fetched for the request before the head row was read. Every read of rows must be validated by a
    /// later read of the head, so fetching all rows first needs only one read of the head.
    prefetched: Mutex<Vec<PrefetchedPage>>,
}

/// Rows that were prefetched for a request, along with the permits for their memory.
struct PrefetchedPage {
    range: KeyRange,
    mode: PageReadMode,
    stored_page: StoredPage,
    _page_permit: Option<PageMemoryPermit>,
    _memory_permits: Vec<Permit<'static>>,
}

impl<'a> KeyspaceView<'a> {
    /// Returns a linearizable view, whose revision is fixed by a read of the head (the keyspace's metadata row) that
    /// begins after this call.
    pub fn new(cache: &'a KeyspaceCache, page_memory_timeout: Duration) -> KeyspaceView<'a> {
        KeyspaceView {
            cache,
            head_row: OnceLock::new(),
            sequencer_progress_observer: None,
            page_memory_timeout,
            prefetched: Mutex::default(),
        }
    }

    /// Returns a view for the keyspace's write sequencer, as of `head` (the keyspace's metadata row). What is read
    /// through it is valid only once the sequencer has confirmed that the stored row still equals `head`.
    pub fn for_sequencer(
        cache: &'a KeyspaceCache,
        head: Head,
        observer: &'a dyn SequencerProgressObserver,
    ) -> KeyspaceView<'a> {
        KeyspaceView {
            cache,
            head_row: head.into(),
            sequencer_progress_observer: Some(observer),
            page_memory_timeout: Duration::ZERO,
            prefetched: Mutex::default(),
        }
    }

    pub fn is_for_sequencer(&self) -> bool {
        self.sequencer_progress_observer.is_some()
    }

    /// Tells the write sequencer that owns this view, if any, that a storage access has completed, so that it does not
    /// count as stalled.
    pub(super) fn record_sequencer_progress(&self) {
        self.sequencer_progress_observer.iter().for_each(|sequencer| sequencer.record_progress());
    }

    pub async fn head_row(&self) -> Result<&Head, Error> {
        if let Some(head) = self.head_row.get() {
            return Ok(head);
        }
        let head = self.cache.read_linearizable_head().await?;
        Ok(self.head_row.get_or_init(|| head))
    }

    /// Returns the contents of `key` at the view's revision.
    pub async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        // Try the cache of recently used keys first. A cache lookup needs the keyspace's metadata row (the head), but
        // fetch the head only if the key is cached. On a cache miss, the head must be read after the key is read from
        // storage, so fetching it here would mean fetching it twice.
        if self.cache.has_cached_key(key)
            && let Some(kv) = self.cache.cached_key(key, self.head_row().await?)
        {
            probe!(Etcd, !self.is_for_sequencer(), "a get of an etcd key is answered from its node's cache");
            return Ok(Some(kv));
        }
        let kv = Box::pin(self.read_first_page(&KeyRange::of_key(key), PageReadMode::SingleKey, None)).await?.kvs.pop();
        // Cache the key only if it was read for a client. The write sequencer reads at a revision that it only assumes
        // to be the latest until its commit succeeds, so what it reads may be stale.
        if let Some(kv) = kv.as_ref().filter(|_| !self.is_for_sequencer()) {
            self.cache.cache_key_value(kv, self.head_row().await?);
        }
        Ok(kv)
    }

    fn prefetched(&self) -> MutexGuard<'_, Vec<PrefetchedPage>> {
        self.prefetched.lock().expect("lock poisoned")
    }

    /// Prefetches the rows for a later call of [`Self::read_first_page`] with the same arguments. Returns their size
    /// and the start of the next page. Returns `None` if the view already holds a prefetched page, and memory for a
    /// further page is not immediately available.
    pub(super) async fn prefetch(
        &self,
        range: &KeyRange,
        mode: PageReadMode,
    ) -> Result<Option<(usize, Option<Vec<u8>>)>, Error> {
        let page_permit = match mode {
            PageReadMode::SingleKey => None,
            _ if self.prefetched().iter().all(|entry| entry.mode == PageReadMode::SingleKey) => {
                Some(self.cache.read_queues().acquire_page_memory(self.page_memory_timeout).await?)
            }
            _ => match self.cache.read_queues().try_acquire_page_memory() {
                None => return Ok(None),
                page_permit => page_permit,
            },
        };
        let entry = self.read_rows(range, mode, page_permit).await?;
        assert!(self.head_row.get().is_none(), "rows must be prefetched before the head is read");
        let found = (entry.stored_page.page.bytes(), entry.stored_page.page.next_page_start.clone());
        self.prefetched().push(entry);
        Ok(Some(found))
    }

    fn take_prefetched(&self, range: &KeyRange, mode: PageReadMode) -> Option<StoredPage> {
        let mut entries = self.prefetched();
        let index = entries.iter().position(|entry| entry.mode == mode && entry.range == *range)?;
        // Keep the prefetched row of a single key for reuse, because a transaction often both compares and reads the
        // same key. A page of a range is used only once.
        Some(if mode == PageReadMode::SingleKey {
            entries[index].stored_page.clone()
        } else {
            entries.remove(index).stored_page
        })
    }

    /// Reads the stored rows of a page, and charges them to the memory for responses. The charge is needed because the
    /// rows are held while the keyspace's head (metadata) row is read, and other requests keep fetching pages if that
    /// is slow.
    async fn read_rows(
        &self,
        range: &KeyRange,
        mode: PageReadMode,
        mut page_permit: Option<PageMemoryPermit>,
    ) -> Result<PrefetchedPage, Error> {
        let before = match self.cache.cached_head() {
            Some(head) => head,
            None => self.cache.read_linearizable_head().await?,
        };
        let stored_page =
            StoredPage::read(self.cache, range, mode, &before, self.cache.read_queues().client_scan_queue()).await?;
        let bytes = stored_page.page.bytes();
        page_permit.iter_mut().for_each(|page_permit| page_permit.shrink(bytes));
        let pool = if mode == PageReadMode::SingleKey { MemoryPoolKind::Responses } else { MemoryPoolKind::RangeReads };
        let mut budget = MemoryBudget::new(self.cache.host(), pool, usize::MAX);
        budget.charge(bytes)?;
        Ok(PrefetchedPage {
            range: range.clone(),
            mode,
            stored_page,
            _page_permit: page_permit,
            _memory_permits: budget.into_permits(),
        })
    }

    /// Returns the stored rows of a page, and a head (the keyspace's metadata row) that was read after them.
    async fn read_page_and_head_row(&self, range: &KeyRange, mode: PageReadMode) -> Result<(StoredPage, Head), Error> {
        if self.is_for_sequencer() {
            let head = self.head_row().await?;
            let stored = StoredPage::read(self.cache, range, mode, head, ScanQueueChoice::Background).await?;
            self.record_sequencer_progress();
            return Ok((stored, head.clone()));
        }
        if !self.prefetched().is_empty() {
            let head = self.head_row().await?;
            if let Some(stored) = self.take_prefetched(range, mode) {
                return Ok((stored, head.clone()));
            }
        }
        let mut page_permit = None;
        if mode != PageReadMode::SingleKey {
            self.prefetched().retain(|entry| entry.mode == PageReadMode::SingleKey);
            page_permit = Some(self.cache.read_queues().acquire_page_memory(self.page_memory_timeout).await?);
        }
        let entry = self.read_rows(range, mode, page_permit).await?;
        let head = self.cache.read_linearizable_head().await?;
        Ok((entry.stored_page, head))
    }

    /// Returns the first page of `range` at `revision`, or at the view's revision if that is `None`.
    pub async fn read_first_page(
        &self,
        range: &KeyRange,
        mode: PageReadMode,
        revision: Option<i64>,
    ) -> Result<KeyValuePage, Error> {
        for _ in 0..READ_ATTEMPTS {
            let (StoredPage { mut page, keyspace_generation, applied_revision }, after) =
                self.read_page_and_head_row(range, mode).await?;
            let view_head = self.head_row.get_or_init(|| after.clone());
            if view_head.generation != after.generation {
                return Err(ErrorCause::Compacted.into());
            }
            if keyspace_generation == after.generation {
                let revision = revision.unwrap_or(view_head.revision);
                match self.adjust_page_to_revision(&mut page, range, mode, revision, applied_revision, &after).await {
                    Err(error)
                        if error.is(ErrorCause::Compacted)
                            && revision >= self.cache.read_linearizable_head().await?.compacted => {}
                    result => return result.map(|()| page),
                }
            }
            self.prefetched().clear();
        }
        Err(Error::corrupt("the log lacks a revision that is not compacted"))
    }

    /// Corrects a page of stored rows to their state at `revision`, by replaying the log. Shortens the page if the log
    /// adds too much data to it.
    async fn adjust_page_to_revision(
        &self,
        page: &mut KeyValuePage,
        range: &KeyRange,
        mode: PageReadMode,
        revision: i64,
        applied: i64,
        head: &Head,
    ) -> Result<(), Error> {
        let cache = self.cache;
        let after = applied.min(revision);
        let window =
            KeyRange { start: range.start.clone(), end: page.next_page_start.clone().unwrap_or(range.end.clone()) };
        if after >= head.revision || !window.contains(&window.start) {
            return Ok(());
        }
        let page_bytes = cache.limits().row_and_page_bytes_max;
        let is_costly = !matches!(mode, PageReadMode::SingleKey) && !cache.has_cached_log_after(after, head);
        let shared = if is_costly { self.cached_or_new_overlay(range, revision, after, head) } else { None };
        let new_page_overlay = || RevisionOverlay::new(head, revision, window.clone(), after, page_bytes);
        let mut overlay = self.extend_overlay(shared.unwrap_or_else(new_page_overlay), head).await?;
        // All pages of this read share one overlay, which holds the key changes obtained by replaying the event log. An
        // overlay that grows too large drops its highest keys. If it no longer covers this page, build a separate
        // overlay for the page.
        if !overlay.range.contains(&window.start) {
            overlay = self.extend_overlay(new_page_overlay(), head).await?;
        }
        let (changes, end) = overlay.changes_in(&window, page_bytes);
        if let Some(end) = end {
            probe!(Etcd, "the log ends a page of an etcd read early");
            page.kvs.retain(|kv| kv.key < end);
            page.next_page_start = Some(end);
        }
        page.apply_changes(changes);
        if is_costly {
            cache.with_overlays(|kept| kept.insert(overlay));
        }
        Ok(())
    }

    /// Replays further events of the keyspace's log into `overlay`, the corrections to the stored rows, up to the
    /// revision in `head`.
    async fn extend_overlay(&self, mut overlay: RevisionOverlay, head: &Head) -> Result<RevisionOverlay, Error> {
        let range = overlay.range.clone();
        let until = overlay.last_replayed_revision;
        self.cache.visit_log(&range, until, head, |event| overlay.add(event)).await?;
        overlay.last_replayed_revision = until.max(head.revision);
        Ok(overlay)
    }

    /// Returns the overlay for a range read at `revision`: the corrections, replayed from the keyspace's event log,
    /// that bring the stored rows to that revision. Reuses the one that an earlier page of the read has cached, or
    /// creates one for all of `range`. Returns `None` if there is no memory for a new one.
    fn cached_or_new_overlay(
        &self,
        range: &KeyRange,
        revision: i64,
        after: i64,
        head: &Head,
    ) -> Option<RevisionOverlay> {
        let cache = self.cache;
        if let Some(kept) = cache.with_overlays(|kept| kept.take_matching_overlay(head, revision, range, after)) {
            probe!(Etcd, "a page of an etcd list uses the pass over the log of an earlier page");
            return Some(kept);
        }
        let bytes_max = cache.limits().row_and_page_bytes_max.max(cache.log_tail_cache_bytes() / 2);
        let permit = cache.host().reserve_memory(MemoryPoolKind::Events, bytes_max)?;
        Some(RevisionOverlay::new(head, revision, range.clone(), after, bytes_max).with_memory_permit(permit))
    }
}
