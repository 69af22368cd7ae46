//! Requests that wait for their result: proposals by log index, reads by ReadIndex context. None waits beyond a change
//! of role or term.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Outcome, Refused, RowUse};
use crate::{
    probe::probe,
    types::{Instant, ReplicaId},
};

/// Names a waiting request. The caller chooses it.
pub type Token = u64;

/// Proposals that are not applied yet.
#[derive(Default)]
pub(super) struct Proposals {
    /// Encoded commands that are not in the log yet.
    pub queued: Vec<(Token, Vec<u8>, RowUse)>,
    /// By index: the term in which the entry was appended here, and its proposals in order.
    in_log: BTreeMap<u64, (u64, Vec<Token>)>,
    waiting: usize,
}

impl Proposals {
    pub fn len(&self) -> usize {
        self.queued.len() + self.waiting
    }

    /// The first index with a proposal that waits for its entry to be applied.
    pub fn next_index(&self) -> Option<u64> {
        self.in_log.first_key_value().map(|(index, _)| *index)
    }

    pub fn appended(&mut self, index: u64, term: u64, tokens: Vec<Token>) {
        self.waiting += tokens.len();
        let before = self.in_log.insert(index, (term, tokens));
        assert!(before.is_none(), "two proposals at index {index}");
    }

    /// The proposals in the entry with this index and term.
    pub fn of(&self, index: u64, term: u64) -> &[Token] {
        self.in_log.get(&index).filter(|(proposed, _)| *proposed == term).map_or(&[], |(_, tokens)| tokens)
    }

    /// The entry at `index` is applied. If it has another term, it has overwritten the entry that was proposed here.
    /// That one can never be committed, so its proposals are refused.
    pub fn end<R>(&mut self, index: u64, term: u64, outcomes: &mut Vec<(Token, Outcome<R>)>) {
        let Some((proposed, tokens)) = self.in_log.remove(&index) else { return };
        self.waiting -= tokens.len();
        if proposed != term {
            outcomes.extend(tokens.into_iter().map(|token| (token, Outcome::Refused(Refused::NotLeader))));
        }
    }

    /// Leadership is over. The next leader may still commit proposals that are in the log; the others never happen.
    pub fn give_up<R>(&mut self, outcomes: &mut Vec<(Token, Outcome<R>)>) {
        let queued = std::mem::take(&mut self.queued);
        outcomes.extend(queued.into_iter().map(|(token, ..)| (token, Outcome::Refused(Refused::NotLeader))));
        for (_, (_, tokens)) in std::mem::take(&mut self.in_log) {
            outcomes.extend(tokens.into_iter().map(|token| (token, Outcome::Unknown)));
        }
        self.waiting = 0;
    }
}

/// A round that asks the stores directly.
pub(super) struct Direct {
    pub number: u64,
    /// The tick before its beginning.
    pub tick: u64,
    pub tokens: Vec<Token>,
    /// On a leader: the replicas that have its term.
    pub agreed: SmallVec<ReplicaId, 4>,
}

/// Reads that may not be answered yet.
#[derive(Default)]
pub(super) struct Reads {
    /// Reads without a round of heartbeats.
    pub queued: Vec<Token>,
    /// By context, the oldest first: when the round began, and its reads.
    pub asked: BTreeMap<Vec<u8>, (Instant, Vec<Token>)>,
    /// By read index: when the oldest round began, and reads that a quorum has confirmed, until that index is applied.
    confirmed: BTreeMap<u64, (Instant, Vec<Token>)>,
    /// Confirmed reads whose rows are on their way from the disk.
    pub parked: BTreeSet<Token>,
    /// The oldest first.
    direct: Vec<Direct>,
    /// Whether rounds may ask the stores directly.
    pub may_be_direct: bool,
    /// Whether such a round has failed for some of the queued reads.
    has_fallen_back: bool,
    /// The number of the last round.
    pub counter: u64,
}

impl Reads {
    /// Whether the next round may ask the stores directly. It does not while reads wait for one of raft's.
    pub fn is_direct(&self) -> bool {
        self.may_be_direct && !self.has_fallen_back && self.asked.values().all(|(_, tokens)| tokens.is_empty())
    }

    /// Starts a direct round for all queued reads, and gives its number.
    pub fn ask_directly(&mut self, tick: u64) -> u64 {
        self.counter += 1;
        let tokens = std::mem::take(&mut self.queued);
        self.direct.push(Direct { number: self.counter, tick, tokens, agreed: SmallVec::new() });
        self.counter
    }

    pub fn direct(&mut self, number: u64) -> Option<&mut Direct> {
        self.direct.iter_mut().find(|round| round.number == number)
    }

    pub fn confirm_directly(&mut self, number: u64, index: u64, now: Instant) {
        for round in self.direct.extract_if(.., |round| round.number == number) {
            match self.confirmed.entry(index) {
                Entry::Vacant(new) => drop(new.insert((now, round.tokens))),
                Entry::Occupied(known) => known.into_mut().1.extend(round.tokens),
            }
        }
    }

    /// Queues the reads of these direct rounds for one of raft's. Whether there are any.
    pub fn fall_back(&mut self, mut is_over: impl FnMut(&Direct) -> bool) -> bool {
        let before = self.queued.len();
        self.queued.extend(self.direct.extract_if(.., |round| is_over(round)).flat_map(|round| round.tokens));
        self.has_fallen_back |= self.queued.len() > before;
        self.queued.len() > before
    }

