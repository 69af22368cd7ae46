//! Checks election safety and durability from the messages that nodes send and the contents of their disks. Trace
//! events are not enough, because a buggy node may also report wrong ones.
//!
//! - In each term, only one replica of a group sends heartbeats, and each replica votes for at most one candidate.
//! - A node sends a vote or acknowledges entries only once that state would survive a power failure. A sample of these
//!   messages is compared with the synced bytes of the node's disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use matrixkv::{
    engine::{Engine, EngineError, Table, View, group_key, log_key},
    probe,
    raft::ApplyState,
    types::{ReplicaId, ShardId},
    wire::RaftMessage,
};
use protobuf::Message as _;
use raft::eraftpb::{HardState, Message, MessageType};

use super::sums::{PROPHET, STORE};
use crate::env::SimDisk;

/// A Raft term, as (shard, quorum loss count, term number). Term numbers may restart after each loss of a quorum.
type Term = (ShardId, u64, u64);

/// The leaders and votes observed in a run's Raft messages so far.
#[derive(Default)]
pub struct Wire {
    /// The replica that has sent heartbeats in each term, and its node.
    leaders: BTreeMap<Term, (ReplicaId, usize)>,
    /// The terms in which the leader started a leadership transfer.
    handed_over: BTreeSet<Term>,
    votes: BTreeMap<(Term, ReplicaId), ReplicaId>,
}

/// A vote or append acknowledgement. Other replicas rely on it even after its sender loses power.
#[derive(Clone, Copy, Debug)]
pub struct Promise {
    shard: ShardId,
    replica: ReplicaId,
    term: u64,
    /// What must be durable on the sender's disk.
    pub kept: Kept,
}

/// The state that a promise declares durable.
#[derive(Clone, Copy, Debug)]
pub enum Kept {
    /// The vote for this candidate.
    Vote(ReplicaId),
    /// The entries up to this index.
    Entries(u64),
}

/// Returns whether an encoded Raft message has one of `types`. Reads only the type field, which protobuf writes first,
/// to avoid copying the entries.
fn is_of_type(message: &[u8], types: &[MessageType]) -> bool {
    matches!(message, [0x08, found, ..] if types.iter().any(|wanted| *wanted as u8 == *found))
}

impl Wire {
    /// Records that `node` sends `sent`. Returns the promise that the message makes, if any, or an error if it violates
    /// election safety.
    pub fn send(&mut self, node: usize, sent: &RaftMessage) -> Result<Option<Promise>, String> {
        use MessageType::{MsgAppendResponse, MsgHeartbeat, MsgRequestVote, MsgRequestVoteResponse, MsgTimeoutNow};
        let judged = [MsgHeartbeat, MsgTimeoutNow, MsgRequestVote, MsgRequestVoteResponse, MsgAppendResponse];
        if !is_of_type(&sent.message, &judged) {
            return Ok(None);
        }
        let (shard, replica) = (sent.shard, sent.from.replica);
        let message = Message::parse_from_bytes(&sent.message).map_err(|why| format!("{shard}: {why}"))?;
        let term = (shard, sent.epoch.quorum_loss_count(), message.term);
        let kept = match message.msg_type {
            MsgHeartbeat => return self.lead(term, replica, node).map(|()| None),
            MsgTimeoutNow => {
                self.handed_over.insert(term);
                return Ok(None);
            }
            _ if message.reject => return Ok(None),
            MsgRequestVote => self.vote(term, replica, replica)?,
            MsgRequestVoteResponse => self.vote(term, replica, sent.to.replica)?,
            _ => Kept::Entries(message.index),
        };
        Ok(Some(Promise { shard, replica, term: message.term, kept }))
    }

    fn lead(&mut self, term @ (shard, _, number): Term, replica: ReplicaId, node: usize) -> Result<(), String> {
        let (first, _) = *self.leaders.entry(term).or_insert((replica, node));
        if first != replica {
            return Err(format!("{shard}: {first} and {replica} both send heartbeats in term {number}"));
        }
        Ok(())
    }

    fn vote(
        &mut self,
        term @ (shard, _, number): Term,
        voter: ReplicaId,
        candidate: ReplicaId,
    ) -> Result<Kept, String> {
        let first = *self.votes.entry((term, voter)).or_insert(candidate);
        if first != candidate {
            return Err(format!("{shard}: {voter} sends votes for {first} and for {candidate} in term {number}"));
        }
        Ok(Kept::Vote(candidate))
    }

