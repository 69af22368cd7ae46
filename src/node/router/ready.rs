//! Readiness checks, which tell a load balancer whether to send requests to this node. A node is ready as long as it
//! can serve at least one shard. A leaderless shard or an unreachable Prophet affects every node equally, and must not
//! take all of them out of service.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::select_ok;
use matrixkv_base::{
    mutex::lock,
    types::ShardRoute,
    wire::{Op, StoreInfo},
};
use matrixkv_env::within;

use super::{Router, RouterState};
use crate::status::{ISOLATED_NODE_PROBLEM, ReadinessCheck};

/// Timeout for the reads that test whether this node can serve. Load balancers often time out after one second.
const READINESS_READ_TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum number of shards that one readiness check reads.
const READINESS_PROBED_SHARDS_MAX: usize = 8;

impl Router {
    /// Returns the readiness checks that use only local state, both required and informational.
    pub fn readiness_checks(&self) -> Vec<ReadinessCheck> {
        let needs_routes = {
            let state = lock(&self.state);
            state.route_cache.is_empty() || !state.has_cluster_contact
        };
        // An idle node learns no routes and contacts no other node, so it would never become ready without a refresh.
        if needs_routes {
            self.refresh_routes();
        }
        let timeout = self.prophet_contact_timeout();
        let no_store = self
            .node_status
            .why_waiting_for_restore()
            .unwrap_or_else(|| "the store is not registered with Prophet yet".into());
        let state = lock(&self.state);
        let problem_if = |is_bad: bool, reason: &str| is_bad.then(|| reason.to_owned());
        let silence = state.last_prophet_contact.map(|last_contact| self.env.now().since(last_contact));
        let prophet = match silence {
            None => Some("Prophet has not answered since this node started".to_owned()),
            Some(silent) if silent > timeout => Some(format!("Prophet has not answered for {silent:.0?}")),
            Some(_) => None,
        };
        let quarantined = state.local_quarantine_reasons.first_key_value();
        let leaderless = state.local_routes.values().find(|route| route.leader.is_none());
        let check = |name, is_required, problem| ReadinessCheck { name, is_required, problem };
        vec![
            check("store", true, problem_if(state.local_store_id.is_none(), &no_store)),
            check(
                "company",
                true,
                problem_if(!state.has_cluster_contact, "no node of the cluster has answered since this one started"),
            ),
            check("routes", true, problem_if(state.route_cache.is_empty(), "no routes are known yet")),
            check("prophet", false, prophet),
            check("replicas", false, quarantined.map(|(shard, reason)| format!("{shard} is quarantined: {reason}"))),
            check(
                "leaders",
                false,
                leaderless.map(|route| format!("{} has no leader that is reachable from this node", route.shard.id)),
            ),
        ]
    }

    /// Checks whether this node can serve at least one shard. A local voter that knows its leader is sufficient;
    /// otherwise this sends test reads.
    pub async fn check_can_serve_requests(&self) -> ReadinessCheck {
        if let Some(failed) = self.node_status.failed_check() {
            return failed;
        }
        let keys = {
            let state = lock(&self.state);
            if state.any_voter_knows_leader() == Some(true) {
                return ReadinessCheck { name: "shards", is_required: true, problem: None };
            }
            // Test readiness by reading only one shard for each distinct set of stores that host voters, because shards
            // with voters on the same stores fail together.
            let stores = |route: &ShardRoute| route.shard.voters().map(|peer| peer.store).collect::<BTreeSet<_>>();
            let keys = state.route_cache.all().into_iter().map(|route| (stores(&route), route.shard.range.start));
            keys.collect::<BTreeMap<_, _>>().into_values()
        };
        let reads = keys
            .chain([Vec::new()])
            .take(READINESS_PROBED_SHARDS_MAX)
            .map(|start| Box::pin(self.send(read_of_first_key(start))));
        let serves = within(&self.env, self.rpc.add_round_trip_margin(READINESS_READ_TIMEOUT), select_ok(reads))
            .await
            .is_some_and(|read| read.is_ok());
        let problem = (!serves).then(|| ISOLATED_NODE_PROBLEM.to_owned());
        ReadinessCheck { name: "shards", is_required: true, problem }
    }

