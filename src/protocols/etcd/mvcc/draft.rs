//! A *draft* ([`UncommittedKeyspace`]) holds the revisions that a sequencer (the task that orders a keyspace's writes)
//! has evaluated but not yet committed, layered on top of its [`KeyspaceView`] of the keyspace. Read-only requests use
//! a draft that stays empty.

use std::{collections::BTreeSet, mem, ops::Bound};

use bytes::Bytes;
use futures_util::{TryStreamExt, stream::FuturesOrdered};
use matrixkv_base::{probe::probe, types::KeyRange, wire::Edit};
use prost::Message;

use super::{
    overlay::Changes,
    page::{KeyValuePage, PageReadMode},
    view::KeyspaceView,
};
use crate::format::{
    Error,
    proto::{DELETE, Event, KeyValue, PUT},
    rows::{LogRow, PartBounds},
};

/// The maximum number of keys that are read concurrently. It is about the number of commands in one commit.
const CONCURRENT_READS_MAX: usize = 512;

/// A view of a keyspace, plus the uncommitted changes made on top of it.
pub(crate) struct UncommittedKeyspace<'a> {
    pub view: KeyspaceView<'a>,
    /// The number of uncommitted revisions to which no more events will be added. A revision whose request is still
    /// being evaluated is not counted.
    completed_revision_count: i64,
    /// Whether the request being evaluated has already added an event to the keyspace's next revision.
    is_revision_in_progress: bool,
    /// The contents of the keys that uncommitted requests have changed, or that were prefetched. For a key that is also
    /// within a range in `deleted_ranges`, the entry here takes precedence.
    changed_or_prefetched_keys: Changes,
    /// The key ranges that uncommitted requests have deleted.
    deleted_ranges: Vec<KeyRange>,
    /// The uncommitted events that are still in memory. In a large commit, they follow the events that were already
    /// written ahead to separate rows, which `staged_part_bounds` describes.
    events: Vec<Event>,
    event_bytes: usize,
    /// The key bounds of each part row (*staged part*) written so far. If the events of a commit do not fit into its
    /// single row in the log, they are written to such rows ahead of the commit.
    staged_part_bounds: Vec<PartBounds>,
    /// The number of keys that the next call of [`Self::get_batch`] reads concurrently.
    read_concurrency: usize,
}

impl<'a> UncommittedKeyspace<'a> {
    pub fn new(view: KeyspaceView<'a>) -> UncommittedKeyspace<'a> {
        let (changed_or_prefetched_keys, deleted_ranges, events, staged_part_bounds) = Default::default();
        UncommittedKeyspace {
            view,
            completed_revision_count: 0,
            is_revision_in_progress: false,
            changed_or_prefetched_keys,
            deleted_ranges,
            events,
            event_bytes: 0,
            staged_part_bounds,
            read_concurrency: CONCURRENT_READS_MAX,
        }
    }

    /// Returns the keyspace's revision including the uncommitted changes. A revision counts as soon as it has its first
    /// change, even if more changes may follow.
    pub async fn revision(&self) -> Result<i64, Error> {
        Ok(self.view.head_row().await?.revision
            + self.completed_revision_count
            + i64::from(self.is_revision_in_progress))
    }

    /// Returns whether the request being evaluated has already changed a key, which starts a new revision. If that
    /// request then fails, all uncommitted changes must be discarded.
    pub fn is_revision_in_progress(&self) -> bool {
        self.is_revision_in_progress
    }

    /// Completes the current revision, if it has events, so that the next change starts a new one.
    pub fn complete_revision(&mut self) {
        self.completed_revision_count += i64::from(mem::take(&mut self.is_revision_in_progress));
    }

    pub fn has_completed_revisions(&self) -> bool {
        self.completed_revision_count > 0
    }

    /// Returns whether the uncommitted events no longer fit into one row of the keyspace's log. If so, some of them may
    /// already have been written to storage in [part rows](LogRow::parts).
    pub fn has_staged_commit_parts(&self) -> bool {
        !self.staged_part_bounds.is_empty()
    }

    /// Returns whether the uncommitted changes are so large that further requests must wait for the next commit. The
    /// threshold leaves enough room that the events of one more ordinary request still fit into the row in which the
    /// log stores this commit.
    pub fn is_full(&self) -> bool {
        self.has_staged_commit_parts() || self.event_bytes > self.view.cache.limits().row_and_page_bytes_max / 2
    }

    /// Converts these uncommitted changes into a row for the keyspace's log. Returns `None` if they contain no
    /// revisions.
    pub async fn into_log_row(self) -> Result<Option<LogRow>, Error> {
        assert!(!self.is_revision_in_progress, "cannot commit while a revision is in progress");
        let (after, commits) = self.view.head_row().await.map(|head| (head.revision, head.commits))?;
        let UncommittedKeyspace { completed_revision_count: revisions, events, staged_part_bounds: parts, .. } = self;
        Ok((revisions > 0).then_some(LogRow { after, last: after + revisions, events, parts, commits }))
    }

    pub async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        match self.changed_or_prefetched_keys.get(key) {
            Some(known) => Ok(known.clone()),
            None if self.is_deleted(key) => Ok(None),
            None => self.view.get(key).await,
        }
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        self.deleted_ranges.iter().any(|range| range.contains(key))
    }

