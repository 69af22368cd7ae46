//! The state of a leader change that does not wait for an election timeout: a leadership transfer or a fast failover.

use raft::eraftpb::Message;

use crate::types::ReplicaId;

/// The maximum number of leadership transfers that a replica starts while its node shuts down. Without a limit, nodes
/// that shut down together would pass leadership back and forth.
const TRANSFERS_AT_STOP_MAX: u8 = 2;

/// A leadership transfer that has not been passed to raft-rs yet.
#[derive(Clone, Copy)]
pub(super) struct PendingTransfer {
    pub to: ReplicaId,
    /// The tick at which the transfer is abandoned.
    pub deadline: u64,
}

/// The state of a leadership transfer or fast failover, on the old leader or on a successor.
#[derive(Default)]
pub(super) struct HandOver {
    /// A transfer that waits for the leader's pending proposals to complete, so that their clients do not get an
    /// unknown outcome. The leader accepts no new proposals in the meantime.
    pending: Option<PendingTransfer>,
    /// A `MsgTimeoutNow` from the leader, delayed until the committed entries are applied. raft-rs drops that message
    /// while a membership change is unapplied, which would leave the group without a leader for an election timeout.
    delayed_timeout_now: Option<Box<Message>>,
    /// The tick at which the leader's process was found dead, or at which it began a transfer to this replica. Cleared
    /// once there is a new leader.
    leader_gone_at: Option<u64>,
    /// The number of transfers that this replica has started during shutdown. `None` until the node begins to shut
    /// down.
    transfers_at_stop: Option<u8>,
}

/// Methods for the old leader.
impl HandOver {
    #[inline]
    pub fn pending(&self) -> Option<PendingTransfer> {
        self.pending
    }

    /// Starts a pending transfer to `to`. If one is already pending, it gets the new target but keeps its deadline, so
    /// that changing the target cannot prolong the time in which proposals are rejected.
    pub fn begin(&mut self, to: ReplicaId, deadline: u64) {
        self.pending.get_or_insert(PendingTransfer { to, deadline }).to = to;
    }

    pub fn end(&mut self) {
        self.pending = None;
    }

    pub fn abort_to(&mut self, replica: ReplicaId) {
        self.pending.take_if(|pending| pending.to == replica);
    }

    /// Records that the node is shutting down, and returns whether the replica may start another transfer.
    pub fn stop(&mut self) -> bool {
        *self.transfers_at_stop.get_or_insert(0) < TRANSFERS_AT_STOP_MAX
    }

    pub fn count_transfer_at_stop(&mut self) {
        *self.transfers_at_stop.as_mut().expect("the node stops") += 1;
    }

    pub fn is_stopping(&self) -> bool {
        self.transfers_at_stop.is_some()
    }
}

/// Methods for a potential successor.
impl HandOver {
    pub fn delay(&mut self, timeout_now: Message) {
        self.delayed_timeout_now = Some(Box::new(timeout_now));
    }

    #[inline]
    pub fn take_delayed(&mut self) -> Option<Box<Message>> {
        self.delayed_timeout_now.take()
    }

    /// Starts a fast failover at tick `now`, during which the voters take turns to campaign.
    pub fn begin_elections(&mut self, now: u64) {
        self.leader_gone_at = Some(now);
    }

    pub fn end_elections(&mut self) {
        self.leader_gone_at = None;
    }

    /// Returns the ticks since the fast failover began, or `None` if there is none.
    #[inline]
    pub fn election_ticks(&self, now: u64) -> Option<u64> {
        self.leader_gone_at.map(|since| now - since)
    }
}
