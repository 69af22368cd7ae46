//! Pending requests of a raft group: proposals by log index, and reads by ReadIndex context. All of them complete at
//! the latest when the role or term changes.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{CommandRowAccess, ProposalOutcome, RejectionReason};
use crate::{
    probe::probe,
    types::{Instant, ReplicaId},
};

/// Identifies a pending proposal or read. The caller chooses the value.
pub type RequestToken = u64;

/// Proposals that are not applied yet.
#[derive(Default)]
pub(super) struct Proposals {
    /// Encoded commands that are not in the log yet.
    pub awaiting_append: Vec<(RequestToken, Vec<u8>, CommandRowAccess)>,
    /// Appended proposals by log index: the term of the entry, and the tokens of its commands in order.
    appended_by_log_index: BTreeMap<u64, (u64, Vec<RequestToken>)>,
    /// The number of proposals that are in the raft log and still await their outcome. Equals the total number of
    /// tokens in `appended_by_log_index`.
    appended_proposal_count: usize,
}

impl Proposals {
    pub fn len(&self) -> usize {
        self.awaiting_append.len() + self.appended_proposal_count
    }

    /// Returns the lowest log index that has a pending proposal.
    pub fn first_pending_index(&self) -> Option<u64> {
        self.appended_by_log_index.first_key_value().map(|(index, _)| *index)
    }

    pub fn record_appended(&mut self, index: u64, term: u64, tokens: Vec<RequestToken>) {
        self.appended_proposal_count += tokens.len();
        let before = self.appended_by_log_index.insert(index, (term, tokens));
        assert!(before.is_none(), "two proposals at index {index}");
    }

    /// Returns the tokens of the proposals in the entry with this index and term.
    pub fn tokens_at(&self, index: u64, term: u64) -> &[RequestToken] {
        self.appended_by_log_index
            .get(&index)
            .filter(|(proposed, _)| *proposed == term)
            .map_or(&[], |(_, tokens)| tokens)
    }

    /// Stops tracking the proposals at `index`, after an entry with `term` has been applied there. If they were
    /// proposed in a different term, their entry was overwritten and can never commit, so they are rejected.
    pub fn finish_entry<R>(&mut self, index: u64, term: u64, outcomes: &mut Vec<(RequestToken, ProposalOutcome<R>)>) {
        let Some((proposed, tokens)) = self.appended_by_log_index.remove(&index) else { return };
        self.appended_proposal_count -= tokens.len();
        if proposed != term {
            outcomes
                .extend(tokens.into_iter().map(|token| (token, ProposalOutcome::Refused(RejectionReason::NotLeader))));
        }
    }

    /// Fails all pending proposals when leadership ends. Those in the log get an unknown outcome, because the next
    /// leader may still commit them. Queued ones are rejected.
    pub fn abort_all<R>(&mut self, outcomes: &mut Vec<(RequestToken, ProposalOutcome<R>)>) {
        let queued = std::mem::take(&mut self.awaiting_append);
        outcomes.extend(
            queued.into_iter().map(|(token, ..)| (token, ProposalOutcome::Refused(RejectionReason::NotLeader))),
        );
        for (_, (_, tokens)) in std::mem::take(&mut self.appended_by_log_index) {
            outcomes.extend(tokens.into_iter().map(|token| (token, ProposalOutcome::Unknown)));
        }
        self.appended_proposal_count = 0;
    }
}

/// One round of confirming the leader for linearizable reads, in which the stores exchange their own messages instead
/// of running ReadIndex through raft-rs.
pub(super) struct LeadershipCheck {
    pub round_number: u64,
    /// The raft group's tick count when this round of leader confirmation began.
    pub start_tick: u64,
    pub tokens: Vec<RequestToken>,
    /// On a leader: the replicas that have confirmed its term in this round.
    pub confirmed_by: SmallVec<ReplicaId, 4>,
}

/// Pending reads, grouped by what they are waiting for.
#[derive(Default)]
pub(super) struct PendingReads {
    /// Reads for which no confirmation round has started yet.
    pub queued: Vec<RequestToken>,
    /// In-flight ReadIndex rounds by context, oldest first. Each has its start time and its reads.
    pub read_index_rounds_in_flight: BTreeMap<Vec<u8>, (Instant, Vec<RequestToken>)>,
    /// Reads that a quorum has confirmed, grouped by their read index, which the replica must apply before serving
    /// them. Each group also has the start time of the oldest leadership check that confirmed any of its reads.
    confirmed_by_read_index: BTreeMap<u64, (Instant, Vec<RequestToken>)>,
    /// Confirmed reads that are waiting for their rows to be read from disk.
    pub waiting_for_disk: BTreeSet<RequestToken>,
    /// The in-flight rounds that confirm reads with messages between stores, bypassing raft-rs. Oldest first.
    leadership_checks: Vec<LeadershipCheck>,
    /// Whether linearizable reads may bypass raft-rs's ReadIndex, and confirm the leadership with messages that the
    /// stores exchange directly.
    pub allows_read_index_bypass: bool,
    /// Whether the queued reads need a ReadIndex round of raft-rs, because a leadership check between stores
    /// failed to confirm some of them.
    needs_read_index_fallback: bool,
    /// The sequence number of the most recent round of read confirmation.
    last_confirmation_round: u64,
}

