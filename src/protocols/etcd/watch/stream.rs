//! The watchers of one watch stream, and the responses that are pending for them.
//!
//! Invariants:
//! - a watcher receives each event exactly once and in order, or is canceled (workload `etcd`);
//! - a progress notification is sent only after all events up to its revision (test `progress_follows_all_events`).

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use bytes::Bytes;
use matrixkv_base::{buggify::buggify, planted, probe::probe, types::Instant};

use super::watcher::{DeliveryError, Watcher};
use crate::{
    format::{
        Error, ErrorCause,
        grpc::frame,
        proto::{DELETE, PUT, WatchCreateRequest, WatchResponse, key_range},
        rows::Head,
    },
    host::{MemoryPoolKind, attach_permit},
    mvcc::{EventListener, KeyspaceCache},
};

/// The watch id of a response that does not belong to a particular watcher.
const NO_WATCH_ID: i64 = -1;
/// The interval of the progress notifications for idle watchers that have set `progress_notify`.
const PROGRESS_NOTIFY_INTERVAL: Duration = Duration::from_secs(5);
/// The response size after which [`WatchStream::queue_due_responses`] stops serving further watchers, so that the
/// stream first waits for its client to read.
const RESPONSE_BYTES_PER_ROUND_MAX: usize = 1 << 20;

/// The reason why a watcher was not created. The client receives the message as the cancel reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum CreateError {
    #[error("{}", Error::from(ErrorCause::Compacted))]
    NegativeRevision,
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    #[error("matrixkv: the key is too long (limits.key-bytes-max)")]
    KeyTooLong,
    #[error("matrixkv: the watch has a negative id or an unknown filter")]
    InvalidIdOrFilter,
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    #[error("matrixkv: this node has too many watchers (limits.watchers-max)")]
    TooManyWatchers,
}

/// The server side of one watch stream. Each call of [`Self::queue_due_responses`] turns the next rows of the
/// keyspace's log into responses for the stream's watchers.
pub(crate) struct WatchStream<'a> {
    cache: &'a KeyspaceCache,
    listener: EventListener,
    watchers: BTreeMap<i64, Watcher>,
    /// The ids of the watchers that may have undelivered events. [`Self::queue_due_responses`] looks for events only
    /// for these. The others sleep until their subscriptions wake them.
    awake_watcher_ids: BTreeSet<i64>,
    next_id: i64,
    keyspace_generation: u64,
    /// The keyspace's revision at the time of the client's pending progress request, if there is one.
    progress_request_revision: Option<i64>,
    /// The time of the next periodic progress notification for idle watchers.
    next_progress_notify_at: Instant,
    /// Whether the last call of [`Self::queue_due_responses`] served the watchers that are furthest behind.
    last_round_served_lagging_watchers: bool,
    outbox: Vec<Bytes>,
}

/// When [`WatchStream::queue_due_responses`] should be called next.
#[derive(Clone, Copy)]
pub(crate) enum NextResponseCheck {
    Immediately,
    /// The next round runs after a delay, because a read has failed or there is no memory for events.
    AfterDelay,
    OnNotification,
}

impl Drop for WatchStream<'_> {
    fn drop(&mut self) {
        self.cache.host().record_watch_metrics(-(self.watchers.len() as i64), 0);
    }
}

