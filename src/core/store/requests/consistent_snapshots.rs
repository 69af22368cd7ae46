//! A store's part in a consistent snapshot. The store briefly pauses writes, pins a view, and then serves pages from
//! the shards that it led throughout the pause.
//!
//! Invariants:
//! - a shard joins the snapshot only if its log has not changed between pinning the view and the coordinator's
//!   `ResumeWrites`, and a quorum confirms its leader afterwards. A pause that ends early therefore causes a retry, but
//!   never an inconsistency (story `a_deposed_leader_has_no_piece_of_a_cut`, simulator check `Transactions`);
//! - writes are paused for at most a tenth of the time (asserted, simulator check `Converged`);
//! - while an administrator is requesting a snapshot, no other user's snapshot starts a pause (asserted);
//! - the number of pinned views is limited, and an idle view is soon released (asserted, simulator check `Converged`).

mod admission;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;

pub use self::admission::SnapshotPurpose;
use super::{
    pages::{SnapshotPageReadJob, SnapshotPageResult},
    waiting::{PendingDataRequest, PendingDataRequests},
};
use crate::{
    engine::{EngineError, View},
    invariant::invariant,
    probe::probe,
    store::{
        Send, StoreReady, Ticket,
        context::Context,
        corruption::CorruptionTracker,
        io::PageResponse,
        lifecycle::replica::{Replica, Replicas},
        panic_guard::ReplicaFault,
        pinned_view::PinnedView,
        readers::ReadJobScheduler,
        ttl::TtlScheduler,
    },
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, ShardId, TraceEvent},
    wire::{
        ChangedKeys, ConsistentSnapshotId, ConsistentSnapshotReply, ConsistentSnapshotStep, OperatorCommand,
        RefusalCause, ShardTtlClockReading, ShardViewRevision,
    },
};

/// A consistent snapshot is released after it has received no request for this long.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout of a consistent snapshot that is still being taken, meaning that its coordinator has not yet sent
/// the `ResumeWrites` request that ends the write pause.
const WRITE_PAUSE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// After a write pause, no new pause starts for this multiple of its length.
const WRITE_PAUSE_COOLDOWN_FACTOR: u32 = 9;

/// The maximum number of locked keys that a consistent snapshot lists for each shard. If a shard has more, they are
/// looked up in the snapshot's view of the storage engine.
const LISTED_LOCKS_PER_SHARD_MAX: Threshold<usize> = threshold!("cut-locks", 256);

/// A pause of all writes on this store, during which it pins the view for a consistent snapshot.
struct WritePause {
    snapshot_id: ConsistentSnapshotId,
    purpose: SnapshotPurpose,
    /// Identifies the request with which the snapshot's coordinator started this pause. `None` once the store has
    /// pinned the snapshot's view and responded to that request.
    ticket: Option<Ticket>,
    /// Whether to pin the snapshot's engine view now, without waiting any longer for this store's leaders to apply
    /// their logs.
    must_pin_read_view_now: bool,
    started_at: Instant,
    ends_at: Instant,
    paused_writes: Vec<PendingDataRequest>,
    /// The latest operator command (a membership change or leadership transfer) from Prophet for each shard. These
    /// commands are executed only after the write pause ends.
    deferred_operator_commands: BTreeMap<ShardId, OperatorCommand>,
}

/// The state of one shard that this store recorded when it pinned the read view for a cluster-wide consistent snapshot.
#[derive(Clone)]
pub struct SnapshotShardView {
    shard: ShardId,
    range: KeyRange,
    /// The leader's term and the last log index when the view was pinned.
    term_and_last_index: (u64, u64),
    /// The time on the shard's TTL clock when the view was pinned, in milliseconds.
    ttl_clock_millis: u64,
    /// An upper bound for the Unix time in milliseconds at which the shard's TTL clock read `ttl_clock_millis`, if
    /// known. See [`ShardTtlClockReading`].
    unix_millis: Option<u64>,
    /// The shard's revision when the read view was pinned. See [`ShardViewRevision`].
    revision: u64,
    /// The locked keys that the shard's leader knew of when the read view was pinned. The list may be truncated; see
    /// `more_locks_from`.
    locked_keys: Vec<Bytes>,
    /// If `locked_keys` was truncated, the key at which that list stops being complete: this key and later ones may be
    /// locked without being listed. `None` if the list is complete.
    more_locks_from: Option<Bytes>,
}

