//! Each place where we differ from raft-rs. A method here writes a field of raft-rs, calls one of its internal steps, or
//! makes a message in its name. It asserts the preconditions that raft-rs's state shows, and says why it is safe.
//!
//! Messages also change on their way in and out, which touches no state of raft-rs:
//! - `group::messages` drops those that raft-rs mishandles, and delays `MsgTimeoutNow`. A witness and a node that stops
//!   drop that one too. Raft tolerates both;
//! - `group::flow` removes the entries of an append that leaves, and `group::messages` those of one that arrives at a
//!   replica which cannot apply. What is left is a valid empty append;
//! - a heartbeat may say that its group goes quiet, and a quiet group does not tick. That only delays an election;
//! - an append carries the index that all replicas have in its unused `reject_hint`, for the compaction of the log;
//! - the ReadIndex of a follower gets a context of its own, so that a repeated one never joins an earlier round;
//! - `group::fence` raises a read index, and holds it until it is committed. A later index is as linearizable;
//! - `group::snapshot` fills raft-rs's empty snapshot from a later view, which only covers more of the log.
//!
//! `group::turn` handles a `Ready` otherwise than raft-rs's manual says, and gives the reason at each place:
//! - a leader's messages wait for the commit while its own vote or a change of members is not durable;
//! - a witness leaves committed entries unapplied;
//! - a batch that only applies entries is not synced, and the sync of one that only appends may run beside later turns.
//!   Nothing that depends on it leaves before;
//! - during a recovery the durable commit index stays at the applied one, so that a restart forgets the recovery.
//!
//! Some decisions are made beside raft-rs, and the head of each module has their argument:
//! - `group::direct` confirms most reads by a ReadIndex protocol of its own. The follower that asks counts towards the
//!   quorum, so a leader of three voters answers without a round;
//! - `group::rounds` makes a leader step down whose quorum answers too late, which raft-rs takes for a live one;
//! - `group::apply` keeps a membership change from raft-rs if the state machine rejects it. Each replica rejects the same;
//! - `group::stall` lets a leader apply an entry without a value that is lost everywhere, on an administrator's order. No
//!   follower can apply that entry, so all get the result in a snapshot;
//! - `group::fork` takes a follower out of its group whose committed entries differ from its leader's;
//! - `group::loss` begins a new group after a lost majority, with a term and an index far beyond the old ones.

use raft::{
    INVALID_ID, INVALID_INDEX, ProgressState, StateRole,
    eraftpb::{Message, MessageType},
};

use super::Node;
use crate::{planted, raft::FIRST_INDEX};

/// More elections than a group has between the snapshots of two volumes.
const TERMS_SKIPPED: u64 = 1024;

/// Timers. The safety of Raft depends on none: no read here trusts a lease.
impl Node {
    /// A tick with our own election `timeout`. raft-rs draws one from the thread's generator whenever it resets, which no
    /// seed could repeat, so ours is set before the tick can look at it.
    pub fn tick(&mut self, timeout: usize) {
        self.raw.raft.set_randomized_election_timeout(timeout);
        self.raw.tick();
    }

    /// A leader that has been quiet gives its followers a whole election timeout before it checks the quorum.
    pub fn postpone_quorum_check(&mut self) {
        assert!(self.is_leader());
        self.raw.raft.election_elapsed = 0;
    }

    /// A quiet follower counts `ticks` for which its leader's store was silent, and so campaigns earlier.
    pub fn count_leader_silence(&mut self, ticks: usize) {
        assert!(!self.is_leader());
        self.raw.raft.election_elapsed = self.election_elapsed.max(ticks);
    }
}

/// Roles.
impl Node {
    /// Becomes a follower without a leader. The term and the vote stay, so this is what a restart would do.
    pub fn step_down(&mut self) {
        let (term, vote) = (self.term, self.vote);
        self.raw.raft.become_follower(term, INVALID_ID);
        assert_eq!((self.term, self.vote), (term, vote), "a replica votes once in a term");
    }

    /// After a step: a replica that has heard no leader since its node started takes a far later term for its first
    /// campaign. Its voters may be restored from old snapshots, and would otherwise reuse the terms of a newer one.
    ///
    /// The pre-vote is won, and neither the vote nor a request for one has left. So this is a candidate that has timed
    /// out many times, and whose requests were all lost.
    #[cold]
    pub(super) fn skip_terms(&mut self) {
        let raft = &mut self.raw.raft;
        self.must_skip_terms = raft.leader_id == INVALID_ID && raft.state != StateRole::Candidate;
        if raft.state != StateRole::Candidate {
            return;
        }
        assert!(raft.vote == raft.id && raft.store().vote().0 < raft.term);
        raft.term += TERMS_SKIPPED - 1;
        let term = raft.term;
        for request in raft.msgs.iter_mut().filter(|message| message.get_msg_type() == MessageType::MsgRequestVote) {
            request.term = term;
        }
    }

