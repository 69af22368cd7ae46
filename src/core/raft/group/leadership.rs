//! Leadership: elections, the first term of a new group, transfers, and the results that waiting requests get when the
//! role changes.

use super::{hand_over::PendingTransfer, *};
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// The leader, if one is known, and the term.
    pub fn leadership(&self) -> (ReplicaId, u64) {
        (ReplicaId(self.raft.leader_id), self.raft.term)
    }

    /// As [`Self::leadership`], for routes, which name only terms that had a leader. That of a campaign may be lost
    /// with the replicas that know it, and a router would then take each leader of an earlier term for outdated.
    pub(crate) fn routed_leadership(&self) -> (ReplicaId, u64) {
        let (leader, term) = self.leadership();
        (leader, if leader.is_none() { self.log_end().0 } else { term })
    }

    /// Whether this replica leads.
    pub fn leads(&self) -> bool {
        self.raft.is_leader()
    }

    /// Whether this replica leads and has applied an entry of its term, and so all entries of earlier leaders.
    pub fn has_applied_own_term(&self) -> bool {
        self.leads() && self.row.applied_term == self.raft.term
    }

    /// Starts an election now instead of after a time-out.
    pub fn campaign(&mut self) {
        if self.has_left {
            return;
        }
        self.raft.campaign();
        self.notice_role_change();
    }

    /// The process of that store has probably ended. If the leader was there, this voter forgets it and asks for votes.
    /// Says whether it did.
    ///
    /// If the leader lives, no harm is done: in the pre-vote phase all voters that still hear the leader ignore the
    /// question, and this one follows it again after its next heartbeat.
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

    /// The leader hands over to this replica, which asks for votes. They may be lost, for instance because this node
    /// has just started and the others have no connection to it yet. Then it asks again.
    pub(super) fn take_over(&mut self, message: Message) {
        // It could exit as a candidate, after it has deposed the leader. The leader ends the transfer at the exit.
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

    /// After [`Self::leader_is_gone`] the voters ask in turns, a tick apart, until one leads. The first may have been
    /// too early for the others, may lack an entry, or may have split the votes with another one.
    pub(super) fn ask_for_votes_in_turn(&mut self) {
        let Some(waited) = self.hand_over.election_ticks(self.ticks) else { return };
        if self.leads() || self.raft.leader_id != 0 || waited > self.config.election_ticks as u64 {
            self.hand_over.end_elections();
            return;
        }
        let voters = self.voters();
        // The votes of the first election may still be on their way.
        let may_ask = self.raft.state != StateRole::Candidate || waited as usize > voters.len();
        if voters[waited as usize % voters.len()] == self.replica() && may_ask {
            probe!(Raft, "fast failover: the first election fails, and a voter asks again in its turn");
            self.campaign();
        }
    }

    /// Starts an election at once if this replica is the only voter.
    pub fn campaign_alone(&mut self) {
        if self.row.voters == [self.row.replica.0] {
            self.campaign();
        }
    }

    /// Leads a new group in its first term, without an election. Only the store that has proposed the split may call
    /// this, in the incarnation that proposed it. If a later term was heard of already, this replica campaigns.
    pub fn lead_first_term(&mut self) {
        if self.has_left || !self.raft.is_untouched() || !self.row.voters.contains(&self.row.replica.0) {
            return self.campaign();
        }
        probe!(Raft, "the proposer of a split leads the new shard without an election");
        self.raft.lead_first_term();
        self.notice_role_change();
    }

    /// Transfers the leadership to `replica`, if it is a voter that can be reached.
    pub fn transfer(&mut self, replica: ReplicaId) {
        let may_lead = self.row.voters.contains(&replica.0) && !self.peers.is_unreachable(replica.0);
        if self.leads() && may_lead && !self.is_silent(replica.0) {
            self.begin_transfer(replica);
        }
    }

    /// Takes proposals again, if the leadership was on its way to `replica`.
    pub(super) fn end_transfer_to(&mut self, replica: ReplicaId) {
        self.hand_over.abort_to(replica);
        self.raft.abort_transfer_to(replica.0);
    }

    fn begin_transfer(&mut self, to: ReplicaId) {
        self.wake();
        self.hand_over.begin(to, self.ticks + self.config.election_ticks as u64);
        self.transfer_when_decided();
    }

    /// Sends the transfer to raft-rs once no proposal is undecided.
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

    /// raft-rs orders the successor to campaign once, and then takes no proposal for an election time-out. The order
    /// may be lost, or reach a new voter that does not know yet that its promotion is committed. So each tick sends the
    /// commit index and the order again.
    pub(super) fn repeat_transfer(&mut self) {
        if let Some(to) = self.raft.ready_transferee() {
            probe!(Raft, "a leader repeats its order to the successor");
            self.raft.repeat_timeout_now(to);
        }
    }

    /// Transfers the leadership to the voter with the longest log, if one answers in time.
    pub fn hand_over(&mut self) {
        if !self.leads() {
            return;
        }
        let own = self.raft.id;
        let others =
            self.row.voters.iter().filter(|id| **id != own && !self.is_slow(**id) && !self.peers.is_unreachable(**id));
        let progress = |id: &u64| {
            let raft::Progress { recent_active, matched, .. } = *self.raft.prs().get(*id)?;
            // raft-rs clears the flags of all followers once in an election time-out.
            (recent_active || matched > 0 && !self.is_silent(*id))
                .then(|| (recent_active, matched, self.peers.heard_at(*id).filter(|_| !recent_active)))
        };
        if let Some((_, best)) = others.filter_map(|id| Some((progress(id)?, *id))).max() {
            self.begin_transfer(ReplicaId(best));
        }
    }

    /// As [`Self::hand_over`], for the repeated order of a node that stops. Says whether a transfer began. From now on
    /// no leadership is transferred to this replica.
    pub fn keep_handing_over(&mut self) -> bool {
        let may_transfer = self.hand_over.stop();
        // A second successor would split the votes with the first.
        if self.has_successor() || !may_transfer {
            return false;
        }
        self.hand_over();
        if self.has_successor() {
            self.hand_over.count_transfer_at_stop();
        }
        self.has_successor()
    }

    pub(super) fn has_successor(&self) -> bool {
        self.hand_over.pending().is_some() || self.raft.lead_transferee.is_some()
    }

    /// A leader may find its own removal in the log, proposed by an earlier leader. Gives its last messages then.
    pub(super) fn step_down_if_removed(&mut self) -> Vec<Message> {
        if !self.leads() || self.row.voters.contains(&self.row.replica.0) {
            return Vec::new();
        }
        self.raft.step_down_as_removed()
    }

    /// When role or term changed: draws a new election time-out, and gives every waiting request its result.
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