impl SnapshotShardView {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns whether this store still leads the shard, and the shard's raft log has not grown since the consistent
    /// snapshot pinned its read view.
    pub fn is_log_unchanged(&self, replicas: &Replicas) -> bool {
        replicas.group(self.shard).and_then(|group| group.fully_applied_position()) == Some(self.term_and_last_index)
    }
}

/// A queued request for rows from a consistent snapshot.
pub struct QueuedPageRequest {
    ticket: Ticket,
    id: ConsistentSnapshotId,
    requested_step: ConsistentSnapshotStep,
}

/// This store's part of a consistent snapshot: a pinned view, and the shards that are served from it.
struct PinnedSnapshot {
    view: PinnedView,
    purpose: SnapshotPurpose,
    /// When this store pinned the view.
    pinned_at: Instant,
    /// The shards that become part of the snapshot if their raft logs do not change while writes are paused, and this
    /// store is then confirmed as their leader. `None` once the coordinator has ended the pause with `ResumeWrites`.
    candidate_shard_views: Option<Vec<SnapshotShardView>>,
    /// The shards whose leadership is being confirmed, keyed by the token of the confirming read.
    awaiting_leader_confirmation: BTreeMap<u64, SnapshotShardView>,
    /// The shards that this store serves for the consistent snapshot, by start key. A shard is included only once a
    /// quorum has confirmed that this store leads it.
    shard_views: BTreeMap<Vec<u8>, SnapshotShardView>,
    /// The coordinator's `ResumeWrites` request, if it is still unanswered. It is answered once the leadership of this
    /// snapshot's shards has been confirmed.
    resume_request_ticket: Option<Ticket>,
    /// When the last request for this snapshot arrived.
    last_request_at: Instant,
}

impl PinnedSnapshot {
    fn shard_view(&self, key: &[u8]) -> Option<&SnapshotShardView> {
        self.shard_views
            .range(..=key.to_vec())
            .next_back()
            .map(|(_, shard_view)| shard_view)
            .filter(|shard_view| shard_view.range.contains(key))
    }

    fn shard_ranges_reply(&self) -> ConsistentSnapshotReply {
        ConsistentSnapshotReply::ShardViewRanges(
            self.shard_views.values().map(|shard_view| shard_view.range.clone()).collect(),
        )
    }
}

/// The consistent snapshots that a store holds, and its current write pause.
#[derive(Default)]
pub struct ConsistentSnapshots {
    write_pause: Option<WritePause>,
    /// The earliest time at which the next write pause may start.
    next_pause_allowed_at: Instant,
    /// Reserves the next write pause for an administrator's snapshot. Holds that snapshot's id, and the time until
    /// which other users' snapshots are rejected. Cleared when the snapshot reaches its `ResumeWrites` step.
    pause_reserved_for_admin: Option<(ConsistentSnapshotId, Instant)>,
    /// Until this time, all write pauses are reserved for the consistent snapshots that scans share
    /// ([`SnapshotPurpose::SharedByScans`]).
    reserved_for_scans_until: Instant,
    pinned: BTreeMap<ConsistentSnapshotId, PinnedSnapshot>,
    /// The queued requests for rows, which the next ready cycle serves.
    page_requests: VecDeque<QueuedPageRequest>,
}

impl ConsistentSnapshots {
    /// Returns the number of consistent snapshots for which the store has pinned a read view, plus one if the store has
    /// paused its writes for a snapshot.
    pub fn len(&self) -> usize {
        self.pinned.len() + usize::from(self.is_paused())
    }

    pub fn is_paused(&self) -> bool {
        self.write_pause.is_some()
    }

    /// Defers an order from Prophet until the write pause ends. Returns false if writes are not paused.
    pub fn defer_operator_command(&mut self, order: OperatorCommand) -> bool {
        let Some(pause) = &mut self.write_pause else { return false };
        probe!(ConsistentSnapshots, "an order of Prophet waits for a cut");
        pause.deferred_operator_commands.insert(order.shard, order);
        true
    }

