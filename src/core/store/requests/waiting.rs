//! The requests that wait for their result, by token.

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
    /// When the store took it.
    pub since: Instant,
    /// When its sender gives up.
    pub until: Instant,
    pub turn: Turn,
}

/// Whether a request has waited for a locked key.
#[derive(Clone, PartialEq, Eq)]
pub enum Turn {
    /// It has not.
    First,
    /// It is a write that has just left the line of this key.
    After(Bytes),
    /// It is a read that has waited for this transaction. Any other one has taken the key during the read.
    Past(TxnId),
    /// It has not, but it is a [detached scan](super::scans) that has returned.
    Returned,
    /// It has not, and it is a read that needs no read index. If it meets a lock, it goes on as any other read.
    Local,
}

fn bytes_of(op: &Op) -> usize {
    if op.is_read() { 0 } else { op.bytes() }
}

/// All of them, with their numbers and bytes.
#[derive(Default)]
pub struct WaitingRequests {
    by_token: BTreeMap<u64, Waiting>,
    by_shard: BTreeMap<ShardId, usize>,
    bytes: usize,
    /// The number of requests that wait elsewhere, for a locked key, a cut or a flush. `bytes` includes their bytes.
    aside: usize,
    /// By token of a follower's read: the time of the shard that came with its read index.
    leader_times: BTreeMap<u64, u64>,
    /// By token of a read: the number of its prefetches.
    prefetched: BTreeMap<u64, u8>,
}

impl WaitingRequests {
    pub fn len(&self) -> usize {
        self.by_token.len() + self.aside
    }

    /// Counts a request that waits elsewhere, until [`Self::take_back`].
    pub fn set_aside(&mut self, request: &Waiting) {
        (self.aside, self.bytes) = (self.aside + 1, self.bytes + bytes_of(&request.op));
    }

    pub fn take_back(&mut self, request: &Waiting) {
        (self.aside, self.bytes) = (self.aside - 1, self.bytes - bytes_of(&request.op));
    }

    /// Bytes of the writes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of those for one shard.
    pub fn count_of(&self, shard: ShardId) -> usize {
        self.by_shard.get(&shard).copied().unwrap_or(0)
    }

    /// The tokens of those for one shard.
    pub fn tokens_of(&self, shard: ShardId) -> Vec<u64> {
        self.by_token.iter().filter(|(_, waiting)| waiting.shard == shard).map(|(token, _)| *token).collect()
    }

    /// The operations of those for one shard.
    pub fn ops_of(&self, shard: ShardId) -> impl Iterator<Item = &Op> {
        self.by_token.values().filter(move |waiting| waiting.shard == shard).map(|waiting| &waiting.op)
    }

    /// Those that wait for a result of their group.
    pub fn in_groups(&self) -> impl Iterator<Item = &Waiting> {
        self.by_token.values()
    }

    /// Compares the counts with the requests here, and with those that really wait elsewhere.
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
