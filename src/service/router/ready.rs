//! Whether a load balancer should send requests to this node. It should as long as the node can serve some shard: one
//! shard without a leader or a silent Prophet is the same trouble on every node, and must not take all of them out of
//! service at once.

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

/// The time for a read that shows that the node serves. A load balancer often waits for one second.
const READ_PATIENCE: Duration = Duration::from_millis(800);
/// Shards that are read for that, at most.
const READS_MAX: usize = 8;

impl<E: Env> Router<E> {
    /// Everything that may be wrong with this node, needed or not.
    pub fn checks(&self) -> Vec<Check> {
        let is_blank = {
            let state = lock(&self.state);
            state.cache.is_empty() || !state.has_company
        };
        // A node that is asked for nothing hears of no routes, and of no other node, until it asks.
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

    /// Whether this node can serve any shard. A voter of its own that knows a leader shows that; otherwise it reads.
    pub async fn check_service(&self) -> Check {
        if let Some(failed) = self.node.failed_check() {
            return failed;
        }
        let keys = {
            let state = lock(&self.state);
            if state.hears_a_leader() == Some(true) {
                return Check { name: "shards", is_needed: true, trouble: None };
            }
            // Shards on the same stores fail together.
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

    /// Whether a random shard can be read. Unlike [`Self::check_service`] this notices a node that hears its leaders
    /// but cannot reach them.
    pub(crate) async fn can_read_some_shard(&self) -> bool {
        let mut rng = self.rng().fork();
        let start = {
            let state = lock(&self.state);
            // In a wide outage, the few shards that have a leader must not be overlooked.
            let mut routes: Vec<_> = state.local.values().filter(|route| route.leader.is_some()).cloned().collect();
            if routes.is_empty() || rng.chance(0.5) {
                routes = state.cache.all();
            }
            routes.get(rng.below(routes.len().max(1) as u64) as usize).map(|route| route.shard.range.start.clone())
        };
        self.ready().is_ok() && self.send(first_read(start.unwrap_or_default())).await.is_ok()
    }

    /// Whether nothing shows that this node is in touch with the cluster. Sends no message.
    pub(crate) fn seems_isolated(&self) -> bool {
        let is_prophet_silent = self.prophet_heard().is_none() || self.prophet_silence() > self.prophet_patience();
        let state = lock(&self.state);
        // Prophet's only voter may be on this node, and answers it in any partition.
        state.hears_a_leader().map_or(is_prophet_silent || state.are_others_silent, |hears| !hears)
    }

    /// Whether one of this node's voters knows no leader. Sends no message.
    pub(crate) fn has_voter_without_leader(&self) -> bool {
        let state = lock(&self.state);
        let votes = |route: &ShardRoute| route.shard.voters().any(|peer| peer.store == state.store);
        state.local.values().any(|route| route.leader.is_none() && votes(route))
    }

    /// Prophet has answered a heartbeat with these stores.
    pub(crate) fn hear_of_stores(&self, stores: &[StoreInfo]) {
        let mut state = lock(&self.state);
        let mut others = stores.iter().filter(|store| store.id != state.store && !store.state.is_gone()).peekable();
        state.are_others_silent = others.peek().is_some() && others.all(StoreInfo::is_silent);
    }

    /// The least time that a follower waits for its leader.
    pub(crate) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Whether this node can pass requests on; else why not.
    pub fn ready(&self) -> Result<(), String> {
        let mut missing = self.checks().into_iter().filter(|check| check.is_needed);
        missing.find_map(|check| check.trouble).map_or(Ok(()), Err)
    }
}

impl State {
    /// Whether one of this node's voters knows a leader; `None` if the node has no voter. A learner never campaigns,
    /// and so keeps the name of a silent leader.
    fn hears_a_leader(&self) -> Option<bool> {
        let voting = self.local.values().filter(|route| route.shard.voters().any(|peer| peer.store == self.store));
        voting.map(|route| route.leader.is_some()).max()
    }
}

/// A read of the first possible key of the shard that begins at `start`.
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
