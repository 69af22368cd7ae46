//! The state of a change of the leader that waits for no election timeout: a transfer, or a fast failover.

use raft::eraftpb::Message;

use crate::types::ReplicaId;

/// Transfers of one replica while its node stops. Nodes that stop together would hand a group back and forth.
const TRANSFERS_AT_STOP_MAX: u8 = 2;

/// A transfer that raft-rs does not know yet.
#[derive(Clone, Copy)]
pub(super) struct PendingTransfer {
    pub to: ReplicaId,
    /// The tick at which it is given up.
    pub deadline: u64,
}

#[derive(Default)]
pub(super) struct HandOver {
    /// The leader takes no more proposals, and transfers once those that it has are decided. Otherwise their clients
    /// would hear of an unknown outcome.
    pending: Option<PendingTransfer>,
    /// `MsgTimeoutNow` from a leader that hands over to this replica. raft-rs drops it while a membership change is
    /// unapplied, and the group would have no leader for an election timeout. So it waits until the committed entries
    /// are applied.
    delayed_timeout_now: Option<Box<Message>>,
    /// The tick at which the leader's process was found to be gone, or handed over to this replica, until there is
    /// another leader.
    leader_gone_at: Option<u64>,
    /// Once its node stops: the transfers that this replica has begun for that.
    transfers_at_stop: Option<u8>,
}

/// On the old leader.
impl HandOver {
    #[inline]
    pub fn pending(&self) -> Option<PendingTransfer> {
        self.pending
    }

    /// A transfer that is pending already gets the new target, and keeps its deadline. So proposals are not refused for
    /// longer, however often the target changes.
    pub fn begin(&mut self, to: ReplicaId, deadline: u64) {
        self.pending.get_or_insert(PendingTransfer { to, deadline }).to = to;
    }

    pub fn end(&mut self) {
        self.pending = None;
    }

    pub fn abort_to(&mut self, replica: ReplicaId) {
        self.pending.take_if(|pending| pending.to == replica);
    }

    /// The node stops. Whether the replica may still begin a transfer for that.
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

/// On a successor.
impl HandOver {
    pub fn delay(&mut self, timeout_now: Message) {
        self.delayed_timeout_now = Some(Box::new(timeout_now));
    }

    #[inline]
    pub fn take_delayed(&mut self) -> Option<Box<Message>> {
        self.delayed_timeout_now.take()
    }

    /// From the tick `now` on, the voters ask for votes in turns.
    pub fn begin_elections(&mut self, now: u64) {
        self.leader_gone_at = Some(now);
    }

    pub fn end_elections(&mut self) {
        self.leader_gone_at = None;
    }

    /// The ticks for which those elections have gone on.
    #[inline]
    pub fn election_ticks(&self, now: u64) -> Option<u64> {
        self.leader_gone_at.map(|since| now - since)
    }
}
