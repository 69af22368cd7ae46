//! Every place where we deviate from raft-rs. Each method here writes a raft-rs field, calls one of its internal steps,
//! or creates a message on its behalf. It asserts the preconditions that are visible in the raft-rs state, and
//! documents why it is safe.
//!
//! Some messages are also modified on their way in or out, without touching the raft-rs state:
//! - `group::messages` drops messages that raft-rs mishandles, and delays `MsgTimeoutNow`. A witness or a node that is
//!   shutting down drops `MsgTimeoutNow` too. Raft tolerates both loss and delay;
//! - `group::flow` strips the entries from an outgoing append, and `group::messages` strips them from an incoming
//!   append if the replica cannot apply. The result is a valid empty append;
//! - a heartbeat may announce that its group quiesces, and a quiesced group does not tick. This can only delay an
//!   election;
//! - an append uses its otherwise unused `reject_hint` to carry the index that all replicas have, for log compaction;
//! - each ReadIndex request from a follower gets a fresh context, so that a duplicate never joins an earlier round;
//! - `group::fence` raises a read index, and holds the response until that index is committed. A later index is still
//!   linearizable;
//! - `group::snapshot` fills the placeholder snapshot from a later view, which can only cover more of the log.
//!
//! `group::ready_cycle` handles a `Ready` differently from what the raft-rs documentation prescribes, and explains why
//! at each place:
//! - a leader's messages wait for the batch to commit while its own vote or a membership change is not durable;
//! - a witness leaves committed entries unapplied;
//! - a batch that only applies entries is not synced, and the sync of a batch that only appends may overlap with later
//!   ready cycles. Nothing that depends on the sync is sent before it completes;
//! - during a recovery the persisted commit index stays at the applied index, so that a restart cancels the recovery.
//!
//! Some decisions are made outside of raft-rs. Each module's documentation argues why that is safe:
//! - `group::leadership_checks` confirms most reads with its own ReadIndex protocol. The requesting follower counts
//!   towards the quorum, so with three voters the leader responds without a heartbeat round;
//! - `group::rounds` makes a leader step down if its quorum responds too late. raft-rs would consider that quorum live;
//! - `group::apply` does not pass a membership change to raft-rs if the state machine rejects it. All replicas reject
//!   the same changes;
//! - `group::stall` lets a leader, on an administrator's order, apply an entry without a value that every replica has
//!   lost. No follower can apply that entry, so all of them receive the result in a snapshot;
//! - `group::fork` takes a follower out of its group if its committed entries differ from the leader's;
//! - `group::quorum_loss` starts a new group after a quorum is lost, with a term and an index far beyond the old ones.

use raft::{
    INVALID_ID, INVALID_INDEX, ProgressState, StateRole,
    eraftpb::{Message, MessageType},
};

use super::Node;
use crate::{planted, raft::INITIAL_LOG_INDEX};

/// The number of terms that a replica skips if its data directory may have been restored from a disk snapshot. The
/// voters' snapshots may be taken at different times, and this exceeds the number of elections that a group holds in
/// between.
const TERMS_SKIPPED_AFTER_RESTORE: u64 = 1024;

/// Timers. Safety does not depend on them, because no read relies on a leader lease.
impl Node {
    /// Ticks raft-rs with our own election `timeout`. raft-rs draws a timeout from the thread's random generator on
    /// every reset, which a seed cannot reproduce, so we overwrite it before each tick.
    pub fn tick(&mut self, timeout: usize) {
        self.raw.raft.set_randomized_election_timeout(timeout);
        self.raw.tick();
    }

    /// Gives the followers a full election timeout before the next quorum check. Called when a quiesced leader wakes.
    pub fn postpone_quorum_check(&mut self) {
        assert!(self.is_leader());
        self.raw.raft.election_elapsed = 0;
    }

    /// Advances the election timer of a quiesced follower to `ticks`, the time for which its leader's store has been
    /// silent. The follower then campaigns sooner.
    pub fn advance_election_timer(&mut self, ticks: usize) {
        assert!(!self.is_leader());
        self.raw.raft.election_elapsed = self.election_elapsed.max(ticks);
    }
}

