//! The TTL state that a replica owns: its shard clock and, on a leader, the keys that expire next.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    CLOCK_PROPOSAL_INTERVAL_MILLIS, EXPIRY_QUEUE_CAPACITY_MIN, KEY_REMOVALS_IN_FLIGHT_MAX, expiry_queue::ExpiryQueue,
};
use crate::{
    invariant::invariant,
    probe::probe,
    raft::{Group, ProposalOutcome},
    shard::{EXPIRY_GRACE_MILLIS, KvMachine, Reply},
    types::Instant,
};

/// The TTL state of one replica. It is empty until the shard needs a clock, as for its first TTL or lock.
#[derive(Default)]
pub struct ShardTtlState {
    pub clock: Option<ShardTtlClock>,
    /// The state that the shard's leader needs to remove expired keys. `None` on a follower. Only
    /// [`super::TtlScheduler::leader_expiry_state`] creates and drops it.
    pub(super) expiry_state: Option<Box<ExpiryState>>,
}

impl ShardTtlState {
    /// Returns whether the shard has a clock, which is the case once any of its keys has had a TTL or a lock.
    pub fn has_ttl_clock(&self) -> bool {
        self.clock.is_some()
    }

    /// Returns whether the shard's clock may have missed a long interval, such as downtime before a restart.
    pub(super) fn clock_may_have_missed_time(&self) -> bool {
        self.clock.is_some_and(|clock| clock.may_have_missed_downtime)
    }

    /// Returns the time on this replica's TTL clock at `now`, in milliseconds, or zero if the shard has no clock.
    pub fn time_at(&self, now: Instant) -> u64 {
        self.clock.map_or(0, |mut clock| clock.millis_at(now))
    }

    /// Makes the shard's leader record the current time of its TTL clock in the raft log, with its next proposal to
    /// remove expired keys. Does nothing on a follower.
    pub fn request_clock_time_proposal(&mut self) {
        if let Some(expiries) = &mut self.expiry_state {
            expiries.must_propose_clock_time = true;
        }
    }

    /// Records on a leader that the shard cannot accept writes at present. The ids that deduplicate retried writes do
    /// not age during such an outage.
    pub(super) fn record_outage(&mut self) {
        if let Some(expiries) = &mut self.expiry_state {
            expiries.may_have_had_write_outage = true;
        }
    }

    /// Records that a `SetClock` command was proposed.
    pub(super) fn on_clock_update_proposed(&mut self) {
        if let Some(expiries) = &mut self.expiry_state {
            expiries.may_have_had_write_outage = false;
            expiries.pending_clock_proposals += 1;
        }
    }

    /// Handles the outcome of a proposed `SetClock` command, which updates the shard's TTL clock. If the command was
    /// not applied, the shard may have been unable to accept writes, and the next `SetClock` must record that as an
    /// outage.
    pub fn on_clock_update_outcome(&mut self, outcome: &ProposalOutcome<Reply>) {
        if let Some(expiries) = &mut self.expiry_state {
            expiries.may_have_had_write_outage |= !matches!(outcome, ProposalOutcome::Applied(_));
            expiries.pending_clock_proposals = expiries.pending_clock_proposals.saturating_sub(1);
        }
    }
}

/// The clock against which a shard's TTLs expire, as one replica keeps it. It showed `shard_time_millis` at the instant
/// `last_set_at`.
#[derive(Clone, Copy)]
pub struct ShardTtlClock {
    /// The instant at which this TTL clock showed `shard_time_millis`. Zero until the store handles its first input,
    /// because the store learns the current time only from its inputs.
    pub last_set_at: Instant,
    pub shard_time_millis: u64,
    /// Whether this TTL clock may be far behind, because it did not count a long interval such as the downtime before a
    /// restart.
    pub may_have_missed_downtime: bool,
}

impl ShardTtlClock {
    /// Starts the shard's TTL clock at `now`, unless it is already running.
    pub fn start(&mut self, now: Instant) {
        if self.last_set_at == Instant::default() {
            self.last_set_at = now;
        }
    }

    /// Returns the clock's time at `now`, in milliseconds.
    pub fn millis_at(&mut self, now: Instant) -> u64 {
        self.start(now);
        self.shard_time_millis + now.since(self.last_set_at).as_millis() as u64
    }
}

