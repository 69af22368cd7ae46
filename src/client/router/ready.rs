//! Whether a load balancer should send requests to this node. It should as long as the node can pass them on: a shard
//! without a leader or a silent Prophet is the same trouble on every node, and must not take all of them out of service
//! at once.

use super::{Router, lock};
use crate::env::Env;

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

    /// Whether this node can pass requests on; else why not.
    pub fn ready(&self) -> Result<(), String> {
        let mut missing = self.checks().into_iter().filter(|check| check.is_needed);
        missing.find_map(|check| check.trouble).map_or(Ok(()), Err)
    }
}
