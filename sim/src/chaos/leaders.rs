//! Finds the current leaders through the nodes' HTTP API.

use std::collections::BTreeMap;

use matrixkv::api::cluster::{Prophet, Range, ReplicaRole, Shard, Shards};

use super::cluster::ProcessCluster;
use crate::cluster::{Cluster, probe};

impl ProcessCluster {
    /// Returns the leader of each shard whose range matches `is_meant`, in shard id order, as the nodes themselves
    /// report.
    pub async fn leaders(&self, is_meant: impl Fn(&Range) -> bool) -> Vec<usize> {
        // A stale leader may still report that it leads: the higher term wins.
        let mut leaders: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
        for node in self.nodes_up() {
            let Ok(answer) = probe::get_json::<Shards>(self, node, "/shards?local=true").await else { continue };
            let leads = |shard: &&Shard| {
                shard
                    .replicas
                    .iter()
                    .any(|replica| replica.store_id == answer.store_id && replica.role == ReplicaRole::Leader)
            };
            for shard in answer.all().iter().filter(leads).filter(|shard| is_meant(&shard.range)) {
                let leader = leaders.entry(shard.shard_id).or_insert((shard.term, node));
                *leader = (*leader).max((shard.term, node));
            }
        }
        leaders.into_values().map(|(_, node)| node).collect()
    }

    /// Returns the node that leads Prophet's group, as the first running node reports.
    pub async fn prophet_leader(&self) -> Option<usize> {
        let Prophet { leader, members, .. } =
            probe::get_json(self, *self.nodes_up().first()?, "/prophet").await.ok()?;
        let member = members.into_iter().find(|member| member.id == leader)?;
        member.name.strip_prefix("node")?.parse().ok()
    }
}