    /// Removes and returns Prophet's orders that were deferred during the write pause for the consistent snapshot `id`.
    pub fn take_deferred_operator_commands(&mut self, id: ConsistentSnapshotId) -> BTreeMap<ShardId, OperatorCommand> {
        let pause = self.write_pause.as_mut().filter(|pause| pause.snapshot_id == id);
        pause.map(|pause| std::mem::take(&mut pause.deferred_operator_commands)).unwrap_or_default()
    }

    /// Defers a write until the pause ends.
    pub fn defer_write(&mut self, write: PendingDataRequest, waiting: &mut PendingDataRequests) {
        probe!(ConsistentSnapshots, "a write waits for a cut");
        waiting.count_as_waiting(&write);
        self.write_pause.as_mut().expect("caller checked that writes are paused").paused_writes.push(write);
    }

    pub fn paused_writes(&self) -> impl Iterator<Item = &PendingDataRequest> {
        self.write_pause.iter().flat_map(|pause| &pause.paused_writes)
    }

    /// Resets the idle timeout of a consistent snapshot, because its coordinator has sent a request.
    pub fn keep_alive(&mut self, id: ConsistentSnapshotId, now: Instant) {
        if let Some(snapshot) = self.pinned.get_mut(&id) {
            snapshot.last_request_at = now;
        }
    }

    /// Returns the key ranges that this store serves in a consistent snapshot.
    pub fn served_ranges_reply(&self, id: ConsistentSnapshotId) -> ConsistentSnapshotReply {
        self.pinned.get(&id).map_or(ConsistentSnapshotReply::NotFound, PinnedSnapshot::shard_ranges_reply)
    }

    /// Builds the response to [`ConsistentSnapshotStep::ListShardRevisions`].
    pub fn shard_revisions_reply(&self, id: ConsistentSnapshotId, cx: &Context) -> ConsistentSnapshotReply {
        let Some(snapshot) = self.pinned.get(&id) else { return ConsistentSnapshotReply::NotFound };
        let revisions = snapshot.shard_views.values().map(|shard_view| ShardViewRevision {
            range: shard_view.range.clone(),
            revision: shard_view.revision,
            locked_keys: shard_view.locked_keys.clone(),
            more_locks_from: shard_view.more_locks_from.clone(),
        });
        let time_of = |shard_view: &SnapshotShardView| {
            Some(ShardTtlClockReading {
                shard: shard_view.shard,
                shard_time_millis: shard_view.ttl_clock_millis,
                ttl_base_unix_millis: shard_view.unix_millis?,
            })
        };
        let times = Vec::from_iter(snapshot.shard_views.values().filter_map(time_of));
        if times.is_empty() {
            return ConsistentSnapshotReply::Revisions(cx.store_id, cx.incarnation, revisions.collect());
        }
        ConsistentSnapshotReply::RevisionsWithTimes(cx.store_id, cx.incarnation, revisions.collect(), times)
    }

    /// Builds the response to [`ConsistentSnapshotStep::ListChangedKeys`]. Since the snapshot was taken, the replica
    /// may have split off keys or evicted changes from its history. Ranges that it can no longer vouch for are reported
    /// as changed.
    pub fn changed_keys(
        &self,
        id: ConsistentSnapshotId,
        range: &KeyRange,
        after: u64,
        replicas: &Replicas,
    ) -> ConsistentSnapshotReply {
        let shard_view = self.pinned.get(&id).and_then(|snapshot| snapshot.shard_view(&range.start));
        let Some(shard_view) = shard_view.filter(|shard_view| shard_view.range.covers(range)) else {
            return ConsistentSnapshotReply::NotFound;
        };
        let replica = replicas.get(shard_view.shard);
        let history = replica.and_then(|replica| replica.change_histories.for_backup.as_ref());
        let machine = replica.and_then(Replica::machine).filter(|machine| machine.revision() >= shard_view.revision);
        let own = machine.and_then(|machine| machine.shard().range.intersection(range));
        let Some((own, history)) = own.zip(history) else {
            return ConsistentSnapshotReply::ChangedKeys(ChangedKeys {
                ranges: vec![range.clone()],
                ..ChangedKeys::default()
            });
        };
        let mut changed = history.changed_keys(&own, after, shard_view.revision);
        changed.ranges.extend(range.subtract(vec![own]));
        ConsistentSnapshotReply::ChangedKeys(changed)
    }

