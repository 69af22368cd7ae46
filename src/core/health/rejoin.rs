//! Decides whether a node that has just started has fully rejoined its cluster. Only problems caused by the node itself
//! count: a dead peer is no reason to keep the node out of service.

use super::{Diagnosis, MemberPollStatus, ProphetLeaderStatus, shards::ObservedShard};
use crate::{
    types::{KeyRange, StoreId},
    wire::{HealthReport, SelfReportedCondition, StoreInfo, StoreState},
};

impl Diagnosis {
    /// Returns the first reason why the node of `store` has not fully rejoined the cluster, or `None` if it has. The
    /// diagnosis must have been made on that node.
    pub fn rejoin_blocker(&self, store: StoreId) -> Option<String> {
        let Some((own, _)) = self.poll.stores.get(&store).filter(|_| self.poll.has_responded(store)) else {
            return Some("the store of this node does not answer yet".into());
        };
        let ranges = self.shards.values().map(|observed| observed.shard.range.clone()).collect();
        if !KeyRange::all().subtract(ranges).is_empty() {
            return Some("this node does not know all shards yet".into());
        }
        let blockers: Vec<_> = self
            .shards
            .values()
            .filter_map(|observed| Some((observed, self.shard_rejoin_blocker(observed, own)?)))
            .collect();
        if let Some((first, reason)) = blockers.first() {
            let count = blockers.len();
            let all = self.shards.len();
            let id = first.shard.id;
            return Some(format!("{count} of {all} shards lack a replica because of this node; {id} {reason}"));
        }
        self.prophet_rejoin_blocker(own).or_else(|| self.connectivity_rejoin_blocker(own))
    }

    /// Returns the stores other than `store` that responded.
    pub fn responding_peers(&self, store: StoreId) -> Vec<&StoreInfo> {
        self.stores().filter(|info| info.id != store && self.poll.has_responded(info.id)).collect()
    }

    /// Whether the node of `store` should report ready although it has not rejoined the cluster since its start,
    /// because otherwise no node would serve clients. Only one node does so, and only while another node is known to be
    /// unready. A Kubernetes disruption budget therefore still sees an unready pod, and allows no eviction.
    pub fn must_report_ready_before_rejoin(&self, store: StoreId) -> bool {
        let Some((own, _)) = self.poll.stores.get(&store) else { return false };
        let nodes = self.poll.node_reports();
        let others: Vec<_> = nodes.iter().filter(|node| node.node != own.node).collect();
        if others.is_empty() {
            let mut others = self.stores().filter(|info| info.name_and_address() != own.name_and_address());
            return others.all(|info| info.state == StoreState::Down);
        }
        let is_unready = |node: &HealthReport| {
            node.store.is_none() || node.condition_message(SelfReportedCondition::NotReady).is_some()
        };
        let waits = |node: &HealthReport| {
            node.condition_message(SelfReportedCondition::NotRejoined).is_some() && own.node < node.node
        };
        others.into_iter().all(|node| is_unready(node) || waits(node))
    }

    fn stores(&self) -> impl Iterator<Item = &StoreInfo> {
        self.poll.stores.values().map(|(info, _)| info)
    }

