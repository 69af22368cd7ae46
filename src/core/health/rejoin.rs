//! Decides whether a node that has just started has fully rejoined its cluster. Only problems caused by the node itself
//! count: a dead peer is no reason to keep the node out of service.

use super::{Diagnosis, Leader, MemberAnswer, shards::Seen};
use crate::{
    planted,
    types::{KeyRange, StoreId},
    wire::{Checkup, Note, StoreInfo, StoreState},
};

impl Diagnosis {
    /// Returns the first reason why the node of `store` has not fully rejoined the cluster, or `None` if it has. The
    /// diagnosis must have been made on that node.
    pub fn lack_because_of(&self, store: StoreId) -> Option<String> {
        let Some((own, _)) = self.call.stores.get(&store).filter(|_| self.call.answers(store)) else {
            return Some("the store of this node does not answer yet".into());
        };
        let ranges = self.shards.values().map(|seen| seen.shard.range.clone()).collect();
        if !KeyRange::all().without(ranges).is_empty() {
            return Some("this node does not know all shards yet".into());
        }
        let lacks: Vec<_> = self.shards.values().filter_map(|seen| Some((seen, self.lack_of(seen, own)?))).collect();
        if let Some((first, why)) = lacks.first() {
            let (count, all, id) = (lacks.len(), self.shards.len(), first.shard.id);
            return Some(format!("{count} of {all} shards lack a replica because of this node; {id} {why}"));
        }
        self.lack_of_prophet(own).or_else(|| self.lack_of_links(own))
    }

    /// Returns the stores other than `store` that responded.
    pub fn peers_of(&self, store: StoreId) -> Vec<&StoreInfo> {
        self.stores().filter(|info| info.id != store && self.call.answers(info.id)).collect()
    }

    /// Whether the node of `store` should serve although it has not rejoined, because no other node has either. Only
    /// one node does so, and only while another is known to be out of service, so a disruption budget still allows no
    /// eviction.
    pub fn must_stand_in(&self, store: StoreId) -> bool {
        let Some((own, _)) = self.call.stores.get(&store) else { return false };
        let nodes = self.call.nodes();
        let others: Vec<_> = nodes.iter().filter(|node| node.node != own.node).collect();
        if others.is_empty() {
            let mut others = self.stores().filter(|info| info.seat() != own.seat());
            return others.all(|info| info.state == StoreState::Down);
        }
        let is_out = |node: &Checkup| node.store.is_none() || node.note(Note::NotReady).is_some();
        let waits = |node: &Checkup| node.note(Note::NotRejoined).is_some() && own.node < node.node;
        others.into_iter().all(|node| is_out(node) || waits(node))
    }

    fn stores(&self) -> impl Iterator<Item = &StoreInfo> {
        self.call.stores.values().map(|(info, _)| info)
    }

