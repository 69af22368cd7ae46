//! Reads a keyspace at one revision, from rows that may be older or newer than that.
//!
//! The order is the mark, the rows, the head, and then the log from the lower of mark and revision up to that head. A
//! key without an event there had no change in all that time, so its row is right. Any other key has the contents after
//! its last event up to the revision, or else those before its first later one.
//!
//! The rows mostly come from this node's own replica, see [`super::marks`]. A request reads them [ahead](super::ahead), so
//! that one head serves them all, and it takes one round trip.

use std::{
    sync::{Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use matrixkv_base::{planted, probe::probe, types::KeyRange};

use super::{
    mirror::Mirror,
    overlay::Overlay,
    page::{Page, Want},
    stored::Stored,
    turns::PageTurn,
};
use crate::{
    format::{Cause, Error, proto::KeyValue, rows::Head},
    host::{Budget, Permit, Pool, Queue},
};

/// A read begins again so often if the log was trimmed under it.
const TRIES: usize = 4;

/// Hears of each step of a sequencer's work, so that a long round is not taken for one that hangs.
pub(crate) trait Observer: Sync {
    fn note_progress(&self);
}

pub(crate) struct View<'a> {
    pub mirror: &'a Mirror,
    /// The first read sets it, so that it needs only one sync.
    head: OnceLock<Head>,
    /// A sequencer needs no sync, since its commit shows that the head has not changed.
    sequencer: Option<&'a dyn Observer>,
    /// The time for which a page may wait for its memory.
    patience: Duration,
    /// Rows that were read before the head.
    ahead: Mutex<Vec<Early>>,
}

/// Rows that wait for a head, with their memory.
struct Early {
    range: KeyRange,
    want: Want,
    stored: Stored,
    _turn: Option<PageTurn>,
    _memory: Vec<Permit<'static>>,
}

impl<'a> View<'a> {
    /// The keyspace at a moment after now.
    pub fn new(mirror: &'a Mirror, patience: Duration) -> View<'a> {
        View { mirror, head: OnceLock::new(), sequencer: None, patience, ahead: Mutex::default() }
    }

    /// The keyspace at `head`. No result counts until the head is found unchanged.
    pub fn of_sequencer(mirror: &'a Mirror, head: Head, observer: &'a dyn Observer) -> View<'a> {
        View { mirror, head: head.into(), sequencer: Some(observer), patience: Duration::ZERO, ahead: Mutex::default() }
    }

    pub fn is_of_sequencer(&self) -> bool {
        self.sequencer.is_some()
    }

    /// A read or a staged part is done.
    pub(super) fn note_progress(&self) {
        self.sequencer.iter().for_each(|sequencer| sequencer.note_progress());
    }

    pub async fn head(&self) -> Result<&Head, Error> {
        if let Some(head) = self.head.get() {
            return Ok(head);
        }
        let head = self.mirror.sync().await?;
        Ok(self.head.get_or_init(|| head))
    }

    /// The contents of a key, at the revision of the view.
    pub async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        // A key that is not cached needs its row before the head, or it would take two syncs.
        if self.mirror.has_cached(key)
            && let Some(kv) = self.mirror.cached(key, self.head().await?)
        {
            probe!(Etcd, !self.is_of_sequencer(), "a get of an etcd key is answered from its node's cache");
            return Ok(Some(kv));
        }
        let kv = Box::pin(self.page(&KeyRange::of_key(key), Want::Key, None)).await?.kvs.pop();
        // A sequencer's read may be wrong, since nothing has shown yet that its head is current.
        if let Some(kv) = kv.as_ref().filter(|_| !self.is_of_sequencer()) {
            self.mirror.cache(kv, self.head().await?);
        }
        Ok(kv)
    }

    fn ahead(&self) -> MutexGuard<'_, Vec<Early>> {
        self.ahead.lock().expect("no holder panics")
    }

    /// Reads the rows for a later [`Self::page`] with the same arguments. Gives their bytes and the start of the next page,
    /// or `None` if a further page of a list would have to wait.
    pub(super) async fn read_ahead(
        &self,
        range: &KeyRange,
        want: Want,
    ) -> Result<Option<(usize, Option<Vec<u8>>)>, Error> {
        let turn = match want {
            Want::Key => None,
            _ if self.ahead().iter().all(|early| early.want == Want::Key) => {
                Some(self.mirror.turns().page(self.patience).await?)
            }
            _ => match self.mirror.turns().try_page() {
                None => return Ok(None),
                turn => turn,
            },
        };
        let early = self.read_rows(range, want, turn).await?;
        assert!(self.head.get().is_none(), "the head is read after the rows");
        let found = (early.stored.page.bytes(), early.stored.page.next.clone());
        self.ahead().push(early);
        Ok(Some(found))
    }

    fn take_early(&self, range: &KeyRange, want: Want) -> Option<Stored> {
        let mut ahead = self.ahead();
        let place = ahead.iter().position(|early| early.want == want && early.range == *range)?;
        // A compare and an operation often name the same key.
        Some(if want == Want::Key { ahead[place].stored.clone() } else { ahead.remove(place).stored })
    }

    /// The sync after this may take long, and meanwhile further reads get their pages. So the rows count as an answer.
    async fn read_rows(&self, range: &KeyRange, want: Want, mut turn: Option<PageTurn>) -> Result<Early, Error> {
        let before = match self.mirror.known() {
            Some(known) => known,
            None => self.mirror.sync().await?,
        };
        let stored = Stored::read(self.mirror, range, want, &before, self.mirror.turns().queue()).await?;
        let bytes = stored.page.bytes();
        turn.iter_mut().for_each(|turn| turn.shrink(bytes));
        let pool = if want == Want::Key { Pool::Answers } else { Pool::Lists };
        let mut budget = Budget::new(self.mirror.host(), pool, usize::MAX);
        budget.take(bytes)?;
        Ok(Early { range: range.clone(), want, stored, _turn: turn, _memory: budget.into_permits() })
    }

    /// The rows of a page, and a head that was read after them.
    async fn rows_and_head(&self, range: &KeyRange, want: Want) -> Result<(Stored, Head), Error> {
        if self.is_of_sequencer() {
            let head = self.head().await?;
            let stored = Stored::read(self.mirror, range, want, head, Queue::Node).await?;
            self.note_progress();
            return Ok((stored, head.clone()));
        }
        if !self.ahead().is_empty() {
            let head = self.head().await?;
            if let Some(stored) = self.take_early(range, want) {
                return Ok((stored, head.clone()));
            }
        }
        let mut turn = None;
        if want != Want::Key {
            self.ahead().retain(|early| early.want == Want::Key);
            turn = Some(self.mirror.turns().page(self.patience).await?);
        }
        let early = self.read_rows(range, want, turn).await?;
        let head = self.mirror.sync().await?;
        Ok((early.stored, head))
    }

    /// The first keys of `range`, at an earlier revision or at that of the view.
    pub async fn page(&self, range: &KeyRange, want: Want, revision: Option<i64>) -> Result<Page, Error> {
        for _ in 0..TRIES {
            let (Stored { mut page, generation, mark }, after) = self.rows_and_head(range, want).await?;
            let own = self.head.get_or_init(|| after.clone());
            if own.generation != after.generation {
                return Err(Cause::Compacted.into());
            }
            if generation == after.generation {
                planted!(EtcdReadWithoutLog, return Ok(page));
                let revision = revision.unwrap_or(own.revision);
                match self.correct(&mut page, range, want, revision, mark, &after).await {
                    Err(why) if why.is(Cause::Compacted) && revision >= self.mirror.sync().await?.compacted => {}
                    result => return result.map(|()| page),
                }
            }
            self.ahead().clear();
        }
        Err(Error::torn("the log lacks a revision that is not compacted"))
    }

    /// Makes a page of rows right for `revision`. It ends the page early if the log has too much to add.
    async fn correct(
        &self,
        page: &mut Page,
        range: &KeyRange,
        want: Want,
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
        let is_costly = !matches!(want, Want::Key) && !mirror.has_in_tail(after, head);
        let for_all_pages = if is_costly { self.overlay_of_list(range, revision, after, head) } else { None };
        let of_page = || Overlay::new(head, revision, window.clone(), after, page_bytes);
        let mut overlay = self.extend(for_all_pages.unwrap_or_else(of_page), head).await?;
        // New events of earlier pages have taken the room of this one.
        if !overlay.range.contains(&window.start) {
            overlay = self.extend(of_page(), head).await?;
        }
        let (changes, end) = overlay.first_in(&window, page_bytes);
        if let Some(end) = end {
            probe!(Etcd, "the log ends a page of an etcd read early");
            page.kvs.retain(|kv| kv.key < end);
            page.next = Some(end);
        }
        page.change(changes);
        if is_costly {
            mirror.overlays(|kept| kept.keep(overlay));
        }
        Ok(())
    }

    /// Adds the events up to `head`.
    async fn extend(&self, mut overlay: Overlay, head: &Head) -> Result<Overlay, Error> {
        let (range, until) = (overlay.range.clone(), overlay.until);
        self.mirror.visit_log(&range, until, head, |event| overlay.add(event)).await?;
        overlay.until = until.max(head.revision);
        Ok(overlay)
    }

    /// The overlay of an earlier page of the same list, or a new one for all of `range` if there is memory for it.
    fn overlay_of_list(&self, range: &KeyRange, revision: i64, after: i64, head: &Head) -> Option<Overlay> {
        let mirror = self.mirror;
        if let Some(kept) = mirror.overlays(|kept| kept.take(head, revision, range, after)) {
            probe!(Etcd, "a page of an etcd list uses the pass over the log of an earlier page");
            return Some(kept);
        }
        let bytes_max = mirror.limits().part_bytes.max(mirror.tail_bytes() / 2);
        let permit = mirror.host().memory(Pool::Events, bytes_max)?;
        Some(Overlay::new(head, revision, range.clone(), after, bytes_max).with_memory(permit))
    }
}
