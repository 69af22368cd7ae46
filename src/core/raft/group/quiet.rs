//! A group without traffic goes quiet: no ticks, no messages (CockroachDB's quiescence, TiKV's hibernation).
//!
//! A leader goes quiet when there has been nothing to do for a while, and each replica that answers has the whole log.
//! Its last heartbeat says so, and followers whose log ends at the same committed entry go quiet too. A follower that
//! missed the heartbeat goes on ticking, campaigns in the end, and so wakes the group.
//!
//! A proposal, a read that is not [confirmed directly](super::direct), or any message but a late one wakes a group.
//! Stores watch each other in place of their groups
//! ([`crate::store`]): when a store is lost, the groups wake that it led, and so do the leaders that have a follower
//! there.
//!
//! Safety does not depend on any of this. A quiet replica behaves like one whose clock stands still.

use super::*;
use crate::probe::probe;

/// The quiet state of a group.
#[derive(Default)]
pub(super) struct Quiescence {
    /// Whether this replica is quiet, see [`Group::is_quiet`].
    pub is_quiet: bool,
    /// Whether the heartbeats that announce quiet are still in raft-rs.
    pub is_announcing: bool,
    /// The tick since which there has been nothing to do.
    pub idle_since: u64,
}

impl<M: Machine> Group<M> {
    /// Whether this replica neither ticks nor sends heartbeats.
    pub fn is_quiet(&self) -> bool {
        self.quiescence.is_quiet
    }

    /// Ticks again. A leader gives its followers a full time-out before it counts them as silent.
    pub fn wake(&mut self) {
        self.quiescence.idle_since = self.ticks;
        self.tick_again();
    }

    /// As [`Self::wake`], for a request. A quiet follower wakes its leader too, which the request may never do: two
    /// followers that ticked without their leader would elect another one.
    pub(super) fn wake_for_request(&mut self) {
        if self.quiescence.is_quiet && self.raft.has_leader() {
            self.raft.wake_leader();
        }
        self.wake();
    }

    /// As [`Self::wake`], but the group may go quiet again soon: there is no work.
    pub(super) fn tick_again(&mut self) {
        if !self.quiescence.is_quiet {
            return;
        }
        self.peers.wake(self.ticks);
        self.quiescence.is_quiet = false;
        self.reads.count_anew(self.now());
        self.growth.count_anew(self.now());
        if self.leads() {
            self.raft.postpone_quorum_check();
        }
    }

    /// Whether this is a quiet follower, and the message a late one whose answer would not wake the leader. Two
    /// followers that ticked without their leader would elect another one.
    pub(super) fn sleeps_through(&self, message: &Message) -> bool {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot, MsgTimeoutNow};
        if !self.quiescence.is_quiet || self.leads() {
            return false;
        }
        let is_order = matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgSnapshot | MsgTimeoutNow);
        message.term < self.raft.term || message.term == self.raft.term && !is_order
    }

    /// The leader's store has been silent for an election time-out. The replica campaigns as if it had counted that
    /// time itself.
    pub fn wake_to_campaign(&mut self) {
        probe!(Raft, self.quiescence.is_quiet && !self.leads(), "a quiet follower wakes to campaign");
        self.wake();
        if !self.leads() {
            self.raft.count_leader_silence(self.config.election_ticks.min(self.election_ticks - 1));
        }
    }

    /// On a leader that ticks: goes quiet if it can, and sends one more heartbeat that says so.
    pub(super) fn may_go_quiet(&mut self, lost: &BTreeSet<StoreId>) {
        let after = self.config.quiet_after_ticks;
        if after == 0 || !self.leads() || self.ticks - self.quiescence.idle_since < after || !self.is_settled(lost) {
            return;
        }
        let absent = self.replicas_on(lost);
        planted!(StayAbsent, let absent = {
            let members = self.raft.prs().iter().map(|(id, _)| *id);
            members.filter(|id| self.peers.is_absent(*id)).chain(absent).collect()
        });
        self.peers.go_quiet(&absent);
        probe!(Raft, !absent.is_empty(), "a group goes quiet without a replica whose store is lost");
        (self.quiescence.is_quiet, self.quiescence.is_announcing) = (true, true);
        self.next_ready.facts.push(Fact::WentQuiet { shard: self.shard, replica: self.row.replica });
        self.raft.ping();
    }

    /// Whether nothing is pending and each replica has the whole log, except for those on lost stores. The return of
    /// such a store wakes the group. A learner that has acknowledged nothing may not exist yet, so its store would not
    /// wake the group.
    fn is_settled(&self, lost: &BTreeSet<StoreId>) -> bool {
        let raft = &self.raft;
        let last = raft.raft_log.last_index();
        let is_done = raft.raft_log.committed == last && self.row.applied == last && self.unapplied.len() == 0;
        let has_no_reads = self.reads.len() == self.reads.len_direct() && self.reads.oldest().is_none();
        let is_idle = self.proposals.len() == 0 && has_no_reads && raft.lead_transferee.is_none();
        let is_member = self.machine.as_ref().is_some_and(|machine| machine.peer(self.row.replica).is_some());
        if !is_done || !is_idle || !is_member || !self.unfilled_snapshots.is_empty() {
            return false;
        }
        let absent = self.replicas_on(lost);
        let (mut complete, mut voters) = (1, 1);
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let is_voter = self.row.voters.contains(id);
            voters += usize::from(is_voter);
            let is_absent = absent.contains(id) && !self.is_new_learner(ReplicaId(*id));
            // A broken connection would lose the last heartbeat, and the followers would elect another leader.
            let is_reached = !self.is_silent(*id) && !self.peers.is_unreachable(*id);
            let has_all = progress.matched == last && progress.state != raft::ProgressState::Snapshot;
            let is_complete = has_all && !is_absent && is_reached && !self.is_slow(*id);
            if !is_complete && !is_absent {
                return false;
            }
            complete += usize::from(is_voter && is_complete);
        }
        2 * complete > voters
    }

    fn replicas_on(&self, stores: &BTreeSet<StoreId>) -> BTreeSet<u64> {
        let home = |id: u64| self.machine.as_ref()?.peer(ReplicaId(id)).map(|peer| peer.store);
        let all = self.raft.prs().iter().map(|(id, _)| *id);
        all.filter(|id| home(*id).is_some_and(|store| stores.contains(&store))).collect()
    }

    /// For how many ticks the leader has not heard `id`. In a quiet group no replica is expected to send anything.
    pub(super) fn silence(&self, id: u64) -> u64 {
        let heard = self.peers.heard_at(id).unwrap_or(0).max(self.changed_at);
        if self.quiescence.is_quiet && !self.peers.is_absent(id) { 0 } else { self.ticks - heard }
    }

    pub(super) fn is_silent(&self, id: u64) -> bool {
        self.silence(id) > self.config.election_ticks as u64
    }

    /// A heartbeat says that the leader goes quiet with `last` as its last entry.
    pub(super) fn follow_quiet(&mut self, from: ReplicaId, last: u64) {
        let raft = &self.raft;
        let agrees = raft.leader_id == from.0 && raft.raft_log.last_index() == last && raft.raft_log.committed == last;
        self.quiescence.is_quiet = agrees && raft.state == StateRole::Follower && self.config.quiet_after_ticks > 0;
        if self.quiescence.is_quiet {
            // The leader has answered every question that it got, and this replica counts no ticks from now on.
            self.next_ready.refused_reads.extend(self.reads.give_up_indirect());
        }
    }
}