    fn lack_of(&self, seen: &Seen, own: &StoreInfo) -> Option<&'static str> {
        // Match by name or by address, since a restarted container may have changed either one.
        let was_here = |info: &StoreInfo| info.name == own.name || info.raft_address == own.raft_address;
        let is_earlier =
            |store| !self.call.answers(store) && self.call.stores.get(&store).is_some_and(|(info, _)| was_here(info));
        let has_earlier = seen.shard.voters().any(|peer| is_earlier(peer.store));
        planted!(ReadyBeforeRefill, let has_earlier = false);
        let voters = seen.shard.voters().count();
        if has_earlier {
            return Some("still counts on its earlier data folder");
        }
        if !seen.shard.voters().any(|peer| peer.store == own.id) {
            // The replica of the node's previous data directory may have been removed before its replacement became a
            // voter.
            let wanted = self.call.settings.as_ref().map_or(0, |settings| settings.max_replicas);
            return (voters < wanted && own.state == StoreState::Up).then_some("has too few voters, and none here");
        }
        if seen.has_leader {
            return seen.missing.contains(&own.id).then_some("has a replica here that has not caught up");
        }
        (2 * (voters - seen.lost.len()) > voters).then_some("has not elected a leader yet")
    }

    fn own_checkup(&self, own: &StoreInfo) -> Option<&Checkup> {
        self.call.nodes().into_iter().find(|node| node.node == own.node)
    }

    fn lack_of_prophet(&self, own: &StoreInfo) -> Option<String> {
        let is_wanted = self.own_checkup(own)?.runs_prophet && !matches!(self.call.leader, Leader::Silent(_));
        let mut members = self.call.members.iter();
        let takes_part =
            members.any(|(member, answer, _)| member.node == own.node && *answer == MemberAnswer::TakesPart);
        (is_wanted && !takes_part).then(|| "this node does not vote in Prophet yet".into())
    }

    fn lack_of_links(&self, own: &StoreInfo) -> Option<String> {
        let member = self.call.members.iter().map(|(member, ..)| member).find(|member| member.node == own.node);
        let of_member = member.into_iter().flat_map(|member| [&member.peer_address, &member.rpc_address]);
        let addresses: Vec<_> = [&own.raft_address, &own.client_address].into_iter().chain(of_member).collect();
        for node in self.call.nodes() {
            if let Some((address, why)) = node.unreachable.iter().find(|(address, _)| addresses.contains(&address)) {
                return Some(format!("{} cannot reach this node at {address}: {why}", node.name));
            }
        }
        // A peer whose heartbeats reach Prophet is running, even if this node cannot reach it. A new Prophet leader has
        // no heartbeats yet, so reachability decides then.
        let is_dead = |info: &StoreInfo| {
            let is_unreachable = self.call.unreachable.iter().any(|(address, _)| *address == info.client_address);
            let has_successor = self.stores().any(|new| new.seat() == info.seat() && new.id > info.id);
            let is_unheard = info.is_silent() || info.heard_ms_ago.is_none() && is_unreachable;
            is_unheard || has_successor || matches!(self.call.leader, Leader::Silent(_))
        };
        let slow = self.stores().find(|info| !self.call.answers(info.id) && !is_dead(info))?;
        Some(format!("{} runs, and has not answered this node", slow.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        health::{Answer, Contact, RollCall, tests::store},
        types::{Epoch, Peer, PeerRole, ReplicaId, Shard, ShardId, ShardRoute},
        wire::StoreCheckup,
    };

    const OWN: StoreId = StoreId(1);

    /// Builds a poll of three responding stores, of which the last two host the only shard.
    fn call() -> RollCall {
        let answer = |node| {
            let (raft_address, client_address) = (format!("raft{node}"), format!("client{node}"));
            let info =
                StoreInfo { raft_address, client_address, heard_ms_ago: Some(0), ..store(node, Contact::Answers).info };
            let (id, name, node) = (info.id, info.name.clone(), info.node);
            let (led, leaderless, quarantined, neighbours) = Default::default();
            let store = Some(StoreCheckup { id, led, leaderless, quarantined, neighbours, available: None });
            let node = Checkup { name, node, store, ..Checkup::default() };
            (id, (info, Answer::Checkup(Box::new(node))))
        };
        let peers = [2, 3].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter }).into();
        let shard = Shard { id: ShardId(9), range: KeyRange::all(), epoch: Epoch::default(), peers };
        RollCall {
            leader: Leader::Acts { repairs: 0, blocked: None },
            prophet_cause: None,
            settings: None,
            stores: (0..3).map(answer).collect(),
            members: Vec::new(),
            routes: vec![ShardRoute { shard, leader: None, term: 1 }],
            unreachable: Vec::new(),
            disks: Default::default(),
            slow: Vec::new(),
            new_folders: vec![],
        }
    }

    /// Returns why the first node has not rejoined when the last store is unreachable, after applying `change` to that
    /// store's info.
    fn lack_beside(change: impl Fn(&mut StoreInfo)) -> String {
        let mut call = call();
        call.unreachable.push(("client2".into(), "refused".into()));
        let (info, answer) = call.stores.get_mut(&StoreId(3)).unwrap();
        *answer = Answer::Missing;
        change(info);
        call.diagnose().lack_because_of(OWN).unwrap_or_default()
    }

    #[test]
    fn an_unreachable_peer_is_waited_for_while_prophet_hears_it() {
        assert_eq!(lack_beside(|_| {}), "node2 runs, and has not answered this node");
        assert_eq!(lack_beside(|info| info.heard_ms_ago = Some(60_000)), "");
        assert_eq!(lack_beside(|info| info.heard_ms_ago = None), "");
    }

    #[test]
    fn an_earlier_folder_is_known_by_its_name_or_its_address() {
        assert!(lack_beside(|info| info.name = "node0".into()).ends_with("its earlier data folder"));
        assert!(lack_beside(|info| info.raft_address = "raft0".into()).ends_with("its earlier data folder"));
    }

    #[test]
    fn a_node_stands_in_only_if_no_other_is_in_service() {
        let stands_in = |notes: &[Note]| {
            let mut call = call();
            for ((_, answer), note) in call.stores.values_mut().skip(1).zip(notes) {
                let Answer::Checkup(node) = answer else { unreachable!() };
                node.notes.push(note.entry(""));
            }
            call.diagnose().must_stand_in(OWN)
        };
        assert!(!stands_in(&[Note::NotRejoined]));
        assert!(stands_in(&[Note::NotRejoined, Note::NotRejoined]));
        assert!(stands_in(&[Note::NotRejoined, Note::NotReady]));
    }
}