    /// Creates the consistent snapshot `id` from the view and shards of the existing snapshot `shared`, without pausing
    /// writes.
    pub fn copy_shared_snapshot(
        &mut self,
        shared: ConsistentSnapshotId,
        id: ConsistentSnapshotId,
        purpose: SnapshotPurpose,
        cx: &Context,
    ) -> ConsistentSnapshotReply {
        if self.pinned.contains_key(&id) {
            return self.served_ranges_reply(id);
        }
        let Some(original) = self.pinned.get(&shared) else { return ConsistentSnapshotReply::NotFound };
        if let Some(refusal) = self.check_view_limit(purpose, cx) {
            return refusal;
        }
        probe!(ConsistentSnapshots, "a cut is a copy of one that scans share");
        let copy = PinnedSnapshot {
            view: PinnedView::new(original.view.get()),
            purpose,
            pinned_at: cx.now,
            candidate_shard_views: None,
            awaiting_leader_confirmation: BTreeMap::new(),
            shard_views: original.shard_views.clone(),
            resume_request_ticket: None,
            last_request_at: cx.now,
        };
        self.insert_pinned(id, copy, cx);
        self.served_ranges_reply(id)
    }

    fn insert_pinned(&mut self, id: ConsistentSnapshotId, snapshot: PinnedSnapshot, cx: &Context) {
        let before = self.pinned.insert(id, snapshot);
        assert!(before.is_none(), "consistent snapshot {id} already has a view");
        // A store may pin one more consistent snapshot than configured, because one slot is reserved for a snapshot
        // that is shared between scans.
        invariant!(
            self.pinned.len() <= cx.config.outgoing_snapshots_max.max(2) + 1,
            "too many consistent snapshots: {}",
            self.pinned.len()
        );
    }

    /// Pauses writes for a consistent snapshot that [`Self::admit`] has accepted.
    pub fn begin_write_pause(
        &mut self,
        ticket: Ticket,
        snapshot_id: ConsistentSnapshotId,
        purpose: SnapshotPurpose,
        length: Duration,
        now: Instant,
    ) {
        assert!(!self.is_paused(), "consistent snapshot {snapshot_id}: writes are already paused");
        invariant!(
            now >= self.next_pause_allowed_at,
            "consistent snapshot {snapshot_id} paused writes during the cooldown"
        );
        invariant!(
            purpose == SnapshotPurpose::SharedByScans
                || self.pause_reserved_for_admin.is_none_or(|(own, until)| own == snapshot_id || until <= now),
            "consistent snapshot {snapshot_id} took a write pause reserved for an administrator"
        );
        self.write_pause = Some(WritePause {
            snapshot_id,
            purpose,
            ticket: Some(ticket),
            must_pin_read_view_now: false,
            started_at: now,
            ends_at: now + length,
            paused_writes: Vec::new(),
            deferred_operator_commands: BTreeMap::new(),
        });
    }

    /// Handles the timer that fires halfway through the write pause for the consistent snapshot `id`, and again at its
    /// end. Returns whether the pause must end.
    pub fn on_pause_timer(&mut self, id: ConsistentSnapshotId, has_expired: bool) -> bool {
        let Some(pause) = self.write_pause.as_mut().filter(|pause| pause.snapshot_id == id) else { return false };
        probe!(ConsistentSnapshots, has_expired, "a store resumes its writes by itself");
        pause.must_pin_read_view_now = true;
        has_expired
    }

    /// Returns the consistent snapshot whose write pause should have ended by `now`, which means that its timer was
    /// lost.
    pub fn snapshot_with_overdue_pause(&self, now: Instant) -> Option<ConsistentSnapshotId> {
        self.write_pause.as_ref().filter(|pause| pause.ends_at <= now).map(|pause| pause.snapshot_id)
    }

