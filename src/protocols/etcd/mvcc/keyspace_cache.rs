//! A node's cached copy of a keyspace's head (metadata) row and of its latest log rows.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{
    probe::probe,
    types::{Instant, KeyRange},
    wire::{Edit, KeyCondition, Program, Step, Ttl},
};
use prost::Message;
use tokio::sync::{Mutex as AsyncMutex, Notify};

use super::{
    applied_history::AppliedRevisionHistory,
    batch::LogBatch,
    cached_state::{CachedKeyspaceState, CommitHistoryContinuity},
    counts::KeyCountCache,
    log::KeyspaceCacheLimits,
    overlay::OverlayCache,
    read_queues::ReadQueues,
    restore,
    shared::ResourcesSharedByKeyspaces,
    subscriptions::Subscriptions,
};
use crate::{
    format::{
        Error, ErrorCause,
        call::{Call, Command, Reply},
        proto::{Event, KeyValue},
        rows::{Head, RowKeyBuilder, encode_number_row_value},
    },
    host::{DiskSpacePolicy, Host, Limits, SCAN_PAGE_ROWS_MAX, Scan, ScanQueueChoice, Storage},
};

/// The maximum number of pages of a keyspace's event log that one call of [`KeyspaceCache::read_linearizable_head`]
/// loads into the cache. Any further rows of that log are fetched when a read needs them.
const LOG_PAGES_PER_REFRESH_MAX: usize = 8;

/// A node's cache of one keyspace: its head (metadata) row, recent log rows and recently used keys.
/// [`Self::read_linearizable_head`] refreshes the cache from the cluster.
pub(crate) struct KeyspaceCache {
    pub shared_resources: Arc<ResourcesSharedByKeyspaces>,
    pub keyspace_name: String,
    pub row_keys: RowKeyBuilder,
    state: Mutex<CachedKeyspaceState>,
    /// Notified when this node learns of a later revision of the keyspace, or that its contents were replaced.
    revision_advanced: Notify,
    head_row_reads_started: AtomicU64,
    /// The number and the result of the last read of the head row by [`Self::read_linearizable_head`]. Reads are
    /// numbered by `head_row_reads_started`, so that a caller can reuse the result of one that began after its call.
    last_head_row_read: AsyncMutex<(u64, Result<Head, Error>)>,
    subscriptions: Subscriptions,
    key_count_cache: KeyCountCache,
    read_queues: ReadQueues,
}

impl KeyspaceCache {
    pub fn new(shared: Arc<ResourcesSharedByKeyspaces>, name: &str) -> KeyspaceCache {
        let keyspace_number = shared.register_keyspace();
        KeyspaceCache {
            keyspace_name: name.to_owned(),
            row_keys: RowKeyBuilder::for_keyspace(name),
            state: Mutex::new(CachedKeyspaceState::new(shared.host.now())),
            revision_advanced: Notify::new(),
            head_row_reads_started: AtomicU64::new(0),
            last_head_row_read: AsyncMutex::new((0, Ok(Head::empty()))),
            subscriptions: Subscriptions::default(),
            key_count_cache: KeyCountCache::default(),
            read_queues: ReadQueues::new(shared.clone(), keyspace_number),
            shared_resources: shared,
        }
    }

    pub fn storage(&self) -> &dyn Storage {
        &*self.shared_resources.storage
    }

    pub fn subscriptions(&self) -> &Subscriptions {
        &self.subscriptions
    }

    pub(super) fn read_queues(&self) -> &ReadQueues {
        &self.read_queues
    }

    /// Calls `work` with this node's record of the keyspace's recent applied revisions. An applied revision is one up
    /// to which the keyspace's event log has been written to the rows of its keys.
    pub(super) fn with_applied_history<T>(&self, work: impl FnOnce(&AppliedRevisionHistory) -> T) -> T {
        work(&self.lock().applied_history)
    }

    pub(super) fn key_count_cache(&self) -> &KeyCountCache {
        &self.key_count_cache
    }

    pub fn host(&self) -> &dyn Host {
        &*self.shared_resources.host
    }