impl PendingReads {
    /// Returns whether the queued reads may be confirmed with messages between stores, bypassing raft-rs. They may not
    /// while any read depends on a ReadIndex round of raft-rs.
    pub fn can_bypass_read_index(&self) -> bool {
        self.allows_read_index_bypass
            && !self.needs_read_index_fallback
            && self.read_index_rounds_in_flight.values().all(|(_, tokens)| tokens.is_empty())
    }

    /// Starts a round that confirms all queued reads with messages between stores, bypassing raft-rs. Returns the
    /// round's sequence number.
    pub fn start_leadership_check(&mut self, start_tick: u64) -> u64 {
        self.last_confirmation_round += 1;
        let tokens = std::mem::take(&mut self.queued);
        self.leadership_checks.push(LeadershipCheck {
            round_number: self.last_confirmation_round,
            start_tick,
            tokens,
            confirmed_by: SmallVec::new(),
        });
        self.last_confirmation_round
    }

    pub fn leadership_check_mut(&mut self, round_number: u64) -> Option<&mut LeadershipCheck> {
        self.leadership_checks.iter_mut().find(|round| round.round_number == round_number)
    }

    pub fn confirm_leadership_check(&mut self, round_number: u64, index: u64, now: Instant) {
        for round in self.leadership_checks.extract_if(.., |round| round.round_number == round_number) {
            match self.confirmed_by_read_index.entry(index) {
                Entry::Vacant(new) => drop(new.insert((now, round.tokens))),
                Entry::Occupied(known) => known.into_mut().1.extend(round.tokens),
            }
        }
    }

    /// Abandons the rounds that confirm the leadership directly between stores, bypassing raft-rs, for which `is_over`
    /// returns true. Their reads are requeued for raft-rs's ReadIndex. Returns whether any read was requeued.
    pub fn fall_back_to_read_index(&mut self, mut is_over: impl FnMut(&LeadershipCheck) -> bool) -> bool {
        let before = self.queued.len();
        self.queued
            .extend(self.leadership_checks.extract_if(.., |round| is_over(round)).flat_map(|round| round.tokens));
        self.needs_read_index_fallback |= self.queued.len() > before;
        self.queued.len() > before
    }

    /// Returns whether any read needs the group to keep ticking. Reads that are being confirmed between stores,
    /// bypassing raft-rs, do not. Neither do confirmed reads whose read index is at most `committed`.
    pub fn need_ticks(&self, committed: u64) -> bool {
        let lacks_entries = self.confirmed_by_read_index.last_key_value().is_some_and(|(index, _)| *index > committed);
        lacks_entries
            || !self.queued.is_empty()
            || self.read_index_rounds_in_flight.values().any(|(_, tokens)| !tokens.is_empty())
    }

    /// Returns the number of reads that are waiting for other stores to confirm this replica's leadership directly,
    /// rather than through the ReadIndex of raft-rs.
    pub fn reads_in_leadership_checks(&self) -> usize {
        self.leadership_checks.iter().map(|round| round.tokens.len()).sum()
    }

    pub fn len(&self) -> usize {
        self.queued.len()
            + self.waiting_for_disk.len()
            + self.reads_in_leadership_checks()
            + self.read_index_rounds_in_flight.values().map(|(_, tokens)| tokens.len()).sum::<usize>()
            + self.confirmed_by_read_index.values().map(|(_, tokens)| tokens.len()).sum::<usize>()
    }

    /// Starts a ReadIndex round for all queued reads, and returns its context. The context consists of the replica id,
    /// the node's incarnation (which differs after each restart), a counter and the start time. It is never reused,
    /// because raft-rs matches late responses by context alone.
    pub fn start_read_index_round(&mut self, replica: u64, incarnation: u64, now: Instant) -> Vec<u8> {
        (self.last_confirmation_round, self.needs_read_index_fallback) = (self.last_confirmation_round + 1, false);
        let context = [replica, incarnation, self.last_confirmation_round, now.0].map(u64::to_be_bytes).concat();
        self.read_index_rounds_in_flight.insert(context.clone(), (now, std::mem::take(&mut self.queued)));
        context
    }

    /// Extends a follower's ReadIndex context with a counter, to make it unique on the leader. The network may
    /// duplicate the follower's request. If both copies used the same context, late heartbeat responses for the first
    /// copy would confirm the second, and with it all reads that arrived in between.
    pub fn unique_read_index_context(&mut self, context: &[u8]) -> Bytes {
        self.last_confirmation_round += 1;
        [context, &self.last_confirmation_round.to_be_bytes()].concat().into()
    }