    /// Ends the write pause for the consistent snapshot `id`, and returns the deferred writes.
    #[must_use]
    pub fn end_write_pause(
        &mut self,
        id: ConsistentSnapshotId,
        now: Instant,
        out: &mut StoreReady,
    ) -> Vec<PendingDataRequest> {
        let Some(WritePause { ticket, started_at: since, paused_writes, .. }) =
            self.write_pause.take_if(|pause| pause.snapshot_id == id)
        else {
            return Vec::new();
        };
        let duration = now.since(since);
        out.trace_events.push(TraceEvent::WritesResumed { since, duration });
        self.next_pause_allowed_at = now + duration.min(WRITE_PAUSE_IDLE_TIMEOUT) * WRITE_PAUSE_COOLDOWN_FACTOR;
        if let Some(ticket) = ticket {
            out.send_before_commit.push(Send::ConsistentSnapshotResponse {
                ticket,
                reply: ConsistentSnapshotReply::RetryLater("the pause was too short".into()),
            });
        }
        paused_writes
    }

    /// Releases this store's read view for the consistent snapshot `id`. If the snapshot's coordinator has asked this
    /// store to end the write pause (`ResumeWrites`) and is still waiting, responds with `NotFound`.
    pub fn release(&mut self, id: ConsistentSnapshotId, out: &mut StoreReady) {
        if let Some(ticket) = self.pinned.remove(&id).and_then(|snapshot| snapshot.resume_request_ticket) {
            out.send_before_commit
                .push(Send::ConsistentSnapshotResponse { ticket, reply: ConsistentSnapshotReply::NotFound });
        }
    }

    /// Removes and returns this store's views of the shards that may become part of the consistent snapshot `id`.
    /// Called when the snapshot's coordinator sends `ResumeWrites` to end the write pause. Later calls return `None`.
    pub fn take_candidate_shard_views(&mut self, id: ConsistentSnapshotId) -> Option<Vec<SnapshotShardView>> {
        self.pause_reserved_for_admin.take_if(|(reserved_for, _)| *reserved_for == id);
        self.pinned.get_mut(&id)?.candidate_shard_views.take()
    }

    /// Defers the response to a consistent snapshot's `ResumeWrites` request, which ends the write pause, until this
    /// store's leadership of each shard in `confirming` has been confirmed. Returns the response immediately if
    /// `confirming` is empty.
    pub fn await_leadership_confirmations(
        &mut self,
        ticket: Ticket,
        id: ConsistentSnapshotId,
        confirming: BTreeMap<u64, SnapshotShardView>,
    ) -> Option<ConsistentSnapshotReply> {
        let snapshot = self.pinned.get_mut(&id).expect("consistent snapshot exists");
        assert!(
            snapshot.candidate_shard_views.is_none() && snapshot.shard_views.is_empty(),
            "consistent snapshot {id} has shards before its Resume step"
        );
        snapshot.awaiting_leader_confirmation = confirming;
        if snapshot.awaiting_leader_confirmation.is_empty() {
            return Some(snapshot.shard_ranges_reply());
        }
        snapshot.resume_request_ticket = Some(ticket);
        None
    }

    /// Handles the result of a read that confirms this store's leadership of one shard in a consistent snapshot. After
    /// the last such read, returns the response to the snapshot coordinator's `ResumeWrites` request.
    pub fn on_leadership_confirmation(&mut self, token: u64, is_confirmed: bool) -> Option<Send> {
        let snapshot =
            self.pinned.values_mut().find(|snapshot| snapshot.awaiting_leader_confirmation.contains_key(&token))?;
        let shard_view = snapshot.awaiting_leader_confirmation.remove(&token).filter(|_| is_confirmed);
        snapshot.shard_views.extend(shard_view.map(|shard_view| (shard_view.range.start.clone(), shard_view)));
        let ticket = snapshot.resume_request_ticket.take_if(|_| snapshot.awaiting_leader_confirmation.is_empty())?;
        Some(Send::ConsistentSnapshotResponse { ticket, reply: snapshot.shard_ranges_reply() })
    }