    /// Whether reads wait for more than a direct round, or the turn that applies the entries up to `committed`.
    pub fn need_ticks(&self, committed: u64) -> bool {
        let lacks_entries = self.confirmed.last_key_value().is_some_and(|(index, _)| *index > committed);
        lacks_entries || !self.queued.is_empty() || self.asked.values().any(|(_, tokens)| !tokens.is_empty())
    }

    /// The number of reads in direct rounds.
    pub fn len_direct(&self) -> usize {
        self.direct.iter().map(|round| round.tokens.len()).sum()
    }

    pub fn len(&self) -> usize {
        self.queued.len()
            + self.parked.len()
            + self.len_direct()
            + self.asked.values().map(|(_, tokens)| tokens.len()).sum::<usize>()
            + self.confirmed.values().map(|(_, tokens)| tokens.len()).sum::<usize>()
    }

    /// Starts a round for all queued reads. The context is unique (replica, incarnation, counter) and used once,
    /// because raft-rs matches late answers by context alone. It also says when the round began.
    pub fn ask(&mut self, replica: u64, incarnation: u64, now: Instant) -> Vec<u8> {
        (self.counter, self.has_fallen_back) = (self.counter + 1, false);
        let context = [replica, incarnation, self.counter, now.0].map(u64::to_be_bytes).concat();
        self.asked.insert(context.clone(), (now, std::mem::take(&mut self.queued)));
        context
    }

    /// The context of the round that a leader starts for a follower's context. The network may duplicate the follower's
    /// request. Under the same context, late answers to its first round would confirm all reads that have come since.
    pub fn round_for_follower(&mut self, context: &[u8]) -> Bytes {
        self.counter += 1;
        [context, &self.counter.to_be_bytes()].concat().into()
    }

    /// The follower's context within one of [`Self::round_for_follower`].
    pub fn follower_context(round: &Bytes) -> Bytes {
        round.slice(..round.len() - size_of::<u64>())
    }

    /// When the round of `context` began, if this incarnation began it.
    pub fn asked_at(replica: u64, incarnation: u64, context: &[u8]) -> Option<Instant> {
        let (words, rest) = context.as_chunks::<8>();
        let words: Vec<_> = words.iter().map(|word| u64::from_be_bytes(*word)).collect();
        match words[..] {
            [by, of, _, at] if rest.is_empty() && (by, of) == (replica, incarnation) => Some(Instant(at)),
            _ => None,
        }
    }

    /// The reads of the round with this context, until it is confirmed.
    pub fn of_round(&self, context: &[u8]) -> &[Token] {
        self.asked.get(context).map_or(&[], |(_, tokens)| tokens)
    }

    /// When the oldest unconfirmed round began.
    pub fn oldest(&self) -> Option<Instant> {
        self.asked.first_key_value().map(|(_, (at, _))| *at)
    }

    /// When the oldest round began whose reads are not answered.
    pub fn oldest_unanswered(&self) -> Option<Instant> {
        self.asked.values().chain(self.confirmed.values()).map(|(at, _)| *at).min()
    }

    /// All unconfirmed rounds count as begun `now`.
    pub fn count_anew(&mut self, now: Instant) {
        self.asked.values_mut().for_each(|(at, _)| *at = now);
    }

    pub fn confirm(&mut self, context: &[u8], index: u64) {
        probe!(Raft, !self.asked.contains_key(context), "a read index arrives for a round that is over");
        if let Some((at, tokens)) = self.asked.remove(context).filter(|(_, tokens)| !tokens.is_empty()) {
            self.confirmed.entry(index).or_insert((at, Vec::new())).1.extend(tokens);
        }
    }

    /// A parked read is due again once `index` is applied, unless it was given up.
    pub fn resume(&mut self, token: Token, index: u64, now: Instant) {
        if self.parked.remove(&token) {
            self.confirm_one(token, index, now);
        }
    }

    /// A read needs no round, and is due once `index` is applied.
    pub fn confirm_one(&mut self, token: Token, index: u64, now: Instant) {
        self.confirmed.entry(index).or_insert((now, Vec::new())).1.push(token);
    }

    pub fn is_due(&self, applied: u64) -> bool {
        self.confirmed.first_key_value().is_some_and(|(index, _)| *index <= applied)
    }

    /// The reads that can be answered on a view in which `applied` is applied.
    pub fn due(&mut self, applied: u64) -> Vec<Token> {
        let mut due = Vec::new();
        while let Some(first) = self.confirmed.first_entry().filter(|first| *first.key() <= applied) {
            let (_, tokens) = first.remove();
            if due.is_empty() { due = tokens } else { due.extend(tokens) }
        }
        due
    }

    pub fn give_up(&mut self) -> Vec<Token> {
        self.fall_back(|_| true);
        self.give_up_indirect()
    }

    /// As [`Self::give_up`], but direct rounds go on.
    pub fn give_up_indirect(&mut self) -> Vec<Token> {
        self.has_fallen_back = false;
        let queued = std::mem::take(&mut self.queued).into_iter();
        let asked = std::mem::take(&mut self.asked).into_values().flat_map(|(_, tokens)| tokens);
        let confirmed = std::mem::take(&mut self.confirmed).into_values().flat_map(|(_, tokens)| tokens);
        queued.chain(asked).chain(confirmed).chain(std::mem::take(&mut self.parked)).collect()
    }
}
