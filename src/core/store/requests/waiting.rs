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
pub struct Waiting {
    pub ticket: Ticket,
    pub shard: ShardId,
    pub op: Op,
    /// When the store accepted the request.
    pub since: Instant,
    /// The deadline at which the sender times out.
    pub until: Instant,
    pub turn: Turn,
}

/// Whether a request has already waited for a lock, and other state that affects how it is processed.
#[derive(Clone, PartialEq, Eq)]
pub enum Turn {
    /// A new request that has not waited.
    First,
    /// A write that has just left the wait queue of this key.
    After(Bytes),
    /// A read that has waited for this transaction. Any other lock on the key was taken after the read began.
    Past(TxnId),
    /// A [detached scan](super::scans) that was handed back to the store, and has not waited for a lock.
    Returned,
    /// A local read, which needs no read index and has not waited. If it finds a lock, it continues as an ordinary
    /// read.
    Local,
}

fn bytes_of(op: &Op) -> usize {
    if op.is_read() { 0 } else { op.bytes() }
}

/// All pending requests of a store, with their counts and total size for load limits.
#[derive(Default)]
pub struct WaitingRequests {
    by_token: BTreeMap<u64, Waiting>,
    by_shard: BTreeMap<ShardId, usize>,
    bytes: usize,
    /// The number of requests that are parked elsewhere, for a lock, a consistent snapshot or a flush. `bytes` includes
    /// them.
    aside: usize,
    /// The leader's shard time that arrived with the read index of each follower read, by token.
    leader_times: BTreeMap<u64, u64>,
    /// The number of prefetches started for each read, by token.
    prefetched: BTreeMap<u64, u8>,
}

impl WaitingRequests {
    pub fn len(&self) -> usize {
        self.by_token.len() + self.aside
    }

    /// Counts a request that is parked elsewhere towards the load limits, until [`Self::take_back`].
    pub fn set_aside(&mut self, request: &Waiting) {
        (self.aside, self.bytes) = (self.aside + 1, self.bytes + bytes_of(&request.op));
    }

    pub fn take_back(&mut self, request: &Waiting) {
        (self.aside, self.bytes) = (self.aside - 1, self.bytes - bytes_of(&request.op));
    }

    /// Returns the total size of the pending writes in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of requests that wait for the raft group of `shard`.
    pub fn count_of(&self, shard: ShardId) -> usize {
        self.by_shard.get(&shard).copied().unwrap_or(0)
    }

    /// Returns the tokens of the requests that wait for the raft group of `shard`.
    pub fn tokens_of(&self, shard: ShardId) -> Vec<u64> {
        self.by_token.iter().filter(|(_, waiting)| waiting.shard == shard).map(|(token, _)| *token).collect()
    }

    /// Returns the operations of the requests that wait for the raft group of `shard`.
    pub fn ops_of(&self, shard: ShardId) -> impl Iterator<Item = &Op> {
        self.by_token.values().filter(move |waiting| waiting.shard == shard).map(|waiting| &waiting.op)
    }

    /// Returns the requests that wait for a result from a raft group, which excludes parked ones.
    pub fn in_groups(&self) -> impl Iterator<Item = &Waiting> {
        self.by_token.values()
    }

    /// Asserts that the counters match the tracked requests, and the requests in `aside` that are parked elsewhere.
    pub fn check(&self, aside: Vec<&Waiting>) {
        invariant!(aside.len() == self.aside, "{} requests wait aside, and {} are counted", aside.len(), self.aside);
        let bytes: usize = self.in_groups().chain(aside).map(|request| bytes_of(&request.op)).sum();
        invariant!(bytes == self.bytes, "{bytes} bytes of writes wait, and {} are counted", self.bytes);
        let mut by_shard = BTreeMap::new();
        self.in_groups().for_each(|request| *by_shard.entry(request.shard).or_default() += 1);
        invariant!(by_shard == self.by_shard, "{by_shard:?} requests wait, and {:?} are counted", self.by_shard);
        invariant!(
            self.leader_times.keys().chain(self.prefetched.keys()).all(|token| self.by_token.contains_key(token)),
            "a time or a prefetch is kept for a read that was answered"
        );
    }

    pub fn get(&self, token: u64) -> Option<&Waiting> {
        self.by_token.get(&token)
    }

    pub fn leader_time(&self, token: u64) -> Option<u64> {
        self.leader_times.get(&token).copied()
    }

    pub fn set_leader_time(&mut self, token: u64, time: u64) {
        if self.by_token.contains_key(&token) {
            self.leader_times.insert(token, time);
        }
    }

    pub fn note_prefetch(&mut self, token: u64) {
        *self.prefetched.entry(token).or_default() += 1;
    }

    #[inline]
    pub fn prefetches(&self, token: u64) -> u8 {
        self.prefetched.get(&token).copied().unwrap_or(0)
    }

    pub fn insert(&mut self, token: u64, waiting: Waiting) {
        self.bytes += bytes_of(&waiting.op);
        *self.by_shard.entry(waiting.shard).or_default() += 1;
        let before = self.by_token.insert(token, waiting);
        assert!(before.is_none(), "a token is used once");
    }

    pub fn remove(&mut self, token: u64) -> Option<Waiting> {
        let waiting = self.by_token.remove(&token)?;
        if !self.leader_times.is_empty() {
            self.leader_times.remove(&token);
        }
        if !self.prefetched.is_empty() {
            self.prefetched.remove(&token);
        }
        self.bytes -= bytes_of(&waiting.op);
        let left = self.by_shard.get_mut(&waiting.shard).expect("it was counted");
        *left -= 1;
        if *left == 0 {
            self.by_shard.remove(&waiting.shard);
        }
        Some(waiting)
    }
}
