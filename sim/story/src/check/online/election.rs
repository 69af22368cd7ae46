//! Checks election safety, using the trace events of every replica.
//!
//! - Each Raft group has at most one leader per term. A second leader means that a replica voted twice.
//! - A replica's term never decreases, and it votes for at most one candidate per term, even across restarts (the
//!   persistent state in figure 2 of the Raft paper). A forgotten vote does harm only if another candidate requests it,
//!   which is rare. This check detects the forgotten vote at once.
//!
//! Two more rules hold while the cluster is calm, that is, fully replicated and free of faults. A leader elected in
//! that time hears from a majority, so it never steps down. And a group changes its leader only by a leadership
//! transfer. A shard that is merged into its neighbour is exempt from both rules, since its replicas are destroyed one
//! by one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use matrixkv::types::{ReplicaId, ShardId, TraceEvent};

use super::{Check, Found, Invariant, ReplicaKey, Seen};
use crate::check::cluster::Terms;

/// The vote of each replica, and the elections of a calm cluster.
#[derive(Clone, Default)]
pub struct Elections {
    votes: BTreeMap<ReplicaKey, Vote>,
    /// The terms that were won while the cluster was calm.
    won_in_calm: BTreeSet<(ShardId, u64)>,
    /// The groups whose latest leader has not started a leadership transfer.
    settled: BTreeSet<ShardId>,
    /// Leaders elected in a calm cluster for which no transfer has been reported yet. The old leader reports the
    /// transfer after a commit, which may finish after the election.
    unasked: BTreeMap<ShardId, (ReplicaId, u64)>,
}

/// A term, and the vote in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Vote {
    term: u64,
    /// `ReplicaId::NONE` if the replica has not voted in this term.
    to: ReplicaId,
}

impl Check for Elections {
    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        let is_calm = |shard| model.is_calm() && !model.shards.is_absorbed(shard);
        match *event {
            // Prophet's group is exempt, because it may have a single member.
            TraceEvent::BecameLeader { shard, .. }
                if model.intents.has_only_copy_and_witness && shard != ShardId::METADATA =>
            {
                let why =
                    format!("node{node} leads {shard}, and only the vote of an old copy can have made a majority");
                return Some((Invariant::Election, why));
            }
            TraceEvent::BecameLeader { shard, replica, term } => {
                let needless = self.elected(shard, replica, term, is_calm(shard));
                return second_winner(&model.terms, node, shard, replica, term).or(needless);
            }
            TraceEvent::SteppedDown { shard, replica, term }
                if is_calm(shard) && self.won_in_calm.contains(&(shard, term)) =>
            {
                let why = format!("{shard}: no majority answers {replica} on node{node}, although no fault is active");
                return Some((Invariant::Converged, why));
            }
            TraceEvent::ReplicaOpened { shard, replica, term, vote, .. }
            | TraceEvent::Voted { shard, replica, term, vote } => {
                return self.votes((node, shard, replica), Vote { term, to: vote });
            }
            TraceEvent::TransferringLeader { shard, to, .. } => match self.unasked.get(&shard) {
                Some((won, _)) if *won == to => _ = self.unasked.remove(&shard),
                _ => _ = self.settled.remove(&shard),
            },
            TraceEvent::ShardMerging { ref right, .. } | TraceEvent::Merged { ref right, .. }
                if !model.shards.is_absorbed(right.id) =>
            {
                // A leader that is destroyed does not report the transfer that it has just made.
                self.unasked.remove(&right.id);
            }
            _ => {}
        }
        None
    }

    fn lost_data_dir(&mut self, node: usize) {
        self.votes.retain(|(home, _, _), _| *home != node);
    }
}

impl Elections {
    /// Detects an election that no leadership transfer caused. The violation is reported at the group's next election,
    /// because the transfer's trace event may still arrive until then.
    fn elected(&mut self, shard: ShardId, replica: ReplicaId, term: u64, is_calm: bool) -> Found {
        let earlier = self.unasked.remove_entry(&shard);
        if is_calm {
            self.won_in_calm.insert((shard, term));
        }
        if !self.settled.insert(shard) && is_calm {
            self.unasked.insert(shard, (replica, term));
        }
        earlier.map(|earlier| (Invariant::Converged, unasked(earlier)))
    }

    /// Describes an election in a calm cluster that no leadership transfer caused, if any. Call it at the end of a run.
    pub fn needless(&mut self) -> Option<String> {
        self.unasked.pop_first().map(unasked)
    }

    fn votes(&mut self, key @ (node, shard, replica): ReplicaKey, now: Vote) -> Found {
        let before = self.votes.insert(key, now).filter(|before| !now.may_follow(*before))?;
        let why = format!("{shard}: {replica} on node{node} had {before} on disk, and goes back to {now}");
        Some((Invariant::Election, why))
    }
}

