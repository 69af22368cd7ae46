//! Leadership: elections, the first term of a new group, leadership transfers, and completing pending requests when the
//! role changes.

use super::{hand_over::PendingTransfer, *};
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// Returns the leader, if one is known, and the current term.
    pub fn leadership(&self) -> (ReplicaId, u64) {
        (ReplicaId(self.raft.leader_id), self.raft.term)
    }

    /// Returns the leader and term to publish in routes, which may specify only terms that had a leader. The term of a
    /// campaign can be lost with the replicas that know it, and a router would then treat every leader of an earlier
    /// term as stale.
    pub(crate) fn routed_leadership(&self) -> (ReplicaId, u64) {
        let (leader, term) = self.leadership();
        (leader, if leader.is_none() { self.log_end().0 } else { term })
    }

    /// Returns whether this replica is the leader.
    pub fn leads(&self) -> bool {
        self.raft.is_leader()
    }

    /// Returns whether this replica is the leader and has applied an entry of its own term, and therefore all entries
    /// of earlier leaders.
    pub fn has_applied_own_term(&self) -> bool {
        self.leads() && self.row.applied_term == self.raft.term
    }

    /// Starts an election immediately, without waiting for the election timeout.
    pub fn campaign(&mut self) {
        if self.has_left {
            return;
        }
        self.raft.campaign();
        self.notice_role_change();
    }

    /// Starts a fast failover after the process of `store` has probably exited. If the leader was on that store, this
    /// voter forgets it and campaigns. Returns whether it campaigned.
    ///
    /// A false alarm is harmless. Voters that still hear from the leader ignore the pre-vote, and this replica follows
    /// the leader again after its next heartbeat.
    pub fn leader_is_gone(&mut self, store: StoreId) -> bool {
        let leader = ReplicaId(self.raft.leader_id);
        let home = self.machine.as_ref().and_then(|machine| machine.peer(leader)).map(|peer| peer.store);
        if self.leads() || home != Some(store) || !self.row.voters.contains(&self.row.replica.0) {
            return false;
        }
        self.wake();
        self.raft.step_down();
        probe!(Raft, "fast failover: a voter campaigns since its leader's process is gone");
        if self.is_witness {
            return false;
        }
        self.hand_over.begin_elections(self.ticks);
        self.campaign();
        true
    }

    /// Handles `MsgTimeoutNow` by campaigning, and schedules retries. The votes may be lost, for example if this node
    /// has just started and the others have no connection to it yet.
    pub(super) fn take_over(&mut self, message: Message) {
        // Ignore the transfer during shutdown, because the node could depose the leader and then exit as a candidate.
        // The leader aborts the transfer when this node exits. A witness should not lead either.
        if self.hand_over.is_stopping() || self.is_witness {
            return;
        }
        self.raft.step(message);
        if self.row.voters.contains(&self.row.replica.0) {
            self.hand_over.begin_elections(self.ticks);
        } else {
            self.hand_over.end_elections();
        }
    }

    /// Retries the election after [`Self::leader_is_gone`]: the voters take turns to campaign, one tick apart, until
    /// one wins. The first candidate may have been too early for the others, may lack an entry, or may have split the
    /// vote.
    pub(super) fn ask_for_votes_in_turn(&mut self) {
        let Some(waited) = self.hand_over.election_ticks(self.ticks) else { return };
        if self.leads() || self.raft.leader_id != 0 || waited > self.config.election_ticks as u64 {
            self.hand_over.end_elections();
            return;
        }
        let voters = self.voters();
        // Let a candidate wait for one full cycle, because the votes of its first election may still be in flight.
        let may_ask = self.raft.state != StateRole::Candidate || waited as usize > voters.len();
        if voters[waited as usize % voters.len()] == self.replica() && may_ask {
            probe!(Raft, "fast failover: the first election fails, and a voter asks again in its turn");
            self.campaign();
        }
    }

    /// Starts an election immediately if this replica is the only voter.
    pub fn campaign_alone(&mut self) {
        if self.row.voters == [self.row.replica.0] {
            self.campaign();
        }
    }

    /// Becomes the leader of a new group in its first term, without an election. Only the store that proposed the split
    /// may call this, in the incarnation that proposed it. If the replica has already seen a later term, it campaigns
    /// instead.
    pub fn lead_first_term(&mut self) {
        if self.has_left || !self.raft.is_untouched() || !self.row.voters.contains(&self.row.replica.0) {
            return self.campaign();
        }
        probe!(Raft, "the proposer of a split leads the new shard without an election");
        self.raft.lead_first_term();
        self.notice_role_change();
    }

    /// Transfers leadership to `replica`, if it is a reachable voter.
    pub fn transfer(&mut self, replica: ReplicaId) {
        let may_lead = self.row.voters.contains(&replica.0) && !self.peers.is_unreachable(replica.0);
        if self.leads() && may_lead && !self.is_silent(replica.0) {
            self.begin_transfer(replica);
        }
    }

    /// Aborts a leadership transfer to `replica`, so that the leader accepts proposals again.
    pub(super) fn end_transfer_to(&mut self, replica: ReplicaId) {
        self.hand_over.abort_to(replica);
        self.raft.abort_transfer_to(replica.0);
    }

    fn begin_transfer(&mut self, to: ReplicaId) {
        self.wake();
        self.hand_over.begin(to, self.ticks + self.config.election_ticks as u64);
        self.transfer_when_decided();
    }

    /// Passes a pending leadership transfer to raft-rs once all proposals have completed.
    pub(super) fn transfer_when_decided(&mut self) {
        let Some(PendingTransfer { to, deadline }) = self.hand_over.pending() else { return };
        if !self.leads() || self.ticks >= deadline {
            self.hand_over.end();
            return;
        }
        if self.proposals.len() > 0 {
            probe!(Raft, "a transfer of leadership waits for undecided proposals");
            return;
        }
        self.hand_over.end();
        let is_under_way = self.raft.lead_transferee == Some(to.0);
        self.raft.transfer_leader(to.0);
        if !is_under_way && self.raft.lead_transferee == Some(to.0) {
            self.next_ready.facts.push(Fact::Transferring { shard: self.shard, replica: self.row.replica, to });
        }
    }

    /// Resends the commit index and `MsgTimeoutNow` to the transfer target on each tick. raft-rs sends that message
    /// only once, and then rejects proposals for an election timeout. The message may be lost, or may reach a new voter
    /// that does not know yet that its promotion is committed.
    pub(super) fn repeat_transfer(&mut self) {
        if let Some(to) = self.raft.ready_transferee() {
            probe!(Raft, "a leader repeats its order to the successor");
            self.raft.repeat_timeout_now(to);
        }
    }

    /// Transfers leadership to the responsive voter with the longest log, if there is one.
    pub fn hand_over(&mut self) {
        if !self.leads() {
            return;
        }
        let own = self.raft.id;
        let others =
            self.row.voters.iter().filter(|id| **id != own && !self.is_slow(**id) && !self.peers.is_unreachable(**id));
        let progress = |id: &u64| {
            let raft::Progress { recent_active, matched, .. } = *self.raft.prs().get(*id)?;
            // raft-rs clears `recent_active` for all followers once per election timeout, so also accept a follower
            // that is not silent.
            (recent_active || matched > 0 && !self.is_silent(*id))
                .then(|| (recent_active, matched, self.peers.heard_at(*id).filter(|_| !recent_active)))
        };
        if let Some((_, best)) = others.filter_map(|id| Some((progress(id)?, *id))).max() {
            self.begin_transfer(ReplicaId(best));
        }
    }

    /// Transfers leadership like [`Self::hand_over`], for a node that calls this repeatedly while it shuts down.
    /// Returns whether a transfer started. From the first call on, this replica ignores transfers to itself.
    pub fn keep_handing_over(&mut self) -> bool {
        let may_transfer = self.hand_over.stop();
        // Do not pick a second successor, which would split the vote with the first.
        if self.has_successor() || !may_transfer {
            return false;
        }
        self.hand_over();
        if self.has_successor() {
            self.hand_over.count_transfer_at_stop();
        }
        self.has_successor()
    }

    /// Returns whether a leadership transfer is pending or in progress.
    pub(super) fn has_successor(&self) -> bool {
        self.hand_over.pending().is_some() || self.raft.lead_transferee.is_some()
    }

    /// Steps down if this leader has applied its own removal, which an earlier leader may have proposed. Returns the
    /// leader's final messages.
    pub(super) fn step_down_if_removed(&mut self) -> Vec<Message> {
        if !self.leads() || self.row.voters.contains(&self.row.replica.0) {
            return Vec::new();
        }
        self.raft.step_down_as_removed()
    }

    /// Handles a change of role or term, if there was one: picks a new election timeout, and fails all pending
    /// requests.
    pub(super) fn notice_role_change(&mut self) {
        let seen = (self.raft.term, self.raft.state);
        if seen == self.seen {
            return;
        }
        self.seen = seen;
        self.changed_at = self.ticks;
        self.election_ticks = draw(&mut self.rng, self.config.election_ticks);
        self.peers.change_role();
        (self.fence, self.growth) = Default::default();
        probe!(Raft, self.proposals.next_index().is_some(), "a leader steps down with undecided writes");
        self.proposals.give_up(&mut self.next_ready.outcomes);
        probe!(Raft, self.reads.len() > 0, "role or term change while reads wait");
        self.next_ready.refused_reads.extend(self.reads.give_up());
        if self.leads() {
            let (shard, replica) = (self.shard, self.row.replica);
            self.next_ready.facts.push(Fact::BecameLeader { shard, replica, term: seen.0 });
        }
    }
}
