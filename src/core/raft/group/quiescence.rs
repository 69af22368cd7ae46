//! Quiescence: an idle group stops ticking and sending messages (as in CockroachDB; TiKV calls it hibernation).
//!
//! A leader quiesces after it has been idle for a while and every responsive replica has the whole log. Its last
//! heartbeat announces this, and followers whose log ends at the same committed entry quiesce too. A follower that
//! missed the heartbeat keeps ticking and eventually campaigns, which wakes the group.
//!
//! A group wakes on a proposal, on a read that is not [confirmed directly](super::leadership_checks), and on any
//! message that is not stale. Stores monitor each other on behalf of their groups ([`crate::store`]). When a store is
//! lost, the groups that it led wake up, and so do the leaders that have a follower on it.
//!
//! Safety does not depend on quiescence. A quiesced replica behaves like one whose clock has stopped.

use super::*;
use crate::probe::probe;

/// The quiescence state of a replica.
#[derive(Default)]
pub(super) struct Quiescence {
    /// Whether this replica is quiesced; see [`Group::is_quiesced`].
    pub is_quiesced: bool,
    /// Whether the heartbeats that announce quiescence are still queued in raft-rs.
    pub has_unsent_quiesce_heartbeats: bool,
    /// The tick since which the group has been idle.
    pub idle_since_tick: u64,
}

impl<M: Machine> Group<M> {
    /// Returns whether this replica is quiesced, meaning that it neither ticks nor sends heartbeats.
    pub fn is_quiesced(&self) -> bool {
        self.quiescence.is_quiesced
    }

    /// Wakes a quiesced group and resets its idle timer. A leader gives its followers a full election timeout before it
    /// considers them silent.
    pub fn wake(&mut self) {
        self.quiescence.idle_since_tick = self.ticks;
        self.resume_ticking();
    }

    /// Wakes the group for a client request. A quiesced follower also wakes its leader, since the request may never
    /// reach the leader. Otherwise two woken followers would get no heartbeats from their quiesced leader, and could
    /// elect a new one.
    pub(super) fn wake_for_request(&mut self) {
        if self.quiescence.is_quiesced && self.raft.has_leader() {
            self.raft.wake_leader();
        }
        self.wake();
    }

    /// Resumes ticking without resetting the idle timer, so the group may quiesce again soon.
    pub(super) fn resume_ticking(&mut self) {
        if !self.quiescence.is_quiesced {
            return;
        }
        self.peers.reset_last_message_ticks(self.ticks);
        self.quiescence.is_quiesced = false;
        self.pending_reads.reset_timers(self.now());
        self.log_growth.reset_timers(self.now());
        if self.is_leader() {
            self.raft.postpone_quorum_check();
        }
    }