    /// Returns whether to pin the engine's read view now for the consistent snapshot that has paused writes. That is
    /// the case once all leaders on this store have applied their whole logs, or half of the pause has elapsed.
    pub fn should_pin_read_view_now(&self, replicas: &Replicas) -> bool {
        let is_applied =
            || replicas.groups().all(|(_, group)| !group.is_leader() || group.fully_applied_position().is_some());
        self.write_pause
            .as_ref()
            .is_some_and(|pause| pause.ticket.is_some() && (pause.must_pin_read_view_now || is_applied()))
    }

    /// Pins `view` for the current write pause. The view must contain everything that the raft groups have applied.
    /// `time_of` returns the TTL clock of a shard that this store leads, or `None` to exclude the shard because it may
    /// still show a key that had expired when the pause began.
    pub(in crate::store) fn pin_read_view(
        &mut self,
        view: &View,
        time_of: impl Fn(&Replica, Instant) -> Option<u64>,
        ttls: &TtlScheduler,
        replicas: &Replicas,
        cx: &mut Context,
    ) {
        let pause = self.write_pause.as_mut().expect("write pause is waiting for its view");
        let candidates = replicas.iter().filter_map(|replica| {
            let group = replica.active_group()?;
            let term_and_last_index = group.fully_applied_position()?;
            let machine = group.machine().filter(|machine| machine.is_serving())?;
            let ttl_clock_millis = time_of(replica, pause.started_at)?.max(machine.shard_time_millis());
            let range = &machine.shard().range;
            let mut known = replica.locked_keys(range).cloned();
            let locked_keys = known.by_ref().take(LISTED_LOCKS_PER_SHARD_MAX.get()).collect();
            // A new leader finds the locks taken under earlier leaders during its TTL scan of the shard's rows. Keys
            // that this scan has not reached may therefore have locks that are missing from `locked_keys`.
            let first_unscanned = ttls.first_key_awaiting_ttl_scan(replica).map(|key| key.max(&range.start));
            let more_locks_from = known.next().into_iter().chain(first_unscanned.map(Bytes::copy_from_slice)).min();
            let more_locks_from = more_locks_from.filter(|key| range.contains(key));
            Some(SnapshotShardView {
                shard: replica.shard,
                range: range.clone(),
                term_and_last_index,
                ttl_clock_millis,
                unix_millis: machine.unix_millis_upper_bound(ttl_clock_millis),
                revision: machine.revision(),
                locked_keys,
                more_locks_from,
            })
        });
        let snapshot = PinnedSnapshot {
            view: PinnedView::new(view),
            purpose: pause.purpose,
            pinned_at: cx.now,
            candidate_shard_views: Some(candidates.collect()),
            awaiting_leader_confirmation: BTreeMap::new(),
            shard_views: BTreeMap::new(),
            resume_request_ticket: None,
            last_request_at: cx.now,
        };
        let ticket = pause.ticket.take().expect("write pause is waiting for its view");
        let id = pause.snapshot_id;
        self.insert_pinned(id, snapshot, cx);
        cx.pending_output
            .send_before_commit
            .push(Send::ConsistentSnapshotResponse { ticket, reply: ConsistentSnapshotReply::WritesPaused });
    }

    /// Queues a request for rows until the next ready cycle. Returns a rejection if the queue is full.
    pub fn queue_page_request(
        &mut self,
        ticket: Ticket,
        id: ConsistentSnapshotId,
        step: ConsistentSnapshotStep,
        queue_max: usize,
    ) -> Option<ConsistentSnapshotReply> {
        if self.page_requests.len() >= queue_max {
            return Some(ConsistentSnapshotReply::RetryLater("too many page requests are queued".into()));
        }
        self.page_requests.push_back(QueuedPageRequest { ticket, id, requested_step: step });
        None
    }

    /// Dequeues the oldest request for rows, with the view of its consistent snapshot unless that has been released.
    pub fn next_page_request(&mut self) -> Option<(QueuedPageRequest, Option<View>)> {
        let request = self.page_requests.pop_front()?;
        let view = self.pinned.get(&request.id).map(|snapshot| snapshot.view.get().clone());
        Some((request, view))
    }

