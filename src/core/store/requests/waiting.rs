//! Tracks the pending requests of a store, by the token of their proposal or read.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    invariant::invariant,
    store::Ticket,
    types::{Instant, ShardId},
    wire::{Op, TxnId},
};

/// A request that waits for its result.
pub struct PendingDataRequest {
    pub ticket: Ticket,
    pub shard: ShardId,
    pub op: Op,
    /// When the store accepted the request.
    pub accepted_at: Instant,
    /// The deadline at which the sender times out.
    pub deadline: Instant,
    pub wait_state: RequestWaitState,
}

/// What a pending request has already waited for, such as a transaction's lock. This affects how the store processes
/// the request.
#[derive(Clone, PartialEq, Eq)]
pub enum RequestWaitState {
    /// A new request that has not waited.
    New,
    /// A write that has just left the wait queue of this key.
    DequeuedFromLockQueue(Bytes),
    /// A read that has already waited for the lock of the given transaction. If it now finds another lock on the key,
    /// that lock was taken after the read began.
    WaitedFor(TxnId),
    /// A [scan that was read outside the store's event loop](super::scans), but could not be completed there and was
    /// returned to the store. It has not waited for any lock yet.
    RetryingOffloadedScan,
    /// A read that is served from this replica's applied state without a read index, and so is not linearizable. If it
    /// finds a locked key, it continues as an ordinary read that has not waited for any lock yet.
    LocalRead,
}

fn bytes_if_write(op: &Op) -> usize {
    if op.is_read() { 0 } else { op.bytes() }
}

/// All pending requests of a store, with their counts and total size for load limits.
#[derive(Default)]
pub struct PendingDataRequests {
    by_token: BTreeMap<u64, PendingDataRequest>,
    count_by_shard: BTreeMap<ShardId, usize>,
    bytes: usize,
    /// The number of requests that wait outside raft, in the queues for a lock, a consistent snapshot or a flush.
    /// `bytes` includes them.
    requests_waiting_outside_raft: usize,
    /// The time on the leader's TTL clock that arrived with the read index of each follower read, by token.
    leader_clock_millis_by_token: BTreeMap<u64, u64>,
    /// The number of prefetches started for each read, by token.
    prefetch_counts_by_token: BTreeMap<u64, u8>,
}

impl PendingDataRequests {
    pub fn len(&self) -> usize {
        self.by_token.len() + self.requests_waiting_outside_raft
    }

    /// Counts a request that waits outside raft, such as for a lock, towards the load limits, until
    /// [`Self::stop_counting_as_waiting`].
    pub fn count_as_waiting(&mut self, request: &PendingDataRequest) {
        (self.requests_waiting_outside_raft, self.bytes) =
            (self.requests_waiting_outside_raft + 1, self.bytes + bytes_if_write(&request.op));
    }

    pub fn stop_counting_as_waiting(&mut self, request: &PendingDataRequest) {
        (self.requests_waiting_outside_raft, self.bytes) =
            (self.requests_waiting_outside_raft - 1, self.bytes - bytes_if_write(&request.op));
    }

    /// Returns the total size of the pending writes in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of requests that wait for the raft group of `shard`.
    pub fn count_of(&self, shard: ShardId) -> usize {
        self.count_by_shard.get(&shard).copied().unwrap_or(0)
    }

    /// Returns the tokens of the requests that wait for the raft group of `shard`.
    pub fn tokens_of(&self, shard: ShardId) -> Vec<u64> {
        self.by_token.iter().filter(|(_, request)| request.shard == shard).map(|(token, _)| *token).collect()
    }

    /// Returns the operations of the requests that wait for the raft group of `shard`.
    pub fn ops_of(&self, shard: ShardId) -> impl Iterator<Item = &Op> {
        self.by_token.values().filter(move |request| request.shard == shard).map(|request| &request.op)
    }

    /// Returns the requests that wait for a result from a raft group, but not those that wait for a lock, a consistent
    /// snapshot or a flush.
    pub fn in_raft_groups(&self) -> impl Iterator<Item = &PendingDataRequest> {
        self.by_token.values()
    }

    /// Asserts that the counts of pending requests and their bytes match the actual requests. These are the requests in
    /// raft groups and the `parked` ones, which wait in a queue outside raft.
    pub fn check_invariants(&self, parked: Vec<&PendingDataRequest>) {
        invariant!(
            parked.len() == self.requests_waiting_outside_raft,
            "{} requests are parked, but the counter says {}",
            parked.len(),
            self.requests_waiting_outside_raft
        );
        let bytes: usize = self.in_raft_groups().chain(parked).map(|request| bytes_if_write(&request.op)).sum();
        invariant!(bytes == self.bytes, "{bytes} bytes of writes are pending, but the counter says {}", self.bytes);
        let mut by_shard = BTreeMap::new();
        self.in_raft_groups().for_each(|request| *by_shard.entry(request.shard).or_default() += 1);
        invariant!(
            by_shard == self.count_by_shard,
            "{by_shard:?} requests are pending, but the counters say {:?}",
            self.count_by_shard
        );
        invariant!(
            self.leader_clock_millis_by_token
                .keys()
                .chain(self.prefetch_counts_by_token.keys())
                .all(|token| self.by_token.contains_key(token)),
            "leader time or prefetch count outlived its read"
        );
    }

    pub fn get(&self, token: u64) -> Option<&PendingDataRequest> {
        self.by_token.get(&token)
    }

    pub fn leader_clock_millis(&self, token: u64) -> Option<u64> {
        self.leader_clock_millis_by_token.get(&token).copied()
    }

    pub fn set_leader_clock_millis(&mut self, token: u64, millis: u64) {
        if self.by_token.contains_key(&token) {
            self.leader_clock_millis_by_token.insert(token, millis);
        }
    }

    pub fn record_prefetch(&mut self, token: u64) {
        *self.prefetch_counts_by_token.entry(token).or_default() += 1;
    }

    #[inline]
    pub fn prefetch_count(&self, token: u64) -> u8 {
        self.prefetch_counts_by_token.get(&token).copied().unwrap_or(0)
    }

    pub fn insert(&mut self, token: u64, request: PendingDataRequest) {
        self.bytes += bytes_if_write(&request.op);
        *self.count_by_shard.entry(request.shard).or_default() += 1;
        let before = self.by_token.insert(token, request);
        assert!(before.is_none(), "duplicate request token");
    }

    pub fn remove(&mut self, token: u64) -> Option<PendingDataRequest> {
        let request = self.by_token.remove(&token)?;
        if !self.leader_clock_millis_by_token.is_empty() {
            self.leader_clock_millis_by_token.remove(&token);
        }
        if !self.prefetch_counts_by_token.is_empty() {
            self.prefetch_counts_by_token.remove(&token);
        }
        self.bytes -= bytes_if_write(&request.op);
        let count = self.count_by_shard.get_mut(&request.shard).expect("shard has a request count");
        *count -= 1;
        if *count == 0 {
            self.count_by_shard.remove(&request.shard);
        }
        Some(request)
    }
}