impl<'a> WatchStream<'a> {
    pub async fn open(cache: &'a KeyspaceCache) -> Result<WatchStream<'a>, Error> {
        let keyspace_generation = cache.read_linearizable_head().await?.generation;
        Ok(WatchStream {
            cache,
            listener: cache.subscriptions().listen(),
            watchers: BTreeMap::new(),
            awake_watcher_ids: BTreeSet::new(),
            next_id: 0,
            keyspace_generation,
            progress_request_revision: None,
            next_progress_notify_at: cache.host().now() + PROGRESS_NOTIFY_INTERVAL,
            last_round_served_lagging_watchers: false,
            outbox: Vec::new(),
        })
    }

    pub fn has_watchers(&self) -> bool {
        !self.watchers.is_empty()
    }

    /// Resolves when a watcher that was up to date may have a new event.
    pub async fn wait_for_new_events(&self) {
        self.listener.wait_for_wakeup().await;
    }

    /// Removes and returns the pending responses, as gRPC frames.
    pub fn take_responses(&mut self) -> Vec<Bytes> {
        mem::take(&mut self.outbox)
    }

    /// Queues the responses for the next events that the watchers need, and any progress notifications that are due.
    pub async fn queue_due_responses(&mut self) -> Result<NextResponseCheck, Error> {
        let head = self
            .cache
            .cached_head()
            .expect("the keyspace's head was read when the stream opened")
            .ensure_keyspace_open()?;
        // Collect the woken watchers only after reading the latest revision above, so that they include every watcher
        // with an event up to that revision.
        for (id, next) in self.listener.take_woken_subscriptions() {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.next_revision = watcher.next_revision.max(next);
                self.awake_watcher_ids.insert(id);
            }
        }
        // Alternate between the watchers that are nearly up to date and those that are far behind, so that neither
        // group starves.
        self.last_round_served_lagging_watchers = !self.last_round_served_lagging_watchers;
        buggify!(Etcd, "etcd-watch-late");
        let has_all = self.deliver_events(&head).await;
        self.respond_to_progress_request(&head);
        let now = self.cache.host().now();
        if now >= self.next_progress_notify_at {
            self.next_progress_notify_at = now + PROGRESS_NOTIFY_INTERVAL;
            self.notify_idle_watchers(&head);
        }
        self.awake_watcher_ids
            .retain(|id| !self.watchers[id].subscription.try_park_until_next_event(self.watchers[id].next_revision));
        Ok(match (has_all, self.awake_watcher_ids.is_empty()) {
            (false, _) => NextResponseCheck::AfterDelay,
            (true, false) => NextResponseCheck::Immediately,
            (true, true) => NextResponseCheck::OnNotification,
        })
    }

    fn respond(&mut self, watch_id: i64, revision: i64, response: WatchResponse) {
        self.outbox.push(frame(&WatchResponse {
            header: self.cache.shared_resources.header(revision),
            watch_id,
            ..response
        }));
    }

    /// Creates a watcher, or queues a response with the reason for rejecting it. A watcher without a start revision
    /// starts after the revision in `head`, the keyspace's metadata row.
    pub fn create(&mut self, request: WatchCreateRequest, head: &Head) {
        self.cancel_if_keyspace_replaced(head);
        if let Err(error) = self.add(request, head) {
            self.refuse(error.to_string(), head);
        }
    }

    /// Queues the rejection of a request to create a watcher. The other watchers of the stream are unaffected.
    pub fn refuse(&mut self, cancel_reason: String, head: &Head) {
        let refusal = WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
        self.respond(NO_WATCH_ID, head.revision, refusal);
    }

    /// Cancels a watcher at the client's request.
    pub fn remove(&mut self, id: i64) {
        let revision = self.cache.cached_head().map_or(0, |head| head.revision);
        self.cancel(id, revision, WatchResponse::default());
    }

    /// Requests a progress notification, which is sent once all watchers have received the events up to `revision`.
    pub fn request_progress(&mut self, revision: i64) {
        self.progress_request_revision = Some(revision);
    }