    /// Creates the job that reads a page of a consistent snapshot, for a request from [`Self::next_page_request`]. If
    /// the snapshot no longer covers the requested key, rejects the request and returns `None`.
    pub fn begin_page_read(
        &self,
        request: QueuedPageRequest,
        view: Option<View>,
        out: &mut StoreReady,
    ) -> Option<SnapshotPageReadJob> {
        let QueuedPageRequest { ticket, id, requested_step: step } = request;
        let key = match &step {
            ConsistentSnapshotStep::ReadCommittedWrites(owner) => &owner.primary[..],
            ConsistentSnapshotStep::ReadPage { range, .. }
            | ConsistentSnapshotStep::ReadReversePage { range, .. }
            | ConsistentSnapshotStep::ReadKeysPage { range, .. }
            | ConsistentSnapshotStep::ListLockedKeys(range) => &range.start,
            ConsistentSnapshotStep::ReadRows { keys, .. } => &keys[0],
            _ => unreachable!("only steps that read rows are queued"),
        };
        let Some((shard_view, view)) = self.pinned.get(&id).and_then(|snapshot| snapshot.shard_view(key)).zip(view)
        else {
            out.send_before_commit
                .push(Send::ConsistentSnapshotResponse { ticket, reply: ConsistentSnapshotReply::NotFound });
            return None;
        };
        Some(SnapshotPageReadJob {
            ticket,
            snapshot_id: id,
            shard: shard_view.shard,
            ttl_clock_millis: shard_view.ttl_clock_millis,
            step,
            view,
        })
    }

    /// Builds the response to a request for a page of a consistent snapshot, once the page has been read. If the read
    /// hit a corrupt row, the whole snapshot is released.
    pub fn finish_page_read(
        &mut self,
        read: SnapshotPageResult,
        corrupt_values: &CorruptionTracker,
        out: &mut StoreReady,
    ) -> Result<PageResponse, EngineError> {
        let SnapshotPageResult { ticket, snapshot_id, shard, reply, row_bytes } = read;
        let shard_view = self
            .pinned
            .get(&snapshot_id)
            .and_then(|snapshot| snapshot.shard_views.values().find(|shard_view| shard_view.shard == shard));
        let is_trusted = shard_view.is_some();
        let unix_millis = shard_view.and_then(|shard_view| shard_view.unix_millis);
        let mut corruption = None;
        let reply = match reply {
            // Discard the page or corruption error that was read, because the snapshot no longer holds a view of this
            // shard. During the read, either the snapshot was released or the replica was quarantined.
            Ok(Ok(_) | Err(EngineError::CorruptRow(_))) | Err(_) if !is_trusted => ConsistentSnapshotReply::NotFound,
            Ok(Err(EngineError::CorruptRow(reason))) | Err(ReplicaFault(reason)) => {
                self.release(snapshot_id, out);
                corruption = Some((shard, reason));
                ConsistentSnapshotReply::NotFound
            }
            Ok(Err(EngineError::CorruptValue(key))) => match corrupt_values.corrupt_value_refusal(&key) {
                refusal if refusal.cause == RefusalCause::ValueLost => {
                    ConsistentSnapshotReply::ValueLost(refusal.to_string())
                }
                refusal => ConsistentSnapshotReply::RetryLater(refusal.to_string()),
            },
            Ok(Ok(ConsistentSnapshotReply::Page(page))) if let Some(unix_millis) = unix_millis => {
                ConsistentSnapshotReply::PageWithTimestamp(page, unix_millis)
            }
            Ok(reply) => reply?,
        };
        Ok(PageResponse { reply: Send::ConsistentSnapshotResponse { ticket, reply }, row_bytes, corruption })
    }