    /// Returns the ReadIndex context that a follower originally sent, by stripping the round number that
    /// [`Self::unique_read_index_context`] appended to it.
    pub fn original_read_index_context(context: &Bytes) -> Bytes {
        context.slice(..context.len() - size_of::<u64>())
    }

    /// Decodes the start time of a ReadIndex round from its `context`. Returns `None` unless this replica started the
    /// round since its node last restarted, as identified by `incarnation`.
    pub fn round_started_at(replica: u64, incarnation: u64, context: &[u8]) -> Option<Instant> {
        let (words, rest) = context.as_chunks::<8>();
        let words: Vec<_> = words.iter().map(|word| u64::from_be_bytes(*word)).collect();
        match words[..] {
            [round_replica, round_incarnation, _, at]
                if rest.is_empty() && (round_replica, round_incarnation) == (replica, incarnation) =>
            {
                Some(Instant(at))
            }
            _ => None,
        }
    }

    /// Returns the reads that wait for the unconfirmed ReadIndex round identified by `context`.
    pub fn reads_in_round(&self, context: &[u8]) -> &[RequestToken] {
        self.read_index_rounds_in_flight.get(context).map_or(&[], |(_, tokens)| tokens)
    }

    /// Returns the start time of the oldest unconfirmed ReadIndex round.
    pub fn oldest_round_started_at(&self) -> Option<Instant> {
        self.read_index_rounds_in_flight.first_key_value().map(|(_, (at, _))| *at)
    }

    /// Returns the start time of the oldest round whose reads are still unconfirmed or waiting for their read index.
    pub fn oldest_pending_started_at(&self) -> Option<Instant> {
        self.read_index_rounds_in_flight.values().chain(self.confirmed_by_read_index.values()).map(|(at, _)| *at).min()
    }

    /// Sets the start time of every ReadIndex request that is still waiting for its response to `now`, which restarts
    /// its timeout.
    pub fn reset_timers(&mut self, now: Instant) {
        self.read_index_rounds_in_flight.values_mut().for_each(|(at, _)| *at = now);
    }

    pub fn confirm(&mut self, context: &[u8], index: u64) {
        probe!(
            Raft,
            !self.read_index_rounds_in_flight.contains_key(context),
            "a read index arrives for a round that is over"
        );
        if let Some((at, tokens)) =
            self.read_index_rounds_in_flight.remove(context).filter(|(_, tokens)| !tokens.is_empty())
        {
            self.confirmed_by_read_index.entry(index).or_insert((at, Vec::new())).1.extend(tokens);
        }
    }

    /// Resumes a read that was waiting for its rows to be read from disk. It becomes ready again once `index` is
    /// applied. Does nothing if the read was aborted in the meantime.
    pub fn resume_after_disk_read(&mut self, token: RequestToken, index: u64, now: Instant) {
        if self.waiting_for_disk.remove(&token) {
            self.add_confirmed_read(token, index, now);
        }
    }

    /// Marks the read `token` as confirmed without checking the leadership with a quorum. The read can be served once
    /// the log is applied up to `index`.
    pub fn add_confirmed_read(&mut self, token: RequestToken, index: u64, now: Instant) {
        self.confirmed_by_read_index.entry(index).or_insert((now, Vec::new())).1.push(token);
    }

    pub fn has_ready_reads(&self, applied: u64) -> bool {
        self.confirmed_by_read_index.first_key_value().is_some_and(|(index, _)| *index <= applied)
    }

    /// Removes and returns the confirmed reads whose read index is at most `applied`.
    pub fn take_ready(&mut self, applied: u64) -> Vec<RequestToken> {
        let mut ready = Vec::new();
        while let Some(first) = self.confirmed_by_read_index.first_entry().filter(|first| *first.key() <= applied) {
            let (_, tokens) = first.remove();
            if ready.is_empty() { ready = tokens } else { ready.extend(tokens) }
        }
        ready
    }

    /// Removes all pending reads and returns their tokens, so that the caller can reject them.
    pub fn abort_all(&mut self) -> Vec<RequestToken> {
        self.fall_back_to_read_index(|_| true);
        self.abort_all_but_direct()
    }

    /// Removes and returns all pending reads, except for those that are being confirmed between stores, bypassing
    /// raft-rs.
    pub fn abort_all_but_direct(&mut self) -> Vec<RequestToken> {
        self.needs_read_index_fallback = false;
        let queued = std::mem::take(&mut self.queued).into_iter();
        let in_flight =
            std::mem::take(&mut self.read_index_rounds_in_flight).into_values().flat_map(|(_, tokens)| tokens);
        let confirmed = std::mem::take(&mut self.confirmed_by_read_index).into_values().flat_map(|(_, tokens)| tokens);
        queued.chain(in_flight).chain(confirmed).chain(std::mem::take(&mut self.waiting_for_disk)).collect()
    }
}
