//! Readiness checks, which tell a load balancer whether to send requests to this node. A node is ready as long as it
//! can serve at least one shard. A leaderless shard or an unreachable Prophet affects every node equally, and must not
//! take all of them out of service.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::select_ok;

use super::{Router, State};
use crate::{
    env::{Env, within},
    mutex::lock,
    status::{Check, NO_SERVICE},
    types::ShardRoute,
    wire::{Op, StoreInfo},
};

/// Timeout for the reads that test whether this node can serve. Load balancers often time out after one second.
const READ_PATIENCE: Duration = Duration::from_millis(800);
/// Maximum number of shards that one readiness check reads.
const READS_MAX: usize = 8;

impl<E: Env> Router<E> {
    /// Returns the readiness checks that use only local state, both required and informational.
    pub fn checks(&self) -> Vec<Check> {
        let is_blank = {
            let state = lock(&self.state);
            state.cache.is_empty() || !state.has_company
        };
        // An idle node learns no routes and contacts no other node, so it would never become ready without a refresh.
        if is_blank {
            self.refresh();
        }
        let patience = self.prophet_patience();
        let no_store =
            self.node.why_restore_waits().unwrap_or_else(|| "the store is not registered with Prophet yet".into());
        let state = lock(&self.state);
        let trouble = |is_bad: bool, why: &str| is_bad.then(|| why.to_owned());
        let silence = state.prophet_heard.map(|heard| self.env.now().since(heard));
        let prophet = match silence {
            None => Some("Prophet has not answered since this node started".to_owned()),
            Some(silent) if silent > patience => Some(format!("Prophet has not answered for {silent:.0?}")),
            Some(_) => None,
        };
        let quarantined = state.quarantined.first_key_value();
        let leaderless = state.local.values().find(|route| route.leader.is_none());
        let check = |name, is_needed, trouble| Check { name, is_needed, trouble };
        vec![
            check("store", true, trouble(state.store.is_none(), &no_store)),
            check(
                "company",
                true,
                trouble(!state.has_company, "no node of the cluster has answered since this one started"),
            ),
            check("routes", true, trouble(state.cache.is_empty(), "no routes are known yet")),
            check("prophet", false, prophet),
            check("replicas", false, quarantined.map(|(shard, why)| format!("{shard} is quarantined: {why}"))),
            check(
                "leaders",
                false,
                leaderless.map(|route| format!("{} has no leader that this node can hear", route.shard.id)),
            ),
        ]
    }

    /// Checks whether this node can serve at least one shard. A local voter that knows its leader is sufficient;
    /// otherwise this sends test reads.
    pub async fn check_service(&self) -> Check {
        if let Some(failed) = self.node.failed_check() {
            return failed;
        }
        let keys = {
            let state = lock(&self.state);
            if state.hears_a_leader() == Some(true) {
                return Check { name: "shards", is_needed: true, trouble: None };
            }
            // Read one shard for each set of voter stores, because shards on the same stores fail together.
            let stores = |route: &ShardRoute| route.shard.voters().map(|peer| peer.store).collect::<BTreeSet<_>>();
            let keys = state.cache.all().into_iter().map(|route| (stores(&route), route.shard.range.start));
            keys.collect::<BTreeMap<_, _>>().into_values()
        };
        let reads = keys.chain([Vec::new()]).take(READS_MAX).map(|start| Box::pin(self.send(first_read(start))));
        let serves = within(&self.env, self.rpc.patience(READ_PATIENCE), select_ok(reads))
            .await
            .is_some_and(|read| read.is_ok());
        let trouble = (!serves).then(|| NO_SERVICE.to_owned());
        Check { name: "shards", is_needed: true, trouble }
    }

