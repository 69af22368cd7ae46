//! Leadership: elections, the first term of a new group, leadership transfers, and completing pending requests when the
//! role changes.

use super::{leader_change::PendingLeaderTransfer, *};
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// Returns the leader's id, which is zero if no leader is known, and the current term.
    pub fn leader_and_term(&self) -> (ReplicaId, u64) {
        (ReplicaId(self.raft.leader_id), self.raft.term)
    }

    /// Returns the leader and term to publish in the routers' tables. Without a known leader, the term is that of the
    /// last log entry, because only a term that had a leader may be published. The term of a failed campaign can be
    /// lost with the replicas that know it, and a router would then reject a later leader with a lower term as stale.
    pub(crate) fn publishable_leader_and_term(&self) -> (ReplicaId, u64) {
        let (leader, term) = self.leader_and_term();
        (leader, if leader.is_none() { self.last_log_position().0 } else { term })
    }

    /// Returns whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }

    /// Returns whether this replica is the leader and has applied an entry of its own term, and therefore all entries
    /// of earlier leaders.
    pub fn has_applied_own_term(&self) -> bool {
        self.is_leader() && self.apply_state.applied_term == self.raft.term
    }

    /// Starts an election immediately, without waiting for the election timeout.
    pub fn campaign(&mut self) {
        if self.has_left_group {
            return;
        }
        self.raft.campaign();
        self.handle_role_change();
    }

    /// Starts a fast failover after the process of `store` has probably exited. If the leader was on that store, this
    /// voter forgets it and campaigns. Returns whether it campaigned.
    ///
    /// A false alarm is harmless. Voters that still hear from the leader ignore the pre-vote, and this replica follows
    /// the leader again after its next heartbeat.
    pub fn on_store_down(&mut self, store: StoreId) -> bool {
        let leader = ReplicaId(self.raft.leader_id);
        let leader_store = self.machine.as_ref().and_then(|machine| machine.peer(leader)).map(|peer| peer.store);
        if self.is_leader()
            || leader_store != Some(store)
            || !self.apply_state.voters.contains(&self.apply_state.replica.0)
        {
            return false;
        }
        self.wake();
        self.raft.step_down();
        probe!(Raft, "fast failover: a voter campaigns since its leader's process is gone");
        if self.is_witness {
            return false;
        }
        self.leader_change.begin_failover(self.ticks);
        self.campaign();
        true
    }

    /// Handles `MsgTimeoutNow` by campaigning, and schedules retries. The votes may be lost, for example if this node
    /// has just started and the others have no connection to it yet.
    pub(super) fn on_timeout_now(&mut self, message: Message) {
        // Ignore the leadership transfer during shutdown, because this node could depose the leader and then exit as a
        // candidate. The leader aborts the transfer when this node exits. Also ignore it on a witness (a replica that
        // votes but applies no entries), which should not lead.
        if self.leader_change.is_shutting_down() || self.is_witness {
            return;
        }
        self.raft.step(message);
        if self.apply_state.voters.contains(&self.apply_state.replica.0) {
            self.leader_change.begin_failover(self.ticks);
        } else {
            self.leader_change.end_failover();
        }
    }

    /// Retries the election after [`Self::on_store_down`]: the voters campaign one after another, one tick apart, until
    /// one wins. The first candidate may have failed because the others had not noticed the leader's death yet, because
    /// it lacks an entry, or because the vote was split.
    pub(super) fn retry_failover_election(&mut self) {
        let Some(waited) = self.leader_change.failover_ticks(self.ticks) else { return };
        if self.is_leader() || self.raft.leader_id != 0 || waited > self.config.election_ticks as u64 {
            self.leader_change.end_failover();
            return;
        }
        let voters = self.voters();
        // Voters take turns to campaign. A replica that is already a candidate skips its turn until every voter has had
        // one, because the votes of its first election may still be in flight.
        let may_campaign = self.raft.state != StateRole::Candidate || waited as usize > voters.len();
        if voters[waited as usize % voters.len()] == self.replica() && may_campaign {
            probe!(Raft, "fast failover: the first election fails, and a voter asks again in its turn");
            self.campaign();
        }
    }

    /// Starts an election immediately if this replica is the only voter.
    pub fn campaign_if_sole_voter(&mut self) {
        if self.apply_state.voters == [self.apply_state.replica.0] {
            self.campaign();
        }
    }

    /// Becomes the leader of a new group in its first term, without an election. Only the store that proposed the split
    /// may call this, and only if it has not restarted since. If the replica has already seen a later term, it
    /// campaigns instead.
    pub fn lead_first_term(&mut self) {
        if self.has_left_group
            || !self.raft.is_in_initial_state()
            || !self.apply_state.voters.contains(&self.apply_state.replica.0)
        {
            return self.campaign();
        }
        probe!(Raft, "the proposer of a split leads the new shard without an election");
        self.raft.lead_first_term();
        self.handle_role_change();
    }

    /// Transfers leadership to `replica`, if it is a reachable voter.
    pub fn transfer_leadership(&mut self, replica: ReplicaId) {
        let may_lead = self.apply_state.voters.contains(&replica.0) && !self.peers.is_unreachable(replica.0);
        if self.is_leader() && may_lead && !self.is_peer_unresponsive(replica.0) {
            self.begin_transfer(replica);
        }
    }

    /// Aborts a leadership transfer to `replica`, so that the leader accepts proposals again.
    pub(super) fn abort_leader_transfer_to(&mut self, replica: ReplicaId) {
        self.leader_change.abort_transfer_to(replica);
        self.raft.abort_leader_transfer_to(replica.0);
    }

    fn begin_transfer(&mut self, to: ReplicaId) {
        self.wake();
        self.leader_change.begin_transfer(to, self.ticks + self.config.election_ticks as u64);
        self.start_pending_transfer();
    }

    /// Passes a pending leadership transfer to raft-rs once all proposals have completed.
    pub(super) fn start_pending_transfer(&mut self) {
        let Some(PendingLeaderTransfer { to, deadline_tick: deadline }) = self.leader_change.pending_transfer() else {
            return;
        };
        if !self.is_leader() || self.ticks >= deadline {
            self.leader_change.clear_transfer();
            return;
        }
        if self.proposals.len() > 0 {
            probe!(Raft, "a transfer of leadership waits for undecided proposals");
            return;
        }
        self.leader_change.clear_transfer();
        let was_in_progress = self.raft.lead_transferee == Some(to.0);
        self.raft.transfer_leader(to.0);
        if !was_in_progress && self.raft.lead_transferee == Some(to.0) {
            self.next_ready.trace_events.push(TraceEvent::TransferringLeader {
                shard: self.shard,
                replica: self.apply_state.replica,
                to,
            });
        }
    }

    /// Resends the commit index and `MsgTimeoutNow` to the transfer target on each tick. raft-rs sends that message
    /// only once, and then rejects proposals for an election timeout. The message may be lost, or may reach a new voter
    /// that does not know yet that its promotion is committed.
    pub(super) fn resend_timeout_now(&mut self) {
        if let Some(to) = self.raft.caught_up_transferee() {
            probe!(Raft, "a leader repeats its order to the successor");
            self.raft.repeat_timeout_now(to);
        }
    }

    /// Transfers leadership to the responsive voter with the longest log, if there is one.
    pub fn transfer_to_best_voter(&mut self) {
        if !self.is_leader() {
            return;
        }
        let own = self.raft.id;
        let others = self
            .apply_state
            .voters
            .iter()
            .filter(|id| **id != own && !self.is_peer_slow(**id) && !self.peers.is_unreachable(**id));
        let progress = |id: &u64| {
            let raft::Progress { recent_active, matched, .. } = *self.raft.prs().get(*id)?;
            // Consider only followers that are responding. `recent_active` alone does not show that, because raft-rs
            // clears it for all followers once per election timeout. So also accept a follower that has acknowledged
            // entries and was heard from recently.
            (recent_active || matched > 0 && !self.is_peer_unresponsive(*id))
                .then(|| (recent_active, matched, self.peers.last_message_tick(*id).filter(|_| !recent_active)))
        };
        if let Some((_, best)) = others.filter_map(|id| Some((progress(id)?, *id))).max() {
            self.begin_transfer(ReplicaId(best));
        }
    }

    /// Transfers leadership like [`Self::transfer_to_best_voter`], for a node that calls this repeatedly while it shuts
    /// down. Returns whether a transfer started. From the first call on, this replica ignores transfers to itself.
    pub fn transfer_leadership_for_shutdown(&mut self) -> bool {
        let may_transfer = self.leader_change.begin_shutdown();
        // Do not pick a second successor, which would split the vote with the first.
        if self.is_transferring_leadership() || !may_transfer {
            return false;
        }
        self.transfer_to_best_voter();
        if self.is_transferring_leadership() {
            self.leader_change.count_shutdown_transfer();
        }
        self.is_transferring_leadership()
    }

    /// Returns whether a leadership transfer is pending or in progress.
    pub(super) fn is_transferring_leadership(&self) -> bool {
        self.leader_change.pending_transfer().is_some() || self.raft.lead_transferee.is_some()
    }

    /// Steps down if this leader has applied its own removal, which an earlier leader may have proposed. Returns the
    /// leader's final messages.
    pub(super) fn step_down_if_removed(&mut self) -> Vec<Message> {
        if !self.is_leader() || self.apply_state.voters.contains(&self.apply_state.replica.0) {
            return Vec::new();
        }
        self.raft.step_down_as_removed()
    }

    /// Handles a change of role or term, if there was one: picks a new election timeout, and fails all pending
    /// requests.
    pub(super) fn handle_role_change(&mut self) {
        let current = (self.raft.term, self.raft.state);
        if current == self.last_term_and_role {
            return;
        }
        self.last_term_and_role = current;
        self.role_changed_tick = self.ticks;
        self.election_timeout_ticks = random_election_ticks(&mut self.rng, self.config.election_ticks);
        self.peers.on_role_change();
        (self.read_index_fence, self.log_growth) = Default::default();
        probe!(Raft, self.proposals.first_pending_index().is_some(), "a leader steps down with undecided writes");
        self.proposals.abort_all(&mut self.next_ready.outcomes);
        probe!(Raft, self.pending_reads.len() > 0, "role or term change while reads wait");
        self.next_ready.refused_reads.extend(self.pending_reads.abort_all());
        if self.is_leader() {
            let shard = self.shard;
            let replica = self.apply_state.replica;
            self.next_ready.trace_events.push(TraceEvent::BecameLeader { shard, replica, term: current.0 });
        }
    }
}