    /// Before a campaign: as [`Self::skip_terms`] for the only voter, which leads without a step in between.
    pub(super) fn skip_terms_alone(&mut self) {
        if self.must_skip_terms && self.prs().is_singleton() && !self.is_leader() {
            self.must_skip_terms = false;
            let term = self.term + TERMS_SKIPPED - 1;
            self.raw.raft.become_follower(term, INVALID_ID);
        }
    }

    /// A leader that has applied its own removal sends the commit index once more, and steps down. raft-rs would let it
    /// lead on without a progress of its own, and panic at the next acknowledgement. Gives its last messages.
    pub fn step_down_as_removed(&mut self) -> Vec<Message> {
        self.broadcast_commit();
        // raft-rs would hold the messages of a follower back until the next sync, so they are taken out first.
        let farewell = std::mem::take(&mut self.raw.raft.msgs);
        self.step_down();
        farewell
    }

    /// Whether nothing has happened since its group was made: no vote, no entry and no later term.
    pub fn is_untouched(&self) -> bool {
        let has_no_vote = self.term == FIRST_INDEX && self.vote == INVALID_ID && self.state == StateRole::Follower;
        has_no_vote && self.raft_log.last_index() == FIRST_INDEX
    }

    /// Leads a new group in its first term, without an election.
    ///
    /// The caller must be the only one in the cluster that may do so, and only once: the store that has proposed the
    /// split, in the incarnation that proposed it. No other replica can win this term, because a candidate asks for
    /// votes in a later one. So the term has one leader (Raft, section 5.2), and nothing is committed before it.
    pub fn lead_first_term(&mut self) {
        assert!(self.is_untouched());
        let raft = &mut self.raw.raft;
        // raft-rs lets no follower become the leader.
        raft.state = StateRole::Candidate;
        raft.become_leader();
        raft.bcast_append();
    }

    /// Takes proposals again, if the leadership was on its way to `id`. raft-rs does the same after an election timeout.
    /// A successor that has got the order still wins or loses an ordinary election.
    pub fn abort_transfer_to(&mut self, id: u64) {
        if self.lead_transferee == Some(id) {
            self.raw.raft.abort_leader_transfer();
        }
    }

    /// The replica to which it transfers the leadership, once that has the whole log.
    pub fn ready_transferee(&self) -> Option<u64> {
        let has_all = |to: &u64| self.prs().get(*to).is_some_and(|to| to.matched == self.raft_log.last_index());
        self.lead_transferee.filter(has_all)
    }

    /// Sends the commit index and the order to campaign again. raft-rs has sent the same order under the same condition,
    /// so this is a duplicate, as the network may make it.
    pub fn repeat_timeout_now(&mut self, to: u64) {
        assert_eq!(self.ready_transferee(), Some(to));
        self.raw.raft.send_append(to);
        self.raw.raft.send_timeout_now(to);
    }
}

/// Replication. `next_idx` and the state of a progress only decide what is sent. The commit index follows from `matched`,
/// which nothing here changes.
impl Node {
    /// Sends the commit index now, instead of with the next entry. A leader may send an append at any time.
    pub fn broadcast_commit(&mut self) {
        assert!(self.is_leader());
        self.raw.raft.bcast_append();
    }

    /// The append to `to` that follows the entry `index` does not leave, so raft-rs is to send its entries again.
    pub fn take_back_append(&mut self, to: u64, index: u64) {
        let progress = self.raw.raft.mut_prs().get_mut(to).expect("only a member gets appends");
        assert!(progress.state == ProgressState::Replicate && progress.matched < index && index < progress.next_idx);
        progress.next_idx = index + 1;
        progress.ins.reset();
    }

    /// Whether `id` is probed at `index`, which it has acknowledged.
    pub fn is_probed_at_match(&self, id: u64, index: u64) -> bool {
        self.prs().get(id).is_some_and(|progress| {
            progress.state == ProgressState::Probe && progress.matched == index && progress.next_idx == index + 1
        })
    }

    /// Streams entries to a follower that has accepted an empty probe. raft-rs ends a probe only at a new entry, but its
    /// purpose is met: the logs are known to match at `index`.
    pub fn end_probe(&mut self, id: u64, index: u64) {
        assert!(self.is_leader() && self.is_probed_at_match(id, index));
        self.raw.raft.mut_prs().get_mut(id).expect("it was just checked").become_replicate();
        self.raw.raft.send_append(id);
    }

    /// Sends an empty append behind the last entry that went to `to`, who rejects it if one before it was lost. It has a
    /// true index and term of this log, as raft-rs's own empty appends do.
    pub fn send_empty_append(&mut self, to: u64) {
        assert!(self.is_leader());
        let index = self.prs().get(to).expect("only a member gets appends").next_idx - 1;
        // The entry may be compacted.
        if let Ok(log_term @ 1..) = self.raft_log.term(index) {
            let append = self.message(MessageType::MsgAppend, to);
            let commit = self.raft_log.committed;
            self.raw.raft.msgs.push(Message { index, log_term, commit, ..append });
        }
    }