    /// Reads the first few of `keys` concurrently, and returns their contents in order. Reads at least one key, and
    /// stops once the total size of the values exceeds the byte limit of a page.
    pub(super) async fn get_batch(&mut self, keys: &[Bytes]) -> Result<Vec<Option<KeyValue>>, Error> {
        let mut reads = FuturesOrdered::from_iter(keys.iter().take(self.read_concurrency).map(|key| self.get(key)));
        let mut found = Vec::new();
        let mut bytes = 0;
        while bytes <= self.view.cache.limits().row_and_page_bytes_max
            && let Some(kv) = reads.try_next().await?
        {
            bytes += kv.as_ref().map_or(0, |kv| kv.value.len());
            found.push(kv);
        }
        // Adapt the number of concurrent reads for the next batch. If this batch reached its size limit before all
        // reads were consumed, the remaining reads were wasted, so start only as many as were used. Otherwise start
        // twice as many.
        let concurrent_reads = if reads.is_empty() { 2 * self.read_concurrency } else { found.len() };
        drop(reads);
        self.read_concurrency = concurrent_reads.min(CONCURRENT_READS_MAX);
        Ok(found)
    }

    /// Reads `keys` concurrently and caches their contents, so that they need not be read one by one later. Stops once
    /// the values read exceed the size limit of one page.
    pub async fn prefetch(&mut self, keys: BTreeSet<Bytes>) -> Result<(), Error> {
        let mut keys = &Vec::from_iter(keys)[..];
        let mut bytes = 0;
        while !keys.is_empty() && bytes <= self.view.cache.limits().row_and_page_bytes_max {
            let found = self.get_batch(keys).await?;
            bytes += found.iter().flatten().map(|kv| kv.value.len()).sum::<usize>();
            let (read, rest) = keys.split_at(found.len());
            self.changed_or_prefetched_keys.extend(read.iter().cloned().zip(found));
            keys = rest;
        }
        Ok(())
    }

