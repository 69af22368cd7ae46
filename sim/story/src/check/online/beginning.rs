//! Checks how a cluster is founded, and when it starts to use a new version.
//!
//! - With `peers`, no cluster is founded until every peer has started once, and no key is written before the shards and
//!   Prophet are replicated. Nodes with role files wait only for the shards.
//! - While an upgrade is held, no node uses a feature of the new version.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::{ClusterVersion, Shard, ShardId, TraceEvent};

use super::{Check, Found, Invariant, Past, Seen};

/// The state of the cluster's bootstrap, according to the trace events so far.
#[derive(Clone, Default)]
pub struct Bootstrap {
    /// The most voters that each shard has had.
    voters: BTreeMap<ShardId, usize>,
    has_written: bool,
    /// The version with which the cluster was founded.
    founded_with: Option<ClusterVersion>,
}

impl Check for Bootstrap {
    fn required_past(&self) -> Past {
        Past::Known
    }

    fn on_event(&mut self, Seen { node, event, model, .. }: Seen) -> Found {
        let intents = &model.intents;
        match event {
            TraceEvent::Decision(_, what) if what.contains(" founds ") => {
                self.founded_with = intents.builds.get(&node).copied();
                let absent = (0..intents.peers?).find(|peer| !intents.builds.contains_key(peer))?;
                let why = format!("node{node} founds a cluster before its peer node{absent} has started");
                return Some((Invariant::Administration, why));
            }
            TraceEvent::DescriptorChanged { shard, .. } if !self.has_written => self.described(shard),
            TraceEvent::Split { right, .. } if !self.has_written => self.described(right),
            TraceEvent::RowChanged { shard, .. } if !self.has_written => {
                self.has_written = true;
                let (voters, members) = (self.voters.get(shard).copied().unwrap_or(0), model.member_replicas.len());
                let replicas = intents.settings.numbers("max-replicas", Duration::ZERO).min()? as usize;
                let is_early = match intents.peers {
                    Some(peers) => voters < peers.min(replicas) || members < peers.min(3),
                    None => intents.waits_for_replicas && voters < replicas,
                };
                let why =
                    || format!("a key is written when {shard} has {voters} voters, and Prophet {members} members");
                return is_early.then(|| (Invariant::Administration, why()));
            }
            TraceEvent::ClusterVersionRequired { version }
                if intents.holds_upgrade && self.founded_with.is_some_and(|held| held < *version) =>
            {
                return Some((Invariant::Versions, format!("node{node} uses {version} while the upgrade is held")));
            }
            _ => {}
        }
        None
    }
}

impl Bootstrap {
    fn described(&mut self, shard: &Shard) {
        let most = self.voters.entry(shard.id).or_default();
        *most = shard.voters().count().max(*most);
    }
}
