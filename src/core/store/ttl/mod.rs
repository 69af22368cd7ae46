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
mod wall_clocks;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use self::{
    clock::{ShardClock, Stall, applied_time},
    expiry_queue::{ExpiryQueue, QUEUED_KEY_BYTES},
    wall_clocks::WallClocks,
};
use super::{
    StoreConfig,
    budget::Budget,
    context::Context,
    lifecycle::replica::Replicas,
    readers::{Readers, job::BackgroundWork},
};
use crate::{
    engine::{EngineError, FlaggedKeys, View},
    invariant::invariant,
    planted,
    probe::probe,
    raft::{Group, Outcome},
    read_trace::{self, ReadPosition, ReadTrace},
    shard::{EXPIRY_GRACE_MILLIS, KvMachine, Reply, RowHeader},
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange, ShardId},
    wire::LockOwner,
};

/// The maximum bytes of rows that the TTL scan examines in one turn.
const SCAN_BYTES_PER_TURN: Threshold<u64> = threshold!("expiry-slice-bytes", 256 << 10);
/// The maximum bytes of keys in one `Expire` entry, plus one key.
const ENTRY_BYTES: Threshold<usize> = threshold!("expiry-entry-bytes", 16 << 10);
/// The minimum capacity of each shard's expiry queue, in keys, regardless of the number of shards.
const QUEUE_KEYS_MIN: usize = 1024;
/// The maximum capacity of a shard's expiry queue, in keys. In production only the memory budget limits it.
const QUEUE_KEYS_MAX: Threshold<usize> = threshold!("known-expiries", usize::MAX);
/// The interval in milliseconds after which the leader logs the shard time, if no other entry has. This bounds the time
/// that a shard loses if all its replicas restart and the wall clocks cannot measure the downtime.
const TIME_LOG_INTERVAL_MILLIS: Threshold<u64> = threshold!("shard-time-millis", 60_000);
/// The number of keys with a removal in flight at which a shard stops proposing further batches, so that mass expiry
/// does not fill its turns.
const REMOVALS_IN_FLIGHT_MAX: Threshold<usize> = threshold!("expiring-keys", 128);

/// Returns the maximum bytes of keys in one `Expire` entry under this configuration. An entry may exceed it by one key.
fn entry_bytes(config: &StoreConfig) -> usize {
    ENTRY_BYTES.get().min(config.group.max_entry_bytes as usize / 2)
}

/// A leader's state for expiring the keys of one shard.
struct ExpiryState {
    /// The raft term in which this state is valid.
    term: u64,
    /// When this store first noticed that it leads in `term`.
    leader_since: Instant,
    /// Whether the shard may have been unable to accept writes since the last timestamp in its log. True at the start
    /// of each term.
    has_had_outage: bool,
    /// The number of pending `SetClock` proposals.
    pending_clock_proposals: usize,
    /// The shard time at the last call of [`Ttls::expiries`].
    time: u64,
    queue: ExpiryQueue,
    /// The capacity of `queue`, in keys.
    queue_capacity: usize,
    /// Whether the TTL scan still has to start. It waits until all entries of earlier leaders are applied.
    must_scan: bool,
    /// Whether the leader must log a timestamp, because a replica's clock may have missed some time.
    must_log_time: bool,
    /// The keys of each removal in flight, by proposal token, with their expiries in ascending order.
    removals_in_flight: BTreeMap<u64, Vec<(Bytes, u64)>>,
}

impl ExpiryState {
    fn new(group: &Group<KvMachine>, machine: &KvMachine, now: Instant) -> ExpiryState {
        // No scan is needed if the shard time is zero after all earlier entries are applied: no key has ever had a TTL.
        let must_scan = machine.time() > 0 || !group.has_applied_own_term();
        probe!(Ttls, machine.time() > 0, "a new leader goes on with the time of its shard");
        ExpiryState {
            term: group.leadership().1,
            leader_since: now,
            has_had_outage: true,
            pending_clock_proposals: 0,
            time: 0,
            queue: ExpiryQueue::default(),
            queue_capacity: QUEUE_KEYS_MIN,
            must_scan,
            must_log_time: must_scan,
            removals_in_flight: BTreeMap::new(),
        }
    }