    /// Returns the first page of `range` as of the committed `revision`. If `revision` is `None`, returns the latest
    /// contents instead, including the uncommitted changes collected in `self`.
    pub async fn read_page(
        &self,
        range: &KeyRange,
        mode: PageReadMode,
        revision: Option<i64>,
    ) -> Result<KeyValuePage, Error> {
        if revision.is_none() && matches!(mode, PageReadMode::SingleKey) {
            return Ok(KeyValuePage { kvs: Vec::from_iter(self.get(&range.start).await?), next_page_start: None });
        }
        let mut page = self.view.read_first_page(range, mode, revision).await?;
        if revision.is_none() {
            page.kvs.retain(|kv| !self.is_deleted(&kv.key));
            let end = page.next_page_start.as_deref().unwrap_or(&range.end);
            let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end) };
            let known = self.changed_or_prefetched_keys.range::<[u8], _>((Bound::Included(&range.start[..]), end));
            let changes = known.map(|(key, kv)| (key.clone(), kv.clone())).collect();
            page.apply_changes(changes);
        }
        Ok(page)
    }

    /// Sets the value and the lease of `key`. `before` must be the result of [`Self::get`] for that key.
    pub async fn put(&mut self, key: Bytes, value: Bytes, lease: i64, before: Option<KeyValue>) -> Result<(), Error> {
        self.is_revision_in_progress = true;
        let mod_revision = self.revision().await?;
        let (create_revision, version) =
            before.as_ref().map_or((mod_revision, 0), |kv| (kv.create_revision, kv.version));
        let kv = KeyValue { key: key.clone(), create_revision, mod_revision, version: version + 1, value, lease };
        self.changed_or_prefetched_keys.insert(key, Some(kv.clone()));
        self.push(Event { kind: PUT, kv: Some(kv), prev_kv: before }).await
    }

    /// Deletes all keys in `range`, calling `visit` for each one first. Memory usage does not grow with the size of the
    /// range.
    pub async fn delete(
        &mut self,
        range: &KeyRange,
        mode: PageReadMode,
        mut visit: impl FnMut(&KeyValue) -> Result<(), Error> + Send,
    ) -> Result<(), Error> {
        let mut rest = Some(range.clone());
        while let Some(part) = rest {
            let KeyValuePage { kvs, next_page_start: next } = self.read_page(&part, mode, None).await?;
            for kv in kvs {
                visit(&kv)?;
                if let Some(known) = self.changed_or_prefetched_keys.get_mut(&kv.key) {
                    *known = None;
                }
                self.push_deletion(kv).await?;
            }
            rest = next.map(|start| KeyRange { start, end: part.end });
        }
        self.deleted_ranges.push(range.clone());
        Ok(())
    }

    /// Deletes a key because its lease is being revoked.
    pub async fn delete_leased_key(&mut self, kv: KeyValue) -> Result<(), Error> {
        // Record the deletion, so that later requests in the same commit see it. That is unnecessary once the commit
        // has grown too large for one row of the event log. Such a commit accepts no further requests, so none could
        // read the key.
        if !self.has_staged_commit_parts() {
            self.changed_or_prefetched_keys.insert(kv.key.clone(), None);
        }
        self.push_deletion(kv).await
    }

    async fn push_deletion(&mut self, before: KeyValue) -> Result<(), Error> {
        self.is_revision_in_progress = true;
        let kv = KeyValue { key: before.key.clone(), mod_revision: self.revision().await?, ..KeyValue::default() };
        self.push(Event { kind: DELETE, kv: Some(kv), prev_kv: Some(before) }).await
    }

    async fn push(&mut self, event: Event) -> Result<(), Error> {
        assert!(self.view.is_for_sequencer(), "cannot write through a read-only view");
        let bytes = prost::encoding::message::encoded_len(3, &event);
        if !self.events.is_empty() && self.event_bytes + bytes > self.view.cache.limits().row_and_page_bytes_max {
            Box::pin(self.spill_events_to_commit_part()).await?;
        }
        self.event_bytes += bytes;
        self.events.push(event);
        Ok(())
    }

    /// Writes the buffered events of a large commit to a separate row ahead of the commit, because they would not all
    /// fit into one row of the event log. Readers ignore that separate row until the commit's own row in the event log
    /// refers to it.
    async fn spill_events_to_commit_part(&mut self) -> Result<(), Error> {
        probe!(Etcd, "a large etcd revision is staged in parts");
        let cache = self.view.cache;
        let head = self.view.head_row().await?;
        let key = cache.row_keys.commit_part_row_key(head.revision, head.commits, self.staged_part_bounds.len());
        self.staged_part_bounds.push(PartBounds::from_events(&self.events));
        self.event_bytes = 0;
        let part = LogRow { events: mem::take(&mut self.events), ..LogRow::default() };
        cache.write_fenced(head.sequencer, vec![(key, Edit::Put(part.encode_to_vec().into()))]).await?;
        self.view.record_sequencer_progress();
        Ok(())
    }

    /// Returns the contents of the keys that uncommitted requests have put or that were prefetched, skipping keys that
    /// do not exist.
    pub(super) fn changed_or_prefetched_values(&self) -> impl Iterator<Item = &KeyValue> {
        self.changed_or_prefetched_keys.values().flatten()
    }
}