/// A leader's state for expiring the keys of one shard.
pub(super) struct ExpiryState {
    /// The raft term in which this state is valid.
    pub term: u64,
    /// When this store first noticed that it leads in `term`.
    pub leader_since: Instant,
    /// Whether the shard may have been unable to accept writes since the last timestamp in its log. True at the start
    /// of each term.
    pub may_have_had_write_outage: bool,
    /// The number of pending `SetClock` proposals.
    pub pending_clock_proposals: usize,
    /// The time on the shard's TTL clock at the last call of [`super::TtlScheduler::leader_expiry_state`].
    pub ttl_clock_millis: u64,
    pub queue: ExpiryQueue,
    /// The capacity of `queue`, in keys.
    pub expiry_queue_capacity: usize,
    /// Whether the new leader still has to start scanning its rows for TTLs and locks. The scan waits until all entries
    /// of earlier leaders are applied.
    pub needs_initial_scan: bool,
    /// Whether the leader must write the current time of the shard's TTL clock to the raft log, because a replica's
    /// copy of that clock may have missed some time.
    pub must_propose_clock_time: bool,
    /// The proposed removals of expired keys that are still in flight, by proposal token. Each lists its keys with
    /// their expiry times, in ascending order.
    pub key_removals_in_flight: BTreeMap<u64, Vec<(Bytes, u64)>>,
}

impl ExpiryState {
    pub fn new(group: &Group<KvMachine>, machine: &KvMachine, now: Instant) -> ExpiryState {
        // A new leader scans its shard for keys with TTLs. It can skip the scan if it has applied the entries of all
        // earlier leaders and the shard's last timestamp is still zero, because then no key has ever had a TTL.
        let must_scan = machine.shard_time_millis() > 0 || !group.has_applied_own_term();
        probe!(Ttls, machine.shard_time_millis() > 0, "a new leader goes on with the time of its shard");
        ExpiryState {
            term: group.leader_and_term().1,
            leader_since: now,
            may_have_had_write_outage: true,
            pending_clock_proposals: 0,
            ttl_clock_millis: 0,
            queue: ExpiryQueue::default(),
            expiry_queue_capacity: EXPIRY_QUEUE_CAPACITY_MIN,
            needs_initial_scan: must_scan,
            must_propose_clock_time: must_scan,
            key_removals_in_flight: BTreeMap::new(),
        }
    }

    /// Returns whether the TTL scan must wait for removals, because the expiry queue is full of expired keys.
    pub fn is_queue_full_of_expired_keys(&self) -> bool {
        self.queue.is_full_of_expired(self.ttl_clock_millis, self.expiry_queue_capacity)
    }

    fn is_overdue(&self, expiry: u64) -> bool {
        expiry < self.ttl_clock_millis.saturating_sub(EXPIRY_GRACE_MILLIS)
    }

    /// Returns whether a key is expired for longer than the grace period, so that reads must wait for its removal.
    pub fn has_overdue_keys(&self) -> bool {
        self.has_expiry_before(self.ttl_clock_millis.saturating_sub(EXPIRY_GRACE_MILLIS))
    }

    /// Returns whether any key that is queued for expiry, or whose removal is still in flight, expires before `time`.
    pub fn has_expiry_before(&self, time: u64) -> bool {
        let removing = self.key_removals_in_flight.values().filter_map(|keys| Some(keys.first()?.1));
        removing.chain(self.queue.earliest_expiry()).any(|expiry| expiry < time)
    }

    /// Returns the expired keys to remove with the next `RemoveExpired` proposal, or `None` if no proposal is due. An
    /// empty list means that the proposal only records the current time in the raft log. While a proposal is in flight,
    /// further keys wait for the next one, unless they become so overdue that they would block reads. `logged_time` is
    /// the last timestamp in the log.
    pub fn next_removal(&mut self, logged_time: u64, bytes_max: usize) -> Option<Vec<(Bytes, u64)>> {
        let is_urgent = self.queue.earliest_expiry().is_some_and(|expiry| self.is_overdue(expiry));
        let may_add = is_urgent
            && self.key_removals_in_flight.values().map(Vec::len).sum::<usize>() < KEY_REMOVALS_IN_FLIGHT_MAX.get();
        if !self.key_removals_in_flight.is_empty() && !may_add {
            return None;
        }
        let expired = self.queue.take_expired(self.ttl_clock_millis, bytes_max);
        invariant!(
            expired.iter().all(|(_, expiry)| *expiry < self.ttl_clock_millis),
            "a key is to be removed before its expiry"
        );
        let must_write_time =
            self.must_propose_clock_time || self.ttl_clock_millis > logged_time + CLOCK_PROPOSAL_INTERVAL_MILLIS.get();
        (!expired.is_empty() || must_write_time && self.queue.may_have_keys()).then_some(expired)
    }

    /// Requeues keys whose removal failed. They are retried in the next ready cycle or tick.
    pub fn requeue(&mut self, keys: Vec<(Bytes, u64)>) {
        self.must_propose_clock_time = true;
        for (key, expiry) in keys {
            probe!(Ttls, "a removal of expired keys fails and is tried again");
            self.queue.requeue(key, expiry, self.expiry_queue_capacity);
        }
    }
}
