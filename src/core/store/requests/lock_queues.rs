//! The locks that a shard's leader knows of, each with the requests that wait for it. [`super::locks`] has the rules
//! by which requests enter and leave these queues.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::waiting::PendingDataRequest;
use crate::{
    probe::probe,
    store::Ticket,
    types::Instant,
    wire::{LockOwner, TxnId},
};

/// What a shard's leader keeps in memory about a transaction's lock on one key.
pub struct KnownLock {
    pub owner: LockOwner,
    /// When the shard's current leader first saw this lock.
    pub first_seen_at: Instant,
    /// When the lock is next reported to the node as held for too long.
    pub next_overdue_report_at: Instant,
    /// Whether the release of the lock has been proposed.
    pub is_releasing: bool,
}

/// The wait queue for one key, and the lock that its requests wait for.
#[derive(Default)]
pub struct LockQueue {
    pub lock: Option<KnownLock>,
    /// The dequeued request that is about to lock the key. The queue is blocked until that request has a result.
    pub in_flight_lock_request: Option<Ticket>,
    /// The waiting writes, ordered by deadline.
    pub writes: BTreeMap<(Instant, Ticket), PendingDataRequest>,
    pub reads: Vec<PendingDataRequest>,
}

impl LockQueue {
    pub fn is_locked_by(&self, id: Option<TxnId>) -> bool {
        self.lock.as_ref().is_some_and(|lock| Some(lock.owner.id) == id)
    }

    pub fn has_requests(&self) -> bool {
        self.in_flight_lock_request.is_some() || !self.writes.is_empty() || !self.reads.is_empty()
    }

    /// Returns whether a new write can skip the queue: the lock's release is already proposed, and no other request is
    /// waiting.
    pub fn can_write_skip_queue(&self) -> bool {
        let can_bypass = self.lock.as_ref().is_some_and(|lock| lock.is_releasing) && !self.has_requests();
        probe!(Transactions, can_bypass, "a write follows the release of its key into the log");
        can_bypass
    }

    pub fn into_requests(self) -> impl Iterator<Item = PendingDataRequest> {
        self.writes.into_values().chain(self.reads)
    }
}

/// The raft term and the shard's epoch version under which a leader has queued the requests that wait for locked keys.
/// The queues are valid only while both stay the same.
#[derive(Clone, Copy, PartialEq)]
pub struct TermAndEpochVersion {
    pub term: u64,
    /// The shard's epoch version, which changes with its range.
    pub epoch_version: u64,
}

/// The queues of requests that wait for locked keys in one shard.
pub struct ShardLockQueues {
    pub leadership: TermAndEpochVersion,
    pub by_key: BTreeMap<Bytes, LockQueue>,
}
