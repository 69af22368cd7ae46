//! The beginning of a cluster, and of a new version. With `peers` no cluster is founded while a peer has never run, and
//! no key is written before the shards and Prophet are replicated. While an upgrade is held, nothing of the new version
//! is used.

use std::collections::{BTreeMap, BTreeSet};

use matrixkv::types::{ClusterVersion, Fact, Shard, ShardId};

use super::Invariant;
use crate::knobs::Knobs;

/// The facts so far.
#[derive(Default)]
pub struct Beginning {
    /// The newest version that each node's build knows, once it has been started.
    builds: BTreeMap<usize, ClusterVersion>,
    /// The nodes that have opened a replica of Prophet's group.
    members: BTreeSet<usize>,
    /// The most voters that each shard has had.
    voters: BTreeMap<ShardId, usize>,
    has_written: bool,
    /// The version with which the cluster was founded, until an administrator finishes the upgrade.
    held: Option<ClusterVersion>,
}

impl Beginning {
    /// `node` starts with this build.
    pub fn started(&mut self, node: usize, build: ClusterVersion) {
        self.builds.insert(node, build);
    }

    /// An administrator is about to finish the upgrade. False if there is no cluster yet.
    pub fn finish_upgrade(&mut self) -> bool {
        self.held = None;
        !self.members.is_empty()
    }

    /// Judges a fact of `node`. `replicas` gives the lowest `max-replicas` that the cluster may ever have had.
    pub fn fact(
        &mut self,
        knobs: &Knobs,
        node: usize,
        fact: &Fact,
        replicas: impl FnOnce() -> usize,
    ) -> Option<(Invariant, String)> {
        match fact {
            Fact::Decision(what) if what.contains(" founds ") => return self.founded(knobs, node),
            Fact::Opened { shard: ShardId::METADATA, .. } => _ = self.members.insert(node),
            Fact::Described { shard, .. } if !self.has_written => self.described(shard),
            Fact::Split { right, .. } if !self.has_written => self.described(right),
            Fact::Wrote { shard, .. } if !self.has_written => {
                self.has_written = true;
                let (voters, members) = (self.voters.get(shard).copied().unwrap_or(0), self.members.len());
                let is_early = voters < replicas().min(knobs.prophet_nodes) || members < knobs.prophet_nodes.min(3);
                let why =
                    || format!("a key is written when {shard} has {voters} voters, and Prophet {members} members");
                return (is_early && knobs.uses_peers()).then(|| (Invariant::Administration, why()));
            }
            Fact::Uses { version } if self.held.is_some_and(|held| held < *version) => {
                return Some((Invariant::Versions, format!("node{node} uses {version} while the upgrade is held")));
            }
            _ => {}
        }
        None
    }

    fn founded(&mut self, knobs: &Knobs, node: usize) -> Option<(Invariant, String)> {
        self.held = knobs.is_upgrade_held().then(|| self.builds[&node]);
        let absent = (0..knobs.prophet_nodes).find(|peer| knobs.uses_peers() && !self.builds.contains_key(peer))?;
        Some((
            Invariant::Administration,
            format!("node{node} founds a cluster before its peer node{absent} has started"),
        ))
    }

    fn described(&mut self, shard: &Shard) {
        let most = self.voters.entry(shard.id).or_default();
        *most = shard.voters().count().max(*most);
    }
}