    /// Returns whether the TTL scan must wait for removals, because the expiry queue is full of expired keys.
    fn is_full_of_expired(&self) -> bool {
        self.queue.is_full_of_expired(self.time, self.queue_capacity)
    }

    fn is_overdue(&self, due: u64) -> bool {
        due < self.time.saturating_sub(EXPIRY_GRACE_MILLIS)
    }

    /// Returns whether a key is expired for longer than the grace period, so that reads must wait for its removal.
    fn has_overdue(&self) -> bool {
        self.has_expiry_before(self.time.saturating_sub(EXPIRY_GRACE_MILLIS))
    }

    /// Returns whether a known key that is not removed yet expired before `time`.
    fn has_expiry_before(&self, time: u64) -> bool {
        let removing = self.removals_in_flight.values().filter_map(|keys| Some(keys.first()?.1));
        removing.chain(self.queue.earliest_expiry()).any(|due| due < time)
    }

    /// Returns the keys for the next `Expire` proposal, or `None` if none is due. An empty list means that the proposal
    /// only logs the time. Keys are batched while a proposal is in flight, unless they become overdue and would block
    /// reads. `written` is the last timestamp in the log.
    fn next_removal(&mut self, written: u64, bytes_max: usize) -> Option<Vec<(Bytes, u64)>> {
        let is_urgent = self.queue.earliest_expiry().is_some_and(|due| self.is_overdue(due));
        let may_add =
            is_urgent && self.removals_in_flight.values().map(Vec::len).sum::<usize>() < REMOVALS_IN_FLIGHT_MAX.get();
        if !self.removals_in_flight.is_empty() && !may_add {
            return None;
        }
        let expired = self.queue.take_expired(self.time, bytes_max);
        invariant!(expired.iter().all(|(_, due)| *due < self.time), "a key is to be removed before its expiry");
        let must_write_time = self.must_log_time || self.time > written + TIME_LOG_INTERVAL_MILLIS.get();
        (!expired.is_empty() || must_write_time && self.queue.may_have_keys()).then_some(expired)
    }

    /// Requeues keys whose removal failed. They are retried in the next turn or tick.
    fn requeue(&mut self, keys: Vec<(Bytes, u64)>) {
        self.must_log_time = true;
        for (key, due) in keys {
            probe!(Ttls, "a removal of expired keys fails and is tried again");
            self.queue.requeue(key, due, self.queue_capacity);
        }
    }

    /// Scans the shard's rows with a TTL, a lock or a write id, as far as the budget allows, and collects their
    /// expiries and locks. Advances `from` to the next row, and returns whether the scan is complete.
    fn scan_rows(
        &mut self,
        view: &View,
        from: &mut Vec<u8>,
        machine: &KvMachine,
        budget: &mut Budget,
        locks: &mut Vec<(Bytes, LockOwner)>,
    ) -> Result<bool, EngineError> {
        let end = &machine.shard().range.end;
        let FlaggedKeys { keys, next_key, rows_seen, .. } = view.flagged_keys(from, end, budget.rows_left())?;
        let passed = rows_seen.saturating_sub(keys.len());
        for key in keys {
            from.clone_from(&key);
            if budget.is_exhausted() || self.is_full_of_expired() {
                return Ok(false);
            }
            let head = RowHeader::read(view, &key)?.unwrap_or_default();
            // Charge the full size if the value had to be read. Otherwise one step could need more than one prefetch
            // loads.
            budget.charge_row(key.len() + if head.is_long() { head.bytes } else { head.bytes.min(QUEUED_KEY_BYTES) });
            let row = head.row;
            if let Some(lock) = row.lock {
                probe!(Ttls, "a leader finds a hold on its walk");
                planted!(MissOldHolds, continue);
                read_trace::report(|| ReadTrace::TtlOrLockFound(key.clone().into()));
                locks.push((key.into(), lock.owner));
            } else if let Some(due) = row.next_expiry(machine.outage_millis()) {
                probe!(Ttls, "a leader finds a key with a lifetime on its walk");
                read_trace::report(|| ReadTrace::TtlOrLockFound(key.clone().into()));
                self.queue.insert(key.into(), due, self.queue_capacity);
            }
        }
        budget.charge_rows(passed);
        let Some(next) = next_key else { return Ok(true) };
        *from = next;
        Ok(false)
    }
}

