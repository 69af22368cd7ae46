//! Expires keys with a TTL. A shard's leader proposes the removal of each key when it expires. A removal is a log entry
//! like any other write, so all replicas and readers agree on it. [`clock`] tracks the shard time, and [`offsets`]
//! advances it across downtime. [`followers`] passes the leader's time to follower reads, and [`requests`] keeps
//! requests from seeing an expired key that is not removed yet.
//!
//! Invariant: the leader knows the keys that expire next. After its election it incrementally scans the rows that have
//! a TTL, a lock or a write id, and it scans again once it has removed the keys that it knew (workload `ttls`). The
//! engine finds these rows without reading the others (test `an_election_reads_only_the_rows_with_locks_and_ttls`).

mod clock;
mod drive;
mod expiry_queue;
mod followers;
mod offsets;
mod requests;
pub mod state;
mod wall_clocks;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use self::{
    clock::ProcessStall,
    expiry_queue::BYTES_PER_QUEUED_KEY,
    state::{ExpiryState, ShardTtlClock},
    wall_clocks::WallClocks,
};
use super::{
    StoreConfig,
    budget::CycleWorkBudget,
    context::Context,
    lifecycle::replica::{Replica, Replicas},
    readers::{ReadJobScheduler, job::BackgroundWork},
};
use crate::{
    engine::{EngineError, RowMetadataSearchPage, View},
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, ProposalOutcome},
    read_trace::{self, ReadTraceEvent, ShardHistoryPosition},
    shard::{KvMachine, Reply, RowHeader},
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, ShardId},
    wire::LockOwner,
};

/// The maximum bytes of rows that the TTL scan examines in one ready cycle.
const TTL_SCAN_BYTES_PER_CYCLE: Threshold<u64> = threshold!("expiry-slice-bytes", 256 << 10);
/// The limit on the total size in bytes of the keys in one `RemoveExpired` entry. The last key added may take the total
/// over the limit.
const EXPIRY_PROPOSAL_BYTES_MAX: Threshold<usize> = threshold!("expiry-entry-bytes", 16 << 10);
/// The minimum capacity of each shard's expiry queue, in keys, regardless of the number of shards.
const EXPIRY_QUEUE_CAPACITY_MIN: usize = 1024;
/// The maximum capacity of a shard's expiry queue, in keys. In production only the memory budget limits it.
const EXPIRY_QUEUE_CAPACITY_MAX: Threshold<usize> = threshold!("known-expiries", usize::MAX);
/// The interval in milliseconds after which the leader writes the time of the shard's TTL clock to the raft log, if no
/// other entry has carried it. This bounds how far that clock is set back if all replicas restart and the wall clocks
/// cannot measure the downtime.
const CLOCK_PROPOSAL_INTERVAL_MILLIS: Threshold<u64> = threshold!("shard-time-millis", 60_000);
/// The number of keys with a removal in flight at which a shard stops proposing further batches, so that mass expiry
/// does not crowd out client requests.
const KEY_REMOVALS_IN_FLIGHT_MAX: Threshold<usize> = threshold!("expiring-keys", 128);

/// Returns the maximum bytes of keys in one `RemoveExpired` entry under this configuration. An entry may exceed it by
/// one key.
fn expiry_proposal_bytes_max(config: &StoreConfig) -> usize {
    EXPIRY_PROPOSAL_BYTES_MAX.get().min(config.group.max_entry_bytes as usize / 2)
}

/// What a leader must do next about the expired keys of a shard.
struct ExpiredKeyRemovalPlan {
    /// The expired keys to propose for removal, or `None` if no proposal is due. An empty list means that the proposal
    /// only logs the time on the shard's TTL clock.
    keys_to_remove: Option<Vec<(Bytes, u64)>>,
    /// Whether some keys expired so long ago that reads must wait until the removals proposed so far are applied.
    has_overdue_keys: bool,
}