/// Changes of role and term that raft-rs would not make on its own.
impl Node {
    /// Becomes a follower without a leader. The term and vote are preserved, so this is equivalent to a restart.
    pub fn step_down(&mut self) {
        let term = self.term;
        let vote = self.vote;
        self.raw.raft.become_follower(term, INVALID_ID);
        assert_eq!((self.term, self.vote), (term, vote), "stepping down must preserve the term and vote");
    }

    /// Jumps to a much later term for the first campaign of a replica that has not heard from a leader since its node
    /// started. The voters may have been restored from old volume snapshots, and would otherwise reuse terms that
    /// another replica has in a newer volume snapshot. Called after each step.
    ///
    /// The jump is safe: the pre-vote is won, and neither the vote nor any vote request has been sent. The replica thus
    /// looks like a candidate that timed out many times and whose requests were all lost.
    #[cold]
    pub(super) fn jump_to_later_term(&mut self) {
        let raft = &mut self.raw.raft;
        self.must_skip_terms_after_restore = raft.leader_id == INVALID_ID && raft.state != StateRole::Candidate;
        if raft.state != StateRole::Candidate {
            return;
        }
        assert!(raft.vote == raft.id && raft.store().term_and_vote().0 < raft.term);
        raft.term += TERMS_SKIPPED_AFTER_RESTORE - 1;
        let term = raft.term;
        for request in raft.msgs.iter_mut().filter(|message| message.get_msg_type() == MessageType::MsgRequestVote) {
            request.term = term;
        }
    }

    /// Skips `TERMS_SKIPPED_AFTER_RESTORE` terms after a restore from disk snapshots, if this replica is the only voter
    /// and is about to campaign. Other replicas skip them as candidates, in [`Self::jump_to_later_term`]. A sole voter
    /// cannot, because it goes from follower to leader in a single raft step.
    pub(super) fn skip_terms_if_sole_voter(&mut self) {
        if self.must_skip_terms_after_restore && self.prs().is_singleton() && !self.is_leader() {
            self.must_skip_terms_after_restore = false;
            let term = self.term + TERMS_SKIPPED_AFTER_RESTORE - 1;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
    }

    /// Steps down after the leader has applied its own removal, and returns a final broadcast of the commit index.
    /// raft-rs would keep leading without a progress entry for itself, and panic on the next acknowledgement.
    pub fn step_down_as_removed(&mut self) -> Vec<Message> {
        self.broadcast_commit();
        // Take the outgoing messages before stepping down. Once this replica is a follower, raft-rs would hold them
        // back until the next disk sync.
        let final_messages = std::mem::take(&mut self.raw.raft.msgs);
        self.step_down();
        final_messages
    }

    /// Returns whether the replica is still in its group's initial state, with no vote, no entry and no later term.
    pub fn is_in_initial_state(&self) -> bool {
        let has_no_vote =
            self.term == INITIAL_LOG_INDEX && self.vote == INVALID_ID && self.state == StateRole::Follower;
        has_no_vote && self.raft_log.last_index() == INITIAL_LOG_INDEX
    }

    /// Becomes the leader of a new group in its first term, without an election.
    ///
    /// Only one caller in the cluster may do this, and only once: the store that proposed the split, if it has not
    /// restarted since. No other replica can win this term, because candidates request votes for a later one. The term
    /// thus has a single leader (Raft, section 5.2), and nothing is committed before it.
    pub fn lead_first_term(&mut self) {
        assert!(self.is_in_initial_state());
        let raft = &mut self.raw.raft;
        // raft-rs does not allow a follower to become leader directly.
        raft.state = StateRole::Candidate;
        raft.become_leader();
        raft.bcast_append();
    }

    /// Aborts a leadership transfer to `id`, so that the leader accepts proposals again. raft-rs does the same after an
    /// election timeout. If the target already received `MsgTimeoutNow`, it wins or loses an ordinary election.
    pub fn abort_leader_transfer_to(&mut self, id: u64) {
        if self.lead_transferee == Some(id) {
            self.raw.raft.abort_leader_transfer();
        }
    }

    /// Returns the target of the current leadership transfer, once its log has caught up.
    pub fn caught_up_transferee(&self) -> Option<u64> {
        let has_all = |to: &u64| self.prs().get(*to).is_some_and(|to| to.matched == self.raft_log.last_index());
        self.lead_transferee.filter(has_all)
    }

    /// Resends the commit index and `MsgTimeoutNow` to the transfer target, which must have the leader's whole log.
    /// raft-rs sent `MsgTimeoutNow` itself when the target caught up, so repeating it is as safe as a duplicate made by
    /// the network.
    pub fn repeat_timeout_now(&mut self, to: u64) {
        assert_eq!(self.caught_up_transferee(), Some(to));
        self.raw.raft.send_append(to);
        self.raw.raft.send_timeout_now(to);
    }
}

/// The deviations from raft-rs that concern log replication. They change only a follower's `next_idx` and progress
/// state, which determine what is sent to it. They never change `matched`, on which the commit index depends.
impl Node {
    /// Sends the commit index to all followers now, instead of with the next log entry. This is safe, because raft
    /// allows a leader to send an append at any time.
    pub fn broadcast_commit(&mut self) {
        assert!(self.is_leader());
        self.raw.raft.bcast_append();
    }