    /// Returns whether a quiesced follower should stay quiesced on receiving `message`. That is the case if the message
    /// is from an earlier term, or from the current term but not from the leader: responding to it would not wake the
    /// leader. If such messages woke followers, two of them could tick while their leader stays quiesced, and elect a
    /// new one.
    pub(super) fn stays_quiesced_on(&self, message: &Message) -> bool {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot, MsgTimeoutNow};
        if !self.quiescence.is_quiesced || self.is_leader() {
            return false;
        }
        let is_from_leader = matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgSnapshot | MsgTimeoutNow);
        message.term < self.raft.term || message.term == self.raft.term && !is_from_leader
    }

    /// Wakes a follower whose leader's store has been silent for an election timeout. The replica campaigns as if it
    /// had been ticking for that time.
    pub fn wake_to_campaign(&mut self) {
        probe!(Raft, self.quiescence.is_quiesced && !self.is_leader(), "a quiet follower wakes to campaign");
        self.wake();
        if !self.is_leader() {
            self.raft.advance_election_timer(self.config.election_ticks.min(self.election_timeout_ticks - 1));
        }
    }

    /// Quiesces a leader that has been idle for long enough, and announces this in a final heartbeat.
    pub(super) fn maybe_quiesce(&mut self, lost_stores: &BTreeSet<StoreId>) {
        let after = self.config.quiesce_after_ticks;
        if after == 0
            || !self.is_leader()
            || self.ticks - self.quiescence.idle_since_tick < after
            || !self.can_quiesce(lost_stores)
        {
            return;
        }
        let absent = self.replicas_on_stores(lost_stores);
        self.peers.quiesce(&absent);
        probe!(Raft, !absent.is_empty(), "a group goes quiet without a replica whose store is lost");
        (self.quiescence.is_quiesced, self.quiescence.has_unsent_quiesce_heartbeats) = (true, true);
        self.next_ready
            .trace_events
            .push(TraceEvent::Quiesced { shard: self.shard, replica: self.apply_state.replica });
        self.raft.ping();
    }

    /// Returns whether nothing is pending and every replica has the whole log. Replicas on `lost_stores` are exempt,
    /// because the group wakes when such a store returns. A learner that has acknowledged nothing is not exempt: it may
    /// not exist yet, so its store would not wake the group.
    fn can_quiesce(&self, lost_stores: &BTreeSet<StoreId>) -> bool {
        let raft = &self.raft;
        let last = raft.raft_log.last_index();
        let is_done =
            raft.raft_log.committed == last && self.apply_state.applied == last && self.apply_queue.len() == 0;
        let has_no_reads = self.pending_reads.len() == self.pending_reads.reads_in_leadership_checks()
            && self.pending_reads.oldest_round_started_at().is_none();
        let is_idle = self.proposals.len() == 0 && has_no_reads && raft.lead_transferee.is_none();
        let is_member = self.machine.as_ref().is_some_and(|machine| machine.peer(self.apply_state.replica).is_some());
        if !is_done || !is_idle || !is_member || !self.snapshot_messages_awaiting_data.is_empty() {
            return false;
        }
        let absent = self.replicas_on_stores(lost_stores);
        let mut complete = 1;
        let mut voters = 1;
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let is_voter = self.apply_state.voters.contains(id);
            voters += usize::from(is_voter);
            let is_absent = absent.contains(id) && !self.is_new_learner(ReplicaId(*id));
            // Do not quiesce while this follower may be unreachable. It would miss the last heartbeat, which announces
            // that the group is quiescing, and would then start an election.
            let is_reached = !self.is_peer_unresponsive(*id) && !self.peers.is_unreachable(*id);
            let has_all = progress.matched == last && progress.state != raft::ProgressState::Snapshot;
            let is_complete = has_all && !is_absent && is_reached && !self.is_peer_slow(*id);
            if !is_complete && !is_absent {
                return false;
            }
            complete += usize::from(is_voter && is_complete);
        }
        2 * complete > voters
    }

    fn replicas_on_stores(&self, stores: &BTreeSet<StoreId>) -> BTreeSet<u64> {
        let store_of = |id: u64| self.machine.as_ref()?.peer(ReplicaId(id)).map(|peer| peer.store);
        let all = self.raft.prs().iter().map(|(id, _)| *id);
        all.filter(|id| store_of(*id).is_some_and(|store| stores.contains(&store))).collect()
    }

    /// Returns the number of ticks since the leader last heard from `id`. While the group is quiesced no messages are
    /// expected, so the result is zero unless the replica's store had already stopped responding.
    pub(super) fn silent_ticks(&self, id: u64) -> u64 {
        let heard = self.peers.last_message_tick(id).unwrap_or(0).max(self.role_changed_tick);
        if self.quiescence.is_quiesced && !self.peers.was_absent_when_quiesced(id) { 0 } else { self.ticks - heard }
    }

    pub(super) fn is_peer_unresponsive(&self, id: u64) -> bool {
        self.silent_ticks(id) > self.config.election_ticks as u64
    }

    /// Handles a heartbeat announcing that the leader quiesces with `last` as its last index. The follower quiesces too
    /// if its own log ends at that committed entry.
    pub(super) fn quiesce_with_leader(&mut self, from: ReplicaId, last: u64) {
        let raft = &self.raft;
        let agrees = raft.leader_id == from.0 && raft.raft_log.last_index() == last && raft.raft_log.committed == last;
        self.quiescence.is_quiesced =
            agrees && raft.state == StateRole::Follower && self.config.quiesce_after_ticks > 0;
        if self.quiescence.is_quiesced {
            // This follower has just quiesced, so reject the reads that still wait for a read index. The leader has
            // responded to every request that it received, so no response will come. A quiesced group does not tick, so
            // these reads would never time out either.
            self.next_ready.refused_reads.extend(self.pending_reads.abort_all_but_direct());
        }
    }
}