fn second_winner(terms: &Terms, node: usize, shard: ShardId, replica: ReplicaId, term: u64) -> Found {
    let (first, first_node) = terms.winner_and_node(shard, term)?;
    let why = match (first, first_node) == (replica, node) {
        true => format!("{replica} on node{node} becomes leader of term {term} a second time"),
        false => format!("two leaders in term {term}, {first} on node{first_node} and {replica} on node{node}"),
    };
    Some((Invariant::Election, format!("{shard}: {why}")))
}

fn unasked((shard, (replica, term)): (ShardId, (ReplicaId, u64))) -> String {
    format!("{shard}: {replica} was elected in term {term}, although no fault was active and no leader handed over")
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to {
            ReplicaId::NONE => write!(f, "term {} without a vote", self.term),
            to => write!(f, "term {} with its vote for {to}", self.term),
        }
    }
}

impl Vote {
    fn may_follow(self, before: Vote) -> bool {
        let is_kept = before.to == ReplicaId::NONE || self.to == before.to;
        self.term > before.term || self.term == before.term && is_kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{Leadership, fixtures::won, online::tests::Rig};

    fn transferring(to: u64) -> TraceEvent {
        TraceEvent::TransferringLeader { shard: ShardId(1), replica: ReplicaId(1), to: ReplicaId(to) }
    }

    fn voted(term: u64, vote: u64) -> TraceEvent {
        TraceEvent::Voted { shard: ShardId(1), replica: ReplicaId(1), term, vote: ReplicaId(vote) }
    }

    fn opened(term: u64, vote: u64) -> TraceEvent {
        let (shard, replica, vote) = (ShardId(1), ReplicaId(1), ReplicaId(vote));
        TraceEvent::ReplicaOpened { shard, replica, index: 5, rolling_hash: 0, term, vote }
    }

    #[test]
    fn a_term_is_won_once_in_each_group() {
        let mut elections = Rig::<Elections>::default();
        assert!(elections.calm(false).on_event(0, &won(1, 1, 5)).is_none());
        assert!(elections.calm(false).on_event(1, &won(2, 2, 5)).is_none());
        assert!(elections.calm(false).on_event(1, &won(1, 2, 6)).is_none());
        assert_eq!(elections.model.leaders()[0].1, Leadership { node: 1, term: 6 });
        let (invariant, message) = elections.calm(false).on_event(2, &won(1, 3, 5)).expect("twice");
        assert_eq!(invariant, Invariant::Election);
        assert_eq!(message, "shard-1: two leaders in term 5, replica-1 on node0 and replica-3 on node2");
    }

    #[test]
    fn a_vote_is_kept_across_restarts_and_given_once_a_term() {
        let mut elections = Rig::<Elections>::default();
        for event in [opened(5, 0), voted(6, 0), voted(6, 2), opened(6, 2), voted(7, 3), voted(9, 0)] {
            assert_eq!(elections.calm(false).on_event(0, &event), None, "{event:?}");
        }
        assert!(elections.calm(false).on_event(0, &opened(7, 3)).is_some(), "the term goes back");
        assert_eq!(elections.calm(false).on_event(0, &voted(9, 1)), None);
        assert!(elections.calm(false).on_event(0, &voted(9, 2)).is_some(), "a second vote in one term");
        assert!(elections.calm(false).on_event(0, &opened(9, 0)).is_some(), "a vote is forgotten");
    }

    #[test]
    fn a_leader_of_a_calm_cluster_does_not_give_up() {
        let mut elections = Rig::<Elections>::default();
        let gave_up = |term| TraceEvent::SteppedDown { shard: ShardId(1), replica: ReplicaId(1), term };
        assert_eq!(elections.calm(false).on_event(0, &won(1, 1, 5)), None);
        assert_eq!(elections.calm(true).on_event(0, &gave_up(5)), None, "it may have been cut off when it was elected");
        assert_eq!(elections.calm(true).on_event(0, &won(1, 1, 6)), None);
        assert_eq!(elections.calm(false).on_event(0, &gave_up(6)), None);
        assert!(elections.calm(true).on_event(0, &gave_up(6)).is_some());
    }

    #[test]
    fn a_calm_group_changes_its_leader_only_by_a_transfer() {
        let mut elections = Rig::<Elections>::default();
        for event in [won(1, 1, 5), transferring(2), won(1, 2, 6), won(1, 3, 7), transferring(3)] {
            assert_eq!(elections.calm(true).on_event(0, &event), None, "{event:?}");
        }
        assert_eq!(elections.calm(false).on_event(0, &won(1, 2, 8)), None);
        assert_eq!(elections.check.needless(), None);
        assert_eq!(elections.calm(true).on_event(0, &won(1, 1, 9)), None);
        assert!(
            elections.calm(true).on_event(0, &won(1, 2, 10)).is_some_and(|(_, message)| message.contains("term 9"))
        );
        assert!(elections.check.needless().is_some_and(|message| message.contains("term 10")));
    }

    #[test]
    fn an_empty_folder_remembers_nothing() {
        let mut elections = Rig::<Elections>::default();
        assert_eq!(elections.calm(false).on_event(0, &voted(6, 2)), None);
        elections.lost_data_dir(0);
        assert_eq!(elections.calm(false).on_event(0, &opened(0, 0)), None);
    }
}