    /// Makes raft-rs resend the entries after `index` to the follower `to`, by rewinding that follower's progress.
    /// Called when raft-rs has produced an append with those entries, but the message was not sent.
    pub fn rewind_append(&mut self, to: u64, index: u64) {
        let progress = self.raw.raft.mut_prs().get_mut(to).expect("only a member gets appends");
        assert!(progress.state == ProgressState::Replicate && progress.matched < index && index < progress.next_idx);
        progress.next_idx = index + 1;
        progress.ins.reset();
    }

    /// Returns whether follower `id` is still in raft's probe state although its log is known to match up to `index`,
    /// and the next entry to send is `index + 1`.
    pub fn is_probing_at_matched_index(&self, id: u64, index: u64) -> bool {
        self.prs().get(id).is_some_and(|progress| {
            progress.state == ProgressState::Probe && progress.matched == index && progress.next_idx == index + 1
        })
    }

    /// Switches a follower that accepted an empty probe to the replicate state. raft-rs leaves the probe state only
    /// when a new entry is acknowledged, but the probe has served its purpose: the logs match at `index`.
    pub fn switch_to_replicate_state(&mut self, id: u64, index: u64) {
        assert!(self.is_leader() && self.is_probing_at_matched_index(id, index));
        self.raw.raft.mut_prs().get_mut(id).expect("the follower has a progress entry").become_replicate();
        self.raw.raft.send_append(id);
    }

    /// Sends an empty append after the last entry sent to `to`. The follower rejects it if an earlier append was lost.
    /// The message carries a real index and term of this log, like the empty appends of raft-rs.
    pub fn send_empty_append(&mut self, to: u64) {
        assert!(self.is_leader());
        let index = self.prs().get(to).expect("only a member gets appends").next_idx - 1;
        // The entry may have been compacted, in which case its term is unknown.
        if let Ok(log_term @ 1..) = self.raft_log.term(index) {
            let append = self.new_message(MessageType::MsgAppend, to);
            let commit = self.raft_log.committed;
            self.raw.raft.msgs.push(Message { index, log_term, commit, ..append });
        }
    }

    /// Handles an append that starts below this follower's commit index. raft-rs would respond with the commit index,
    /// and so acknowledge committed entries that it never compared with the leader's. That could hide a diverged log.
    ///
    /// Until this follower has committed an entry of the leader's term, it therefore acknowledges only up to the last
    /// entry in `append`. The leader then sends the later entries too, and `group::fork` can compare them with the
    /// local log. Acknowledging less is always safe.
    pub fn step_append_below_commit(&mut self, append: Message) {
        assert!(append.index < self.raft_log.committed);
        let last_in_append = append.index + append.entries.len() as u64;
        let sent = self.msgs.len();
        self.step(append);
        planted!(IgnoreDivergedLog, return);
        if !self.commit_to_current_term()
            && let Some(response) = self.raw.raft.msgs.get_mut(sent)
        {
            response.index = response.index.min(last_in_append);
        }
    }

    /// Drops all unsent messages of type `kind`. This is safe because the network may drop them too.
    pub fn drop_messages(&mut self, kind: MessageType) {
        self.raw.raft.msgs.retain(|message| message.get_msg_type() != kind);
    }

    /// Wakes a quiesced leader by sending it an unsolicited heartbeat response. The response has no context, so it
    /// confirms no read. It only states that this follower is in the leader's term, which is true.
    pub fn wake_leader(&mut self) {
        assert!(self.has_leader());
        let response = self.new_message(MessageType::MsgHeartbeatResponse, self.leader_id);
        self.raw.raft.msgs.push(response);
    }

