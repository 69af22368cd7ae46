//! Finds the current leaders through the nodes' HTTP API.

use std::collections::BTreeMap;

use matrixkv::api::cluster::{Prophet, Range, ReplicaRole, Shard, Shards};

use super::cluster::ProcessCluster;
use crate::{
    cluster::{Cluster, probe},
    target::Target,
};

impl ProcessCluster {
    /// Returns the node that `target` refers to, or `None` if it refers to a leader and none is found.
    pub async fn resolve(&self, target: Target) -> Option<usize> {
        match target {
            Target::Node(node) => Some(node),
            Target::Leader(group) => {
                let leaders = self.leaders(|_| true).await;
                leaders.get(group.checked_rem(leaders.len() as u64)? as usize).copied()
            }
            Target::ProphetLeader => self.prophet_leader().await,
        }
    }

    /// Returns the node that leads the shard of `key`.
    pub async fn leader_of(&self, key: &str) -> Option<usize> {
        self.leaders(|Range { start, end, .. }| start.as_str() <= key && (end.is_empty() || key < end.as_str()))
            .await
            .pop()
    }

    /// Returns the leader of each shard whose range matches `is_meant`, in shard id order, as the nodes themselves
    /// report.
    async fn leaders(&self, is_meant: impl Fn(&Range) -> bool) -> Vec<usize> {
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

    async fn prophet_leader(&self) -> Option<usize> {
        let Prophet { leader, members, .. } =
            probe::get_json(self, *self.nodes_up().first()?, "/prophet").await.ok()?;
        let member = members.into_iter().find(|member| member.id == leader)?;
        member.name.strip_prefix("node")?.parse().ok()
    }
}
