//! Rounds of heartbeats. Each asks the followers whether this replica still leads. Reads wait for a round, and a leader
//! steps down when a majority answers its rounds too late.
//!
//! Ongaro's dissertation (section 6.2) demands that a round of heartbeats succeeds within an election time-out. raft-rs
//! counts any message instead, also the answer to a heartbeat of long ago. So a leader on a slow machine or slow links
//! would hear all followers late, lead for ever, and serve no request. Here each round has a number: a ReadIndex
//! carries one ([`Reads::ask`]), and a leader without reads starts a round itself, once in an election time-out, unless
//! its group is quiet.
//!
//! A leader steps down after two election time-outs without a successful round. (Where all replicas are that slow, no
//! candidate could win either.) A follower that takes longer than one time-out is slow: it does not count as caught up,
//! and no leadership is transferred to it.
//!
//! A group does not go quiet during a round. When one leader of a store steps down, all quiet leaders of that store
//! start a round as well ([`crate::store`]). Otherwise each would be found out only by its next request.
//!
//! Time is measured by the clock and not in ticks: the ticks of a process on a slow disk come late, and missed ones are
//! not made up for.

use super::*;
use crate::probe::probe;

/// Reads wait on a follower for an election time-out divided by this.
const FOLLOWER_READS: u32 = 4;

/// A replica that was silent gets a leadership after it has answered for so many election time-outs.
const STEADY_TIMEOUTS: u64 = 3;

/// The rounds of a leader.
#[derive(Default)]
pub(super) struct QuorumCheck {
    /// The time of the last round.
    pub round_at: Instant,
    /// Whether this replica gave up its leadership since [`Group::take_gave_up`] was called.
    pub gave_up: bool,
}

impl<M: Machine> Group<M> {
    fn time_out(&self) -> Duration {
        self.config.tick * self.config.election_ticks as u32
    }

    /// The time of the last tick.
    pub(super) fn now(&self) -> Instant {
        self.now.unwrap_or_default()
    }

    /// Whether a replica answers, but too late to lead.
    pub(super) fn is_slow(&self, id: u64) -> bool {
        self.peers.round(id).is_some_and(|took| took > self.time_out())
    }

    /// As [`Self::transfer`], unless `to` was silent a moment ago. Its links may come and go, and as a leader it would
    /// serve only half of the time.
    pub fn transfer_if_steady(&mut self, to: ReplicaId) {
        // A quiet group counts no ticks.
        self.wake();
        let steady_ticks = STEADY_TIMEOUTS * self.config.election_ticks as u64;
        if self.peers.returned_at(to.0).is_none_or(|at| self.ticks >= at + steady_ticks) {
            self.transfer(to);
        }
    }

    /// Whether it gave up its leadership since it was asked last.
    pub fn take_gave_up(&mut self) -> bool {
        std::mem::take(&mut self.quorum.gave_up)
    }

    /// A quiet leader wakes, and asks for a round at the next tick.
    pub fn check_leadership(&mut self) {
        self.wake();
        self.quorum.round_at = Instant::default();
    }

    /// Takes a read. A later turn returns `token` once the read may be answered. A follower takes it if it
    /// `may_ask_leader` for a read index, unless it is a witness, which would never reach that index.
    pub fn read(&mut self, token: Token, may_ask_leader: bool) -> Result<(), Refused> {
        let asks_leader = may_ask_leader && !self.is_witness;
        planted!(WitnessServesReads, let asks_leader = may_ask_leader);
        if !self.may_ask_directly() || !self.leads() && !asks_leader {
            probe!(Raft, self.is_quiet(), "a read wakes a quiet group");
            self.wake_for_request();
        }
        let may_read = self.leads() || asks_leader && self.raft.has_leader();
        if !may_read {
            return Err(Refused::NotLeader);
        }
        if self.reads.len() >= self.config.reads_max {
            return Err(Refused::Overloaded);
        }
        probe!(
            Raft,
            self.leads() && !self.raft.commit_to_current_term(),
            "a read reaches a leader before its first commit"
        );
        probe!(
            Raft,
            !self.leads() && self.reads.oldest().is_some(),
            "a read reaches a follower whose earlier ReadIndex is under way"
        );
        probe!(Raft, self.raft.lead_transferee.is_some(), "a read reaches a leader that hands over");
        self.reads.queued.push(token);
        planted!(JoinReadIndex if !self.leads(), if let Some((_, tokens)) = self.reads.asked.values_mut().next_back() {
            tokens.append(&mut self.reads.queued);
        });
        Ok(())
    }