/// Schedules the scans for keys with a TTL, and the removal of expired keys, in the shards that this store leads. Also
/// holds the wall clocks that all its shards share. Each replica owns its [`state::ShardTtlState`].
#[derive(Default)]
pub(super) struct TtlScheduler {
    /// The shards whose replica has an [`ExpiryState`], because it leads or did so recently.
    led_shards: BTreeSet<ShardId>,
    /// For each shard whose leader is scanning its rows to find the keys with a TTL, the key at which that scan
    /// continues.
    scan_cursors: BTreeMap<ShardId, Vec<u8>>,
    /// The shards whose TTL scan hit a corrupt value, and is paused until the next tick.
    paused_scans: BTreeSet<ShardId>,
    /// The shards to check for more expired keys in the next ready cycle, for example after a removal was applied.
    shards_to_check: BTreeSet<ShardId>,
    pub wall_clocks: WallClocks,
    last_stall: Option<ProcessStall>,
}

impl TtlScheduler {
    /// Returns the state with which a leader expires its shard's keys, updated to the current time, together with the
    /// shard's state machine. Returns `None` if `replica` is not the leader. The expiry state is rebuilt in each raft
    /// term.
    fn leader_expiry_state<'a>(
        &mut self,
        replica: &'a mut Replica,
        cx: &Context,
    ) -> Option<(&'a mut ExpiryState, &'a KvMachine)> {
        let shard = replica.shard;
        let (ttl, group) = replica.ttl_and_group();
        let group = group.filter(|group| group.is_leader());
        let Some((group, machine)) = group.zip(group.and_then(Group::machine)) else {
            ttl.expiry_state = None;
            self.led_shards.remove(&shard);
            return None;
        };
        let keys = cx.config.pending_request_bytes_max / BYTES_PER_QUEUED_KEY / (self.led_shards.len() + 1);
        ttl.expiry_state.take_if(|expiries| expiries.term != group.leader_and_term().1);
        let expiries = ttl.expiry_state.get_or_insert_with(|| {
            self.led_shards.insert(shard);
            Box::new(ExpiryState::new(group, machine, cx.now))
        });
        let clock = ttl.clock.get_or_insert(ShardTtlClock {
            last_set_at: cx.now,
            shard_time_millis: 1,
            may_have_missed_downtime: false,
        });
        expiries.ttl_clock_millis = clock.millis_at(cx.now).max(machine.shard_time_millis());
        expiries.expiry_queue_capacity = keys.max(EXPIRY_QUEUE_CAPACITY_MIN).min(EXPIRY_QUEUE_CAPACITY_MAX.get());
        Some((expiries, machine))
    }

    /// If `replica` is a new leader that has applied all entries of earlier terms, starts scanning its shard for keys
    /// with a TTL. Called after each ready cycle of `replica`.
    pub fn begin_scan(&mut self, replica: &mut Replica, cx: &Context) {
        if !replica.ttl.has_ttl_clock() {
            return;
        }
        let has_applied_all = replica.group().is_some_and(Group::has_applied_own_term);
        planted!(ScanTtlsBeforeOwnTerm, let has_applied_all = true);
        if has_applied_all
            && let Some((expiries, machine)) = self.leader_expiry_state(replica, cx)
            && std::mem::take(&mut expiries.needs_initial_scan)
        {
            let start = machine.shard().range.start.clone();
            self.scan_cursors.insert(replica.shard, start);
        }
    }

    /// Starts scanning the rows that a merge has added to the shard, from the key `start` on, for keys with a TTL. Does
    /// nothing if such a scan is already in progress, because it will reach those rows anyway.
    pub fn scan_merged_rows_for_ttls(&mut self, replica: &mut Replica, start: &[u8], cx: &Context) {
        if replica.ttl.has_ttl_clock()
            && self.leader_expiry_state(replica, cx).is_some_and(|(expiries, _)| !expiries.needs_initial_scan)
        {
            self.scan_cursors.entry(replica.shard).or_insert_with(|| start.to_vec());
        }
    }

    /// Returns the first key that a leader's scan for TTLs and locks has not reached yet, or `None` if the scan is
    /// complete. The leader may be unaware of locks on the returned key and on later keys.
    pub fn first_key_awaiting_ttl_scan(&self, replica: &Replica) -> Option<&[u8]> {
        let group = replica.group()?;
        let expiries = replica.ttl.expiry_state.as_ref().filter(|own| own.term == group.leader_and_term().1);
        let has_begun =
            replica.last_applied_timestamp().is_none() || expiries.is_some_and(|expiries| !expiries.needs_initial_scan);
        if !group.has_applied_own_term() || !has_begun {
            return Some(&[]);
        }
        self.scan_cursors.get(&replica.shard).map(Vec::as_slice)
    }

    /// Records that the value or the write ids of `key` expire at `expiry`, a time on the shard's TTL clock. Write ids
    /// are kept in a row to deduplicate retries.
    pub fn record_expiry(&mut self, replica: &mut Replica, key: Bytes, expiry: u64, cx: &Context) {
        if let Some((expiries, _)) = self.leader_expiry_state(replica, cx) {
            expiries.queue.insert(key, expiry, expiries.expiry_queue_capacity);
        }
    }

    /// Returns the shards with a TTL scan in progress that is not paused.
    fn shards_with_active_scan(&self) -> Vec<ShardId> {
        self.scan_cursors.keys().copied().filter(|shard| !self.paused_scans.contains(shard)).collect()
    }

    /// Scans the next rows of `replica` for TTLs, and adds the locks in them to `locks`.
    fn continue_scan(
        &mut self,
        replica: &mut Replica,
        view: &View,
        budget: &mut CycleWorkBudget,
        locks: &mut Vec<(Bytes, LockOwner)>,
        cx: &Context,
    ) -> Result<(), EngineError> {
        let shard = replica.shard;
        let mut from = self.scan_cursors.remove(&shard).expect("the shard is being scanned");
        let Some((expiries, machine)) = self.leader_expiry_state(replica, cx) else { return Ok(()) };
        let end = &machine.shard().range.end;
        if !end.is_empty() && from >= *end {
            // The scan is complete, because a split has moved all keys that it had not reached yet to another shard.
            return Ok(());
        }
        let must_pause = budget.is_exhausted() || expiries.is_queue_full_of_expired_keys();
        let remaining = KeyRange { start: from.clone(), end: end.clone() };
        let is_done = if must_pause {
            Ok(false)
        } else {
            scan_expiries_and_locks(expiries, view, &mut from, machine, budget, locks)
        };
        let term = expiries.term;
        let epoch = machine.shard().epoch;
        read_trace::report_read_trace(|| {
            let (_, applied_index) = replica.group().expect("leader has a raft group").last_applied_position();
            let as_of = ShardHistoryPosition { shard, epoch, applied_index };
            ReadTraceEvent::TtlScanStep { as_of, term, remaining, is_done: matches!(is_done, Ok(true)) }
        });
        self.shards_to_check.insert(shard);
        if !matches!(is_done, Ok(true)) {
            self.scan_cursors.insert(shard, from);
        }
        is_done.map(drop)
    }

    /// Pauses the TTL scan of `shard` until the next tick, because the value of `key` is corrupt. The row may have a
    /// lock, so the scan retries it until it is repaired, and skips it only if the value `is_lost`.
    fn pause_scan_on_corruption(&mut self, shard: ShardId, key: &[u8], is_lost: bool) {
        self.scan_cursors.insert(shard, if is_lost { [key, &[0]].concat() } else { key.to_vec() });
        self.paused_scans.insert(shard);
    }

    /// Schedules a check for expired keys in each shard in `dirty` that this store leads. Those shards have pending
    /// raft work, which may include linearizable reads, and a read must not return an expired key.
    fn schedule_checks(&mut self, dirty: &BTreeSet<ShardId>) {
        if !self.led_shards.is_empty() {
            self.shards_to_check.extend(dirty.iter().filter(|shard| self.led_shards.contains(shard)));
        }
    }

    /// Dequeues the next shard to check for expired keys in this ready cycle.
    fn next_shard_for_expiry_check(&mut self) -> Option<ShardId> {
        self.shards_to_check.pop_first()
    }

    /// Starts the TTL clocks that were created before the store knew the time, and resumes paused TTL scans. Returns
    /// the shards that may have keys to remove.
    fn tick(&mut self, replicas: &mut Replicas, now: Instant) -> Vec<ShardId> {
        for clock in replicas.iter_mut().filter_map(|replica| replica.ttl.clock.as_mut()) {
            clock.start(now);
        }
        self.paused_scans.clear();
        self.led_shards.iter().copied().collect()
    }

    /// Decides which expired keys `replica` proposes to delete next, and takes them out of its expiry queue.
    /// `has_new_follower` says whether a follower has joined or come back. Pass `None` for it if the shard must not
    /// propose anything now; nothing is planned then.
    fn plan_removal(
        &mut self,
        replica: &mut Replica,
        has_new_follower: Option<bool>,
        cx: &Context,
    ) -> Option<ExpiredKeyRemovalPlan> {
        let shard = replica.shard;
        let is_scanning = self.scan_cursors.contains_key(&shard);
        let entry_bytes = expiry_proposal_bytes_max(&cx.config);
        // Call `leader_expiry_state` even if the shard may not propose a removal of expired keys now. The call has a
        // side effect: it drops the expiry state of a replica that is no longer the leader.
        let (expiries, machine) = self.leader_expiry_state(replica, cx)?;
        expiries.must_propose_clock_time |= has_new_follower?;
        let has_overdue_keys = expiries.has_overdue_keys();
        let keys_to_remove = expiries.next_removal(machine.shard_time_millis(), entry_bytes);
        // Rescan the shard's rows if keys that were evicted from the expiry queue may have expired. Wait until no
        // expired key is left in the queue, because the scan would only find those keys again.
        let has_expired = expiries.queue.earliest_expiry().is_some_and(|expiry| expiry < expiries.ttl_clock_millis);
        if !is_scanning && !has_expired && expiries.queue.may_have_evicted_expired_key(expiries.ttl_clock_millis) {
            expiries.queue.forget_evictions();
            let start = machine.shard().range.start.clone();
            self.scan_cursors.insert(shard, start);
        }
        Some(ExpiredKeyRemovalPlan { keys_to_remove, has_overdue_keys })
    }

    /// Handles the outcome of a `RemoveExpired` proposal, and requeues the keys that were not removed.
    pub fn on_remove_expired_outcome(
        &mut self,
        replica: &mut Replica,
        token: u64,
        outcome: &ProposalOutcome<Reply>,
        cx: &Context,
    ) {
        let Some((expiries, _)) = self.leader_expiry_state(replica, cx) else { return };
        let keys = expiries.key_removals_in_flight.remove(&token).unwrap_or_default();
        let ProposalOutcome::Applied(Reply::Expired(remaining)) = outcome else {
            expiries.requeue(keys);
            return;
        };
        remaining
            .iter()
            .for_each(|(key, expiry)| expiries.queue.insert(key.clone(), *expiry, expiries.expiry_queue_capacity));
        self.shards_to_check.insert(replica.shard);
    }

    /// Returns whether the next ready cycle can continue a TTL scan, or has a shard to check for expired keys.
    #[inline]
    pub fn has_work(&self, replicas: &Replicas, readers: &ReadJobScheduler) -> bool {
        let may_scan = |shard| {
            replicas[shard].ttl.expiry_state.as_ref().is_some_and(|expiries| !expiries.is_queue_full_of_expired_keys())
        };
        let has_scan = self.scan_cursors.keys().any(|shard| may_scan(*shard) && !self.paused_scans.contains(shard));
        !self.shards_to_check.is_empty()
            || has_scan && !readers.is_waiting_for_prefetch(BackgroundWork::LockAndTtlScans)
    }

    /// Forgets `shard`, whose replica was destroyed or quarantined.
    pub fn remove_shard(&mut self, shard: ShardId) {
        self.led_shards.remove(&shard);
        self.scan_cursors.remove(&shard);
    }

    /// Asserts that `led_shards` lists exactly the replicas that have an expiry queue, that each of them has a TTL
    /// clock, and that each queue is consistent.
    pub fn check_invariants(&self, replicas: &Replicas) {
        let mut led_shards = BTreeSet::new();
        for Replica { shard, ttl, .. } in replicas.iter() {
            let Some(expiries) = &ttl.expiry_state else { continue };
            invariant!(ttl.has_ttl_clock(), "{shard} has TTLs and no clock");
            expiries.queue.check_invariants();
            led_shards.insert(*shard);
        }
        invariant!(
            led_shards == self.led_shards,
            "{led_shards:?} have expiry state, but {:?} are indexed",
            self.led_shards
        );
    }
}