/// What a leader must do next about the expired keys of a shard.
struct RemovalPlan {
    /// The keys to propose for removal, if a proposal is due. Empty if the proposal only logs the time.
    removal: Option<Vec<(Bytes, u64)>>,
    /// Whether reads have to wait for the removals proposed so far.
    has_overdue: bool,
}

/// The clocks and expiry state of this store's shards in which a key has ever had a TTL.
#[derive(Default)]
pub(super) struct Ttls {
    clocks: BTreeMap<ShardId, ShardClock>,
    /// The expiry state of each shard that this store leads.
    expiries: BTreeMap<ShardId, ExpiryState>,
    /// The next key of each TTL scan in progress.
    scans: BTreeMap<ShardId, Vec<u8>>,
    /// The shards whose TTL scan hit a corrupt value, and is paused until the next tick.
    paused_scans: BTreeSet<ShardId>,
    /// The shards to check for more expired keys in the next turn, for example after a removal was applied.
    shards_to_check: BTreeSet<ShardId>,
    pub wall_clocks: WallClocks,
    last_stall: Option<Stall>,
}

impl Ttls {
    /// Returns whether `shard` has a clock, which is the case once any of its keys has had a TTL.
    pub fn has_clock(&self, shard: ShardId) -> bool {
        self.clocks.contains_key(&shard)
    }