    /// Returns the shard, term and node of each leader that was replaced without starting a leadership transfer.
    pub fn lost_leaders(&self) -> BTreeSet<(ShardId, u64, usize)> {
        let successions = self.leaders.iter().zip(self.leaders.keys().skip(1));
        let lost = successions.filter(|((term, _), next)| term.0 == next.0 && !self.handed_over.contains(term));
        lost.map(|(((shard, _, term), (_, node)), _)| (*shard, *term, *node)).collect()
    }
}

impl Promise {
    /// Checks that the synced contents of `disk` back this promise.
    pub fn check(&self, disk: &SimDisk) -> Result<(), String> {
        let Promise { shard, replica, term, kept } = *self;
        let (prefix, file) = if shard == ShardId::METADATA { ("prophet.", PROPHET) } else { ("store.", STORE) };
        let open = || Engine::open(&disk.synced_part(prefix), Path::new(file));
        let lack = probe::without_counting_probes(|| self.lack(&open()?.view()))
            .unwrap_or_else(|error| Some(error.to_string()));
        let Some(lack) = lack else { return Ok(()) };
        let sent = match kept {
            Kept::Vote(candidate) => format!("votes for {candidate}"),
            Kept::Entries(index) => format!("acknowledges index {index}"),
        };
        Err(format!("{replica} of {shard} {sent} in term {term}, and a power cut now would leave this: {lack}"))
    }

    fn lack(&self, view: &View) -> Result<Option<String>, EngineError> {
        let Some(row) = ApplyState::read(view, self.shard)?.filter(|row| row.replica == self.replica) else {
            // The sync that released this message may also have destroyed its sender. Prophet keeps no tombstones, so a
            // missing member is always accepted.
            let may_be_gone =
                self.shard == ShardId::METADATA || view.get(Table::Tombstone, &group_key(self.shard))?.is_some();
            return Ok((!may_be_gone).then(|| "no such replica".into()));
        };
        let hard = view.get(Table::Hard, &group_key(self.shard))?.unwrap_or_default();
        let hard = HardState::parse_from_bytes(&hard).map_err(|error| EngineError::CorruptRow(error.to_string()))?;
        Ok(match self.kept {
            // The leader of a later term may have replaced the entries.
            _ if hard.term > self.term => None,
            _ if hard.term < self.term => Some(format!("term {}", hard.term)),
            Kept::Vote(candidate) => (hard.vote != candidate.0).then(|| format!("a vote for {}", ReplicaId(hard.vote))),
            Kept::Entries(index) if index <= row.applied => None,
            Kept::Entries(index) => {
                view.get(Table::Log, &log_key(self.shard, index))?.is_none().then(|| "a shorter log".into())
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use matrixkv::types::{Epoch, Peer, PeerRole, StoreId};

    use super::{MessageType::*, *};

    fn send(wire: &mut Wire, msg_type: MessageType, [from, to]: [u64; 2], term: u64) -> Result<(), String> {
        let peer = |id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter };
        let message = Message { msg_type, from, to, term, ..Message::default() }.write_to_bytes().unwrap().into();
        let (shard, epoch, from, to) = (ShardId(7), Epoch::FIRST, peer(from), peer(to));
        let sent = RaftMessage { shard, from, to, epoch, range: None, quiesce_index: None, message };
        wire.send(from.replica.0 as usize, &sent).map(drop)
    }

    #[test]
    fn a_term_has_one_leader_and_one_vote_of_each_replica() {
        let wire = &mut Wire::default();
        assert_eq!(send(wire, MsgRequestVote, [1, 2], 6), Ok(()));
        assert_eq!(send(wire, MsgHeartbeat, [1, 2], 6), Ok(()));
        assert!(send(wire, MsgRequestVoteResponse, [1, 3], 6).is_err_and(|why| why.contains("sends votes")));
        assert!(send(wire, MsgHeartbeat, [3, 2], 6).is_err_and(|why| why.contains("both send heartbeats")));
    }

    #[test]
    fn a_leader_that_hands_over_is_not_lost() {
        let wire = &mut Wire::default();
        for (msg_type, from, term) in
            [(MsgHeartbeat, 1, 6), (MsgTimeoutNow, 1, 6), (MsgHeartbeat, 2, 7), (MsgHeartbeat, 3, 9)]
        {
            send(wire, msg_type, [from, 4], term).unwrap();
        }
        assert_eq!(wire.lost_leaders(), [(ShardId(7), 7, 2)].into());
    }
}