impl Replica {
    /// Records that the removal of `keys` was proposed with `token`. If `token` is `None`, the proposal was rejected
    /// and the keys are requeued.
    fn on_key_expiry_proposed(&mut self, token: Option<u64>, keys: Vec<(Bytes, u64)>) {
        let Some(expiries) = &mut self.ttl.expiry_state else { return };
        let Some(token) = token else { return expiries.requeue(keys) };
        expiries.must_propose_clock_time = false;
        let before = expiries.key_removals_in_flight.insert(token, keys);
        assert!(before.is_none(), "{}: duplicate token for an Expire proposal", self.shard);
    }
}

/// Scans those rows of the shard that have a TTL, a lock or a write id, until `budget` is used up. Adds their expiry
/// times to `expiries` and their locks to `locks`. Advances `from` to the next row, and returns whether the scan is
/// complete.
fn scan_expiries_and_locks(
    expiries: &mut ExpiryState,
    view: &View,
    from: &mut Vec<u8>,
    machine: &KvMachine,
    budget: &mut CycleWorkBudget,
    locks: &mut Vec<(Bytes, LockOwner)>,
) -> Result<bool, EngineError> {
    let end = &machine.shard().range.end;
    let RowMetadataSearchPage { keys, search_resume_key, examined_row_count, .. } =
        view.keys_with_row_metadata(from, end, budget.rows_left())?;
    let skipped_rows = examined_row_count.saturating_sub(keys.len());
    for key in keys {
        from.clone_from(&key);
        if budget.is_exhausted() || expiries.is_queue_full_of_expired_keys() {
            return Ok(false);
        }
        let header = RowHeader::read(view, &key)?.unwrap_or_default();
        // If decoding the header may have required reading the whole value, charge the row's full size to the budget.
        // Otherwise one step of this scan could read more bytes than were prefetched for it, and would keep hitting
        // uncached rows.
        budget.charge_row(
            key.len()
                + if header.may_exceed_row_preview() {
                    header.encoded_row_bytes
                } else {
                    header.encoded_row_bytes.min(BYTES_PER_QUEUED_KEY)
                },
        );
        let row = header.row_without_value;
        if let Some(lock) = row.lock {
            probe!(Ttls, "a leader finds a hold on its walk");
            read_trace::report_read_trace(|| ReadTraceEvent::TtlOrLockFound(key.clone().into()));
            locks.push((key.into(), lock.owner));
        } else if let Some(expiry) = row.next_expiry(machine.outage_millis()) {
            probe!(Ttls, "a leader finds a key with a lifetime on its walk");
            read_trace::report_read_trace(|| ReadTraceEvent::TtlOrLockFound(key.clone().into()));
            expiries.queue.insert(key.into(), expiry, expiries.expiry_queue_capacity);
        }
    }
    budget.charge_rows(skipped_rows);
    let Some(next) = search_resume_key else { return Ok(true) };
    *from = next;
    Ok(false)
}