    /// Returns why the shard `observed` is still waiting for this node to provide a healthy replica, or `None` if it is
    /// not. `own` is this node's store.
    fn shard_rejoin_blocker(&self, observed: &ObservedShard, own: &StoreInfo) -> Option<&'static str> {
        // Recognise this node's earlier stores by name or by address, since a restarted container may have changed
        // either one.
        let is_same_node = |info: &StoreInfo| info.name == own.name || info.raft_address == own.raft_address;
        let is_previous_store = |store| {
            !self.poll.has_responded(store) && self.poll.stores.get(&store).is_some_and(|(info, _)| is_same_node(info))
        };
        let has_previous_store = observed.shard.voters().any(|peer| is_previous_store(peer.store));
        let voters = observed.shard.voters().count();
        if has_previous_store {
            return Some("still counts on its earlier data folder");
        }
        if !observed.shard.voters().any(|peer| peer.store == own.id) {
            // The shard has no voter on this node. If it has too few voters, this node may be about to get one: the
            // replica in its previous data directory may have been removed before the replacement became a voter.
            let wanted = self.poll.settings.as_ref().map_or(0, |settings| settings.max_replicas);
            return (voters < wanted && own.state == StoreState::Up).then_some("has too few voters, and none here");
        }
        if observed.has_leader {
            return observed.unhealthy_stores.contains(&own.id).then_some("has a replica here that has not caught up");
        }
        (2 * (voters - observed.failed_stores.len()) > voters).then_some("has not elected a leader yet")
    }

    fn own_health_report(&self, own: &StoreInfo) -> Option<&HealthReport> {
        self.poll.node_reports().into_iter().find(|node| node.node == own.node)
    }

    /// Returns why this node has not fully rejoined Prophet's group, if it is configured to run Prophet but is not yet
    /// a voter in contact with the leader. `own` is this node's store.
    fn prophet_rejoin_blocker(&self, own: &StoreInfo) -> Option<String> {
        let is_wanted = self.own_health_report(own)?.runs_prophet
            && !matches!(self.poll.prophet_leader, ProphetLeaderStatus::Unresponsive(_));
        let mut members = self.poll.prophet_members.iter();
        let participates =
            members.any(|(member, status, _)| member.node == own.node && *status == MemberPollStatus::Participating);
        (is_wanted && !participates).then(|| "this node does not vote in Prophet yet".into())
    }

    /// Returns why the node of `own` does not count as rejoined yet, if a running peer cannot reach it or has not
    /// responded to it.
    fn connectivity_rejoin_blocker(&self, own: &StoreInfo) -> Option<String> {
        let member = self.poll.prophet_members.iter().map(|(member, ..)| member).find(|member| member.node == own.node);
        let of_member = member.into_iter().flat_map(|member| [&member.peer_address, &member.rpc_address]);
        let addresses: Vec<_> = [&own.raft_address, &own.client_address].into_iter().chain(of_member).collect();
        for node in self.poll.node_reports() {
            if let Some((address, reason)) =
                node.unreachable_addresses.iter().find(|(address, _)| addresses.contains(&address))
            {
                return Some(format!("{} cannot reach this node at {address}: {reason}", node.name));
            }
        }
        // A peer whose heartbeats reach Prophet is running, even if this node cannot reach it. A new Prophet leader has
        // no heartbeats yet, so until they arrive, a peer counts as dead if this node cannot connect to it.
        let is_dead = |info: &StoreInfo| {
            let is_unreachable =
                self.poll.unreachable_addresses.iter().any(|(address, _)| *address == info.client_address);
            let has_successor =
                self.stores().any(|new| new.name_and_address() == info.name_and_address() && new.id > info.id);
            let is_unheard = info.is_down_or_unresponsive() || info.heartbeat_age_ms.is_none() && is_unreachable;
            is_unheard || has_successor || matches!(self.poll.prophet_leader, ProphetLeaderStatus::Unresponsive(_))
        };
        let slow = self.stores().find(|info| !self.poll.has_responded(info.id) && !is_dead(info))?;
        Some(format!("{} runs, and has not answered this node", slow.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        health::{HealthPoll, NodeResponsiveness, PollResponse, tests::store},
        types::{Epoch, Peer, PeerRole, ReplicaId, Shard, ShardId, ShardRoute},
        wire::StoreHealthReport,
    };

    const OWN_STORE: StoreId = StoreId(1);

    /// Builds a poll of three responding stores, of which the last two host the only shard.
    fn healthy_poll() -> HealthPoll {
        let response = |node| {
            let raft_address = format!("raft{node}");
            let client_address = format!("client{node}");
            let info = StoreInfo {
                raft_address,
                client_address,
                heartbeat_age_ms: Some(0),
                ..store(node, NodeResponsiveness::Responsive).info
            };
            let id = info.id;
            let name = info.name.clone();
            let node = info.node;
            let (led_shards, leaderless_shards, quarantined_shards, neighbour_reachability) = Default::default();
            let store = Some(StoreHealthReport {
                id,
                led_shards,
                leaderless_shards,
                quarantined_shards,
                neighbour_reachability,
                available_disk_bytes: None,
            });
            let node = HealthReport { name, node, store, ..HealthReport::default() };
            (id, (info, PollResponse::Report(Box::new(node))))
        };
        let peers = [2, 3].map(|id| Peer { replica: ReplicaId(id), store: StoreId(id), role: PeerRole::Voter }).into();
        let shard = Shard { id: ShardId(9), range: KeyRange::all(), epoch: Epoch::default(), peers };
        HealthPoll {
            prophet_leader: ProphetLeaderStatus::Active { repairs: 0, blocked: None },
            prophet_error: None,
            settings: None,
            stores: (0..3).map(response).collect(),
            prophet_members: Vec::new(),
            routes: vec![ShardRoute { shard, leader: None, term: 1 }],
            unreachable_addresses: Vec::new(),
            disk_reports: Default::default(),
            slow_stores: Vec::new(),
            addresses_with_new_data_dir: vec![],
        }
    }

    /// Returns why the first node has not rejoined when the last store is unreachable, after applying `change` to that
    /// store's info.
    fn blocker_with_dead_peer(change: impl Fn(&mut StoreInfo)) -> String {
        let mut poll = healthy_poll();
        poll.unreachable_addresses.push(("client2".into(), "refused".into()));
        let (info, response) = poll.stores.get_mut(&StoreId(3)).unwrap();
        *response = PollResponse::NoResponse;
        change(info);
        poll.diagnose().rejoin_blocker(OWN_STORE).unwrap_or_default()
    }

    #[test]
    fn waits_for_unreachable_peer_that_still_sends_heartbeats() {
        assert_eq!(blocker_with_dead_peer(|_| {}), "node2 runs, and has not answered this node");
        assert_eq!(blocker_with_dead_peer(|info| info.heartbeat_age_ms = Some(60_000)), "");
        assert_eq!(blocker_with_dead_peer(|info| info.heartbeat_age_ms = None), "");
    }

    #[test]
    fn previous_data_dir_is_matched_by_name_or_address() {
        assert!(blocker_with_dead_peer(|info| info.name = "node0".into()).ends_with("its earlier data folder"));
        assert!(blocker_with_dead_peer(|info| info.raft_address = "raft0".into()).ends_with("its earlier data folder"));
    }

    #[test]
    fn serves_before_rejoin_only_if_no_other_node_serves() {
        let serves_early = |notes: &[SelfReportedCondition]| {
            let mut poll = healthy_poll();
            for ((_, response), note) in poll.stores.values_mut().skip(1).zip(notes) {
                let PollResponse::Report(node) = response else { unreachable!() };
                node.self_reported_conditions.push(note.with_message(""));
            }
            poll.diagnose().must_report_ready_before_rejoin(OWN_STORE)
        };
        assert!(!serves_early(&[SelfReportedCondition::NotRejoined]));
        assert!(serves_early(&[SelfReportedCondition::NotRejoined, SelfReportedCondition::NotRejoined]));
        assert!(serves_early(&[SelfReportedCondition::NotRejoined, SelfReportedCondition::NotReady]));
    }
}