    /// Returns the expiry state of `shard` with its time updated, or `None` if this store does not lead it. The state
    /// is rebuilt in each term.
    fn expiries<'a>(
        &mut self,
        shard: ShardId,
        replicas: &'a Replicas,
        cx: &Context,
    ) -> Option<(&mut ExpiryState, &'a KvMachine)> {
        let group = replicas.group(shard).filter(|group| group.is_leader());
        let Some((group, machine)) = group.and_then(|group| Some((group, group.machine()?))) else {
            self.expiries.remove(&shard);
            return None;
        };
        let keys = cx.config.requests_bytes_max / QUEUED_KEY_BYTES / (self.expiries.len() + 1);
        let expiries = self.expiries.entry(shard).or_insert_with(|| ExpiryState::new(group, machine, cx.now));
        if expiries.term != group.leadership().1 {
            *expiries = ExpiryState::new(group, machine, cx.now);
        }
        let clock = self.clocks.entry(shard).or_insert(ShardClock { since: cx.now, time: 1, has_gap: false });
        planted!(OwnTime, *clock = ShardClock { since: Instant(1), time: 1, has_gap: false });
        expiries.time = clock.at(cx.now).max(machine.time());
        expiries.queue_capacity = keys.max(QUEUE_KEYS_MIN).min(QUEUE_KEYS_MAX.get());
        Some((expiries, machine))
    }

    /// Starts a new leader's TTL scan once it has applied all earlier entries. Called after each turn of `shard`.
    pub fn begin_scan(&mut self, shard: ShardId, replicas: &Replicas, cx: &Context) {
        if !self.clocks.contains_key(&shard) {
            return;
        }
        let has_all = replicas.group(shard).is_some_and(Group::has_applied_own_term);
        planted!(WalkTooSoon, let has_all = true);
        if has_all
            && let Some((expiries, machine)) = self.expiries(shard, replicas, cx)
            && std::mem::take(&mut expiries.must_scan)
        {
            let start = machine.shard().range.start.clone();
            self.scans.insert(shard, start);
        }
    }

    /// Starts a TTL scan of the rows from `start` on, which a merge has added. A scan in progress reaches them anyway.
    pub fn scan_from(&mut self, shard: ShardId, start: &[u8], replicas: &Replicas, cx: &Context) {
        if self.has_clock(shard) && self.expiries(shard, replicas, cx).is_some_and(|(expiries, _)| !expiries.must_scan)
        {
            self.scans.entry(shard).or_insert_with(|| start.to_vec());
        }
    }

    /// Returns the first key that the leader's TTL scan has not covered, or `None` if the scan is complete. The leader
    /// may not know the locks from that key on.
    pub fn first_unscanned_key(&self, shard: ShardId, replicas: &Replicas) -> Option<&[u8]> {
        let group = replicas.group(shard)?;
        let expiries = self.expiries.get(&shard).filter(|own| own.term == group.leadership().1);
        let has_begun = applied_time(shard, replicas).is_none() || expiries.is_some_and(|expiries| !expiries.must_scan);
        if !group.has_applied_own_term() || !has_begun {
            return Some(&[]);
        }
        self.scans.get(&shard).map(Vec::as_slice)
    }

    /// Records that the value or the write ids of `key` expire at shard time `due`.
    pub fn record_expiry(&mut self, shard: ShardId, key: Bytes, due: u64, replicas: &Replicas, cx: &Context) {
        if let Some((expiries, _)) = self.expiries(shard, replicas, cx) {
            expiries.queue.insert(key, due, expiries.queue_capacity);
        }
    }

    /// Returns the shards with a TTL scan in progress that is not paused.
    fn scanning_shards(&self) -> Vec<ShardId> {
        self.scans.keys().copied().filter(|shard| !self.paused_scans.contains(shard)).collect()
    }

    /// Scans the next rows of `shard` for TTLs, and adds the locks in them to `locks`.
    fn continue_scan(
        &mut self,
        shard: ShardId,
        view: &View,
        budget: &mut Budget,
        locks: &mut Vec<(Bytes, LockOwner)>,
        replicas: &Replicas,
        cx: &Context,
    ) -> Result<(), EngineError> {
        let mut from = self.scans.remove(&shard).expect("the shard is being scanned");
        let Some((expiries, machine)) = self.expiries(shard, replicas, cx) else { return Ok(()) };
        let end = &machine.shard().range.end;
        if !end.is_empty() && from >= *end {
            // The keys that remained to be scanned were split off into another shard.
            return Ok(());
        }
        let must_pause = budget.is_exhausted() || expiries.is_full_of_expired();
        let remaining = KeyRange { start: from.clone(), end: end.clone() };
        let is_done = if must_pause { Ok(false) } else { expiries.scan_rows(view, &mut from, machine, budget, locks) };
        read_trace::report(|| {
            let (_, applied) = replicas.group(shard).expect("it leads").last_applied_position();
            let as_of = ReadPosition { shard, epoch: machine.shard().epoch, applied };
            ReadTrace::TtlScanStep { as_of, term: expiries.term, remaining, is_done: matches!(is_done, Ok(true)) }
        });
        self.shards_to_check.insert(shard);
        if !matches!(is_done, Ok(true)) {
            self.scans.insert(shard, from);
        }
        is_done.map(drop)
    }

    /// Pauses the TTL scan of `shard` until the next tick, because the value of `key` is corrupt. The row may have a
    /// lock, so the scan retries it until it is repaired, and skips it only if the value `is_lost`.
    fn pause_scan(&mut self, shard: ShardId, key: &[u8], is_lost: bool) {
        self.scans.insert(shard, if is_lost { [key, &[0]].concat() } else { key.to_vec() });
        self.paused_scans.insert(shard);
    }

    /// Schedules an expiry check for the shards in `dirty` that this store leads, since their turn may confirm reads.
    fn schedule_checks(&mut self, dirty: &BTreeSet<ShardId>) {
        if !self.expiries.is_empty() {
            self.shards_to_check.extend(dirty.iter().filter(|shard| self.expiries.contains_key(shard)));
        }
    }

    /// Dequeues the next shard to check for expired keys in this turn.
    fn next_shard_to_check(&mut self) -> Option<ShardId> {
        self.shards_to_check.pop_first()
    }

    /// Starts the clocks that were created before the store's first input, and resumes paused scans. Returns the shards
    /// that may have keys to remove.
    fn tick(&mut self, now: Instant) -> Vec<ShardId> {
        self.clocks.values_mut().for_each(|clock| clock.start(now));
        self.paused_scans.clear();
        self.expiries.keys().copied().collect()
    }

    /// Makes all leaders log their shard time before the node shuts down, since all other replicas may stop as well.
    pub fn require_time_logging(&mut self) {
        self.expiries.values_mut().for_each(|expiries| expiries.must_log_time = true);
    }

    /// Decides which keys of `shard` to remove next, and dequeues them. `has_newcomer` says whether a replica has
    /// joined or returned, and is `None` while the shard may not propose.
    fn plan_removal(
        &mut self,
        shard: ShardId,
        has_newcomer: Option<bool>,
        replicas: &Replicas,
        cx: &Context,
    ) -> Option<RemovalPlan> {
        let is_walking = self.scans.contains_key(&shard);
        let entry_bytes = entry_bytes(&cx.config);
        // Call `expiries` even if the shard may not propose, since it drops the state of a replica that no longer
        // leads.
        let ((expiries, machine), has_newcomer) = self.expiries(shard, replicas, cx).zip(has_newcomer)?;
        expiries.must_log_time |= has_newcomer;
        let has_overdue = expiries.has_overdue();
        let removal = expiries.next_removal(machine.time(), entry_bytes);
        // A new scan would find the queued keys again, so start it only after the removal of all expired ones is
        // proposed.
        let has_expired = expiries.queue.earliest_expiry().is_some_and(|due| due < expiries.time);
        if !is_walking && !has_expired && expiries.queue.has_evicted_before(expiries.time) {
            expiries.queue.reset_evictions();
            let start = machine.shard().range.start.clone();
            self.scans.insert(shard, start);
        }
        Some(RemovalPlan { removal, has_overdue })
    }

    /// Records that the removal of `keys` was proposed with `token`. If `token` is `None`, the proposal was rejected
    /// and the keys are requeued.
    fn on_removal_proposed(&mut self, shard: ShardId, token: Option<u64>, keys: Vec<(Bytes, u64)>) {
        let Some(expiries) = self.expiries.get_mut(&shard) else { return };
        let Some(token) = token else { return expiries.requeue(keys) };
        expiries.must_log_time = false;
        let before = expiries.removals_in_flight.insert(token, keys);
        assert!(before.is_none(), "{shard}: two removals have one token");
    }

    /// Handles the outcome of an `Expire` proposal, and requeues the keys that were not removed.
    pub fn on_removal_outcome(
        &mut self,
        shard: ShardId,
        token: u64,
        outcome: &Outcome<Reply>,
        replicas: &Replicas,
        cx: &Context,
    ) {
        let Some((expiries, _)) = self.expiries(shard, replicas, cx) else { return };
        let keys = expiries.removals_in_flight.remove(&token).unwrap_or_default();
        let Outcome::Applied(Reply::Expired(left)) = outcome else {
            expiries.requeue(keys);
            return;
        };
        left.iter().for_each(|(key, due)| expiries.queue.insert(key.clone(), *due, expiries.queue_capacity));
        self.shards_to_check.insert(shard);
    }

    /// Returns whether the next turn can continue a TTL scan, or has a shard to check for expired keys.
    #[inline]
    pub fn has_work(&self, readers: &Readers) -> bool {
        let may_walk =
            |shard: &ShardId| self.expiries.get(shard).is_some_and(|expiries| !expiries.is_full_of_expired());
        let has_walk = self.scans.keys().any(|shard| may_walk(shard) && !self.paused_scans.contains(shard));
        !self.shards_to_check.is_empty() || has_walk && !readers.is_prefetching(BackgroundWork::LeaderScans)
    }

    /// Forgets `shard`, whose replica was destroyed or quarantined.
    pub fn remove_shard(&mut self, shard: ShardId) {
        self.clocks.remove(&shard);
        self.expiries.remove(&shard);
        self.scans.remove(&shard);
    }

    /// Asserts that each shard with an expiry queue has a clock, and that the queue is consistent.
    pub fn check_invariants(&self) {
        for (shard, expiries) in &self.expiries {
            invariant!(self.has_clock(*shard), "{shard} has TTLs and no clock");
            expiries.queue.check();
        }
    }
}