    /// Releases the views of all consistent snapshots.
    pub fn release_all(&mut self, out: &mut StoreReady) {
        self.pinned.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.release(id, out));
    }

    /// Releases views that are idle, and views that are too old if the disk is full.
    pub fn tick(&mut self, now: Instant, is_disk_full: bool, out: &mut StoreReady) {
        let expired = self.pinned.iter_mut().filter_map(|(id, snapshot)| {
            snapshot.view.tick();
            let timeout =
                if snapshot.candidate_shard_views.is_some() { WRITE_PAUSE_IDLE_TIMEOUT } else { SNAPSHOT_IDLE_TIMEOUT };
            // Release a snapshot for its age only if the disk is full. Its pinned view keeps disk space from being
            // reused, but a large backup legitimately needs its snapshot for a long time.
            (snapshot.view.is_expired() && is_disk_full || now.since(snapshot.last_request_at) > timeout).then_some(*id)
        });
        expired.collect::<Vec<_>>().into_iter().for_each(|id| self.release(id, out));
    }

    /// Returns whether the next ready cycle has work for a consistent snapshot: reading a requested page of rows, or
    /// pinning the read view of a snapshot for which this store has paused its writes.
    #[inline]
    pub fn has_work(&self, replicas: &Replicas, readers: &ReadJobScheduler) -> bool {
        !self.page_requests.is_empty() && readers.has_room_for_page() || self.should_pin_read_view_now(replicas)
    }

    /// Fails the pending leadership confirmations for `shard`, because its raft group on this store is gone. The
    /// consistent snapshots that wait for them then omit the shard.
    pub fn fail_leadership_confirmations(&mut self, shard: ShardId, out: &mut StoreReady) {
        let confirming = self.pinned.values().flat_map(|snapshot| &snapshot.awaiting_leader_confirmation);
        let tokens: Vec<u64> =
            confirming.filter(|(_, shard_view)| shard_view.shard == shard).map(|(token, _)| *token).collect();
        for token in tokens {
            let response = self.on_leadership_confirmation(token, false);
            out.send_before_commit.extend(response);
        }
    }

    /// Removes `shard` from all consistent snapshots that this store holds, so that they no longer serve its rows.
    pub fn remove_shard(&mut self, shard: ShardId) {
        self.pinned
            .values_mut()
            .for_each(|snapshot| snapshot.shard_views.retain(|_, shard_view| shard_view.shard != shard));
    }

    /// Asserts that each consistent snapshot has an unanswered request to resume writes if, and only if, some of its
    /// shards are still waiting for their leadership to be confirmed.
    pub fn check_invariants(&self) {
        for (id, snapshot) in &self.pinned {
            invariant!(
                snapshot.resume_request_ticket.is_none() == snapshot.awaiting_leader_confirmation.is_empty(),
                "consistent snapshot {id}: Resume must be pending exactly while confirmations are"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_the_owning_snapshot_ends_a_pause_and_a_cooldown_follows() {
        let at = |millis| Instant(0) + Duration::from_millis(millis);
        let snapshot_id = ConsistentSnapshotId(1);
        let other = ConsistentSnapshotId(2);
        let pause = WritePause {
            snapshot_id,
            purpose: SnapshotPurpose::RequestedByUser,
            ticket: Some(Ticket(7)),
            must_pin_read_view_now: false,
            started_at: at(0),
            ends_at: at(10),
            paused_writes: vec![],
            deferred_operator_commands: BTreeMap::new(),
        };
        let mut snapshots = ConsistentSnapshots { write_pause: Some(pause), ..ConsistentSnapshots::default() };
        let mut out = StoreReady::default();

        assert!(!snapshots.on_pause_timer(other, true) && !snapshots.on_pause_timer(snapshot_id, false));
        assert!(snapshots.end_write_pause(other, at(5), &mut out).is_empty() && snapshots.is_paused());
        assert_eq!(
            [snapshots.snapshot_with_overdue_pause(at(9)), snapshots.snapshot_with_overdue_pause(at(10))],
            [None, Some(snapshot_id)]
        );
        assert!(snapshots.end_write_pause(snapshot_id, at(10), &mut out).is_empty() && !snapshots.is_paused());
        assert_eq!(snapshots.next_pause_allowed_at, at(100));
        assert_matches!(
            out.send_before_commit[..],
            [Send::ConsistentSnapshotResponse { ticket: Ticket(7), reply: ConsistentSnapshotReply::RetryLater(_) }]
        );
    }
}
