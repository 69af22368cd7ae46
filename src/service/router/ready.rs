//! Whether a load balancer should send requests to this node. It should as long as the node can serve some shard: one
//! shard without a leader or a silent Prophet is the same trouble on every node, and must not take all of them out of
//! service at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::select_ok;

use super::{Router, lock};
use crate::{
    env::{Env, within},
    types::ShardRoute,
    wire::Op,
};

/// The time for a read that shows that the node serves. A load balancer often waits for one second.
const READ_PATIENCE: Duration = Duration::from_millis(800);
/// Shards that are read for that, at most.
const READS_MAX: usize = 8;

/// One thing that was looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The subject.
    pub name: &'static str,
    /// Whether the node is not ready without it.
    pub is_needed: bool,
    /// The problem, if there is one.
    pub trouble: Option<String>,
}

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
            check("store", true, trouble(state.store.is_none(), "the store is not registered with Prophet yet")),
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

    /// Whether this node can serve any shard. A replica of its own that knows a leader shows that; otherwise it reads.
    pub async fn check_service(&self) -> Check {
        let keys = {
            let state = lock(&self.state);
            if state.local.values().any(|route| route.leader.is_some()) {
                return Check { name: "shards", is_needed: true, trouble: None };
            }
            // Shards on the same stores fail together.
            let stores = |route: &ShardRoute| route.shard.voters().map(|peer| peer.store).collect::<BTreeSet<_>>();
            let keys = state.cache.all().into_iter().map(|route| (stores(&route), route.shard.range.start));
            keys.collect::<BTreeMap<_, _>>().into_values()
        };
        let reads = keys.chain([Vec::new()]).take(READS_MAX).map(|key| {
            let key = if key.is_empty() { vec![0] } else { key };
            Box::pin(self.execute(Op::get(key.into())))
        });
        let serves = within(&self.env, READ_PATIENCE, select_ok(reads)).await.is_some_and(|read| read.is_ok());
        let trouble = (!serves).then(|| "no shard can be read through this node".to_owned());
        Check { name: "shards", is_needed: true, trouble }
    }

    /// Whether this node can pass requests on; else why not.
    pub fn ready(&self) -> Result<(), String> {
        let mut missing = self.checks().into_iter().filter(|check| check.is_needed);
        missing.find_map(|check| check.trouble).map_or(Ok(()), Err)
    }
}