    /// Validates `request` and adds the watcher.
    fn add(&mut self, mut request: WatchCreateRequest, head: &Head) -> Result<(), CreateError> {
        let cache = self.cache;
        if request.start_revision < 0 {
            return Err(CreateError::NegativeRevision);
        }
        let key = if request.key.is_empty() { &[0][..] } else { &request.key };
        let range = key_range(key, &request.range_end).ok_or(CreateError::EmptyRange)?;
        if range.start.len().max(range.end.len()) > cache.limits().key_bytes_max {
            return Err(CreateError::KeyTooLong);
        }
        if request.watch_id < 0 || request.filters.iter().any(|filter| ![PUT, DELETE].contains(filter)) {
            return Err(CreateError::InvalidIdOrFilter);
        }
        if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            return Err(CreateError::DuplicateId);
        }
        let _permit = cache.shared_resources.try_acquire_watcher_permit().ok_or(CreateError::TooManyWatchers)?;
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.watchers.contains_key(id)).expect("an unused watch id exists");
            self.next_id = id + 1;
        }
        let next = if request.start_revision == 0 { head.revision + 1 } else { request.start_revision };
        // Drop the keys, because they are slices that would keep the connection's buffer alive.
        (request.key, request.range_end) = Default::default();
        request.filters = [PUT, DELETE].into_iter().filter(|kind| request.filters.contains(kind)).collect();
        // Subscribe to the key range. The watcher never starts before revision 2, because revision 1 is the empty
        // keyspace and has no events.
        let subscription = self.listener.subscribe(range, id);
        self.watchers
            .insert(id, Watcher { id, request, subscription, next_revision: next.max(2), is_idle: true, _permit });
        self.awake_watcher_ids.insert(id);
        cache.host().record_watch_metrics(1, 0);
        self.respond(id, head.revision, WatchResponse { created: true, ..WatchResponse::default() });
        if next < head.compacted {
            self.cancel_as_compacted(id, head, head.compacted, String::new());
        }
        Ok(())
    }

    fn cancel(&mut self, id: i64, revision: i64, response: WatchResponse) {
        self.awake_watcher_ids.remove(&id);
        if self.watchers.remove(&id).is_some() {
            self.cache.host().record_watch_metrics(-1, 0);
            self.respond(id, revision, WatchResponse { canceled: true, ..response });
        }
    }

    /// Cancels a watcher with a compaction error, which makes its client read the keys again. `compact_revision` is the
    /// first revision at which a new watch can start.
    fn cancel_as_compacted(&mut self, id: i64, head: &Head, compact_revision: i64, cancel_reason: String) {
        probe!(Etcd, "an etcd watcher is told that its revision is compacted");
        self.cancel(id, head.revision, WatchResponse { compact_revision, cancel_reason, ..WatchResponse::default() });
    }

    /// Cancels all watchers if an admin tool has replaced the contents of the keyspace.
    fn cancel_if_keyspace_replaced(&mut self, head: &Head) {
        if self.keyspace_generation != head.generation {
            self.keyspace_generation = head.generation;
            // Report a compacted revision of at least 1, even for a deleted keyspace, where it is zero. etcd clients
            // treat a cancellation as a compaction, and read the keys again, only if the reported revision is not zero.
            let first = head.compacted.max(1);
            for id in Vec::from_iter(self.watchers.keys().copied()) {
                self.cancel_as_compacted(id, head, first, "matrixkv: the keyspace was replaced".into());
            }
        }
    }

    /// Reads the next rows of the log, and queues their events for the watchers whose next revision lies in those rows.
    /// Returns false if the stream must pause, because a read has failed or there is no memory.
    async fn deliver_events(&mut self, head: &Head) -> bool {
        self.cancel_if_keyspace_replaced(head);
        let behind = self
            .awake_watcher_ids
            .iter()
            .map(|id| self.watchers[id].next_revision)
            .filter(|next| *next <= head.revision);
        let Some(first) = (if self.last_round_served_lagging_watchers { behind.min() } else { behind.max() }) else {
            return true;
        };
        let cache = self.cache;
        let mut failed = Vec::new();
        let mut has_all = true;
        let batches = match cache.cached_log_batches_after(first - 1, head) {
            Some(batches) => Ok(batches),
            None => {
                // The log is not cached, so read it from the cluster. The result is invalid if an admin tool has
                // replaced the keyspace's contents in the meantime. That changes the keyspace's generation, so check it
                // again after the read.
                let batches = cache.read_log(first - 1, head).await;
                if !cache.read_linearizable_head().await.is_ok_and(|after| after.generation == head.generation) {
                    return false;
                }
                batches
            }
        };
        match batches {
            Ok(mut batches) => {
                // Drop the commits that are newer than `head`, the keyspace's metadata row. A progress notification
                // reports the revision in `head`, and must not be behind the events that were already sent.
                batches.retain(|batch| batch.row.after < head.revision);
                let last = batches.last().map_or(first, |batch| batch.row.last);
                let header = cache.shared_resources.header(0).unwrap_or_default();
                let mut bytes = 0;
                for id in &self.awake_watcher_ids {
                    let watcher = self.watchers.get_mut(id).expect("a canceled watcher is not awake");
                    if !(first..=last).contains(&watcher.next_revision) {
                        continue;
                    }
                    // A commit that is too large for one row of the keyspace's log stores its events in any number of
                    // part rows, so reserve memory before reading those. Ordinary rows of the log need no reservation,
                    // because their size is bounded.
                    let staged = watcher.staged_event_bytes(cache, &batches);
                    let granted =
                        (staged > 0).then(|| cache.shared_resources.reserve_memory(MemoryPoolKind::Events, staged));
                    if matches!(granted, Some(None)) {
                        has_all = false;
                        break;
                    }
                    let responses = match watcher.responses(cache, &batches, &header).await {
                        Ok(responses) => responses,
                        Err(DeliveryError { resume_revision, error }) => {
                            failed.push((watcher.id, resume_revision, error));
                            continue;
                        }
                    };
                    if responses.event_count > 0 {
                        let enough = granted
                            .flatten()
                            .filter(|_| responses.encoded_bytes <= staged && staged <= 2 * responses.encoded_bytes);
                        let Some(permit) = enough.or_else(|| {
                            cache.shared_resources.reserve_memory(MemoryPoolKind::Events, responses.encoded_bytes)
                        }) else {
                            probe!(Etcd, "an etcd watcher finds no memory for its events");

                            has_all = false;
                            break;
                        };
                        let mut frames = responses.frames;
                        let last_frame = frames.pop().map(|frame| attach_permit(frame, permit));
                        self.outbox.extend(frames.into_iter().chain(last_frame));
                        cache.host().record_watch_metrics(0, responses.event_count);
                        (watcher.is_idle, bytes) = (false, bytes + responses.encoded_bytes);
                    }
                    watcher.next_revision = last + 1;
                    if bytes >= RESPONSE_BYTES_PER_ROUND_MAX {
                        break;
                    }
                }
            }
            Err(error) => {
                probe!(Etcd, error.is(ErrorCause::Compacted), "a slow etcd watcher meets a log that is trimmed");
                let waiting = self
                    .awake_watcher_ids
                    .iter()
                    .map(|id| &self.watchers[id])
                    .filter(|watcher| watcher.next_revision == first);
                failed.extend(waiting.map(|watcher| (watcher.id, first + 1, error.clone())));
            }
        }
        for (id, resume_revision, error) in failed {
            if error.is_transient() {
                has_all = false;
            } else {
                let head = cache.cached_head().unwrap_or_else(|| head.clone());
                let reason = if error.is(ErrorCause::Compacted) { String::new() } else { error.to_string() };
                self.cancel_as_compacted(id, &head, resume_revision.max(head.compacted), reason);
            }
        }
        has_all
    }

    /// Returns whether `watcher` has received all events up to the revision of `head`, and may be sent a progress
    /// notification. Returns false for a watcher that starts at a future revision: its client would resume after the
    /// reported revision, and so get events from before the requested start.
    fn is_caught_up(&self, watcher: &Watcher, head: &Head) -> bool {
        watcher.next_revision == head.revision + 1
            || watcher.next_revision <= head.revision && !self.awake_watcher_ids.contains(&watcher.id)
    }

    /// Responds to the client's pending progress request, once all watchers of this stream have received the events up
    /// to the revision in `head`, the keyspace's metadata row.
    fn respond_to_progress_request(&mut self, head: &Head) {
        if self.progress_request_revision.is_none_or(|wanted| wanted > head.revision) {
            return;
        }
        let has_all = self.watchers.values().all(|watcher| self.is_caught_up(watcher, head));
        planted!(EtcdProgressEarly, let has_all = true);
        if self.progress_request_revision.take_if(|_| has_all).is_some() && !self.watchers.is_empty() {
            probe!(Etcd, "an etcd watch stream reports its progress");
            self.respond(NO_WATCH_ID, head.revision, WatchResponse::default());
        }
    }

    /// Sends a progress notification to each watcher that wants them, is up to date, and had no event in the last
    /// interval.
    fn notify_idle_watchers(&mut self, head: &Head) {
        let is_due =
            |watcher: &&Watcher| watcher.request.progress_notify && watcher.is_idle && self.is_caught_up(watcher, head);
        for id in Vec::from_iter(self.watchers.values().filter(is_due).map(|watcher| watcher.id)) {
            probe!(Etcd, "a quiet etcd watcher is told the revision");
            self.respond(id, head.revision, WatchResponse::default());
        }
        self.watchers.values_mut().for_each(|watcher| watcher.is_idle = true);
    }
}
