//! The state of a leader change that does not wait for an election timeout: a leadership transfer or a fast failover.

use raft::eraftpb::Message;

use crate::types::ReplicaId;

/// The maximum number of leadership transfers that a replica starts while its node shuts down. Without a limit, nodes
/// that shut down together would pass leadership back and forth.
const SHUTDOWN_LEADER_TRANSFERS_MAX: u8 = 2;

/// A leadership transfer that has not been passed to raft-rs yet.
#[derive(Clone, Copy)]
pub(super) struct PendingLeaderTransfer {
    pub to: ReplicaId,
    /// The tick at which the transfer is abandoned.
    pub deadline_tick: u64,
}

/// The state of a leadership transfer or fast failover, on the old leader or on a successor.
#[derive(Default)]
pub(super) struct LeaderChange {
    /// A transfer that waits for the leader's pending proposals to complete, so that their clients do not get an
    /// unknown outcome. The leader accepts no new proposals in the meantime.
    pending: Option<PendingLeaderTransfer>,
    /// A `MsgTimeoutNow` from the leader, delayed until the committed entries are applied. raft-rs drops that message
    /// while a membership change is unapplied, which would leave the group without a leader for an election timeout.
    delayed_timeout_now: Option<Box<Message>>,
    /// The tick at which the leader's process was found dead, or at which the leader told this replica to take over.
    /// Cleared once there is a new leader.
    leader_gone_at_tick: Option<u64>,
    /// The number of transfers that this replica has started during shutdown. `None` until the node begins to shut
    /// down.
    transfer_attempts_during_shutdown: Option<u8>,
}

/// Methods for the replica that is handing over its leadership.
impl LeaderChange {
    #[inline]
    pub fn pending_transfer(&self) -> Option<PendingLeaderTransfer> {
        self.pending
    }

    /// Records that the leadership is to be transferred to `to` once the leader's pending proposals have completed. New
    /// proposals are rejected in the meantime. If a transfer is already pending, it gets the new target but keeps its
    /// deadline, so that changing the target cannot prolong that time.
    pub fn begin_transfer(&mut self, to: ReplicaId, deadline: u64) {
        self.pending.get_or_insert(PendingLeaderTransfer { to, deadline_tick: deadline }).to = to;
    }

    pub fn clear_transfer(&mut self) {
        self.pending = None;
    }

    pub fn abort_transfer_to(&mut self, replica: ReplicaId) {
        self.pending.take_if(|pending| pending.to == replica);
    }

    /// Records that the node is shutting down. Returns whether this replica may start another leadership transfer,
    /// since only a limited number are attempted during a shutdown.
    pub fn begin_shutdown(&mut self) -> bool {
        *self.transfer_attempts_during_shutdown.get_or_insert(0) < SHUTDOWN_LEADER_TRANSFERS_MAX
    }

    pub fn count_shutdown_transfer(&mut self) {
        *self.transfer_attempts_during_shutdown.as_mut().expect("shutdown has begun") += 1;
    }

    pub fn is_shutting_down(&self) -> bool {
        self.transfer_attempts_during_shutdown.is_some()
    }
}

/// Methods for a follower that may become the group's next leader.
impl LeaderChange {
    pub fn delay_timeout_now(&mut self, timeout_now: Message) {
        self.delayed_timeout_now = Some(Box::new(timeout_now));
    }

    #[inline]
    pub fn take_delayed_timeout_now(&mut self) -> Option<Box<Message>> {
        self.delayed_timeout_now.take()
    }

    /// Starts a fast failover at tick `now`: the voters campaign one after another, without waiting for an election
    /// timeout.
    pub fn begin_failover(&mut self, now: u64) {
        self.leader_gone_at_tick = Some(now);
    }

    pub fn end_failover(&mut self) {
        self.leader_gone_at_tick = None;
    }

    /// Returns the ticks since the leader was found dead or told this replica to take over, or `None` if no such
    /// election is in progress.
    #[inline]
    pub fn failover_ticks(&self, now: u64) -> Option<u64> {
        self.leader_gone_at_tick.map(|since| now - since)
    }
}
