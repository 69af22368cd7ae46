//! Reads a keyspace at one revision, from rows that may be older or newer than that.
//!
//! The order is the mark, the rows, the head, and then the log from the lower of mark and revision up to that head. A
//! key without an event there had no change in all that time, so its row is right. Any other key has the contents after
//! its last event up to the revision, or else those before its first later one.

use std::sync::OnceLock;

use bytes::Bytes;
use matrixkv_base::{planted, probe::probe, types::KeyRange, wire::ScanDetail};
use prost::Message;

use super::{
    mirror::Mirror,
    overlay::{Changes, Overlay},
};
use crate::{
    format::{Cause, Error, proto::KeyValue, rows::Head},
    host::{Budget, Pool},
};

/// A read begins again so often if the log was trimmed under it.
const TRIES: usize = 4;

/// The first keys of a range, ascending.
pub(crate) struct Page {
    pub kvs: Vec<KeyValue>,
    /// The start of the rest of the range, if there is one.
    pub next: Option<Vec<u8>>,
}

/// The rows that a read needs.
#[derive(Clone, Copy)]
pub(crate) enum Want {
    /// The one at the start of the range.
    Key,
    /// About so many.
    Values(usize),
    /// About so many, of which only the keys count.
    Keys(usize),
}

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
}

impl<'a> View<'a> {
    /// The keyspace at a moment after now.
    pub fn new(mirror: &'a Mirror) -> View<'a> {
        View { mirror, head: OnceLock::new(), sequencer: None }
    }

    /// The keyspace at `head`. No result counts until the head is found unchanged.
    pub fn of_sequencer(mirror: &'a Mirror, head: Head, observer: &'a dyn Observer) -> View<'a> {
        View { mirror, head: head.into(), sequencer: Some(observer) }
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

    /// The first keys of `range`, at an earlier revision or at that of the view.
    pub async fn page(&self, range: &KeyRange, want: Want, revision: Option<i64>) -> Result<Page, Error> {
        for _ in 0..TRIES {
            let before = match self.mirror.known() {
                _ if self.is_of_sequencer() => self.head().await?.clone(),
                Some(known) => known,
                None => self.mirror.sync().await?,
            };
            let mut page = self.rows(range, want, &before).await?;
            self.note_progress();
            // The sync may take long, and meanwhile further reads get their pages.
            let mut budget = Budget::new(self.mirror.host(), Pool::Answers, usize::MAX);
            if !self.is_of_sequencer() {
                budget.take(page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum())?;
            }
            let after = if self.is_of_sequencer() { before.clone() } else { self.mirror.sync().await? };
            let own = self.head.get_or_init(|| after.clone());
            if own.generation != after.generation {
                return Err(Cause::Compacted.into());
            }
            if before.generation != after.generation {
                continue;
            }
            planted!(EtcdReadWithoutLog, return Ok(page));
            let revision = revision.unwrap_or(own.revision);
            match self.correct(&mut page, range, want, revision, before.applied, &after).await {
                Err(why) if why.is(Cause::Compacted) && revision >= self.mirror.sync().await?.compacted => {}
                result => return result.map(|()| page),
            }
        }
        Err(Error::torn("the log lacks a revision that is not compacted"))
    }

    /// The current rows as they are. `before` is a head from before now.
    async fn rows(&self, range: &KeyRange, want: Want, before: &Head) -> Result<Page, Error> {
        let Mirror { rows, .. } = self.mirror;
        let (detail, rows_max) = match want {
            // The log decides about this key, and the applier may be holding its row.
            Want::Key if self.mirror.has_recent_event(range, before) => {
                return Ok(Page { kvs: Vec::new(), next: None });
            }
            Want::Key => {
                let row = self.mirror.storage().get(rows.current(&range.start)).await?;
                let kv = row.map(|row| decode(Bytes::copy_from_slice(&range.start), row)).transpose()?;
                return Ok(Page { kvs: Vec::from_iter(kv), next: None });
            }
            Want::Values(rows_max) => (ScanDetail::Values, rows_max),
            Want::Keys(rows_max) => (ScanDetail::Keys, rows_max),
        };
        let prefix = rows.current(&[]);
        let end = if range.end.is_empty() { KeyRange::of_prefix(&prefix).end } else { rows.current(&range.end).into() };
        let stored = KeyRange { start: rows.current(&range.start).into(), end };
        let (found, next) =
            self.mirror.storage().scan(stored, detail, rows_max, self.mirror.limits().part_bytes).await?;
        let kvs = found.into_iter().map(|(key, row)| decode(key.slice(prefix.len()..), row));
        Ok(Page { kvs: kvs.collect::<Result<_, _>>()?, next: next.map(|next| next[prefix.len()..].to_vec()) })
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
        let (mirror, after) = (self.mirror, mark.min(revision));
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

impl Page {
    /// Applies changes of keys that lie within this page.
    pub fn change(&mut self, changes: Changes) {
        if !changes.is_empty() {
            self.kvs.retain(|kv| !changes.contains_key(&kv.key));
            self.kvs.extend(changes.into_values().flatten());
            self.kvs.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }
}

fn decode(key: Bytes, row: Bytes) -> Result<KeyValue, Error> {
    Ok(KeyValue { key, ..KeyValue::decode(row).map_err(|_| Error::torn("the row of a key is malformed"))? })
}