    /// Returns whether a randomly chosen shard can be read. Unlike [`Self::check_can_serve_requests`], this detects a
    /// node that receives messages from its leaders but cannot reach them.
    pub(crate) async fn can_read_some_shard(&self) -> bool {
        let mut rng = self.rng().fork();
        let start = {
            let state = lock(&self.state);
            // Favor local shards that have a leader. In a wide outage, a uniform choice would rarely hit the few that
            // still work.
            let mut routes: Vec<_> =
                state.local_routes.values().filter(|route| route.leader.is_some()).cloned().collect();
            if routes.is_empty() || rng.chance(0.5) {
                routes = state.route_cache.all();
            }
            routes.get(rng.below(routes.len().max(1) as u64) as usize).map(|route| route.shard.range.start.clone())
        };
        self.is_ready() && self.send(read_of_first_key(start.unwrap_or_default())).await.is_ok()
    }

    /// Returns whether this node has no evidence of contact with the rest of the cluster. Sends no message.
    pub(crate) fn seems_isolated(&self) -> bool {
        let is_prophet_silent =
            self.last_prophet_contact().is_none() || self.time_since_prophet_contact() > self.prophet_contact_timeout();
        let state = lock(&self.state);
        // A response from Prophet does not prove that this node can reach other nodes. Prophet's only voter may run on
        // this node, and then responds even during a network partition.
        state
            .any_voter_knows_leader()
            .map_or(is_prophet_silent || state.are_peers_unreachable, |has_leader| !has_leader)
    }

    /// Returns whether any voter on this node has no known leader. Sends no message.
    pub(crate) fn has_voter_without_leader(&self) -> bool {
        let state = lock(&self.state);
        let votes = |route: &ShardRoute| route.shard.voters().any(|peer| peer.store == state.local_store_id);
        state.local_routes.values().any(|route| route.leader.is_none() && votes(route))
    }

    /// Records whether all other stores are missing their heartbeats, given the `stores` in Prophet's heartbeat
    /// response.
    pub(crate) fn record_peer_liveness(&self, stores: &[StoreInfo]) {
        let mut state = lock(&self.state);
        let mut others = stores
            .iter()
            .filter(|store| store.id != state.local_store_id && !store.state.is_lost_or_removed())
            .peekable();
        state.are_peers_unreachable = others.peek().is_some() && others.all(StoreInfo::is_down_or_unresponsive);
    }

    /// Returns the minimum time that a follower waits for its leader before it starts an election.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Returns whether this node can route requests, which means that it passes all required readiness checks.
    pub fn is_ready(&self) -> bool {
        !self.readiness_checks().iter().any(ReadinessCheck::blocks_readiness)
    }
}

impl RouterState {
    /// Returns whether any voter on this node knows its leader, or `None` if the node has no voter. Learners are
    /// ignored: they never campaign, so they keep reporting a leader that is unreachable.
    fn any_voter_knows_leader(&self) -> Option<bool> {
        let voting = self
            .local_routes
            .values()
            .filter(|route| route.shard.voters().any(|peer| peer.store == self.local_store_id));
        voting.map(|route| route.leader.is_some()).max()
    }
}

/// Builds a read of the first possible key in the shard that begins at `start`.
fn read_of_first_key(start: Vec<u8>) -> Op {
    Op::get(if start.is_empty() { vec![0] } else { start }.into())
}

#[cfg(test)]
mod tests {
    use matrixkv_base::types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId};

    use super::*;

    #[test]
    fn a_leader_known_only_to_a_learner_does_not_count_for_readiness() {
        let peer = |id, role| Peer { replica: ReplicaId(id), store: StoreId(id), role };
        let other = peer(1, PeerRole::Voter);
        let mut state = RouterState { local_store_id: StoreId(2), ..RouterState::default() };
        let mut add = |id, role, leader| {
            let peers = vec![other, peer(2, role)];
            let shard = Shard { id: ShardId(id), range: KeyRange::all(), epoch: Epoch::FIRST, peers };
            state.local_routes.insert(shard.id, ShardRoute { shard, leader, term: 1 });
            state.any_voter_knows_leader()
        };
        assert_eq!(add(1, PeerRole::Learner, Some(other)), None);
        assert_eq!(add(2, PeerRole::Voter, None), Some(false));
        assert_eq!(add(3, PeerRole::Voter, Some(other)), Some(true));
    }
}