    /// Returns whether a randomly chosen shard can be read. Unlike [`Self::check_service`], this detects a node that
    /// receives messages from its leaders but cannot reach them.
    pub(crate) async fn can_read_some_shard(&self) -> bool {
        let mut rng = self.rng().fork();
        let start = {
            let state = lock(&self.state);
            // Favor local shards that have a leader. In a wide outage, a uniform choice would rarely hit the few that
            // still work.
            let mut routes: Vec<_> = state.local.values().filter(|route| route.leader.is_some()).cloned().collect();
            if routes.is_empty() || rng.chance(0.5) {
                routes = state.cache.all();
            }
            routes.get(rng.below(routes.len().max(1) as u64) as usize).map(|route| route.shard.range.start.clone())
        };
        self.ready().is_ok() && self.send(first_read(start.unwrap_or_default())).await.is_ok()
    }

    /// Returns whether this node has no evidence of contact with the rest of the cluster. Sends no message.
    pub(crate) fn seems_isolated(&self) -> bool {
        let is_prophet_silent = self.prophet_heard().is_none() || self.prophet_silence() > self.prophet_patience();
        let state = lock(&self.state);
        // A response from Prophet is not enough: its only voter may be on this node, and responds during any partition.
        state.hears_a_leader().map_or(is_prophet_silent || state.are_others_silent, |hears| !hears)
    }

    /// Returns whether any voter on this node has no known leader. Sends no message.
    pub(crate) fn has_voter_without_leader(&self) -> bool {
        let state = lock(&self.state);
        let votes = |route: &ShardRoute| route.shard.voters().any(|peer| peer.store == state.store);
        state.local.values().any(|route| route.leader.is_none() && votes(route))
    }

    /// Records whether all other stores are missing their heartbeats, given the `stores` in Prophet's heartbeat
    /// response.
    pub(crate) fn hear_of_stores(&self, stores: &[StoreInfo]) {
        let mut state = lock(&self.state);
        let mut others = stores.iter().filter(|store| store.id != state.store && !store.state.is_gone()).peekable();
        state.are_others_silent = others.peek().is_some() && others.all(StoreInfo::is_silent);
    }

    /// Returns the minimum time that a follower waits for its leader before it starts an election.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Succeeds if this node can route requests, and otherwise returns the first required check's problem.
    pub fn ready(&self) -> Result<(), String> {
        let mut missing = self.checks().into_iter().filter(|check| check.is_needed);
        missing.find_map(|check| check.trouble).map_or(Ok(()), Err)
    }
}

impl State {
    /// Returns whether any voter on this node knows its leader, or `None` if the node has no voter. Learners are
    /// ignored: they never campaign, so they keep reporting a leader that is unreachable.
    fn hears_a_leader(&self) -> Option<bool> {
        let voting = self.local.values().filter(|route| route.shard.voters().any(|peer| peer.store == self.store));
        voting.map(|route| route.leader.is_some()).max()
    }
}

/// Builds a read of the first possible key in the shard that begins at `start`.
fn first_read(start: Vec<u8>) -> Op {
    Op::get(if start.is_empty() { vec![0] } else { start }.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, KeyRange, Peer, PeerRole, ReplicaId, Shard, ShardId, StoreId};

    #[test]
    fn the_leader_that_a_learner_names_keeps_no_node_ready() {
        let peer = |id, role| Peer { replica: ReplicaId(id), store: StoreId(id), role };
        let (other, mut state) = (peer(1, PeerRole::Voter), State { store: StoreId(2), ..State::default() });
        let mut add = |id, role, leader| {
            let peers = vec![other, peer(2, role)];
            let shard = Shard { id: ShardId(id), range: KeyRange::all(), epoch: Epoch::FIRST, peers };
            state.local.insert(shard.id, ShardRoute { shard, leader, term: 1 });
            state.hears_a_leader()
        };
        assert_eq!(add(1, PeerRole::Learner, Some(other)), None);
        assert_eq!(add(2, PeerRole::Voter, None), Some(false));
        assert_eq!(add(3, PeerRole::Voter, Some(other)), Some(true));
    }
}