    pub fn limits(&self) -> &Limits {
        &self.shared_resources.limits
    }

    fn lock(&self) -> MutexGuard<'_, CachedKeyspaceState> {
        self.state.lock().expect("lock poisoned")
    }

    /// Sends `command` to another node, without retrying.
    pub async fn send_command_to_node(&self, node: u64, command: Command, timeout: Duration) -> Result<Reply, Error> {
        let call =
            Call { keyspace: self.keyspace_name.clone(), timeout: timeout.as_millis() as u64, command: Some(command) };
        Reply::decode_outcome(self.host().call_node(node, call.encode_to_vec().into(), timeout).await?)
    }

    /// Returns whether this is a user's keyspace that is unused, or whose metadata this node has not read yet. `ctl
    /// etcd give` can give a user the default keyspace in place of an unused one, and may already have done so.
    pub fn may_be_replaced_by_default(&self) -> bool {
        !self.keyspace_name.is_empty() && self.lock().head_row().is_none_or(Head::is_open_and_never_written)
    }

    /// Returns whether this keyspace is no longer served because, as far as this node knows, `ctl etcd give` has given
    /// its user the default keyspace instead.
    pub fn is_replaced_by_default_keyspace(&self) -> bool {
        self.shared_resources.default_keyspace_owner().is_some_and(|owner| *owner == self.keyspace_name)
            && self.may_be_replaced_by_default()
    }

    /// Returns the error for a request to a keyspace that [was replaced](Self::is_replaced_by_default_keyspace) by the
    /// default keyspace.
    pub fn keyspace_replaced_error() -> Error {
        Error::unavailable("the user has got the keyspace default in place of this one")
    }

    pub fn log_tail_cache_bytes(&self) -> usize {
        self.shared_resources.share_per_keyspace(self.limits().log_tail_cache_bytes)
    }

    fn cache_limits(&self) -> KeyspaceCacheLimits {
        let key_cache_bytes = self.shared_resources.share_per_keyspace(self.limits().key_cache_bytes);
        KeyspaceCacheLimits { log_tail_cache_bytes: self.log_tail_cache_bytes(), key_cache_bytes }
    }

    /// Returns the latest head (the keyspace's metadata row) that this node has seen, which may be stale.
    pub fn cached_head(&self) -> Option<Head> {
        self.lock().head_row().cloned()
    }

    /// Returns the time at which this node last read or committed the head.
    pub fn head_confirmed_at(&self) -> Instant {
        self.lock().head_confirmed_at()
    }

    /// Returns how long this node has been trying without success to read the head (the keyspace's metadata row).
    pub fn unreachable_for(&self) -> Duration {
        let now = self.host().now();
        self.lock().head_row_unreadable_for(now)
    }

    /// Updates the cache with a committed `head` (the keyspace's metadata row) and with `batches`, rows of the
    /// keyspace's event log that were read before `head` was. `before` is the head that was cached when those reads
    /// began.
    pub fn update_from_head_and_log(&self, before: Option<&Head>, head: &Head, batches: Vec<Arc<LogBatch>>) {
        let limits = self.cache_limits();
        let now = self.host().now();
        let mut state = self.lock();
        let has_advanced = state.head_row().is_some_and(|cached| cached.revision < head.revision);
        // Wake the watch subscriptions while still holding the cache's lock. A watch stream that sees the new revision
        // in the cache can then rely on all watchers with events up to that revision having been woken.
        let relation = state.compare_commit_history(before, head);
        match relation {
            CommitHistoryContinuity::ReplacedDuringRead => return,
            CommitHistoryContinuity::NewHistory => {
                self.subscriptions.restart_at_revision(head.revision);
                state.reset(head, now);
            }
            CommitHistoryContinuity::SameHistory => {
                self.subscriptions.advance_to_revision(head.revision, &batches);
                state.update_from_head_and_log(head, batches, limits, now);
            }
        }
        drop(state);
        if has_advanced || relation == CommitHistoryContinuity::NewHistory {
            self.revision_advanced.notify_waiters();
        }
    }

    /// Waits up to `timeout` until this node learns of a revision after `revision`, or that the keyspace's contents
    /// were replaced.
    pub async fn wait_for_revision_after(&self, revision: i64, timeout: Duration) {
        let advanced = self.revision_advanced.notified();
        if self.cached_head().is_none_or(|head| head.revision <= revision) {
            self.host().with_timeout(timeout, advanced).await;
        }
    }

    /// Reads the head (the keyspace's metadata row) linearizably: the read begins after this call. Concurrent calls
    /// share one read.
    pub async fn read_linearizable_head(&self) -> Result<Head, Error> {
        let begun_before = self.head_row_reads_started.load(SeqCst);
        let mut last = self.last_head_row_read.lock().await;
        if last.0 <= begun_before {
            let number = self.head_row_reads_started.fetch_add(1, SeqCst) + 1;
            let result = Box::pin(self.read_head()).await;
            *last = (number, result.and_then(Head::ensure_keyspace_open));
        }
        last.1.clone()
    }

    /// Reads the head (the keyspace's metadata row), along with the log rows that are missing from the cached log tail.
    async fn read_head(&self) -> Result<Head, Error> {
        let head_key = self.row_keys.head_row_key();
        let mut pages = 0;
        let mut is_repaired = false;
        loop {
            let (before, end) = {
                let now = self.host().now();
                let mut state = self.lock();
                state.record_head_row_read_start(now);
                (state.head_row().cloned(), state.log_tail.last_revision)
            };
            let mut rows = Vec::new();
            let mut has_all = false;
            if before.is_some() {
                let range =
                    KeyRange { start: self.row_keys.log_row_key(end + 1).into(), end: KeyRange::of_key(&head_key).end };
                let scan = Scan::with_values(range, SCAN_PAGE_ROWS_MAX.get() + 1, self.limits().row_and_page_bytes_max)
                    .in_queue(ScanQueueChoice::Unqueued);
                let (found, next) = self.storage().scan(scan).await?;
                (rows, has_all) = (found, next.is_none());
            }
            let row = match rows.pop_if(|(key, _)| *key == head_key) {
                Some((_, row)) => Some(row),
                None if has_all => None,
                None => self.storage().get(head_key.clone()).await?,
            };
            // If the cluster was restored from volume snapshots, wait until the keyspaces are repaired, and then read
            // again. Check this after the read above, which may be how the node learns of the restore. A node that has
            // already cached this keyspace's metadata can skip the check: any later restore would have restarted it.
            if before.is_none() && !is_repaired && self.host().restore_generation() != 0 {
                Box::pin(restore::wait_for_post_restore_repair(&self.shared_resources)).await?;
                is_repaired = true;
                continue;
            }
            let head = Head::decode_row(row.as_ref())?;
            let batches = rows.into_iter().map(|(_, row)| LogBatch::decode(row)).collect::<Result<_, _>>()?;
            self.update_from_head_and_log(before.as_ref(), &head, batches);
            pages += 1;
            if self.lock().log_tail.last_revision >= head.revision || pages == LOG_PAGES_PER_REFRESH_MAX {
                return Ok(head);
            }
        }
    }

    /// Returns whether the cached part of the keyspace's event log has an event in `range` that is not applied to the
    /// per-key rows yet, according to `head` (the keyspace's metadata row).
    pub fn has_unapplied_event_in(&self, range: &KeyRange, head: &Head) -> bool {
        let state = self.lock();
        state.has_same_keyspace_generation(head) && state.log_tail.has_event(range, head.applied)
    }

    pub fn has_cached_key(&self, key: &[u8]) -> bool {
        self.lock().log_tail.has_key(key)
    }

    /// Returns the value and metadata of `key` as of the revision in `head`, if they are cached.
    pub fn cached_key(&self, key: &[u8], head: &Head) -> Option<KeyValue> {
        let state = self.lock();
        state.log_tail.key_at(key, head.revision).filter(|_| state.has_same_keyspace_generation(head))
    }

    /// Caches the key-value pair `kv`. It must be the state of its key at `head.revision`, where `head` is the
    /// keyspace's metadata row.
    pub fn cache_key_value(&self, kv: &KeyValue, head: &Head) {
        let (limits, mut state) = (self.cache_limits(), self.lock());
        // Cache `kv` only if the cached metadata row equals `head` in every field. An equal keyspace generation is not
        // enough: after a recovery, the same revision can be reused for other events.
        if state.head_row() == Some(head) {
            state.log_tail.cache_key_value(kv, head.revision, limits);
        }
    }

    /// Returns whether the events that directly follow `revision` are in the cache of the keyspace's latest events.
    /// Returns false if the cache and `head` belong to different generations of the keyspace.
    pub fn has_cached_log_after(&self, revision: i64, head: &Head) -> bool {
        let state = self.lock();
        state.has_same_keyspace_generation(head) && !state.log_tail.contiguous_batches_after(revision, 1).is_empty()
    }

    /// Calls `work` with the cache of overlays. An overlay is the result of replaying the keyspace's event log for a
    /// recent range read. Also marks `history`, the cache of older log rows, as recently used, because evicting it
    /// evicts the overlays too.
    pub fn with_overlays<T>(&self, work: impl FnOnce(&mut OverlayCache) -> T) -> T {
        let (now, mut state) = (self.host().now(), self.lock());
        state.history.used_at = now;
        work(&mut state.revision_overlays)
    }

    /// Returns about one page of the event log after `revision`, taken from the cache of the log's newest rows. Returns
    /// `None` if the row that follows `revision` is not in that cache.
    pub fn cached_log_batches_after(&self, revision: i64, head: &Head) -> Option<Vec<Arc<LogBatch>>> {
        let state = self.lock();
        let batches = state.log_tail.contiguous_batches_after(revision, self.limits().row_and_page_bytes_max);
        (state.has_same_keyspace_generation(head) && !batches.is_empty()).then_some(batches)
    }

    /// Returns one or more consecutive commits from the keyspace's event log, starting with the commit that contains
    /// `revision + 1`. That revision must not exceed the latest one in `head`, the keyspace's metadata row. Fails with
    /// [`ErrorCause::Compacted`] if that commit has been removed from the log.
    pub async fn read_log(&self, revision: i64, head: &Head) -> Result<Vec<Arc<LogBatch>>, Error> {
        if let Some(batches) = self.cached_log_batches_after(revision, head) {
            return Ok(batches);
        }
        if let Ok(batches) = self.lookup_history(revision, head) {
            return Ok(batches);
        }
        let _reading = self.read_queues.acquire_log_read_permits().await;
        // Check the cache again: while this reader waited for its permit, another reader may have fetched the same part
        // of the log.
        let clear_count = match self.lookup_history(revision, head) {
            Ok(batches) => return Ok(batches),
            Err(clear_count) => clear_count,
        };
        probe!(Etcd, "an etcd reader gets rows of the log that its node does not keep");
        let range = KeyRange {
            start: self.row_keys.log_row_key(revision + 1).into(),
            end: self.row_keys.log_row_key(head.revision + 1).into(),
        };
        let scan = Scan::with_values(range, SCAN_PAGE_ROWS_MAX.get(), self.limits().row_and_page_bytes_max)
            .in_queue(self.read_queues.client_scan_queue());
        let (rows, _) = self.storage().scan(scan).await?;
        let mut batches: Vec<Arc<LogBatch>> = Vec::new();
        for (_, row) in rows {
            let batch = LogBatch::decode(row)?;
            if batch.row.after > batches.last().map_or(revision, |before| before.row.last) {
                break;
            }
            batches.push(batch);
        }
        let mut state = self.lock();
        if state.has_same_keyspace_generation(head) {
            state.history.add(clear_count, &batches, self.log_tail_cache_bytes());
        }
        if batches.is_empty() { Err(ErrorCause::Compacted.into()) } else { Ok(batches) }
    }

    /// Looks up the commits after `revision` in the cache of older log entries. On a miss, returns as the error how
    /// often that cache has been cleared so far. The caller passes this count back when it caches what it has read from
    /// storage, so that stale entries are rejected if the cache was cleared meanwhile.
    fn lookup_history(&self, revision: i64, head: &Head) -> Result<Vec<Arc<LogBatch>>, u64> {
        let (now, mut state) = (self.host().now(), self.lock());
        state.history.used_at = now;
        let batches = state.history.contiguous_batches_after(revision, self.limits().row_and_page_bytes_max);
        if state.has_same_keyspace_generation(head) && !batches.is_empty() {
            Ok(batches)
        } else {
            Err(state.history.clear_count)
        }
    }

    /// Frees the cache of older log rows if no reader has used it recently.
    pub fn evict_unused_history(&self) {
        let now = self.host().now();
        self.lock().evict_unused_history(now);
    }

    /// Returns the part `part_index` of the events of `batch`, a commit so large that its events are stored in [part
    /// rows](crate::format::rows::LogRow::parts). Reads the part from the cluster if it is not cached.
    pub async fn read_commit_part(&self, batch: &LogBatch, part_index: usize) -> Result<Arc<LogBatch>, Error> {
        let key = self.row_keys.commit_part_row_key(batch.row.after, batch.row.commits, part_index);
        let _reading = self.read_queues.acquire_log_read_permits().await;
        let clear_count = {
            let (now, mut state) = (self.host().now(), self.lock());
            state.history.used_at = now;
            match state.history.cached_commit_part(&key) {
                Some(part) => return Ok(part),
                None => state.history.clear_count,
            }
        };
        let part = LogBatch::decode(self.storage().get(key.clone()).await?.ok_or(ErrorCause::Compacted)?)?;
        let bytes_max = self.log_tail_cache_bytes() / 4;
        self.lock().history.cache_commit_part(clear_count, key, part.clone(), bytes_max);
        Ok(part)
    }

    /// Calls `visit`, in log order, for each event on a key in `range` whose revision is above `revision`, up to the
    /// latest revision recorded in `head` (the keyspace's metadata row).
    pub async fn visit_log(
        &self,
        range: &KeyRange,
        revision: i64,
        head: &Head,
        mut visit: impl FnMut(&Event) + Send,
    ) -> Result<(), Error> {
        let mut visit_batch = |batch: &LogBatch| {
            batch.events_in(range).filter(|event| event.key_value().mod_revision > revision).for_each(&mut visit);
        };
        let mut done = revision;
        while done < head.revision {
            let batches = self.read_log(done, head).await?;
            for batch in batches.iter().take_while(|batch| batch.row.after < head.revision) {
                for part_index in batch.staged_parts_overlapping(range) {
                    visit_batch(&*self.read_commit_part(batch, part_index).await?);
                }
                visit_batch(batch);
                done = batch.row.last;
            }
        }
        Ok(())
    }

    /// Builds a transaction that applies `writes` only if `sequencer` is still the id of the task that may write the
    /// keyspace's rows, as recorded in [`RowKeyBuilder::applier_id_key`].
    pub fn fenced_write_txn(&self, sequencer: u64, writes: impl IntoIterator<Item = (Bytes, Edit)>) -> Program {
        let conditions =
            vec![(self.row_keys.applier_id_key(), KeyCondition::ValueEquals(encode_number_row_value(sequencer)))];
        let then = writes.into_iter().map(|(key, edit)| Step::Write(key, edit, Ttl::Forever)).collect();
        Program { conditions, then, otherwise: Vec::new() }
    }

    /// Applies `writes`, unless the write sequencer with the id `sequencer` has lost the keyspace to another node or to
    /// an admin tool. If this returns an error, the writes may still take effect later, at any time until such a
    /// takeover. The caller must make sure that this would be harmless.
    pub async fn write_fenced(&self, sequencer: u64, writes: Vec<(Bytes, Edit)>) -> Result<(), Error> {
        match self.storage().transact(self.fenced_write_txn(sequencer, writes), DiskSpacePolicy::MayNotUseReserve).await
        {
            Ok(result) if result.conditions_held => Ok(()),
            Ok(_) => Err(ErrorCause::SequencerReplaced.into()),
            Err(error) if error.may_have_happened() => Err(Error::unavailable("a shard did not respond in time")),
            Err(error) => Err(error),
        }
    }
}