    /// Takes an append that begins below the commit index. raft-rs acknowledges all committed entries then, unseen. Until
    /// one of them is of this leader's term, ours acknowledges only those that the append has shown, so that the leader
    /// sends the others and `group::fork` can compare them. A lower acknowledgement promises less.
    pub fn step_append_below_commit(&mut self, append: Message) {
        assert!(append.index < self.raft_log.committed);
        let shown = append.index + append.entries.len() as u64;
        let sent = self.msgs.len();
        self.step(append);
        planted!(IgnoreForkedLog, return);
        if !self.commit_to_current_term()
            && let Some(answer) = self.raw.raft.msgs.get_mut(sent)
        {
            answer.index = answer.index.min(shown);
        }
    }

    /// Drops the messages of this type that have not left yet, as the network may.
    pub fn drop_messages(&mut self, kind: MessageType) {
        self.raw.raft.msgs.retain(|message| message.get_msg_type() != kind);
    }

    /// Answers a heartbeat that was never sent, so that a quiet leader wakes. The answer has no context, so it confirms
    /// no read. It says only that this follower has the leader's term, which is true.
    pub fn wake_leader(&mut self) {
        assert!(self.has_leader());
        let answer = self.message(MessageType::MsgHeartbeatResponse, self.leader_id);
        self.raw.raft.msgs.push(answer);
    }

    fn message(&self, msg_type: MessageType, to: u64) -> Message {
        Message { msg_type, from: self.id, to, term: self.term, ..Message::default() }
    }
}

/// Snapshots.
impl Node {
    /// Asks the leader for a snapshot, once. raft-rs's `request_snapshot` has a lasting state, in which a follower answers
    /// no heartbeat and is missing from the quorum of each read.
    ///
    /// Ours names the last index instead of the committed one, since a leader ignores a rejection below `matched`. It
    /// needs no entry of the present term, since [`Self::step_covering_snapshot`] checks the snapshot when it arrives.
    /// A rejection promises nothing, and changes only what the leader sends.
    pub fn ask_for_snapshot(&mut self) {
        assert!(self.has_leader());
        let (answer, last) = (self.message(MessageType::MsgAppendResponse, self.leader_id), self.raft_log.last_index());
        let request = Message { index: last, reject: true, reject_hint: last, request_snapshot: last, ..answer };
        self.raw.raft.msgs.push(request);
    }

    /// Installs a snapshot of an entry that the log has, for which raft-rs would only raise the commit index. The
    /// snapshot replaces the whole log, so it must cover it. Otherwise the replica would forget acknowledged entries.
    pub fn step_covering_snapshot(&mut self, message: Message) {
        let index = message.get_snapshot().get_metadata().index;
        assert_eq!(index, self.raft_log.last_index());
        self.raw.raft.pending_request_snapshot = index;
        self.step(message);
        self.raw.raft.pending_request_snapshot = INVALID_INDEX;
    }
}

/// The commit index. Mistakes here lose data.
impl Node {
    /// Lets a replica apply entries that are in its journal and not synced yet. raft-rs applies none beyond `persisted`.
    ///
    /// An entry is still applied only when it is committed, and its rows follow it in the same journal, so no crash
    /// leaves the rows without the entry. raft-rs counts a leader for the entries of its term only when it raises
    /// `persisted` itself, so the leader does not count for them before [`Self::count_own_log`]. A new leader does count
    /// for its older entries, but those commit only with one of its term. A follower's answer waits for the sync anyway.
    pub fn allow_applying_unsynced(&mut self) {
        let log = &mut self.raw.raft.raft_log;
        assert!(log.persisted < log.last_index());
        log.persisted = log.last_index();
    }

    /// The log of this leader is durable up to `index`, as raft-rs's `on_persist_entries` would note it. The entries must
    /// have been written in the present `term`, so that no other leader has replaced them. Whether that commits some.
    pub fn count_own_log(&mut self, term: u64, index: u64) -> bool {
        assert!(self.is_leader() && self.term == term && index <= self.raft_log.last_index());
        let (id, raft) = (self.id, &mut self.raw.raft);
        let has_risen = raft.mut_prs().get_mut(id).is_some_and(|own| own.maybe_update(index));
        let commits = has_risen && raft.maybe_commit();
        if commits && raft.should_bcast_commit() {
            raft.bcast_append();
        }
        commits
    }

    /// Takes a read index of the leader `from` as the commit index, as raft-rs does for `MsgReadIndexResp`. It counts only
    /// if this log has that entry from the present term, since then both logs match up to it.
    pub fn commit_by_read_index(&mut self, from: u64, index: u64) {
        assert_eq!(from, self.leader_id);
        let term = self.term;
        self.raw.raft.raft_log.maybe_commit(index, term);
    }

    /// Takes the whole log for committed. **This is not safe in Raft**: it may commit an entry that another replica has
    /// replaced. It is only for the recovery that an administrator orders after a majority is lost for good, since only
    /// the lost voters knew how much was committed. The replica goes on in a new group.
    pub fn force_commit_all(&mut self) {
        assert!(!self.is_leader());
        let last = self.raft_log.last_index();
        self.raw.raft.raft_log.commit_to(last);
    }
}