    fn new_message(&self, msg_type: MessageType, to: u64) -> Message {
        Message { msg_type, from: self.id, to, term: self.term, ..Message::default() }
    }
}

/// Deviations from raft-rs in how snapshots are handled.
impl Node {
    /// Requests a snapshot from the leader with a single message. `request_snapshot` of raft-rs would enter a
    /// persistent state in which the follower ignores heartbeats, and so drops out of every read quorum.
    ///
    /// The message is a rejecting `MsgAppendResponse`, which promises nothing and only changes what the leader sends.
    /// It carries the last index instead of the commit index, because a leader ignores a rejection below `matched`. The
    /// log need not have an entry of the current term, because [`Self::force_install_snapshot`] checks the snapshot on
    /// arrival.
    pub fn request_snapshot_once(&mut self) {
        assert!(self.has_leader());
        let response = self.new_message(MessageType::MsgAppendResponse, self.leader_id);
        let last = self.raft_log.last_index();
        let request = Message { index: last, reject: true, reject_hint: last, request_snapshot: last, ..response };
        self.raw.raft.msgs.push(request);
    }

    /// Installs a snapshot whose last entry is already in the log, where raft-rs would only advance the commit index.
    /// The snapshot replaces the whole log, so it must cover all of it. Otherwise the replica would lose entries that
    /// it has acknowledged.
    pub fn force_install_snapshot(&mut self, message: Message) {
        let index = message.get_snapshot().get_metadata().index;
        assert_eq!(index, self.raft_log.last_index());
        self.raw.raft.pending_request_snapshot = index;
        self.step(message);
        self.raw.raft.pending_request_snapshot = INVALID_INDEX;
    }
}

/// Deviations from raft-rs in how entries are committed and applied. A mistake here loses data.
impl Node {
    /// Lets the replica apply entries that are written to the WAL but not synced yet, by advancing `persisted`, beyond
    /// which raft-rs applies nothing. This is safe:
    /// - An entry is still applied only once it is committed. Its rows follow it in the same WAL, so a crash cannot
    ///   leave the rows without the entry.
    /// - The leader's own copy of an entry of its term counts towards the quorum only after
    ///   [`Self::record_log_persisted`], because setting `persisted` directly does not advance its match index.
    /// - A new leader's copies of older entries do count, but those commit only together with an entry of its term.
    /// - A follower still acknowledges entries only after the sync.
    pub fn allow_applying_unsynced(&mut self) {
        let log = &mut self.raw.raft.raft_log;
        assert!(log.persisted < log.last_index());
        log.persisted = log.last_index();
    }

    /// Records that the leader's log is durable up to `index`, as `on_persist_entries` of raft-rs would. Returns
    /// whether the commit index advanced. The entries must have been written in the current `term`, so that no other
    /// leader can have replaced them.
    pub fn record_log_persisted(&mut self, term: u64, index: u64) -> bool {
        assert!(self.is_leader() && self.term == term && index <= self.raft_log.last_index());
        let id = self.id;
        let raft = &mut self.raw.raft;
        let has_risen = raft.mut_prs().get_mut(id).is_some_and(|own| own.maybe_update(index));
        let commits = has_risen && raft.maybe_commit();
        if commits && raft.should_bcast_commit() {
            raft.bcast_append();
        }
        commits
    }

    /// Advances the commit index to a read index from the leader `from`, as raft-rs does for `MsgReadIndexResp`. This
    /// takes effect only if the local entry at `index` has the current term, which proves that both logs match up to
    /// it.
    pub fn advance_commit_to_read_index(&mut self, from: u64, index: u64) {
        assert_eq!(from, self.leader_id);
        let term = self.term;
        self.raw.raft.raft_log.maybe_commit(index, term);
    }

    /// Marks the whole log as committed. **This is not safe in Raft**: it may commit an entry that another replica has
    /// overwritten. Use it only for a recovery that an administrator orders after a quorum is permanently lost, when
    /// only the lost voters knew the commit index. The replica then continues in a new group.
    pub fn force_commit_all(&mut self) {
        assert!(!self.is_leader());
        let last = self.raft_log.last_index();
        self.raw.raft.raft_log.commit_to(last);
    }
}