    /// Takes a read that needs no read index, since its sender knows how old this replica's rows may be.
    pub fn read_applied(&mut self, token: Token) -> Result<(), Refused> {
        if self.is_witness {
            return Err(Refused::NotLeader);
        }
        if self.reads.len() >= self.config.reads_max {
            return Err(Refused::Overloaded);
        }
        // Every replica has applied index zero, so the next turn gives the read out, also on a candidate.
        self.reads.confirm_one(token, 0, self.now());
        Ok(())
    }

    /// The reads that a read index with this context would confirm. There are none if one has arrived for them before.
    pub fn unconfirmed_reads(&self, context: &[u8]) -> &[Token] {
        let has_index = self.raft.read_states.iter().any(|state| state.request_ctx == context);
        if has_index { &[] } else { self.reads.of_round(context) }
    }

    /// Whether queued reads can start a ReadIndex. Before the term's first commit raft-rs drops that of a leader
    /// silently. A follower asks its leader for one at a time, so that the next has all reads that came meanwhile.
    pub(super) fn may_ask(&self) -> bool {
        if self.reads.queued.is_empty() {
            return false;
        }
        let has_committed = self.raft.commit_to_current_term();
        planted!(AskTooSoon, let has_committed = true);
        if self.leads() { has_committed } else { self.reads.oldest().is_none() }
    }

    pub(super) fn flush_reads(&mut self) {
        planted!(ReadWithoutQuorum if self.leads(), self.next_ready.reads.append(&mut self.reads.queued));
        planted!(ReadWithoutLeader if !self.leads(), self.next_ready.reads.append(&mut self.reads.queued));
        if self.may_ask() {
            self.ask_round();
        }
    }

    /// Asks all followers whether this replica still leads, for all reads that wait for it. A follower asks its leader,
    /// who does the same and answers with the read index.
    fn ask_round(&mut self) {
        self.quorum.round_at = self.now();
        if self.row.voters == [self.row.replica.0] {
            // The only voter sends no heartbeat for it. A learner that was slow once would be slow for ever, and never
            // vote.
            self.peers.forget_rounds();
        }
        let context = self.reads.ask(self.row.replica.0, self.incarnation.0, self.now());
        self.raft.read_index(context);
    }

    /// How long the sender of `message` took, if it answers a round.
    pub(super) fn measure_round(&mut self, message: &Message) {
        let is_answer = message.get_msg_type() == MessageType::MsgHeartbeatResponse && self.leads();
        let is_current = is_answer && message.term == self.raft.term;
        let asked = Reads::asked_at(self.row.replica.0, self.incarnation.0, &message.context).filter(|_| is_current);
        if let Some(asked) = asked {
            self.peers.set_round(message.from, self.now().since(asked));
            if self.is_slow(message.from) {
                // A majority ends a round, so the group may be quiet by now. Only a new round can clear the sender.
                self.tick_again();
            }
        }
    }

    /// On a leader that ticks: gives up where the oldest round has taken too long, and asks for a new one when it is
    /// time.
    pub(super) fn count_rounds(&mut self) {
        if !self.leads() {
            return self.refuse_late_reads();
        }
        if !self.raft.commit_to_current_term() {
            return;
        }
        let (now, time_out, oldest) = (self.now(), self.time_out(), self.reads.oldest());
        if oldest.is_some_and(|asked| now.since(asked) > time_out * 2) {
            let (shard, replica, term) = (self.shard, self.row.replica, self.raft.term);
            self.next_ready.facts.push(Fact::GaveUp { shard, replica, term });
            probe!(Raft, "a leader gives up since its rounds are answered too late");
            self.quorum.gave_up = true;
            return self.raft.step_down();
        }
        if oldest.is_none() && now.since(self.quorum.round_at) >= time_out {
            self.ask_round();
        }
    }

    /// On a follower that ticks: refuses all reads if the leader does not answer soon, or if this replica lacks what
    /// the leader has committed. The router then asks the leader itself.
    fn refuse_late_reads(&mut self) {
        let patience = self.time_out() / FOLLOWER_READS;
        if self.reads.oldest_unanswered().is_some_and(|asked| self.now().since(asked) > patience) {
            probe!(Raft, "a follower refuses reads that have waited too long");
            self.next_ready.refused_reads.extend(self.reads.give_up());
        }
    }
}
